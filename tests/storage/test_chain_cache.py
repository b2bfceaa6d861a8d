"""Cached chain hashes make opening a log cheaper, and hide no corruption."""

from contextlib import closing

import pytest

from danube_raft.errors import Corrupt
from danube_raft.storage import chain_cache, entry_format
from danube_raft.storage.chain_cache import MIN_ENTRY_BYTES
from danube_raft.storage.inspection import InspectedLog
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.recovery import LogBase
from danube_raft.wire.entry import KIND_BATCH, Entry, HardState
from danube_raft.wire.local import Write


def large(index, term=1, byte=b"a"):
    return Entry(index, term, KIND_BATCH, index, 0, (1, 1, index), byte * MIN_ENTRY_BYTES)


@pytest.fixture
def store(tmp_path):
    with closing(RocksLogStore(tmp_path / "log")) as store:
        store.open()
        store.write([Write(1, 0, tuple(map(large, range(1, 6))), HardState(2, 1))])
        yield store


@pytest.fixture
def hashed(store, monkeypatch):
    """The entries that were hashed since the log was written."""
    found, chain_of = [], entry_format.chain_hash
    monkeypatch.setattr(entry_format, "chain_hash", lambda data: found.append(data) or chain_of(data))
    return found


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


def test_a_start_hashes_no_large_entry_and_an_inspection_hashes_all(store, hashed):
    last = store.last
    assert (reopen(store).last, len(hashed)) == (last, 0)
    store.close()
    with closing(InspectedLog(store.database.path)) as inspected:
        assert (inspected.open().last, len(hashed)) == (last, 5)


@pytest.mark.parametrize("fault", ["missing", "empty", "flipped", "stale"])
def test_an_entry_with_an_unusable_cached_hash_is_hashed(store, hashed, fault):
    last, value = store.last, store.database.get_meta(chain_cache.key(3))
    values = {
        "missing": None,
        "empty": b"",
        "flipped": bytes([value[0] ^ 1]) + value[1:],
        "stale": store.database.get_meta(chain_cache.key(2)),
    }
    overwrite(store, store.database.meta_family, chain_cache.key(3), values[fault])
    assert (reopen(store).last, len(hashed)) == (last, 1)


def test_a_replaced_entry_with_a_valid_crc_breaks_the_chain(store):
    other = entry_format.encode(large(3, byte=b"b"), store.position_at(2).chain)
    overwrite(store, store.database.log_family, (3).to_bytes(8), other)
    with pytest.raises(Corrupt, match="entry 4 does not follow entry 3"):
        reopen(store)


def test_a_corrupt_payload_is_detected_although_its_hash_is_cached(store):
    key = (3).to_bytes(8)
    overwrite(store, store.database.log_family, key, store.database.get(key).replace(b"aaaa", b"aaab", 1))
    with pytest.raises(Corrupt, match="entry 3 does not match its checksum"):
        reopen(store)


def test_the_cache_follows_truncations_and_purges(store):
    store.write([Write(2, 4, (large(4, term=2),), None)])
    store.purge(2, LogBase())
    last = store.last
    assert reopen(store).last == last
    cached = [index for index in range(1, 5) if store.database.get_meta(chain_cache.key(index))]
    assert cached == [3, 4]
