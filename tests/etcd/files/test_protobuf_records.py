"""The encoder of etcd's KeyValue gives the same bytes as the protobuf library."""

import random

import pytest

from danube_raft.etcd.api import messages
from danube_raft.etcd.api.records import fill_key_value
from danube_raft.etcd.api.watches.encoding import encode_events, encode_watch_id
from danube_raft.etcd.files import protobuf_records
from danube_raft.etcd.files.protobuf_records import CHUNK_BYTES, encode_in_chunks
from danube_raft.wire.byte_key import ByteKey, key_bytes
from danube_raft.wire.client import DELETE_EVENT, PUT_EVENT
from danube_raft.wire.records import KEY, MOD_REVISION

# Each is the smallest or the largest number of a varint's length.
EDGES = [edge + offset for edge in (1 << bits for bits in range(7, 64, 7)) for offset in (-1, 0)]


def random_record(rng):
    def number(max_bits):
        edges = [edge for edge in EDGES if edge < 1 << max_bits]
        return rng.choice([rng.choice(edges), rng.getrandbits(rng.randint(1, max_bits)) or 1])

    key = rng.choice(["k" * number(12), "é€𝄞" * number(8), ByteKey(b"\xff" * number(12))])
    value = rng.choice([None, b"", bytes(number(15))])
    revision = number(53)
    return key, value, rng.choice([revision, number(53)]), revision, number(53), rng.choice([0, number(64)]), 1


@pytest.mark.parametrize("seed", range(3))
def test_chunks_equal_the_message_of_the_library(seed, monkeypatch):
    monkeypatch.setattr(protobuf_records, "_MAX_REMEMBERED_NUMBERS", 20)
    rng = random.Random(seed)
    records = [random_record(rng) for _ in range(500)]
    expected = messages.RangeResponse()
    for record in records:
        fill_key_value(expected.kvs.add(), record)

    chunks = list(encode_in_chunks(messages.RangeResponse.KVS_FIELD_NUMBER, records))
    assert b"".join(chunks) == expected.SerializeToString()
    assert len(chunks) > 1
    for chunk in chunks:
        *earlier, _ = messages.RangeResponse.FromString(chunk).kvs
        assert sum(each.ByteSize() for each in earlier) < CHUNK_BYTES
    assert max(map(len, protobuf_records.LENGTH_HEADS.values())) <= 20


@pytest.mark.parametrize("seed", range(3))
def test_watch_events_equal_the_message_of_the_library(seed):
    rng = random.Random(seed)
    events = [
        (rng.choice([PUT_EVENT, DELETE_EVENT]), random_record(rng), rng.choice([None, random_record(rng)]))
        for _ in range(200)
    ]
    oldest_revision = next(record[MOD_REVISION] for _, record, previous_record in events if previous_record)
    expected = messages.WatchResponse()
    for kind, record, previous_record in events:
        event = expected.events.add(type=kind)
        if kind == DELETE_EVENT:
            event.kv.key = key_bytes(record[KEY])
            event.kv.mod_revision = record[MOD_REVISION]
        else:
            fill_key_value(event.kv, record)
        if previous_record and record[MOD_REVISION] != oldest_revision:
            fill_key_value(event.prev_kv, previous_record)

    assert encode_events(events, oldest_revision) == expected.SerializeToString()


@pytest.mark.parametrize("watch_id", [0, 1, -1, -(1 << 63), *EDGES[:-1]])
def test_watch_id_equals_the_message_of_the_library(watch_id):
    assert encode_watch_id(watch_id) == messages.WatchResponse(watch_id=watch_id).SerializeToString()


def test_no_records_give_no_chunk():
    assert not list(encode_in_chunks(messages.RangeResponse.KVS_FIELD_NUMBER, []))
