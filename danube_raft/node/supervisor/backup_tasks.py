"""The child process that accesses `backup_dir` for a node while it takes a scheduled backup.

A hung mount or a crash in the S3 or age library therefore cannot affect the node, and the memory of these libraries is
released between backups. The supervisor's side is `backup_worker.py`.

The first request has the settings. Each further one has the name of a method of `BackupTasks`, and its arguments. The
process exits when either pipe closes, and first deletes its unfinished file.

Between an upgrade and its restart, the supervisor of the last release starts this worker, so its requests stay valid.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from contextlib import closing
from pathlib import Path

from danube_raft.backup.catalog import BackupFile, backup_name, find_backups, unfinished_name
from danube_raft.backup.encryption import AgeKey, read_recipients
from danube_raft.backup.location import ProgressCallback
from danube_raft.backup.retention import delete_expired_files
from danube_raft.backup.transfer import open_location, read_snapshot_chunks, store_verified
from danube_raft.backup.volume import BackupVolume
from danube_raft.config.values import is_url
from danube_raft.errors import ConfigInvalid, DanubeRaftError
from danube_raft.node.system.child_process import ERROR, PROGRESS, RESULT, prepare_child, read_request, send_message
from danube_raft.storage.files import convert_os_errors
from danube_raft.wire.status import BackupStatus


class BackupTasks:
    """The work on the backups of one cluster. Arguments and results are JSON values."""

    def __init__(
        self, backup_dir: str, recipients_file: str, data_dir: str, low_space_bytes: int, on_progress: ProgressCallback
    ) -> None:
        self._backup_dir = backup_dir
        self._data_dir = data_dir
        self._low_space_bytes = low_space_bytes
        self._location = open_location(backup_dir, on_progress)
        self._recipients_file = recipients_file
        self._on_progress = on_progress

    def _read_recipients(self) -> list[AgeKey]:
        return read_recipients(Path(self._recipients_file)) if self._recipients_file else []

    def _find_volume(self, snapshot_bytes: int) -> BackupVolume | None:
        if is_url(self._backup_dir):
            return None
        return BackupVolume(Path(self._backup_dir), Path(self._data_dir), self._low_space_bytes, snapshot_bytes)

    def check_settings(self) -> None:
        """Validate the settings without accessing the location."""
        self._read_recipients()

    def list_backups(self, cluster_id: int) -> list[BackupFile]:
        return find_backups(self._location.list_files(), time.time(), cluster_id)

    def measure_space(self, cluster_id: int, backup_bytes: int) -> BackupStatus:
        """Report how many backups of this size fit; nothing for S3."""
        volume = self._find_volume(backup_bytes)
        if volume is None:
            return {}
        stored_bytes = sum(backup.size_bytes for backup in self.list_backups(cluster_id))
        return {"backup_keep_max": volume.max_keep_count(stored_bytes), "backup_on_data_volume": volume.holds_data_dir}

    def check_space(self, cluster_id: int, node_id: int, snapshot_bytes: int, keep_count: int) -> None:
        """Raise DiskFull if a backup of this size would take space that the node needs."""
        if volume := self._find_volume(snapshot_bytes):
            # The next backup replaces this node's leftover, so its space counts as free.
            self._location.delete(unfinished_name(cluster_id, node_id))
            volume.check_space(replaces_backup=len(self.list_backups(cluster_id)) >= keep_count)

    def store_backup(
        self, cluster_id: int, node_id: int, started_at: float, snapshot_path: str, sha256: str
    ) -> tuple[str, str, int, str]:
        """Store the snapshot as a backup. Returns the backup's name, address, size and SHA-256."""
        recipients = self._read_recipients()
        if not recipients:
            self._reject_encrypted_location(cluster_id)
        name = backup_name(cluster_id, started_at, is_encrypted=bool(recipients))
        path = Path(snapshot_path)
        with convert_os_errors(path, "read"):
            snapshot_bytes = path.stat().st_size
        volume = self._find_volume(snapshot_bytes)
        with closing(read_snapshot_chunks(path, bytes.fromhex(sha256), recipients)) as source:
            chunks = volume.guard_reserve(source) if volume else source
            checksum = store_verified(
                self._location, chunks, name, unfinished_name(cluster_id, node_id), snapshot_bytes
            )
        return name, self._location.address(name), *checksum

    def _reject_encrypted_location(self, cluster_id: int) -> None:
        """Keep a node that lacks the setting from publishing the data that the other nodes encrypt.

        One encrypted backup among plain ones, as an operator may save, must not stop the schedule.
        """
        backups = find_backups(self._location.list_files(), 0, cluster_id)
        if backups and all(backup.is_encrypted for backup in backups):
            raise ConfigInvalid(
                f"backup_dir holds encrypted backups of this cluster, such as {backups[-1].name}, but this node has no "
                "backup_recipients_file: set it, or for unencrypted backups, move the encrypted ones elsewhere"
            )

    def apply_retention(self, cluster_id: int, newest_name: str, keep_count: int) -> None:
        """Delete the expired backups."""
        if newest_name:
            delete_expired_files(self._location, cluster_id, newest_name, keep_count, self._on_progress)


def _send(kind: str = PROGRESS, value: object = "") -> None:
    try:
        send_message(kind, value)
    except BrokenPipeError:
        # Python would otherwise report the unsent output at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit()


def main() -> None:
    """Serve requests."""
    prepare_child("danube-backup", os.getppid())
    # A service manager signals all processes of the node. The supervisor then stops this process.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    backup_dir, recipients_file, data_dir, low_space_bytes = read_request()
    while True:
        method, *arguments = read_request()
        try:
            tasks = BackupTasks(backup_dir, recipients_file, data_dir, low_space_bytes, _send)
            _send(RESULT, getattr(tasks, method)(*arguments))
        except DanubeRaftError as error:
            _send(ERROR, (error.code, error.message))


if __name__ == "__main__":
    main()
