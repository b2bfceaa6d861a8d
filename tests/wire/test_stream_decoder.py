"""Incremental decoding: objects are yielded as soon as they are complete, and bad input is rejected cheaply."""

import msgpack
import pytest

from danube_raft.wire import codec
from danube_raft.wire.codec import Malformed, StreamDecoder

OBJECTS = [1, ("a", b"b" * 300, None), (), (True, (2**64 - 1, -1, 1.5)), "é" * 20]


def feed_in_chunks(decoder, data, chunk_size):
    for start in range(0, len(data), chunk_size):
        yield from decoder.feed(data[start : start + chunk_size])


@pytest.mark.parametrize("chunk_size", [1, 2, 3, 50, 10_000])
def test_decoder_yields_same_objects_for_any_chunk_size(chunk_size):
    data = b"".join(map(codec.pack, OBJECTS))
    decoder = StreamDecoder(10, 1_000)
    assert list(feed_in_chunks(decoder, data, chunk_size)) == OBJECTS
    decoder.finish()
    assert decoder.consumed_bytes == len(data)


def test_reusable_packer_and_array_header_give_same_bytes_as_pack():
    pack = codec.packer()
    assert [pack(value) for value in OBJECTS] == list(map(codec.pack, OBJECTS))
    assert codec.array_header(5) + b"".join(map(pack, OBJECTS)) == codec.pack(OBJECTS)
    assert codec.array_header(4_096) == codec.pack([0] * 4_096)[:3]


def test_decoder_yields_object_as_soon_as_its_last_chunk_arrives():
    decoder = StreamDecoder(10, 1_000)
    packed = codec.pack((1, 2))
    assert list(decoder.feed(packed[:-1])) == []
    with pytest.raises(Malformed, match="starts at byte 0 is truncated"):
        decoder.finish()
    assert list(decoder.feed(packed[-1:] + packed + packed[:1])) == [(1, 2), (1, 2)]
    with pytest.raises(Malformed, match="starts at byte 6 is truncated"):
        decoder.finish()


@pytest.mark.parametrize(
    "data",
    [
        codec.pack([0] * 11), b"\xdd\xff\xff\xff\xff", codec.pack({"a": 2}), msgpack.packb(msgpack.ExtType(1, b"x")),
        b"\xc1", b"\xa2\xff\xff", b"\x91" * 5_000,
    ],
    ids=["too long", "far too long", "map", "extension", "no type", "no UTF-8", "too deep"],
)  # fmt: skip
@pytest.mark.parametrize("chunk_size", [1, 10_000])
def test_invalid_input_is_rejected_with_byte_offset(data, chunk_size):
    with pytest.raises(Malformed, match="after byte 1"):
        list(feed_in_chunks(StreamDecoder(10, 1_000), b"\x07" + data, chunk_size))


def test_oversized_value_is_rejected_instead_of_buffered():
    decoder = StreamDecoder(10, 1_000)
    with pytest.raises(Malformed, match="after byte 0"):
        list(feed_in_chunks(decoder, b"\xc6\xff\xff\xff\xff" + bytes(8 << 20), codec.FEED_CHUNK_BYTES))
