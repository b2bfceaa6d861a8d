"""The light REQ clients of `scripts/bench fleet` send what the example sends, on as many connections."""

from collections import defaultdict
from contextlib import closing

import pytest
import zmq

from danube_raft.wire import codec, credentials
from danube_raft.wire.client import CLIENT_ID, OP, REQUEST_ID
from tests.benchmarks.fleet import command
from tests.benchmarks.fleet.clients import Clients
from tests.support.compatibility.release import CHECKOUT
from tests.support.credentials.cluster_keys import ClusterKeys

TTL_S = 11
"""Above 10 s, a renewal has a longer timeout."""
SILENCE = None
EVENT = (0, ("/fleet/shared/generation", b"1", 1, 1, 1), None)
SCRIPTS = {
    "lease": [
        (12, ""),
        SILENCE,
        (0, 7, 3_000),
        (14, ""),
        (100, ""),
        (14, ""),
        (0, 1),
        (0, (3_000,)),
        (0, (0,)),
        SILENCE,
    ],
    "/fleet/shared/": [
        (0, (), b"token", 1),
        (0, (), None, 1),
        (0, (), 2, False, 10),
        (0, (EVENT,), 3, False, 10),
        (12, ""),
        (0, (), 4, False, 10),
        SILENCE,
        (0, (), 5, False, 10),
        (7, ""),
        (7, ""),
        SILENCE,
    ],
    "/fleet/private/0/": [(0, (), None, 1), (13, ""), (0, (), 2, False, 10), SILENCE],
}
"""The status and result for each request of a broker's three clients."""
SMALL_READ_PREFIX = ""
"""A client whose script has ended meets only silence. After some seconds, it seeks a healthy node with a small read."""


def record_requests(client, directory):
    """Return, by script, each request without its random client ID, and its connection's number and probes."""
    keys = ClusterKeys(directory / f"{client}.key")
    keys.write_admin(key_path := directory / f"{client}-admin.key")
    requests, connections = defaultdict(list), defaultdict(dict)
    probes = defaultdict(list)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as node:
        node.linger, node.rcvtimeo, node.curve_server = 0, 60_000, True
        node.curve_secretkey = credentials.derive_secret(keys.cluster.secret, credentials.CLIENT_PORT_LABEL)
        endpoint = f"127.0.0.1:{node.bind_to_random_port('tcp://127.0.0.1')}"
        program = command.prepare_load(client, CHECKOUT)
        with closing(Clients(program, [endpoint], TTL_S, str(key_path), directory / "log")) as clients:
            clients.grow(1)
            while any(len(requests[name]) < len(script) for name, script in SCRIPTS.items()):
                identity, *delimiter, body = node.recv_multipart()
                request = codec.unpack(body)
                if request[OP] == "leadership_poll":
                    probes[identity].append(request)
                    node.send_multipart([identity, *delimiter, codec.pack((1, 0, 0, 77, 1, 1, 0, 1, 1, "leader"))])
                    continue
                name = request[CLIENT_ID + 3] if request[OP] in ("range", "watch_poll") else "lease"
                if name == SMALL_READ_PREFIX:
                    continue
                if (position := len(requests[name])) < len(SCRIPTS[name]):
                    number = connections[name].setdefault(identity, len(connections[name]))
                    fields = request[:CLIENT_ID], request[CLIENT_ID + 1 :]
                    requests[name].append((number, probes.pop(identity, []), delimiter, *fields))
                    if (step := SCRIPTS[name][position]) is not SILENCE:
                        response = (1, request[REQUEST_ID], step[0], 77, 1, 1, position, *step[1:])
                        node.send_multipart([identity, *delimiter, codec.pack(response)])
    return requests


@pytest.mark.nightly(pinned=True)  # On a busy machine, a late response would cause a retry.
@pytest.mark.process
@pytest.mark.timeout(600)  # The first run builds the load program.
@pytest.mark.needs_tools("cc", "go")
def test_light_broker_sends_the_requests_of_the_example(tmp_path):
    requests = record_requests(command.REQ, tmp_path)
    assert record_requests(command.LIGHT_REQ, tmp_path) == requests
    assert any(probes for _, probes, *_ in requests["/fleet/shared/"])
