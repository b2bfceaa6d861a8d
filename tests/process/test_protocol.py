"""Checks docs/reference/protocol.md against a real node, with plain REQ sockets and the example bytes from the page."""

import ast
import os
import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import msgpack
import pytest
import zmq

from danube_raft.errors import (
    FutureRevision,
    InvalidArgument,
    LeaseNotFound,
    MemberNotFound,
    Overloaded,
    PermissionDenied,
    Timeout,
)
from danube_raft.wire import client
from danube_raft.wire.declarations import INTERNAL
from danube_raft.wire.operations import OPERATIONS
from tests.support.compatibility.compatibility_fixtures import pack_samples
from tests.support.compatibility.wire_samples import LEASE, REQUEST_ID
from tests.support.nodes.real_node import RealNode

pytestmark = pytest.mark.process

PROTOCOL_DOC = Path(__file__).parents[2] / "docs/reference/protocol.md"
RESPONSE_TIMEOUT_MS = 20_000
STREAMS = ("watch", "watch_key", "watch_range", "watch_credit", "watch_cancel", "watch_progress", "watch_heartbeat")
"""Operations that need a DEALER socket."""
NON_IDEMPOTENT = ("user_create", "role_add", "user_revoke_role", "role_revoke", "role_remove")
"""Operations that are rejected the second time."""
EXPECTED_ERRORS = {
    "user_login": PermissionDenied,
    "auth_enable": InvalidArgument,
    "compact": FutureRevision,
    "user_key_add": InvalidArgument,  # there is no such user
    "change_members": MemberNotFound,
    "change_etcd_members": MemberNotFound,
    "member_report": Timeout,  # there is no such member
}
"""The errors with which a new node rejects some of the recorded requests."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A new node. The test of the examples must run first, because they contain revisions."""
    with RealNode(tmp_path_factory.mktemp("protocol") / "data") as real_node:
        yield real_node


@contextmanager
def req_client(node, relaxed=False):
    """Yield a function that sends a frame and returns the response.

    With `relaxed`, the function first sends another request and abandons its response.
    """
    with zmq.Context() as context, context.socket(zmq.REQ) as socket:
        socket.linger = 0
        socket.rcvtimeo = RESPONSE_TIMEOUT_MS
        socket.setsockopt(zmq.REQ_RELAXED, relaxed)
        socket.setsockopt(zmq.REQ_CORRELATE, relaxed)
        socket.connect(f"tcp://{node.endpoint}")

        def send(frame):
            if relaxed:
                socket.send(client.pack_request("status", REQUEST_ID + 1))
            socket.send(frame)
            response = socket.recv()
            # A node computes one digest at a time.
            return send(frame) if msgpack.unpackb(response)[client.REPLY_STATUS] == Overloaded.code else response

        yield send


def parse_value(text):
    """Parse a value in the notation of the page."""
    for notation, python_literal in (("nil", "None"), ("false", "False"), ("true", "True")):
        text = text.replace(notation, python_literal)
    return ast.literal_eval(text)


def without_ids(response):
    """Return the response without IDs and timestamps, which are the large numbers in it."""
    if isinstance(response, list):
        return [without_ids(item) for item in response]
    return None if isinstance(response, int) and response > 10**9 else response


@pytest.mark.first
def test_new_node_returns_the_documented_responses(node):
    pattern = r"^> (.*)\n  (\w+)\n< (.*)\n  (\w+)$"
    exchanges = re.findall(pattern, PROTOCOL_DOC.read_text(), re.MULTILINE)
    assert len(exchanges) == 6
    with req_client(node) as send:
        for request, request_hex, response, response_hex in exchanges:
            assert msgpack.unpackb(bytes.fromhex(request_hex)) == parse_value(request)
            assert msgpack.unpackb(bytes.fromhex(response_hex)) == parse_value(response)
            actual = send(bytes.fromhex(request_hex))
            assert without_ids(msgpack.unpackb(actual)) == without_ids(parse_value(response)), actual.hex()
            assert send(bytes.fromhex(request_hex)) == actual, "a retry must return the same response"


def test_unary_operations_work_with_req_socket(node):
    with req_client(node) as send, req_client(node, relaxed=True) as send_relaxed:
        grant = client.pack_request("lease_grant", REQUEST_ID, 60_000)
        while msgpack.unpackb(send(grant))[client.REPLY_RESULT] < LEASE:
            pass
        for (kind, op), frame in pack_samples().items():
            if kind != "request" or OPERATIONS[op].kind == INTERNAL or op in STREAMS:
                continue
            expected = EXPECTED_ERRORS[op].code if op in EXPECTED_ERRORS else client.STATUS_OK
            responses = list(client.unpack_replies(send(frame) + send_relaxed(frame)))
            assert [response[client.REPLY_REQUEST_ID] for response in responses] == [REQUEST_ID] * 2
            if op == "lease_revoke":
                # The first request has revoked the lease.
                assert responses.pop()[client.REPLY_STATUS] == LeaseNotFound.code
            if op in NON_IDEMPOTENT:
                assert responses.pop()[client.REPLY_STATUS] == InvalidArgument.code
            if op != "snapshot_chunk":  # The node may still be taking its first snapshot.
                assert {response[client.REPLY_STATUS] for response in responses} == {expected}, (op, responses)


@pytest.mark.parametrize("relaxed", [False, True])
def test_req_socket_cannot_use_streams(node, relaxed):
    samples = pack_samples()
    with req_client(node, relaxed) as send:
        for op in set(STREAMS) - {"watch_cancel"}:
            (response,) = client.unpack_replies(send(samples["request", op]))
            assert response[client.REPLY_REQUEST_ID : client.REPLY_CLUSTER_ID] == (REQUEST_ID, InvalidArgument.code)
            assert "use watch_poll" in client.read_error(response).message


def test_dealer_socket_with_delimiter_can_open_stream(node):
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.linger = 0
        socket.rcvtimeo = RESPONSE_TIMEOUT_MS
        socket.connect(f"tcp://{node.endpoint}")
        socket.send_multipart([b"", client.pack_request("watch", REQUEST_ID, "/a")])
        delimiter, body = socket.recv_multipart()
    (response,) = client.unpack_replies(body)
    assert (delimiter, response[client.REPLY_STATUS]) == (b"", client.STATUS_OK)
    assert response[client.REPLY_RESULT] == client.FRAME_PROGRESS


def test_minimal_client_works_without_authentication(node):
    """tests/test_readme.py runs the same program against a cluster with authentication."""
    program = re.search(r"## Minimal client.*?```python\n(.*?)```", PROTOCOL_DOC.read_text(), re.DOTALL)[1]
    command = sys.executable, "-c", program.replace("host1:7750", node.endpoint)
    environment = os.environ | {"PATH": str(Path(sys.executable).parent)}
    output = subprocess.check_output(command, env=environment, text=True, timeout=60)
    assert output.splitlines() == re.findall(r"print\(.*\)  # (.*)", program)


def test_watch_poll_after_future_revision_waits_for_that_revision(node):
    with req_client(node) as send:
        response = msgpack.unpackb(send(client.pack_request("watch_poll", REQUEST_ID, "", 1_000, 10)))
        assert response[client.REPLY_REVISION] < 1_000
        assert response[client.REPLY_RESULT :] == [[], 1_000, False]
