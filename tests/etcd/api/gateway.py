"""A minimal client for the JSON gateway of a node or a real etcd."""

import http.client
import json
import urllib.error
import urllib.request
from contextlib import closing

from tests.support.nodes.real_node import START_S, until

RESPONSE_TIMEOUT_S = 5.0
STATUS_TIMEOUT_S = 1.0


def post_json(address, path, **fields):
    """The response or error for a request, or the first line of a stream. Empty if the server does not respond."""
    request = urllib.request.Request(f"http://{address}/v3/{path}", json.dumps(fields).encode())
    try:
        with urllib.request.urlopen(request, timeout=RESPONSE_TIMEOUT_S) as response:
            return json.loads(response.readline())
    except urllib.error.HTTPError as error:
        with error:
            return json.load(error)
    except (OSError, http.client.HTTPException):
        return {}


def fetch_status(address):
    """The status of a node, from its JSON gateway; empty if the node does not respond."""
    try:
        with closing(http.client.HTTPConnection(address, timeout=STATUS_TIMEOUT_S)) as connection:
            connection.request("POST", "/v3/maintenance/status", b"{}")
            response = connection.getresponse()
            return json.load(response) if response.status == http.client.OK else {}
    except (OSError, http.client.HTTPException):
        return {}


def find_agreed_leader(statuses):
    """A list of the node whose member all of these statuses, by node, name as the leader. Empty if there is none."""
    leaders = {status.get("leader") for status in statuses.values()}
    return [node for node, status in statuses.items() if status and leaders == {status["header"]["member_id"]}]


def reported_leader(address):
    """The member ID of the leader that this node reports, or None if it does not respond or has no leader."""
    return post_json(address, "maintenance/status").get("leader")


def reported_leaders(addresses):
    """The leaders that these nodes report."""
    return {reported_leader(address) for address in addresses} - {None}


def await_another_leader(addresses, former_leader):
    """Wait until all responding nodes report a leader other than the given member."""
    until(
        lambda: (
            (leader_ids := reported_leaders(addresses)) and former_leader not in leader_ids and len(leader_ids) == 1
        ),
        "another leader",
        START_S,
    )


def fetch(address, path, method="GET", body=None, headers=None):
    with closing(http.client.HTTPConnection(address, timeout=20)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()
