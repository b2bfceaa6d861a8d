"""State snapshots: every replica encodes the same bytes, and restoring them yields an equal machine.

States come from random command streams that cover every command, sessions and leases. Invalid snapshots are tested in
`test_snapshot_corruption.py`.
"""

import os
import random
import subprocess
import sys
from itertools import accumulate
from pathlib import Path

import pytest

from danube_raft.errors import Rejected
from danube_raft.kv import snapshot
from danube_raft.kv.leases import Leases
from danube_raft.kv.machine import Machine
from danube_raft.kv.restorer import restore
from danube_raft.kv.snapshot import (
    encode,
)
from danube_raft.wire import codec
from danube_raft.wire.commands import pack_batch
from danube_raft.wire.entry import (
    KIND_BATCH,
    KIND_CONFIGURATION,
    NO_ORIGIN,
    VOTER,
    Configuration,
    Entry,
    Member,
    pack_configuration,
)  # fmt: skip
from danube_raft.wire.records import KEY
from tests.simulator.digest import state_digest
from tests.support.kv.kv_driver import CREDIT, Driver, cached_serials, dump, list_chains, request
from tests.support.kv.kv_replica import random_entries
from tests.support.kv.kv_snapshots import encode_snapshot, populated_machine
from tests.support.suite.seeds import sample

ROOT = Path(__file__).parent.parent.parent
SEEDS = sample(range(20, 32), 4)


# ---------------------------------------------------------------- the same state, the same bytes


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_repeatedly_restored_machine_equals_original(seed):
    """Compare results, state and bytes every few entries, which would reveal missing sessions, leases or counters."""
    machine, other = Machine(), Machine()
    rng = random.Random(seed)
    for entry in random_entries(seed, 300):
        assert other.apply(entry) == machine.apply(entry)
        if rng.random() < 0.1:
            data = encode_snapshot(machine)
            assert encode_snapshot(other) == data
            other = restore([data])
            assert state_digest(other) == state_digest(machine)
            assert dump(other) == dump(machine)
            assert (other.state_bytes, other.memory_bytes) == (machine.state_bytes, machine.memory_bytes)
    assert encode_snapshot(other) == encode_snapshot(machine)


@pytest.mark.slow
def test_snapshot_is_independent_of_python_hash_seed_and_proposer():
    script = (
        "import sys, hashlib; from tests.support.kv.kv_replica import build_replica\n"
        "from danube_raft.kv.snapshot import encode\n"
        "data = b''.join(encode(build_replica(sys.argv[1] == 'origin')[0]))\n"
        "print(hashlib.sha256(data).hexdigest())"
    )
    outputs = {
        subprocess.run(
            [sys.executable, "-c", script, role],
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(ROOT)},
            stdout=subprocess.PIPE,
            timeout=60,
            check=True,
        ).stdout
        for role, hash_seed in (("origin", "0"), ("other", "1"), ("other", "4711"))
    }
    assert len(outputs) == 1
    assert len(outputs.pop()) == 65


def test_snapshot_is_independent_of_dict_order():
    machine, other = populated_machine(), populated_machine()
    other.origins = dict(reversed(other.origins.items()))
    other.history.records = dict(reversed(other.history.records.items()))
    other.history._chains = dict(reversed(list(list_chains(other.history).items())))
    for *_, results in other.sessions.export():
        for serial in sorted(results, reverse=True):
            results[serial] = results.pop(serial)
    assert encode_snapshot(other) == encode_snapshot(machine)
    assert state_digest(other) == state_digest(machine)


def test_restore_reports_progress_per_block(monkeypatch):
    """Millions of keys take longer than the watchdog allows without a report."""
    monkeypatch.setattr(snapshot, "MAX_BLOCK_ITEMS", 10)
    data = encode_snapshot(populated_machine())
    _, *blocks = codec.unpack_stream(data[1:])
    assert len(blocks) > 2 * len({section for section, _ in blocks})
    events = []

    def read():
        yield data
        events.append("read")

    restore(read(), events.append)
    *read_counts, item_count = accumulate((len(items) for _, items in blocks), initial=0)
    assert events == [*(100 * read_count // item_count for read_count in read_counts), "read"]


def test_snapshot_preserves_session_order():
    machine = populated_machine()
    before = list(cached_serials(machine))
    restored = restore(encode(machine))
    assert list(cached_serials(restored)) == before
    assert before != sorted(before)


def test_snapshot_excludes_deadline_heap():
    """The heap of deadlines differs between a node that looked for expired leases and the others."""
    driver = Driver()
    driver.execute("put_with_ttl", "/a", b"1", 10)
    driver.execute("put_with_ttl", "/a", b"1", 500)
    driver.machine.leases.find_expired(driver.now + 50, 5)
    assert driver.machine.leases.all()[0].heap_deadline_ms != driver.twin.leases.all()[0].heap_deadline_ms
    assert encode_snapshot(driver.machine) == encode_snapshot(driver.twin)


def test_apply_during_encoding_does_not_change_snapshot(monkeypatch):
    monkeypatch.setattr(snapshot, "CHUNK_BYTES", 200)
    monkeypatch.setattr(snapshot, "MAX_BLOCK_ITEMS", 5)
    stream = list(random_entries(23, 300))
    machine = Machine()
    for entry in stream[:200]:
        machine.apply(entry)
    expected = encode_snapshot(machine)
    chunks = encode(machine)
    consumed_chunks = [next(chunks)]
    for entry in stream[200:]:
        machine.apply(entry)
    consumed_chunks += chunks
    assert len(consumed_chunks) > 10
    assert b"".join(consumed_chunks) == expected


# ---------------------------------------------------------------- an equal machine


def test_restore_shares_record_and_key_objects():
    """Otherwise the store would take twice its memory after every restart."""
    machine = restore(encode(populated_machine()))
    history = machine.history
    id_by_key = {}
    key_objects = [*history.records, *list_chains(history), *(record[KEY] for record in history.records.values())]
    key_objects += [event[KEY] for event in history.events]
    key_objects += [version[KEY] for chain in list_chains(history).values() for version in chain]
    key_objects += [key for lease in machine.leases.all() for key in lease.keys]
    assert all(id_by_key.setdefault(key, id(key)) == id(key) for key in key_objects)
    current_ids = {key: id(record) for key, record in history.records.items()}
    versions = {id(version) for chain in list_chains(history).values() for version in chain}
    assert any(id(event) in current_ids.values() for event in history.events)
    assert all(current_ids.get(event[KEY]) == id(event) or id(event) in versions for event in history.events)


@pytest.mark.parametrize("seed", SEEDS)
def test_restored_machine_behaves_like_original(seed):
    """Covers reads at past revisions, expiry order, watches over all retained events, and dropped sessions."""
    driver = Driver()
    for entry in random_entries(seed, 150):
        driver.machine.apply(entry)
    driver.twin = restore(encode(driver.machine))
    history, other = driver.machine.history, driver.twin.history
    for revision in range(max(1, history.compaction_revision), history.revision + 1):
        for key in history.retained_keys("", None):
            assert other.record_at(key, revision) == history.record_at(key, revision)
    for event in history.events:
        assert other.previous_version(event) == history.previous_version(event)
    assert list(other.retained_keys("", None)) == list(history.retained_keys("", None))
    assert other.count("/a", "/b") == history.count("/a", "/b")
    driver.now = driver.machine.cluster_ms
    for _ in range(8):
        driver.now += 40
        assert driver.twin.leases.next_deadline() == driver.machine.leases.next_deadline()
        assert driver.twin.leases.find_expired(driver.now, 5) == driver.machine.leases.find_expired(driver.now, 5)
        driver.expire()
        driver.result("put_with_ttl", "/a/1", b"", 30, client_id=3, serial=1000)
    driver.tick(3_600_000)
    assert len(driver.machine.sessions) == len(driver.twin.sessions) == 0
    driver.result("compact", driver.machine.revision)
    driver.check_equal()
    assert encode_snapshot(driver.twin) == encode_snapshot(driver.machine)


def test_retry_after_restore_returns_first_result():
    driver = Driver()
    driver.execute("put", "/big", b"x" * 70_000)
    header = {"client_id": 5, "low_water": 1}
    commands = [
        request("put", "/a", b"1", client_id=5, serial=1, low_water=1),
        request("put", "/a", b"2", True, serial=2, **header),
        request("put", "/big", b"3", True, serial=3, **header),
        request("compact", 900, serial=4, **header),
        request("allocate_id", "n", 5, serial=5, **header),
    ]
    first = driver.batch(commands)
    assert first is not None
    assert [result[0] for result in first] == [0, 0, 0, 8, 0]
    driver.machine, driver.twin = restore(encode(driver.twin)), restore(encode(driver.machine))
    retry_results = driver.batch(commands)
    assert retry_results is not None
    stripped_result = (first[2][0], first[2][1], (*first[2][2][:2], None))
    assert retry_results == [*first[:2], stripped_result, *first[3:]]
    driver.check_equal()


def test_nested_cached_result_survives_snapshot(monkeypatch):
    """A reader that supported only flat results could not load a snapshot with a nested result."""
    driver = Driver()
    record = ("/a", b"1", 2, 2, 1, 0, 5)
    nested = (True, ((1, None), (2, 1, record), ((record, record), "token", 1.5)), ())
    monkeypatch.setitem(Machine._handlers, "digest", lambda *_: nested)
    first = driver.result("digest", client_id=5, serial=1)
    driver.machine, driver.twin = restore(encode(driver.twin)), restore(encode(driver.machine))
    assert driver.result("digest", client_id=5, serial=1) == first == (0, 1, nested)
    driver.check_equal()


def test_empty_and_fully_compacted_stores_are_restored():
    driver = Driver()
    assert dump(restore(encode(driver.machine))) == dump(driver.machine)
    driver.execute("put", "/a", b"1")
    driver.execute("delete", "/a")
    driver.execute("compact", driver.machine.revision)
    assert driver.machine.history.events == []
    restored = restore(encode(driver.machine))
    assert dump(restored) == dump(driver.machine)


def test_snapshot_keeps_configuration_cluster_time_and_batch_dedup_state():
    machine = Machine()
    packed = pack_configuration(Configuration((Member(9, VOTER, "a:1", "a:2"),)))
    machine.apply(Entry(1, 3, KIND_CONFIGURATION, 77, 5, NO_ORIGIN, packed))
    machine.apply(Entry(2, 4, KIND_BATCH, 99, 5, (9, 2, 6), pack_batch(())))
    restored = restore(encode(machine))
    assert (restored.applied_index, restored.applied_term, restored.cluster_ms) == (2, 4, 99)
    assert restored.configuration == packed
    assert restored.origins == {9: (2, 6)}
    assert restored.apply(Entry(3, 4, KIND_BATCH, 99, 5, (9, 2, 6), pack_batch(()))) is None


@pytest.mark.slow
def test_large_snapshot_is_restored_from_any_chunking():
    driver = Driver()
    driver.batch([request("put", f"/k/{number:05}", b"") for number in range(9_000)])
    for number in range(6):
        driver.execute("put", f"/v/{number}", bytes([number]) * 600_000)
    chunks = list(encode(driver.machine))
    assert all(256 << 10 < len(chunk) < 2 << 20 for chunk in chunks[:-1])
    assert len(chunks) > 6
    data = b"".join(chunks)
    expected_digest = state_digest(driver.machine)
    for size in (17, 4_099, 5 << 20):
        if size == 17:
            # Feeding everything byte by byte would be slow, and the first chunks are enough.
            slices = [data[start : start + size] for start in range(0, 170_000, size)] + [data[170_000:]]
        else:
            slices = [data[start : start + size] for start in range(0, len(data), size)]
        assert state_digest(restore(slices)) == expected_digest


def test_watch_works_on_restored_history():
    driver = Driver()
    driver.execute("put", "/a", b"1")
    driver.execute("put", "/a", b"2")
    driver.machine = restore(encode(driver.machine))
    driver.watches.attach(driver.machine.history)
    assert driver.watch("w", "/a", 2, prev=True) == 2
    driver.watches.add_credit("w", CREDIT, CREDIT)
    driver.execute("delete", "/a")
    assert [event[1][3] for event in driver.events()["w"]] == [2, 3, 4]


def test_restored_replica_assigns_same_lease_ids_and_errors():
    driver = Driver()
    driver.machine.leases = Leases.restore(1 << 40, [])
    driver.twin = restore(encode(driver.machine))
    assert driver.execute("put_with_ttl", "/a", b"", 5)[0] == 2
    assert driver.twin.leases.all()[0].id == 1 << 40
    with pytest.raises(Rejected):
        driver.execute("compact", 99)
    driver.check_equal()
