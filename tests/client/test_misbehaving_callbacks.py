"""Slow or late listeners and `on_change` callbacks, and bugs in a store's background work."""

import asyncio
import select
import threading
import traceback
from functools import partial

import pytest
from real_node import until

from danube_raft import AsyncMetadataStore, Event, MetadataStore, Record, State, errors
from danube_raft.client.aio.lease import AsyncLease
from danube_raft.client.core.callback import CallbackTimer
from danube_raft.client.core.mirror_state import MirrorContents
from danube_raft.client.sync.background import BackgroundThread

TTL_MS = 600
LIMIT_S = 20


def block(seconds):
    """Keep the thread busy, as a callback does that waits for something else."""
    select.select([], [], [], seconds)


def test_the_error_of_a_lock_that_a_slow_on_change_has_lost_names_it(danube_store):
    """It suspected the network."""

    def slow_report(changes):
        if changes:
            block(TTL_MS / 1_000)

    lock = danube_store.lock("/l", ttl_ms=TTL_MS).open()
    with danube_store.mirror("/m/", on_change=slow_report):
        danube_store.put("/m/a", 1)
        until(lambda: lock.state is State.LOST, "the loss")
        for _ in ("while it runs", "and afterwards"):
            with pytest.raises(
                errors.LeaseNotFound,
                match=r"slow_report \(test_misbehaving_callbacks.py:\d+\) ran for 0\.\d+ s",
            ):
                lock.check()
            danube_store.connection().open().close()  # the background thread does this when it goes on


async def test_the_error_of_a_lease_names_a_slow_listener(danube_node):
    def slow_listener(seconds, _):
        block(seconds)

    with pytest.raises(errors.LeaseNotFound, match=r"slow_listener \(test_misbehaving_callbacks.py:\d+\) ran for"):
        async with AsyncMetadataStore(danube_node.endpoint) as store, store.lease(ttl_ms=TTL_MS):
            ended = await store.lease().open()
            ended.add_listener(partial(slow_listener, TTL_MS / 1_000))
            await store.lease_revoke(ended)
            ended._mark_lost("it has ended")
            await asyncio.Event().wait()


async def test_a_task_that_blocks_the_event_loop_is_not_taken_for_the_network(danube_node):
    with pytest.raises(errors.LeaseNotFound, match="a task blocked it, or the process was paused"):
        async with AsyncMetadataStore(danube_node.endpoint) as store, store.lease(ttl_ms=TTL_MS):
            block(TTL_MS / 1_000)
            await asyncio.Event().wait()


def test_if_no_node_renews_a_lease_the_error_tells_why(danube_node):
    with MetadataStore(danube_node.endpoint, timeout_ms=100) as store:
        lease = store.lease(ttl_ms=TTL_MS).open()
        danube_node.stop()
        until(lambda: lease.state is State.LOST, "the loss")
        with pytest.raises(errors.LeaseNotFound, match="no node confirmed a renewal") as caught:
            lease.check()
    assert isinstance(caught.value.__cause__, errors.DanubeRaftError)


def test_lost_lease_names_a_denied_renewal(danube_store, monkeypatch):
    async def deny(_lease):
        raise errors.PermissionDenied("no write permission on the keys of the lease")

    lease = danube_store.lease(ttl_ms=TTL_MS).open()
    monkeypatch.setattr("danube_raft.client.aio.lease.AsyncLease._renew", deny)
    until(lambda: lease.state is State.LOST, "the loss")
    with pytest.raises(errors.LeaseNotFound, match="rejected the renewal: no write permission"):
        lease.check()


def test_short_callbacks_are_not_blamed():
    callbacks = CallbackTimer()
    callbacks.run(list, ())
    assert callbacks.find_slowest(0.0) == ("", 0.0)


def broken(*_):
    """What a bug does."""
    raise ZeroDivisionError("the bug")


def test_a_bug_in_a_mirrors_task_is_its_error(danube_store, monkeypatch, caplog):
    """The mirror said that its task was cancelled."""
    danube_store.put("/m/a", 1)
    with danube_store.mirror("/m/") as mirror:
        monkeypatch.setattr(MirrorContents, "apply", broken)
        danube_store.put("/m/a", 2)
        until(lambda: mirror.state is State.LOST, "the end")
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
            assert "in broken" in "".join(traceback.format_tb(cause.__traceback__))
    assert "ZeroDivisionError" in caplog.text


def test_a_bug_in_what_renews_a_lease_is_its_error(danube_store, monkeypatch):
    monkeypatch.setattr(AsyncLease, "_renew", broken)
    with (
        pytest.raises(errors.LeaseNotFound, match="the bug") as caught,
        danube_store.lease(ttl_ms=TTL_MS) as lease,
    ):
        until(lambda: lease.state is State.LOST, "the loss")
    assert isinstance(caught.value.__cause__, ZeroDivisionError)


def test_a_listener_that_comes_late_gets_the_present_state(danube_store):
    """A lock can be lost before there is a listener, which would never have been called."""
    told = []
    lease = danube_store.lease(ttl_ms=2_000).open()
    lease.add_listener(told.append)
    danube_store.lease_revoke(lease)
    until(lambda: State.LOST in told, "the loss")
    assert State.CONNECTED not in told, "that is what a listener assumes"
    late = []
    lease.add_listener(late.append)
    until(lambda: late == [State.LOST], "the state")
    lease.close()
    assert (told.count(State.LOST), late) == (1, [State.LOST])


def test_a_listener_learns_at_once_that_no_node_can_be_reached():
    early = []
    late = []
    with MetadataStore("127.0.0.1:1", timeout_ms=100) as store:
        connection = store.connection()
        connection.add_listener(early.append)
        with connection:
            connection.add_listener(late.append)
            until(lambda: early and late, "both", 2)
    assert early == late == [State.SUSPENDED]


def test_a_lock_that_no_node_could_give_is_not_called_taken(danube_node):
    with MetadataStore(danube_node.endpoint, timeout_ms=100) as store:
        lock = store.lock("/l", wait_ms=300)
        lock._inner._send = unreachable
        with pytest.raises(errors.Timeout, match="could not determine within 300 ms whether /l is free: nothing there"):
            lock.open()


async def unreachable(*_, **_named):
    """What a store raises without a node."""
    raise errors.NoConnection("nothing there")


async def test_the_error_of_a_request_names_a_slow_callback(node, monkeypatch):
    """The event loop sends nothing and receives nothing meanwhile."""

    def slow_report(changes):
        if changes:
            block(0.3)

    with pytest.raises(errors.Timeout, match=r"; .*slow_report \(.*\) ran for 0\.3\d* s during the wait"):
        async with (
            AsyncMetadataStore(node.endpoint, timeout_ms=200) as store,
            store.mirror("/m/", on_change=slow_report) as mirror,
        ):
            # Otherwise the answer might be there by chance when the callback returns.
            monkeypatch.setattr(node, "_get", lambda *_: None)
            mirror._notify_on_change([Event("put", Record("/m/a", b"1", 2, 2, 1, 0, 0))])
            await store.get("/m/a")


def test_a_mirror_whose_first_report_fails_leaves_nothing_open(danube_store):
    background = BackgroundThread.get_or_start(danube_store)
    for _ in range(3):
        with pytest.raises(ZeroDivisionError):
            danube_store.mirror("/m/", on_change=broken).open()
    assert not background.store._pool._open_handles


def test_a_mirror_that_was_closed_before_it_was_opened_stays_closed(danube_store):
    mirror = danube_store.mirror("/m/")
    mirror.close()
    with pytest.raises(errors.Rejected, match="before: create a new"):
        mirror.open()


def test_a_wait_ends_in_time_though_a_callback_blocks_the_background_thread(danube_store):
    goes_on = threading.Event()

    def stuck_report(changes):
        if changes:
            goes_on.wait(LIMIT_S)

    with danube_store.mirror("/m/", on_change=stuck_report) as mirror:
        danube_store.put("/m/a", 1)
        until(lambda: "/m/a" in mirror, "the change")
        with pytest.raises(errors.Timeout, match=r"stuck_report \(.*\) ran for"):
            mirror.wait(99, timeout_ms=0)
        goes_on.set()


def test_a_listener_that_nobody_would_await_is_refused(danube_store):
    async def listener(_):
        """It would never run."""

    with danube_store.lease() as lease, pytest.raises(errors.InvalidArgument, match="a regular function"):
        lease.add_listener(listener)
