"""Corrupts the WAL and the Raft snapshots of modelled etcd members.

The inspection must raise Corrupt or return the correct report. It may return the report of a shorter log only where
etcd also does, which is when the end of the last segment is missing.
"""

import random
from collections import Counter

import pytest

from danube_raft.errors import Corrupt
from danube_raft.etcd.files import wal
from danube_raft.etcd.files.member_dir import inspect_member_dir
from tests.support.etcd import etcd_member_files as files
from tests.support.etcd.etcd_raft_model import ClusterModel
from tests.support.suite.seeds import is_sample, series

SEEDS = series(6, long=150)
TRIALS_PER_SEED = 15


class Sample:
    """The directory of one member, and an editable copy of its WAL."""

    def __init__(self, seed, directory):
        self.seed, self.random = seed, random.Random(seed)
        model = ClusterModel(seed)
        model.run(self.random.choice((20, 100, 300)))
        self.directory, self.records = model.write_member_dir(1, directory), model.members[1].records
        self.snap_files, self.segments = model.snap_files(1), files.encode_segments(self.records)
        self.report = inspect_member_dir(directory)
        self.files = {}

    def reset(self):
        self.files = {name: bytearray(content) for name, content in files.wal_files(self.records).items()}

    def inspect(self, wal_files):
        """The report, or None for a rejection."""
        files.replace_files(self.directory / "wal", wal_files)
        try:
            return inspect_member_dir(self.directory)
        except Corrupt:
            return None

    def choose_frame(self):
        segment = self.random.choice(self.segments)
        return segment, self.random.choice(segment.frame_offsets)

    def report_before(self, offset):
        """The report on the frames that end at or before this offset of the last segment."""
        last = self.segments[-1]
        lost_count = sum(end > offset for end in (*last.frame_offsets[1:], len(last.content)))
        return self.inspect(files.wal_files(self.records[: len(self.records) - lost_count]))

    def reports_after_damage_at(self, segment, offset):
        """Like etcd, the reader cannot tell some corrupt last frames from torn ones."""
        is_last_frame = segment is self.segments[-1] and offset >= segment.frame_offsets[-1]
        return [None, self.report, *([self.report_before(offset)] if is_last_frame else [])]


def flip_bit(sample):
    segment = sample.random.choice(sample.segments)
    offset = sample.random.randrange(len(segment.content))
    sample.files[segment.name][offset] ^= 1 << sample.random.randrange(8)
    return sample.reports_after_damage_at(segment, offset)


def change_record_type(sample):
    """The CRC does not cover the type."""
    segment, offset = sample.choose_frame()
    sample.files[segment.name][offset + wal.LENGTH_FIELD_BYTES + 1] = sample.random.randrange(7)
    return [None, sample.report]


def change_length(sample):
    segment, offset = sample.choose_frame()
    length = sample.random.getrandbits(sample.random.choice((4, 10, 13, 32, 56)))
    padding = sample.random.choice((-length % 8 and 0x80 | -length % 8, 0, 0xFF))
    sample.files[segment.name][offset : offset + 8] = length.to_bytes(7, "little") + bytes([padding])
    return sample.reports_after_damage_at(segment, offset)


def zero_sector(sample):
    segment = sample.random.choice(sample.segments)
    offset = sample.random.randrange(0, len(segment.content), wal.SECTOR_BYTES)
    end = min(offset + wal.SECTOR_BYTES, len(segment.content))
    sample.files[segment.name][offset:end] = bytes(end - offset)
    is_tail = segment is sample.segments[-1] and not any(segment.content[end:])
    return [None, sample.report, *([sample.report_before(offset)] if is_tail else [])]


def truncate_segment(sample):
    segment, frame_offset = sample.choose_frame()
    offset = sample.random.choice((frame_offset, sample.random.randrange(len(segment.content))))
    del sample.files[segment.name][offset:]
    return [None, sample.report_before(offset) if segment is sample.segments[-1] else sample.report]


def tear_tail(sample):
    """A kill leaves this, so it must not be rejected."""
    last = sample.segments[-1]
    offset = sample.random.randrange(len(last.content)) // wal.SECTOR_BYTES * wal.SECTOR_BYTES + wal.SECTOR_BYTES
    sample.files[last.name][offset:] = bytes(len(sample.files[last.name]) - offset)
    return [sample.report_before(offset if any(last.content[offset:]) else len(last.content))]


def remove_segment(sample):
    segment = sample.random.choice(sample.segments)
    del sample.files[segment.name]
    return [None, sample.report_before(0) if segment is sample.segments[-1] else sample.report]


def remove_frame(sample):
    segment, offset = sample.choose_frame()
    end = min(end for end in (*segment.frame_offsets, len(segment.content)) if end > offset)
    del sample.files[segment.name][offset:end]
    return sample.reports_after_damage_at(segment, offset)


DAMAGES = (
    *(flip_bit, change_record_type, change_length, zero_sector),
    *(truncate_segment, tear_tail, remove_segment, remove_frame),
)


@pytest.mark.slow
@pytest.mark.parametrize("damage", DAMAGES)
def test_corrupt_wal_is_rejected_or_read_correctly(tmp_path, damage):
    is_rejected = Counter()
    for seed in SEEDS:
        sample = Sample(seed, tmp_path)
        for trial in range(TRIALS_PER_SEED):
            sample.reset()
            allowed_reports = damage(sample)
            report = sample.inspect(sample.files)
            assert report in allowed_reports, f"seed {seed}, trial {trial}"
            is_rejected[report is None] += 1
    assert is_rejected[damage is not tear_tail] > len(SEEDS)


@pytest.mark.slow
def test_arbitrary_record_with_valid_crc_raises_only_corrupt(tmp_path):
    is_rejected = Counter()
    for seed in SEEDS:
        sample = Sample(seed, tmp_path)
        for _ in range(2 * TRIALS_PER_SEED):
            records = list(sample.records)
            position = sample.random.choice([position for position, record in enumerate(records) if record.data])
            data = bytearray(records[position].data)
            offset = sample.random.randrange(min(len(data), 80))
            data[offset : offset + sample.random.randrange(3)] = sample.random.randbytes(sample.random.randrange(3))
            records[position] = records[position]._replace(data=bytes(data))
            is_rejected[sample.inspect(files.wal_files(records)) is None] += 1
    assert min(is_rejected[True], is_rejected[False]) > len(SEEDS)


@pytest.mark.slow
def test_corrupt_raft_snapshot_never_changes_the_members(tmp_path):
    """The inspection falls back to an older snapshot, and derives the members from the entries after it."""
    is_rejected = Counter()
    for seed in series(60, long=1_500):
        sample = Sample(seed, tmp_path)
        if name := max(sample.snap_files.keys() - {"db"}, default=None):
            content = bytearray(sample.snap_files[name])
            content[sample.random.randrange(len(content))] ^= 1 << sample.random.randrange(8)
            (tmp_path / "snap" / name).write_bytes(content)
            report = sample.inspect(files.wal_files(sample.records))
            for field in ("members", "removed_ids", "members_index", "applied_index", "applied_term"):
                assert report is None or getattr(report, field) == getattr(sample.report, field), f"seed {seed}"
            is_rejected[report is None] += 1
    assert is_rejected[True] or is_sample(), "a rejection is rare, but the short and the long series have one"
    assert is_rejected[False]
