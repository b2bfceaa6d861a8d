"""Isolation between clients: no client can take another's lock, impersonate it, or exhaust the port's memory."""

import http.client
import json

import pytest

from danube_raft.errors import Compacted, LeaseNotFound, NoLeader, PermissionDenied
from danube_raft.etcd.api import election, lease, messages, txn
from danube_raft.etcd.api.records import EtcdError
from danube_raft.etcd.api.watches import range_watch
from danube_raft.etcd.grpc.call import Status
from danube_raft.wire.operations import OPERATIONS
from tests.etcd.api.event_loop import next_iteration
from tests.etcd.api.fake_link import (
    FakeNodeCall,
    call_with_watches,
    error_reply,
    record,
    reply,
    send_replies,
    set_window,
)
from tests.etcd.api.gateway import post_json
from tests.support.nodes.real_node import until


@pytest.mark.process
@pytest.mark.parametrize("path", ["lock/lock", "election/campaign"])
@pytest.mark.parametrize("cancelled_index", [0, 1])
def test_cancelling_lock_rpc_does_not_dequeue_other_rpc_with_same_lease(address, path, cancelled_index):
    holder_lease, shared_lease = (post_json(address, "lease/grant", TTL=60)["ID"] for _ in range(2))
    post_json(address, path, name="Tg==", lease=holder_lease)
    calls = [http.client.HTTPConnection(address, timeout=5) for _ in range(2)]

    def sum_versions():
        return sum(int(item["version"]) for item in post_json(address, "kv/range", key="Tg==", range_end="Tw==")["kvs"])

    try:
        for number, call in enumerate(calls):
            call.request("POST", f"/v3/{path}", json.dumps({"name": "Tg==", "lease": shared_lease}))
            until(lambda number=number: sum_versions() == 2 + number, "the call to wait", 5)
        calls[cancelled_index].close()
        # The port sees the closed connection before it responds to this request.
        post_json(address, "kv/range", key="Tg==")
        post_json(address, "lease/revoke", ID=holder_lease)
        assert calls[1 - cancelled_index].getresponse().status == 200
        assert sum_versions() == 2
    finally:
        for call, item in zip(calls, (holder_lease, shared_lease), strict=True):
            call.close()
            post_json(address, "lease/revoke", ID=item)


@pytest.mark.parametrize("path", ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"])
async def test_failed_lock_call_keeps_waiter_key_that_it_did_not_create(path):
    call = FakeNodeCall(path)
    call.send(name=b"l", lease=1, end=True)
    send_replies(call, reply(False, ((9, 2, None),)), error_reply(NoLeader))
    assert [op for op, *_ in call.link.requests] == ["txn", "lock_waiter"]


@pytest.mark.process
@pytest.mark.parametrize(
    ("path", "body"), [("/v3/kv/put", '{"key": "bw=="}'), ("/etcdserverpb.KV/Put", b"\0\0\0\0\3\n\1o")]
)
def test_request_with_origin_header_is_rejected(address, path, body):
    connection = http.client.HTTPConnection(address, timeout=5)
    connection.request("POST", path, body, {"Origin": "null", "Content-Type": "text/plain"})
    status = connection.getresponse().status
    connection.close()
    assert (status, post_json(address, "kv/range", key="bw==").get("kvs")) == (403, None)


async def test_too_many_pending_lease_keep_alives_fail_the_rpc(monkeypatch):
    monkeypatch.setattr(lease, "MAX_PENDING_RENEWALS", 2)
    call = FakeNodeCall("/etcdserverpb.Lease/LeaseKeepAlive")
    for _ in range(3):
        call.send(ID=1)
        await next_iteration()
        send_replies(call, reply((5_000,)))
    assert len(call.take_responses()) == 3
    for lease_id in (1, 1, 2):
        call.send(ID=lease_id)
    assert call.client.response(call.stream_id)[2].get("grpc-status") == "8"


async def test_watch_flow_control_credit_is_withheld_while_client_is_not_reading(monkeypatch):
    monkeypatch.setattr(range_watch, "CREDIT_RETURN_THRESHOLD_BYTES", 1)
    call = call_with_watches()
    set_window(call, 0)
    for revision, has_more in ((6, False), (7, True)):
        call.link.watch_callbacks[0](reply(0, ((0, record("a", revision), None),), revision, has_more))
    assert call.link.one_way_requests == []
    set_window(call, 10_000)
    assert [op for op, *_ in call.link.one_way_requests] == ["watch_credit"]


async def test_watch_sends_complete_revisions_and_buffers_partial_revision():
    """Every frame may end within a revision."""
    call = call_with_watches()
    for revision in (6, 7):
        events = (0, record("a2", revision), None), (0, record("a1", revision + 1), None)
        call.link.watch_callbacks[0](reply(0, events, revision + 1, True))
    assert [[event.kv.mod_revision for event in response.events] for response in call.take_responses()] == [[6], [7, 7]]


@pytest.mark.parametrize(
    "fields",
    [
        {"compare": [{"key": b"a", "target": 99}]},
        {"compare": [{"key": b"a", "result": -1}]},
        {"success": [{"request_range": {"key": b"a", "sort_target": 99}}]},
    ],
)
def test_txn_with_unknown_enum_value_is_invalid(fields):
    with pytest.raises(EtcdError) as caught:
        next(txn.txn(messages.METHODS["/etcdserverpb.KV/Txn"].request(**fields)))
    assert caught.value.status == Status.INVALID_ARGUMENT


async def test_election_observer_finds_leader_with_one_read():
    """A second read could fail, and would need another permission."""
    call = FakeNodeCall("/v3electionpb.Election/Observe")
    call.send(name=b"e")
    send_replies(call, reply(record("e/1", 9), None))
    assert [response.kv.key for response in call.take_responses()] == [b"e/1"]


async def test_election_observer_rereads_candidates_only_after_leader_is_deleted():
    """With an empty name, the queue is the whole store, and every write changes it."""
    call = FakeNodeCall("/v3electionpb.Election/Observe")
    call.send(name=b"e")
    send_replies(call, reply(record("e/1", 9), None, revision=10), reply((), 11, False))
    send_replies(call, reply(((1, record("e/1", 12), None),), 12, False), reply(record("e/2", 10), None))
    assert [op for op, *_ in call.link.requests] == ["lock_waiter", *["watch_poll"] * 2, "lock_waiter", "watch_poll"]
    assert [arguments[:2] for _, arguments, _ in call.link.requests[1:3]] == [(b"e/1", 10), (b"e/1", 11)]
    assert [response.kv.key for response in call.take_responses()] == [b"e/1", b"e/2"]


async def test_election_observer_gets_each_leader_value_exactly_once():
    call = FakeNodeCall("/v3electionpb.Election/Observe")
    call.send(name=b"e")
    changes = record("e/1", 10, b"b"), record("e/1f", 11, b"other"), record("e/1", 12, b"c")
    send_replies(call, reply(record("e/1", 9, b"a"), None, revision=9))
    send_replies(call, reply([(0, change, None) for change in changes], 12, False))
    send_replies(call, error_reply(Compacted), reply(changes[2], None, revision=20))
    assert [(response.kv.value, response.header.revision) for response in call.take_responses()] == [
        (b"a", 9), (b"b", 10), (b"c", 12)
    ]  # fmt: skip


async def test_lock_is_released_if_client_disconnects_just_before_acquiring():
    call = FakeNodeCall("/v3lockpb.Lock/Lock")
    call.send(name=b"l", lease=1, end=True)
    send_replies(call, reply(True, ((9, 1, None),)))
    call.client.server.connection_lost()
    send_replies(call, reply(record("l/1", 9), None))
    assert call.link.requests[-1][:2] == ("txn", ((("mod_revision", b"l/1", 9),), (("delete", b"l/1"),), ()))


@pytest.mark.parametrize("trailing_bytes", [b"\0", b"\1\0\0\0\0", b"\0\0\0\0\1\xff"])
async def test_grpc_put_succeeds_despite_trailing_garbage(trailing_bytes):
    call = FakeNodeCall("/etcdserverpb.KV/Put")
    call.client.h2.send_data(call.stream_id, b"\0\0\0\0\3\n\1a" + trailing_bytes, end_stream=True)
    call.client.step()
    send_replies(call, reply(2, 1, None))
    assert (len(call.take_responses()), call.client.response(call.stream_id)[2]) == (1, {"grpc-status": "0"})


@pytest.mark.process
def test_json_put_succeeds_despite_trailing_garbage(address):
    connection = http.client.HTTPConnection(address, timeout=5)
    connection.request("POST", "/v3/kv/put", '{"key": "eg==", "value": "MQ=="}}')
    status = connection.getresponse().status
    connection.close()
    assert (status, post_json(address, "kv/range", key="eg==")["count"]) == (200, "1")


@pytest.mark.parametrize("first_reply", [reply(1, 5), error_reply(PermissionDenied)])
async def test_watch_create_responses_keep_request_order(first_reply):
    call = FakeNodeCall("/etcdserverpb.Watch/Watch")
    for create in ({"key": b"a"}, {"key": b"b", "range_end": b"a"}, {"key": b"c"}):
        call.send(create_request=create)
    call.link.watch_callbacks[0](first_reply)
    call.link.watch_callbacks[1](reply(1, 5))
    if call.link.requests:
        send_replies(call, reply())
        call.link.watch_callbacks[2](first_reply)
    responses = call.take_responses()
    assert [response.created for response in responses] == [True] * 3
    assert ["empty" in response.cancel_reason for response in responses] == [False, True, False]


def test_election_leader_rpc_needs_only_one_read():
    procedure = election.get_leader(messages.METHODS["/v3electionpb.Election/Leader"].request(name=b"e"))
    next(procedure)
    with pytest.raises(StopIteration):
        procedure.send(reply(record("e/1", 9), None))


@pytest.mark.parametrize(("method", "lease_id"), [("TimeToLive", 0), ("TimeToLive", 7), ("KeepAlive", 0)])
async def test_request_for_missing_lease_needs_no_permission(method, lease_id):
    call = FakeNodeCall(f"/etcdserverpb.Lease/Lease{method}")
    call.send(ID=lease_id)
    await next_iteration()
    if lease_id:
        send_replies(call, error_reply(LeaseNotFound))
    op, arguments, _ = call.link.requests[-1]
    assert OPERATIONS[op].parse(arguments).required_permissions() == ()


@pytest.mark.process
def test_lease_with_highest_id_is_listed(address):
    highest_id = post_json(address, "lease/grant", TTL=60, ID=str(2**63 - 1))["ID"]
    assert {"ID": highest_id} in post_json(address, "lease/leases").get("leases", ())
