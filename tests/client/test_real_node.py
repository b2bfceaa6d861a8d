"""The asynchronous store and the handles against a real node."""

import asyncio
import gc
import time

import psutil
import pytest

from danube_raft import (
    AsyncMetadataStore,
    Counter,
    Key,
    Leadership,
    MetadataStore,
    Node,
    Prefix,
    when,
)
from danube_raft.client.aio import leadership
from danube_raft.errors import Corrupt, LeaseNotFound
from tests.support.nodes.ports import free_ports

LIMIT_S = 20.0


def create_node(tmp_path):
    """Return a node that is not started yet."""
    client, raft = (f"127.0.0.1:{port}" for port in free_ports(2))
    return Node(data_dir=str(tmp_path / "data"), client_listen=client, raft_listen=raft, threads=True)


def wait_for_leadership(handle, is_leader):
    """Wait until the handle's `is_leader` has the given value, and return its state."""
    deadline = time.monotonic() + LIMIT_S
    while handle.is_leader != is_leader:
        assert time.monotonic() < deadline, handle.state
        handle.wait(100)
    return handle.state


def test_embedded_node_reports_leadership_until_stopped(tmp_path, monkeypatch):
    monkeypatch.setattr(leadership, "LONG_POLL_MS", 100)
    node = create_node(tmp_path)
    with node.leadership() as handle:
        assert handle.state == Leadership(False, None, None, 0)
        with node, MetadataStore(node.endpoint) as store:
            status = store.status()
            state = wait_for_leadership(handle, True)
            assert state == Leadership(True, status["node_id"], status["node_id"], status["term"])
            # This wait outlasts a poll, and the state does not change.
            assert handle.wait(300) is None
        assert wait_for_leadership(handle, False) == state._replace(is_leader=False, current_leader=None)


def test_failed_node_start_leaks_no_descriptors(tmp_path):
    """An application that keeps retrying would run out of descriptors."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "format.json").write_text("{")
    gc.collect()
    open_before = psutil.Process().num_fds()
    with pytest.raises(Corrupt):
        create_node(tmp_path).start()
    assert psutil.Process().num_fds() <= open_before


@pytest.mark.slow
async def test_async_store_writes_reads_and_watches_concurrently(tmp_path):
    with create_node(tmp_path) as node:
        async with AsyncMetadataStore(node.endpoint, timeout_ms=30_000) as store:
            listing = await store.list_and_watch("/k/")
            assert listing.records == []
            await asyncio.gather(*(store.put(f"/k/{number:04}", number) for number in range(1_000)))
            values = [(await anext(listing.watch)).value for _ in range(1_000)]
            assert sorted(values) == list(range(1_000))
            assert listing.watch.revision == 1_001
            records = await store.get_prefix("/k/")
            assert [record.value for record in records] == list(range(1_000))
            swaps = await asyncio.gather(*(store.compare_and_swap("/one", None, n) for n in range(50)))
            assert sum(map(bool, swaps)) == 1
            ids = await asyncio.gather(*(store.allocate_monotonic_id("ids") for _ in range(100)))
            assert sorted(ids) == list(range(1, 101))
            async with store.leadership() as handle:
                while not handle.is_leader:
                    await handle.wait(1_000)
                assert handle.node_id == (await store.status())["node_id"]


def test_transactions_leases_and_locks_work_on_real_node(tmp_path):
    with create_node(tmp_path) as node, MetadataStore(node.endpoint, timeout_ms=30_000) as store:
        lease, other_lease = store.lease_grant(60_000), store.lease_grant(60_000)
        store.put("/brokers/1", {"port": 1}, lease=lease)
        first = store.try_lock("/locks/a", lease)
        assert first
        assert store.get(f"/locks/a/{lease}").value is None
        second = store.try_lock("/locks/a", other_lease, wait_ms=50, value="b2")
        assert (bool(second), second.ahead) == (False, 1)
        get_owner_step, allocate_step = Key("/brokers/1").get(), Counter("jobs").allocate(10)
        txn = (
            when(Key(f"/locks/a/{lease}").has(create_revision=first.token), Prefix("/topics/").is_empty())
            .then(get_owner_step, Key("/topics/a").put("b1"), allocate_step, Prefix("/topics/").get(keys_only=True))
            .otherwise(Key("/topics/a").get())
        )
        outcome = store.txn(txn)
        assert outcome
        record = outcome[get_owner_step]
        assert (record.value, outcome[allocate_step], outcome[3].records[0].key) == ({"port": 1}, 1, "/topics/a")
        outcome = store.txn(txn)
        assert (outcome.held, outcome[0].value) == (False, "b1")
        with pytest.raises(KeyError):
            outcome[get_owner_step]
        assert [info.keys for info in store.lease_list()] == [2, 1]
        assert store.lease_revoke(lease) == 2
        assert store.try_lock("/locks/a", other_lease, wait_ms=1_000, value="b2")
        assert store.lease_keep_alive(other_lease) == (60_000,)
        with pytest.raises(LeaseNotFound, match=f"user: {lease}; all others were renewed$"):
            store.lease_keep_alive(lease, other_lease)
        with pytest.raises(LeaseNotFound, match=f"user: {lease}$"):
            store.lease_keep_alive(lease)


def test_watch_subscribes_at_first_read_and_loses_no_event(danube_store):
    def count_watches():
        return sum(row["watches"] for row in danube_store.usage()["prefixes"] if row["prefix"] == "/counted/")

    with danube_store.watch("/counted/") as watch:
        danube_store.put("/counted/a", 1)
        assert count_watches() == 0
        assert next(watch).record.key == "/counted/a"
        assert count_watches() == 1
    assert all(row["host"] == "127.0.0.1" and row["port"] for row in danube_store.usage()["clients"])
