"""The Watch service, with the test in the role of the node."""

import copy
import weakref

import pytest

from danube_raft.config import Config
from danube_raft.errors import Compacted, Overloaded, PermissionDenied
from danube_raft.etcd.api.flow import response_memory
from danube_raft.etcd.api.flow.node_link import CONNECTION_LOST_REPLY
from danube_raft.etcd.api.watches import encoding, large_revision, progress, range_watch, shares, starts, stream
from danube_raft.node.memory_budget import MAX_RESERVE_BYTES
from danube_raft.node.system.memory import MemoryLimit
from danube_raft.wire.client import REPLY_RESULT
from danube_raft.wire.watch_operations import WATCH_MEMORY_FULL
from tests.etcd.api.event_loop import wait_until
from tests.etcd.api.fake_link import (
    FakeLink,
    FakeNodeCall,
    call_with_watches,
    error_reply,
    events_frame,
    reply,
    reply_at,
    set_window,
)
from tests.support.etcd.http2_client import REQUEST, Client

PATH = "/etcdserverpb.Watch/Watch"
COMPACTED = (1, 1, Compacted.code, 1, 1, 1, 9, "compacted", 3)
NO_MEMORY = (1, 1, Overloaded.code, 1, 1, 1, 1, "no memory", WATCH_MEMORY_FULL)
GO_CLIENT = {stream.GO_CLIENT_HEADER: "3.7.0"}


def progress_frame(revision, store_revision=None):
    return reply_at(store_revision or revision, 1, revision)


def reply_with_positions(call, store_revision, *revisions):
    """Respond to the oldest query."""
    op, (watch_ids,), on_reply = call.link.requests.pop(0)
    assert (op, len(watch_ids)) == ("watch_positions", len(revisions))
    on_reply(reply_at(store_revision, revisions))


def take_ids_and_revisions(call):
    return [(response.watch_id, response.header.revision) for response in call.take_responses()]


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(FakeLink, "config", Config(etcd_listen="127.0.0.1:2379", etcd_progress_ms=1))
    monkeypatch.setattr(range_watch, "RESTART_DELAY_S", 0)


@pytest.mark.parametrize(("start", "expected"), [(2**63 - 1, []), (6, []), (5, [(-1, 5)]), (0, [(-1, 5)])])
async def test_watch_progress_is_never_below_the_start_revision(start, expected):
    call = call_with_watches(start_revision=start)
    call.send(progress_request={})
    reply_with_positions(call, 5, 5)
    assert (take_ids_and_revisions(call), call.link.requests) == (expected, [])


@pytest.mark.parametrize("position", [5, None])
async def test_no_progress_is_sent_while_watch_lags(position):
    call = call_with_watches(2)
    call.send(progress_request={})
    reply_with_positions(call, 6, 6, position)
    assert take_ids_and_revisions(call) == []


async def test_progress_does_not_overtake_buffered_events():
    call = call_with_watches()
    call.link.watch_callbacks[0](events_frame(6, has_more=True))
    call.send(progress_request={})
    for _ in range(progress.MAX_QUERY_ATTEMPTS):
        reply_with_positions(call, 6, 6)
    assert (take_ids_and_revisions(call), call.link.requests) == ([], [])


async def test_watch_progress_query_is_retried_if_newer_event_arrives(monkeypatch):
    monkeypatch.setattr(progress, "MAX_WATCH_POSITIONS", 1)
    call = call_with_watches(2)
    call.send(progress_request={})
    reply_with_positions(call, 5, 5)
    call.link.watch_callbacks[1](events_frame(6))
    for _ in range(3):
        reply_with_positions(call, 6, 6)
    assert take_ids_and_revisions(call) == [(1, 6), (-1, 6)]


async def test_progress_response_waits_for_new_watch_but_not_for_cancelled_watch():
    call = call_with_watches(2)
    call.send(progress_request={})
    call.send(create_request={"key": b"a", "start_revision": 3})
    call.send(cancel_request={"watch_id": 1})
    call.link.watch_callbacks[2](progress_frame(2, store_revision=9))
    reply_with_positions(call, 9, 9, None)
    assert [(response.watch_id, response.created) for response in call.take_responses()] == [(2, True), (1, False)]
    call.link.watch_callbacks[2](progress_frame(9))
    reply_with_positions(call, 9, 9, 9)
    assert take_ids_and_revisions(call) == [(-1, 9)]


async def test_progress_response_is_not_older_than_its_request():
    call = call_with_watches()
    for _ in range(3):
        call.send(progress_request={})
    reply_with_positions(call, 5, 5)
    reply_with_positions(call, 7, 7)
    assert take_ids_and_revisions(call) == [(-1, 5), (-1, 7), (-1, 7)]


async def test_progress_notifications_skip_busy_and_future_revision_watches():
    call = call_with_watches(3, progress_notify=True)
    for number, create in enumerate(({"progress_notify": True, "start_revision": 7}, {}), 3):
        call.send(create_request={"key": b"a", **create})
        call.link.watch_callbacks[number](progress_frame(5))
    call.link.watch_callbacks[1](events_frame(6))
    call.take_responses()
    await wait_until(lambda: call.link.requests)
    reply_with_positions(call, 6, 6, 5, 6)
    assert take_ids_and_revisions(call) == [(0, 6)]
    await wait_until(lambda: call.link.requests)
    reply_with_positions(call, 7, 7, 7, 7, 7)
    assert take_ids_and_revisions(call) == [(0, 7), (1, 7), (2, 7), (3, 7)]


async def test_progress_notifications_do_not_pile_up_for_stalled_client():
    call = call_with_watches(progress_notify=True)
    set_window(call, 0)
    await wait_until(lambda: call.link.requests)
    reply_with_positions(call, 5, 5)
    other_call = call_with_watches(progress_notify=True)
    await wait_until(lambda: other_call.link.requests)
    assert call.link.requests == []
    set_window(call, 10_000)
    assert len(call.link.requests) == 1


async def test_watch_created_responses_keep_order_across_retry():
    call = FakeNodeCall(PATH)
    for number in (-(2**63), 2**63 - 1):
        call.send(create_request={"key": b"a", "watch_id": number})
    call.link.watch_callbacks[0](CONNECTION_LOST_REPLY)
    call.link.watch_callbacks[1](progress_frame(5))
    call.link.watch_callbacks[1](events_frame(6))
    assert take_ids_and_revisions(call) == []
    await wait_until(lambda: len(call.link.watch_callbacks) == 3)
    call.link.watch_callbacks[2](progress_frame(6))
    assert take_ids_and_revisions(call) == [(-(2**63), 6), (2**63 - 1, 5), (2**63 - 1, 6)]


async def test_too_many_pending_watch_requests_fail_call(monkeypatch):
    monkeypatch.setattr(stream, "MAX_QUEUED_RESPONSES", 2)
    call = FakeNodeCall(PATH)
    for _ in range(3):
        call.send(create_request={"key": b"a"})
    for _ in range(3):
        call.send(create_request={"key": b"a", "start_revision": -1})
    assert call.client.response(call.stream_id)[2]["grpc-status"] == "8"
    assert call.link.one_way_requests == [("watch_cancel", number) for number in (1, 2, 3)]


@pytest.mark.parametrize("frame", [error_reply(PermissionDenied), CONNECTION_LOST_REPLY, COMPACTED])
async def test_watches_that_the_node_lacks_count_against_the_limit(monkeypatch, frame):
    monkeypatch.setattr(shares, "MAX_WATCHES_PER_ETCD_PORT", 2)
    call = FakeNodeCall(PATH)
    for _ in range(3):
        call.send(create_request={"key": b"a"})
        call.link.watch_callbacks[-1](frame)
    assert len(call.link.watch_callbacks) == 2
    call.send(cancel_request={"watch_id": 0})
    call.send(create_request={"key": b"a"})
    assert len(call.link.watch_callbacks) == 3
    call.client.server.connection_lost()
    assert starts.start_limiter_for_link(call.link).shares.total == 0


async def test_compacted_watch_keeps_id_until_cancelled():
    call = FakeNodeCall(PATH)
    create = {"key": b"a", "start_revision": 1, "watch_id": 7}
    call.send(create_request=create)
    call.link.watch_callbacks[0](COMPACTED)
    call.send(create_request=create)
    call.send(cancel_request={"watch_id": 7})
    actual = [(each.watch_id, each.created, each.canceled, each.compact_revision) for each in call.take_responses()]
    assert actual == [(7, True, False, 0), (7, False, True, 4), (-1, True, True, 0), (7, False, True, 0)]


async def test_denied_watch_cancel_reason_uses_grpc_go_error_format():
    call = FakeNodeCall(PATH)
    call.send(create_request={"key": b"a"})
    call.link.watch_callbacks[0](error_reply(PermissionDenied))
    call.link.requests[-1][2](reply())
    call.link.watch_callbacks[1](error_reply(PermissionDenied))
    reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    assert [(each.watch_id, each.cancel_reason) for each in call.take_responses()] == [(-1, reason)]


@pytest.mark.parametrize(
    ("last_frame", "expected"),
    [(progress_frame(9), [9, 3, 9]), (CONNECTION_LOST_REPLY, [9, 3, 4]), (COMPACTED, [9, 3, 4, 0])],
)
async def test_watch_catch_up_reports_current_revision_only_in_last_event_batch(last_frame, expected):
    call = FakeNodeCall(PATH)
    call.send(create_request={"key": b"a", "start_revision": 2})
    for frame in (progress_frame(1, store_revision=9), events_frame(2, 3), events_frame(4), last_frame):
        call.link.watch_callbacks[0](frame)
    assert [revision for _, revision in take_ids_and_revisions(call)] == expected


async def test_watch_fragments_fit_size_limit_and_last_lacks_fragment_flag(monkeypatch):
    monkeypatch.setattr(range_watch, "GRPC_OVERHEAD_BYTES", 300)
    monkeypatch.setattr(FakeLink, "config", Config(max_request_bytes=700))
    call = call_with_watches(fragment=True)
    for size in (400, 400, 400, 2_000):
        call.link.watch_callbacks[0](events_frame(6, has_more=True, value=bytes(size)))
    call.link.watch_callbacks[0](events_frame(6))
    actual = [(len(response.events), response.fragment) for response in call.take_responses()]
    assert actual == [(2, True), (1, True), (1, True), (1, False)]


async def test_watches_share_only_equal_events_of_an_incomplete_revision():
    call = call_with_watches(3)
    values = [b"other", bytes(1_000), bytes(1_000)]
    for on_frame, value in zip(call.link.watch_callbacks, values, strict=True):
        on_frame(events_frame(6, has_more=True, value=value))
    first_events = events_frame(6, value=bytes(1_000))[REPLY_RESULT + 1]
    assert encoding.share_events(first_events)[0][1][1] is values[1]
    for on_frame in call.link.watch_callbacks:
        on_frame(events_frame(6, key="b"))
    assert [response.events[0].kv.value for response in call.take_responses()] == values


@pytest.mark.parametrize(
    ("spare_bytes", "buffer_bytes", "expected"),
    [(1 << 20, 1 << 20, [(4, 0)]), (1_000, 1 << 20, [(0, 7)]), (1 << 20, 1_000, [(0, 7)])],
)
async def test_large_revision_is_sent_whole_or_reported_as_compacted(monkeypatch, spare_bytes, buffer_bytes, expected):
    limit = MemoryLimit(1 << 40, "cgroup", 2 * MAX_RESERVE_BYTES + spare_bytes)
    monkeypatch.setattr(response_memory, "read_memory_limit", lambda: limit)
    monkeypatch.setattr(large_revision, "MAX_UNCHECKED_BYTES", 0)
    call = call_with_watches()
    call.link.memory.response_bytes = buffer_bytes
    response_memory.ResponseMemory(call.link)
    call.link.watch_callbacks[0](events_frame(5, 6, 6, 6, has_more=True, value=bytes(1_000)))
    call.link.watch_callbacks[0](events_frame(6))
    assert [(len(each.events), each.compact_revision) for each in call.take_responses()] == [(1, 0), *expected]


async def test_number_of_concurrent_watch_creations_is_limited(monkeypatch):
    monkeypatch.setattr(starts, "MAX_STARTS_IN_FLIGHT", 2)
    call = FakeNodeCall(PATH)
    for _ in range(6):
        call.send(create_request={"key": b"a"})
    call.send(cancel_request={"watch_id": 2})
    assert len(call.link.watch_callbacks) == 2
    call.link.watch_callbacks[0](progress_frame(5))
    call.link.watch_callbacks[0](progress_frame(5))
    assert len(call.link.watch_callbacks) == 3
    call.send(cancel_request={"watch_id": 1})
    assert len(call.link.watch_callbacks) == 4
    call.link.watch_callbacks[2](CONNECTION_LOST_REPLY)
    assert len(call.link.watch_callbacks) == 5
    call.link.watch_callbacks[3](progress_frame(5))
    call.link.watch_callbacks[4](progress_frame(5))
    await wait_until(lambda: len(call.link.watch_callbacks) == 6)
    call.link.watch_callbacks[5](progress_frame(5))
    assert [response.watch_id for response in call.take_responses() if response.created] == list(range(6))
    assert not starts.start_limiter_for_link(call.link)._queues_by_call


def test_queued_watch_creations_are_served_round_robin_across_streams(monkeypatch):
    monkeypatch.setattr(starts, "MAX_STARTS_IN_FLIGHT", 1)
    watch_starts, started = starts.WatchStarts(), []

    class NamedWatch(str):
        __slots__ = ()

        def send_start(self):
            started.append(self)

    for name in ("a1", "a2", "a3", "a4", "b1", "c1", "b2"):
        watch_starts.add(name[0], NamedWatch(name))
    watch_starts.drop_queued_watches("c")
    for name in started:
        watch_starts.finish(name[0], name)
    assert (started, watch_starts._queues_by_call) == (["a1", "a2", "b1", "a3", "b2", "a4"], {})


async def test_events_are_serialized_once_for_all_watches(monkeypatch):
    call, encoded_records = call_with_watches(10), []
    encode = encoding.encode_record
    monkeypatch.setattr(encoding, "encode_record", lambda record: encoded_records.append(record) or encode(record))
    for value in (b"shared", b"second"):
        for receive in call.link.watch_callbacks:
            receive(events_frame(6, 7, value=value) if value == b"shared" else events_frame(8, value=value))
    assert len(encoded_records) == 3
    assert [
        (response.watch_id, [event.kv.value for event in response.events]) for response in call.take_responses()
    ] == [(number, values) for values in ([b"shared"] * 2, [b"second"]) for number in range(10)]


def open_another_call(call, metadata=()):
    """A call on a new connection to the same port."""
    other = copy.copy(call)
    other.client = Client(call.router.serve)
    other.stream_id = other.client.request(headers=(*(dict(REQUEST) | {":path": PATH}).items(), *metadata), end=False)
    other._read_offset = 0
    return other


@pytest.mark.parametrize(("tokens", "is_served"), [((), True), (("a.1", "b.1"), True), (("a.1", "a.2"), False)])
async def test_reserve_of_the_port_serves_only_another_user(monkeypatch, tokens, is_served):
    monkeypatch.setattr(shares, "MAX_WATCHES_PER_ETCD_PORT", 40)
    first_call = FakeNodeCall(PATH)
    heavy, other = (open_another_call(first_call, [("token", token)] if token else ()) for token in tokens or ("", ""))
    for _ in range(45):
        heavy.send(create_request={"key": b"a"})
    assert len(heavy.link.watch_callbacks) == 40
    other.send(create_request={"key": b"b"})
    assert len(heavy.link.watch_callbacks) == 40 + is_served


async def test_lack_of_memory_rejects_new_watches_and_retries_open_ones(monkeypatch):
    monkeypatch.setattr(shares, "REJECTION_S", 60)
    call = call_with_watches()
    call.send(create_request={"key": b"a"})
    call.link.watch_callbacks[1](NO_MEMORY)
    call.send(create_request={"key": b"a"})
    assert [each.cancel_reason for each in call.take_responses()] == ["etcdserver: too many requests"] * 2
    assert len(call.link.watch_callbacks) == 2

    call.link.watch_callbacks[0](NO_MEMORY)
    await wait_until(lambda: len(call.link.watch_callbacks) == 3)
    assert call.take_responses() == []


async def test_watch_that_the_go_client_resumes_waits_for_memory():
    call = FakeNodeCall(PATH, GO_CLIENT)
    call.send(create_request={"key": b"a", "start_revision": 6})
    call.link.watch_callbacks[0](NO_MEMORY)
    assert call.take_responses() == []

    await wait_until(lambda: len(call.link.watch_callbacks) == 2)
    call.link.watch_callbacks[1](progress_frame(5))
    call.link.watch_callbacks[1](events_frame(6))
    created, changed = call.take_responses()
    assert (created.created, created.canceled, changed.events[0].kv.mod_revision) == (True, False, 6)


async def test_watch_that_the_go_client_resumes_waits_at_the_limit(monkeypatch):
    call = FakeNodeCall(PATH, GO_CLIENT)
    monkeypatch.setattr(shares, "MAX_WATCHES_PER_ETCD_PORT", 0)
    for _ in range(2):
        call.send(create_request={"key": b"a", "start_revision": 6})
    assert (call.link.watch_callbacks, call.take_responses()) == ([], [])

    monkeypatch.setattr(shares, "MAX_WATCHES_PER_ETCD_PORT", 40)
    await wait_until(lambda: call.link.watch_callbacks)
    call.link.watch_callbacks[0](progress_frame(5))
    assert [response.canceled for response in call.take_responses()] == [False, True], "only one watch may wait"


@pytest.mark.parametrize(("metadata", "start_revision"), [(GO_CLIENT, 0), ({}, 6)])
async def test_watch_that_is_not_resumed_is_rejected_without_memory(metadata, start_revision):
    call = FakeNodeCall(PATH, metadata)
    call.send(create_request={"key": b"a", "start_revision": start_revision})
    call.link.watch_callbacks[0](NO_MEMORY)
    assert [each.cancel_reason for each in call.take_responses()] == ["etcdserver: too many requests"]


async def test_watches_of_a_closed_call_are_canceled_in_batches(monkeypatch):
    monkeypatch.setattr(stream, "MAX_CANCELS_IN_FLIGHT", 2)
    call = call_with_watches(5)
    call.client.server.connection_lost()
    assert starts.start_limiter_for_link(call.link).shares.total == 0
    for cancel_count in 2, 4:
        assert len(call.link.one_way_requests) == cancel_count
        call.link.requests.pop()[2](reply())
    assert sorted(call.link.one_way_requests) == [("watch_cancel", number) for number in range(1, 6)]
    assert call.link.requests == []


async def test_progress_query_of_many_watches_is_sent_in_batches(monkeypatch):
    monkeypatch.setattr(progress, "MAX_WATCH_POSITIONS", 1)
    monkeypatch.setattr(progress, "MAX_BATCHES_IN_FLIGHT", 2)
    call = call_with_watches(5)
    call.send(progress_request={})
    for _ in range(5):
        assert len(call.link.requests) <= 2
        reply_with_positions(call, 5, 5)
    assert take_ids_and_revisions(call) == [(-1, 5)]


async def test_repeated_progress_query_sends_more_batches_at_once(monkeypatch):
    monkeypatch.setattr(progress, "MAX_WATCH_POSITIONS", 1)
    monkeypatch.setattr(progress, "MAX_BATCHES_IN_FLIGHT", 1)
    call = call_with_watches(2)
    call.send(progress_request={})
    reply_with_positions(call, 5, 5)
    call.link.watch_callbacks[1](events_frame(6))
    reply_with_positions(call, 6, 6)
    assert len(call.link.requests) == 2


async def test_compacted_watch_is_freed_and_withholds_progress_until_cancelled():
    call = call_with_watches(2)
    compacted_watch = weakref.ref(call.link.watch_callbacks[1].__self__)
    call.link.watch_callbacks.pop()(COMPACTED)
    assert compacted_watch() is None
    call.take_responses()

    call.send(progress_request={})
    reply_with_positions(call, 5, 5)
    assert call.take_responses() == []
    call.send(cancel_request={"watch_id": 1})
    call.send(progress_request={})
    reply_with_positions(call, 5, 5)
    assert take_ids_and_revisions(call) == [(1, 1), (-1, 5)]
