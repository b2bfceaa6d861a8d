"""Mirrors against real nodes: they hold whole revisions in memory, and are current and complete or report that they
have stopped.
"""

import asyncio
import sys
from contextlib import suppress

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from real_node import until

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

LIMIT_MS = 20_000


@pytest.fixture
def topics(danube_store):
    """A mirror of three topics."""
    for name in ("b", "a", "c/1"):
        danube_store.put(f"/topics/{name}", name)
    danube_store.put("/other", 1)
    with danube_store.mirror("/topics/") as topics:
        yield topics


def test_a_mirror_is_a_mapping_in_key_order(danube_store, topics):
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


def test_a_program_waits_for_its_own_write_wherever_it_was(danube_store, topics):
    topics.wait(danube_store.put("/topics/d", 1).revision)
    assert topics["/topics/d"].value == 1
    written = danube_store.put("/elsewhere", 1)
    topics.wait(written.revision)
    assert topics.revision >= written.revision, "no event came: a progress mark was requested"
    danube_store.delete("/topics/d")
    topics.wait(danube_store.revision())
    assert "/topics/d" not in topics
    with pytest.raises(errors.Timeout, match="revision 9999 was not reached within 50 ms"):
        topics.wait(9_999, timeout_ms=50)


def test_a_wait_for_the_far_future_delays_no_other(danube_store, topics, monkeypatch, threads):
    monkeypatch.setattr(async_mirror, "STATE_CHECK_INTERVAL_MS", LIMIT_MS)
    patient = threads.submit(topics.wait, 9_999)
    until(lambda: topics._inner._revision_waiters, "the patient one")
    topics.wait(danube_store.put("/elsewhere", 1).revision, timeout_ms=2_000)
    topics.close()
    with pytest.raises(errors.Rejected, match="closed"):
        patient.result()


def test_changes_are_reported_by_revision_with_what_they_replace(danube_store):
    danube_store.put("/c/a", 1)
    seen = []
    with danube_store.mirror("/c/", on_change=seen.append) as mirror:
        assert [(e.key, e.value, e.previous) for e in seen[0]] == [("/c/a", 1, None)]
        danube_store.txn(when().then(Key("/c/a").put(2), Key("/c/b").put(3)))
        danube_store.delete_prefix("/c/")
        mirror.wait(danube_store.revision())
        until(lambda: len(seen) == 3, "all reports")
    assert [(e.key, e.value, e.previous and e.previous.value) for e in seen[1]] == [
        ("/c/a", 2, 1),
        ("/c/b", 3, None),
    ]
    assert {(e.kind, e.key) for e in seen[2]} == {(DELETE, "/c/a"), (DELETE, "/c/b")}


def finished(work):
    """What it returns, when nobody else wants a turn."""
    try:
        while True:
            work.send(None)
    except StopIteration as end:
        return end.value


class HeldError(Exception):
    """Another thread would wait for the lock here."""


class OneThreadLock:
    """In place of the lock of the contents."""

    def __init__(self):
        self._held = False

    def run(self, function):
        if self._held:
            raise HeldError
        self._held = True
        try:
            return function()
        finally:
            self._held = False

    def try_run(self, function, timeout_ms):
        self.run(function)
        return True


def test_whoever_reads_in_the_middle_of_a_change_sees_a_whole_revision(monkeypatch):
    """Another thread may read after any line of a change.

    So this one does, after each: a trace function is called there.
    """
    contents = MirrorContents("", 1 << 20)
    monkeypatch.setattr(contents, "lock", OneThreadLock())
    finished(contents.apply([_record(key, 2) for key in ("/a", "/b", "/old")], 2))
    mirrored = MirrorMapping(contents)
    found = []
    counted = set()

    def look(*_):
        records = [mirrored.get(key) for key in ("/a", "/b", "/old", "/new")]
        found.append(tuple(None if record is None else record.mod_revision for record in records))
        with suppress(HeldError):
            counted.add(len(mirrored))
        return look

    changed = [*[_record(key, 3) for key in ("/a", "/b", "/new")], _deleted("/old", 3)]
    before = sys.gettrace()
    sys.settrace(look)
    try:
        finished(contents.apply(changed, 3))
    finally:
        sys.settrace(before)
    assert list(dict.fromkeys(found)) == [(2, 2, 2, None), (3, 3, None, 3)]
    assert counted == {3}


async def test_a_mirror_lists_again_after_a_compaction_and_reports_only_what_is_different(danube_node, monkeypatch):
    """The watch is cut, and the history goes on without it."""
    seen = []
    with MetadataStore(danube_node.endpoint) as store:
        store.put("/m/gone", 1)
        store.put("/m/kept", 1)
        async with (
            AsyncMetadataStore(danube_node.endpoint) as own,
            own.mirror("/m/", on_change=seen.extend) as m,
        ):
            watch = m._watch
            await watch.changes(timeout_ms=1, up_to=m.revision)
            # Nobody drives the watch while the loop is blocked here.
            store.put("/m/new", 1)
            store.delete("/m/gone")
            store.compact(store.revision())
            watch._connection._protocol.next_revision = 2
            watch._connection._protocol.on_disconnect(0.0)
            await m.wait(store.revision(), LIMIT_MS)
            assert list(m) == ["/m/kept", "/m/new"]
    assert [(e.kind, e.key) for e in seen] == [
        (PUT, "/m/gone"), (PUT, "/m/kept"), (DELETE, "/m/gone"), (PUT, "/m/new")
    ]  # fmt: skip


def test_a_mirror_that_would_need_too_much_memory_ends_and_leaves_nothing_out(danube_store):
    danube_store.put("/m/a", "x" * 1_000)
    with (
        pytest.raises(errors.RequestTooLarge, match="'/m/' need more than 1000 bytes"),
        danube_store.mirror("/m/", max_bytes=1_000),
    ):
        pass
    told = []
    with danube_store.mirror("/m/", max_bytes=5_000) as mirror:
        mirror.add_listener(told.append)
        danube_store.put("/m/b", "x" * 5_000)
        until(lambda: told == [State.LOST], "the end of the mirror")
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


def test_a_closed_mirror_does_not_pretend_to_be_empty(danube_store):
    danube_store.put("/m/a", 1)
    with danube_store.mirror("/m/") as mirror:
        pass
    with pytest.raises(errors.Rejected, match="closed"):
        mirror["/m/a"]
    assert mirror.state is State.LOST
    with pytest.raises(errors.Rejected, match="before: create a new"):
        mirror.open()


def test_a_store_that_is_closed_ends_its_mirrors(danube_node):
    store = MetadataStore(danube_node.endpoint)
    mirror = store.mirror("/m/").open()
    store.close()
    assert mirror.state is State.LOST
    mirror.close()
    with pytest.raises(errors.Rejected, match="closed"):
        store.mirror("/m/")


def test_an_error_of_the_first_report_is_for_whoever_opens_the_mirror(danube_store):
    danube_store.put("/m/a", 1)

    def fail(_):
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError), danube_store.mirror("/m/", on_change=fail):
        pass


def test_a_listener_that_would_wait_for_its_own_thread_is_told_so(danube_store):
    told = []

    def wait(_):
        try:
            danube_store.lease().open()
        except errors.Rejected as error:
            told.append(error)

    danube_store.put("/m/a", 1)
    with danube_store.mirror("/m/", on_change=wait):
        assert "make it from another thread" in str(told[0])


def _record(key, revision):
    return Record(key, b"%d" % revision, revision, revision, 1, 0, 0, RAW)


def _deleted(key, revision):
    return Record(key, None, 0, revision, 0, 0, 0, RAW)


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(st.tuples(st.booleans(), st.dictionaries(st.sampled_from("abcdef"), st.booleans(), min_size=1))))
def test_contents_follow_any_changes_and_listings(steps):
    """Compared with a plain dictionary: what is there, in which order, how much memory it takes, and what was reported."""
    contents = MirrorContents("", 1 << 20)
    mirrored = MirrorMapping(contents)
    model = {}
    told = {}
    for revision, (lists, changes) in enumerate(steps, 2):
        changed = []
        for key, puts in changes.items():
            if puts:
                model[key] = _record(key, revision)
                changed.append(model[key])
            elif model.pop(key, None) is not None:
                changed.append(_deleted(key, revision))
        work = contents.replace(list(model.values()), revision) if lists else contents.apply(changed, revision)
        for event in finished(work):
            assert event.previous == told.pop(event.key, None)
            if event.kind == PUT:
                told[event.key] = event.record
        assert told == model == mirrored.copy()
        assert list(mirrored) == sorted(model)
        assert contents.size_bytes == sum(record.memory_bytes for record in model.values())
        assert contents.revision == revision


def test_a_prefix_without_an_end_is_listed_too(danube_store):
    danube_store.put("\U0010ffff", 1)
    with danube_store.mirror("") as everything:
        assert list(everything.copy("\U0010ffff")) == ["\U0010ffff"]
    assert danube_store.txn(when(Prefix("/nothing").is_empty()).then())


async def test_a_mirror_whose_task_is_cancelled_with_its_store_names_the_store(danube_node):
    store = AsyncMetadataStore(danube_node.endpoint)
    mirror = await store.mirror("/").open()
    await store.revision()  # meanwhile the task begins
    store._pool.owner.closed = True
    mirror._task.cancel()
    await asyncio.wait([mirror._task])
    with pytest.raises(errors.Rejected, match="the store is closed"):
        mirror.copy()
    await store.aclose()


def test_a_mirror_takes_bytes_as_a_prefix_and_as_a_key(danube_store):
    for key in ("/t/a", b"/t/\xff"):
        danube_store.put(key, 1)
    with danube_store.mirror(b"/t/") as mirror:
        assert list(mirror.copy(b"/t/\xff")) == [b"/t/\xff"]
        assert list(mirror.copy(b"/t/a")) == ["/t/a"]
        assert mirror[b"/t/a"] is mirror["/t/a"]
