"""An exception from a signal handler may land anywhere in the synchronous client, and twice in a row.

Each test interrupts one operation at its calls and returns in turn, and keeps all tracebacks. The client has a single
request permit and two serials, so a lost permit or serial makes the next request fail.
"""

import gc
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest

from danube_raft import Key, MetadataStore, State, errors, when
from danube_raft.client.core import call, endpoints
from danube_raft.client.runtime import shield
from danube_raft.client.sync import pool
from danube_raft.client.sync.lease import Lock
from danube_raft.client.sync.permits import ClaimSemaphore
from danube_raft.wire import client as wire
from danube_raft.wire import limits
from tests.support.client.fake_node import TIMEOUT_S, reject_with
from tests.support.client.interrupts import Alarm, assert_no_leaks, every_interrupt
from tests.support.nodes.real_node import until

TIMEOUT_MS = 30_000
SAMPLE_STRIDE = 7
"""Without `--seeds`, a long operation is interrupted only at every seventh point."""


@pytest.fixture(params=[False, True], ids=["once", "twice"])
def twice(request):
    return request.param


@pytest.fixture
def interrupts(twice):
    return every_interrupt(twice)


@pytest.fixture
def sampled_interrupts(twice):
    """For long operations, which pass through much of the code that other tests interrupt at every point."""
    return every_interrupt(twice, stride=SAMPLE_STRIDE)


@pytest.fixture(autouse=True)
def scarce_permits(short_attempt_timeout, monkeypatch):
    monkeypatch.setattr(pool, "MAX_CHANNELS", 1)
    monkeypatch.setattr(limits, "SESSION_SERIAL_WINDOW", 2)
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", TIMEOUT_MS)
    monkeypatch.setattr(endpoints, "RETRY_BACKOFF_MIN_MS", 0)
    monkeypatch.setattr("danube_raft.client.core.pacing.MAX_TURN_DELAY_MS", 0)


@pytest.fixture
def client(node):
    with assert_no_leaks(), MetadataStore(node.endpoint, TIMEOUT_MS) as store:
        store.put("/check", 0)
        yield store
    check_serials(node)


@pytest.fixture
def real_client(danube_node):
    with MetadataStore(danube_node.endpoint, TIMEOUT_MS) as store:
        store.put("/check", 0)
        yield store


def check_serials(node):
    """A serial identifies one write, and was never below the low-water mark when it was sent."""
    writes = {}
    for request in node.requests_for("put"):
        assert 0 <= request[wire.SERIAL] - request[wire.LOW_WATER] < limits.SESSION_SERIAL_WINDOW
        identity = request[wire.CLIENT_ID], request[wire.SERIAL]
        assert writes.setdefault(identity, request[wire.ARGS :]) == request[wire.ARGS :]


def check_usable(store, interrupt):
    """The next requests succeed, and the client has lost no serial, channel or socket."""
    result = store.put("/check", interrupt.number)
    record = store.get("/check")
    assert (record.value, record.mod_revision) == (interrupt.number, result.revision), interrupt
    session = store._pool.session
    assert session.low_water == session._next_serial, interrupt
    assert len(store._pool._channels) == 1, interrupt


def count_sockets(store):
    return sum(not socket.closed for socket in list(store._pool.context._sockets))


REQUESTS = {
    "get": lambda store, _: store.get("/check"),
    "put": lambda store, number: store.put("/a", number),
    "range": lambda store, _: store.range("/", None),
    "put_many": lambda store, number: store.put_many({"/a": number, "/b": number, "/c": number}),
    "get_many": lambda store, _: list(store.get_many(["/a", "/b"])),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", REQUESTS)
def test_interrupted_request_leaks_nothing(client, twice, name):
    for interrupt in every_interrupt(twice, stride=1 if name in ("get", "put") else SAMPLE_STRIDE):
        interrupt.run(REQUESTS[name], client, interrupt.number)
        check_usable(client, interrupt)
        assert count_sockets(client) == 2, interrupt


@pytest.mark.parametrize("is_bulk", [False, True], ids=["txn", "txn_many"])
def test_interrupted_txn_is_applied_at_most_once(real_client, twice, is_bulk):
    for interrupt in every_interrupt(twice, stride=SAMPLE_STRIDE if is_bulk else 1):
        key = Key(f"/t/{interrupt.number}")
        txn = when(Key("/never").has(version=0)).then(key.put(1))
        interrupt.run(*((real_client.txn_many, [txn]) if is_bulk else (real_client.txn, txn)))
        check_usable(real_client, interrupt)
    assert {record.version for record in real_client.get_prefix("/t/")} == {1}


def test_interrupted_update_is_applied_at_most_once_and_blocks_no_later_one(real_client, sampled_interrupts):
    for interrupt in sampled_interrupts:
        key = f"/u/{interrupt.number}"
        interrupt.run(partial(real_client.update, default=0), key, lambda count: count + 1)
        assert real_client.update(key, lambda count: count + 1, default=0) in (1, 2), interrupt
        assert not real_client._update_queues, interrupt
        check_usable(real_client, interrupt)


@pytest.mark.slow
def test_interrupt_during_write_that_node_rejects_leaks_no_resources(node, client, sampled_interrupts):
    def put():
        with suppress(errors.LeaseNotFound):
            client.put("/a", 1, lease=9)

    original_handler = node._execute
    node._execute = lambda connection, request: (
        reject_with(errors.LeaseNotFound("gone")) if "/a" in request else original_handler(connection, request)
    )
    for interrupt in sampled_interrupts:
        interrupt.run(put)
        check_usable(client, interrupt)


@pytest.mark.slow
def test_interrupted_cluster_discovery_leaks_no_resources(node, sampled_interrupts):
    # The first endpoint is a host name, which a thread resolves.
    hostname_endpoint = node.endpoint.replace("127.0.0.1", "localhost")
    with assert_no_leaks(), ThreadPoolExecutor(1) as threads:
        for interrupt in sampled_interrupts:
            with MetadataStore([hostname_endpoint, node.endpoint], TIMEOUT_MS) as store:
                interrupt.run(store.put, "/a", 1)
                # A reentrant lock would admit the interrupted thread.
                threads.submit(check_usable, store, interrupt).result(TIMEOUT_MS / 1000)
                assert store._pool.session.cluster_id == node.cluster_id
                assert count_sockets(store) <= 4, interrupt


@pytest.mark.slow
@pytest.mark.usefixtures("disabled_hedging")
def test_interrupted_failover_leaks_nothing(node, other_node, sampled_interrupts):
    with assert_no_leaks(), MetadataStore([node.endpoint, other_node.endpoint], TIMEOUT_MS) as store:
        store.put("/check", 0)
        store._endpoints.leader_index = None
        node.close_port()
        for interrupt in sampled_interrupts:
            store._endpoints.preferred_index = 0
            store._endpoints.mark_up(0)
            interrupt.run(store.put, "/a", interrupt.number)
            check_usable(store, interrupt)
            assert count_sockets(store) == 2, interrupt
    node.open_port()
    check_serials(other_node)


@pytest.mark.slow
def test_interrupted_store_close_completes_in_background(node, twice):
    with assert_no_leaks():
        for interrupt in every_interrupt(twice, stride=3):
            store = MetadataStore(node.endpoint, TIMEOUT_MS)
            resources = [store.mirror("/").open(), store.watch("/"), store.leadership()]
            resources[1].changes(0)
            interrupt.run(store.close)
            # A `close` that has started completes in the background.
            if not store._pool.owner.closed:
                store.close()
            until(lambda store=store: store._pool.context.closed, f"the close after {interrupt}")


def test_interrupted_watch_delivers_each_event_once(real_client, interrupts):
    expected, received = [], []

    def read():
        nonlocal received
        for event in watch:
            received += [event]
            if event.key == "/w/b":
                break

    with real_client.watch("/w/") as watch:
        for interrupt in interrupts:
            outcome = real_client.txn(when().then(Key("/w/a").put(1), Key("/w/b").put(1)))
            expected += [("/w/a", outcome.revision), ("/w/b", outcome.revision)]
            interrupt.exclude_return_of(type(watch).__next__)
            interrupt.run(read)
            if len(received) < len(expected):
                assert watch.revision < outcome.revision, interrupt
                received += watch.changes(TIMEOUT_MS)
            assert [(event.key, event.revision) for event in received] == expected, interrupt
            assert count_sockets(real_client) == 2, interrupt


def test_mirror_keeps_updating_after_interrupted_reads(real_client, interrupts):
    def read():
        assert len(mirror) == len(mirror.copy("/check")) == 1
        with suppress(errors.Timeout):
            mirror.wait(mirror.revision + 1, 0)

    with real_client.mirror("/") as mirror:
        for interrupt in interrupts:
            interrupt.run(read)
            mirror.wait(real_client.put("/check", interrupt.number).revision, TIMEOUT_MS)
            assert mirror["/check"].value == interrupt.number


def use_watch(store):
    with store.watch("/check", from_revision=1) as watch:
        watch.changes(0)


def use_mirror(store):
    with store.mirror("/check") as mirror:
        mirror.wait(mirror.revision)
        assert len(mirror) == len(mirror.copy("/check"))


@pytest.mark.slow
@pytest.mark.parametrize("use", [use_watch, use_mirror])
def test_interrupted_with_block_closes_watch_or_mirror(client, twice, use):
    use(client)
    with assert_no_leaks():
        for interrupt in every_interrupt(twice, stride=3):
            interrupt.run(use, client)
            check_usable(client, interrupt)


@pytest.mark.slow
def test_interrupted_leadership_handle_leaks_nothing(client, interrupts):
    def use():
        nonlocal is_entered
        with client.leadership() as handle:
            is_entered = True
            handle.wait(0)

    with client.leadership() as handle:
        until(lambda: handle.is_leader, "the connection that the handles share")
    async_pool = client._pool.background._pool
    with assert_no_leaks():
        for interrupt in interrupts:
            is_entered = False
            interrupt.run(use)
            if not is_entered:
                # The handle may have started. Its traceback is then the only reference to it.
                for error in interrupt.raised:
                    traceback.clear_frames(error.__traceback__)
                    error.__traceback__ = None
        until(lambda: gc.collect() >= 0 and not async_pool._in_flight_count, "the end of all polls")


LOCKS = {
    "lease": lambda store: store.lease(600_000),
    "lock": lambda store: store.lock("/held", ttl_ms=600_000),
    "election": lambda store: store.election("/held").campaign("me", ttl_ms=600_000),
}


@pytest.mark.parametrize("name", LOCKS)
def test_interrupted_with_block_revokes_lease(real_client, twice, name):
    def hold():
        with LOCKS[name](real_client) as lease:
            granted_leases[:] = [lease]

    for interrupt in every_interrupt(twice, stride=1 if name == "lock" else SAMPLE_STRIDE):
        granted_leases = []
        interrupt.run(hold)
        until(lambda: not real_client.keys("/held/"), f"the release after {interrupt}")
        for lease in granted_leases:
            until(lambda lease=lease: lease.state is State.LOST, f"the revocation after {interrupt}")


@pytest.mark.slow
def test_interrupted_background_thread_start_leaks_nothing(node, interrupts):
    with assert_no_leaks():
        for interrupt in interrupts:
            with MetadataStore(node.endpoint, TIMEOUT_MS) as store:
                interrupt.run(store.connection)
                with store.mirror("/") as mirror:
                    assert mirror.state is State.CONNECTED


@pytest.fixture
def inline_finalizers(monkeypatch):
    """Run each `ThreadFinalizer` immediately, so that a test can check that it has closed nothing."""
    monkeypatch.setattr(shield, "prepare_cleanup", lambda function: lambda _: function())


def test_lock_stays_held_when_bound_exit_method_is_garbage_collected(real_client, inline_finalizers):
    lock = real_client.lock("/held")
    references = [lock.__exit__]
    lock.__enter__()
    references.clear()
    assert real_client.keys("/held/") == [lock.key]
    lock.__exit__(None, None, None)
    assert real_client.keys("/held/") == []


def test_lock_stays_held_when_another_thread_fails_to_enter_it(real_client, threads, inline_finalizers):
    has_looked_up, is_held = threading.Event(), threading.Event()

    class RacingLock(Lock):
        def __enter__(self):
            if threading.current_thread() is threading.main_thread():
                self.rival = threads.submit(self.hold)
                assert has_looked_up.wait(TIMEOUT_S)
            else:
                has_looked_up.set()
                assert is_held.wait(TIMEOUT_S)
            return super().__enter__()

        def hold(self):
            with pytest.raises(errors.Rejected, match="opened before"), self:
                pass

    with RacingLock(real_client, "/held", 600_000, None, None) as lock:
        is_held.set()
        lock.rival.result(TIMEOUT_S)
        assert real_client.keys("/held/") == [lock.key]


def test_interrupt_propagates_unchanged_when_no_thread_can_start(real_client):
    def interrupt_wait(_frame, event, function):
        if event == "c_call" and function.__qualname__ == "SimpleQueue.get":
            raise Alarm

    with real_client.lock("/held"):
        waiter = real_client.lock("/held")
        # The finalizers of earlier tests' clients need threads.
        gc.collect()
        # No thread can start with a stack that exceeds the address space.
        stack_size = threading.stack_size(1 << 60)
        try:
            sys.setprofile(interrupt_wait)
            with pytest.raises(Alarm):
                waiter.open()
        finally:
            sys.setprofile(None)
            threading.stack_size(stack_size)
        until(lambda: waiter._async_resource._closed, "the close of the interrupted lock")


def test_semaphore_checks_liveness_of_permit_holders_but_not_waiters():
    visits = []

    class ActiveClaim:
        is_active = property(lambda self: visits.append(self) or True)

    semaphore = ClaimSemaphore(4)
    semaphore.claims.update({ActiveClaim(): None for _ in range(1_000)})
    assert not semaphore.acquire(ActiveClaim(), 0)
    assert len(visits) == 4


def test_lock_stays_held_after_lookup_of_its_exit_method(real_client, inline_finalizers):
    with real_client.lock("/held") as lock:
        assert hasattr(lock, "__exit__")
        with pytest.raises(errors.Rejected, match="opened before"), lock:
            pass
        gc.collect()
        assert real_client.keys("/held/") == [lock.key]
        lock.check()


@pytest.fixture
def shared_client(node, monkeypatch):
    monkeypatch.setattr(pool, "SHARED_CHANNEL_CONCURRENCY_MIN", 1)
    monkeypatch.setattr(pool, "MAX_CHANNELS", 4)
    monkeypatch.setattr(limits, "SESSION_SERIAL_WINDOW", 4)
    with MetadataStore(node.endpoint, TIMEOUT_MS) as store:
        yield store
    check_serials(node)


@pytest.mark.slow
def test_shared_channel_survives_interrupts_of_any_thread(node, shared_client, interrupts, threads):
    """The interrupted thread is the I/O thread or a follower, depending on the other writers."""
    is_done = threading.Event()

    def write(name):
        acknowledged = uncertain = 0
        while not is_done.is_set():
            try:
                version = shared_client.put(name, acknowledged + uncertain).version
            except errors.Uncertain:
                uncertain += 1
            else:
                acknowledged += 1
                assert acknowledged <= version <= acknowledged + uncertain

    def interrupt_writes():
        for interrupt in interrupts:
            with suppress(errors.Uncertain):
                interrupt.run(shared_client.put, "/a", interrupt.number)

    writers = [threads.submit(write, f"/{number}") for number in range(5)]
    try:
        threads.submit(interrupt_writes).result(10 * TIMEOUT_S)
    finally:
        is_done.set()
    for writer in writers:
        writer.result(TIMEOUT_S)
    threads.submit(shared_client.put, "/check", 1).result(TIMEOUT_S)
    assert node.requests[-1][wire.SERIAL] == node.requests[-1][wire.LOW_WATER]
