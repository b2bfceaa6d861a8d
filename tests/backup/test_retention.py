"""The scheduler's retention against a model: nodes share a location, restart, and fail to back up for long periods.

A failed backup deletes none of the newest `backup_keep` good backups, and retention reads no backup.
"""

import hashlib
import random
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from danube_raft.backup import s3 as s3_module
from danube_raft.backup.catalog import backup_name, unfinished_name
from danube_raft.backup.location import BackupDirectory
from danube_raft.config import Config
from danube_raft.errors import DiskFull
from danube_raft.node.supervisor import backups
from danube_raft.node.supervisor.backup_tasks import BackupTasks
from tests.support.backup.s3_mock import BUCKET, error_response
from tests.support.suite.seeds import series

CLUSTER = 7
URL = f"s3://{BUCKET}"
FOREIGN_NAMES = {backup_name(CLUSTER + 1, 0), "danube-raft-notes", unfinished_name(CLUSTER + 1, 1)}
SHA256 = hashlib.sha256(b"state").digest()
SNAPSHOT = b"state" + SHA256
CORRUPT_UPLOADS = {"complete_upload": "corrupt"}


class Node(backups.BackupScheduler):
    """A scheduler whose worker runs in this process, and whose snapshot is a constant."""

    def __init__(self, backup_dir, keep_count):
        self.keep_count = keep_count
        self._tasks = BackupTasks(backup_dir, "", ".", 0, lambda: None)
        identity = SimpleNamespace(cluster_id=CLUSTER, node_id=1)
        view = SimpleNamespace(backup={}, identity=identity, report=lambda _: {})
        super().__init__(Config(backup_dir=backup_dir, backup_keep=keep_count, backup_ms=1_000), view)

    def back_up(self):
        """Take the next backup. Returns its name, or None if it fails."""
        backups.time.now += 10
        self._back_up_if_due()
        return None if self._view.backup["backup_error"] else backup_name(CLUSTER, backups.time.now)

    def _run(self):
        pass

    def _hold_lease(self):
        return nullcontext()

    def _request(self, _op):
        return SimpleNamespace(status={})

    def _take_snapshot(self):
        return SimpleNamespace(index=1, size=len(SNAPSHOT), sha256=SHA256)

    def _call_worker(self, method, *arguments):
        return getattr(self._tasks, method)(CLUSTER, *arguments)


@pytest.fixture(autouse=True)
def _fake_clock_and_snapshot(tmp_path, monkeypatch):
    clock = SimpleNamespace(now=1_000, time=lambda: clock.now, monotonic=lambda: clock.now)
    (tmp_path / "snapshot").write_bytes(SNAPSHOT)
    monkeypatch.setattr(backups, "time", clock)
    monkeypatch.setattr(backups, "locate_store", lambda _: tmp_path)
    monkeypatch.setattr(backups, "locate_snapshot", lambda *_: tmp_path / "snapshot")
    monkeypatch.setattr(s3_module, "MAX_RETRIES", 0)


def test_node_without_recipients_adds_nothing_to_encrypted_backups(tmp_path):
    (directory := tmp_path / "backups").mkdir()
    (directory / backup_name(CLUSTER + 1, 0, is_encrypted=True)).touch()
    (encrypted := directory / backup_name(CLUSTER, 0, is_encrypted=True)).touch()
    files = set(directory.iterdir())
    node = Node(str(directory), keep_count=1)
    assert (node.back_up(), set(directory.iterdir())) == (None, files)
    assert "has no backup_recipients_file" in node._view.backup["backup_error"]
    encrypted.unlink()
    assert Node(str(directory), keep_count=1).back_up()
    # An operator saves one encrypted backup among the plain ones.
    encrypted.touch()
    assert Node(str(directory), keep_count=1).back_up()


@pytest.mark.parametrize("seed", series(10, long=500))
def test_retention_in_a_directory_matches_model(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    directory = tmp_path / "backups"
    directory.mkdir()
    for name in FOREIGN_NAMES:
        (directory / name).touch()
    capacity = rng.randint(3, 7)
    nodes = [Node(str(directory), rng.randint(1, 8)) for _ in range(rng.randint(1, 3))]
    names = []
    is_corrupting = False

    def read(_location, name):
        assert name == unfinished_name(CLUSTER, 1), "only the new backup is read"
        if len(list(directory.iterdir())) > len(FOREIGN_NAMES) + capacity:
            raise DiskFull("No space left on device")
        return [b"corrupt" if is_corrupting else SNAPSHOT]

    monkeypatch.setattr(BackupDirectory, "read", read)
    for _ in range(60):
        index = rng.randrange(len(nodes))
        action = rng.random()
        if action < 0.15:
            nodes[index] = Node(str(directory), rng.randint(1, 8))
        elif action < 0.3:
            is_corrupting = not is_corrupting
        elif action < 0.45:
            # An operator saves a backup, or rewrites one.
            name = rng.choice([*names[-2:], backup_name(CLUSTER, backups.time.now + 1)])
            (directory / name).write_bytes(rng.randbytes(9))
            names = sorted({*names, name})
        else:
            node = nodes[index]
            names = names[-node.keep_count :]
            new_name = node.back_up()
            assert bool(new_name) == (len(names) < capacity and not is_corrupting)
            if new_name:
                names = [*names, new_name][-node.keep_count :]
        assert {path.name for path in directory.iterdir()} == {*names, *FOREIGN_NAMES}


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(2, long=20))
def test_failing_uploads_never_displace_good_backups(mock_s3, seed):
    rng = random.Random(seed)
    nodes = [Node(URL, 2) for _ in range(rng.randint(1, 3))]
    good_names = {rng.choice(nodes).back_up() for _ in range(2)}
    for _ in range(15):
        index = rng.randrange(len(nodes))
        if rng.random() < 0.3:
            nodes[index] = Node(URL, 2)
        mock_s3.choose_fault = rng.choice([CORRUPT_UPLOADS, CORRUPT_UPLOADS | {"delete": "no_effect"}]).get
        assert not nodes[index].back_up()
        assert mock_s3.objects.keys() >= good_names
    assert len(mock_s3.objects) > len(good_names)


@pytest.mark.slow
def test_bucket_that_failed_uploads_have_filled_keeps_good_backups(mock_s3):
    nodes = [Node(URL, 2) for _ in range(2)]
    good_names = {node.back_up() for node in nodes}
    mock_s3.max_objects = 8
    mock_s3.choose_fault = (CORRUPT_UPLOADS | {"delete": "no_effect"}).get
    assert not any(node.back_up() for node in 3 * nodes)
    mock_s3.choose_fault = {}.get
    assert not any(node.back_up() for node in 2 * nodes)
    assert mock_s3.objects.keys() >= good_names


@pytest.mark.slow
@pytest.mark.parametrize(
    "response",
    [
        error_response(403, "QuotaExceeded"),
        error_response(403, "AccessDenied", "Storage limit exceeded"),
        error_response(500, "InternalError"),
        None,
    ],
    ids=["quota", "denied", "internal_error", "closed_connection"],
)
def test_lowered_backup_keep_frees_a_full_bucket(mock_s3, response):
    mock_s3.max_objects = 3
    mock_s3.full_response = response
    node = Node(URL, 5)
    names = [node.back_up() for _ in range(5)]
    assert names == [*sorted(mock_s3.objects), None, None]

    node = Node(URL, 2)
    new_name = node.back_up() or node.back_up()
    assert sorted(mock_s3.objects) == [names[2], new_name]
