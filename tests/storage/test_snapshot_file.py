"""A snapshot file reads back as written, and any corruption is detected before the read completes.

Frames are tiny here, so that every byte and every length can be tested.
"""

import hashlib
import random
from contextlib import closing
from zlib import crc32

import pytest

from danube_raft.errors import Corrupt, DiskFailed, NewerFormat
from danube_raft.storage import snapshot_file
from danube_raft.storage.snapshot_file import (
    FOOTER_BYTES,
    HEADER_BYTES,
    MIN_FILE_BYTES,
    ChunkReader,
    SnapshotMeta,
    SnapshotWriter,
    read,
    read_meta,
    verify,
)
from tests.support.storage.snapshot_files import CLUSTER, FRAME_BYTES, META, PAYLOAD, write_snapshot_file


@pytest.fixture(autouse=True)
def small_frames(monkeypatch):
    monkeypatch.setattr(snapshot_file, "MAX_FRAME_BYTES", FRAME_BYTES)
    monkeypatch.setattr(snapshot_file, "FSYNC_INTERVAL_BYTES", 60)


def assert_rejected(path, data):
    """Write `data`, expect a rejection and return the reason. Anything read before it must be a prefix of the
    payload.
    """
    path.write_bytes(data)
    payload_read = b""
    with pytest.raises((Corrupt, NewerFormat)) as caught:  # the data read before the rejection is checked
        for frame in read(path):
            payload_read += frame
            assert PAYLOAD.startswith(payload_read)
    with pytest.raises((Corrupt, NewerFormat)):
        verify(path)
    return str(caught.value)


# ---------------------------------------------------------------- writing and reading


@pytest.mark.parametrize("size", [0, 1, FRAME_BYTES - 1, FRAME_BYTES, FRAME_BYTES + 1, 5 * FRAME_BYTES, 205])
@pytest.mark.parametrize("chunk_size", [1, 7, FRAME_BYTES, 1000])
def test_payload_round_trips_for_any_size_and_chunking(tmp_path, size, chunk_size):
    writer = SnapshotWriter(tmp_path, META)
    for start in range(0, size, chunk_size):
        writer.write(PAYLOAD[start : min(start + chunk_size, size)])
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


def test_file_layout_matches_golden_bytes(tmp_path):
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


def test_snapshot_bytes_are_identical_for_any_write_chunk_size(tmp_path):
    first = write_snapshot_file(tmp_path).read_bytes()
    writer = SnapshotWriter(tmp_path, META)
    writer.write(PAYLOAD)
    writer.commit()
    assert writer.path.read_bytes() == first


def test_snapshot_file_names_sort_by_age(tmp_path):
    positions = [(9, 1), (10, 1), (3, 2), (10**12, 2), (1, 10**9)]
    names = [SnapshotMeta(index, term, 1).name for index, term in positions]
    assert names == sorted(names)


def test_verify_reports_progress_per_frame(tmp_path):
    calls = []
    verify(write_snapshot_file(tmp_path), CLUSTER, lambda: calls.append(1))
    assert len(calls) == 11


def test_chunk_reader_returns_whole_file(tmp_path):
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    with closing(ChunkReader(path)) as file:
        chunks = [file.read(offset, 50) for offset in range(0, len(data) + 100, 50)]
    assert b"".join(chunks) == data
    assert chunks[-1] == b""
    with pytest.raises(DiskFailed, match="No such file"):
        ChunkReader(tmp_path / "none")


# ---------------------------------------------------------------- corruption


@pytest.mark.slow
def test_every_flipped_bit_in_snapshot_is_detected(tmp_path):
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    for offset in range(len(data)):
        for bit in range(8):
            assert_rejected(path, data[:offset] + bytes((data[offset] ^ 1 << bit,)) + data[offset + 1 :])
    path.write_bytes(data)
    assert b"".join(read(path)) == PAYLOAD


def test_truncated_or_extended_file_is_rejected(tmp_path):
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    for size in range(len(data)):
        assert_rejected(path, data[:size])
    for extra in (b"\0", b"x", bytes(FOOTER_BYTES), data[-FOOTER_BYTES:], data, bytes(4096)):
        assert_rejected(path, data + extra)


@pytest.mark.slow
def test_zeroed_removed_or_duplicated_range_is_rejected(tmp_path):
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    for size in (1, 8, FRAME_BYTES + 8, 100):
        for offset in range(0, len(data) - size, 5):
            old = data[offset : offset + size]
            if old.strip(b"\0"):
                assert_rejected(path, data[:offset] + bytes(size) + data[offset + size :])
            assert_rejected(path, data[:offset] + data[offset + size :])
            assert_rejected(path, data[:offset] + old + data[offset:])
    assert_rejected(path, bytes(len(data)))
    assert_rejected(path, b"")


def split_frames(data):
    size = FRAME_BYTES + 8
    body = data[HEADER_BYTES:-FOOTER_BYTES]
    return [body[start : start + size] for start in range(0, len(body), size)]


def test_snapshot_with_reordered_frames_is_rejected(tmp_path):
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    frames = split_frames(data)
    for first in range(len(frames)):
        for second in range(first):
            swapped = list(frames)
            swapped[first], swapped[second] = swapped[second], swapped[first]
            reason = assert_rejected(path, data[:HEADER_BYTES] + b"".join(swapped) + data[-FOOTER_BYTES:])
            assert f"frame {second}," in reason


def test_frame_of_another_snapshot_is_rejected(tmp_path):
    """A frame from the previous entry's snapshot, with the same position and length and a checksum that is
    valid there.
    """
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    other = write_snapshot_file(tmp_path, PAYLOAD, META._replace(index=1233)).read_bytes()
    frames, others = split_frames(data), split_frames(other)
    for frame_number in range(len(frames)):
        mixed_frames = [*frames[:frame_number], others[frame_number], *frames[frame_number + 1 :]]
        assert f"frame {frame_number}," in assert_rejected(
            path, data[:HEADER_BYTES] + b"".join(mixed_frames) + data[-FOOTER_BYTES:]
        )
    assert_rejected(path, data[:-FOOTER_BYTES] + other[-FOOTER_BYTES:])


def test_shortened_payload_with_valid_footer_fails_sha256(tmp_path):
    """The footer's numbers are adjusted to match, so only the SHA-256 can detect the change."""
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    shorter_file = write_snapshot_file(tmp_path, PAYLOAD[:-5]).read_bytes()
    assert_rejected(path, shorter_file[:-32] + data[-32:])


def with_footer(body, size, frames):
    """`body` with a footer that has valid checksums, whatever its numbers are."""
    footer_fields = snapshot_file._FOOTER_STRUCT.pack(size, frames)
    crc = snapshot_file._frame_crc(footer_fields, frames, 0, crc32(body[:HEADER_BYTES]))
    body += snapshot_file._FRAME_HEADER_STRUCT.pack(0, crc) + footer_fields
    return body + hashlib.sha256(body).digest()


@pytest.mark.parametrize(("size_error", "frame_error"), [(0, 1), (0, -1), (1, 0), (-1, 0), (1 << 63, 0)])
def test_footer_with_wrong_size_or_frame_count_is_rejected(tmp_path, size_error, frame_error):
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    body, frames = data[:-FOOTER_BYTES], len(split_frames(data))
    assert with_footer(body, len(data), frames) == data
    reason = assert_rejected(path, with_footer(body, len(data) + size_error, frames + frame_error))
    assert f"frames, expected {len(data) + size_error} and {frames + frame_error}" in reason


def test_frame_overlapping_footer_is_reported_as_truncation(tmp_path):
    """All checksums are valid, so only the remaining length reveals the corruption."""
    path = write_snapshot_file(tmp_path, b"")
    header = path.read_bytes()[:HEADER_BYTES]
    size = HEADER_BYTES + 11 + FOOTER_BYTES
    footer_prefix = with_footer(header, size, 1)[HEADER_BYTES : HEADER_BYTES + 8]
    crc = snapshot_file._frame_crc(b"abc" + footer_prefix, 0, 11, crc32(header))
    path.write_bytes(with_footer(header + snapshot_file._FRAME_HEADER_STRUCT.pack(11, crc) + b"abc", size, 1))
    assert read_meta(path).size == size
    with pytest.raises(Corrupt, match="truncated"):
        verify(path)


def test_read_meta_detects_wrong_file_length(tmp_path):
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    for middle in (data[HEADER_BYTES + 1 : -FOOTER_BYTES], data[HEADER_BYTES:-FOOTER_BYTES] + b"x"):
        path.write_bytes(data[:HEADER_BYTES] + middle + data[-FOOTER_BYTES:])
        with pytest.raises(Corrupt, match="frames, expected"):
            read_meta(path)


def test_snapshot_under_wrong_name_is_rejected(tmp_path):
    path = write_snapshot_file(tmp_path)
    other = write_snapshot_file(tmp_path, PAYLOAD, META._replace(index=1233)).read_bytes()
    assert "has the wrong name: it contains the snapshot at index 1233, term 5" in assert_rejected(path, other)


def test_snapshot_of_another_cluster_is_rejected(tmp_path):
    path = write_snapshot_file(tmp_path)
    for attempt in (lambda: verify(path, 98), lambda: read_meta(path, 98), lambda: list(read(path, 98))):
        with pytest.raises(Corrupt, match="belongs to cluster 99, but this node belongs to cluster 98"):
            attempt()


def test_snapshot_from_newer_version_raises_newer_format(tmp_path):
    path = write_snapshot_file(tmp_path)
    data = bytearray(path.read_bytes())
    data[8] = 2
    path.write_bytes(data)
    with pytest.raises(
        NewerFormat,
        match=r"has format 2, but this version supports formats up to 1; use the danube-raft version",
    ):
        verify(path)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_randomly_corrupted_snapshot_is_rejected(tmp_path, seed):
    rng = random.Random(seed)
    path = write_snapshot_file(tmp_path)
    data = path.read_bytes()
    for _ in range(400):
        corrupt_data = bytearray(data)
        for _ in range(rng.randrange(1, 5)):
            offset = rng.randrange(len(corrupt_data))
            if rng.random() < 0.5:
                corrupt_data[offset : offset + rng.randrange(1, 30)] = rng.randbytes(rng.randrange(40))
            else:
                corrupt_data[offset] = rng.randrange(256)
        if corrupt_data != data:
            assert_rejected(path, bytes(corrupt_data))


def test_empty_payload_gives_minimum_file_size(tmp_path):
    path = write_snapshot_file(tmp_path, b"")
    assert path.stat().st_size == MIN_FILE_BYTES
    assert list(read(path)) == []
