"""The on-disk encoding of an entry: its exact bytes, and the rejection of everything else.

The golden bytes protect existing data. If they change, the format number must be incremented.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from danube_raft.errors import Corrupt, NewerFormat
from danube_raft.storage.entry_format import (
    CHAIN_BYTES,
    MIN_ENCODED_BYTES,
    ZERO_CHAIN_HASH,
    chain_hash,
    decode,
    encode,
)
from danube_raft.wire.entry import KIND_BATCH, KINDS, NO_ORIGIN, Entry
from tests.support.kv.payloads import chain_after
from tests.support.suite.hypothesis_series import examples

ENTRY = Entry(7, 3, KIND_BATCH, 1_000, 1_700_000_000_000, (11, 2, 5), b"payload")
GOLDEN = (
    "01000000000000000301"
    "00000000000003e80000018bcfe56800"
    "000000000000000b00000000000000020000000000000005"
    "000102030405060708090a0b0c0d0e0f"
    "7061796c6f6164"
    "d473ec90"
)
GOLDEN_CHAIN = "027974d0d49117e41a15fe1c5a2edc40"

U63 = st.integers(0, 2**63 - 1)
ENTRIES = st.builds(
    Entry,
    index=st.integers(1, 2**63 - 1),
    term=U63,
    kind=st.sampled_from(KINDS),
    stamp_ms=U63,
    wall_ms=U63,
    origin=st.tuples(U63, U63, U63),
    payload=st.binary(max_size=200),
)
CHAINS = st.binary(min_size=CHAIN_BYTES, max_size=CHAIN_BYTES)
BOUNDED = examples(100, long=1_500)


def test_entry_encoding_matches_golden_bytes():
    data = encode(ENTRY, bytes(range(16)))
    assert data.hex() == GOLDEN
    assert chain_hash(data).hex() == GOLDEN_CHAIN
    assert decode(7, data) == (ENTRY, bytes(range(16)))


@given(ENTRIES, CHAINS)
@BOUNDED
def test_entry_round_trips(entry, chain):
    data = encode(entry, chain)
    assert decode(entry.index, data) == (entry, chain)
    assert len(data) == MIN_ENCODED_BYTES + len(entry.payload)


@given(ENTRIES, CHAINS, st.data())
@BOUNDED
def test_entry_with_any_flipped_bit_is_rejected(entry, chain, draw):
    data = bytearray(encode(entry, chain))
    bit = draw.draw(st.integers(0, len(data) * 8 - 1))
    data[bit // 8] ^= 1 << bit % 8
    with pytest.raises((Corrupt, NewerFormat)):
        decode(entry.index, bytes(data))


@given(st.binary(max_size=300), st.integers(1, 2**63 - 1))
@BOUNDED
def test_entry_decoder_rejects_garbage(garbage, index):
    for data in (garbage, b"\x01" + garbage):
        with pytest.raises((Corrupt, NewerFormat)):
            decode(index, data)


def test_truncated_entry_is_rejected():
    data = encode(ENTRY, ZERO_CHAIN_HASH)
    for size in range(len(data)):
        with pytest.raises(Corrupt):
            decode(7, data[:size])


def test_entry_under_wrong_index_is_rejected():
    with pytest.raises(Corrupt, match="log entry 8 "):
        decode(8, encode(ENTRY, ZERO_CHAIN_HASH))


def test_log_entry_with_newer_format_version_is_rejected():
    data = b"\x02" + encode(ENTRY, ZERO_CHAIN_HASH)[1:]
    with pytest.raises(NewerFormat, match="log entry 7 has format 2"):
        decode(7, data)


def test_unknown_entry_kind_raises_newer_format():
    with pytest.raises(NewerFormat, match="log entry 7 has kind"):
        decode(7, encode(ENTRY._replace(kind=9), ZERO_CHAIN_HASH))


def test_checksum_error_names_entry_index():
    with pytest.raises(Corrupt, match=r"log entry 7 does not match its checksum"):
        decode(7, encode(ENTRY, ZERO_CHAIN_HASH)[:-1] + b"\x00")


def test_chain_hash_depends_on_earlier_entries():
    first = ENTRY._replace(index=1, origin=NO_ORIGIN)
    other = first._replace(wall_ms=first.wall_ms + 1)
    second = ENTRY._replace(index=2)
    assert chain_after(second, chain_after(first, ZERO_CHAIN_HASH)) != chain_after(
        second, chain_after(other, ZERO_CHAIN_HASH)
    )
