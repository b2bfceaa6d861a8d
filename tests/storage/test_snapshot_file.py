"""A snapshot file reads back as written, and any corruption is detected before the read completes.

Frames are tiny here, so that every byte and every length can be tested.
"""

import hashlib
import random
from contextlib import closing
from zlib import crc32

import pytest
from snapshot_files import CLUSTER, FRAME_BYTES, META, PAYLOAD, write_snapshot_file

from danube_raft.errors import Corrupt, DiskFailed, NewerFormat
from danube_raft.storage import snapshot_file
from danube_raft.storage.snapshot_file import (
    FOOTER_BYTES,
    HEADER_BYTES,
    MIN_BYTES,
    ChunkReader,
    SnapshotMeta,
    SnapshotWriter,
    read,
    read_meta,
    verify,
)


@pytest.fixture(autouse=True)
def small_frames(monkeypatch):
    monkeypatch.setattr(snapshot_file, "FRAME_BYTES", FRAME_BYTES)
    monkeypatch.setattr(snapshot_file, "SYNC_BYTES", 60)


def refuses(path, data):
    """Write `data`, expect a rejection and return the reason. Anything read before it must be a prefix of the
    payload.
    """
    path.write_bytes(data)
    seen = b""
    with pytest.raises((Corrupt, NewerFormat)) as caught:  # the data read before the rejection is checked
        for frame in read(path):
            seen += frame
            assert PAYLOAD.startswith(seen)
    with pytest.raises((Corrupt, NewerFormat)):
        verify(path)
    return str(caught.value)


# ---------------------------------------------------------------- writing and reading


@pytest.mark.parametrize("size", [0, 1, FRAME_BYTES - 1, FRAME_BYTES, FRAME_BYTES + 1, 5 * FRAME_BYTES, 205])
@pytest.mark.parametrize("chunk", [1, 7, FRAME_BYTES, 1000])
def test_what_was_written_is_read(tmp_path, size, chunk):
    writer = SnapshotWriter(tmp_path, META)
    for start in range(0, size, chunk):
        writer.write(PAYLOAD[start : min(start + chunk, size)])
        writer.write(b"")
    expected = writer.meta
    meta = writer.commit()
    frames = list(read(writer.path, CLUSTER))
    assert b"".join(frames) == PAYLOAD[:size]
    assert all(len(frame) == FRAME_BYTES for frame in frames[:-1])
    assert meta == expected._replace(size=writer.path.stat().st_size, sha256=meta.sha256)
    assert read_meta(writer.path, CLUSTER) == verify(writer.path, CLUSTER) == meta
    assert len(meta.sha256) == 32
    assert [path.name for path in tmp_path.iterdir()] == [meta.name]


def test_the_layout_is_the_one_that_is_documented(tmp_path):
    """Golden bytes: another layout needs another format number."""
    data = write_snapshot_file(tmp_path, b"abc").read_bytes()
    assert data.hex() == GOLDEN
    assert len(data) == HEADER_BYTES + 8 + 3 + FOOTER_BYTES


GOLDEN = (
    "894452534e41500a0100000000000004d200000000000000050000000000000063"
    "000102030405060708090a0b0c0d0e0f56879578"
    "000000036f862d24616263"
    "000000003884d60100000000000000780000000000000001"
    "8a9f2a58f9907726bc43b4f12ddc2384ca2439a0f32add5d3068831b4f63e934"
)  # fmt: skip


def test_the_same_snapshot_is_the_same_file_however_it_was_cut(tmp_path):
    first = write_snapshot_file(tmp_path).read_bytes()
    writer = SnapshotWriter(tmp_path, META)
    writer.write(PAYLOAD)
    writer.commit()
    assert writer.path.read_bytes() == first


def test_names_sort_by_age(tmp_path):
    places = [(9, 1), (10, 1), (3, 2), (10**12, 2), (1, 10**9)]
    names = [SnapshotMeta(index, term, 1).name for index, term in places]
    assert names == sorted(names)


def test_progress_is_reported_while_a_file_is_proven(tmp_path):
    calls = []
    verify(write_snapshot_file(tmp_path), CLUSTER, lambda: calls.append(1))
    assert len(calls) == 11


def test_chunks_make_the_file(tmp_path):
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    with closing(ChunkReader(path)) as file:
        chunks = [file.read(offset, 50) for offset in range(0, len(data) + 100, 50)]
    assert b"".join(chunks) == data
    assert chunks[-1] == b""
    with pytest.raises(DiskFailed, match="No such file"):
        ChunkReader(tmp_path / "none")


# ---------------------------------------------------------------- corruption


def test_every_bit_of_every_byte_counts(tmp_path):
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    for place in range(len(data)):
        for bit in range(8):
            refuses(path, data[:place] + bytes((data[place] ^ 1 << bit,)) + data[place + 1 :])
    path.write_bytes(data)
    assert b"".join(read(path)) == PAYLOAD


def test_a_file_of_any_other_length_is_refused(tmp_path):
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    for size in range(len(data)):
        refuses(path, data[:size])
    for more in (b"\0", b"x", bytes(FOOTER_BYTES), data[-FOOTER_BYTES:], data, bytes(4096)):
        refuses(path, data + more)


def test_zeroed_cut_and_doubled_ranges_are_refused(tmp_path):
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    for size in (1, 8, FRAME_BYTES + 8, 100):
        for place in range(0, len(data) - size, 5):
            old = data[place : place + size]
            if old.strip(b"\0"):
                refuses(path, data[:place] + bytes(size) + data[place + size :])
            refuses(path, data[:place] + data[place + size :])
            refuses(path, data[:place] + old + data[place:])
    refuses(path, bytes(len(data)))
    refuses(path, b"")


def frames_of(data):
    size = FRAME_BYTES + 8
    body = data[HEADER_BYTES:-FOOTER_BYTES]
    return [body[start : start + size] for start in range(0, len(body), size)]


def test_a_frame_at_another_place_is_refused_before_it_is_given_out(tmp_path):
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    frames = frames_of(data)
    for first in range(len(frames)):
        for second in range(first):
            swapped = list(frames)
            swapped[first], swapped[second] = swapped[second], swapped[first]
            why = refuses(path, data[:HEADER_BYTES] + b"".join(swapped) + data[-FOOTER_BYTES:])
            assert f"frame {second}," in why


def test_a_frame_of_another_snapshot_is_refused(tmp_path):
    """A frame from the previous entry's snapshot, with the same position and length and a checksum that is
    valid there.
    """
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    other = write_snapshot_file(tmp_path, PAYLOAD, META._replace(index=1233)).read_bytes()
    frames, others = frames_of(data), frames_of(other)
    for place in range(len(frames)):
        mixed = [*frames[:place], others[place], *frames[place + 1 :]]
        assert f"frame {place}," in refuses(path, data[:HEADER_BYTES] + b"".join(mixed) + data[-FOOTER_BYTES:])
    refuses(path, data[:-FOOTER_BYTES] + other[-FOOTER_BYTES:])


def test_two_frames_less_with_a_footer_that_says_so_still_fail_by_the_hash(tmp_path):
    """The footer's numbers are adjusted to match, so only the SHA-256 can detect the change."""
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    short = write_snapshot_file(tmp_path, PAYLOAD[:-5]).read_bytes()
    refuses(path, short[:-32] + data[-32:])


def sealed(body, size, frames):
    """`body` with a footer that has valid checksums, whatever its numbers are."""
    numbers = snapshot_file._FOOTER.pack(size, frames)
    crc = snapshot_file._frame_crc(numbers, frames, 0, crc32(body[:HEADER_BYTES]))
    body += snapshot_file._FRAME.pack(0, crc) + numbers
    return body + hashlib.sha256(body).digest()


@pytest.mark.parametrize(("longer", "more"), [(0, 1), (0, -1), (1, 0), (-1, 0), (1 << 63, 0)])
def test_a_footer_that_counts_wrong_is_refused(tmp_path, longer, more):
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    body, frames = data[:-FOOTER_BYTES], len(frames_of(data))
    assert sealed(body, len(data), frames) == data
    why = refuses(path, sealed(body, len(data) + longer, frames + more))
    assert f"frames, expected {len(data) + longer} and {frames + more}" in why


def test_a_frame_that_swallows_half_of_the_footer_leaves_one_that_is_cut_short(tmp_path):
    """All checksums are valid, so only the remaining length reveals the corruption."""
    path = write_snapshot_file(tmp_path, b"")
    header = path.read_bytes()[:HEADER_BYTES]
    size = HEADER_BYTES + 11 + FOOTER_BYTES
    swallowed = sealed(header, size, 1)[HEADER_BYTES : HEADER_BYTES + 8]
    crc = snapshot_file._frame_crc(b"abc" + swallowed, 0, 11, crc32(header))
    path.write_bytes(sealed(header + snapshot_file._FRAME.pack(11, crc) + b"abc", size, 1))
    assert read_meta(path).size == size
    with pytest.raises(Corrupt, match="truncated"):
        verify(path)


def test_both_ends_alone_show_that_the_middle_is_longer_or_shorter(tmp_path):
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    for middle in (data[HEADER_BYTES + 1 : -FOOTER_BYTES], data[HEADER_BYTES:-FOOTER_BYTES] + b"x"):
        path.write_bytes(data[:HEADER_BYTES] + middle + data[-FOOTER_BYTES:])
        with pytest.raises(Corrupt, match="frames, expected"):
            read_meta(path)


def test_another_snapshot_under_this_name_is_refused(tmp_path):
    path = write_snapshot_file(tmp_path)
    other = write_snapshot_file(tmp_path, PAYLOAD, META._replace(index=1233)).read_bytes()
    assert "has the wrong name: it contains the snapshot at index 1233, term 5" in refuses(path, other)


def test_a_snapshot_of_another_cluster_is_refused(tmp_path):
    path = write_snapshot_file(tmp_path)
    for refused in (lambda: verify(path, 98), lambda: read_meta(path, 98), lambda: list(read(path, 98))):
        with pytest.raises(Corrupt, match="belongs to cluster 99, but this node belongs to cluster 98"):
            refused()


def test_a_newer_format_is_told_apart_from_damage(tmp_path):
    path = write_snapshot_file(tmp_path)
    data = bytearray(path.read_bytes())
    data[8] = 2
    path.write_bytes(data)
    with pytest.raises(
        NewerFormat,
        match=r"has format 2, but this version supports formats up to 1; use the danube-raft version",
    ):
        verify(path)


@pytest.mark.parametrize("seed", range(4))
def test_random_damage_is_refused_with_one_of_our_errors(tmp_path, seed):
    rng = random.Random(seed)
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    for _ in range(400):
        broken = bytearray(data)
        for _ in range(rng.randrange(1, 5)):
            place = rng.randrange(len(broken))
            if rng.random() < 0.5:
                broken[place : place + rng.randrange(1, 30)] = rng.randbytes(rng.randrange(40))
            else:
                broken[place] = rng.randrange(256)
        if broken != data:
            refuses(path, bytes(broken))


def test_the_smallest_file_is_a_snapshot_of_nothing(tmp_path):
    path = write_snapshot_file(tmp_path, b"")
    assert path.stat().st_size == MIN_BYTES
    assert list(read(path)) == []
