"""Detection of a reused boot epoch, caused by a stale copy of `boot_epoch.json`.

The batches of such a start would be mistaken for duplicates from the earlier start, and no replica would apply them.
"""

import pytest
from stepped_kv import SteppedKv, machine_after, plant_snapshot, put

from danube_raft.errors import RaftStateLost
from danube_raft.wire import local

ME, OTHER = 1, 9
WHY = r"boot_epoch\.json is a stale copy: it gives this start boot epoch 2, but a batch from boot epoch {} is already applied"


@pytest.mark.parametrize("start", [3, 2])
def test_an_own_batch_of_a_later_start_or_of_this_one_is_found_in_the_log(tmp_path, start):
    node = SteppedKv(tmp_path, node_id=ME, boot_epoch=2)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    with pytest.raises(RaftStateLost, match=WHY.format(start)):
        node.commit(put(1, "/k", origin=(ME, start, 1)))


def test_it_is_found_in_a_snapshot(tmp_path):
    plant_snapshot(tmp_path, machine_after(put(1, "/k", origin=(ME, 3, 1))))
    node = SteppedKv(tmp_path, node_id=ME, boot_epoch=2)
    with pytest.raises(RaftStateLost, match=WHY.format(3)):
        node.receive_from_consensus(local.LoadSnapshot(1, 1))


def test_earlier_starts_other_nodes_and_own_batches_are_as_they_should_be(tmp_path):
    node = SteppedKv(tmp_path, node_id=ME, boot_epoch=2)
    node.serve()
    node.commit(put(1, "/k", origin=(ME, 1, 7)), put(2, "/k", origin=(OTHER, 8, 1)))
    node.send_and_run("put", 5, "/k", b"mine")
    (proposed,) = node.pop_sent(local.Propose)
    node.commit(put(3, "/k", origin=(ME, 2, proposed.seq)))
    ((status, *_),) = node.replies(5)
    assert status == 0
