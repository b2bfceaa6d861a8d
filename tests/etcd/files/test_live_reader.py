"""Reading etcd's files while they change."""

import itertools
import os

import pytest

from danube_raft.errors import Corrupt
from danube_raft.etcd.files import buckets, live_reader, wal
from danube_raft.etcd.files.bolt_pages import META_BYTES, PAGE_HEADER, SHA256_BYTES, BoltMeta
from danube_raft.etcd.files.bolt_writer import PAGE_BYTES, write_bolt
from danube_raft.etcd.files.live_reader import LiveBoltReader
from tests.support.etcd import etcd_member_files as files

ITEMS = [(buckets.pack_revision(revision), bytes([revision]) * 900) for revision in range(2, 16)]


def build_database(content, transaction_id):
    _, parts = write_bolt({name: items.copy for name, items in content.items()})
    image = bytearray(b"".join(parts)[:-SHA256_BYTES])
    place = slice(PAGE_BYTES + PAGE_HEADER.size, PAGE_BYTES + PAGE_HEADER.size + META_BYTES)
    image[place] = BoltMeta.unpack(bytes(image[place]))._replace(transaction_id=transaction_id).pack()
    return image


def read_keys(path):
    with path.open("rb") as file:
        return list(LiveBoltReader(file.fileno()).items(buckets.KEYS))


@pytest.mark.parametrize("other_value_bytes", [900, 3_000])
def test_pages_that_are_reused_at_any_read_never_show(tmp_path, monkeypatch, other_value_bytes):
    monkeypatch.setattr(live_reader, "MAX_BATCH_BYTES", 5_000)
    path, real_pread = tmp_path / "db", os.pread
    old_image = build_database({buckets.KEYS: ITEMS}, 1)
    # Another bucket takes the pages of the keys.
    new_image = build_database({b"a": [(key, bytes(other_value_bytes)) for key, _ in ITEMS], buckets.KEYS: ITEMS}, 3)
    reads_before_commit = 0

    path.touch()

    def overwrite(image):
        with path.open("r+b") as file:
            file.write(image)

    def pread(*arguments):
        nonlocal reads_before_commit
        if (reads_before_commit := reads_before_commit - 1) == 0:
            overwrite(new_image)
        return real_pread(*arguments)

    monkeypatch.setattr(os, "pread", pread)
    for read_count in itertools.count(1):
        overwrite(old_image)
        reads_before_commit = read_count
        assert read_keys(path) == ITEMS
        if reads_before_commit > 0:
            break


def test_corrupt_page_of_unchanged_database_is_reported(tmp_path):
    image = build_database({buckets.KEYS: ITEMS}, 1)
    image[5 * PAGE_BYTES] ^= 1
    (tmp_path / "db").write_bytes(image)
    with pytest.raises(Corrupt, match="page 5 has an invalid header"):
        read_keys(tmp_path / "db")


def test_growing_wal_ends_cleanly_but_corrupt_wal_is_reported(tmp_path):
    records = [*files.segment_start(1), *(files.entry_record(index, 1, b"x" * 100) for index in (1, 2, 3))]
    ((name, old_content),) = files.wal_files(records[:-2]).items()
    (tmp_path / name).write_bytes(old_content)
    reader = wal.read_records(wal.list_segments(tmp_path), 0, is_live=True)
    next(reader)
    (tmp_path / name).write_bytes(new_content := files.wal_files(records)[name])
    assert list(reader) == [records[2][:2]]

    (tmp_path / name).write_bytes(new_content.replace(b"x", b"y", 1))
    with pytest.raises(Corrupt):
        list(wal.read_records(wal.list_segments(tmp_path), 0, is_live=True))
