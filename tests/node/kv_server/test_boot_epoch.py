"""Detection of a reused boot epoch, caused by a stale copy of `boot_epoch.json`.

The batches of such a start would be mistaken for duplicates from the earlier start, and no replica would apply them.
"""

import pytest

from danube_raft.errors import RaftStateLost
from danube_raft.wire import local
from tests.support.stepped.stepped_kv import SteppedKv, machine_after, plant_snapshot, put

NODE_ID, OTHER_NODE_ID = 1, 9
ERROR_PATTERN = (
    r"boot_epoch\.json is a stale copy: it gives this start boot epoch 2, "
    "but a batch from boot epoch {} is already applied"
)


@pytest.mark.parametrize("boot_epoch", [3, 2])
def test_reused_boot_epoch_is_detected_in_log(tmp_path, boot_epoch):
    node = SteppedKv(tmp_path, node_id=NODE_ID, boot_epoch=2)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    with pytest.raises(RaftStateLost, match=ERROR_PATTERN.format(boot_epoch)):
        node.commit(put(1, "/k", origin=(NODE_ID, boot_epoch, 1)))


def test_reused_boot_epoch_is_detected_in_snapshot(tmp_path):
    plant_snapshot(tmp_path, machine_after(put(1, "/k", origin=(NODE_ID, 3, 1))))
    node = SteppedKv(tmp_path, node_id=NODE_ID, boot_epoch=2)
    with pytest.raises(RaftStateLost, match=ERROR_PATTERN.format(3)):
        node.receive_from_consensus(local.LoadSnapshot(1, 1))


def test_valid_batches_are_not_reported_as_boot_epoch_reuse(tmp_path):
    node = SteppedKv(tmp_path, node_id=NODE_ID, boot_epoch=2)
    node.serve()
    node.commit(put(1, "/k", origin=(NODE_ID, 1, 7)), put(2, "/k", origin=(OTHER_NODE_ID, 8, 1)))
    node.send_and_run("put", 5, "/k", b"mine")
    (proposal,) = node.pop_sent(local.Propose)
    node.commit(put(3, "/k", origin=(NODE_ID, 2, proposal.seq)))
    ((status, *_),) = node.replies(5)
    assert status == 0
