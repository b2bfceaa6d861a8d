"""A user with many watches takes neither the memory nor the time that another user needs."""

import pytest

from danube_raft.config import MIB
from danube_raft.errors import NoSpace, Overloaded, Unauthenticated
from danube_raft.kv import watches as kv_watches
from danube_raft.node.handler import (
    CLIENTS,
    INTERNAL_CLIENTS,
    INTERNAL_IDENTITY_PREFIX,
    ClientDisconnected,
    Credentials,
    OpenPort,
    pack_caller,
)
from danube_raft.node.kv_server.cleanup.memory_monitor import MemoryMonitor
from danube_raft.node.kv_server.data import watch_lanes, watches
from danube_raft.node.system.memory import MemoryLimit
from danube_raft.wire.client import FRAME_EVENTS, REPLY_REQUEST_ID, REPLY_RESULT, REPLY_STATUS, unpack_replies
from danube_raft.wire.watch_operations import WINDOW_MARKER_ID
from tests.support.kv.payloads import payload
from tests.support.stepped.authenticated_kv import AuthenticatedKv
from tests.support.stepped.stepped_kv import NO_AUTOMATIC_SNAPSHOTS, SteppedKv, batch, put

LIMIT_BYTES = 16 * MIB
"""The store's reserve is 2 MiB."""
ETCD_PROCESS = INTERNAL_IDENTITY_PREFIX + b"etcd"
RELAYED = (ETCD_PROCESS, pack_caller(Credentials(has_open_access=True).pack(), b"host"), b"")


class Memory:
    """The memory of a node, which keeps what its watches have ever taken."""

    def __init__(self, monkeypatch):
        self.free_bytes = 8 * MIB
        """Without any watch."""
        self.peak_bytes = 0
        monkeypatch.setattr(MemoryMonitor, "read_limit", lambda monitor: self._read_limit(monitor))  # noqa: PLW0108

    def _read_limit(self, monitor):
        self.peak_bytes = max(self.peak_bytes, monitor.watches.total_bytes)
        return MemoryLimit(LIMIT_BYTES, "cgroup", self.free_bytes - self.peak_bytes)


@pytest.fixture(autouse=True)
def several_iterations_per_tick(monkeypatch):
    """The work for many watches does not fit in one iteration."""

    def tick(node):
        for _ in range(100):
            run_one_iteration(node)
            if node.kv.next_timer() > node.now:
                return
        pytest.fail("the node never becomes idle")

    monkeypatch.setattr(SteppedKv, "tick", tick)


@pytest.fixture
def memory(monkeypatch):
    return Memory(monkeypatch)


@pytest.fixture
def node(tmp_path):
    node = AuthenticatedKv(tmp_path, watches_per_connection_max=10_000)
    node.heavy = {"key": node.add_user("a", read=("/a",)), "envelope": (b"a",)}
    node.light = {"key": node.add_user("b", write=("/b",)), "envelope": (b"b",)}
    return node


@pytest.fixture
def open_node(tmp_path):
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS)
    node.serve()
    return node


def take_replies(node):
    """Remove and return the replies to all clients, each with the identity of its connection."""
    messages = [item for edge, item in node.sent if edge in (CLIENTS, INTERNAL_CLIENTS)]
    node.sent = [(edge, item) for edge, item in node.sent if edge not in (CLIENTS, INTERNAL_CLIENTS)]
    bodies = [message for message in messages if not isinstance(message, OpenPort)]
    return [(envelope[0], reply) for envelope, body in bodies for reply in unpack_replies(body)]


def open_watches(node, count, prefix, first_id=1, **sender):
    """Returns how many watches the node has accepted."""
    take_replies(node)
    for watch_id in range(first_id, first_id + count):
        node.send("watch", watch_id, prefix, **sender)
    node.tick()
    statuses = [reply[REPLY_STATUS] for _, reply in take_replies(node)]
    assert set(statuses) <= {0, Overloaded.code}
    return statuses.count(0)


def run_one_iteration(node):
    node.kv.tick(node.now)
    node.sent += node.kv.outbox
    node.kv.outbox.clear()


def is_event(reply):
    return (
        reply[REPLY_REQUEST_ID] != WINDOW_MARKER_ID and not reply[REPLY_STATUS] and reply[REPLY_RESULT] == FRAME_EVENTS
    )


def put_status(node):
    node.advance(2_000)
    take_replies(node)
    node.send_and_run("put", 99, "/b/k", b"v", **node.light)
    node.settle()
    status, _, *result = node.replies(99)[0]
    return status, result


# ---------------------------------------------------------------- memory


@pytest.mark.usefixtures("memory")
def test_light_user_watches_and_writes_beside_rejected_watches(node):
    assert 2_500 < open_watches(node, 4_000, "/a/", **node.heavy) < 3_000
    assert open_watches(node, 10, "/b/", **node.light) == 10
    assert put_status(node)[0] == 0

    node.send_and_run("watch", 5_000, "/a/", **node.heavy)
    assert "no memory for more watches" in node.replies(5_000)[0][2]
    assert node.kv.watches.memory.report(node.now)["watches_exhausted_by"] == "user a"


def test_reserve_outlasts_a_later_shortage_that_names_watches(memory, node):
    open_watches(node, 4_000, "/a/", **node.heavy)
    memory.free_bytes -= 2 * MIB
    status, (message, _) = put_status(node)
    assert (status, "watches take about" in message) == (NoSpace.code, True)
    assert open_watches(node, 10, "/b/", **node.light) == 10


@pytest.mark.usefixtures("memory")
def test_connections_count_as_users_without_authentication(open_node):
    counts = [open_watches(open_node, 200, "/a/", envelope=(b"a%d" % number,)) for number in range(40)]
    assert counts[0] == 200
    assert counts[-1] < 3
    assert open_watches(open_node, 1, "/b/", envelope=(b"b",)) == 1


def test_few_watches_are_accepted_when_something_else_fills_the_memory(memory, node):
    memory.free_bytes = 0
    assert open_watches(node, 1_000, "/a/", **node.heavy) == 1_000
    assert "watches_exhausted_by" not in node.kv.watches.memory.report(node.now)


def test_watches_that_fitted_can_all_reconnect_at_once(memory, node):
    count = open_watches(node, 4_000, "/a/", **node.heavy)
    node.receive(CLIENTS, ClientDisconnected(b"a"))
    node.advance(2_000)
    assert memory.peak_bytes > 4 * MIB
    assert open_watches(node, count, "/a/", **node.heavy) == count


@pytest.mark.usefixtures("memory")
def test_polls_with_many_prefixes_count_as_watches_while_they_wait(node):
    prefixes = tuple(f"/a/{number}/" for number in range(64))
    for request_id in range(1, 300):
        node.send("watch_poll", request_id, prefixes, node.machine.revision, 5_000, **node.heavy)
    node.tick()
    assert node.replies(1) == []
    assert node.replies(299)[0][0] == Overloaded.code
    node.advance(6_000)
    assert node.kv.watches.memory.total_bytes == 0


# ---------------------------------------------------------------- time


def test_light_watch_gets_its_event_before_a_backlog_of_large_frames(node):
    for watch_id in range(1, 100):
        node.send("watch", watch_id, "/a/idle", **node.heavy)
    for watch_id in range(100, 400):
        prefix = "/a/idle" if watch_id < 130 else ("/a/k", f"/a/{watch_id}/")
        node.send("watch", watch_id, prefix, **node.heavy)
    open_watches(node, 1, "/b/", **node.light)
    index = node.machine.applied_index
    node.machine.apply(put(index + 1, "/a/k", bytes(100_000)))
    node.machine.apply(put(index + 2, "/b/k"))
    node.kv.watches.wake()
    run_one_iteration(node)
    receivers = [identity for identity, reply in take_replies(node) if is_event(reply)]
    assert b"b" in receivers
    assert receivers.count(b"a") < 270


def test_removed_user_gets_no_event_while_its_watches_are_closed_in_steps(node, monkeypatch):
    monkeypatch.setattr(watches, "MAX_VISITS_PER_ITERATION", 150)
    open_watches(node, 700, "/a/idle", **node.heavy)
    open_watches(node, 300, "/a/", first_id=701, **node.heavy)
    index = node.machine.applied_index
    node.machine.apply(batch(index + 1, payload("user_remove", "a")))
    node.machine.apply(put(index + 2, "/a/k"))
    node.kv.watches.wake()
    run_one_iteration(node)
    assert 0 < node.kv.watches.count < 1_000
    node.tick()
    assert [reply[REPLY_STATUS] for _, reply in take_replies(node)] == [Unauthenticated.code] * 1_000
    assert (node.kv.watches.count, node.kv.watches.memory.total_bytes) == (0, 0)


def test_events_do_not_wait_for_a_series_of_changes_to_users(node, monkeypatch):
    monkeypatch.setattr(watches, "MAX_VISITS_PER_ITERATION", 150)
    open_watches(node, 1_000, "/a/", **node.heavy)
    for _ in range(3):
        node.machine.users.replace("other", None)
        node.machine.apply(put(node.machine.applied_index + 1, "/a/k"))
        node.kv.watches.wake()
        run_one_iteration(node)
        assert sum(is_event(reply) for _, reply in take_replies(node)) == 1_000


def test_sweep_of_progress_marks_takes_several_iterations(node, monkeypatch):
    monkeypatch.setattr(watches, "MAX_VISITS_PER_ITERATION", 100)
    open_watches(node, 1_000, "/a/", **node.heavy)
    node.write("put", "/other", b"")
    node.now += NO_AUTOMATIC_SNAPSHOTS.watch_progress_ms
    run_one_iteration(node)
    assert len(take_replies(node)) == 300
    node.tick()
    assert len(take_replies(node)) == 700


@pytest.mark.parametrize("returns_marker", [True, False])
def test_events_of_many_watches_wait_for_the_etcd_process(open_node, monkeypatch, returns_marker):
    node = open_node
    monkeypatch.setattr(watch_lanes, "WINDOW_BYTES", 20_000)
    open_watches(node, 256, "/k", envelope=RELAYED, client_id=1, serial=1)
    open_watches(node, 1, "/k", first_id=999, envelope=RELAYED, client_id=2, serial=1)

    def take_receivers():
        replies = [reply for _, reply in take_replies(node)]
        markers[:] = [reply[REPLY_RESULT] for reply in replies if reply[REPLY_REQUEST_ID] == WINDOW_MARKER_ID]
        return {reply[REPLY_REQUEST_ID] for reply in replies if is_event(reply)}

    markers = []
    node.commit(put(1, "/k"))
    assert len(take_receivers()) == 257
    (marker,) = markers
    node.commit(put(2, "/k"))
    assert take_receivers() == {*range(1, 129), 999}

    if returns_marker:
        node.send_and_run("watch_credit", 1_000, WINDOW_MARKER_ID, marker, envelope=(ETCD_PROCESS,))
    else:
        node.advance(watch_lanes.WINDOW_TIMEOUT_MS + 100)
    assert take_receivers() == set(range(129, 257))


def test_positions_of_paused_watches_follow_their_events(open_node, monkeypatch):
    node = open_node
    monkeypatch.setattr(watch_lanes, "WINDOW_BYTES", 20_000)
    open_watches(node, 256, "/k", envelope=RELAYED, client_id=1, serial=1)
    node.commit(put(1, "/k"))
    (marker,) = [reply[REPLY_RESULT] for _, reply in take_replies(node) if reply[REPLY_REQUEST_ID] == WINDOW_MARKER_ID]
    node.commit(put(2, "/k"))
    take_replies(node)

    node.send_and_run("watch_positions", 1_000, (1,), envelope=RELAYED)
    node.send_and_run("watch_positions", 1_001, (1, 256), envelope=RELAYED)
    assert [reply[REPLY_REQUEST_ID] for _, reply in take_replies(node)] == [1_000]
    node.send_and_run("watch_credit", 1_002, WINDOW_MARKER_ID, marker, envelope=(ETCD_PROCESS,))
    *events, reply = [reply for _, reply in take_replies(node) if reply[REPLY_REQUEST_ID] != WINDOW_MARKER_ID]
    assert sum(map(is_event, events)) == 128
    assert (reply[REPLY_REQUEST_ID], reply[REPLY_RESULT]) == (1_001, (node.machine.revision,) * 2)


def test_frame_of_many_small_events_fills_the_window(open_node, monkeypatch):
    node = open_node
    monkeypatch.setattr(watch_lanes, "WINDOW_BYTES", 20_000)
    open_watches(node, 128, "/other", envelope=RELAYED, client_id=1, serial=1)
    open_watches(node, 1, "/k", first_id=999, envelope=RELAYED, client_id=1, serial=1)
    for number in range(300):
        node.machine.apply(put(number + 1, "/k"))
    node.commit(put(301, "/k"))
    assert sum(is_event(reply) for _, reply in take_replies(node)) == 1
    node.commit(put(302, "/k"))
    assert not any(is_event(reply) for _, reply in take_replies(node))


@pytest.mark.parametrize(("from_revision", "has_window"), [(2, True), (25, False)])
def test_long_replays_have_a_window_on_a_node_with_few_watches(open_node, monkeypatch, from_revision, has_window):
    node = open_node
    monkeypatch.setattr(watch_lanes, "WINDOW_BYTES", 100)
    monkeypatch.setattr(watch_lanes, "LONG_REPLAY_EVENTS", 20)
    for number in range(30):
        node.commit(put(number + 1, "/k"))
    for watch_id in range(1, 21):
        node.send("watch", watch_id, "/k", from_revision, envelope=RELAYED, client_id=1, serial=1)
    node.tick()
    assert sum(is_event(reply) for _, reply in take_replies(node)) == 20
    node.commit(put(31, "/k"))
    assert sum(is_event(reply) for _, reply in take_replies(node)) == (16 if has_window else 20)


def test_held_positions_are_returned_when_the_last_watch_of_their_lane_closes(open_node, monkeypatch):
    node = open_node
    monkeypatch.setattr(watch_lanes, "WINDOW_BYTES", 100)
    open_watches(node, 129, "/k", envelope=RELAYED, client_id=1, serial=1)
    node.commit(put(1, "/k"))
    node.commit(put(2, "/k"))
    node.send_and_run("watch_positions", 1_000, (129,), envelope=RELAYED)
    assert node.replies(1_000) == []
    take_replies(node)

    node.send_and_run("watch_cancel", 1_001, 129, envelope=RELAYED)
    assert [reply[REPLY_RESULT] for _, reply in take_replies(node) if reply[REPLY_REQUEST_ID] == 1_000] == [(None,)]


def test_large_values_reach_many_watches_before_a_compaction_can_follow(open_node):
    open_watches(open_node, 1_000, "/k", envelope=RELAYED, client_id=1, serial=1)
    open_node.commit(put(1, "/k", bytes(30_000)))
    assert sum(is_event(reply) for _, reply in take_replies(open_node)) == 1_000


def test_positions_wait_for_a_backlog_of_several_iterations(open_node):
    node = open_node
    open_watches(node, 1_000, "/k", envelope=RELAYED, client_id=1, serial=1)
    node.machine.apply(put(1, "/k", bytes(30_000)))
    node.send_and_run("watch_positions", 2_000, (1_000,), envelope=RELAYED)
    positions = [reply[REPLY_RESULT] for _, reply in take_replies(node) if reply[REPLY_REQUEST_ID] == 2_000]
    assert positions == [(node.machine.revision,)]


@pytest.mark.parametrize("put_count", [1, 20])
def test_compaction_does_not_overtake_the_events_that_a_window_holds_back(open_node, monkeypatch, put_count):
    node = open_node
    monkeypatch.setattr(watch_lanes, "WINDOW_BYTES", 20_000)
    open_watches(node, 1_000, "/k", envelope=RELAYED, client_id=1, serial=1)
    node.commit(put(1, "/k"))
    take_replies(node)
    for index in range(2, put_count + 2):
        node.commit(put(index, "/k", bytes(20_000 // put_count)))
    node.commit(put(put_count + 2, "/other"), put(put_count + 3, "/other"))
    node.machine.history.compact(node.machine.revision)
    assert len({reply[REPLY_REQUEST_ID] for _, reply in take_replies(node)}) < 300

    for _ in range(10):
        node.advance(watch_lanes.WINDOW_TIMEOUT_MS)
    replies = [reply for _, reply in take_replies(node)]
    assert {reply[REPLY_STATUS] for reply in replies} == {0}
    assert sum(len(reply[REPLY_RESULT + 1]) for reply in replies if is_event(reply)) == put_count * (1_000 - 128)


def test_compaction_does_not_overtake_the_events_that_wait_for_the_next_iteration(open_node, monkeypatch):
    node = open_node
    monkeypatch.setattr(kv_watches, "MIN_FRAME_COST_BYTES", MIB)
    open_watches(node, 100, "/k")
    for index, key in enumerate(("/k", "/other", "/other"), 1):
        node.machine.apply(put(index, key))
    node.kv.watches.wake()
    run_one_iteration(node)
    node.machine.history.compact(node.machine.revision)
    node.tick()
    assert [is_event(reply) for _, reply in take_replies(node)] == [True] * 100


def test_compaction_does_not_overtake_the_events_of_its_own_iteration(open_node, monkeypatch):
    node = open_node
    open_watches(node, 100, "/k")
    monkeypatch.setattr(kv_watches, "MIN_FRAME_COST_BYTES", MIB)
    for index, key in enumerate(("/k", "/other", "/other"), 1):
        node.machine.apply(put(index, key))
    node.machine.history.compact(node.machine.revision)
    node.kv.watches.wake()
    node.tick()
    assert [is_event(reply) for _, reply in take_replies(node)] == [True] * 100
