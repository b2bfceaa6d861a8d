"""Reads at the current and past revisions, pagination at a pinned revision, and the cost of a read."""

import pytest

from danube_raft.errors import Compacted, FutureRevision, InvalidArgument
from danube_raft.kv import reads
from danube_raft.wire import codec
from tests.support.kv.kv_driver import BOUNDS, Driver, request


@pytest.fixture
def store():
    return Driver()


def _fill(store, *keys):
    for key in keys:
        store.execute("put", key, key.encode())


def _keys(result):
    return [record[0] for record in result[0]]


def _pages(store, op, *args, limit, **options):
    """All pages of a read whose arguments after the first are limit, token, revision, …"""
    first, *other_args = args
    pages, token = [], None
    while True:
        result = store.read(op, first, limit, token, *other_args, **options)
        pages.append(result[0])
        token = result[1]
        if token is None:
            return pages


def test_get_of_missing_key_returns_none(store):
    assert store.read("get", "/a") == (None,)


def test_prefix_read_returns_every_match_in_order(store):
    _fill(store, "/b", "/a/2", "/a/10", "/a", "/ab", "/a/1")
    assert _keys(store.read("range", "/a")) == ["/a", "/a/1", "/a/10", "/a/2", "/ab"]
    assert _keys(store.read("range", "/a/")) == ["/a/1", "/a/10", "/a/2"]
    assert _keys(store.read("range", "")) == ["/a", "/a/1", "/a/10", "/a/2", "/ab", "/b"]


def test_prefix_range_handles_highest_code_points(store):
    max_char = "\U0010ffff"
    _fill(store, "a\ud7ff", "a\ue000", f"a{max_char}", f"a{max_char}{max_char}", "b", max_char, f"{max_char}x")
    assert _keys(store.read("range", "a")) == ["a\ud7ff", "a\ue000", f"a{max_char}", f"a{max_char}{max_char}"]
    assert _keys(store.read("range", "a\ud7ff")) == ["a\ud7ff"]
    assert _keys(store.read("range", f"a{max_char}")) == [f"a{max_char}", f"a{max_char}{max_char}"]
    assert _keys(store.read("range", max_char)) == [max_char, f"{max_char}x"]


def test_start_and_end_narrow_prefix_range(store):
    _fill(store, "/a", "/b", "/c", "/d", "0")
    tail = (None, None, None, False, False, False)
    assert _keys(store.read("range", "", *tail, "/b", "/d")) == ["/b", "/c"]
    assert _keys(store.read("range", "", *tail, "/c", None)) == ["/c", "/d", "0"]
    assert _keys(store.read("range", "/", *tail, "/c", "1")) == ["/c", "/d"]
    assert _keys(store.read("range", "/", *tail, "", "/b")) == ["/a"]
    assert _keys(store.read("range", "", *tail, "/c", "/b")) == []
    assert store.read("range", "", None, None, None, False, True, False, "/c", "/b")[3] == 0


def test_range_supports_reverse_keys_only_and_count(store):
    _fill(store, "/a", "/b", "/c")
    assert _keys(store.read("range", "", None, None, None, False, False, True)) == ["/c", "/b", "/a"]
    records, token, revision, count = store.read("range", "", None, None, None, True)
    assert ([record[:2] for record in records], token, revision, count) == (
        [("/a", None), ("/b", None), ("/c", None)], None, 4, 3,
    )  # fmt: skip
    assert store.read("range", "/", None, None, None, False, True) == ([], None, 4, 3)
    assert store.read("range", "/b", None, None, None, False, True) == ([], None, 4, 1)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("limit", [1, 2, 3, 7, 8])
def test_pages_show_one_revision_despite_writes(store, limit, reverse):
    keys = [f"/k{n}" for n in range(7)]
    _fill(store, *keys)
    values = []
    token, revision = None, None
    for iteration in range(10):
        result = store.read("range", "/k", limit, token, None, False, False, reverse)
        assert result[2] == (revision := revision or result[2])
        values += [record[1].decode() for record in result[0]]
        token = result[1]
        if token is None:
            break
        store.execute("put", f"/k{iteration}x", b"new")
        store.execute("put", "/k3", b"changed")
        store.execute("delete", f"/k{6 - iteration}" if iteration < 7 else "/none")
    assert values == sorted(keys, reverse=reverse)


def test_page_respects_byte_limit_but_holds_at_least_one_record(store):
    for n in range(4):
        store.execute("put", f"/k{n}", b"x" * 1_000)
    page_limits = reads.PageLimits(5_000, 2_200)
    token, sizes = None, []
    while True:
        records, token, _, _ = store.read("range", "/k", None, token, bounds=page_limits)
        sizes.append(len(records))
        if token is None:
            break
    assert sizes == [2, 2]
    assert len(store.read("range", "/k", bounds=reads.PageLimits(5_000, 1))[0]) == 1
    assert len(store.read("range", "/k", bounds=reads.PageLimits(3, 1 << 20))[0]) == 3
    assert len(store.read("range", "/k", None, None, None, True, bounds=page_limits)[0]) == 4


def test_page_at_compacted_revision_raises_compacted(store):
    _fill(store, "/a", "/b", "/c")
    token = store.read("range", "/", 1)[1]
    _fill(store, "/d")
    store.execute("compact", 4)
    assert _keys(store.read("range", "/", 1, token)) == ["/b"]
    store.execute("compact", 5)
    with pytest.raises(Compacted) as caught:
        store.read("range", "/", 1, token)
    assert caught.value.details == 5


def test_continue_token_with_future_revision_is_rejected(store):
    _fill(store, "/a", "/b")
    token = codec.pack((1, 9, "/b", False))
    with pytest.raises(FutureRevision):
        store.read("range", "/", 1, token)


@pytest.mark.parametrize(
    "token",
    [
        b"", b"\xc1", b"x" * 99, codec.pack(7), codec.pack((1, 2, "/b")), codec.pack((2, 2, "/b", False)),
        codec.pack((1, 0, "/b", False)), codec.pack((1, "2", "/b", False)), codec.pack((1, 2, 5, False)),
        codec.pack((1, 2, "/b", True)), codec.pack((1, 2, "0", False)), codec.pack((1, 2, "+", False)),
        codec.pack((True, 2, "/b", False)), codec.pack((1, 2, "/b", 0)), b"\x91" * 2_000,
    ],
)  # fmt: skip
def test_malformed_continue_token_is_rejected(store, token):
    _fill(store, "/a", "/b", "0")
    with pytest.raises(InvalidArgument):
        store.read("range", "/", 1, token)


def test_continue_token_is_rejected_if_request_names_other_revision(store):
    _fill(store, "/a", "/b")
    token = store.read("range", "/", 1)[1]
    assert _keys(store.read("range", "/", 1, token, 3)) == ["/b"]
    with pytest.raises(InvalidArgument):
        store.read("range", "/", 1, token, 2)


def test_get_children_stops_at_path_separator(store):
    """/ab is not a child of /a."""
    _fill(store, "/a", "/a/1", "/a/1/x", "/a/2", "/ab", "/a0", "b")
    assert store.read("get_children", "/a") == (["/a/1", "/a/1/x", "/a/2"], None, 8)
    assert store.read("get_children", "/a/") == store.read("get_children", "/a")
    assert store.read("get_children", "/")[0] == ["/a", "/a/1", "/a/1/x", "/a/2", "/a0", "/ab"]
    assert store.read("get_children", "/none") == ([], None, 8)
    assert _pages(store, "get_children", "/a", limit=2) == [["/a/1", "/a/1/x"], ["/a/2"]]


def test_get_bulk_returns_key_value_and_version(store):
    _fill(store, "/a", "/b", "/b", "c")
    assert store.read("get_bulk", "/") == ([("/a", b"/a", 1), ("/b", b"/b", 2)], None, 5)
    assert _pages(store, "get_bulk", "/", limit=1) == [[("/a", b"/a", 1)], [("/b", b"/b", 2)]]


def test_read_at_past_revision_returns_old_state(store):
    store.execute("put", "/a", b"1")
    store.execute("put", "/b", b"1")
    store.execute("delete", "/a")
    store.execute("put", "/a", b"2")
    assert [store.value("/a", revision) for revision in range(1, 6)] == [None, b"1", b"1", None, b"2"]
    assert [_keys(store.read("range", "/", None, None, past_revision)) for past_revision in range(1, 6)] == [
        [], ["/a"], ["/a", "/b"], ["/b"], ["/a", "/b"],
    ]  # fmt: skip
    counts = [store.read("range", "", None, None, past_revision, False, True)[3] for past_revision in range(1, 6)]
    assert counts == [0, 1, 2, 1, 2]
    assert store.read("get_children", "/", None, None, 3)[0] == ["/a", "/b"]


def test_read_rejects_compacted_and_future_revisions(store):
    for _ in range(5):
        store.execute("put", "/a", b"x")
    store.execute("compact", 4)
    assert store.value("/a", 4) == b"x"
    for op in ("get", "range", "get_children", "get_bulk"):
        other_args = () if op == "get" else (None, None)
        with pytest.raises(Compacted) as compacted:
            store.read(op, "/a", *other_args, 3)
        assert compacted.value.details == 4
        with pytest.raises(FutureRevision) as future:
            store.read(op, "/a", *other_args, 7)
        assert future.value.details == 6


def test_key_count_is_paginated_by_request_limit_or_scan_budget(store, monkeypatch):
    monkeypatch.setattr("danube_raft.kv.counts.EVENT_CHECKS_PER_KEY_LOOKUP", 1)
    _fill(store, *[f"/k{n}" for n in range(5)])
    store.execute("delete_prefix", "/k")
    page_limits = reads.PageLimits(2, 1 << 20, max_count_keys=4)
    token, counts = None, []
    while True:
        _, token, revision, count = store.read("range", "/", None, token, 6, False, True, bounds=page_limits)
        assert revision == 6
        counts.append(count)
        if token is None:
            break
    assert counts == [2, 2, 1]
    _fill(store, "/k1", "/k2", "/k3")
    _, token, _, count = store.read("range", "/", 2, None, None, False, True)
    assert count == 2
    assert store.read("range", "/", 2, token, None, False, True)[1:] == (None, 10, 1)


def test_current_read_never_visits_deleted_keys(store):
    """Otherwise a prefix whose keys come and go would get slower with every deleted key."""
    _fill(store, "/k/1", "/k/2", "/k/3")
    store.execute("delete", "/k/2")
    store.machine.history._deleted_keys = None
    assert _keys(store.read("range", "/k")) == ["/k/1", "/k/3"]
    assert store.read("range", "/k", None, None, None, False, True)[3] == 2


def test_range_result_has_documented_fields(store):
    _fill(store, "/a")
    assert len(reads.execute_read(store.machine.history, request("range", ""), BOUNDS)[0]) == 4
    assert codec.unpack(codec.pack(store.read("range", ""))) == ((store.read("get", "/a")[0],), None, 2, 1)
