"""`etcd_members` and the brief status agree with the whole status."""

import pytest

from danube_raft.node.alarms import find_alarms
from danube_raft.node.condition import LOST_FILE, LOW_MEMORY
from danube_raft.wire import local
from tests.support.stepped.stepped_kv import SteppedKv, members
from tests.support.stepped.stepped_node import SteppedNode


@pytest.fixture
def node():
    node = SteppedNode()
    node.advance(3_000)
    yield node
    node.close()


def test_linearizable_members_wait_for_the_read_index(tmp_path):
    node = SteppedKv(tmp_path)
    node.serve()
    node.commit(members(1, 1, 2))
    node.sent.clear()
    node.send_and_run("etcd_members", 1, consistency="linearizable")
    (read_index,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(read_index.id, 2))
    assert not node.replies(1)

    node.commit(members(2, 1, 2, 3))
    ((_, _, rows),) = node.replies(1)
    assert [row["member_id"] for row in rows] == [1, 2, 3]
    assert not node.pop_sent(local.StatusRequest)


def test_members_equal_those_of_the_status(node):
    node.machine.etcd_urls[node.node_id] = "http://announced:1"
    _, _, rows = node.call("etcd_members")
    assert rows == node.call("status")[2]["etcd_members"]
    assert [row["client_urls"] for row in rows] == [("http://announced:1",)]


@pytest.mark.parametrize("cause", [None, "activated", "full", "low_memory", "lost_file", "low_space"])
def test_brief_status_has_the_values_and_alarms_of_the_whole_status(node, cause):
    node_id = node.node_id
    consensus_state = node.consensus._state
    if cause == "activated":
        node.call("alarm", 7, "corrupt", True)
    elif cause == "full":
        node.call("put", "/key", bytes(10_000))
        node.machine.stored_quota_bytes = 1
    elif cause == "low_memory":
        node.kv.replica.store_condition.set_fault(LOW_MEMORY, node_id, 1.0, "", is_active=True)
    elif cause == "lost_file":
        consensus_state.condition.set_fault(LOST_FILE, "log", is_active=True)
    elif cause == "low_space":
        consensus_state.core.low_space = True

    _, _, brief = node.call("status", True)
    _, _, whole = node.call("status")
    assert brief == {name: whole[name] for name in brief}
    assert len(brief) < len(whole) / 3
    assert find_alarms(brief, node_id) == find_alarms(whole, node_id)
    assert bool(find_alarms(brief, node_id)) == bool(cause)
