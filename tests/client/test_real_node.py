"""The asynchronous store and the handles against a real node."""

import asyncio
import time

import psutil
import pytest
from ports import free_ports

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
from danube_raft.client.core import leader_view
from danube_raft.errors import Corrupt, LeaseNotFound

LIMIT_S = 20.0


def node_in(tmp_path):
    """One that is not started yet."""
    client, raft = (f"127.0.0.1:{port}" for port in free_ports(2))
    return Node(data_dir=str(tmp_path / "data"), client_listen=client, raft_listen=raft, threads=True)


def reached(handle, leads):
    """The state once the node leads, or does not."""
    deadline = time.monotonic() + LIMIT_S
    while handle.is_leader != leads:
        assert time.monotonic() < deadline, handle.state
        handle.wait(100)
    return handle.state


def test_a_node_says_that_it_leads_until_it_is_stopped(tmp_path, monkeypatch):
    monkeypatch.setattr(leader_view, "LONG_POLL_MS", 100)
    node = node_in(tmp_path)
    with node.leadership() as handle:
        assert handle.state == Leadership(False, None, None, 0)
        with node, MetadataStore(node.endpoint) as store:
            status = store.status()
            state = reached(handle, True)
            assert state == Leadership(True, status["node_id"], status["node_id"], status["term"])
            # Longer than one poll waits: it is asked again and stays sure.
            assert handle.wait(300) is None
        assert reached(handle, False) == state._replace(is_leader=False, current_leader=None)


def test_a_node_that_cannot_start_leaves_nothing_open(tmp_path):
    """A program that tries again and again would run out of descriptors."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "format.json").write_text("{")
    open_before = psutil.Process().num_fds()
    with pytest.raises(Corrupt):
        node_in(tmp_path).start()
    assert psutil.Process().num_fds() == open_before


async def test_tasks_write_read_and_watch(tmp_path):
    with node_in(tmp_path) as node:
        async with AsyncMetadataStore(node.endpoint, timeout_ms=30_000) as store:
            listing = await store.list_and_watch("/k/")
            assert listing.records == []
            await asyncio.gather(*(store.put(f"/k/{number:04}", number) for number in range(1_000)))
            seen = [(await anext(listing.watch)).value for _ in range(1_000)]
            assert sorted(seen) == list(range(1_000))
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


def test_transactions_leases_and_locks(tmp_path):
    with node_in(tmp_path) as node, MetadataStore(node.endpoint, timeout_ms=30_000) as store:
        lease, other = store.lease_grant(60_000), store.lease_grant(60_000)
        store.put("/brokers/1", {"port": 1}, lease=lease)
        first = store.try_lock("/locks/a", lease)
        assert first
        assert store.get(f"/locks/a/{lease}").value is None
        second = store.try_lock("/locks/a", other, wait_ms=50, value="b2")
        assert (bool(second), second.ahead) == (False, 1)
        owner, number = Key("/brokers/1").get(), Counter("jobs").allocate(10)
        move = (
            when(Key(f"/locks/a/{lease}").has(create_revision=first.token), Prefix("/topics/").is_empty())
            .then(owner, Key("/topics/a").put("b1"), number, Prefix("/topics/").get(keys_only=True))
            .otherwise(Key("/topics/a").get())
        )
        outcome = store.txn(move)
        assert outcome
        record = outcome[owner]
        assert (record.value, outcome[number], outcome[3].records[0].key) == ({"port": 1}, 1, "/topics/a")
        outcome = store.txn(move)
        assert (outcome.held, outcome[0].value) == (False, "b1")
        with pytest.raises(KeyError):
            outcome[owner]
        assert [info.keys for info in store.lease_list()] == [2, 1]
        assert store.lease_revoke(lease) == 2
        assert store.try_lock("/locks/a", other, wait_ms=1_000, value="b2")
        assert store.lease_keep_alive(other) == (60_000,)
        with pytest.raises(LeaseNotFound, match=f"user: {lease}; all others were renewed$"):
            store.lease_keep_alive(lease, other)
        with pytest.raises(LeaseNotFound, match=f"user: {lease}$"):
            store.lease_keep_alive(lease)


def test_a_node_counts_a_watch_from_its_first_read_on_and_no_event_is_lost(danube_store):
    def watches():
        return sum(row["watches"] for row in danube_store.usage()["prefixes"] if row["prefix"] == "/counted/")

    with danube_store.watch("/counted/") as watch:
        danube_store.put("/counted/a", 1)
        assert watches() == 0
        assert next(watch).record.key == "/counted/a"
        assert watches() == 1
    assert all(row["host"] == "127.0.0.1" and row["port"] for row in danube_store.usage()["clients"])
