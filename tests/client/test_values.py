"""A store returns plain data, which can be copied, pickled, converted to a dict, and constructed in tests."""

import copy
import dataclasses
import inspect
import json
import pickle
import random
from datetime import UTC, datetime
from decimal import Decimal
from uuid import uuid4

import pytest

from danube_raft import (
    Counter,
    Event,
    Key,
    Leadership,
    LeaseInfo,
    MetadataStore,
    Outcome,
    Prefix,
    PutResult,
    QueuePosition,
    Record,
    Revision,
    SwapResult,
    VersionedValue,
    errors,
    when,
)
from danube_raft.client.core.operation import NodeDigest, SnapshotInfo
from danube_raft.client.value import JSON

RECORD = Record("/a", b'{"n":1}', 5, 6, 2, 0, 1_700_000_000_000)
GET, PUT, LIST = Key("/a").get(), Key("/a").put(2, prev=True), Prefix("/").get()
TXN = when(Key("/a").exists()).then(GET, PUT, LIST, Key("/b").delete())
OUTCOME = Outcome(True, (GET, PUT), [RECORD, PutResult(7, 3, RECORD)])
VALUES = [
    RECORD, Event("put", RECORD), Event("delete", RECORD, RECORD), PutResult(5, 1, RECORD),
    SwapResult(False, 0, 0, RECORD), VersionedValue("/a", b"1", 1), Revision(5), LeaseInfo(7, 1_000, 500, 2),
    QueuePosition(5, 0), Leadership(True, 1, 1, 3), SnapshotInfo(1, 1, 10, b""), NodeDigest(1, 1, b""),
]  # fmt: skip


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_result_objects_can_be_copied_and_pickled(value):
    for clone in (copy.copy(value), copy.deepcopy(value), pickle.loads(pickle.dumps(value))):
        assert clone == value
        assert type(clone) is type(value)


def test_copied_record_decodes_its_value():
    for clone in (copy.deepcopy(RECORD), pickle.loads(pickle.dumps(RECORD))):
        assert clone.value == {"n": 1}
    assert dataclasses.asdict(Event("put", RECORD))["record"]["raw"] == b'{"n":1}'


def test_transactions_and_their_results_can_be_copied_and_pickled():
    copied = copy.deepcopy(OUTCOME)
    assert copied[GET] == RECORD
    assert copied[PUT].previous == RECORD
    unpickled = pickle.loads(pickle.dumps(OUTCOME))
    assert (unpickled.held, unpickled.results) == (True, OUTCOME.results)
    for clone in (copy.deepcopy(TXN), pickle.loads(pickle.dumps(TXN))):
        assert [step.name for step in clone.steps] == ["get", "put", "range", "delete"]
        assert clone.conditions == TXN.conditions


def test_pickling_store_raises_clear_error():
    with MetadataStore("127.0.0.1:1") as store:
        for unpicklable in (store, store.mirror("/a"), store.lock("/a"), store.lease()):
            with pytest.raises(TypeError, match="a store cannot be pickled: open a new store"):
                pickle.dumps(unpicklable)
        assert isinstance(copy.copy(store), MetadataStore)


def test_pickled_error_keeps_details():
    error = pickle.loads(pickle.dumps(errors.Compacted("gone", 5)))
    assert (type(error), error.message, error.details) == (errors.Compacted, "gone", 5)


def test_records_and_events_are_frozen_with_stable_fields():
    fields = ["key", "raw", "create_revision", "mod_revision", "version", "lease", "created_at_ms", "codec"]
    assert list(inspect.signature(Record).parameters) == fields
    assert list(inspect.signature(Event).parameters) == ["kind", "record", "previous"]
    for value, field in ((RECORD, "version"), (Event("put", RECORD), "kind")):
        with pytest.raises(dataclasses.FrozenInstanceError):
            setattr(value, field, 0)


def test_key_has_condition_rejects_unknown_or_missing_field():
    with pytest.raises(errors.InvalidArgument, match=r"takes one or more of value, version"):
        Key("/a").has(valu=1)
    with pytest.raises(errors.InvalidArgument):
        Key("/a").has(exists=True)
    with pytest.raises(errors.InvalidArgument):
        Key("/a").has()
    fields = {"value": None, "lease": 7}
    assert [condition.field for condition in Key("/a").has(**fields)] == ["value", "lease"]


def test_key_prefix_and_counter_builders_have_name_attribute():
    assert [builder_class("/a").name for builder_class in (Key, Prefix, Counter)] == ["/a"] * 3


@pytest.mark.parametrize(
    "value",
    [
        datetime.now(UTC), Decimal(1), uuid4(), {1}, b"a", RECORD, {"a": [datetime.now(UTC)]},
        float("nan"), {1: 1, "1": 1},
    ],
    ids=lambda value: type(value).__name__,
)  # fmt: skip
def test_non_json_value_is_rejected_with_remedy(value):
    with pytest.raises(errors.InvalidArgument, match=r"Convert it first, .*codec="):
        JSON.encode(value)


@pytest.mark.parametrize("seed", range(3))
def test_json_codec_accepts_the_same_texts_as_json_loads(seed):
    rng = random.Random(seed)
    pieces = ['{"a":[1,2.5]}', '" é "', "null", "7", "[", "]", ",", " ", "\t", "\r\n", "\f", "\xa0", "\ufeff", "\0"]
    for _ in range(2_000):
        text = "".join(rng.choices(pieces, k=rng.randrange(5)))
        try:
            expected = json.loads(text)
        except ValueError:
            with pytest.raises(errors.InvalidArgument):
                JSON.decode(text.encode())
        else:
            assert JSON.decode(text.encode()) == expected
