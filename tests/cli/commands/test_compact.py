"""`compact` discards old revisions, keeps the keys, and does not block any node for long."""

from danube_raft import MetadataStore
from danube_raft_cli.commands import compact


def test_compact_drops_old_revisions_and_keeps_current_values(live_node, run_live, monkeypatch):
    monkeypatch.setattr(compact, "BATCH_REVISIONS", 3)  # several requests
    with MetadataStore(live_node.endpoint) as store:
        revisions = [store.put("/compact", number).revision for number in range(10)]
        result = run_live("compact", str(revisions[5]))
        assert (result.code, result.out) == (0, f"compacted to revision {revisions[5]}\n")
        assert [record.value for record in store.get_prefix("/compact", revision=revisions[5])] == [5]
        assert run_live("get", "/compact", "--revision", str(revisions[4])).code == 1
        result = run_live("compact", "-o", "json")
        assert result.json == {"compaction_revision": revisions[-1]}
        assert [record.value for record in store.get_prefix("/compact")] == [9]


def test_compact_rejects_future_or_compacted_revision(live_node, run_live):
    with MetadataStore(live_node.endpoint) as store:
        oldest_revision = store.put("/compact", 1).revision
        store.compact(oldest_revision)
        future_result = run_live("compact", str(oldest_revision + 1))
        assert (future_result.code, future_result.out) == (2, "")
        assert f"the store is at revision {oldest_revision}" in future_result.err
        assert run_live("compact", str(oldest_revision - 1)).code == 1
