"""The conversion to etcd's format reads a snapshot in place, and agrees with the state that the snapshot restores."""

import random
import tracemalloc
from collections import deque
from contextlib import closing
from itertools import chain

import pytest

from danube_raft.errors import Corrupt
from danube_raft.etcd.files import buckets, packed_rows, protobuf, revisions, supplement
from danube_raft.etcd.files.writer import write_etcd_file
from danube_raft.kv import snapshot
from danube_raft.kv.machine import Machine
from danube_raft.kv.record import next_version
from danube_raft.kv.restorer import restore
from danube_raft.kv.snapshot_reader import SnapshotReader
from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot
from danube_raft.storage import snapshot_file
from danube_raft.wire.byte_key import key_bytes, to_key
from tests.support.etcd.etcd_files import (
    CLUSTER_ID,
    EditableFile,
    convert_snapshot,
    extract_real_file,
    write_snapshot_file,
)
from tests.support.kv.kv_driver import Driver, list_chains
from tests.support.kv.kv_snapshots import encode_snapshot, populated_machine
from tests.support.kv.random_stores import RandomStore
from tests.support.suite.seeds import series


@pytest.fixture
def small_blocks(monkeypatch):
    monkeypatch.setattr(packed_rows, "MAX_RUN_ROWS", 7)
    monkeypatch.setattr(packed_rows, "MAX_BLOCK_ROWS", 3)
    monkeypatch.setattr(snapshot, "MAX_BLOCK_ITEMS", 5)
    monkeypatch.setattr(snapshot_file, "MAX_FRAME_BYTES", 61)


def assert_file_matches_restored_history(directory, machine):
    history = restore([encode_snapshot(machine)]).history
    file = EditableFile(write_snapshot_file(directory, machine))
    versions = list(chain(history.records.values(), *list_chains(history).values()))
    compacted = sorted((each for each in versions if each[3] <= history.compaction_revision), key=lambda each: each[3])
    assert [(int.from_bytes(key[:8]), data) for key, data in file[buckets.KEYS].items() if data] == [
        (
            revision,
            protobuf.encode(key_bytes(key), *(() if value is None else (created, revision, version, value, lease))),
        )
        for key, value, created, revision, version, lease, _ in compacted + history.events
    ]
    created_ms = supplement.read_supplement(file[supplement.BUCKET].items()).created_ms
    assert created_ms == list({each[2]: each[6] for each in versions}.items())
    compaction_revision = int.from_bytes(file[buckets.META].get(buckets.FINISHED_COMPACTION_KEY, b"")[:8])
    assert compaction_revision == revisions.etcd_compaction_revision(history)


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(8, long=200))
def test_file_matches_restored_history(tmp_path, small_blocks, seed):
    assert_file_matches_restored_history(tmp_path, RandomStore(seed).driver.machine)
    assert_file_matches_restored_history(tmp_path, populated_machine(seed))


@pytest.mark.parametrize("seed", series(4, long=100))
def test_events_of_one_revision_keep_their_order_across_blocks(tmp_path, small_blocks, seed):
    machine, rng = Machine(), random.Random(seed)
    history = machine.history
    keys = [to_key(prefix + b"%d" % number) for prefix in (b"/", b"/\xc3\xa9", b"/\x80") for number in range(20)]
    for revision in range(history.revision + 1, 14):
        for key in rng.sample(keys, rng.choice((1, 2, 5, 6, 17))):
            old_record = history.records.get(key)
            if old_record and rng.random() < 0.3:
                history.delete((key,), revision)
            else:
                history.put(old_record, next_version(old_record, key, rng.randbytes(3), revision, 0, revision))
    assert_file_matches_restored_history(tmp_path, machine)


def test_gap_is_found_in_snapshot_that_does_not_record_it(tmp_path, monkeypatch):
    monkeypatch.setattr(revisions, "MAX_VALUE_BYTES", 10_000)
    file = EditableFile(extract_real_file(tmp_path))
    file.put(b"/a", bytes(10_001))
    file[buckets.KEYS][buckets.pack_revision(13)] = protobuf.encode(b"/a", 12, 13, 2, b"small")
    machine = load_native_or_etcd_snapshot(file.save()).machine
    machine.feature_level = 3
    assert restore([encode_snapshot(machine)]).history.gap_revision == 13
    assert_file_matches_restored_history(tmp_path, machine)


def test_only_marked_keys_are_saved_as_counters(tmp_path, small_blocks):
    driver = Driver()
    for name in "bdf":
        driver.execute("allocate_id", name, 5)
    for name in "aceg":
        driver.execute("put", f"/counters/{name}", b"text")
    file = EditableFile(write_snapshot_file(tmp_path, driver.machine))
    assert supplement.read_supplement(file[supplement.BUCKET].items()).counters == [("b", 5), ("d", 5), ("f", 5)]


def test_key_value_size_and_encoding_match_general_encoder():
    rng = random.Random(1)
    for bits in range(1, 65):
        create_revision, revision, version = (rng.choice((1, 2 ** (bits - 1), 2**bits - 1)) for _ in range(3))
        key, value = bytes(rng.choice((1, 127, 128))), bytes(rng.choice((0, 127, 128, 16_384)))
        record = key, value, create_revision, revision, version, rng.choice((0, 2**bits - 1)), 0
        expected = protobuf.encode(key, create_revision, revision, version, value, record[5])
        ((_, encoded),) = revisions.encode_versions([record])
        assert (encoded, revisions.measure_versions([record])) == (expected, [len(expected)])


def write_native_file(directory, payload):
    writer = snapshot_file.SnapshotWriter(directory, snapshot_file.SnapshotMeta(1, 1, CLUSTER_ID))
    writer.write(payload)
    return directory / writer.commit().name


def test_conversion_outlives_deletion_of_snapshot_file(tmp_path, small_blocks):
    payload = encode_snapshot(populated_machine())
    path = write_native_file(tmp_path, payload)
    with closing(snapshot_file.PayloadReader(path)) as reader:
        _, parts = write_etcd_file(SnapshotReader(snapshot_file.read(path), reader.read), CLUSTER_ID)
        path.unlink()
        assert b"".join(parts) == convert_snapshot(payload)


@pytest.mark.parametrize("is_after_scan", [False, True])
def test_corrupt_value_fails_conversion(tmp_path, is_after_scan):
    driver = Driver()
    driver.execute("put", "/a", b"intact")
    path = write_native_file(tmp_path, encode_snapshot(driver.machine))
    corrupt_bytes = path.read_bytes().replace(b"intact", b"broken")
    if not is_after_scan:
        path.write_bytes(corrupt_bytes)
    with closing(snapshot_file.PayloadReader(path)) as reader, pytest.raises(Corrupt, match="checksum mismatch"):
        _, parts = write_etcd_file(SnapshotReader(snapshot_file.read(path), reader.read), CLUSTER_ID)
        path.write_bytes(corrupt_bytes)
        list(parts)


def measure_peak_bytes(version_count):
    machine, rng = Machine(), random.Random(1)
    history = machine.history
    for _ in range(version_count):
        key = f"/key/{rng.randrange(version_count)}"
        old_record = history.records.get(key)
        history.put(old_record, next_version(old_record, key, bytes(64), history.revision + 1, 0, history.revision))
    history.compact(version_count // 4)
    payload = encode_snapshot(machine)
    chunks = (payload[offset : offset + 4_096] for offset in range(0, len(payload), 4_096))
    reader = SnapshotReader(chunks, lambda offset, length: payload[offset : offset + length])
    tracemalloc.start()
    try:
        deque(write_etcd_file(reader, CLUSTER_ID)[1], maxlen=0)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_conversion_holds_no_object_per_version(monkeypatch):
    monkeypatch.setattr(packed_rows, "MAX_RUN_ROWS", 512)
    monkeypatch.setattr(packed_rows, "MAX_BLOCK_ROWS", 32)
    monkeypatch.setattr(snapshot, "MAX_BLOCK_ITEMS", 128)
    assert (measure_peak_bytes(7_000) - measure_peak_bytes(2_000)) / 5_000 < 100
