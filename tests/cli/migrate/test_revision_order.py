"""An import keeps the order of locks, elections and queues, and still writes other keys in full transactions."""

import base64
import json

from danube_raft import MetadataStore
from danube_raft_cli.copying.revision_order import KeyChange, plan_order_preserving_writes, split_into_batches

QUEUE_ITEM = b"/order/queue/17000000000000000%02d"


def test_unleased_keys_and_keys_of_one_lease_share_a_transaction():
    changes = [KeyChange(b"/%d" % number, b"", number % 2 * 7, number, number) for number in range(256)]
    assert [len(batch) for batch in split_into_batches(changes)] == [128, 128]


def test_import_batch_is_split_before_lock_waiter_or_recreated_key():
    holder, waiter, deletion = (
        KeyChange(b"job/20", b"", 0x20),
        KeyChange(b"job/10", b"", 0x10),
        KeyChange(b"job/20", None),
    )
    assert list(split_into_batches([holder, waiter, deletion, holder])) == [[holder], [waiter, deletion], [holder]]


def test_lock_waiters_are_deleted_before_the_lock_holder():
    changes = plan_order_preserving_writes(
        [KeyChange(b"job/10", b"", 0x10, 3, 3), KeyChange(b"job/20", b"", 0x20, 2, 2)]
    )
    assert [change.key for change in changes if change.value is None] == [b"job/10", b"job/20"]


def test_file_import_preserves_the_order_of_a_queue(run_live, live_node, tmp_path):
    kvs = [
        {"key": base64.b64encode(QUEUE_ITEM % number).decode(), "value": "MQ==", "mod_revision": revision}
        for number, revision in enumerate((5, 4, 9, 2))
    ]
    (tmp_path / "keys.json").write_text(json.dumps({"kvs": kvs}))
    with MetadataStore(live_node.endpoint, raw=True) as store:
        for _ in range(2):
            store.delete(QUEUE_ITEM % 1)
            assert run_live("import", str(tmp_path / "keys.json")).code == 0
            revisions = [record.mod_revision for record in store.get_prefix("/order/")]
            assert [sorted(revisions).index(revision) for revision in revisions] == [2, 1, 3, 0]
