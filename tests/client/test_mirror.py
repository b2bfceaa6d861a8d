"""Mirrors against real nodes: they hold whole revisions in memory, and are current and complete or report that they
have stopped.
"""

import asyncio
import sys
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from danube_raft import (
    AsyncMetadataStore,
    Key,
    MetadataStore,
    Prefix,
    State,
    errors,
    when,
)
from danube_raft.client.aio import mirror as async_mirror
from danube_raft.client.core.mirror_state import MirrorContents, MirrorMapping
from danube_raft.client.record import DELETE, PUT, Record
from danube_raft.client.value import RAW
from tests.support.nodes.real_node import until
from tests.support.suite.hypothesis_series import examples

LIMIT_MS = 20_000


@pytest.fixture
def topics(danube_store):
    """A mirror of three topics."""
    for name in ("b", "a", "c/1"):
        danube_store.put(f"/topics/{name}", name)
    danube_store.put("/other", 1)
    with danube_store.mirror("/topics/") as topics:
        yield topics


def test_mirror_is_mapping_in_key_order(danube_store, topics):
    assert list(topics) == ["/topics/a", "/topics/b", "/topics/c/1"]
    assert topics["/topics/a"] == danube_store.get("/topics/a")
    assert topics["/topics/a"].value == "a"
    assert [record.value for record in topics.values()] == ["a", "b", "c/1"]
    assert dict(topics.items()) == topics
    assert (len(topics), "/topics/b" in topics, "/other" in topics) == (3, True, False)
    assert topics.get("/topics/none") is None
    with pytest.raises(KeyError):
        topics["/other"]
    assert topics.children("/topics/c") == ["/topics/c/1"]
    assert topics.children() == danube_store.get_children("/topics")
    assert list(topics.copy("/topics/c")) == ["/topics/c/1"]
    assert "3 keys" in repr(topics)


def test_mirror_wait_returns_for_revision_written_inside_or_outside_prefix(danube_store, topics):
    topics.wait(danube_store.put("/topics/d", 1).revision)
    assert topics["/topics/d"].value == 1
    result = danube_store.put("/elsewhere", 1)
    topics.wait(result.revision)
    assert topics.revision >= result.revision, "no event came: a progress mark was requested"
    danube_store.delete("/topics/d")
    topics.wait(danube_store.revision())
    assert "/topics/d" not in topics
    with pytest.raises(errors.Timeout, match="revision 9999 was not reached within 50 ms"):
        topics.wait(9_999, timeout_ms=50)


def test_wait_for_future_revision_does_not_delay_other_waits(danube_store, topics, monkeypatch, threads):
    monkeypatch.setattr(async_mirror, "STATE_CHECK_INTERVAL_MS", LIMIT_MS)
    far_waiter = threads.submit(topics.wait, 9_999)
    until(lambda: topics._async_resource._revision_waiters, "the waiter for the future revision")
    topics.wait(danube_store.put("/elsewhere", 1).revision, timeout_ms=LIMIT_MS // 2)
    topics.close()
    with pytest.raises(errors.Rejected, match="closed"):
        far_waiter.result()


def test_on_change_callback_receives_changes_with_previous_records(danube_store):
    danube_store.put("/c/a", 1)
    reports = []
    with danube_store.mirror("/c/", on_change=reports.append) as mirror:
        assert [(event.key, event.value, event.previous) for event in reports[0]] == [("/c/a", 1, None)]
        danube_store.txn(when().then(Key("/c/a").put(2), Key("/c/b").put(3)))
        danube_store.delete_prefix("/c/")
        mirror.wait(danube_store.revision())
        until(lambda: len(reports) == 3, "all reports")
    assert [(event.key, event.value, event.previous and event.previous.value) for event in reports[1]] == [
        ("/c/a", 2, 1),
        ("/c/b", 3, None),
    ]
    assert {(event.kind, event.key) for event in reports[2]} == {(DELETE, "/c/a"), (DELETE, "/c/b")}


def run_coroutine(coroutine):
    """Run a coroutine without an event loop, and return its result."""
    try:
        while True:
            coroutine.send(None)
    except StopIteration as stop:
        return stop.value


class LockHeldError(Exception):
    """Another thread would wait for the lock here."""


class OneThreadLock:
    """A stub of the mirror's lock, which raises instead of blocking."""

    def __init__(self):
        self._held = False

    def run(self, function):
        if self._held:
            raise LockHeldError
        self._held = True
        try:
            return function()
        finally:
            self._held = False

    def try_run(self, function, timeout_ms):
        self.run(function)
        return True


def test_mirror_read_during_update_sees_complete_revision(monkeypatch):
    """Another thread may read after any line of an update, so a trace function reads after each line."""
    contents = MirrorContents("", 1 << 20)
    monkeypatch.setattr(contents, "lock", OneThreadLock())
    run_coroutine(contents.apply([_record(key, 2) for key in ("/a", "/b", "/old")], 2))
    mapping = MirrorMapping(contents)
    observed_revisions = []
    observed_lengths = set()

    def read_mirror(*_):
        records = [mapping.get(key) for key in ("/a", "/b", "/old", "/new")]
        observed_revisions.append(tuple(None if record is None else record.mod_revision for record in records))
        with suppress(LockHeldError):
            observed_lengths.add(len(mapping))
        return read_mirror

    changed_records = [*[_record(key, 3) for key in ("/a", "/b", "/new")], _tombstone("/old", 3)]
    previous_trace = sys.gettrace()
    sys.settrace(read_mirror)
    try:
        run_coroutine(contents.apply(changed_records, 3))
    finally:
        sys.settrace(previous_trace)
    assert list(dict.fromkeys(observed_revisions)) == [(2, 2, 2, None), (3, 3, None, 3)]
    assert observed_lengths == {3}


async def test_mirror_relists_after_compaction_and_reports_diff(danube_node, monkeypatch):
    """The watch is disconnected while the history is compacted."""
    reports = []
    with MetadataStore(danube_node.endpoint) as store:
        store.put("/m/gone", 1)
        store.put("/m/kept", 1)
        async with (
            AsyncMetadataStore(danube_node.endpoint) as async_store,
            async_store.mirror("/m/", on_change=reports.extend) as mirror,
        ):
            watch = mirror._watch
            await watch.changes(timeout_ms=1, up_to=mirror.revision)
            # The watch makes no progress while this code blocks the loop.
            store.put("/m/new", 1)
            store.delete("/m/gone")
            store.compact(store.revision())
            watch._stream.protocol.next_revision = 2
            watch._stream.protocol.on_disconnect(0.0)
            await mirror.wait(store.revision(), LIMIT_MS)
            assert list(mirror) == ["/m/kept", "/m/new"]
    assert [(event.kind, event.key) for event in reports] == [
        (PUT, "/m/gone"), (PUT, "/m/kept"), (DELETE, "/m/gone"), (PUT, "/m/new")
    ]  # fmt: skip


def test_mirror_over_max_bytes_fails_every_read(danube_store):
    danube_store.put("/m/a", "x" * 1_000)
    with (
        pytest.raises(errors.RequestTooLarge, match="'/m/' need more than 1000 bytes"),
        danube_store.mirror("/m/", max_bytes=1_000),
    ):
        pass
    notifications = []
    with danube_store.mirror("/m/", max_bytes=5_000) as mirror:
        mirror.add_listener(notifications.append)
        danube_store.put("/m/b", "x" * 5_000)
        until(lambda: notifications == [State.LOST], "the failure of the mirror")
        assert mirror.state is State.LOST
        for read in (
            lambda: mirror["/m/a"],
            lambda: mirror.get("/m/a"),
            lambda: len(mirror),
            lambda: list(mirror),
        ):
            with pytest.raises(errors.RequestTooLarge):
                read()
        with pytest.raises(errors.RequestTooLarge):
            mirror.wait(1)


def test_closed_mirror_rejects_reads_and_reopening(danube_store):
    danube_store.put("/m/a", 1)
    with danube_store.mirror("/m/") as mirror:
        pass
    with pytest.raises(errors.Rejected, match="closed"):
        mirror["/m/a"]
    assert mirror.state is State.LOST
    with pytest.raises(errors.Rejected, match="before: create a new"):
        mirror.open()


def test_closing_store_closes_its_mirrors(danube_node):
    store = MetadataStore(danube_node.endpoint)
    mirror = store.mirror("/m/").open()
    store.close()
    assert mirror.state is State.LOST
    mirror.close()
    with pytest.raises(errors.Rejected, match="closed"):
        store.mirror("/m/")


def test_error_in_first_on_change_is_raised_by_open(danube_store):
    danube_store.put("/m/a", 1)

    def fail(_):
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError), danube_store.mirror("/m/", on_change=fail):
        pass


def _record(key, revision):
    return Record(key, b"%d" % revision, revision, revision, 1, 0, 0, RAW)


def _tombstone(key, revision):
    return Record(key, None, 0, revision, 0, 0, 0, RAW)


@pytest.mark.slow
@examples(100, long=1_000)
@given(st.lists(st.tuples(st.booleans(), st.dictionaries(st.sampled_from("abcdef"), st.booleans(), min_size=1))))
def test_mirror_contents_match_dict_model(steps):
    """Compares the records, their order, their memory usage and the reported events."""
    contents = MirrorContents("", 1 << 20)
    mapping = MirrorMapping(contents)
    model = {}
    reported_records = {}
    for revision, (is_listing, changes) in enumerate(steps, 2):
        changed_records = []
        for key, is_put in changes.items():
            if is_put:
                model[key] = _record(key, revision)
                changed_records.append(model[key])
            elif model.pop(key, None) is not None:
                changed_records.append(_tombstone(key, revision))
        coroutine = (
            contents.replace(list(model.values()), revision)
            if is_listing
            else contents.apply(changed_records, revision)
        )
        for event in run_coroutine(coroutine):
            assert event.previous == reported_records.pop(event.key, None)
            if event.kind == PUT:
                reported_records[event.key] = event.record
        assert reported_records == model == mapping.copy()
        assert list(mapping) == sorted(model)
        assert contents.size_bytes == sum(record.memory_bytes for record in model.values())
        assert contents.revision == revision


def test_mirror_copy_accepts_highest_unicode_character_as_prefix(danube_store):
    danube_store.put("\U0010ffff", 1)
    with danube_store.mirror("") as mirror:
        assert list(mirror.copy("\U0010ffff")) == ["\U0010ffff"]
    assert danube_store.txn(when(Prefix("/nothing").is_empty()).then())


async def test_mirror_read_after_store_shutdown_raises_store_closed_error(danube_node):
    store = AsyncMetadataStore(danube_node.endpoint)
    mirror = await store.mirror("/").open()
    await store.revision()  # lets the mirror's task start
    store._pool.owner.closed = True
    mirror._watch_task.cancel()
    await asyncio.wait([mirror._watch_task])
    with pytest.raises(errors.Rejected, match="the store is closed"):
        mirror.copy()
    await store.aclose()


def test_mirror_accepts_bytes_prefix_and_key(danube_store):
    for key in ("/t/a", b"/t/\xff"):
        danube_store.put(key, 1)
    with danube_store.mirror(b"/t/") as mirror:
        assert list(mirror.copy(b"/t/\xff")) == [b"/t/\xff"]
        assert list(mirror.copy(b"/t/a")) == ["/t/a"]
        assert mirror[b"/t/a"] == mirror["/t/a"]
