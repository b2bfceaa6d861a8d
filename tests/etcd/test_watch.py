"""The Watch service, with the test in the role of the node."""

import asyncio

import pytest

from danube_raft.config import Config
from danube_raft.errors import Compacted, PermissionDenied
from danube_raft.node.etcd.watches import encoding, progress, range_watch, starts, stream
from danube_raft.node.transport.node_link import LOST_REPLY
from tests.etcd.test_guards import failure, set_window
from tests.etcd.test_port import Call, FakeLink, record, reply, watching

PATH = "/etcdserverpb.Watch/Watch"
COMPACTED = (1, 1, Compacted.code, 1, 1, 1, 9, "compacted", 3)


def at(revision, *result):
    """A response of a node whose store is at this revision."""
    return (1, 1, 0, 1, 1, 1, revision, *result)


def mark(revision, store=None):
    return at(store or revision, 1, revision)


def events(*revisions, more=False, key="a", value=b""):
    return at(9, 0, [(0, record(key, each, value), None) for each in revisions], revisions[-1], more)


def positions(call, store, *revisions):
    """Respond to the oldest query."""
    op, (numbers,), done = call.link.asked.pop(0)
    assert (op, len(numbers)) == ("watch_positions", len(revisions))
    done(at(store, revisions))


def headers(call):
    return [(answer.watch_id, answer.header.revision) for answer in call.answers()]


async def eventually(condition):
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.wait([asyncio.get_running_loop().create_future()], timeout=0.001)


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(FakeLink, "config", Config(etcd_listen="127.0.0.1:2379", etcd_progress_ms=1))
    monkeypatch.setattr(range_watch, "RETRY_S", 0)


@pytest.mark.parametrize(("start", "expected"), [(2**63 - 1, []), (6, []), (5, [(-1, 5)]), (0, [(-1, 5)])])
async def test_progress_is_never_before_the_start_revision(start, expected):
    call = watching(start_revision=start)
    call.send(progress_request={})
    positions(call, 5, 5)
    assert (headers(call), call.link.asked) == (expected, [])


@pytest.mark.parametrize("position", [5, None])
async def test_there_is_no_progress_while_a_watch_lags(position):
    call = watching(2)
    call.send(progress_request={})
    positions(call, 6, 6, position)
    assert headers(call) == []


async def test_progress_is_not_ahead_of_events_that_wait_in_the_port():
    call = watching()
    call.link.frames[0](events(6, more=True))
    call.send(progress_request={})
    for _ in range(progress.ATTEMPTS):
        positions(call, 6, 6)
    assert (headers(call), call.link.asked) == ([], [])


async def test_a_query_that_an_event_has_overtaken_is_repeated(monkeypatch):
    monkeypatch.setattr(progress, "MAX_WATCH_POSITIONS", 1)
    call = watching(2)
    call.send(progress_request={})
    positions(call, 5, 5)
    call.link.frames[1](events(6))
    for _ in range(3):
        positions(call, 6, 6)
    assert headers(call) == [(1, 6), (-1, 6)]


async def test_progress_covers_a_watch_that_was_created_concurrently_and_no_cancelled_one():
    call = watching(2)
    call.send(progress_request={})
    call.send(create_request={"key": b"a", "start_revision": 3})
    call.send(cancel_request={"watch_id": 1})
    call.link.frames[2](mark(2, store=9))
    positions(call, 9, 9, None)
    assert [(answer.watch_id, answer.created) for answer in call.answers()] == [(2, True), (1, False)]
    call.link.frames[2](mark(9))
    positions(call, 9, 9, 9)
    assert headers(call) == [(-1, 9)]


async def test_each_progress_request_gets_a_response_that_is_not_older():
    call = watching()
    for _ in range(3):
        call.send(progress_request={})
    positions(call, 5, 5)
    positions(call, 7, 7)
    assert headers(call) == [(-1, 5), (-1, 7), (-1, 7)]


async def test_notifications_are_for_idle_watches_that_have_reached_their_start():
    call = watching(3, progress_notify=True)
    for number, create in enumerate(({"progress_notify": True, "start_revision": 7}, {}), 3):
        call.send(create_request={"key": b"a", **create})
        call.link.frames[number](mark(5))
    call.link.frames[1](events(6))
    call.answers()
    await eventually(lambda: call.link.asked)
    positions(call, 6, 6, 5, 6)
    assert headers(call) == [(0, 6)]
    await eventually(lambda: call.link.asked)
    positions(call, 7, 7, 7, 7, 7)
    assert headers(call) == [(0, 7), (1, 7), (2, 7), (3, 7)]


async def test_notifications_do_not_pile_up_for_a_client_that_does_not_read():
    call = watching(progress_notify=True)
    set_window(call, 0)
    await eventually(lambda: call.link.asked)
    positions(call, 5, 5)
    other = watching(progress_notify=True)
    await eventually(lambda: other.link.asked)
    assert call.link.asked == []
    set_window(call, 10_000)
    assert len(call.link.asked) == 1


async def test_created_keeps_the_order_of_the_requests_when_a_watch_needs_a_retry():
    call = Call(PATH)
    for number in (-(2**63), 2**63 - 1):
        call.send(create_request={"key": b"a", "watch_id": number})
    call.link.frames[0](LOST_REPLY)
    call.link.frames[1](mark(5))
    call.link.frames[1](events(6))
    assert headers(call) == []
    await eventually(lambda: len(call.link.frames) == 3)
    call.link.frames[2](mark(6))
    assert headers(call) == [(-(2**63), 6), (2**63 - 1, 5), (2**63 - 1, 6)]


async def test_too_many_unanswered_requests_fail_the_call(monkeypatch):
    monkeypatch.setattr(stream, "QUEUED_MAX", 2)
    call = Call(PATH)
    for _ in range(3):
        call.send(create_request={"key": b"a"})
    assert call.client.response(call.number)[2]["grpc-status"] == "8"
    assert call.link.told == [("watch_cancel", 1), ("watch_cancel", 2)]


async def test_a_compacted_watch_keeps_its_id_until_it_is_cancelled():
    call = Call(PATH)
    create = {"key": b"a", "start_revision": 1, "watch_id": 7}
    call.send(create_request=create)
    call.link.frames[0](COMPACTED)
    call.send(create_request=create)
    call.send(cancel_request={"watch_id": 7})
    found = [(each.watch_id, each.created, each.canceled, each.compact_revision) for each in call.answers()]
    assert found == [(7, True, False, 0), (7, False, True, 4), (-1, True, True, 0), (7, False, True, 0)]


async def test_a_denied_watch_has_the_reason_that_clients_compare():
    call = Call(PATH)
    call.send(create_request={"key": b"a"})
    call.link.frames[0](failure(PermissionDenied))
    call.link.asked[-1][2](reply())
    call.link.frames[1](failure(PermissionDenied))
    reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    assert [(each.watch_id, each.cancel_reason) for each in call.answers()] == [(-1, reason)]


@pytest.mark.parametrize(
    ("last", "expected"), [(mark(9), [9, 3, 9]), (LOST_REPLY, [9, 3, 4]), (COMPACTED, [9, 3, 4, 0])]
)
async def test_past_events_have_the_revision_of_the_store_only_if_no_others_precede_it(last, expected):
    call = Call(PATH)
    call.send(create_request={"key": b"a", "start_revision": 2})
    for frame in (mark(1, store=9), events(2, 3), events(4), last):
        call.link.frames[0](frame)
    assert [revision for _, revision in headers(call)] == expected


async def test_fragments_stay_below_the_limit_and_the_last_one_says_so(monkeypatch):
    monkeypatch.setattr(range_watch, "FRAGMENT_BYTES", 1_000)
    call = watching(fragment=True)
    for size in (400, 400, 400, 2_000):
        call.link.frames[0](events(6, more=True, value=bytes(size)))
    call.link.frames[0](events(6))
    found = [(len(answer.events), answer.fragment) for answer in call.answers()]
    assert found == [(2, True), (1, True), (1, True), (1, False)]


async def test_only_a_window_of_watches_starts_at_once(monkeypatch):
    monkeypatch.setattr(starts, "MAX_STARTS_IN_FLIGHT", 2)
    call = Call(PATH)
    for _ in range(6):
        call.send(create_request={"key": b"a"})
    call.send(cancel_request={"watch_id": 2})
    assert len(call.link.frames) == 2
    call.link.frames[0](mark(5))
    call.link.frames[0](mark(5))
    assert len(call.link.frames) == 3
    call.send(cancel_request={"watch_id": 1})
    assert len(call.link.frames) == 4
    call.link.frames[2](LOST_REPLY)
    assert len(call.link.frames) == 5
    call.link.frames[3](mark(5))
    call.link.frames[4](mark(5))
    await eventually(lambda: len(call.link.frames) == 6)
    call.link.frames[5](mark(5))
    assert [answer.watch_id for answer in call.answers() if answer.created] == list(range(6))
    assert starts.starts_for_link(call.link).queued == 0


def test_calls_take_turns_to_start_their_watches(monkeypatch):
    monkeypatch.setattr(starts, "MAX_STARTS_IN_FLIGHT", 1)
    paced, started = starts.WatchStarts(), []

    class Named(str):
        __slots__ = ()

        def send_start(self):
            started.append(self)

    for name in ("a1", "a2", "a3", "a4", "b1", "c1", "b2"):
        paced.add(name[0], Named(name))
    paced.drop_queue("c")
    for name in started:
        paced.finish(name[0], name)
    assert (started, paced.queued) == (["a1", "a2", "b1", "a3", "b2", "a4"], 0)


async def test_events_are_serialized_once_for_all_watches_that_get_them(monkeypatch):
    call, filled = watching(10), []
    fill = encoding.fill_key_value
    monkeypatch.setattr(encoding, "fill_key_value", lambda into, found: filled.append(fill(into, found)))
    for value in (b"shared", b"second"):
        for receive in call.link.frames:
            receive(events(6, 7, value=value) if value == b"shared" else events(8, value=value))
    assert len(filled) == 3
    assert [(answer.watch_id, [event.kv.value for event in answer.events]) for answer in call.answers()] == [
        (number, values) for values in ([b"shared"] * 2, [b"second"]) for number in range(10)
    ]
