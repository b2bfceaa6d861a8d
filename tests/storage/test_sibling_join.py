"""A restored node that gives up its files for another restore's cluster, with a crash at every system call."""

import os
import secrets
import shutil
from contextlib import contextmanager, suppress

import pytest

from danube_raft.config import Config
from danube_raft.node.rejoin import ensure_identity
from danube_raft.offline.recover import create_cluster, read_snapshot
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.durable_mark import FILE_NAME, DurableMark, MarkFile
from danube_raft.storage.recovered_dir import RecoveredDir
from danube_raft.wire.entry import BootstrapRecord, Configuration, pack_configuration
from tests.support.etcd.hosts import hash_files
from tests.support.stepped.stepped_kv import machine_after, members, plant_snapshot, put

SIBLING_CLUSTER_ID = 5


class CrashError(Exception):
    """Simulates a crash at a system call."""


@pytest.fixture
def restored(tmp_path):
    """The directory, and the record of a sibling's cluster."""
    plant_snapshot(tmp_path / "saved", machine_after(members(1, 1), put(2, "/a", b"1")))
    state = read_snapshot(*(tmp_path / "saved").glob("*.snap"))
    directory = RecoveredDir(tmp_path / "data")
    directory.acquire_for_recovery(expect_empty=True)
    create_cluster(directory, state, "127.0.0.1:1", "127.0.0.1:2", secrets.randbelow, wall_ms=1)
    directory.release()
    configuration = pack_configuration(Configuration(backup_id=state.backup_id))
    return directory.path, BootstrapRecord(SIBLING_CLUSTER_ID, 6, configuration, 1)


@contextmanager
def start(path):
    data_dir = DataDir(path)
    data_dir.acquire()
    try:
        ensure_identity(Config(), data_dir)
        yield data_dir
    finally:
        data_dir.release()


@contextmanager
def crash_at(call_count):
    """Yields a list that is empty unless the crash has happened."""
    crashes, remaining_calls = [], iter(range(call_count))

    def sync(_descriptor):
        if next(remaining_calls, None) is None:
            crashes.append(True)
            raise CrashError

    with pytest.MonkeyPatch.context() as patch, suppress(CrashError):
        patch.setattr(os, "fsync", sync)
        patch.setattr(os, "fdatasync", sync)
        yield crashes


def test_interrupted_join_is_undone_or_completed(restored, tmp_path):
    original, record = restored
    for call_count in range(100):
        path = shutil.copytree(original, tmp_path / str(call_count))
        with start(path) as data_dir, crash_at(call_count) as crashes:
            data_dir.join_sibling(record)
        with crash_at(call_count // 2), start(path):
            pass

        with start(path) as data_dir:
            has_joined = data_dir.read_identity().cluster_id == SIBLING_CLUSTER_ID
            assert bool(data_dir.read_undecided_restore().backup_id) == data_dir.has_log() == (not has_joined)
        kept_path = path / "set-aside" if has_joined else path
        assert all(hash_files(kept_path / name) == hash_files(original / name) for name in ("log", "snapshots"))
        assert (MarkFile(path / FILE_NAME).read_mark().position == DurableMark().position) == has_joined
        if not crashes:
            break
    assert has_joined
    assert 5 < call_count < 99


def test_node_that_has_booted_never_gives_up_its_files(restored):
    path, record = restored
    with start(path) as data_dir:
        data_dir.next_boot_epoch()
        assert not data_dir.read_undecided_restore().backup_id
        with pytest.raises(AssertionError, match="has not served"):
            data_dir.join_sibling(record)
