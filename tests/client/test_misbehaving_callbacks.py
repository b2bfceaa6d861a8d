"""Slow or late listeners and `on_change` callbacks, and bugs in a store's background work."""

import asyncio
import logging
import queue
import random
import select
import threading
import traceback
from contextlib import closing, suppress
from functools import partial

import pytest

from danube_raft import AsyncMetadataStore, Event, MetadataStore, Record, State, errors
from danube_raft.client.aio.lease import AsyncLease
from danube_raft.client.aio.mirror import MAX_UNRETURNED_CALLS, REVISIONS_PER_LOOP_YIELD
from danube_raft.client.aio.subscriber import MAX_PENDING_CALLS
from danube_raft.client.core.callback import CallbackRunner
from danube_raft.client.core.mirror_state import MirrorContents
from danube_raft.client.sync.background import BackgroundThread
from tests.support.nodes.real_node import until

TTL_MS = 1_500
"""A renewal may be 700 ms late before the lease is lost."""
LIMIT_S = 20


def block_thread(seconds):
    """Block the thread, like a callback that waits for I/O."""
    select.select([], [], [], seconds)


@pytest.mark.parametrize("is_async", [False, True], ids=["plain", "async"])
def test_blocking_callback_costs_no_lock_and_stops_no_mirror(danube_store, is_async):
    is_blocked, unblock = threading.Event(), threading.Event()

    def block(changes):
        if changes:
            is_blocked.set()
            unblock.wait(LIMIT_S)

    async def block_loop(changes):
        block(changes)

    with (
        danube_store.lock("/l", ttl_ms=TTL_MS) as lock,
        danube_store.mirror("/m/", on_change=block_loop if is_async else block),
    ):
        danube_store.put("/m/a", 1)
        assert is_blocked.wait(LIMIT_S)
        with danube_store.mirror("/timer") as other_mirror:
            other_mirror.wait(danube_store.put_with_ttl("/timer", 1, TTL_MS).revision)
            until(lambda: "/timer" not in other_mirror, "the end of a whole TTL")
        lock.check()
        states = queue.SimpleQueue()
        with closing(danube_store.lock("/revoked").open()) as revoked:
            revoked.add_listener(states.put)
            danube_store.lease_revoke(revoked)
            assert states.get(timeout=LIMIT_S / 2) is State.LOST
        unblock.set()


@pytest.mark.parametrize("is_async", [False, True], ids=["plain", "async"])
def test_callback_can_lock_and_wait_for_mirrors(danube_store, is_async):
    results = queue.SimpleQueue()

    def copy(changes):
        if changes and changes[0].key == "/m/in":
            with danube_store.lock("/l") as lock, danube_store.watch("/m/out") as watch:
                mirror.wait(danube_store.put("/m/out", lock.token).revision)
                results.put(mirror["/m/out"].value == next(watch).value == lock.token)
            results.put(danube_store.keys("/l/"))

    async def copy_in_loop(changes):
        copy(changes)

    with danube_store.mirror("/m/", on_change=copy_in_loop if is_async else copy) as mirror:
        danube_store.put("/m/in", 1)
        assert [results.get(timeout=LIMIT_S) for _ in range(2)] == [True, []]


@pytest.mark.parametrize("awaited", ["lock", "watch"])
def test_closing_store_ends_the_wait_of_a_callback(danube_node, monkeypatch, threads, awaited):
    monkeypatch.setattr("danube_raft.client.aio.subscriber.CLOSE_TIMEOUT_MS", 50)
    has_started, has_ended = threading.Event(), threading.Event()

    def wait(changes):
        if changes:
            has_started.set()
            with suppress(errors.Rejected):
                store.lock("/l").open() if awaited == "lock" else store.watch("/quiet").changes()
            has_ended.set()

    with MetadataStore(danube_node.endpoint) as store:
        store.lock("/l").open()
        store.mirror("/m", on_change=wait).open()
        store.put("/m", 1)
        assert has_started.wait(LIMIT_S)
        threads.submit(store.close).result(LIMIT_S)
    assert has_ended.wait(LIMIT_S)


def test_mirror_stays_close_to_a_slow_plain_on_change(danube_store, monkeypatch):
    monkeypatch.setattr("danube_raft.client.aio.mirror.STATE_CHECK_INTERVAL_MS", 1_000 * LIMIT_S)
    leads = []

    def on_change(events):
        for event in events:
            danube_store.revision()
            leads.append(mirror["/m"].value - event.value)

    with danube_store.mirror("/m", on_change=on_change) as mirror:
        danube_store.put_many(("/m", value) for value in range(200))
        mirror.wait(danube_store.revision(), 1_000 * LIMIT_S)
        assert len(leads) == 200
        assert max(leads) <= MAX_UNRETURNED_CALLS


def test_callback_cannot_open_mirror_with_on_change(danube_store):
    with pytest.raises(errors.Rejected, match="open it in another thread"):
        danube_store.mirror("/m/", on_change=lambda _: danube_store.mirror("/n/", on_change=list).open()).open()


def test_close_waits_for_running_plain_on_change_but_drops_the_rest(danube_store, monkeypatch, threads):
    monkeypatch.setattr("danube_raft.client.aio.subscriber.CLOSE_TIMEOUT_MS", 50)
    values, unblock = [], threading.Event()

    def on_change(events):
        for event in events:
            unblock.wait(LIMIT_S)
            values.append(event.value)

    mirror = danube_store.mirror("/m", on_change=on_change).open()
    danube_store.put_many([("/m", 1), ("/m", 2)])
    until(lambda: len(mirror._async_resource._on_change.calls) == 2, "both changes")
    close_call = threads.submit(mirror.close)
    until(lambda: mirror._async_resource._on_change._is_discarding, "the timeout of the close")
    assert not close_call.done()
    unblock.set()
    close_call.result(LIMIT_S)
    assert values == [1]


async def test_lost_lease_error_names_slow_listener(danube_node):
    def slow_listener(seconds, _):
        block_thread(seconds)

    with pytest.raises(errors.LeaseNotFound, match=r"slow_listener \(test_misbehaving_callbacks.py:\d+\) ran for"):
        async with AsyncMetadataStore(danube_node.endpoint) as store, store.lease(ttl_ms=TTL_MS):
            revoked_lease = await store.lease().open()
            revoked_lease.add_listener(partial(slow_listener, TTL_MS / 1_000))
            await store.lease_revoke(revoked_lease)
            revoked_lease._mark_lost("it has ended")
            await asyncio.Event().wait()


async def test_lost_lease_error_names_blocked_event_loop(danube_node):
    with pytest.raises(errors.LeaseNotFound, match="a task blocked it, or the process was paused"):
        async with AsyncMetadataStore(danube_node.endpoint) as store, store.lease(ttl_ms=TTL_MS):
            block_thread(TTL_MS / 1_000)
            await asyncio.Event().wait()


def test_lost_lease_error_names_missing_renewals(danube_node):
    with MetadataStore(danube_node.endpoint) as store:
        # A pause of a fifth of the TTL would be reported as a stalled event loop.
        lease = store.lease(ttl_ms=2 * TTL_MS).open()
        lease._async_resource._store._timeout_ms = 100
        danube_node.stop()
        until(lambda: lease.state is State.LOST, "the loss")
        with pytest.raises(errors.LeaseNotFound, match="no node confirmed a renewal") as caught:
            lease.check()
    assert isinstance(caught.value.__cause__, errors.DanubeRaftError)


def test_lost_lease_error_names_denied_renewal(danube_store, monkeypatch):
    async def deny(_lease):
        raise errors.PermissionDenied("no write permission on the keys of the lease")

    lease = danube_store.lease(ttl_ms=TTL_MS).open()
    monkeypatch.setattr("danube_raft.client.aio.lease.AsyncLease._renew", deny)
    until(lambda: lease.state is State.LOST, "the loss")
    with pytest.raises(errors.LeaseNotFound, match="rejected the renewal: no write permission"):
        lease.check()


def test_fast_callback_is_not_reported_as_slow():
    callbacks = CallbackRunner()
    callbacks.invoke(list, ())
    assert callbacks.find_slowest(0.0) == ("", 0.0)


def raise_bug(*_):
    """Simulate a bug."""
    raise ZeroDivisionError("the bug")


def test_unexpected_error_in_mirror_task_is_raised_by_reads(danube_store, monkeypatch, caplog):
    """The error names the bug, not a cancellation of the task."""
    danube_store.put("/m/a", 1)
    with danube_store.mirror("/m/") as mirror:
        monkeypatch.setattr(MirrorContents, "apply", raise_bug)
        danube_store.put("/m/a", 2)
        until(lambda: mirror.state is State.LOST, "the failure of the mirror")
        reads = [
            lambda: mirror["/m/a"],
            lambda: len(mirror),
            lambda: mirror.wait(99),
        ]
        for read in reads:
            with pytest.raises(errors.Rejected, match=r"a bug: ZeroDivisionError\('the bug'\)") as caught:
                read()
            cause = caught.value.__cause__
            assert isinstance(cause, ZeroDivisionError)
            assert "in raise_bug" in "".join(traceback.format_tb(cause.__traceback__))
    assert "ZeroDivisionError" in caplog.text


def test_unexpected_renewal_error_is_cause_of_lost_lease_error(danube_store, monkeypatch):
    monkeypatch.setattr(AsyncLease, "_renew", raise_bug)
    with (
        pytest.raises(errors.LeaseNotFound, match="the bug") as caught,
        danube_store.lease(ttl_ms=TTL_MS) as lease,
    ):
        until(lambda: lease.state is State.LOST, "the loss")
    assert isinstance(caught.value.__cause__, ZeroDivisionError)


def test_listener_added_after_lease_loss_receives_lost_state(danube_store):
    """A lease can be lost before its listener is added."""
    states = []
    lease = danube_store.lease(ttl_ms=2_000).open()
    lease.add_listener(states.append)
    danube_store.lease_revoke(lease)
    until(lambda: State.LOST in states, "the loss")
    assert State.CONNECTED not in states, "a listener already assumes CONNECTED"
    late_states = []
    lease.add_listener(late_states.append)
    until(lambda: late_states == [State.LOST], "the state")
    lease.close()
    assert (states.count(State.LOST), late_states) == (1, [State.LOST])


def test_listener_receives_suspended_state_if_no_node_is_reachable():
    early_states = []
    late_states = []
    with MetadataStore("127.0.0.1:1", timeout_ms=100) as store:
        connection = store.connection()
        connection.add_listener(early_states.append)
        with connection:
            connection.add_listener(late_states.append)
            until(lambda: early_states and late_states, "both listeners")
    assert early_states == late_states == [State.SUSPENDED]


def test_lock_timeout_without_connection_says_lock_state_is_unknown(danube_node):
    with MetadataStore(danube_node.endpoint, timeout_ms=1_000) as store:
        lock = store.lock("/l", wait_ms=300)
        lock._async_resource._store._wait_for_lock = raise_no_connection
        with pytest.raises(errors.Timeout, match="could not determine within 300 ms whether /l is free: nothing there"):
            lock.open()


async def raise_no_connection(*_, **_kwargs):
    """Fail like a store without a reachable node."""
    raise errors.NoConnection("nothing there")


async def test_request_timeout_names_slow_callback(node, monkeypatch):
    """The event loop neither sends nor receives while the callback runs."""

    def slow_report(changes):
        if changes:
            block_thread(0.3)

    with pytest.raises(
        errors.Timeout, match=r"; .*slow_report \(.*\) ran for (0\.[3-9]|[1-9])[\d.]* s during the wait"
    ):
        async with (
            AsyncMetadataStore(node.endpoint) as store,
            store.mirror("/m/", on_change=slow_report) as mirror,
        ):
            # Otherwise the response might already be available when the callback returns.
            monkeypatch.setattr(node, "_get", lambda *_: None)
            mirror._notify_on_change([Event("put", Record("/m/a", b"1", 2, 2, 1, 0, 0))])
            store._timeout_ms = 200
            await store.get("/m/a")


def test_failed_first_on_change_leaves_no_open_watch(danube_store):
    background = BackgroundThread.get_or_start(danube_store._pool)
    for _ in range(3):
        with pytest.raises(ZeroDivisionError):
            danube_store.mirror("/m/", on_change=raise_bug).open()
    assert not background.store._pool._open_handles


def test_mirror_closed_before_open_stays_closed(danube_store):
    mirror = danube_store.mirror("/m/")
    mirror.close()
    with pytest.raises(errors.Rejected, match="before: create a new"):
        mirror.open()


def test_mirror_wait_times_out_despite_blocked_callback(danube_store):
    is_blocked, unblock = threading.Event(), threading.Event()

    def stuck_report(changes):
        if changes:
            is_blocked.set()
            unblock.wait(LIMIT_S)

    with danube_store.mirror("/m/", on_change=stuck_report) as mirror:
        danube_store.put("/m/a", 1)
        assert is_blocked.wait(LIMIT_S)
        assert "/m/a" in mirror
        with pytest.raises(errors.Timeout, match="revision 99 was not reached"):
            mirror.wait(99, timeout_ms=0)
        unblock.set()


def test_async_on_change_keeps_order_survives_errors_and_is_cancelled(danube_store, monkeypatch, caplog):
    monkeypatch.setattr("danube_raft.client.aio.subscriber.CLOSE_TIMEOUT_MS", 50)
    finished, generator = queue.SimpleQueue(), random.Random(1)

    async def on_change(events):
        for event in events:
            value = event.record.value
            for _ in range(generator.randrange(20)):
                await asyncio.to_thread(int)
            finished.put(value)
            if value == 29:
                try:
                    await asyncio.Event().wait()
                finally:
                    finished.put("cancelled")
            if generator.random() < 0.3:
                raise generator.choice([ValueError, asyncio.CancelledError])

    with danube_store.mirror("/ordered", on_change=on_change):
        danube_store.put_many(("/ordered", value) for value in range(35))
        assert [finished.get(timeout=20) for _ in range(30)] == list(range(30))
    assert finished.get(timeout=20) == "cancelled"
    assert finished.empty()
    assert "did not finish within 50 ms" in caplog.text


async def test_mirror_pauses_for_pending_async_calls_and_loses_no_change(danube_node):
    values, unblock = asyncio.Queue(), asyncio.Event()
    # A call counts as pending only two iterations of the loop later.
    change_count = MAX_PENDING_CALLS + 4 * REVISIONS_PER_LOOP_YIELD

    async def on_change(events):
        for event in events:
            await unblock.wait()
            values.put_nowait(event.record.value)

    async with (
        asyncio.timeout(LIMIT_S),
        AsyncMetadataStore(danube_node.endpoint) as store,
        store.mirror("/paused", on_change=on_change) as mirror,
    ):
        await store.put_many(("/paused", value) for value in range(MAX_PENDING_CALLS))
        await mirror.wait((await store.get("/paused")).mod_revision, 1_000 * LIMIT_S)
        await store.put_many(("/paused", value) for value in range(MAX_PENDING_CALLS, change_count))
        with pytest.raises(errors.Timeout):
            await mirror.wait(await store.revision(), 200)
        states = asyncio.Queue()
        mirror.add_listener(states.put_nowait)
        assert await states.get() is mirror.state is State.SUSPENDED
        unblock.set()
        assert [await values.get() for _ in range(change_count)] == list(range(change_count))
        assert await states.get() is State.CONNECTED


def test_sync_callbacks_and_log_handlers_see_no_running_loop(danube_store):
    """Django rejects a query wherever a loop runs, and `asyncio.run` fails there too."""
    calls = []

    async def record(name):
        calls.append(name)

    def on_change(events):
        asyncio.run(record("change" if events else "listing"))
        if events:
            raise_bug()

    handler = logging.Handler()
    handler.emit = lambda _: asyncio.run(record("log"))
    logging.getLogger("asyncio").addHandler(handler)
    try:
        with danube_store.mirror("/m/", on_change=on_change):
            danube_store.put("/m/a", 1)
            until(lambda: len(calls) == 3, "the change and its error")
    finally:
        logging.getLogger("asyncio").removeHandler(handler)
    lease = danube_store.lease()
    lease.add_listener(lambda state: asyncio.run(record(state)))
    lease.open()
    danube_store._pool.background._loop.call_soon_threadsafe(lease._async_resource._mark_lost, "it has ended")
    until(lambda: len(calls) == 4, "the listener")
    assert calls == ["listing", "change", "log", State.LOST]
