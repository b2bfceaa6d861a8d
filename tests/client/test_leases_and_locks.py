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
from real_node import RealNode, run_command, until

from danube_raft import AsyncMetadataStore, Key, MetadataStore, State, errors, when
from danube_raft.client.aio import lease as async_lease
from danube_raft.client.aio import pool as async_pool
from danube_raft.client.core.link import OwnerProcess

LIMIT_S = 20.0


def test_a_lease_is_kept_alive_and_ends_with_its_block(danube_store):
    assert danube_store.lease().left_ms == 0
    with danube_store.lease(ttl_ms=500) as lease:
        danube_store.put("/brokers/b1", "up", lease=lease)
        danube_store.txn(when(Key("/brokers/b1").has(lease=lease.id)).then(Key("/brokers/b1/port").put(1, lease=lease)))
        begun = time.monotonic()
        until(lambda: time.monotonic() > begun + 1.2, "more than twice the TTL")
        assert danube_store.keys("/brokers/") == ["/brokers/b1", "/brokers/b1/port"]
        assert 0 < lease.left_ms <= 500 == lease.ttl_ms
        lease.check()
        assert danube_store.lease_time_to_live(lease).keys == 2
    assert danube_store.keys("/brokers/") == []
    assert lease.state is State.LOST


async def test_a_closed_lock_leaves_no_task(danube_node):
    """Not even if no request to a node is left to wait for. A program may end right after it."""
    before = asyncio.all_tasks()
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        lock = await store.lock("/locks/a").open()
    await lock.aclose()
    assert asyncio.all_tasks() == before


def test_the_owner_is_told_in_time(danube_node, monkeypatch):
    """SUSPENDED and LOST come by the clock, before the nodes can end the lease."""
    with MetadataStore(danube_node.endpoint, timeout_ms=200) as store:
        told = []
        with (
            pytest.raises(errors.LeaseNotFound, match=r"it was not renewed for 0\.6"),
            store.lease(ttl_ms=900) as lease,
        ):
            lease.add_listener(lambda state: told.append((state, lease.left_ms)))
            danube_node.stop()
            until(lambda: len(told) == 2, "two reports")
            with pytest.raises(errors.LeaseNotFound):
                lease.check()
    assert [state for state, _ in told] == [State.SUSPENDED, State.LOST]
    assert 900 * 0.4 < told[0][1] <= 900 * 0.6, "a little more than half of the time is left"
    assert 0 < told[1][1] <= 300, "a third is left to stop everything"


class SlowStore:
    """In place of a store whose nodes take a while to renew a lease."""

    def __init__(self):
        self._pool = SimpleNamespace(owner=OwnerProcess(), check_loop=lambda: None, revoke_tasks={})
        self._timeout_ms = 5_000
        self.renewed = asyncio.Event()

    async def _call(self, _grant):
        return SimpleNamespace(result=(7,), cluster_id=9)

    async def _send(self, request, cluster_id, timeout_ms=None):
        assert cluster_id == 9
        if request.op == "lease_revoke":
            return
        assert timeout_ms == 1_000, "a later answer is of no use"
        await asyncio.wait([asyncio.create_task(asyncio.to_thread(select.select, [], [], [], 0.3))])
        self.renewed.set()


async def test_the_time_of_a_lease_counts_from_when_its_renewal_was_sent():
    """The nodes may have counted from then. With the time of the answer, the owner would believe in it for too long."""
    store = SlowStore()
    async with async_lease.AsyncLease(store, 1_500) as lease:
        await store.renewed.wait()
        await asyncio.wait([asyncio.create_task(asyncio.to_thread(int))])
        assert lease.left_ms <= 1_200


def test_a_lease_that_somebody_ends_is_lost(danube_store):
    with (
        pytest.raises(errors.LeaseNotFound, match="it expired or was revoked"),
        danube_store.lease(ttl_ms=300) as lease,
    ):
        danube_store.lease_revoke(lease)
        until(lambda: lease.state is State.LOST, "the news")


def test_locks_are_held_by_one_thread_at_a_time_in_their_order(danube_store, threads):
    """Twenty threads share a store, and count in a way that loses counts when two do it at the same time."""
    tokens = []

    def count(_):
        with danube_store.lock("/locks/count") as lock:
            tokens.append(lock.token)
            record = danube_store.get("/count")
            danube_store.put("/count", 1 if record is None else record.value + 1)

    list(threads.map(count, range(20), timeout=LIMIT_S))
    assert danube_store.get("/count").value == 20
    assert tokens == sorted(tokens)
    assert danube_store.keys("/locks/") == []


def test_a_lock_that_is_not_free_in_time_leaves_no_place_in_the_queue(danube_store):
    with danube_store.lock("/locks/a") as held:
        for wait_ms in (0, 100):
            with (
                pytest.raises(errors.Timeout, match=f"/locks/a was not free within {wait_ms} ms"),
                danube_store.lock("/locks/a", wait_ms=wait_ms),
            ):
                pass
        assert danube_store.keys("/locks/a/") == [held.key]


def test_an_election_tells_who_leads(danube_store):
    election = danube_store.election("/leader/broker")
    assert election.leader() is None
    with election.campaign("b1") as lead:
        leader = election.leader()
        assert (leader.value, leader.key, leader.create_revision) == ("b1", lead.key, lead.token)
        with pytest.raises(errors.Timeout), election.campaign("b2", wait_ms=50):
            pass
    assert election.leader() is None


def test_nobody_takes_a_lock_for_his_own_before_he_holds_it(danube_store, threads):
    """The fence of a lock without a token was that its key does not exist, so the transaction went through."""
    told = []
    waiting = danube_store.lock("/locks/a")
    waiting.add_listener(told.append)
    with pytest.raises(errors.LeaseNotFound, match="not held yet"):
        assert waiting.fence
    with danube_store.lock("/locks/a"):
        opened = threads.submit(waiting.open)
        until(lambda: len(danube_store.keys("/locks/a/")) == 2, "a place in the queue")
        assert waiting.state is State.SUSPENDED
        for use in (waiting.check, lambda: waiting.fence):
            with pytest.raises(errors.LeaseNotFound, match="/locks/a is not held yet"):
                use()
    opened.result(LIMIT_S)
    waiting.check()
    assert waiting.fence
    assert (waiting.state, told) == (State.CONNECTED, [])
    waiting.close()


async def test_a_lock_is_lost_although_somebody_has_put_its_key_back(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        with pytest.raises(errors.LeaseNotFound, match="its key was deleted or modified"):
            async with store.lock("/locks/plan") as lock:
                # This blocks the event loop, so the lock has not begun to watch its key.
                with MetadataStore(danube_node.endpoint) as other:
                    other.delete(lock.key)
                    other.put(lock.key, "theirs")
                await asyncio.Event().wait()


async def test_whoever_loses_a_lock_is_cancelled_and_can_change_nothing(danube_node):
    ended = []
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        with pytest.raises(errors.LeaseNotFound, match="its key was deleted or modified"):
            async with store.lock("/locks/plan") as lock:
                fenced = when(lock.fence).then(Key("/plan").put("mine"))
                assert await store.txn(fenced)
                try:
                    await store.delete(lock.key)
                    await asyncio.Event().wait()
                finally:
                    ended.append("cleaned up")
        assert not await store.txn(fenced)
    assert ended == ["cleaned up"]


async def test_cancelling_a_task_that_waits_for_a_lock_leaves_its_place(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint) as store, store.lock("/locks/a") as held:
        waiting = asyncio.create_task(store.lock("/locks/a").open())
        while len(await store.keys("/locks/a/")) < 2:
            pass
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        assert await store.keys("/locks/a/") == [held.key]


async def test_whoever_closes_a_lock_ends_the_block_of_its_owner(danube_node):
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


async def test_waits_for_locks_leave_room_for_other_requests(danube_node, monkeypatch):
    """A program that waited for a thousand locks could not renew those that it had."""
    monkeypatch.setattr(async_pool, "OTHER_REQUESTS_MAX", 1)
    async with AsyncMetadataStore(danube_node.endpoint, timeout_ms=300) as store, store.lock("/locks/a"):
        waiting = asyncio.create_task(store.lock("/locks/a").open())
        while len(await store.keys("/locks/a/")) < 2:
            pass
        waiting.cancel()
        await asyncio.wait([waiting])


def test_closing_a_store_ends_the_waits_for_locks(danube_store, danube_node, threads):
    """They lasted for another twenty seconds, and so did `close`. Their places in the queue stayed even longer."""
    with danube_store.lock("/locks/a") as held:
        with MetadataStore(danube_node.endpoint) as store:
            waiting = threads.submit(store.lock("/locks/a").open)
            until(lambda: len(danube_store.keys("/locks/a/")) == 2, "a place in the queue")
        with pytest.raises(errors.Rejected, match="/locks/a was closed before it was acquired"):
            waiting.result(LIMIT_S)
        assert danube_store.keys("/locks/a/") == [held.key]


def test_a_listener_that_exits_does_not_end_other_locks(danube_store):
    """It ended the thread that keeps them alive."""
    told = threading.Event()

    def leave(_state):
        told.set()
        sys.exit(1)

    with danube_store.lock("/locks/a") as kept:
        with pytest.raises(errors.LeaseNotFound), danube_store.lease(ttl_ms=300) as lease:
            lease.add_listener(leave)
            danube_store.lease_revoke(lease)
            assert told.wait(LIMIT_S)
        with danube_store.lock("/locks/b"):
            kept.check()


LATE = """
import atexit, sys
from danube_raft import MetadataStore

store = MetadataStore(sys.argv[1])
atexit.register(store.close)
atexit.register(store.lock("/locks/a").open().close)
"""


@pytest.mark.process
def test_a_program_may_close_its_store_when_it_exits(danube_node):
    """Python runs no executors then."""
    done = run_command(sys.executable, "-W", "error", "-c", LATE, danube_node.endpoint)
    assert (done.stderr, done.returncode) == ("", 0)


async def test_an_error_of_the_block_is_not_hidden_and_a_cancellation_stays_one(danube_node):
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


OWNER = """
import sys, time
from danube_raft import Key, MetadataStore, errors, when

with MetadataStore(sys.argv[1]) as store:
    try:
        with store.lock("/locks/plan", ttl_ms=600) as lock:
            print(lock.token, flush=True)
            sys.stdin.readline()
            # As after a long pause: the program has no time to learn anything before it writes.
            print(bool(store.txn(when(lock.fence).then(Key("/plan").put("old owner")))), flush=True)
            print(lock.state.value, flush=True)
    except errors.LeaseNotFound:
        print("told", flush=True)
"""


@pytest.mark.process
def test_an_owner_that_was_stopped_does_no_harm(danube_store, danube_node):
    """SIGSTOP for longer than the lock lasts. Another one gets it and writes, and then the old owner goes on."""
    owner = subprocess.Popen(
        [sys.executable, "-c", OWNER, danube_node.endpoint],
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


async def test_waiting_for_a_lock_outlasts_a_lost_lease(danube_node, monkeypatch):
    """The place in the queue goes with the lease. Whoever still waits gets another one."""
    monkeypatch.setattr(async_lease, "LOCK_POLL_MS", 100)
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        held = await store.lock("/locks/a").open()
        told = []
        later = store.lock("/locks/a")
        later.add_listener(told.append)
        waiting = asyncio.create_task(later.open())
        while len(places := await store.keys("/locks/a/")) < 2:
            pass
        await store.lease_revoke(int(next(key for key in places if key != held.key).rpartition("/")[2]))
        while len(await store.keys("/locks/a/")) < 2:
            pass
        await held.aclose()
        lock = await waiting
        assert lock.state is State.CONNECTED
        assert told == [], "what is LOST has ended for good"
        await lock.aclose()


@pytest.mark.parametrize("closes", [True, False], ids=["closed", "left open"])
def test_leases_lost_in_an_outage_are_revoked_when_the_node_is_back(tmp_path, threads, closes):
    """The holder's lease and the waiter's first lease would both block the queue for the rest of their TTL."""
    node = RealNode(tmp_path / "data")
    with node, node.store(timeout_ms=2_000) as store, node.store(timeout_ms=20_000) as patient:
        held = store.lock("/locks/a", ttl_ms=8_000).open()
        later = store.lock("/locks/a", ttl_ms=8_000)
        waiting = threads.submit(later.open)
        until(lambda: len(patient.keys("/locks/a/")) == 2, "the waiter")
        old = {held.id, later.id}
        node.kill_all()
        until(lambda: held.state is later.state is State.LOST, "the loss of both leases")
        if closes:
            held.close()
        until(lambda: not held.left_ms, "the end of the TTL")
        node.start()
        patient.put("/back", 1)
        back = time.monotonic()
        assert waiting.result(LIMIT_S).id not in old
        assert time.monotonic() - back < 5.5, "the leases had at least 6.4 s left"
        assert patient.keys("/locks/a/") == [later.key]
        later.close()
        held.close()


async def test_closing_the_store_cancels_a_pending_revocation(danube_node):
    before = asyncio.all_tasks()
    async with AsyncMetadataStore(danube_node.endpoint, timeout_ms=2_000) as store:
        lease = await store.lease(ttl_ms=20_000).open()
        await asyncio.to_thread(danube_node.stop)
        await lease.aclose()
        assert [task.get_name() for task in asyncio.all_tasks() - before] == ["danube-raft-revoke"]
    assert asyncio.all_tasks() == before


def test_a_forked_process_neither_holds_nor_releases(danube_store):
    """It must not even wait for a lock of the threads that it has left behind: they never release it."""
    with (
        danube_store.lock("/locks/a") as lock,
        danube_store.mirror("/locks/") as mirror,
        danube_store.lease() as lease,
    ):
        refused = [
            danube_store.lease,
            lock.check,
            lock.open,
            danube_store.revision,
        ]
        told = mirror._contents.lock.run(
            lambda: _in_child(
                lambda: [lock.state, mirror.state, lease.state] == [State.LOST] * 3 and all(map(_refused, refused)),
                lock.close,
                danube_store.close,
            )
        )
        assert told == 0
        assert danube_store.keys("/locks/") == [lock.key]
        assert lock.state is State.CONNECTED


def _refused(call):
    try:
        call()
    except errors.Rejected as error:
        return "before a fork" in str(error)
    return False


def _in_child(check, *then):
    """0 if the check holds in a forked process, which then takes more steps."""
    child = os.fork()
    if not child:
        signal.alarm(int(LIMIT_S))
        holds = check()
        for step in then:
            step()
        os._exit(0 if holds else 1)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


async def test_a_lock_that_was_lost_says_so_whatever_failed_with_it(danube_node):
    """Else only `except*` would find out, and only if the program knows which error is a consequence of what."""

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


def test_a_time_in_seconds_is_noticed(danube_store):
    """Other stores count a lease in seconds."""
    with pytest.raises(errors.InvalidArgument, match="ttl_ms = 60: expected at least 100 milliseconds"):
        danube_store.lease(60)


async def test_what_is_closed_while_it_opens_stays_closed(danube_node):
    """Its tasks went on, and nobody could end them."""
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        before = asyncio.all_tasks()
        for kept in (store.lease(), store.lock("/locks/a"), store.mirror("/"), store.connection()):
            opening = asyncio.create_task(kept.open())
            await asyncio.wait({opening}, timeout=0)  # it has begun
            await kept.aclose()
            with pytest.raises(errors.Rejected, match="was closed while it was opening"):
                await opening
            assert kept.state is State.LOST
        assert await store.lease_list() == []
        assert asyncio.all_tasks() == before


@pytest.mark.parametrize("highest", [2**63 - 1, 2**63, 2**64 - 1])
def test_the_list_of_leases_ends_at_the_highest_id(danube_node, danube_store, highest):
    danube_store.lease_grant(60_000, lease=highest)

    async def listed():
        async with AsyncMetadataStore(danube_node.endpoint) as store:
            return await store.lease_list()

    assert danube_store.lease_list()[-1].lease == asyncio.run(listed())[-1].lease == highest
    danube_store.lease_revoke(highest)
