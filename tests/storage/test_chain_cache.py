"""Cached chain hashes make opening a log cheaper, and hide no corruption."""

from contextlib import closing

import pytest

from danube_raft.errors import Corrupt
from danube_raft.storage import chain_cache, entry_format
from danube_raft.storage.chain_cache import MIN_CACHED_ENTRY_BYTES
from danube_raft.storage.inspection import InspectedLog
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.recovery import LogBase
from danube_raft.wire.entry import KIND_BATCH, Entry, HardState
from danube_raft.wire.local import Write


def large_entry(index, term=1, byte=b"a"):
    return Entry(index, term, KIND_BATCH, index, 0, (1, 1, index), byte * MIN_CACHED_ENTRY_BYTES)


@pytest.fixture
def store(tmp_path):
    with closing(RocksLogStore(tmp_path / "log")) as store:
        store.open()
        store.write([Write(1, 0, tuple(map(large_entry, range(1, 6))), HardState(2, 1))])
        yield store


@pytest.fixture
def hashed_entries(store, monkeypatch):
    """The entries that were hashed since the log was written."""
    recorded, original_hash = [], entry_format.chain_hash
    monkeypatch.setattr(entry_format, "chain_hash", lambda data: recorded.append(data) or original_hash(data))
    return recorded


def overwrite(store, family, key, value):
    batch = store.database.batch()
    if value is None:
        batch.delete(key, family)
    else:
        batch.put(key, value, family)
    store.database.write(batch, synced=True)


def reopen(store):
    store.close()
    return store.open()


def test_log_open_uses_cached_chain_hashes_but_inspection_does_not(store, hashed_entries):
    last = store.last
    assert (reopen(store).last, len(hashed_entries)) == (last, 0)
    store.close()
    with closing(InspectedLog(store.database.path)) as inspected:
        assert (inspected.open().last, len(hashed_entries)) == (last, 5)


@pytest.mark.parametrize("fault", ["missing", "empty", "flipped", "stale"])
def test_unusable_cached_hash_is_recomputed(store, hashed_entries, fault):
    last, value = store.last, store.database.get_meta(chain_cache.key(3))
    values = {
        "missing": None,
        "empty": b"",
        "flipped": bytes([value[0] ^ 1]) + value[1:],
        "stale": store.database.get_meta(chain_cache.key(2)),
    }
    overwrite(store, store.database.meta_family, chain_cache.key(3), values[fault])
    assert (reopen(store).last, len(hashed_entries)) == (last, 1)


def test_replaced_entry_with_valid_crc_breaks_hash_chain(store):
    other = entry_format.encode(large_entry(3, byte=b"b"), store.position_at(2).chain)
    overwrite(store, store.database.log_family, (3).to_bytes(8), other)
    with pytest.raises(Corrupt, match="entry 4 does not follow entry 3"):
        reopen(store)


def test_corrupt_payload_is_detected_despite_cached_hash(store):
    key = (3).to_bytes(8)
    overwrite(store, store.database.log_family, key, store.database.get(key).replace(b"aaaa", b"aaab", 1))
    with pytest.raises(Corrupt, match="entry 3 does not match its checksum"):
        reopen(store)


def test_chain_hash_cache_follows_log_truncations_and_purges(store):
    store.write([Write(2, 4, (large_entry(4, term=2),), None)])
    store.purge(2, LogBase())
    last = store.last
    assert reopen(store).last == last
    cached_indexes = [index for index in range(1, 5) if store.database.get_meta(chain_cache.key(index))]
    assert cached_indexes == [3, 4]
