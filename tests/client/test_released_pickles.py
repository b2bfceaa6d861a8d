"""Records and events that a program has pickled with an earlier release still load."""

import pickle

from danube_raft import Event, Key, Prefix, Record, when
from danube_raft.client.value import JSON

# The stored output of `pickle.dumps(value, 4)`. Never regenerate these bytes.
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
RECORD = Record("/a", b'{"n":1}', create_revision=5, mod_revision=7, version=2, lease=9, created_at_ms=1_000)


def test_pickle_from_earlier_release_loads():
    assert pickle.loads(RECORD_PICKLE) == RECORD
    assert pickle.loads(EVENT_PICKLE) == Event("delete", Record("/a", None, 5, 8, 0, 0, 0), previous=RECORD)


def test_unpickled_record_decodes_its_value():
    assert pickle.loads(RECORD_PICKLE).value == {"n": 1}
    assert pickle.loads(EVENT_PICKLE).previous.value == {"n": 1}


def test_pickled_transaction_keeps_its_request_and_decoders():
    key, prefix = Key("/a"), Prefix("/p")
    expected = when(key.has(value=1)).then(
        key.put(2, keep_lease=False), key.get(), key.take(), prefix.take(), prefix.get()
    )
    expected = expected.otherwise(when().then(key.delete()))
    loaded = pickle.loads(pickle.dumps(expected))
    assert loaded.to_wire(JSON) == expected.to_wire(JSON)
    assert [step.read for step in loaded.steps] == [step.read for step in expected.steps]
    assert loaded.outcome((False, [(True, [(1,)])]), JSON)[0].results == [1]
