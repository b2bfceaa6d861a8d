"""Pickles written by release 0.2.0 still load, although modules have moved since."""

import pickle

import pytest

from danube_raft import Event, Leadership, Record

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
RECORD = Record("/a", b'{"n":1}', create_revision=5, mod_revision=7, version=2, lease=9, created_at_ms=1_000)


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (RECORD_PICKLE, RECORD),
        (EVENT_PICKLE, Event("delete", Record("/a", None, 5, 8, 0, 0, 0), previous=RECORD)),
        (LEADERSHIP_PICKLE, Leadership(is_leader=True, current_leader=3, node_id=3, term=4)),
    ],
    ids=["Record", "Event", "Leadership"],
)
def test_released_pickle_loads(data, expected):
    loaded = pickle.loads(data)
    assert type(loaded) is type(expected)
    assert loaded == expected


def test_unpickled_record_decodes_its_value():
    assert pickle.loads(RECORD_PICKLE).value == {"n": 1}
    assert pickle.loads(EVENT_PICKLE).previous.value == {"n": 1}
