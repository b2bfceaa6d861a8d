"""Watches deliver every event under their prefixes in order, once and without gaps, or fail with Compacted."""

import pytest
from kv_driver import CREDIT, Driver, request

from danube_raft.errors import Compacted, InvalidArgument
from danube_raft.kv import events as kv_events
from danube_raft.kv import watches as kv_watches
from danube_raft.kv.events import EventOptions, Selection
from danube_raft.kv.history import History
from danube_raft.kv.watches import Watches
from danube_raft.wire import codec


@pytest.fixture
def store():
    return Driver()


def _short(events):
    return [(e if e == "compacted" else (e[0], e[1][0], e[1][3])) for e in events]


def _frames(store, max_bytes=1 << 20, **limits):
    return [
        (keys, [e[1][0] for e in fields[1]], fields[2], fields[3])
        for keys, frame in store.watches.collect(max_bytes, **limits).frames
        if (fields := list(codec.unpack_stream(frame)))
    ]


def test_put_and_delete_are_seen_in_order_and_nothing_of_other_prefixes(store):
    store.watch("w", "/a/")
    store.execute("put", "/a/1", b"x")
    store.execute("put", "/ab", b"x")
    store.execute("delete", "/a/1")
    store.execute("put", "/b", b"x")
    assert {k: _short(v) for k, v in store.events().items()} == {"w": [(0, "/a/1", 2), (1, "/a/1", 4)]}
    assert store.watches.progress_revision("w") == 5


def test_a_deleted_record_has_no_value_and_the_revision_of_the_delete(store):
    store.execute("put", "/a", b"x")
    store.watch("w", "/a", prev=True)
    store.execute("delete", "/a")
    assert store.events()["w"] == [(1, ("/a", None, 0, 3, 0, 0, 0), ("/a", b"x", 2, 2, 1, 0, store_wall(store)))]


def store_wall(store):
    return 1_700_000_000_000 + store.now


def test_a_watch_from_the_past_replays_and_goes_on(store):
    for n in range(3):
        store.execute("put", f"/a{n}", b"x")
    store.watch("w", "/a", 3)
    assert _short(store.events()["w"]) == [(0, "/a1", 3), (0, "/a2", 4)]
    store.execute("put", "/a9", b"x")
    assert _short(store.events()["w"]) == [(0, "/a9", 5)]


def test_a_watch_from_the_future_waits_and_gets_nothing_older(store):
    """It must not get old events first, as in etcd#20221."""
    store.watch("w", "", 5)
    assert store.watches.progress_revision("w") == 1
    for n in range(3):
        store.execute("put", f"/a{n}", b"x")
        assert store.events() == {}
    assert store.watches.progress_revision("w") == 4
    store.execute("put", "/five", b"x")
    store.execute("put", "/six", b"x")
    assert _short(store.events()["w"]) == [(0, "/five", 5), (0, "/six", 6)]


def test_a_watch_begins_after_the_present_even_if_nothing_was_collected_yet(store):
    store.watch("old", "")
    store.execute("put", "/a", b"x")
    assert store.watch("new", "") == 3
    assert list(store.events()) == ["old"]
    store.execute("put", "/b", b"x")
    assert {k: len(v) for k, v in store.events().items()} == {"old": 1, "new": 1}


def test_a_watch_below_compaction_is_told_so_at_once(store):
    for _ in range(5):
        store.execute("put", "/a", b"x")
    store.execute("compact", 4)
    for revision in (1, 4):
        with pytest.raises(Compacted) as caught:
            store.watch("w", "/none", revision)
        assert caught.value.details == 4
    assert len(store.watches) == 0
    store.watch("w", "/a", 5)
    assert [e[2] for e in _short(store.events()["w"])] == [5, 6]


def test_compaction_in_the_same_batch_takes_no_event_from_a_watch_that_keeps_up(store):
    """The watch takes the events before they are dropped."""
    store.execute("put", "/a", b"0")
    store.watch("w", "/a", prev=True)
    store.events()
    put = [request("put", "/a", b"%d" % n) for n in range(1, 4)]
    store.batch([*put, request("compact", 5), request("put", "/a", b"4")])
    found = store.events()["w"]
    assert [(e[1][1], e[2][1]) for e in found] == [(b"1", b"0"), (b"2", b"1"), (b"3", b"2"), (b"4", b"3")]


def test_a_slow_watch_whose_events_are_gone_gets_compacted_and_is_removed(store):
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


def test_without_credit_nothing_is_sent_and_nothing_is_lost(store):
    store.watches.add("w", "/a", None, 1)
    store.events()
    for n in range(3):
        store.execute("put", f"/a{n}", b"x")
        found = store.events()
        assert _short(found.get("w", [])) == ([(0, "/a0", 2)] if n == 0 else [])
    assert store.watches.progress_revision("w") == 2
    store.watches.add_credit("w", 1 << 20, 1 << 21)
    assert _short(store.events()["w"]) == [(0, "/a1", 3), (0, "/a2", 4)]
    assert store.watches.progress_revision("w") == 4


def test_credit_falls_by_what_was_sent_and_is_capped(store):
    store.watches.add("w", "", None, 100)
    store.events()
    store.execute("put", "/a", b"x" * 50)
    size = len(store.watches.collect(1 << 20).frames[0][1])
    assert store.watches._watches["w"].credit == 100 - size
    store.watches.add_credit("w", 10_000, 500)
    assert store.watches._watches["w"].credit == 500
    store.watches.add_credit("nobody", 5, 5)


def test_one_frame_is_packed_for_all_that_stand_together(store, monkeypatch):
    for n in range(1_000):
        store.watch(n, ("/b", "/a"))
    store.watch("other", ("/a", "/b"), prev=True)
    store.watch("covered", ("/a", "/a/x", "/b"))
    store.events()
    packed = []

    def counted(events, more):
        packed.append(1)
        return kv_events.pack_frame(events, more)

    monkeypatch.setattr(kv_watches, "pack_frame", counted)
    store.execute("put", "/a/x", b"x")
    frames = store.watches.collect(1 << 20).frames
    assert [len(keys) for keys, _ in frames] == [1_001, 1]
    assert len(packed) == 2


def test_a_thousand_prefixes_do_not_cost_a_thousand_compares_per_event(store, monkeypatch):
    for n in range(1_000):
        store.watch(n, f"/topics/{n:04d}/")
    store.events()
    compared = []
    real = Selection.passes_filters

    def counted(self, history, event):
        compared.append(event[0])
        return real(self, history, event)

    monkeypatch.setattr(Selection, "passes_filters", counted)
    store.batch([request("put", f"/topics/{n:04d}/x", b"x") for n in range(300)])
    assert len(store.events()) == 300
    assert len(compared) == 300
    assert store.watches.progress_revision(999) == 301


def test_a_large_revision_goes_in_frames_that_say_more(store):
    for n in range(10):
        store.execute("put", f"/k{n}", b"x")
    store.watch("front", "/k")
    store.events()
    store.execute("delete_prefix", "/k")
    store.execute("put", "/k", b"x")
    store.watch("past", "/k", 12)
    frames = {"front": [], "past": []}
    for _ in range(20):
        for keys, names, last, more in _frames(store, 200):
            for key in keys:
                frames[key].append((names, last, more))
        if store.watches.progress_revision("front") == store.watches.progress_revision("past") == 13:
            break
    assert frames["front"] == frames["past"]
    names = [name for names, _, _ in frames["front"] for name in names]
    assert names == [*(f"/k{n}" for n in range(10)), "/k"]
    assert [(last, more) for _, last, more in frames["front"]] == [*[(12, True)] * 3, (13, False)]


def test_progress_never_claims_a_revision_that_is_half_delivered(store):
    """A client that resumed from such a mark would miss the other half (etcd#15220)."""
    for n in range(10):
        store.execute("put", f"/k{n}", b"x")
    store.watch("w", "/k")
    store.events()
    store.execute("delete_prefix", "/k")
    collected = store.watches.collect(200)
    assert collected.more or store.watches.progress_revision("w") == 11
    assert store.watches.progress_revision("w") == 11
    while store.watches.collect(200).more:
        pass
    assert store.watches.progress_revision("w") == 12


def test_an_event_larger_than_frame_and_credit_gets_through(store):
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
def test_options_choose_and_strip_events(store, options, expected):
    store.watch("front", "/a", **options)
    store.events()
    store.execute("put", "/a", b"1")
    store.execute("put", "/a", b"2")
    store.execute("delete", "/a")
    store.watch("past", "/a", 2, **options)
    found = store.events()
    for key in ("front", "past"):
        assert [(e[0], e[1][1]) for e in found.get(key, [])] == expected
        assert store.watches.progress_revision(key) == 4


def test_keys_only_strips_the_previous_record_too(store):
    store.execute("put", "/a", b"1")
    store.watch("w", "/a", keys_only=True, prev=True)
    store.execute("put", "/a", b"2")
    ((_, record, previous),) = store.events()["w"]
    assert (record[1], previous[1], previous[3]) == (None, None, 2)


def test_a_removed_watch_gets_nothing_and_leaves_nothing(store):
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
    assert (watches._by_prefix._items, watches._by_prefix._lengths) == ({}, [])


def test_a_watch_id_is_used_once(store):
    store.watch("w", "/a")
    with pytest.raises(InvalidArgument):
        store.watch("w", "/b")


def test_few_who_are_far_behind_do_not_hold_up_the_others(store):
    """One call scans a bounded number of past events, and every watch is eventually served."""
    for n in range(100):
        store.execute("put", f"/k{n:02d}", b"x")
    for n in range(20):
        store.watch(f"past{n}", f"/k{n:02d}", 2)
    store.watch("now", "/k")
    store.execute("put", "/k", b"x")
    turns = 0
    seen = {}
    more = True
    while more:
        turns += 1
        frames, _, more = store.watches.collect(1 << 20, max_events=30)
        for keys, _ in frames:
            for key in keys:
                seen.setdefault(key, turns)
    assert len(seen) == 21
    assert max(seen.values()) <= 21
    assert 60 <= turns <= 90


def test_watches_go_on_over_an_installed_snapshot(store):
    """Watches never go back in time (etcd#15271).

    A watch that needs events missing from the snapshot gets Compacted.
    """
    ahead = Driver()
    for target in (store, ahead):
        for n in range(3):
            target.execute("put", "/a", b"%d" % n)
    store.watch("front", "/a")
    store.watches.add("slow", "/a", 3, 0)
    store.watch("future", "/a", 6)
    store.events()
    ahead.execute("put", "/a", b"new")
    ahead.execute("put", "/a", b"newer")
    ahead.execute("compact", 3)
    store.watches.attach(ahead.machine.history)
    found = {k: _short(v) for k, v in store.events().items()}
    assert found == {"front": [(0, "/a", 5), (0, "/a", 6)], "slow": ["compacted"], "future": [(0, "/a", 6)]}


def test_an_installed_snapshot_that_lacks_events_says_compacted(store):
    store.watch("front", "/none")
    store.events()
    ahead = Driver()
    for _ in range(5):
        ahead.execute("put", "/a", b"x")
    ahead.execute("compact", 4)
    store.watches.attach(ahead.machine.history)
    assert store.events() == {"front": ["compacted"]}


# ---------------------------------------------------------------- long poll


def test_a_poll_returns_whole_revisions_and_where_to_go_on(store):
    for n in range(4):
        store.execute("put", f"/k{n}", b"x" * 100)
    store.execute("delete_prefix", "/k")
    store.execute("put", "/z", b"x")
    after, seen = 1, []
    for _ in range(10):
        events, after, more = store.poll("/k", after, EventOptions(), 400)
        seen.append(([e[1][3] for e in events], after, more))
        if not more:
            break
    assert seen == [([2, 3], 3, True), ([4, 5], 5, True), ([6, 6, 6, 6], 7, False)]
    assert store.poll("/k", 7) == ([], 7, False)
    assert store.poll("/k", 99) == ([], 99, False)
    assert store.poll("/k", 5, EventOptions(), 1)[0] == store.poll("/k", 5)[0]


def test_a_poll_below_compaction_says_so(store):
    for _ in range(4):
        store.execute("put", "/a", b"x")
    store.execute("compact", 3)
    assert [e[1][3] for e in store.poll("/a", 3)[0]] == [4, 5]
    with pytest.raises(Compacted):
        store.poll("/a", 2)


def test_a_poll_over_much_that_does_not_match_moves_on_in_steps(store, monkeypatch):
    monkeypatch.setattr(kv_events, "MAX_SCANNED_EVENTS", 3)
    for _ in range(5):
        store.execute("put", "/a", b"x")
    assert store.poll("/b", 1) == ([], 4, True)
    assert store.poll("/b", 4) == ([], 6, False)


def test_a_watch_with_no_history_at_all(store):
    watches = Watches(History())
    watches.add("w", "", 1, CREDIT)
    assert watches.collect(1 << 20) == ([], [], False)
    assert watches.progress_revision("w") == 1


def test_what_one_turn_may_look_at_never_ends_inside_a_revision(store, monkeypatch):
    """Otherwise a frame would mark a revision as complete although the rest follows in the next call."""
    for n in range(10):
        store.execute("put", f"/k{n}", b"x")
    store.execute("delete_prefix", "/k")
    store.execute("put", "/k", b"x")
    store.watch("w", "/k", 12)
    monkeypatch.setattr(kv_events, "MAX_SCANNED_EVENTS", 3)
    for expected in ((10, 12, False), (1, 13, False)):
        found = _frames(store, max_events=3)
        assert [(len(names), last, more) for _, names, last, more in found] == [expected]
    assert len(store.poll("/k", 11)[0]) == 10


def test_progress_waits_for_events_that_were_dealt_out_but_not_sent(store):
    """Compaction distributes them early. The watch does not have them before they are collected."""
    store.watch("w", "/a")
    store.events()
    store.batch([request("put", "/b", b"x"), request("put", "/a", b"x"), request("compact", 3)])
    assert store.watches.progress_revision("w") == 2
    store.events()
    assert store.watches.progress_revision("w") == 3


def test_a_watch_without_credit_moves_over_what_does_not_concern_it(store):
    for _ in range(3):
        store.execute("put", "/a", b"x")
    store.watches.add("poor", "/b", 2, 0)
    store.watches.add("rich", "/b", 2, 100)
    store.events()
    assert (store.watches.progress_revision("poor"), store.watches.progress_revision("rich")) == (4, 4)


def test_one_call_sends_so_much_and_the_next_ones_the_rest(store):
    """The same frame for a thousand watches at once would take a gigabyte."""
    for number in range(20):
        store.watches.add(number, "/", None, 1 << 20)
    store.execute("put", "/a", b"x" * 1_000)
    store.execute("put", "/b", b"x" * 1_000)
    seen = {}
    more, calls = True, 0
    while more:
        frames, _, more = store.watches.collect(1_500, max_bytes=5_000)
        assert sum(len(keys) * len(frame) for keys, frame in frames) < 7_000
        calls += 1
        for keys, frame in frames:
            for key in keys:
                seen.setdefault(key, []).extend(event[1][0] for event in list(codec.unpack_stream(frame))[1])
    assert seen == {number: ["/a", "/b"] for number in range(20)}
    assert calls >= 8


def test_watches_that_keep_up_do_not_starve_those_behind(store):
    """They have events in each call, and together more than one call may send."""
    busy = "/" + "n" * 30
    for size in range(1, len(busy)):
        store.watch(size, busy[:size])
    store.execute("put", "/quiet", b"x")
    store.watch("behind", "/quiet", 1)
    for _ in range(10):
        store.execute("put", busy, b"x" * 1_000)
        frames, _, _ = store.watches.collect(3_000, max_bytes=20_000)
        if any("behind" in keys for keys, _ in frames):
            return
    raise AssertionError("the watch that is behind gets nothing")


def test_a_huge_revision_is_distributed_in_several_calls_and_arrives_whole(store):
    """Otherwise all writes would be blocked during the distribution."""
    for n in range(10):
        store.execute("put", f"/k{n}", b"x")
    store.watch("front", "/k")
    store.watch("other", "/o")
    store.events()
    store.execute("put", "/k", b"x")
    store.execute("delete_prefix", "/k")
    store.execute("put", "/o", b"x")
    assert store.watches.collect(1 << 20, max_events=4) == ([], [], True)
    assert (store.watches.progress_revision("front"), store.watches.progress_revision("other")) == (11, 12)
    store.watch("late", "/")
    store.execute("put", "/k", b"y")
    found = []
    more = True
    while more:
        frames, _, more = store.watches.collect(1 << 20, max_events=4)
        found += [(keys, list(codec.unpack_stream(frame))) for keys, frame in frames]
    by_watch = {}
    for keys, (_, events, last, unfinished) in found:
        assert not unfinished
        assert last == events[-1][1][3]
        for key in keys:
            by_watch.setdefault(key, []).extend(_short(events))
    deleted = [(1, key, 13) for key in sorted(["/k", *(f"/k{n}" for n in range(10))])]
    assert by_watch == {
        "front": [(0, "/k", 12), *deleted, (0, "/k", 15)],
        "other": [(0, "/o", 14)],
        "late": [(0, "/k", 15)],
    }


def test_keys_that_are_no_utf_8_are_looked_up_like_the_others(store, monkeypatch):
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
