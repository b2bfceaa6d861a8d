"""A call stores the values that it received, even if the application modifies them immediately afterwards.

Every argument is a fresh mutable object. It is overwritten when the client starts its next request, or when a bulk call
resumes its input. Stored values often have a different JSON encoding, so that comparisons need several requests.
"""

import inspect
import json
import pickle
import random
from types import SimpleNamespace

import pytest

from danube_raft import AsyncMetadataStore, Key, MetadataStore, errors, when
from danube_raft.client.core import comparison
from danube_raft.client.value import RAW
from tests.support.suite.seeds import series

OPERATIONS = 50
TIMEOUT_MS = 30_000
CLIENTS = pytest.mark.parametrize("client", [MetadataStore, AsyncMetadataStore])


async def resolve(result):
    return await result if inspect.iscoroutine(result) else result


async def close(handle):
    await resolve(handle.aclose() if hasattr(handle, "aclose") else handle.close())


class Application:
    """Performs random operations on a client, and on a dict of the number that each key must hold."""

    def __init__(self, store, raw, seed, monkeypatch):
        self.store, self.raw, self.monkeypatch = store, raw, monkeypatch
        self.random = random.Random(seed)
        self.prefix = f"/{seed}/"
        self.keys = [f"{self.prefix}{name}" for name in "abcdef"]
        self.model = {}
        self.mutable_args = []
        send = store._call

        def overwrite_and_send(*args, **kwargs):
            self.overwrite()
            return send(*args, **kwargs)

        monkeypatch.setattr(store, "_call", overwrite_and_send)

    def new_mutable_value(self, number):
        inner = [number]
        self.mutable_args.append(inner)
        return {"n": inner}

    def overwrite(self):
        while self.mutable_args:
            self.mutable_args.pop()[:] = ["/overwritten"]

    def choose_key_and_number(self):
        return self.random.choice(self.keys), self.random.randrange(3)

    def build_txn(self, key, other_key):
        """Return a transaction on two keys, and apply it to the model."""
        expected, *numbers = (self.random.randrange(3) for _ in range(4))
        should_succeed = self.model.get(key) == expected
        nested = when().then(Key(other_key).put(self.new_mutable_value(numbers[1]), keep_lease=False))
        txn = when(Key(key).has(value=self.new_mutable_value(expected))).then(
            Key(key).put(self.new_mutable_value(numbers[0]), keep_lease=False), nested
        )
        if should_succeed:
            self.model |= {key: numbers[0], other_key: numbers[1]}
        if self.random.random() < 0.6:
            step = Key(key).put(self.new_mutable_value(numbers[2]), keep_lease=False)
            txn = txn.otherwise(self.random.choice([step, when().then(step)]))
            if not should_succeed:
                self.model[key] = numbers[2]
        return txn

    async def write_other_encoding(self):
        for key in self.random.sample(self.keys, 4):
            self.model[key] = self.random.randrange(3)
            self.raw.put(key, b'{ "n": [%d.0] }' % self.model[key], keep_lease=False)

    async def put(self):
        key, number = self.choose_key_and_number()
        self.model[key] = number
        if self.random.random() < 0.5:
            await resolve(self.store.put(key, self.new_mutable_value(number), keep_lease=False))
        else:
            await resolve(self.store.put_with_ttl(key, self.new_mutable_value(number), 3_600_000))

    async def compare_and_swap(self):
        (key, expected), new = self.choose_key_and_number(), self.random.randrange(3)
        result = await resolve(
            self.store.compare_and_swap(
                key, self.new_mutable_value(expected), self.new_mutable_value(new), keep_lease=False
            )
        )
        assert bool(result) == (self.model.get(key) == expected)
        if result:
            self.model[key] = new

    async def txn(self):
        await resolve(self.store.txn(self.build_txn(*self.random.sample(self.keys, 2))))

    async def contended_txn(self):
        """After its last round, the client lets the nodes compare bytes."""
        key, other_key = self.random.sample(self.keys, 2)
        self.model[key] = self.random.randrange(3)
        await resolve(self.store.put(key, self.new_mutable_value(self.model[key]), keep_lease=False))
        with self.monkeypatch.context() as patch:
            patch.setattr(comparison, "MAX_OPTIMISTIC_ATTEMPTS", 1)
            await resolve(self.store.txn(self.build_txn(key, other_key)))

    async def put_many(self):
        pair = []

        def pairs():
            for _ in range(8):
                key, number = self.choose_key_and_number()
                self.model[key] = number
                pair[:] = key, self.new_mutable_value(number)
                yield pair

        await resolve(self.store.put_many(self.overwrite_after_each(pairs()), keep_lease=False))

    async def txn_many(self):
        keys = self.random.sample(self.keys, 6)
        await resolve(self.store.txn_many(self.overwrite_after_each(map(self.build_txn, keys[:3], keys[3:]))))

    def overwrite_after_each(self, items):
        def generate():
            for item in items:
                yield item
                self.overwrite()

        async def generate_async():
            for item in generate():
                yield item

        is_async = isinstance(self.store, AsyncMetadataStore) and self.random.random() < 0.5
        return generate_async() if is_async else generate()

    async def lock(self):
        name, number = f"/locks{self.prefix}", self.random.randrange(3)
        if self.random.random() < 0.5:
            lock = self.store.lock(name, value=self.new_mutable_value(number))
        else:
            lock = self.store.election(name).campaign(self.new_mutable_value(number))
        self.overwrite()
        await resolve(lock.open())
        assert json.loads(self.raw.get(lock.key).value) == {"n": [number]}
        await close(lock)

    async def set_user(self):
        paths = self.random.sample(self.keys, 2)
        self.mutable_args.append(list(paths))
        await resolve(self.store.set_user("reader", read=self.mutable_args[-1]))
        assert sorted(self.raw.users("reader")["reader"]["read"]) == sorted(paths)

    async def watch(self):
        key, number = self.choose_key_and_number()
        self.model[key] = number
        revision = self.raw.put(key, b'{"n":[%d]}' % number, keep_lease=False).revision
        self.mutable_args.append([key])
        watch = self.store.watch(self.mutable_args[-1], from_revision=revision)
        self.overwrite()
        self.raw.put("/overwritten", b"0")
        event = await anext(watch) if hasattr(watch, "__anext__") else next(watch)
        assert event.key == key
        await close(watch)

    async def run(self):
        comparisons = [self.write_other_encoding, self.compare_and_swap, self.txn, self.txn_many]
        other_operations = [self.put, self.put_many, self.contended_txn, self.lock, self.set_user, self.watch]
        for operation in self.random.choices(2 * comparisons + other_operations, k=OPERATIONS):
            await operation()
            stored = {record.key: json.loads(record.value) for record in self.raw.get_prefix(self.prefix)}
            assert stored == {key: {"n": [number]} for key, number in self.model.items()}, operation.__name__


@CLIENTS
@pytest.mark.parametrize("seed", series(2, long=20))
async def test_modified_arguments_do_not_change_what_is_stored(danube_node, client, seed, monkeypatch):
    endpoints = [danube_node.endpoint]
    store = client(endpoints, TIMEOUT_MS)
    endpoints.clear()
    try:
        with MetadataStore(danube_node.endpoint, TIMEOUT_MS, raw=True) as raw:
            await Application(store, raw, seed, monkeypatch).run()
    finally:
        await close(store)


def test_steps_and_conditions_keep_their_values_as_at_the_call(open_store, danube_node):
    row = {"ids": [0]}
    steps = [Key(f"/{row['ids'][0]}").put(row) for row["ids"][0] in range(3)]
    txn = when(Key("/2").has(value=row), Key("/2").value == row).then(Key("/a").put(row))
    row["ids"].clear()
    with open_store(danube_node.endpoint, TIMEOUT_MS) as store:
        store.txn(when().then(steps))
        assert store.txn(txn)
        assert store.txn(pickle.loads(pickle.dumps(txn)))
        assert [record.value["ids"] for record in store.get_prefix("/")] == [[0], [1], [2], [2]]


def test_step_keeps_the_bytes_of_a_reused_buffer():
    buffer = bytearray(b"a")
    txn = when().then(Key("/a").put(buffer), Key("/b").put(memoryview(buffer)))
    buffer[:] = b"z"
    assert [step[2] for step in txn.to_wire(RAW).then] == [b"a", b"a"]


def test_step_keeps_the_fields_of_a_custom_object():
    job = SimpleNamespace(ids=[1])
    txn = when().then(Key("/a").put([job]))
    job.ids.clear()
    assert txn.to_wire(SimpleNamespace(encode=lambda jobs: bytes(jobs[0].ids))).then[0][2] == b"\1"


def test_step_rejects_a_value_that_cannot_be_copied():
    cycle = []
    cycle.append(cycle)
    for value in ({"ids": (number for number in range(3))}, cycle):
        with pytest.raises(errors.InvalidArgument, match="cannot copy the value"):
            Key("/a").put(value)


def test_put_many_copies_reused_raw_buffer_when_it_is_yielded(open_store, node):
    buffer = bytearray(1)

    def pairs():
        for buffer[0] in range(4):
            yield f"/k/{buffer[0]}", memoryview(buffer) if buffer[0] % 2 else buffer

    with open_store(node.endpoint, raw=True) as store:
        store.put_many(pairs())
    assert [record[1] for record in node.records.values()] == [b"\0", b"\1", b"\2", b"\3"]


class IdentityCodec:
    encode = decode = staticmethod(lambda value: value)


@pytest.mark.usefixtures("long_attempt_timeout")
@pytest.mark.parametrize("buffer", [bytearray(b"/a"), memoryview(bytearray(b"/a"))], ids=["bytearray", "memoryview"])
def test_mutable_buffer_as_key_or_encoded_value_is_rejected(open_store, node, buffer):
    """A request keeps its arguments for retries, so it accepts only immutable ones."""
    with open_store(node.endpoint, codec=IdentityCodec()) as store:
        for key, value in ((buffer, b"1"), ("/a", buffer)):
            txns = [when().then(Key(key).put(value)), when(Key(key).has(value=value))]
            error_types = []
            store.put_many(
                [(key, value)], on_error=lambda _, error, rejections=error_types: rejections.append(type(error))
            )
            store.txn_many(txns, on_error=lambda _, error, rejections=error_types: rejections.append(type(error)))
            assert error_types == [errors.InvalidArgument] * 3
            for method, *args in (("put", key, value), ("compare_and_swap", key, value, b"2")):
                with pytest.raises(errors.InvalidArgument):
                    getattr(store, method)(*args)
    assert {request[1] for request in node.requests} == {"range"}


def test_direct_write_does_not_copy_its_value(open_store, danube_node):
    codec = SimpleNamespace(encode=bytes, decode=list)
    with open_store(danube_node.endpoint, TIMEOUT_MS, codec=codec) as store:
        store.update("/a", lambda _: (number for number in [1]))
        store.put("/a", (number for number in [2]), keep_lease=True)
        record = store.get("/a")
        assert (record.value, record.version) == ([2], 2)
