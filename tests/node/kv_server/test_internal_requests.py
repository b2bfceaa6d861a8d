"""The requests of the internal port are never rejected because a queue is long, and cause no other's rejection."""

import pytest

from danube_raft.errors import NoSpace, Overloaded, Timeout
from danube_raft.node.handler import CLIENTS, INTERNAL_CLIENTS, INTERNAL_IDENTITY_PREFIX, Credentials, pack_caller
from danube_raft.wire import local
from danube_raft.wire.client import STATUS_OK, unpack_replies
from tests.support.kv.payloads import payload
from tests.support.stepped.stepped_kv import NO_AUTOMATIC_SNAPSHOTS, SteppedKv, batch

CALLER = pack_caller(Credentials(has_open_access=True).pack(), b"10.0.0.1")
PORT = INTERNAL_IDENTITY_PREFIX + b"etcd", CALLER, b""
REQUESTS = ("put", ("/k", b"v")), ("get", ("/k",)), ("watch_poll", ("/k", 0, 10_000))


@pytest.fixture
def node(tmp_path):
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS, waiting_max_commands=8, watches_per_connection_max=2)
    node.serve()
    commit_proposals(node)
    return node


def commit_proposals(node):
    for proposal in node.pop_sent(local.Propose):
        node.commit(batch(node.machine.applied_index + 1, proposal.payload, (1, 1, proposal.seq)))


def list_statuses(node):
    """The request ID and the status of each response so far."""
    bodies = [item[1] for edge, item in node.sent if edge in (CLIENTS, INTERNAL_CLIENTS) and len(item) == 2]
    return [reply[1:3] for body in bodies for reply in unpack_replies(body)]


@pytest.mark.parametrize(("op", "arguments"), REQUESTS)
def test_internal_requests_count_towards_no_limit(node, op, arguments):
    for number in range(100):
        node.send(op, number, *arguments, envelope=PORT, client_id=1, consistency="linearizable")
    for number in range(8):
        node.send(op, number, *arguments, envelope=(b"%d" % (number // 2), b""), consistency="linearizable")
    node.tick()
    assert list_statuses(node) == []


@pytest.mark.parametrize(("op", "arguments"), REQUESTS)
def test_envelope_of_the_etcd_port_does_not_exempt_a_client(node, op, arguments):
    for number in range(10):
        node.send(op, number, *arguments, envelope=(b"client", CALLER, b""), consistency="linearizable")
    node.tick()
    assert (9, Overloaded.code) in list_statuses(node)


def test_parked_internal_polls_count_as_watches(node):
    node.send_and_run("watch_poll", 1, "/k", 0, 100, envelope=PORT)
    assert node.kv.watches.memory.total_bytes > 0
    node.advance(200)
    assert node.kv.watches.memory.total_bytes == 0


@pytest.mark.parametrize(("client_id", "position"), [(2, 2), (3, 20)])
def test_only_a_release_passes_the_queued_writes_of_its_user(node, client_id, position):
    superuser = PORT[0], pack_caller(Credentials(False, name=b"root").pack()), b""
    node.commit(batch(node.machine.applied_index + 1, payload("user_set", "root", (), (), True)))
    for number in range(20):
        node.send("put", number, "/k", bytes(100_000), envelope=superuser, client_id=1)
    node.send_and_run("delete", 100, "/lock", envelope=superuser, client_id=client_id)
    for _ in range(20):
        commit_proposals(node)
    assert list_statuses(node).index((100, STATUS_OK)) == position


def send_beyond_memory_window(node, count, **header):
    node.receive_from_consensus(local.SpaceStatus(memory_capacity_bytes=node.machine.memory_bytes + 200_000))
    for number in range(count):
        node.send("put", number, f"/k{number}", bytes(5_000), envelope=PORT, **header)
    node.tick()


def test_internal_writes_wait_for_memory_in_order_and_leave_room_for_others(node):
    send_beyond_memory_window(node, 10)
    node.send("put", 100, "/native", bytes(5_000))
    node.send_and_run("delete", 101, "/native", envelope=PORT)
    commit_proposals(node)
    assert sorted(list_statuses(node)) == [(0, STATUS_OK), (1, STATUS_OK), (100, STATUS_OK), (101, STATUS_OK)]
    for _ in range(10):
        commit_proposals(node)
    assert list_statuses(node)[4:] == [(number, STATUS_OK) for number in range(2, 10)]


def test_waiting_writes_do_not_overfill_the_memory(node):
    send_beyond_memory_window(node, 100)
    for _ in range(100):
        commit_proposals(node)
    assert len(list_statuses(node)) == 100
    assert {status for _, status in list_statuses(node)} == {STATUS_OK, NoSpace.code}
    assert node.machine.memory_bytes < node.kv._memory.capacity_bytes + 6_000


def test_write_that_times_out_while_it_waits_for_memory_is_never_proposed(node):
    send_beyond_memory_window(node, 3, timeout_ms=100)
    node.advance(100)
    assert (2, Timeout.code) in list_statuses(node)
    for _ in range(3):
        commit_proposals(node)
    assert "/k2" not in node.machine.history.records
