"""`compact` discards old revisions, keeps the keys, and does not block any node for long."""

import pytest

from danube_raft import MetadataStore
from danube_raft_cli.commands import compact


@pytest.fixture
def live(undisturbed):
    return undisturbed


def test_the_past_goes_and_the_present_stays(live, tell, monkeypatch):
    monkeypatch.setattr(compact, "BATCH_REVISIONS", 3)  # several requests
    with MetadataStore(live.endpoint) as store:
        revisions = [store.put("/compact", number).revision for number in range(10)]
        done = tell("compact", str(revisions[5]))
        assert (done.code, done.out) == (0, f"compacted to revision {revisions[5]}\n")
        assert [record.value for record in store.get_prefix("/compact", revision=revisions[5])] == [5]
        assert tell("get", "/compact", "--revision", str(revisions[4])).code == 1
        done = tell("compact", "-o", "json")
        assert done.json == {"compaction_revision": revisions[-1]}
        assert [record.value for record in store.get_prefix("/compact")] == [9]


def test_a_revision_that_cannot_be_kept_is_refused(live, tell):
    with MetadataStore(live.endpoint) as store:
        kept = store.put("/compact", 1).revision
        store.compact(kept)
        ahead = tell("compact", str(kept + 1))
        assert (ahead.code, ahead.out) == (2, "")
        assert f"the store is at revision {kept}" in ahead.err
        assert tell("compact", str(kept - 1)).code == 1
