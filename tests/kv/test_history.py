"""The history: which versions it retains, their size, and compaction."""

import pytest
from kv_driver import Driver

from danube_raft.kv import history as history_module
from danube_raft.kv.history import History
from danube_raft.kv.record import record_cost


@pytest.fixture
def store():
    return Driver()


def _counted(store):
    history = store.machine.history
    held = [*history.records.values(), *(r for chain in history.chains.values() for r in chain)]
    return sum(map(record_cost, history.events)), sum(map(record_cost, held))


def test_the_size_counters_say_what_is_there(store):
    history = store.machine.history
    for n in range(40):
        store.execute("put", f"/k{n % 7}", b"x" * n)
        if n % 5 == 0:
            store.execute("delete", f"/k{(n + 3) % 7}")
        if n % 11 == 10:
            store.execute("compact", history.revision - 6)
        assert (history.event_bytes, history.state_bytes) == _counted(store)
    store.execute("delete_prefix", "/")
    store.execute("compact", history.revision)
    assert (history.event_bytes, history.state_bytes) == (0, 0)
    assert (history.events, history.chains, history.records) == ([], {}, {})
    assert list(history.retained_keys("", None)) == []


def test_compaction_leaves_what_a_read_at_its_revision_needs(store):
    store.execute("put", "/old", b"1")  # 2
    store.execute("put", "/gone", b"1")  # 3
    store.execute("delete", "/gone")  # 4
    store.execute("put", "/a", b"1")  # 5
    store.execute("put", "/late", b"1")  # 6
    store.execute("put", "/a", b"2")  # 7
    store.execute("delete", "/late")  # 8
    store.execute("compact", 6)
    history = store.machine.history
    assert [r[1] for r in history.chains["/a"]] == [b"1"]
    assert "/gone" not in history.chains
    assert [(key, store.value(key, 6)) for key in ("/old", "/gone", "/a", "/late")] == [
        ("/old", b"1"), ("/gone", None), ("/a", b"1"), ("/late", b"1"),
    ]  # fmt: skip
    assert [r[0] for r in store.read("range", "", None, None, 6)[0]] == ["/a", "/late", "/old"]
    store.execute("compact", 8)
    assert history.chains == {}
    assert [r[0] for r in store.read("range", "", None, None, 8)[0]] == ["/a", "/old"]


def test_compaction_trims_a_key_once_however_often_it_was_written(store, monkeypatch):
    """Every replica stalls at the same entry, for as long as this takes."""
    trimmed = []
    superseded = History._count_superseded

    def noted(history, chain, newest):
        trimmed.append(newest[0])
        return superseded(history, chain, newest)

    monkeypatch.setattr(History, "_count_superseded", noted)
    for n in range(50):
        store.execute("put", f"/k{n % 2}", b"x")
    store.execute("put", "/written-once", b"x")
    store.machine.history.compact(store.machine.revision)
    assert trimmed == ["/k0", "/k1"]
    assert store.machine.history.chains == {}


def test_compaction_is_wanted_when_a_quarter_too_much_is_kept(store):
    history = store.machine.history
    for n in range(12):
        store.execute("put", f"/k{n}", b"x")
        assert history.next_compaction(10, 1 << 30) is None
    store.execute("put", "/k", b"x")
    wanted = history.next_compaction(10, 1 << 30)
    assert wanted == 4
    store.execute("compact", wanted)
    assert len(history.events) == 10
    assert history.next_compaction(10, 1 << 30) is None


def test_compaction_by_bytes_keeps_the_newest(store):
    history = store.machine.history
    for n in range(10):
        store.execute("put", f"/k{n}", b"x" * 10_000)
    size = record_cost(history.events[0])
    assert history.next_compaction(1_000, size * 8) is None
    wanted = history.next_compaction(1_000, size * 5)
    assert wanted is not None
    store.execute("compact", wanted)
    assert len(history.events) == 5
    assert history.next_compaction(1_000, 1) is not None


def test_a_revision_is_never_split_by_compaction(store):
    history = store.machine.history
    for n in range(8):
        store.execute("put", f"/k{n}", b"x")
    store.execute("compact", 9)
    store.execute("delete_prefix", "/k")
    assert history.next_compaction(4, 1 << 30) is None
    for n in range(2):
        store.execute("put", f"/l{n}", b"x")
    assert history.next_compaction(4, 1 << 30) is None
    for n in range(4):
        store.execute("put", f"/m{n}", b"x")
    assert history.next_compaction(4, 1 << 30) == 12


def test_a_key_string_is_shared_by_all_its_versions(store):
    for _ in range(3):
        store.execute("put", "/some/" + "key", b"x")
    store.execute("delete", "/some/key")
    assert len({id(event[0]) for event in store.machine.history.events[:3]}) == 1


def test_a_key_last_written_at_the_compaction_revision_keeps_no_past(store):
    for _ in range(3):
        store.execute("put", "/a", b"x")
    store.execute("compact", 4)
    assert store.machine.history.chains == {}
    assert store.value("/a", 4) == b"x"


def test_a_long_history_is_compacted_in_steps(store, monkeypatch):
    """All replicas compact at the same entry, and no other write is applied during that time."""
    monkeypatch.setattr(history_module, "MAX_COMPACTED_EVENTS", 3)
    history = store.machine.history
    for number in range(4):
        store.execute("put", f"/a{number}", b"")
    store.execute("delete_prefix", "/a")
    for number in range(20):
        store.execute("put", f"/b{number}", b"")
    left = []
    while (revision := history.next_compaction(10, 1 << 30)) is not None:
        store.execute("compact", revision)
        left.append(len(history.events))
    assert left == [25, 24, 20, 17, 14, 11], "a revision goes as a whole"


def test_a_huge_revision_is_not_kept(store):
    """A transaction may delete everything in a full store. If the history kept that, the store would stay full."""
    history = store.machine.history
    for number in range(13):
        store.execute("put", f"/k{number}", b"")
    store.execute("compact", history.revision)
    store.execute("delete_prefix", "/k")
    assert history.next_compaction(3, 1 << 30) == history.revision
    assert history.next_compaction(100, history.event_bytes // 5) == history.revision
    assert history.next_compaction(4, 1 << 30) is None


def test_a_long_change_reports_its_progress(store, monkeypatch):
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
    assert not history.chains
