"""Pickles written by releases 0.2.0 and 0.3.0 still load, although modules have moved and classes have new names."""

import pickle
from base64 import b64decode

import pytest

from danube_raft import (
    Event,
    Key,
    Leadership,
    Prefix,
    PutResult,
    QueuePosition,
    Record,
    SwapResult,
    VersionedValue,
    errors,
    when,
)
from danube_raft.client.core.operation import SnapshotInfo
from danube_raft.client.value import JSON
from danube_raft.wire.entry import MemberChangeRecord

# The output of `pickle.dumps(value, 4)` in release 0.2.0. Never regenerate these bytes.
RECORD_PICKLE = (
    b"\x80\x04\x95v\x00\x00\x00\x00\x00\x00\x00\x8c\x19danube_raft.client.record\x94\x8c\x06Record\x94\x93\x94)\x81\x94]"
    b'\x94(\x8c\x02/a\x94C\x07{"n":1}\x94K\x05K\x07K\x02K\tM\xe8\x03\x8c\x18danube_raft.client.value\x94\x8c\tJsonCodec'
    b"\x94\x93\x94)\x81\x94eb."
)
EVENT_PICKLE = (
    b"\x80\x04\x95\xac\x00\x00\x00\x00\x00\x00\x00\x8c\x19danube_raft.client.record\x94\x8c\x05Event\x94\x93\x94)\x81"
    b"\x94]\x94(\x8c\x06delete\x94h\x00\x8c\x06Record\x94\x93\x94)\x81\x94]\x94(\x8c\x02/a\x94NK\x05K\x08K\x00K\x00K\x00"
    b"\x8c\x18danube_raft.client.value\x94\x8c\tJsonCodec\x94\x93\x94)\x81\x94ebh\x07)\x81\x94]\x94(h\nC\x07"
    b'{"n":1}\x94K\x05K\x07K\x02K\tM\xe8\x03h\x0eebeb.'
)
LEADERSHIP_PICKLE = (
    b"\x80\x04\x95<\x00\x00\x00\x00\x00\x00\x00\x8c\x1ddanube_raft.client.attachment\x94\x8c\nLeadership\x94\x93\x94("
    b"\x88K\x03K\x03K\x04t\x94\x81\x94."
)
# The output of `pickle.dumps(value, 4)` in release 0.3.0.
RESULTS_PICKLE = b64decode(
    "gASVxQAAAAAAAABdlCiMGWRhbnViZV9yYWZ0LmNsaWVudC5yZWNvcmSUjAVQbGFjZZSTlEsFSwGGlIGUaAGMB1N3YXBwZWSUk5QoiEsHSwJOdJSB"
    "lGgBjAlWZXJzaW9uZWSUk5SMAi9hlEMBMZRLAoeUgZRoAYwHV3JpdHRlbpSTlChLB0sCTol0lIGUjCFkYW51YmVfcmFmdC5jbGllbnQuY29yZS5v"
    "cGVyYXRpb26UjAlTYXZlZE1ldGGUk5QoSwlLAUsKQwFolHSUgZRlLg=="
)
ERROR_PICKLE = b64decode(
    "gASVWwAAAAAAAACMEmRhbnViZV9yYWZ0LmVycm9yc5SMDFByb21pc2VzTG9zdJSTlIwQdGhlIGxvZyBpcyBlbXB0eZSFlFKUfZQojAdtZXNzYWdl"
    "lGgDjAdkZXRhaWxzlEsDdWIu"
)
MEMBER_CHANGE_PICKLE = b64decode(
    "gASVQQAAAAAAAACMFmRhbnViZV9yYWZ0LndpcmUuZW50cnmUjAZDaGFuZ2WUk5QoTegDjAVhZGRlZJRLAowDaDoxlIwBcpR0lIGULg=="
)
TXN_PICKLE = b64decode(
    "gASVQAIAAAAAAACMHmRhbnViZV9yYWZ0LmNsaWVudC50cmFuc2FjdGlvbpSMA1R4bpSTlGgAjAlDb25kaXRpb26Uk5QojAV2YWx1ZZSMAi9hlGgA"
    "jAVWYWx1ZZSTlEsBhZSBlIwBPZROdJSBlIWUKGgAjARTdGVwlJOUKYGUTn2UKIwJYXJndW1lbnRzlChoBmgISwKFlIGUiUsAiYl0lIwEbmFtZZSM"
    "A3B1dJSMBHJlYWSUjBlkYW51YmVfcmFmdC5jbGllbnQucmVjb3JklIwKV3JpdHRlbi5vZpSTlHWGlGJoECmBlE59lChoE2gGhZRoF4wDZ2V0lGgZ"
    "aACMDV9mb3VuZF9yZWNvcmSUk5R1hpRiaBApgZROfZQoaBNoBoiGlGgXjAZkZWxldGWUaBloAIwGX3Rha2VulJOUdYaUYmgQKYGUTn2UKGgTjAIv"
    "cJSMAi9xlIiHlGgXjAxkZWxldGVfcmFuZ2WUaBloAIwKX2FsbF90YWtlbpSTlHWGlGJoECmBlE59lChoEyhoLk6JTk5OjANrZXmUiUsATksATol0"
    "lGgXjAVyYW5nZZRoGWgAjAZfZm91bmSUk5R1hpRidJRoAIwGTmVzdGVklJOUKYGUTn2UKIwDdHhulGgCKWgQKYGUTn2UKGgTaAaJhpRoF2goaBlo"
    "AIwHX251bWJlcpSTlHWGlGKFlCmHlIGUaBMpaBdoQmgZjAhidWlsdGluc5SMB2dldGF0dHKUk5RoS4wHb3V0Y29tZZSGlFKUdYaUYoWUh5SBlC4="
)
RECORD = Record("/a", b'{"n":1}', create_revision=5, mod_revision=7, version=2, lease=9, created_at_ms=1_000)


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (RECORD_PICKLE, RECORD),
        (EVENT_PICKLE, Event("delete", Record("/a", None, 5, 8, 0, 0, 0), previous=RECORD)),
        (LEADERSHIP_PICKLE, Leadership(is_leader=True, current_leader=3, node_id=3, term=4)),
        (MEMBER_CHANGE_PICKLE, MemberChangeRecord(1_000, "added", 2, "h:1", "r")),
    ],
    ids=["Record", "Event", "Leadership", "MemberChangeRecord"],
)
def test_pickle_from_earlier_release_loads(data, expected):
    loaded = pickle.loads(data)
    assert type(loaded) is type(expected)
    assert loaded == expected


def test_unpickled_record_decodes_its_value():
    assert pickle.loads(RECORD_PICKLE).value == {"n": 1}
    assert pickle.loads(EVENT_PICKLE).previous.value == {"n": 1}


def test_pickled_results_load_as_renamed_classes():
    expected = [
        QueuePosition(5, 1),
        SwapResult(True, 7, 2, None),
        VersionedValue("/a", b"1", 2),
        PutResult(7, 2, None),
        SnapshotInfo(9, 1, 10, b"h"),
    ]
    loaded = pickle.loads(RESULTS_PICKLE)
    assert [(type(result), result) for result in loaded] == [(type(result), result) for result in expected]


def test_pickled_error_loads_as_renamed_class():
    error = pickle.loads(ERROR_PICKLE)
    assert (type(error), error.message, error.details) == (errors.RaftStateLost, "the log is empty", 3)


def test_pickled_transaction_keeps_its_request_and_decoders():
    key, prefix = Key("/a"), Prefix("/p")
    expected = when(key.has(value=1)).then(
        key.put(2, keep_lease=False), key.get(), key.take(), prefix.take(), prefix.get()
    )
    expected = expected.otherwise(when().then(key.delete()))
    loaded = pickle.loads(TXN_PICKLE)
    assert loaded.to_wire(JSON) == expected.to_wire(JSON)
    assert [step.read for step in loaded.steps] == [step.read for step in expected.steps]
    assert loaded.outcome((False, [(True, [(1,)])]), JSON)[0].results == [1]


def test_unpickled_txn_range_step_omits_default_sort_order():
    """Release 0.1.0 rejects a range step with an order."""
    step = pickle.loads(pickle.dumps(Prefix("/p").get()))
    assert step.to_wire(JSON) == ("range", "/p")
