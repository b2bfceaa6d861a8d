"""A JSON `record.value` rejects every edit, reads like a plain value, and can be written back."""

import copy
import json
import pickle
import pprint
import queue
import random
import tracemalloc
from dataclasses import asdict, dataclass
from types import SimpleNamespace

import msgpack
import pytest

from danube_raft import Event, Key, Prefix, Record, Revision, when
from danube_raft.client.value import JSON
from tests.support.suite.seeds import series

RAW = b'{"ids":[{"n":1}],"n":3}'
STORED = {"ids": [{"n": 1}], "n": 3}
DICT_EDITS = [
    "value['n'] = 6", "del value['n']", "value |= {}", "value.clear()", "value.pop('n')", "value.popitem()",
    "value.setdefault('a')", "value.update(n=6)",
]  # fmt: skip
LIST_EDITS = [
    "value[0] = 6", "value[:] = []", "del value[0]", "value += [6]", "value *= 2", "value.append(6)", "value.clear()",
    "value.extend([6])", "value.insert(0, 6)", "value.pop()", "value.remove(6)", "value.reverse()", "value.sort()",
]  # fmt: skip
DICT_READS = [
    lambda value: [value[name] for name in value.keys()],  # noqa: SIM118 -- `keys` converts no child
    lambda value: [value.get(name) for name in value.keys()],  # noqa: SIM118
    lambda value: list(value.values()),
    lambda value: [child for _, child in value.items()],
    *(
        lambda value, clone=clone: list(clone(value).values())
        for clone in (dict, copy.copy, dict.copy, lambda d: {**d}, lambda d: d | {}, lambda d: {} | d)
    ),
]
LIST_READS = [
    list,
    copy.copy,
    lambda value: [value[index] for index in range(len(value))],
    lambda value: value[:],
    lambda value: value.copy(),
    lambda value: list(reversed(value))[::-1],
    lambda value: value + [],  # noqa: RUF005 -- the operator is under test
    lambda value: [] + value,  # noqa: RUF005
    lambda value: build_record(b"[]").value + value,
    lambda value: value * 1,
    lambda value: 1 * value,
]


def build_record(raw=RAW, **fields):
    return Record("/a", raw, 5, 5, 1, 0, 0, **fields)


def build_json(rng, depth):
    if depth == 0 or rng.random() < 0.1:
        return rng.choice([None, True, 1, 2.5, "[{"])
    children = [build_json(rng, depth - 1) for _ in range(rng.randrange(4))]
    return children if rng.random() < 0.5 else dict(zip("abc", children, strict=False))


def check_rejects_edits(value):
    for edit in DICT_EDITS if isinstance(value, dict) else LIST_EDITS:
        with pytest.raises(TypeError, match=r"value = record\.decode\(\)"):
            exec(edit, {"value": value})


def check_read_only(value, expected, rng):
    """Reach every level by a random way of reading, and try to edit it before and after that."""
    if isinstance(expected, dict | list):
        is_dict = isinstance(expected, dict)
        check_rejects_edits(value)
        children = rng.choice(DICT_READS if is_dict else LIST_READS)(value)
        check_rejects_edits(value)
        for child, expected_child in zip(children, expected.values() if is_dict else expected, strict=True):
            check_read_only(child, expected_child, rng)
    assert isinstance(value, type(expected))
    assert value == expected


@pytest.mark.parametrize("seed", series(30, long=1000))
def test_value_is_read_only_at_every_depth(seed):
    rng = random.Random(seed)
    expected = build_json(rng, 4)
    check_read_only(build_record(JSON.encode(expected)).value, expected, rng)


@pytest.mark.parametrize(
    ("raw", "read"),
    [*((b'{"a":[],"b":{}}', read) for read in DICT_READS), *((b"[[],{}]", read) for read in LIST_READS)],
)
def test_every_first_read_returns_read_only_children(raw, read):
    children = read(build_record(raw).value)
    assert children == [[], {}]
    for child in children:
        check_rejects_edits(child)


@pytest.mark.parametrize(
    "convert", [repr, pprint.pformat, json.dumps, lambda value: json.dumps(value, indent=1), msgpack.packb, JSON.encode]
)
def test_value_is_formatted_like_a_plain_one(convert):
    assert convert(build_record().value) == convert(STORED)
    assert convert([{"old": build_record().value["ids"]}]) == convert([{"old": STORED["ids"]}])


@pytest.mark.parametrize(
    "clone",
    [
        Record.decode,
        lambda record: copy.deepcopy(record.value),
        lambda record: pickle.loads(pickle.dumps(record.value)),
    ],
)
def test_copy_is_plain_at_every_depth(clone):
    record = build_record()
    value = clone(record)
    assert value == STORED
    assert (type(value), type(value["ids"]), type(value["ids"][0])) == (dict, list, dict)
    value["ids"][0]["n"] = 6
    assert record.value == STORED


def test_record_without_a_value_decodes_to_none():
    assert build_record(None).decode() is None


def test_extending_a_plain_list_with_a_value_edits_it_in_place():
    plain = alias = []
    plain += build_record().value["ids"]
    assert alias == STORED["ids"]


@dataclass
class Topic:
    ids: list[dict[str, int]]
    n: int


def test_value_fills_a_dataclass():
    assert asdict(Topic(**build_record().value)) == STORED


@pytest.mark.slow
def test_pydantic_validates_and_serializes_a_value():
    from pydantic import TypeAdapter

    assert TypeAdapter(Topic).validate_python(build_record().value) == Topic(**STORED)
    assert TypeAdapter(dict[str, list | int]).validate_python(build_record().value, strict=True) == STORED
    assert TypeAdapter(Topic).dump_json(Topic(**build_record().value)) == RAW


def test_deepest_value_can_be_read_and_written_back():
    raw = b'{"a":[' * 300 + b"]}" * 300
    assert JSON.encode(build_record(raw).value) == raw


def test_custom_codec_keeps_its_own_object():
    value = {"ids": []}
    record = build_record(codec=SimpleNamespace(decode=lambda _: value))
    assert record.value is record.decode() is value


def test_reading_a_value_leaves_no_memory_behind():
    records = [build_record() for _ in range(1000)]
    tracemalloc.start()
    try:
        assert all(record.value["ids"][0] for record in records)
        assert tracemalloc.get_traced_memory()[0] < 30 * len(records)
    finally:
        tracemalloc.stop()


def test_every_source_of_values_is_read_only(danube_store):
    store = danube_store
    revision = store.put("/k/a", STORED).revision
    previous = store.put("/k/a", STORED, prev=True).previous
    outcome = store.txn(when().then(Key("/k/a").get(), Prefix("/k/").get()))
    sources = [previous, store.get("/k/a"), *store.get_prefix("/k/"), *store.get_many(["/k/a"])]
    sources += [outcome[0], *outcome[1].records, store.compare_and_swap("/k/a", None, 1).current]
    with store.watch("/k/", from_revision=revision + 1, prev=True) as watch:
        event = next(watch)
        sources += [event, event.previous]
    changes = queue.SimpleQueue()
    with store.mirror("/k/", on_change=changes.put) as mirror:
        sources += [*changes.get(timeout=60), mirror["/k/a"], *mirror.values()]
    election = store.election("/e")
    with election.campaign(STORED):
        sources += [election.leader(), store.lock_list("/e")[0][0].holder]

    for source in sources:
        check_read_only(source.value, STORED, random.Random(0))
        record = source.record if isinstance(source, Event) else source
        assert type(record.decode()["ids"]) is list


def test_value_can_be_written_back(open_store, danube_node):
    with open_store(danube_node.endpoint) as store:
        store.put("/a", STORED)
        record = store.get("/a")
        assert store.compare_and_swap("/a", Revision(record.mod_revision), record.value)
        assert store.compare_and_swap("/a", record.value, {**record.value})
        store.put("/b", record.value)
        store.put_with_ttl("/c", record.value, 60_000)
        store.put_many({"/d": record.value})
        assert store.txn(when(Key("/a").has(value=record.value)).then(Key("/e").put(record.value)))
        store.update("/f", lambda _: {"n": 3, "ids": record.value["ids"]})
        assert [each.raw for each in store.get_prefix("/")] == [RAW] * 6


def test_update_passes_a_copy_to_edit(open_store, danube_node):
    def add_id(value):
        value["ids"].append(2)
        return value

    with open_store(danube_node.endpoint) as store:
        for _ in range(2):
            store.update("/a", add_id, default=build_record().value)
        assert store.get("/a").value["ids"] == [{"n": 1}, 2, 2]
