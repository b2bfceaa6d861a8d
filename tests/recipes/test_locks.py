"""The semaphore and the read-write lock."""

import asyncio
import random
import threading
from contextlib import suppress

import pytest

from danube_raft import AsyncMetadataStore, Key, State, errors, when
from danube_raft.recipes import AsyncSemaphore, AsyncTaskQueue, Barrier, ReadWriteLock, Semaphore, TaskQueue
from tests.recipes.clients import EXPIRY_MARGIN_S, LIMIT_S, NAME, SHORT_TTL_MS, inject_compaction
from tests.support.nodes.real_node import until
from tests.support.suite.seeds import series

CONFLICTS = [("slot", "slot"), ("writer", "reader"), ("reader", "writer"), ("writer", "writer")]


def create_block(client, role, name=NAME, limit=1, **options):
    recipe = client.create("Semaphore", name, limit) if role == "slot" else client.create("ReadWriteLock", name)
    return getattr(recipe, role)(**options)


def assert_holders_in_turn(holders, *turns):
    """Each turn lists the clients that are in the block together. Its first client then leaves."""
    left = set()
    for turn in turns:
        assert all(holders[index].entered.wait(LIMIT_S) for index in turn)
        assert {index for index, holder in enumerate(holders) if holder.entered.is_set()} - left == set(turn)
        holders[turn[0]].leave.set()
        holders[turn[0]].result.result(LIMIT_S)
        left.add(turn[0])


def record_holders(store, client, pool, seed, roles, limit=1):
    """Run random clients, which may give up, fail or lose their lease. Return the holders' roles at each entry."""
    holders, samples, mutex = [], [], threading.Lock()

    def hold(role, lock, ending):
        with mutex:
            holders.append(role)
            samples.append(list(holders))
        assert store.txn(when(lock.fence).then(Key("/work").put(role)))
        with mutex:
            holders.remove(role)
        if ending == "revocation":
            store.lease_revoke(lock.id)
            assert not store.txn(when(lock.fence))
        if ending == "failure":
            raise ZeroDivisionError

    def run(number):
        rng = random.Random(f"{seed} {number}")
        for wait_ms in [None, None, *rng.choices([None, 0, 5, 20], k=4)]:
            role = rng.choice(roles)
            ending = rng.choice(["return", "failure", "revocation"])
            expected_errors = [ZeroDivisionError]
            if wait_ms is not None:
                expected_errors.append(errors.Timeout)
            if ending == "revocation":
                expected_errors.append(errors.LeaseNotFound)
            with suppress(*expected_errors), create_block(client, role, limit=limit, wait_ms=wait_ms) as lock:
                hold(role, lock, ending)

    list(pool.map(run, range(6), timeout=LIMIT_S))
    assert len(samples) >= 12
    assert store.keys(f"{NAME}/") == []
    assert store.lease_list() == []
    return samples


@pytest.mark.parametrize("seed", series(3, long=100))
def test_semaphore_keeps_its_limit_under_contention(danube_store, client, pool, seed):
    limit = 1 + seed % 3
    assert max(map(len, record_holders(danube_store, client, pool, seed, ["slot"], limit))) <= limit


@pytest.mark.parametrize("seed", series(2, long=100))
def test_writer_is_alone_under_contention(danube_store, client, pool, seed):
    samples = record_holders(danube_store, client, pool, seed, ["reader", "writer"])
    assert {tuple(sample) for sample in samples if "writer" in sample} == {("writer",)}


def test_semaphore_admits_in_request_order(client, start):
    semaphore = client.create("Semaphore", NAME, 2)
    holders = [start(semaphore.slot()) for _ in range(5)]
    assert_holders_in_turn(holders, [1, 0], [0, 2], [3, 2], [2, 4], [4])


def test_readers_share_the_lock_but_do_not_overtake_a_writer(client, start):
    lock = client.create("ReadWriteLock", NAME)
    holders = [start(lock.writer() if mode == "w" else lock.reader()) for mode in "rrwrrw"]
    assert_holders_in_turn(holders, [1, 0], [0], [2], [3, 4], [4], [5])
    assert holders[2].lock.token < holders[5].lock.token


@pytest.mark.parametrize(("held", "wanted"), CONFLICTS[:3])
def test_crashed_holder_blocks_only_until_its_ttl_expires(danube_store, connect, start, held, wanted):
    victim = connect()
    holder = start(create_block(victim, held, ttl_ms=SHORT_TTL_MS))
    assert holder.entered.wait(LIMIT_S)
    waiter = start(create_block(connect(), wanted))
    assert not waiter.entered.is_set()
    fenced_write = when(holder.lock.fence).then(Key("/work").put(1))
    assert danube_store.txn(fenced_write).held

    victim.crash()
    assert waiter.entered.wait(SHORT_TTL_MS / 1_000 + EXPIRY_MARGIN_S)
    assert not danube_store.txn(fenced_write).held


@pytest.mark.parametrize(("held", "wanted"), CONFLICTS)
def test_waiter_times_out_and_leaves_no_key(danube_store, client, held, wanted):
    with create_block(client, held, wait_ms=0) as lock:
        for wait_ms in (0, 30):
            with (
                pytest.raises(errors.Timeout, match=f"{NAME} .* within {wait_ms} ms"),
                create_block(client, wanted, wait_ms=wait_ms),
            ):
                pytest.fail("the block has started")
        assert danube_store.keys(f"{NAME}/") == [lock.key]


@pytest.mark.parametrize("role", ["slot", "writer"])
def test_name_is_independent_of_nested_names_and_data(danube_store, client, role):
    danube_store.put(f"{NAME}/1001", "data")
    with (
        danube_store.lock(f"{NAME}/plain"),
        create_block(client, role, f"{NAME}/tenant1"),
        create_block(client, role, NAME, wait_ms=0) as outer,
        create_block(client, role, f"{NAME}/tenant2", wait_ms=0),
    ):
        assert danube_store.txn(when(outer.fence))


def test_holder_notices_deletion_of_its_key(danube_store, client):
    with pytest.raises(errors.LeaseNotFound), create_block(client, "slot") as lock:
        danube_store.delete(lock.key)
        until(lambda: lock.state is State.LOST, "the loss")


async def test_loss_cancels_an_asyncio_block(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint, key_file="") as store:
        with pytest.raises(errors.LeaseNotFound):
            async with AsyncSemaphore(store, NAME, 1).slot() as lock:
                await store.lease_revoke(lock.id)
                await asyncio.Future()


async def test_canceled_waiter_leaves_no_key(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint, key_file="") as store:
        semaphore = AsyncSemaphore(store, NAME, 1)
        async with semaphore.slot() as lock:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.1), semaphore.slot():
                    pytest.fail("the block has started")
            assert await store.keys(NAME) == [lock.key]


def test_slots_share_a_lease_that_outlives_them(danube_store):
    semaphore = Semaphore(danube_store, NAME, 2)
    with danube_store.lease() as lease:
        with semaphore.slot(lease=lease), semaphore.slot(lease=lease):
            assert len(danube_store.lease_keys(lease)) == 2
            with pytest.raises(errors.Timeout), semaphore.slot(lease=lease, wait_ms=0):
                pytest.fail("the block has started")
        assert danube_store.lease_keys(lease) == []


def test_waiter_keeps_its_position_after_a_compaction(client, start, monkeypatch):
    compacted = inject_compaction(monkeypatch)
    holders = [start(create_block(client, "slot")) for _ in range(3)]
    assert compacted.wait(LIMIT_S)
    assert_holders_in_turn(holders, [0], [1], [2])


def test_waiter_fails_when_its_lease_is_revoked(danube_store, client, start):
    start(create_block(client, "slot"))
    waiter = start(create_block(client, "slot"))
    danube_store.lease_revoke(waiter.record.lease)
    assert isinstance(waiter.result.exception(LIMIT_S), errors.LeaseNotFound)
    assert not waiter.entered.is_set()


def test_waiter_fails_when_its_client_is_closed(connect, start):
    victim = connect()
    start(create_block(connect(), "slot"))
    waiter = start(create_block(victim, "slot"))
    victim.crash()
    assert isinstance(waiter.result.exception(LIMIT_S), errors.DanubeRaftError)
    assert not waiter.entered.is_set()


@pytest.mark.parametrize(
    "create",
    [
        lambda store: Semaphore(store, NAME, 0),
        lambda store: Semaphore(store, NAME, True),
        lambda store: Barrier(store, NAME, 2.0),
        lambda store: ReadWriteLock(store, ""),
        lambda store: TaskQueue(store, b"/queue"),
        lambda store: TaskQueue(store, NAME).work(print, max_attempts=0),
        lambda store: TaskQueue(store, NAME).work(print, retry_delay_ms=-1),
        lambda store: TaskQueue(store, NAME).work(print, ttl_ms=1),
        lambda store: AsyncSemaphore(store, NAME, 1),
        lambda store: AsyncTaskQueue(store, NAME),
    ],
)
def test_invalid_argument_is_rejected(danube_store, create):
    with pytest.raises(errors.InvalidArgument):
        create(danube_store)
