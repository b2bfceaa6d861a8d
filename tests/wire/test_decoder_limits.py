"""A few bytes never make a decoder allocate much memory."""

import tracemalloc

import pytest

from danube_raft.config import Config
from danube_raft.node.kv_server.clients.body_splitter import MAX_ARRAY_ITEMS, BodySplitter
from danube_raft.wire import codec, peer
from danube_raft.wire.entry import Entry
from danube_raft.wire.limits import GUARANTEED_FRAME_BYTES, MAX_WATCH_PREFIXES

NESTED_ARRAY_HEADERS = b"\xdd\x00\x1f\xff\xff" * 128
"""The headers of 128 arrays, each in the one before it, that claim two million items each."""


def peak_bytes(body):
    """The peak memory needed to reject this body."""
    splitter = BodySplitter(Config())
    tracemalloc.start()
    try:
        requests, undecodable = splitter.split(body)
        assert not requests
        assert undecodable
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_huge_array_header_allocates_little_memory():
    """Without a limit, msgpack 1.2.3 would allocate 2 GiB for these 640 bytes."""
    assert peak_bytes(NESTED_ARRAY_HEADERS) < 4 << 20


def test_nested_headers_within_the_item_limit_allocate_little_memory():
    assert peak_bytes(codec.array_header(MAX_ARRAY_ITEMS) * 1_000) < 4 << 20


def test_decoding_message_with_million_empty_maps_uses_little_memory():
    """An empty map is one byte in a message and 64 in memory, so this body would take 140 MiB."""
    array_of_maps = b"\xdc\x03\xe8" + b"\x80" * 1_000
    assert peak_bytes(b"\xdc\x03\xe8" + array_of_maps * 1_000) < 4 << 20


def test_request_array_is_accepted_up_to_item_limit():
    assert MAX_WATCH_PREFIXES <= MAX_ARRAY_ITEMS
    body = codec.pack((1, "watch", 7, *(None,) * 6, ("/",) * MAX_ARRAY_ITEMS))
    assert BodySplitter(Config()).split(body)[1] == []
    body = codec.pack((1, "watch", 7, *(None,) * 6, ("/",) * (MAX_ARRAY_ITEMS + 1)))
    assert BodySplitter(Config()).split(body)[1]


def test_unpack_enforces_max_items():
    assert codec.unpack(codec.pack((1, 2, "/a", False)), 4)
    with pytest.raises(codec.Malformed):
        codec.unpack(codec.pack((1, 2, "/a", False, None)), 4)


@pytest.mark.slow
def test_peer_decoder_accepts_many_entries_but_rejects_maps():
    header = peer.Header(1, 2, 3, 4, 5)
    entries = tuple(Entry(index, 1, 0, 0, 0, (0, 0, 0), b"") for index in range(1, 50_001))
    frame = peer.pack(header, peer.AppendEntries(0, 0, 0, 0, entries))
    assert len(frame) < GUARANTEED_FRAME_BYTES
    assert peer.unpack(frame)[1].entries == entries
    with pytest.raises(codec.Malformed):
        peer.unpack(codec.pack((1, 6, *header, 1, 2, 3, False, {})))
