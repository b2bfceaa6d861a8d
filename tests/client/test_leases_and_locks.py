"""Self-renewing leases, locks and elections: the owner detects a loss before any other client can, and an owner that
cannot detect it does no harm.
"""

import asyncio
import os
import select
import signal
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import pytest

from danube_raft import AsyncMetadataStore, Key, MetadataStore, State, errors, when
from danube_raft.client.aio import lease as async_lease
from danube_raft.client.aio import pool as async_pool
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.link import ForkGuard
from tests.support.nodes.real_node import RealNode, run_command, until

LIMIT_S = 20.0


def test_lease_is_renewed_and_revoked_on_block_exit(danube_store):
    assert danube_store.lease().left_ms == 0
    with danube_store.lease(ttl_ms=1_500) as lease:
        danube_store.put("/brokers/b1", "up", lease=lease)
        danube_store.txn(when(Key("/brokers/b1").has(lease=lease.id)).then(Key("/brokers/b1/port").put(1, lease=lease)))
        started_at = time.monotonic()
        until(lambda: time.monotonic() > started_at + 3.1, "more than twice the TTL")
        assert danube_store.keys("/brokers/") == ["/brokers/b1", "/brokers/b1/port"]
        assert 0 < lease.left_ms <= 1_500 == lease.ttl_ms
        lease.check()
        assert danube_store.lease_time_to_live(lease).keys == 2
    assert danube_store.keys("/brokers/") == []
    assert lease.state is State.LOST


async def test_closing_lock_leaks_no_asyncio_task(danube_node):
    """This also holds if the store is already closed, because the application may exit right afterwards."""
    tasks_before = asyncio.all_tasks()
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        lock = await store.lock("/locks/a").open()
    await lock.aclose()
    assert asyncio.all_tasks() == tasks_before


def test_lease_reports_suspended_and_lost_before_expiry(danube_node, monkeypatch):
    """The client's clock triggers both states before the nodes can expire the lease."""
    with MetadataStore(danube_node.endpoint, timeout_ms=1_000) as store:
        notifications = []
        with (
            pytest.raises(errors.LeaseNotFound, match=r"it was not renewed for 2 s"),
            store.lease(ttl_ms=3_000) as lease,
        ):
            lease.add_listener(lambda state: notifications.append((state, lease.left_ms)))
            danube_node.stop()
            until(lambda: len(notifications) == 2, "two reports")
            with pytest.raises(errors.LeaseNotFound):
                lease.check()
    assert [state for state, _ in notifications] == [State.SUSPENDED, State.LOST]
    assert 3_000 * 0.4 < notifications[0][1] <= 3_000 * 0.6, "a little more than half of the time is left"
    assert 0 < notifications[1][1] <= 1_000, "a third is left to stop everything"


class SlowStore:
    """A stub of a store whose lease renewals are slow."""

    def __init__(self):
        self._pool = SimpleNamespace(owner=ForkGuard(), check_loop=lambda: None, revoke_tasks={})
        self._timeout_ms, self._endpoints = 5_000, Endpoints.parse("a:1")
        self.renewed = asyncio.Event()

    async def _call(self, _grant):
        return SimpleNamespace(result=(7,), cluster_id=9)

    async def _send(self, request, cluster_id, timeout_ms=None):
        assert cluster_id == 9
        if request.op != "lease_keep_alive":
            return 0
        assert timeout_ms == 2_000, "a later response would be useless"
        await asyncio.wait([asyncio.create_task(asyncio.to_thread(select.select, [], [], [], 0.3))])
        self.renewed.set()
        return (3_000,)


async def test_lease_ttl_counts_from_sending_of_renewal():
    """The nodes may count from that moment, so counting from the response would overestimate the remaining time."""
    store = SlowStore()
    async with async_lease.AsyncLease(store, 3_000) as lease:
        await store.renewed.wait()
        await asyncio.wait([asyncio.create_task(asyncio.to_thread(int))])
        assert lease.left_ms <= 2_700


async def test_renewal_does_not_wait_for_its_predecessor():
    store, sent_ops = SlowStore(), []

    async def send(request, **_):
        sent_ops.append(request.op)
        if len(sent_ops) > 2:
            store.renewed.set()
        await store.renewed.wait()
        return 0

    store._send = send
    async with async_lease.AsyncLease(store, 3_000):
        await store.renewed.wait()
    assert sent_ops[:3] == ["lease_keep_alive", "lease_confirm", "lease_keep_alive"]


def test_revoked_lease_becomes_lost(danube_store):
    with (
        pytest.raises(errors.LeaseNotFound, match="it expired or was revoked"),
        danube_store.lease(ttl_ms=3_000) as lease,
    ):
        danube_store.lease_revoke(lease)
        until(lambda: lease.state is State.LOST, "the loss of the lease")


def test_lock_is_exclusive_and_fencing_tokens_increase(danube_store, threads):
    """Twenty threads share a store, and increment a key with a non-atomic read and write."""
    tokens = []

    def increment(_):
        with danube_store.lock("/locks/count") as lock:
            tokens.append(lock.token)
            record = danube_store.get("/count")
            danube_store.put("/count", 1 if record is None else record.value + 1)

    list(threads.map(increment, range(20), timeout=LIMIT_S))
    assert danube_store.get("/count").value == 20
    assert tokens == sorted(tokens)
    assert danube_store.keys("/locks/") == []


def test_lock_timeout_leaves_no_queue_entry(danube_store):
    with danube_store.lock("/locks/a") as held_lock:
        for wait_ms in (0, 100):
            with (
                pytest.raises(errors.Timeout, match=f"/locks/a was not free within {wait_ms} ms"),
                danube_store.lock("/locks/a", wait_ms=wait_ms),
            ):
                pass
        assert danube_store.keys("/locks/a/") == [held_lock.key]


def test_lock_timeout_names_blocking_key(danube_store, monkeypatch):
    monkeypatch.setattr(async_lease, "HOLDER_LOOKUP_TIMEOUT_MS", 20_000)
    with (
        danube_store.lock("/orders/nested"),
        danube_store.lock("/orders") as held_lock,
        pytest.raises(errors.Timeout, match=f"within 0 ms: it is held by the key {held_lock.key}$"),
    ):
        danube_store.lock("/orders", wait_ms=0).open()


@pytest.mark.parametrize("kind", ["permanent", "ttl", "leased"])
def test_ordinary_key_under_lock_name_is_an_error_that_leaves_no_waiter(danube_store, kind):
    with danube_store.lease() as lease:
        if kind == "ttl":
            danube_store.put_with_ttl("/orders/1001", "paid", 600_000)
        else:
            danube_store.put("/orders/1001", "paid", lease=lease if kind == "leased" else 0)
        election = danube_store.election("/orders")
        requests = [
            election.leader,
            election.campaign("b1").open,
            danube_store.lock("/orders").open,
            danube_store.lock("/orders", wait_ms=0).open,
            lambda: danube_store.try_lock("/orders", lease, wait_ms=60_000),
        ]
        for request in requests:
            with pytest.raises(errors.InvalidArgument, match="/orders/1001 is an ordinary key"):
                request()
            assert danube_store.keys("/orders/") == ["/orders/1001"]


def test_ordinary_key_behind_the_holder_fails_only_later_waiters(danube_store):
    election = danube_store.election("/orders")
    with election.campaign("b1") as leader:
        danube_store.put("/orders/1001", "paid")
        with pytest.raises(errors.InvalidArgument, match="/orders/1001 is an ordinary key"):
            election.campaign("b2").open()
        assert election.leader().value == "b1"
        leader.check()


@pytest.mark.slow
def test_lock_on_full_prefix_names_an_ordinary_key(danube_store):
    danube_store.put_many((f"/orders/{number}", "paid") for number in range(2_500))
    with pytest.raises(errors.InvalidArgument, match=r"/orders/\d+ is an ordinary key"):
        danube_store.lock("/orders").open()


@pytest.mark.parametrize("segment", ["{:x}", "10000000000abc", "10000000000123"], ids=["own", "resumed", "digits"])
def test_waiter_of_etcd_client_is_no_ordinary_key(danube_store, segment):
    with danube_store.lease() as lease:
        danube_store.put(f"/jobs/{segment.format(lease.id)}", "b1", lease=lease)
        assert danube_store.election("/jobs").leader().value == "b1"
        with pytest.raises(errors.Timeout, match="it is held by the key"):
            danube_store.lock("/jobs", wait_ms=0).open()


def test_lock_times_out_if_its_holder_cannot_be_read(danube_store, monkeypatch):
    lock_list = async_lease.lock_list
    monkeypatch.setattr(async_lease, "lock_list", lambda *args: lock_list(*args)._replace(op="unknown"))
    with danube_store.lock("/locks/a"), pytest.raises(errors.Timeout, match=r"was not free within 0 ms$"):
        danube_store.lock("/locks/a", wait_ms=0).open()


def test_election_reports_current_leader(danube_store):
    election = danube_store.election("/leader/broker")
    assert election.leader() is None
    with election.campaign("b1") as leader_lock:
        leader = election.leader()
        assert (leader.value, leader.key, leader.create_revision) == ("b1", leader_lock.key, leader_lock.token)
        with pytest.raises(errors.Timeout), election.campaign("b2", wait_ms=50):
            pass
    assert election.leader() is None


def test_unacquired_lock_raises_from_fence_and_check_methods(danube_store, threads):
    """A fence with token 0 would hold for a missing key, so a fenced transaction would succeed."""
    notifications = []
    waiter = danube_store.lock("/locks/a")
    waiter.add_listener(notifications.append)
    with pytest.raises(errors.LeaseNotFound, match="not held yet"):
        assert waiter.fence
    with danube_store.lock("/locks/a"):
        acquisition = threads.submit(waiter.open)
        until(lambda: len(danube_store.keys("/locks/a/")) == 2, "the waiter's queue entry")
        assert waiter.state is State.SUSPENDED
        for access in (waiter.check, lambda: waiter.fence):
            with pytest.raises(errors.LeaseNotFound, match="/locks/a is not held yet"):
                access()
    acquisition.result(LIMIT_S)
    waiter.check()
    assert danube_store.txn(when(waiter.fence))
    assert (waiter.state, notifications) == (State.CONNECTED, [])
    waiter.close()


async def test_lock_is_lost_if_its_key_is_recreated(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        with pytest.raises(errors.LeaseNotFound, match="its key was deleted or modified"):
            async with store.lock("/locks/plan") as lock:
                # This blocks the event loop, so the lock has not started to watch its key.
                with MetadataStore(danube_node.endpoint) as other_store:
                    other_store.delete(lock.key)
                    other_store.put(lock.key, "theirs", lease=lock.id)
                await asyncio.Event().wait()


@pytest.mark.parametrize("loss", ["delete", "no lease", "other lease", "revoke"])
async def test_leader_keeps_lock_after_new_values_until_real_loss(danube_node, monkeypatch, loss):
    examined_versions = asyncio.Queue()
    is_own_record = async_lease.AsyncLock._is_own_record

    def examine(lock, record):
        examined_versions.put_nowait(record.version)
        return is_own_record(lock, record)

    monkeypatch.setattr(async_lease.AsyncLock, "_is_own_record", examine)
    async with AsyncMetadataStore(danube_node.endpoint) as store, store.lease() as other_lease:
        election = store.election("/leader")
        # With this TTL, only the watch can report the loss in time.
        leader = await election.campaign("starting", ttl_ms=600_000).open()
        assert await examined_versions.get() == 1
        assert await store.txn(when(leader.fence).then(Key(leader.key).put("ready", keep_lease=True)))
        await store.put(leader.key, "serving", lease=leader)
        assert [await examined_versions.get() for _ in range(2)] == [2, 3]
        assert (leader.state, (await election.leader()).value) == (State.CONNECTED, "serving")

        states = asyncio.Queue()
        leader.add_listener(states.put_nowait)
        if loss == "delete":
            await store.delete(leader.key)
        elif loss == "revoke":
            await store.lease_revoke(leader)
        else:
            await store.put(leader.key, "theirs", lease=other_lease if loss == "other lease" else 0, keep_lease=False)
        assert await asyncio.wait_for(states.get(), LIMIT_S) is State.LOST
        await leader.aclose()


async def test_losing_lock_cancels_async_with_body_and_fails_fenced_writes(danube_node):
    cleanups = []
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        with pytest.raises(errors.LeaseNotFound, match="its key was deleted or modified"):
            async with store.lock("/locks/plan") as lock:
                fenced_txn = when(lock.fence).then(Key("/plan").put("mine"))
                assert await store.txn(fenced_txn)
                try:
                    await store.delete(lock.key)
                    await asyncio.Event().wait()
                finally:
                    cleanups.append("cleaned up")
        assert not await store.txn(fenced_txn)
    assert cleanups == ["cleaned up"]


async def test_cancelled_lock_waiter_leaves_queue(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint) as store, store.lock("/locks/a") as held_lock:
        waiter = asyncio.create_task(store.lock("/locks/a").open())
        while len(await store.keys("/locks/a/")) < 2:
            pass
        waiter.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiter
        assert await store.keys("/locks/a/") == [held_lock.key]


async def test_closing_held_lock_cancels_its_async_with_body(danube_node):
    async def hold(lock):
        async with lock:
            await asyncio.Event().wait()

    async with AsyncMetadataStore(danube_node.endpoint) as store:
        lock = store.lock("/locks/a")
        owner = asyncio.create_task(hold(lock))
        while lock.state is not State.CONNECTED or not lock.token:
            await store.revision()
        await lock.aclose()
        with pytest.raises(errors.LeaseNotFound, match="lost /locks/a: it was closed"):
            await owner


async def test_waiting_lock_requests_do_not_count_toward_read_limit(danube_node, monkeypatch):
    """Otherwise an application that waits for a thousand locks could not renew the locks that it holds."""
    monkeypatch.setattr(async_pool, "MAX_OTHER_REQUESTS", 1)
    async with AsyncMetadataStore(danube_node.endpoint) as store, store.lock("/locks/a"):
        waiter = asyncio.create_task(store.lock("/locks/a").open())
        while len(await store.keys("/locks/a/")) < 2:
            pass
        waiter.cancel()
        await asyncio.wait([waiter])


def test_closing_store_rejects_lock_waiters(danube_store, danube_node, threads):
    """The waiters fail immediately, and their queue entries are removed."""
    with danube_store.lock("/locks/a") as held_lock:
        with MetadataStore(danube_node.endpoint) as store:
            waiter = threads.submit(store.lock("/locks/a").open)
            until(lambda: len(danube_store.keys("/locks/a/")) == 2, "the waiter's queue entry")
        with pytest.raises(errors.Rejected, match="/locks/a was closed before it was acquired"):
            waiter.result(LIMIT_S)
        assert danube_store.keys("/locks/a/") == [held_lock.key]


def test_sys_exit_in_listener_does_not_release_other_locks(danube_store):
    """SystemExit must not stop the background thread, which renews all locks."""
    was_notified = threading.Event()

    def exit_in_listener(state):
        if state is State.LOST:  # a slow renewal is reported first, as SUSPENDED
            was_notified.set()
        sys.exit(1)

    with danube_store.lock("/locks/a") as other_lock:
        with pytest.raises(errors.LeaseNotFound), danube_store.lease(ttl_ms=3_000) as lease:
            lease.add_listener(exit_in_listener)
            danube_store.lease_revoke(lease)
            assert was_notified.wait(LIMIT_S)
        with danube_store.lock("/locks/b"):
            other_lock.check()


ATEXIT_SCRIPT = """
import atexit, sys
from danube_raft import MetadataStore

store = MetadataStore(sys.argv[1])
atexit.register(store.close)
atexit.register(store.lock("/locks/a").open().close)
"""


@pytest.mark.process
def test_store_and_lock_close_in_atexit_handler(danube_node):
    """Executors are unavailable in an `atexit` handler."""
    process = run_command(sys.executable, "-W", "error", "-c", ATEXIT_SCRIPT, danube_node.endpoint)
    assert (process.stderr, process.returncode) == ("", 0)


async def test_lease_and_lock_blocks_propagate_exception_and_cancellation(danube_node):
    async def hold(store):
        async with store.lock("/locks/a"):
            await asyncio.Event().wait()

    async with AsyncMetadataStore(danube_node.endpoint) as store:
        with pytest.raises(ZeroDivisionError):
            async with store.lease():
                raise ZeroDivisionError
        task = asyncio.create_task(hold(store))
        while not await store.keys("/locks/a/"):
            pass
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert await store.keys("/locks/a/") == []


LOCK_OWNER_SCRIPT = """
import sys, time
from danube_raft import Key, MetadataStore, errors, when

with MetadataStore(sys.argv[1]) as store:
    try:
        with store.lock("/locks/plan", ttl_ms=1_500) as lock:
            print(lock.token, flush=True)
            sys.stdin.readline()
            # As after a long pause, the application writes before it can detect the loss.
            print(bool(store.txn(when(lock.fence).then(Key("/plan").put("old owner")))), flush=True)
            print(lock.state.value, flush=True)
    except errors.LeaseNotFound:
        print("told", flush=True)
"""


@pytest.mark.process
def test_paused_lock_owner_is_fenced_off(danube_store, danube_node):
    """The owner is stopped beyond its TTL. Another client acquires the lock and writes, and then the owner resumes."""
    owner = subprocess.Popen(
        [sys.executable, "-c", LOCK_OWNER_SCRIPT, danube_node.endpoint],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        token = int(owner.stdout.readline())
        owner.send_signal(signal.SIGSTOP)
        with danube_store.lock("/locks/plan") as lock:
            assert lock.token > token
            danube_store.txn(when(lock.fence).then(Key("/plan").put("new owner")))
            owner.stdin.write("\n")
            owner.stdin.flush()
            owner.send_signal(signal.SIGCONT)
            assert [owner.stdout.readline().strip() for _ in range(3)] == ["False", "lost", "told"]
            assert danube_store.get("/plan").value == "new owner"
    finally:
        owner.kill()
        owner.communicate()


async def test_lock_waiter_requeues_after_losing_lease(danube_node, monkeypatch):
    """The queue entry is deleted with the lease, so the waiter queues again with a new lease."""
    monkeypatch.setattr(async_lease, "LOCK_LONG_POLL_MS", 100)
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        held_lock = await store.lock("/locks/a").open()
        notifications = []
        waiting_lock = store.lock("/locks/a")
        waiting_lock.add_listener(notifications.append)
        waiter = asyncio.create_task(waiting_lock.open())
        while len(queue_keys := await store.keys("/locks/a/")) < 2:
            pass
        await store.lease_revoke(int(next(key for key in queue_keys if key != held_lock.key).rpartition("/")[2]))
        while len(await store.keys("/locks/a/")) < 2:
            pass
        await held_lock.aclose()
        lock = await waiter
        assert lock.state is State.CONNECTED
        assert notifications == [], "LOST is final, so a waiter must not report it"
        await lock.aclose()


@pytest.mark.parametrize("should_close", [True, False], ids=["closed", "left open"])
def test_leases_lost_in_outage_are_revoked_on_recovery(tmp_path, threads, should_close):
    """The holder's lease and the waiter's first lease would both block the queue for the rest of their TTL."""
    node = RealNode(tmp_path / "data")
    with node, node.store(timeout_ms=2_000) as store, node.store(timeout_ms=20_000) as long_timeout_store:
        held_lock = store.lock("/locks/a", ttl_ms=8_000).open()
        waiting_lock = store.lock("/locks/a", ttl_ms=8_000)
        waiter = threads.submit(waiting_lock.open)
        until(lambda: len(long_timeout_store.keys("/locks/a/")) == 2, "the waiter")
        old_lease_ids = {held_lock.id, waiting_lock.id}
        node.kill_all()
        until(lambda: held_lock.state is waiting_lock.state is State.LOST, "the loss of both leases")
        if should_close:
            held_lock.close()
        until(lambda: not held_lock.left_ms, "the end of the TTL")
        node.start()
        long_timeout_store.put("/back", 1)
        recovered_at = time.monotonic()
        assert waiter.result(LIMIT_S).id not in old_lease_ids
        assert time.monotonic() - recovered_at < 5.5, "the leases had at least 6.4 s left"
        assert long_timeout_store.keys("/locks/a/") == [waiting_lock.key]
        waiting_lock.close()
        held_lock.close()


async def test_closing_store_cancels_pending_revocation(danube_node):
    tasks_before = asyncio.all_tasks()
    async with AsyncMetadataStore(danube_node.endpoint, timeout_ms=2_000) as store:
        lease = await store.lease(ttl_ms=20_000).open()
        await asyncio.to_thread(danube_node.stop)
        await lease.aclose()
        assert [task.get_name() for task in asyncio.all_tasks() - tasks_before] == ["danube-raft-revoke"]
    assert asyncio.all_tasks() == tasks_before


def test_forked_child_neither_holds_nor_releases_lock(danube_store):
    """The child must not wait for a mutex of the parent's threads, which never release it there."""
    with (
        danube_store.lock("/locks/a") as lock,
        danube_store.mirror("/locks/") as mirror,
        danube_store.lease() as lease,
    ):
        rejected_calls = [
            danube_store.lease,
            lock.check,
            lock.open,
            danube_store.revision,
        ]
        exit_code = mirror._contents.lock.run(
            lambda: _run_in_child(
                lambda: (
                    [lock.state, mirror.state, lease.state] == [State.LOST] * 3
                    and all(map(_is_rejected_after_fork, rejected_calls))
                ),
                lock.close,
                danube_store.close,
            )
        )
        assert exit_code == 0
        assert danube_store.keys("/locks/") == [lock.key]
        assert lock.state is State.CONNECTED


def _is_rejected_after_fork(call):
    try:
        call()
    except errors.Rejected as error:
        return "before a fork" in str(error)
    return False


def _run_in_child(check, *later_steps):
    """Run `check` and the later steps in a forked child. Return its exit code, which is 0 if `check` held."""
    child = os.fork()
    if not child:
        signal.alarm(int(LIMIT_S))
        is_ok = check()
        for step in later_steps:
            step()
        os._exit(0 if is_ok else 1)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


async def test_lost_lock_raises_lease_not_found_from_task_group(danube_node):
    """Otherwise the application would need `except*`, and would have to infer which error was the cause."""

    async def fail_when_cancelled():
        try:
            await asyncio.Event().wait()
        finally:
            raise ZeroDivisionError

    async with AsyncMetadataStore(danube_node.endpoint) as store:
        with pytest.raises(errors.LeaseNotFound):
            async with store.lock("/locks/a") as lock, asyncio.TaskGroup() as tasks:
                tasks.create_task(fail_when_cancelled())
                await store.delete(lock.key)


def test_lease_rejects_ttl_below_minimum(danube_store):
    """Other stores take the TTL in seconds, so a small number is probably a mistake."""
    with pytest.raises(errors.InvalidArgument, match="ttl_ms = 60: expected at least 100 milliseconds"):
        danube_store.lease(60)


def test_float_duration_is_rejected_as_a_float(danube_store):
    for call in (
        lambda: danube_store.lease(ttl_ms=1500.0),
        lambda: danube_store.lock("/locks/a", ttl_ms=1500.0),
        lambda: danube_store.election("/leader").campaign("b1", ttl_ms=1500.0),
        lambda: danube_store.lease_grant(ttl_ms=1500.0),
        lambda: danube_store.put_with_ttl("/a", 1, ttl_ms=1500.0),
        lambda: MetadataStore("127.0.0.1:1", timeout_ms=1500.0),
    ):
        with pytest.raises(errors.InvalidArgument, match=r"_ms must be an integer.*, not a float$"):
            call()


def test_lock_is_not_reentrant(danube_store):
    with danube_store.lock("/locks/a") as held, pytest.raises(errors.Timeout, match=f"held by the key {held.key}"):
        danube_store.lock("/locks/a", wait_ms=0).open()


async def test_resource_closed_while_opening_stays_closed(danube_node):
    """No background task may outlive the close."""
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        tasks_before = asyncio.all_tasks()
        for resource in (store.lease(), store.lock("/locks/a"), store.mirror("/"), store.connection()):
            open_task = asyncio.create_task(resource.open())
            await asyncio.wait({open_task}, timeout=0)  # let the task start
            await resource.aclose()
            with pytest.raises(errors.Rejected, match="was closed while it was opening"):
                await open_task
            assert resource.state is State.LOST
        assert await store.lease_list() == []
        assert asyncio.all_tasks() == tasks_before


@pytest.mark.parametrize("highest_id", [2**63 - 1, 2**63, 2**64 - 1])
def test_lease_list_includes_lease_with_maximum_id(danube_node, danube_store, highest_id):
    danube_store.lease_grant(60_000, lease=highest_id)

    async def list_leases():
        async with AsyncMetadataStore(danube_node.endpoint) as store:
            return await store.lease_list()

    assert danube_store.lease_list()[-1].lease == asyncio.run(list_leases())[-1].lease == highest_id
    danube_store.lease_revoke(highest_id)
