"""Retention against a model: several nodes share a location, whose plain and encrypted backups are damaged at random.

intact backups after retention >= min(intact backups before, backup_keep)
"""

import hashlib
import io
import os
import random
from contextlib import suppress
from types import SimpleNamespace

import pytest
from pyrage import x25519

from danube_raft.backup import s3 as s3_module
from danube_raft.backup.catalog import backup_name, unfinished_name
from danube_raft.backup.encryption import encrypt
from danube_raft.backup.integrity import Verdict
from danube_raft.backup.transfer import open_location
from danube_raft.config import Config
from danube_raft.errors import DanubeRaftError, DiskFailed
from danube_raft.node.supervisor.backup_tasks import BackupTasks
from danube_raft.node.supervisor.backups import BackupScheduler
from danube_raft.storage.snapshot_file import FORMAT, MAGIC
from tests.support.backup.s3_mock import BUCKET, flip_first_byte
from tests.support.suite.seeds import series

CLUSTER = 7
RECIPIENT = x25519.Identity.generate().to_public()
FOREIGN_NAMES = (backup_name(CLUSTER + 1, 0), "danube-raft-notes", unfinished_name(CLUSTER + 1, 1))


class UnreliableLocation:
    """A real location with a logical clock for modification times, and with reads that fail or lie."""

    def __init__(self, address, put, rng):
        self._location, self._put, self._rng = open_location(address), put, rng
        self.address, self.delete = self._location.address, self._location.delete
        self.fault_rate = 0
        self.read_names, self._versions, self._has_lied = [], {}, False

    def put(self, name, data):
        self._put(name, data)
        self._versions[name] = self._versions.get(name, 0) + 1

    def list_files(self):
        return [file._replace(modified_at=self._versions[file.name]) for file in self._location.list_files()]

    def read(self, name):
        self.read_names.append(name)
        if self._rng.random() < self.fault_rate:
            raise DiskFailed("Input/output error")
        data = b"".join(self._location.read(name))
        # The same lie twice in a row is indistinguishable from corruption.
        self._has_lied = not self._has_lied and self._rng.random() < self.fault_rate
        data = flip_first_byte(data) if self._has_lied else data
        offset = self._rng.randint(0, len(data))
        return [data[:offset], data[offset:]]


class Node(BackupScheduler):
    """A scheduler whose worker runs in this process."""

    def __init__(self, location, keep_count):
        self.keep_count = keep_count
        self._tasks = BackupTasks(".", "", ".", 0, lambda: None)
        self._tasks._location = location
        super().__init__(Config(backup_dir=".", backup_keep=keep_count), SimpleNamespace(backup={}))

    def knows_checksum(self, name):
        return name in self._verdicts and self._verdicts[name].sha256

    def _run(self):
        pass

    def _call_worker(self, method, *arguments):
        return getattr(self._tasks, method)(CLUSTER, *arguments)


def random_backup(rng, is_encrypted):
    body = MAGIC + bytes([FORMAT]) + rng.randbytes(rng.randint(100, 300))
    snapshot = body + hashlib.sha256(body).digest()
    return b"".join(encrypt(io.BytesIO(snapshot), [RECIPIENT])) if is_encrypted else snapshot


def damage(rng, data, is_payload_checkable):
    if not is_payload_checkable:
        return rng.choice([b"", bytes(len(data)), data[: rng.randrange(150)]])
    offset = rng.randrange(len(MAGIC) + 1, len(data))
    return rng.choice([b"", bytes(len(data)), data[:offset], data[:offset] + flip_first_byte(data[offset:])])


def run_model(rng, location, list_names, step_count):
    for name in FOREIGN_NAMES:
        location.put(name, b"foreign")
    nodes = [Node(location, rng.randint(1, 5)) for _ in range(rng.randint(1, 3))]
    intact, corrupt = {}, set()

    def apply_retention(node, newest_name):
        location.fault_rate = rng.choice((0, 0, 0.3))
        before = sorted(intact)
        with suppress(DanubeRaftError):
            node._apply_retention(newest_name)
        remaining = set(list_names())
        assert remaining >= {*FOREIGN_NAMES, *before[-node.keep_count :]}
        if not location.fault_rate:
            assert len(remaining) - len(FOREIGN_NAMES) == min(len(intact) + len(corrupt), node.keep_count)
        corrupt.intersection_update(remaining)
        for name in intact.keys() - remaining:
            del intact[name]

    for step in range(step_count):
        index, action = rng.randrange(len(nodes)), rng.random()
        if action < 0.15:
            # After a restart, a node has no checksum of an encrypted backup, so the operator removes the bad ones.
            for name in [name for name in corrupt if name.endswith(".age")]:
                location.delete(name)
                corrupt.remove(name)
            nodes[index] = Node(location, rng.randint(1, 5))
        elif action < 0.4 and intact:
            name = rng.choice(sorted(intact))
            is_checkable = not name.endswith(".age") or all(node.knows_checksum(name) for node in nodes)
            location.put(name, damage(rng, intact.pop(name), is_checkable))
            corrupt.add(name)
        else:
            node = nodes[index]
            apply_retention(node, max([*intact, *corrupt], default=""))
            if rng.random() < 0.8:
                is_encrypted = rng.random() < 0.5
                name, data = backup_name(CLUSTER, step, is_encrypted), random_backup(rng, is_encrypted)
                location.put(name, data)
                intact[name] = data
                node._verdicts[name] = Verdict(True, len(data), None, hashlib.sha256(data).hexdigest())
                apply_retention(node, name)


def directory_location(directory, rng):
    return UnreliableLocation(str(directory), lambda name, data: (directory / name).write_bytes(data), rng)


@pytest.mark.parametrize("seed", series(10, long=500))
def test_retention_keeps_intact_backups_in_a_directory(tmp_path, seed):
    rng = random.Random(seed)
    run_model(rng, directory_location(tmp_path, rng), lambda: os.listdir(tmp_path), 80)  # noqa: PTH208


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(1, long=10))
def test_retention_keeps_intact_backups_in_s3(mock_s3, monkeypatch, seed):
    monkeypatch.setattr(s3_module, "PART_BYTES", 256)
    rng = random.Random(seed)
    location = UnreliableLocation(f"s3://{BUCKET}", mock_s3.objects.__setitem__, rng)
    run_model(rng, location, lambda: mock_s3.objects, 25)


def test_running_node_reads_each_backup_once(tmp_path):
    rng = random.Random(0)
    location = directory_location(tmp_path, rng)
    node = Node(location, 3)
    for step in range(10):
        location.put(name := backup_name(CLUSTER, step), random_backup(rng, is_encrypted=False))
        node._apply_retention(name)
    assert sorted(location.read_names) == [backup_name(CLUSTER, step) for step in range(1, 10)]
