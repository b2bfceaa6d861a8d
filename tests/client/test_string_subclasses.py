"""The client uses the string value of a subclass of `str`, whatever `str()` and `format()` return for it."""

import asyncio
from enum import Enum, StrEnum
from unittest import mock

import pytest

from danube_raft import AsyncMetadataStore, Counter, Key, Keys, MetadataStore, Node, Prefix, errors, when
from danube_raft.client.core.operation import member_change_op
from tests.support.nodes.ports import free_ports


class Path(str):
    __slots__ = ()


def as_str_enum(text):
    return StrEnum("Name", {"MEMBER": text}).MEMBER


def as_mixed_enum(text):
    return Enum("Name", {"MEMBER": text}, type=str).MEMBER


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory):
    client_address, raft_address = (f"127.0.0.1:{port}" for port in free_ports(2))
    data_dir = str(tmp_path_factory.mktemp("node") / "data")
    with Node(data_dir=data_dir, client_listen=client_address, raft_listen=raft_address, threads=True) as node:
        yield node.endpoint


@pytest.fixture(params=[Path, as_str_enum, as_mixed_enum])
def wrap(request):
    return request.param


@pytest.fixture
def client(endpoint, wrap):
    with MetadataStore([wrap(endpoint)], consistency=wrap("linearizable"), timeout_ms=20_000) as client:
        yield client
        client.delete_prefix(wrap("/app"))


@pytest.mark.process
def test_keys_and_prefixes_use_the_string_value(client, wrap):
    key, prefix = wrap("/app/é"), wrap("/app/")
    with client.watch([prefix]) as watch, client.watch(key, exact=True) as key_watch, client.mirror(prefix) as mirror:
        mirror.wait(client.put(key, 1).revision)
        assert next(watch).key == next(key_watch).key == mirror[key].key == "/app/é"
        assert list(mirror.copy(prefix)) == mirror.children() == ["/app/é"]

    assert client.compare_and_swap(key, 1.0, 2)
    assert client.put_with_ttl(key, 3, 60_000)
    assert client.put_many({key: 4}, keep_lease=False) == 1
    assert [client.get(key)] == list(client.get_many([key])) == client.range(prefix, wrap("/app0"))
    assert client.keys(prefix) == client.get_children(wrap("/app")) == ["/app/é"]

    conditions = Key(key).has(value=4), Prefix(prefix).is_not_empty(), Keys(prefix, wrap("/b")).version > 0
    outcome = client.txn(when(*conditions).then(Key(key).put(5), Prefix(prefix).get(order=wrap("version"))))
    assert [record.value for record in outcome[1].records] == [5]
    assert client.delete(key) == 1


@pytest.mark.process
def test_locks_counters_and_users_use_the_string_value(client, wrap, endpoint):
    with client.lock(wrap("/app/lock"), value="b1") as lock:
        assert lock.key == f"/app/lock/{lock.id}"
        assert client.txn(when(lock.fence))
        assert client.election(wrap("/app/lock")).leader().value == "b1"
        assert client.try_lock(wrap("/app/other"), lock)

    first_id = client.allocate_monotonic_id("ids")
    assert client.allocate_monotonic_id(wrap("ids")) == first_id + 1
    assert client.txn(when().then(Counter(wrap("ids")).allocate()))[0] == first_id + 2

    client.set_user(wrap("broker"), write=wrap("/app"))
    assert client.users(wrap("broker"))["broker"]["write"] == ["/app"]
    assert client.status(wrap(endpoint))
    with client.leadership(wrap(endpoint)) as leadership:
        assert any(state.is_leader for state in leadership.changes())


@pytest.mark.process
def test_async_election_uses_the_string_value(endpoint, wrap):
    async def campaign():
        async with AsyncMetadataStore(wrap(endpoint), timeout_ms=20_000) as client:
            election = client.election(wrap("/leader"))
            async with election.campaign("b1") as lock:
                assert (await election.leader()).key == lock.key == f"/leader/{lock.id}"

    asyncio.run(campaign())


def test_member_address_uses_the_string_value(wrap):
    assert member_change_op("add", wrap("127.0.0.1:1")).node == "127.0.0.1:1"


def test_key_file_uses_the_string_value(wrap, tmp_path):
    with pytest.raises(errors.ConfigInvalid, match=r"missing\.key"):
        MetadataStore("127.0.0.1:1", key_file=wrap(str(tmp_path / "missing.key")))


@pytest.mark.parametrize("key", [Enum("Name", {"MEMBER": "/a"}).MEMBER, mock.Mock(spec=str)], ids=["enum", "proxy"])
def test_object_that_is_no_string_is_rejected(store, key):
    with pytest.raises(errors.InvalidArgument, match="must be a string"):
        store.put(key, 1)
