"""An edit of `record.value` is never lost silently, and never shows to another reader."""

import copy
import pickle
import queue
from dataclasses import asdict, dataclass
from types import SimpleNamespace

import pytest

from danube_raft import Event, Key, Record, Revision, when
from danube_raft.client.lost_edit import encode_new_value
from danube_raft.client.value import JSON

RAW = b'{"ids":[{"n":1}],"n":3}'
STORED = {"ids": [{"n": 1}], "n": 3}


def build_record(**fields):
    return Record("/a", RAW, 5, 5, 1, 0, 0, **fields)


@pytest.mark.parametrize("wrap", [lambda record: record, lambda record: Event("put", record)], ids=["record", "event"])
@pytest.mark.parametrize(
    "edit",
    [
        "record.value['n'] = 6",
        "record.value['n'] += 1",
        "del record.value['n']",
        "record.value['ids'][0]['n'] = 6",
        "record.value['ids'].append(record.value['n'])",
        "record.value.update(a=record.value['n'], b=record.value['n'])",
        "for item in record.value['ids']: item['n'] = 6",
        "dict.clear(record.value)",
    ],
)
def test_write_after_lost_edit_raises(wrap, edit):
    record = wrap(build_record())
    exec(edit, {"record": record})
    assert record.value == STORED
    with pytest.raises(TypeError, match=r"value = record\.value"):
        encode_new_value(JSON, record.value)
    assert encode_new_value(JSON, copy.copy(record.value)) == RAW


def test_helper_can_edit_and_write_its_copy_repeatedly():
    def increment(record):
        value = record.value
        value["n"] += 1
        return encode_new_value(JSON, value)

    record = build_record()
    assert {increment(record) for _ in range(5)} == {RAW.replace(b"3", b"4")}


def test_copies_in_variables_are_independent():
    record = build_record()
    for number in range(10):
        value = record.value
        value["ids"].append(number)
        assert value["ids"] == [{"n": 1}, number]
        assert type(value) is dict
    assert record.value == STORED


def test_reading_the_value_changes_no_field_copy_or_pickle():
    record = build_record()
    record.value["n"] = 6
    assert pickle.dumps(record) == pickle.dumps(build_record())
    assert asdict(record).keys() == asdict(build_record()).keys()
    assert record == build_record()
    assert copy.copy(record).value == STORED


@dataclass
class Job:
    n: int = 3


class Incomparable:
    __hash__ = None

    def __eq__(self, other):
        raise ValueError


def test_lost_edit_of_custom_object_raises():
    record = build_record(codec=SimpleNamespace(decode=lambda _: Job()))
    record.value.n = 6
    with pytest.raises(TypeError, match="lacks the edit"):
        encode_new_value(JSON, record.value)


@pytest.mark.parametrize("build", [object, Incomparable, lambda: [float("nan")]])
def test_value_without_equality_can_be_read_repeatedly(build):
    record = build_record(codec=SimpleNamespace(decode=lambda _: build()))
    for _ in range(5):
        assert record.value is not None


def test_swap_never_stores_the_value_without_its_edit(danube_store):
    danube_store.put("/a", STORED)
    record = danube_store.get("/a")
    record.value["n"] = 6
    for write in (
        lambda: danube_store.compare_and_swap("/a", Revision(record.mod_revision), record.value),
        lambda: danube_store.put("/a", record.value),
        lambda: danube_store.put_with_ttl("/a", record.value, 60_000),
        lambda: danube_store.put_many([("/a", record.value)]),
        lambda: danube_store.txn(when().then(Key("/a").put(record.value))),
    ):
        with pytest.raises(TypeError):
            write()
    assert danube_store.get("/a").version == 1

    value = record.value
    value["n"] = 6
    assert danube_store.compare_and_swap("/a", record.value, value)
    assert danube_store.get("/a").value["n"] == 6


def test_edit_never_reaches_a_mirror(danube_store):
    danube_store.put("/a", STORED)
    changes = queue.SimpleQueue()
    with danube_store.mirror("/", on_change=changes.put) as mirror:
        (event,) = changes.get(timeout=60)
        for record in (mirror["/a"], *mirror.values(), *mirror.copy().values(), event):
            record.value["n"] = 6
            assert mirror["/a"].value == STORED
            with pytest.raises(TypeError):
                danube_store.put("/a", record.value)
