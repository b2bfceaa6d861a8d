"""Locks on an existing lease: they end with it, leave it open, and leave no key behind."""

import asyncio
import random
from contextlib import suppress

import pytest

from danube_raft import AsyncMetadataStore, MetadataStore, State, errors
from danube_raft.client.core import operation
from tests.support.nodes.real_node import until

LIMIT_S = 20.0


async def wait_for_count(store, prefix, count):
    records, _, watch = await store.list_and_watch(prefix)
    async with watch, asyncio.timeout(LIMIT_S):
        while len(records) != count:
            await watch.changes()
            records = await store.keys(prefix)


def test_closing_lock_leaves_lease_open(danube_store):
    with danube_store.lease(ttl_ms=20_000) as lease:
        danube_store.put("/brokers/b1", "up", lease=lease)
        tokens = []
        for _ in range(3):
            with danube_store.lock("/plan", lease=lease) as lock:
                assert (lock.id, lock.ttl_ms, lock.state) == (lease.id, 20_000, State.CONNECTED)
                assert danube_store.lease_keys(lease) == ["/brokers/b1", lock.key]
                tokens.append(lock.token)
            assert danube_store.lease_keys(lease) == ["/brokers/b1"]
            assert (lock.state, lease.state) == (State.LOST, State.CONNECTED)
        assert tokens == sorted(set(tokens))
        assert len(danube_store.lease_list()) == 1


def test_closing_lease_ends_its_locks_in_one_revision(danube_store):
    lease = danube_store.lease().open()
    danube_store.put("/brokers/b1", "up", lease=lease)
    locks = [danube_store.lock("/plan", lease=lease).open(), danube_store.election("/lead").campaign(1, lease=lease)]
    locks[1].open()
    states = []
    locks[0].add_listener(states.append)
    with danube_store.watch("/") as watch:
        lease.close()
        assert [event.kind for event in watch.changes()] == ["delete"] * 3

    for lock in locks:
        with pytest.raises(errors.LeaseNotFound, match="its lease is lost: it was closed"):
            lock.check()
        lock.close()
    assert states == [State.LOST]


def test_lock_reports_the_states_of_its_lease(danube_node):
    with MetadataStore(danube_node.endpoint, timeout_ms=500) as store:
        lease = store.lease(ttl_ms=1_500).open()
        lock = store.lock("/plan", lease=lease).open()
        states = []
        lock.add_listener(states.append)
        danube_node.stop()
        until(lambda: State.LOST in states, "the loss")
        assert states == [State.SUSPENDED, State.LOST]
        with pytest.raises(errors.LeaseNotFound, match="its lease is lost: it was not renewed for 1 s"):
            lock.check()


def test_deleted_key_ends_lock_but_not_lease(danube_store):
    with danube_store.lease() as lease:
        first = danube_store.lock("/plan", lease=lease).open()
        danube_store.delete(first.key)
        until(lambda: first.state is State.LOST, "the loss")
        first.close()
        with danube_store.lock("/plan", lease=lease) as second:
            first.close()
            assert danube_store.get(second.key).create_revision == second.token > first.token


def test_timeout_leaves_queue(danube_store):
    with danube_store.lock("/plan") as holder, danube_store.lease() as lease:
        for wait_ms in (0, 20):
            with pytest.raises(errors.Timeout, match=f"held by the key {holder.key}"):
                danube_store.lock("/plan", lease=lease, wait_ms=wait_ms).open()
            assert danube_store.keys("/plan/") == [holder.key]


def test_second_lock_with_same_name_and_lease_waits(danube_store):
    with danube_store.lease() as lease, danube_store.lock("/plan", lease=lease) as holder:
        with pytest.raises(errors.Timeout, match="another lock with this name uses the same lease"):
            danube_store.lock("/plan", lease=lease, wait_ms=0).open()
        assert danube_store.keys("/plan/") == [holder.key]


def test_ordinary_key_blocks_lock_and_leaves_no_waiter(danube_store):
    danube_store.put("/orders/1001", "data")
    with danube_store.lease() as lease:
        with pytest.raises(errors.InvalidArgument, match="ordinary key"):
            danube_store.lock("/orders", lease=lease).open()
        assert danube_store.keys("/") == ["/orders/1001"]


def test_lock_rejects_what_is_not_an_open_lease_of_its_client(danube_node, danube_store):
    with (
        MetadataStore(danube_node.endpoint) as other_store,
        other_store.lease() as foreign_lease,
        danube_store.lease() as lease,
        danube_store.lock("/other") as lock,
    ):
        for wrong in (foreign_lease, lock, lease.id, 0):
            with pytest.raises(errors.InvalidArgument, match="this client's `lease` method"):
                danube_store.lock("/plan", lease=wrong)
        with pytest.raises(errors.InvalidArgument, match="ttl_ms or lease"):
            danube_store.election("/plan").campaign("b1", lease=lease, ttl_ms=5_000)
        with pytest.raises(errors.InvalidArgument, match="not held yet"):
            danube_store.lock("/plan", lease=danube_store.lease()).open()
    with pytest.raises(errors.LeaseNotFound, match="it was closed"):
        danube_store.lock("/plan", lease=lease).open()
    assert danube_store.keys("/") == []


@pytest.mark.parametrize("end", ["close", "revoke"])
async def test_waiter_raises_when_its_lease_ends(danube_node, end):
    async with AsyncMetadataStore(danube_node.endpoint) as client, client.lock("/plan") as holder:
        lease = await client.lease().open()
        waiters = [asyncio.create_task(client.lock("/plan", lease=lease).open()) for _ in range(2)]
        await wait_for_count(client, "/plan/", 2)
        await (lease.aclose() if end == "close" else client.lease_revoke(lease))
        for waiter in waiters:
            with pytest.raises(errors.LeaseNotFound):
                await asyncio.wait_for(waiter, LIMIT_S)
        assert lease.state is State.LOST
        assert await client.keys("/plan/") == [holder.key]


async def test_waiter_joins_again_after_its_key_is_deleted(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint) as client, client.lease() as lease:
        async with client.lock("/plan"):
            waiter = asyncio.create_task(client.lock("/plan", lease=lease).open())
            await wait_for_count(client, "/plan/", 2)
            await client.delete(f"/plan/{lease.id}")
            await wait_for_count(client, "/plan/", 2)
        await (await waiter).aclose()


async def test_lost_lease_cancels_nested_blocks(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint) as client:

        async def serve():
            async with client.lease(ttl_ms=1_000) as lease, client.lock("/plan", lease=lease):
                await client.lease_revoke(lease)
                await asyncio.Future()

        with pytest.raises(errors.LeaseNotFound):
            await serve()
        assert asyncio.current_task().cancelling() == 0


async def test_cancelled_waiter_invalidates_its_request_in_flight(danube_node, monkeypatch):
    async with AsyncMetadataStore(danube_node.endpoint) as client:
        is_sent = asyncio.Event()

        async def hang(*_):
            is_sent.set()
            await asyncio.Future()

        async with client.lease() as lease:
            seen_revision = (await client.put("/brokers/b1", "up")).revision
            monkeypatch.setattr(client, "_wait_for_lock", hang)
            waiter = asyncio.create_task(client.lock("/plan", lease=lease).open())
            await is_sent.wait()
            waiter.cancel()
            await asyncio.wait([waiter])
            async with client.watch("/plan/", from_revision=seen_revision + 1, puts=False) as watch:
                assert await watch.changes(5_000), "nodes reject a request that is older than this delete"
            assert await client.keys("/plan/") == []


async def test_failed_release_is_retried_before_the_next_lock_joins(danube_node, monkeypatch):
    async with AsyncMetadataStore(danube_node.endpoint) as client:
        unlock, requests = operation.unlock, []

        def fail_first(*args):
            requests.append(unlock(*args))
            if len(requests) == 1:
                raise errors.Uncertain("no response")
            return requests[-1]

        monkeypatch.setattr(operation, "unlock", fail_first)
        async with client.lease() as lease:
            async with client.lock("/plan", lease=lease) as first:
                pass
            async with client.lock("/plan", lease=lease) as second:
                assert second.token > first.token
                await client._send(requests[0])
                assert await client.keys("/plan/") == [second.key], "the delayed delete has no effect"


@pytest.mark.parametrize("seed", range(3))
async def test_cancelled_and_expiring_waits_keep_lock_exclusive_and_leave_no_key(danube_node, seed):
    async with AsyncMetadataStore(danube_node.endpoint) as client:
        rng, holders, tokens = random.Random(seed), [], []

        async def contend(lease):
            for _ in range(15):
                with suppress(errors.Timeout, TimeoutError):
                    async with (
                        asyncio.timeout(rng.choice([None, rng.uniform(0, 0.02)])),
                        client.lock("/plan", lease=lease, wait_ms=rng.choice([None, 0, 10])) as lock,
                    ):
                        assert not holders
                        holders.append(lock)
                        tokens.append(lock.token)
                        try:
                            assert (await client.election("/plan").leader()).create_revision == lock.token
                        finally:
                            holders.clear()

        async with client.lease() as first, client.lease() as second, asyncio.timeout(LIMIT_S):
            await asyncio.gather(*[contend(lease) for lease in (first, first, second, second, None)])
            await wait_for_count(client, "/plan/", 0)
        assert len(tokens) > 5
        assert tokens == sorted(set(tokens))


@pytest.mark.process
async def test_lock_that_is_closed_without_permission_leaves_no_key_once_it_returns(danube_secure_cluster):
    cluster = danube_secure_cluster
    async with (
        AsyncMetadataStore(cluster.endpoints, key_file=cluster.key_file) as admin,
        AsyncMetadataStore(cluster.endpoints, key_file=cluster.add_user("broker", write="/plan")) as client,
        client.lease() as first,
        client.lease() as second,
    ):
        for _ in range(2):
            with pytest.raises(errors.PermissionDenied):
                await client.lock("/forbidden", lease=first, wait_ms=5_000).open()

        holder = await client.lock("/plan", lease=first).open()
        waiter = asyncio.create_task(client.lock("/plan", lease=second).open())
        await wait_for_count(admin, "/plan/", 2)
        await admin.set_user("broker", write="/other")
        waiter.cancel()
        await asyncio.wait([waiter])
        await holder.aclose()
        assert await admin.count("/plan/") == 2

        await admin.set_user("broker", write="/plan")
        await wait_for_count(admin, "/plan/", 0)
