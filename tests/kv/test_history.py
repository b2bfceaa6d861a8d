"""The history: which versions it retains, their size, and compaction."""

import pytest

from danube_raft.kv import history as history_module
from danube_raft.kv.history import History
from danube_raft.kv.record import record_state_bytes
from tests.support.kv.kv_driver import Driver, list_chains


@pytest.fixture
def store():
    return Driver()


def _recount_bytes(store):
    history = store.machine.history
    versions = [*history.records.values(), *(record for chain in list_chains(history).values() for record in chain)]
    return sum(map(record_state_bytes, history.events)), sum(map(record_state_bytes, versions))


def test_tracked_event_and_state_bytes_match_recomputed_sizes(store):
    history = store.machine.history
    for n in range(40):
        store.execute("put", f"/k{n % 7}", b"x" * n)
        if n % 5 == 0:
            store.execute("delete", f"/k{(n + 3) % 7}")
        if n % 11 == 10:
            store.execute("compact", history.revision - 6)
        assert (history.event_bytes, history.state_bytes) == _recount_bytes(store)
        assert history.reclaimable_bytes == history.state_bytes - sum(map(record_state_bytes, history.records.values()))
    store.execute("delete_prefix", "/")
    store.execute("compact", history.revision)
    assert (history.event_bytes, history.state_bytes) == (0, 0)
    assert (history.events, list_chains(history), history.records) == ([], {}, {})
    assert list(history.retained_keys("", None)) == []


def test_compaction_keeps_versions_readable_at_its_revision(store):
    store.execute("put", "/old", b"1")  # 2
    store.execute("put", "/gone", b"1")  # 3
    store.execute("delete", "/gone")  # 4
    store.execute("put", "/a", b"1")  # 5
    store.execute("put", "/late", b"1")  # 6
    store.execute("put", "/a", b"2")  # 7
    store.execute("delete", "/late")  # 8
    store.execute("compact", 6)
    history = store.machine.history
    assert [record[1] for record in list_chains(history)["/a"]] == [b"1"]
    assert "/gone" not in list_chains(history)
    assert [(key, store.value(key, 6)) for key in ("/old", "/gone", "/a", "/late")] == [
        ("/old", b"1"), ("/gone", None), ("/a", b"1"), ("/late", b"1"),
    ]  # fmt: skip
    assert [record[0] for record in store.read("range", "", None, None, 6)[0]] == ["/a", "/late", "/old"]
    store.execute("compact", 8)
    assert list_chains(history) == {}
    assert [record[0] for record in store.read("range", "", None, None, 8)[0]] == ["/a", "/old"]


def test_compaction_trims_version_chain_of_each_key_once(store, monkeypatch):
    """Every replica stalls at the same entry, for as long as this takes."""
    trimmed_keys = []
    original_count = History._count_superseded

    def recording_count(history, chain, newest):
        trimmed_keys.append(newest[0])
        return original_count(history, chain, newest)

    monkeypatch.setattr(History, "_count_superseded", recording_count)
    for n in range(50):
        store.execute("put", f"/k{n % 2}", b"x")
    store.execute("put", "/written-once", b"x")
    store.machine.history.compact(store.machine.revision)
    assert trimmed_keys == ["/k0", "/k1"]
    assert list_chains(store.machine.history) == {}


def test_compaction_is_due_when_history_exceeds_limit_by_a_quarter(store):
    history = store.machine.history
    for n in range(12):
        store.execute("put", f"/k{n}", b"x")
        assert history.next_compaction_revision(10, 1 << 30) is None
    store.execute("put", "/k", b"x")
    target_revision = history.next_compaction_revision(10, 1 << 30)
    assert target_revision == 4
    store.execute("compact", target_revision)
    assert len(history.events) == 10
    assert history.next_compaction_revision(10, 1 << 30) is None


def test_byte_limit_compaction_keeps_newest_events(store):
    history = store.machine.history
    for n in range(10):
        store.execute("put", f"/k{n}", b"x" * 10_000)
    size = record_state_bytes(history.events[0])
    assert history.next_compaction_revision(1_000, size * 8) is None
    target_revision = history.next_compaction_revision(1_000, size * 5)
    assert target_revision is not None
    store.execute("compact", target_revision)
    assert len(history.events) == 5
    assert history.next_compaction_revision(1_000, 1) is not None


def test_compaction_never_splits_a_revision(store):
    history = store.machine.history
    for n in range(8):
        store.execute("put", f"/k{n}", b"x")
    store.execute("compact", 9)
    store.execute("delete_prefix", "/k")
    assert history.next_compaction_revision(4, 1 << 30) is None
    for n in range(2):
        store.execute("put", f"/l{n}", b"x")
    assert history.next_compaction_revision(4, 1 << 30) is None
    for n in range(4):
        store.execute("put", f"/m{n}", b"x")
    assert history.next_compaction_revision(4, 1 << 30) == 12


def test_versions_of_key_share_one_key_string_object_in_memory(store):
    for _ in range(3):
        store.execute("put", "/some/" + "key", b"x")
    store.execute("delete", "/some/key")
    assert len({id(event[0]) for event in store.machine.history.events[:3]}) == 1


def test_compaction_at_last_write_of_key_drops_its_version_chain(store):
    for _ in range(3):
        store.execute("put", "/a", b"x")
    store.execute("compact", 4)
    assert list_chains(store.machine.history) == {}
    assert store.value("/a", 4) == b"x"


def test_long_history_is_compacted_in_steps(store, monkeypatch):
    """All replicas compact at the same entry, and no other write is applied during that time."""
    monkeypatch.setattr(history_module, "MAX_EVENTS_PER_COMPACTION", 3)
    history = store.machine.history
    for number in range(4):
        store.execute("put", f"/a{number}", b"")
    store.execute("delete_prefix", "/a")
    for number in range(20):
        store.execute("put", f"/b{number}", b"")
    event_counts = []
    while (revision := history.next_compaction_revision(10, 1 << 30)) is not None:
        store.execute("compact", revision)
        event_counts.append(len(history.events))
    assert event_counts == [25, 24, 20, 17, 14, 11], "a revision is never split"


def test_single_revision_far_above_history_limit_is_compacted(store):
    """A transaction may delete everything in a full store. If the history kept that, the store would stay full."""
    history = store.machine.history
    for number in range(13):
        store.execute("put", f"/k{number}", b"")
    store.execute("compact", history.revision)
    store.execute("delete_prefix", "/k")
    assert history.next_compaction_revision(3, 1 << 30) == history.revision
    assert history.next_compaction_revision(100, history.event_bytes // 5) == history.revision
    assert history.next_compaction_revision(4, 1 << 30) is None


def test_long_delete_and_compaction_report_progress(store, monkeypatch):
    """Otherwise the watchdog would kill the process, and kill it again at the same entry after every restart."""
    monkeypatch.setattr(history_module, "PROGRESS_INTERVAL_KEYS", 10)
    history, reports = store.machine.history, []
    history.report_progress = lambda: reports.append(len(history.records))
    lease = store.execute("lease_grant", 1_000)[0]

    def fill():
        for number in range(25):
            store.execute("put", f"/k{number}", b"", False, lease)
        reports.clear()

    fill()
    store.execute("delete_prefix", "/k")
    assert reports == [15, 5]
    fill()
    store.execute("txn", (), (("delete_prefix", "/k"),), ())
    assert reports == [15, 5]
    fill()
    store.execute("lease_revoke", lease)
    assert reports == [15, 5]
    reports.clear()
    store.execute("compact", history.revision)
    assert len(reports) == 14, "150 events in parts of ten"
    assert not list_chains(history)
