"""Checks docs/protocol.md against a real node, with plain REQ sockets and the example bytes from the page."""

import ast
import re
from contextlib import contextmanager
from pathlib import Path

import msgpack
import pytest
import zmq
from real_node import RealNode
from recording import packed
from wire_samples import LEASE, REQUEST_ID

from danube_raft.errors import (
    FutureRevision,
    InvalidArgument,
    LeaseNotFound,
    MemberNotFound,
    Overloaded,
    PermissionDenied,
)
from danube_raft.wire import client
from danube_raft.wire.declarations import INTERNAL
from danube_raft.wire.operations import OPERATIONS

PAGE = Path(__file__).parents[2] / "docs" / "protocol.md"
ANSWER_MS = 20_000
STREAMS = ("watch", "watch_key", "watch_range", "watch_credit", "watch_cancel", "watch_progress")
"""Operations that need a DEALER socket."""
ONLY_ONCE = ("user_create", "role_add", "user_revoke_role", "role_revoke", "role_remove")
"""Operations that are rejected the second time."""
REFUSED = {
    "user_login": PermissionDenied,
    "auth_enable": InvalidArgument,
    "compact": FutureRevision,
    "user_key_add": InvalidArgument,  # there is no such user
    "change_members": MemberNotFound,
}
"""The errors with which a new node rejects some of the recorded requests."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A new node. The test of the examples must run first, because they contain revisions."""
    with RealNode(tmp_path_factory.mktemp("protocol") / "data") as started:
        yield started


@contextmanager
def req(node, relaxed=False):
    """Yield a function that sends a frame and returns the response.

    With `relaxed`, the function first sends another request and abandons its response.
    """
    with zmq.Context() as context, context.socket(zmq.REQ) as socket:
        socket.linger = 0
        socket.rcvtimeo = ANSWER_MS
        socket.setsockopt(zmq.REQ_RELAXED, relaxed)
        socket.setsockopt(zmq.REQ_CORRELATE, relaxed)
        socket.connect(f"tcp://{node.endpoint}")

        def ask(frame):
            if relaxed:
                socket.send(client.pack_request("status", REQUEST_ID + 1))
            socket.send(frame)
            answer = socket.recv()
            # A node computes one digest at a time.
            return ask(frame) if msgpack.unpackb(answer)[client.R_STATUS] == Overloaded.code else answer

        yield ask


def value_of(text):
    """Parse a value in the notation of the page."""
    for theirs, ours in (("nil", "None"), ("false", "False"), ("true", "True")):
        text = text.replace(theirs, ours)
    return ast.literal_eval(text)


def lasting(answer):
    """Return the response without IDs and timestamps, which are the large numbers in it."""
    if isinstance(answer, list):
        return [lasting(item) for item in answer]
    return None if isinstance(answer, int) and answer > 10**9 else answer


def test_a_new_node_gives_the_answers_on_the_page(node):
    pattern = r"^> (.*)\n  (\w+)\n< (.*)\n  (\w+)$"
    exchanges = re.findall(pattern, PAGE.read_text(), re.MULTILINE)
    assert len(exchanges) == 6
    with req(node) as ask:
        for request, sent, answer, received in exchanges:
            assert msgpack.unpackb(bytes.fromhex(sent)) == value_of(request)
            assert msgpack.unpackb(bytes.fromhex(received)) == value_of(answer)
            got = ask(bytes.fromhex(sent))
            assert lasting(msgpack.unpackb(got)) == lasting(value_of(answer)), got.hex()
            assert ask(bytes.fromhex(sent)) == got, "a retry must return the same response"


def test_every_operation_that_has_one_answer_works_with_a_req_socket(node):
    with req(node) as ask, req(node, relaxed=True) as ask_relaxed:
        grant = client.pack_request("lease_grant", REQUEST_ID, 60_000)
        while msgpack.unpackb(ask(grant))[client.R_RESULT] < LEASE:
            pass
        for (kind, op), frame in packed().items():
            if kind != "request" or OPERATIONS[op].kind == INTERNAL or op in STREAMS:
                continue
            expected = REFUSED[op].code if op in REFUSED else client.STATUS_OK
            answers = list(client.unpack_replies(ask(frame) + ask_relaxed(frame)))
            assert [answer[client.R_REQUEST_ID] for answer in answers] == [REQUEST_ID] * 2
            if op == "lease_revoke":
                # The first request has revoked the lease.
                assert answers.pop()[client.R_STATUS] == LeaseNotFound.code
            if op in ONLY_ONCE:
                assert answers.pop()[client.R_STATUS] == InvalidArgument.code
            if op != "snapshot_chunk":  # The node may still be taking its first snapshot.
                assert {answer[client.R_STATUS] for answer in answers} == {expected}, (op, answers)


def test_a_poll_after_a_revision_that_does_not_exist_yet_waits_for_it(node):
    with req(node) as ask:
        answer = msgpack.unpackb(ask(client.pack_request("watch_poll", REQUEST_ID, "", 1_000, 10)))
        assert answer[client.R_REVISION] < 1_000
        assert answer[client.R_RESULT :] == [[], 1_000, False]
