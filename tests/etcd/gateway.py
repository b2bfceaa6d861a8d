"""A minimal client for the JSON gateway of a node or a real etcd."""

import http.client
import json
import urllib.error
import urllib.request

from real_node import START_S, until

ANSWER_S = 5.0


def ask(address, path, **fields):
    """The response or error for a request, or the first line of a stream. Empty if the server does not respond."""
    request = urllib.request.Request(f"http://{address}/v3/{path}", json.dumps(fields).encode())
    try:
        with urllib.request.urlopen(request, timeout=ANSWER_S) as answer:
            return json.loads(answer.readline())
    except urllib.error.HTTPError as error:
        with error:
            return json.load(error)
    except (OSError, http.client.HTTPException):
        return {}


def leader_of(address):
    """The member ID of the leader that this node reports, or None if it does not respond or has no leader."""
    return ask(address, "maintenance/status").get("leader")


def leaders(addresses):
    """The leaders that these nodes report."""
    return {leader_of(address) for address in addresses} - {None}


def await_another_leader(addresses, former):
    """Wait until all responding nodes report a leader other than the given member."""
    until(
        lambda: (found := leaders(addresses)) and former not in found and len(found) == 1,
        "another leader",
        START_S,
    )
