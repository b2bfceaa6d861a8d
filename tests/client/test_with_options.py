"""`with_options` changes the options of one object, and shares everything else."""

import asyncio
import gc

import psutil
import pytest

from danube_raft import AsyncMetadataStore, MetadataStore, State, errors
from tests.support.client.blocking_store import is_closed
from tests.support.nodes.real_node import until


class Text:
    def encode(self, value):
        return value.encode()

    def decode(self, data):
        return data.decode()


@pytest.fixture
def client(danube_node, open_store):
    with open_store(danube_node.endpoint) as store:
        yield store


def test_codec_and_raw_apply_to_the_result_only_and_are_inherited(client):
    client.put("/a", "x")
    text = client.with_options(codec=Text())
    raw = text.with_options(raw=True)

    assert client.get("/a").value == "x"
    assert text.with_options(timeout_ms=9_000).get("/a").value == '"x"'
    assert raw.with_options(timeout_ms=9_000).get("/a").value == b'"x"'
    assert raw.with_options(raw=False).get("/a").value == '"x"'
    assert raw.with_options(codec=Text()).get("/a").value == '"x"'
    assert client.with_options(codec=Text(), raw=True).get("/a").value == b'"x"'


@pytest.mark.parametrize(
    "options", [{"timeout_ms": 0}, {"timeout_ms": 1.5}, {"consistency": "strong"}, {"consistency": ""}]
)
def test_invalid_option_is_rejected_at_once(store, options):
    with pytest.raises(errors.InvalidArgument):
        store.with_options(**options)


def test_timeout_and_consistency_apply_without_a_quorum(danube_cluster, open_store):
    leader = danube_cluster.leader()
    with open_store(danube_cluster.endpoints, timeout_ms=20_000, key_file="") as client:
        client.put("/a", 1)
        for node in danube_cluster.nodes:
            if node is not leader:
                danube_cluster.kill(node)

        assert client.with_options(consistency="stale").get("/a").value == 1
        with pytest.raises(errors.Uncertain, match="300 ms"):
            client.with_options(timeout_ms=300).put("/a", 2)


def test_results_share_the_connections_and_the_session(client):
    client.put("/a", 0)
    descriptor_count = psutil.Process().num_fds()
    derived_clients = [client.with_options(timeout_ms=9_000) for _ in range(20)]
    for number, derived in enumerate(derived_clients):
        derived.put("/a", number)

    assert psutil.Process().num_fds() <= descriptor_count
    assert all(derived._pool.session is client._pool.session for derived in derived_clients)


@pytest.mark.parametrize("closed_index", [0, 1])
def test_closing_either_object_closes_both(client, closed_index):
    clients = [client, client.with_options(raw=True)]
    clients[closed_index].close()
    for each in clients:
        assert is_closed(each)
        with pytest.raises(errors.Rejected, match="closed"):
            each.get("/a")


@pytest.mark.parametrize("kept_index", [0, 1])
def test_dropping_either_object_leaves_the_other_open(danube_node, kept_index):
    clients = [MetadataStore(danube_node.endpoint)]
    clients.append(clients[0].with_options(timeout_ms=9_000))
    kept = clients[kept_index]
    with clients[1 - kept_index].lease():
        clients.clear()
    gc.collect()

    with kept.lock("/lock") as lock:
        assert kept.get(lock.key).create_revision == lock.token
    context = kept._pool.context
    del kept, lock
    gc.collect()
    until(lambda: context.closed, "the end of the context")


def test_background_objects_have_the_options_of_their_creator(danube_store):
    text = danube_store.with_options(codec=Text())
    text.put("/a", "1")
    with text.mirror("/a") as text_mirror, danube_store.mirror("/a") as json_mirror, danube_store.lease() as lease:
        assert (text_mirror["/a"].value, json_mirror["/a"].value) == ("1", 1)
        with text.lock("/lock", lease=lease, value="b1") as lock:
            assert text.get(lock.key).raw == b"b1"
            lock.proclaim("b2")
            assert text.get(lock.key).raw == b"b2"
            assert lock.state is State.CONNECTED


def test_async_lock_takes_a_lease_of_the_other_object(danube_node):
    async def main():
        async with AsyncMetadataStore(danube_node.endpoint) as store:
            text = store.with_options(codec=Text())
            async with text.lease() as lease, store.lock("/lock", lease=lease, value="b1") as lock:
                return await store.get(lock.key), lease.id

    record, lease_id = asyncio.run(main())
    assert (record.raw, record.lease) == (b'"b1"', lease_id)
