"""Watches deliver every event under their prefixes in order, once and without gaps, or fail with Compacted."""

from random import Random

import pytest

from danube_raft.errors import Compacted, InvalidArgument
from danube_raft.kv import events as kv_events
from danube_raft.kv import watches as kv_watches
from danube_raft.kv.events import EventOptions, Selection, poll
from danube_raft.kv.history import History
from danube_raft.kv.watches import Watches
from danube_raft.wire import codec
from tests.support.kv.kv_driver import CREDIT, Driver, request


@pytest.fixture
def store():
    return Driver()


def _summarize(events):
    return [(event if event == "compacted" else (event[0], event[1][0], event[1][3])) for event in events]


def _frames(store, max_bytes=1 << 20, **limits):
    return [
        (keys, [event[1][0] for event in fields[1]], fields[2], fields[3])
        for keys, frame in store.watches.collect(max_bytes, **limits).frames
        if (fields := list(codec.unpack_stream(frame)))
    ]


def test_watch_gets_only_its_prefix_in_order(store):
    store.watch("w", "/a/")
    store.execute("put", "/a/1", b"x")
    store.execute("put", "/ab", b"x")
    store.execute("delete", "/a/1")
    store.execute("put", "/b", b"x")
    assert {watch_key: _summarize(watch_events) for watch_key, watch_events in store.events().items()} == {
        "w": [(0, "/a/1", 2), (1, "/a/1", 4)]
    }
    assert store.watches.progress_revision("w") == 5


def test_watches_take_turns_for_a_large_event(store, monkeypatch):
    monkeypatch.setattr(kv_watches, "LARGE_EVENT_BYTES", 1_000)
    monkeypatch.setattr(kv_watches, "MAX_LARGE_EVENT_BYTES_IN_FLIGHT", 3_000)
    watches = store.watches

    def collect_receivers():
        outputs = [watches.collect(100, max_bytes=100) for _ in range(8)]
        assert not outputs[-1].has_more
        return [key for output in outputs for keys, _ in output.frames for key in keys]

    for key in "abcdef":
        watches.add(key, "/large", credit=100)
    watches.add("small", "/small", credit=100)
    store.execute("put", "/large", bytes(2_000))
    assert collect_receivers() == ["a", "b"]
    store.execute("put", "/small", b"")
    watches.add_credit("a", 0, CREDIT)
    assert collect_receivers() == ["small"]
    watches.add_credit("a", 2_100, CREDIT)
    assert collect_receivers() == ["c"]
    watches.remove("b")
    assert collect_receivers() == ["d"]
    watches.expire_large_events()
    assert collect_receivers() == ["e", "f"]


def test_delete_event_has_tombstone_and_previous_record(store):
    store.execute("put", "/a", b"x")
    store.watch("w", "/a", prev=True)
    store.execute("delete", "/a")
    assert store.events()["w"] == [(1, ("/a", None, 0, 3, 0, 0, 0), ("/a", b"x", 2, 2, 1, 0, wall_time_ms(store)))]


def wall_time_ms(store):
    return 1_700_000_000_000 + store.now


def test_watch_from_past_revision_replays_history_then_gets_new_events(store):
    for n in range(3):
        store.execute("put", f"/a{n}", b"x")
    store.watch("w", "/a", 3)
    assert _summarize(store.events()["w"]) == [(0, "/a1", 3), (0, "/a2", 4)]
    store.execute("put", "/a9", b"x")
    assert _summarize(store.events()["w"]) == [(0, "/a9", 5)]


def test_watch_from_future_revision_gets_no_earlier_events(store):
    """In etcd#20221, a watch from a future revision first received older events."""
    store.watch("w", "", 5)
    assert store.watches.progress_revision("w") == 1
    for n in range(3):
        store.execute("put", f"/a{n}", b"x")
        assert store.events() == {}
    assert store.watches.progress_revision("w") == 4
    store.execute("put", "/five", b"x")
    store.execute("put", "/six", b"x")
    assert _summarize(store.events()["w"]) == [(0, "/five", 5), (0, "/six", 6)]


def test_new_watch_gets_no_earlier_event_still_pending_for_others(store):
    store.watch("old", "")
    store.execute("put", "/a", b"x")
    assert store.watch("new", "") == 3
    assert list(store.events()) == ["old"]
    store.execute("put", "/b", b"x")
    assert {watch_key: len(watch_events) for watch_key, watch_events in store.events().items()} == {"old": 1, "new": 1}


def test_watch_below_compaction_raises_compacted(store):
    for _ in range(5):
        store.execute("put", "/a", b"x")
    store.execute("compact", 4)
    for revision in (1, 4):
        with pytest.raises(Compacted) as caught:
            store.watch("w", "/none", revision)
        assert caught.value.details == 4
    assert len(store.watches) == 0
    store.watch("w", "/a", 5)
    assert [event[2] for event in _summarize(store.events()["w"])] == [5, 6]


def test_synced_watch_loses_no_event_to_compaction(store):
    """The watch takes the events before they are dropped."""
    store.execute("put", "/a", b"0")
    store.watch("w", "/a", prev=True)
    store.events()
    put = [request("put", "/a", b"%d" % n) for n in range(1, 4)]
    store.batch([*put, request("compact", 5), request("put", "/a", b"4")])
    received = store.events()["w"]
    assert [(event[1][1], event[2][1]) for event in received] == [
        (b"1", b"0"),
        (b"2", b"1"),
        (b"3", b"2"),
        (b"4", b"3"),
    ]


def test_slow_watch_gets_compacted_and_is_removed(store):
    store.watches.add("slow", "/a", None, 0)
    store.watches.add("idle", "/b", None, 0)
    store.events()
    for _ in range(4):
        store.execute("put", "/a", b"x")
        assert store.events() == {}
    assert (store.watches.progress_revision("slow"), store.watches.progress_revision("idle")) == (1, 5)
    store.execute("compact", 3)
    assert store.events() == {"slow": ["compacted"]}
    assert store.watches.progress_revision("slow") is None
    assert len(store.watches) == 1


def test_watch_out_of_flow_control_credit_pauses_and_loses_no_event(store):
    store.watches.add("w", "/a", None, 1)
    store.events()
    for n in range(3):
        store.execute("put", f"/a{n}", b"x")
        received = store.events()
        assert _summarize(received.get("w", [])) == ([(0, "/a0", 2)] if n == 0 else [])
    assert store.watches.progress_revision("w") == 2
    store.watches.add_credit("w", 1 << 20, 1 << 21)
    assert _summarize(store.events()["w"]) == [(0, "/a1", 3), (0, "/a2", 4)]
    assert store.watches.progress_revision("w") == 4


def test_flow_control_credit_decreases_by_frame_size_and_is_capped(store):
    store.watches.add("w", "", None, 100)
    store.events()
    store.execute("put", "/a", b"x" * 50)
    size = len(store.watches.collect(1 << 20).frames[0][1])
    assert store.watches._watches["w"].credit == 100 - size
    store.watches.add_credit("w", 10_000, 500)
    assert store.watches._watches["w"].credit == 500
    store.watches.add_credit("nobody", 5, 5)


def test_watches_with_same_prefix_and_options_share_one_encoded_frame(store, monkeypatch):
    for n in range(1_000):
        store.watch(n, ("/b", "/a"))
    store.watch("other", ("/a", "/b"), prev=True)
    store.watch("covered", ("/a", "/a/x", "/b"))
    store.events()
    pack_calls = []

    def recording(events, has_more):
        pack_calls.append(1)
        return kv_events.pack_frame(events, has_more)

    monkeypatch.setattr(kv_watches, "pack_frame", recording)
    store.execute("put", "/a/x", b"x")
    frames = store.watches.collect(1 << 20).frames
    assert [len(keys) for keys, _ in frames] == [1_001, 1]
    assert len(pack_calls) == 2


def test_event_is_checked_only_against_watches_with_matching_prefix(store, monkeypatch):
    for n in range(1_000):
        store.watch(n, f"/topics/{n:04d}/")
    store.events()
    compared_keys = []
    original = Selection.passes_filters

    def recording(self, history, event):
        compared_keys.append(event[0])
        return original(self, history, event)

    monkeypatch.setattr(Selection, "passes_filters", recording)
    store.batch([request("put", f"/topics/{n:04d}/x", b"x") for n in range(300)])
    assert len(store.events()) == 300
    assert len(compared_keys) == 300
    assert store.watches.progress_revision(999) == 301


def test_large_revision_is_split_into_frames_with_has_more_flag(store):
    for n in range(10):
        store.execute("put", f"/k{n}", b"x")
    store.watch("front", "/k")
    store.events()
    store.execute("delete_prefix", "/k")
    store.execute("put", "/k", b"x")
    store.watch("past", "/k", 12)
    frames = {"front": [], "past": []}
    for _ in range(20):
        for keys, names, last, has_more in _frames(store, 200):
            for key in keys:
                frames[key].append((names, last, has_more))
        if store.watches.progress_revision("front") == store.watches.progress_revision("past") == 13:
            break
    assert frames["front"] == frames["past"]
    names = [name for names, _, _ in frames["front"] for name in names]
    assert names == [*(f"/k{n}" for n in range(10)), "/k"]
    assert [(last, has_more) for _, last, has_more in frames["front"]] == [*[(12, True)] * 3, (13, False)]


def test_progress_revision_excludes_partly_delivered_revision(store):
    """A client that resumed from such a mark would miss the other half (etcd#15220)."""
    for n in range(10):
        store.execute("put", f"/k{n}", b"x")
    store.watch("w", "/k")
    store.events()
    store.execute("delete_prefix", "/k")
    output = store.watches.collect(200)
    assert output.has_more or store.watches.progress_revision("w") == 11
    assert store.watches.progress_revision("w") == 11
    while store.watches.collect(200).has_more:
        pass
    assert store.watches.progress_revision("w") == 12


def test_event_larger_than_frame_and_credit_is_delivered(store):
    store.watches.add("w", "", None, 10)
    store.events()
    store.execute("put", "/a", b"x" * 300_000)
    assert len(store.events(1_000)["w"]) == 1


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"puts": False}, [(1, None)]), ({"deletes": False}, [(0, b"1"), (0, b"2")]),
        ({"keys_only": True}, [(0, None), (0, None), (1, None)]), ({"puts": False, "deletes": False}, []),
    ],
)  # fmt: skip
def test_options_filter_events_and_strip_values(store, options, expected):
    store.watch("front", "/a", **options)
    store.events()
    store.execute("put", "/a", b"1")
    store.execute("put", "/a", b"2")
    store.execute("delete", "/a")
    store.watch("past", "/a", 2, **options)
    received = store.events()
    for key in ("front", "past"):
        assert [(event[0], event[1][1]) for event in received.get(key, [])] == expected
        assert store.watches.progress_revision(key) == 4


def test_keys_only_strips_the_previous_record_too(store):
    store.execute("put", "/a", b"1")
    store.watch("w", "/a", keys_only=True, prev=True)
    store.execute("put", "/a", b"2")
    ((_, record, previous),) = store.events()["w"]
    assert (record[1], previous[1], previous[3]) == (None, None, 2)


def test_removed_watch_gets_nothing_and_leaks_nothing(store):
    store.watch("w", ("/a", "/b"))
    store.watch("x", "/a")
    store.events()
    store.execute("put", "/a", b"1")
    assert store.watches.remove("w") is True
    assert store.watches.remove("w") is False
    assert list(store.events()) == ["x"]
    store.watches.remove("x")
    watches = store.watches
    assert (watches._groups, watches._catch_up_queue, watches._stalled_groups) == ({}, {}, {})
    assert (watches._groups_by_prefix._items_by_prefix, watches._groups_by_prefix._sorted_prefix_lengths) == ({}, [])


def test_duplicate_watch_id_is_rejected(store):
    store.watch("w", "/a")
    with pytest.raises(InvalidArgument):
        store.watch("w", "/b")


def test_lagging_watches_are_served_round_robin(store):
    """One call scans a bounded number of past events, and every watch is eventually served."""
    for n in range(100):
        store.execute("put", f"/k{n:02d}", b"x")
    for n in range(20):
        store.watch(f"past{n}", f"/k{n:02d}", 2)
    store.watch("now", "/k")
    store.execute("put", "/k", b"x")
    call_count = 0
    first_served_at = {}
    has_more = True
    while has_more:
        call_count += 1
        frames, _, has_more = store.watches.collect(1 << 20, max_events=30)
        for keys, _ in frames:
            for key in keys:
                first_served_at.setdefault(key, call_count)
    assert len(first_served_at) == 21
    assert max(first_served_at.values()) <= 21
    assert 60 <= call_count <= 90


def test_watches_continue_across_installed_snapshot(store):
    """Watches never go back in time (etcd#15271).

    A watch that needs events missing from the snapshot gets Compacted.
    """
    newer_store = Driver()
    for target in (store, newer_store):
        for n in range(3):
            target.execute("put", "/a", b"%d" % n)
    store.watch("front", "/a")
    store.watches.add("slow", "/a", 3, 0)
    store.watch("future", "/a", 6)
    store.events()
    newer_store.execute("put", "/a", b"new")
    newer_store.execute("put", "/a", b"newer")
    newer_store.execute("compact", 3)
    store.watches.attach(newer_store.machine.history)
    received = {watch_key: _summarize(watch_events) for watch_key, watch_events in store.events().items()}
    assert received == {"front": [(0, "/a", 5), (0, "/a", 6)], "slow": ["compacted"], "future": [(0, "/a", 6)]}


def test_watch_fails_as_compacted_if_installed_snapshot_lacks_its_events(store):
    store.watch("front", "/none")
    store.events()
    newer_store = Driver()
    for _ in range(5):
        newer_store.execute("put", "/a", b"x")
    newer_store.execute("compact", 4)
    store.watches.attach(newer_store.machine.history)
    assert store.events() == {"front": ["compacted"]}


# ---------------------------------------------------------------- long poll


def test_poll_returns_whole_revisions_and_resume_point(store):
    for n in range(4):
        store.execute("put", f"/k{n}", b"x" * 100)
    store.execute("delete_prefix", "/k")
    store.execute("put", "/z", b"x")
    after, polls = 1, []
    for _ in range(10):
        events, after, has_more = store.poll("/k", after, EventOptions(), 400)
        polls.append(([event[1][3] for event in events], after, has_more))
        if not has_more:
            break
    assert polls == [([2, 3], 3, True), ([4, 5], 5, True), ([6, 6, 6, 6], 7, False)]
    assert store.poll("/k", 7) == ([], 7, False)
    assert store.poll("/k", 99) == ([], 99, False)
    assert store.poll("/k", 5, EventOptions(), 1)[0] == store.poll("/k", 5)[0]


def test_poll_reports_a_revision_beyond_the_spare_memory_as_compacted(store):
    store.execute("txn", (), [("put", f"/{number}", bytes(1_000)) for number in range(10)])
    arguments = store.watches.index, Selection(""), 1, 2_000
    assert len(poll(*arguments, lambda: 100_000)[0]) == 10
    with pytest.raises(Compacted, match="lacks the memory") as error:
        poll(*arguments, lambda: 10_000)
    assert error.value.details == 2


@pytest.mark.parametrize("max_pending_events", range(2, 8))
def test_events_beyond_the_pending_limit_come_from_the_history(store, monkeypatch, max_pending_events):
    monkeypatch.setattr("danube_raft.kv.watches.MAX_PENDING_EVENTS", max_pending_events)
    store.watch("w", "")
    for keys in ("abc", "def"):
        store.execute("txn", (), [("put", key, b"") for key in keys])
    received_keys = ""
    while frames := store.watches.collect(1 << 20).frames:
        for _, frame in frames:
            _, frame_events, _, has_more = codec.unpack_stream(frame)
            received_keys += "".join(record[0] for _, record, _ in frame_events)
            assert has_more == (received_keys[-1] not in "cf")
    assert received_keys == "abcdef"


def test_poll_below_compaction_raises_compacted(store):
    for _ in range(4):
        store.execute("put", "/a", b"x")
    store.execute("compact", 3)
    assert [event[1][3] for event in store.poll("/a", 3)[0]] == [4, 5]
    with pytest.raises(Compacted):
        store.poll("/a", 2)


def test_watch_poll_scans_limited_number_of_unmatched_events_per_call(store, monkeypatch):
    monkeypatch.setattr(kv_events, "MAX_SCANNED_EVENTS", 3)
    for _ in range(5):
        store.execute("put", "/a", b"x")
    assert store.poll("/b", 1) == ([], 4, True)
    assert store.poll("/b", 4) == ([], 6, False)


def test_watch_on_empty_history_gets_nothing(store):
    watches = Watches(History())
    watches.add("w", "", 1, CREDIT)
    assert watches.collect(1 << 20) == ([], [], False)
    assert watches.progress_revision("w") == 1


def test_event_scan_out_of_budget_stops_only_at_revision_boundary(store, monkeypatch):
    """Otherwise a frame would mark a revision as complete although the rest follows in the next call."""
    for n in range(10):
        store.execute("put", f"/k{n}", b"x")
    store.execute("delete_prefix", "/k")
    store.execute("put", "/k", b"x")
    store.watch("w", "/k", 12)
    monkeypatch.setattr(kv_events, "MAX_SCANNED_EVENTS", 3)
    for expected in ((10, 12, False), (1, 13, False)):
        received = _frames(store, max_events=3)
        assert [(len(names), last, has_more) for _, names, last, has_more in received] == [expected]
    assert len(store.poll("/k", 11)[0]) == 10


def test_progress_revision_excludes_queued_but_unsent_events(store):
    """Compaction distributes them early. The watch does not have them before they are collected."""
    store.watch("w", "/a")
    store.events()
    store.batch([request("put", "/b", b"x"), request("put", "/a", b"x"), request("compact", 3)])
    assert store.watches.progress_revision("w") == 2
    store.events()
    assert store.watches.progress_revision("w") == 3


def test_watch_out_of_flow_control_credit_still_skips_unmatched_events(store):
    for _ in range(3):
        store.execute("put", "/a", b"x")
    store.watches.add("poor", "/b", 2, 0)
    store.watches.add("rich", "/b", 2, 100)
    store.events()
    assert (store.watches.progress_revision("poor"), store.watches.progress_revision("rich")) == (4, 4)


def test_watch_fan_out_stays_within_byte_budget_per_call(store):
    """Sending one large frame to a thousand watches at once would take a gigabyte."""
    for number in range(20):
        store.watches.add(number, "/", None, 1 << 20)
    store.execute("put", "/a", b"x" * 1_000)
    store.execute("put", "/b", b"x" * 1_000)
    keys_by_watch = {}
    has_more, calls = True, 0
    while has_more:
        frames, _, has_more = store.watches.collect(1_500, max_bytes=5_000)
        assert sum(len(keys) * len(frame) for keys, frame in frames) < 7_000
        calls += 1
        for keys, frame in frames:
            for key in keys:
                keys_by_watch.setdefault(key, []).extend(event[1][0] for event in list(codec.unpack_stream(frame))[1])
    assert keys_by_watch == {number: ["/a", "/b"] for number in range(20)}
    assert calls >= 8


def test_synced_watches_do_not_starve_unsynced_watches(store):
    """The synced watches have events in every call, and together they exceed the byte budget."""
    busy_key = "/" + "n" * 30
    for size in range(1, len(busy_key)):
        store.watch(size, busy_key[:size])
    store.execute("put", "/quiet", b"x")
    store.watch("behind", "/quiet", 1)
    for _ in range(10):
        store.execute("put", busy_key, b"x" * 1_000)
        frames, _, _ = store.watches.collect(3_000, max_bytes=20_000)
        if any("behind" in keys for keys, _ in frames):
            return
    raise AssertionError("the unsynced watch was starved")


def test_huge_revision_is_matched_in_steps_and_delivered_whole(store):
    """Otherwise all writes would be blocked during the distribution."""
    for n in range(10):
        store.execute("put", f"/k{n}", b"x")
    store.watch("front", "/k")
    store.watch("other", "/o")
    store.events()
    store.execute("put", "/k", b"x")
    store.execute("delete_prefix", "/k")
    store.execute("put", "/o", b"x")
    assert _frames(store, max_events=4) == [(("front",), ["/k"], 12, False)]
    assert store.watches.collect(1 << 20, max_events=4) == ([], [], True)
    assert (store.watches.progress_revision("front"), store.watches.progress_revision("other")) == (12, 12)
    store.watch("late", "/")
    store.execute("put", "/k", b"y")
    received = []
    has_more = True
    while has_more:
        frames, _, has_more = store.watches.collect(1 << 20, max_events=4)
        received += [(keys, list(codec.unpack_stream(frame))) for keys, frame in frames]
    by_watch = {}
    for keys, (_, events, last, is_split) in received:
        assert not is_split
        assert last == events[-1][1][3]
        for key in keys:
            by_watch.setdefault(key, []).extend(_summarize(events))
    deleted = [(1, key, 13) for key in sorted(["/k", *(f"/k{n}" for n in range(10))])]
    assert by_watch == {
        "front": [*deleted, (0, "/k", 15)],
        "other": [(0, "/o", 14)],
        "late": [(0, "/k", 15)],
    }


def test_binary_prefixes_use_the_prefix_index(store, monkeypatch):
    """If each event were compared with each watch, one such watch would slow down all writes."""
    for prefix in (b"/\xc3", "/é", "/Ã", b"/\xff", "/"):
        store.watch(prefix, prefix)
    store.events()
    monkeypatch.setattr(Selection, "matches", None)
    for key in ("/é", b"/\xc3\xa9\xff", "/ÿ", b"/\xff"):
        store.execute("put", key, b"")
    assert {prefix: [event[1][3] for event in events] for prefix, events in store.events().items()} == {
        b"/\xc3": [2, 3, 4],
        "/é": [2, 3],
        b"/\xff": [5],
        "/": [2, 3, 4, 5],
    }


@pytest.mark.parametrize("seed", range(30))
def test_small_work_limits_lose_and_repeat_no_event(store, monkeypatch, seed):
    random = Random(seed)
    monkeypatch.setattr(kv_watches, "MAX_GROUPS_PER_COLLECT", random.randint(1, 3))
    for name in "MAX_MATCHES_PER_FANOUT", "MAX_MATCHES_BEFORE_COMPACTION":
        monkeypatch.setattr(kv_watches, name, random.randint(1, 30))
    first_revisions = {}
    received = {}

    def collect():
        output = store.watches.collect(random.choice((100, 10_000)), random.choice((500, 100_000)))
        for keys, frame in output.frames:
            _, events, _, _ = codec.unpack_stream(frame)
            for key in keys:
                received[key] += [(event[1][3], event[1][0]) for event in events]
        return output.has_more

    for step in range(150):
        choice = random.random()
        if choice < 0.2:
            first_revisions[step] = store.watches.add(step, ("/k", f"/other{step % 7}"), credit=CREDIT)
            received[step] = []
        elif choice < 0.55:
            store.execute("put", f"/k{random.randrange(6)}", b"")
        elif choice < 0.65:
            store.execute("delete_prefix", "/k")
        elif choice < 0.75:
            assert not all(collect() for _ in range(1_000))
        else:
            collect()
    assert not all(collect() for _ in range(1_000))

    events = [(event[3], event[0]) for event in store.machine.history.events]
    assert received == {key: [each for each in events if each[0] >= first] for key, first in first_revisions.items()}


def test_collect_stops_matching_events_against_many_groups(store, monkeypatch):
    monkeypatch.setattr(kv_watches, "MAX_MATCHES_PER_FANOUT", 20)
    monkeypatch.setattr(kv_watches, "MAX_GROUPS_PER_COLLECT", 6)
    for number in range(10):
        store.watches.add(number, ("/k", f"/other{number}"), credit=CREDIT)
    for number in range(3):
        store.execute("put", f"/k{number}", b"")
    assert [keys for _, keys, _, _ in _frames(store)] == [["/k0", "/k1"]] * 6
    assert [keys for _, keys, _, _ in _frames(store)] == [["/k0", "/k1"]] * 4
    assert [keys for _, keys, _, _ in _frames(store)] == [["/k2"]] * 6


def test_backlog_at_a_compaction_fails_only_the_watches_of_its_keys(store, monkeypatch):
    monkeypatch.setattr(kv_watches, "MAX_MATCHES_BEFORE_COMPACTION", 3)
    store.watch("busy", "/busy")
    store.watch("quiet", "/quiet")
    for key in "/quiet", *["/busy"] * 10:
        store.execute("put", key, b"")
    store.machine.history.compact(store.machine.revision)
    store.execute("put", "/quiet", b"")
    assert {key: _summarize(events) for key, events in store.events().items()} == {
        "busy": ["compacted"],
        "quiet": [(0, "/quiet", 2), (0, "/quiet", 13)],
    }


@pytest.mark.parametrize("saves_frames", [False, True])
@pytest.mark.parametrize("seed", range(30))
def test_compactions_of_a_backlog_leave_no_gap_and_no_early_progress(store, monkeypatch, seed, saves_frames):
    random = Random(seed)
    monkeypatch.setattr(kv_watches, "MAX_GROUPS_PER_COLLECT", random.randint(1, 3))
    for name in "MAX_MATCHES_PER_FANOUT", "MAX_MATCHES_BEFORE_COMPACTION":
        monkeypatch.setattr(kv_watches, name, random.randint(1, 10))
    history = store.machine.history
    prefixes = {}
    unsent = {}

    def collect():
        output = store.watches.collect(random.choice((100, 10_000)), random.choice((500, 100_000)))
        for keys, frame in output.frames:
            _, events, _, _ = codec.unpack_stream(frame)
            for key in keys:
                assert [(event[1][3], event[1][0]) for event in events] == unsent[key][: len(events)]
                del unsent[key][: len(events)]
        for key in output.compacted:
            del unsent[key]
        return output.has_more

    for step in range(200):
        choice = random.random()
        revision = history.revision
        if choice < 0.15:
            prefixes[step] = (f"/k{random.randrange(4)}", f"/other{step % 3}")
            store.watches.add(step, prefixes[step], credit=CREDIT)
            unsent[step] = []
        elif choice < 0.6:
            store.execute("put", f"/k{random.randrange(4)}/{random.randrange(3)}", b"")
        elif choice < 0.65:
            store.execute("delete_prefix", "/k")
        elif choice < 0.75:
            compaction_revision = random.randint(history.compaction_revision, revision)
            if saves_frames and random.random() < 0.8:
                store.watches.save_before_compaction(compaction_revision, random.choice((100, 10_000)), 1_000)
            history.compact(compaction_revision)
        elif choice < 0.77 and unsent:
            key = random.choice(list(unsent))
            store.watches.remove(key)
            store.watches.add(key, prefixes[key], credit=CREDIT)
            unsent[key] = []
        else:
            collect()
        new_events = history.events[history.event_position(revision + 1) :]
        for key, events in unsent.items():
            events.extend((event[3], event[0]) for event in new_events if event[0].startswith(prefixes[key]))
            assert not events or store.watches.progress_revision(key) < events[0][0]
    assert not all(collect() for _ in range(1_000))
    assert not any(unsent.values())


def _count_failures_under_load(seed, saves_frames):
    """Run a drawn load of up to five times the byte budget, in which a quiet watch must keep up."""
    random = Random(seed)
    watch_count = random.choice((20, 60))
    value = bytes(random.choice((200, 1_000, 5_000)))
    max_bytes = int(watch_count * len(value) / random.choice((0.5, 1.1, 1.5, 2, 5)))
    credit = len(value) * random.choice((2, 20, 1_000))
    group_count = random.choice((1, 3, 10))
    burst_steps = random.choice((5, 20, 40))
    compaction_interval = random.choice((1, 2, 10))
    compaction_lag = random.choice((0, 0, 1, 5))

    store = Driver()
    watches = store.watches
    history = store.machine.history
    for number in range(watch_count):
        watches.add(number, ("/k", f"/other{number % group_count}"), credit=credit)
    watches.add("slow", "/k", credit=1)
    watches.add("quiet", "/quiet", credit=credit)
    unsent = {key: [] for key in [*range(watch_count), "slow"]}

    for step in range(1_000):
        if step < 120 and step % 40 < burst_steps:
            store.execute("put", "/k", value)
            for revisions in unsent.values():
                revisions.append(history.revision)
        revision = history.revision - compaction_lag
        if not step % compaction_interval and revision > history.compaction_revision:
            if saves_frames:
                watches.save_before_compaction(revision, 1 << 20, 50_000)
            history.compact(revision)

        output = watches.collect(1 << 20, max_bytes)
        for keys, frame in output.frames:
            _, events, _, _ = codec.unpack_stream(frame)
            for key in keys:
                assert [event[1][3] for event in events] == unsent[key][: len(events)]
                del unsent[key][: len(events)]
                if key != "slow":
                    watches.add_credit(key, len(frame), credit)
        for key in output.compacted:
            del unsent[key]
        assert watches.progress_revision("quiet") == history.revision

    assert not any(unsent.get(number) for number in range(watch_count))
    return watch_count + 2 - len(watches)


@pytest.mark.parametrize("seed", range(40))
def test_saving_frames_fails_no_more_watches_and_delays_no_quiet_watch(seed):
    assert _count_failures_under_load(seed, saves_frames=True) <= _count_failures_under_load(seed, saves_frames=False)


def test_smallest_backlog_of_saved_frames_is_sent_first(store):
    for key, size in ("/large", 2_000), ("/small", 1_000):
        store.watch(key, key)
        store.execute("put", key, bytes(size))
    store.watches.save_before_compaction(store.machine.revision, 10_000, 1_000)
    assert [keys for keys, _ in store.watches.collect(10_000, 500).frames] == [("/small",)]
    assert store.watches.progress_revision("/small") == store.machine.revision


def test_replay_that_ends_while_frames_are_saved_is_reported(store):
    store.execute("put", "/other", b"")
    store.watches.add("w", "/k", store.machine.revision, CREDIT)
    store.watches.save_before_compaction(store.machine.revision, 100, 1_000)
    store.watches.collect(100)
    assert store.watches.progressed_watch_ids == ["w"]


def test_closed_watch_frees_the_memory_of_its_saved_frames(store, monkeypatch):
    monkeypatch.setattr(kv_watches, "MAX_SAVED_BYTES", 1_000)
    store.watch("quiet", "/quiet")
    for _ in range(20):
        store.watch("w", "/k")
        store.execute("put", "/k", bytes(600))
        store.watches.save_before_compaction(store.machine.revision, 100, 1_000)
        assert store.watches.progress_revision("w") == 0
        store.watches.remove("w")


def test_saved_frames_are_bounded_and_the_other_watches_fail(store, monkeypatch):
    monkeypatch.setattr(kv_watches, "MAX_SAVED_BYTES", 1_000)
    for number in range(10):
        store.watches.add(number, ("/k", f"/other{number}"), credit=CREDIT)
    store.execute("put", "/k", bytes(600))
    store.watches.save_before_compaction(store.machine.revision, 100, 1_000)
    store.machine.history.compact(store.machine.revision)
    assert [_summarize(events) for events in store.events().values()] == [[(0, "/k", 2)]] * 2 + [["compacted"]] * 8


def test_stream_of_large_revisions_does_not_delay_other_events(store, monkeypatch):
    monkeypatch.setattr(kv_watches, "MAX_EVENTS_PER_FANOUT", 7)
    store.watch("w", "/light")
    large_txn = [("put", f"/heavy/{number}", b"") for number in range(50)]
    event_count = 0
    for put_count in range(1, 20):
        store.execute("txn", (), large_txn)
        store.execute("put", "/light", b"")
        event_count += sum(len(keys) for _, keys, _, _ in _frames(store))
        assert event_count >= put_count - 1


def test_backlog_is_sent_revision_by_revision(store, monkeypatch):
    monkeypatch.setattr(kv_watches, "MAX_EVENTS_PER_FANOUT", 7)
    store.watch("w", "/light")
    store.execute("put", "/light", b"")
    store.execute("txn", (), [("put", f"/heavy/{number}", b"") for number in range(50)])
    assert [keys for _, keys, _, _ in _frames(store)] == [["/light"]]
