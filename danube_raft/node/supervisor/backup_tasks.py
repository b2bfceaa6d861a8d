"""The child process that accesses `backup_dir` for a node while it takes a scheduled backup.

A hung mount or a crash in the S3 or age library therefore cannot affect the node, and the memory of these libraries is
released between backups. The supervisor's side is `backup_worker.py`.

The first request has the settings. Each further one has the name of a method of `BackupTasks`, and its arguments. The
process exits when either pipe closes, and first deletes its unfinished file.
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
from danube_raft.errors import DanubeRaftError
from danube_raft.node.system.child_process import ERROR, PROGRESS, RESULT, prepare_child, read_request, send_message
from danube_raft.storage.files import convert_os_errors


class BackupTasks:
    """The work on the backups of one cluster. Arguments and results are JSON values."""

    def __init__(self, backup_dir: str, recipients_file: str, on_progress: ProgressCallback) -> None:
        self._location = open_location(backup_dir, on_progress)
        self._recipients_file = recipients_file
        self._on_progress = on_progress

    def _read_recipients(self) -> list[AgeKey]:
        return read_recipients(Path(self._recipients_file)) if self._recipients_file else []

    def check_settings(self) -> None:
        """Validate the settings without accessing the location."""
        self._read_recipients()

    def list_backups(self, cluster_id: int) -> list[BackupFile]:
        return find_backups(self._location.list_files(), time.time(), cluster_id)

    def store_backup(
        self, cluster_id: int, node_id: int, started_at: float, snapshot_path: str, sha256: str
    ) -> tuple[str, str, int, str]:
        """Store the snapshot as a backup. Returns the backup's name, address, size and SHA-256."""
        recipients = self._read_recipients()
        name = backup_name(cluster_id, started_at, is_encrypted=bool(recipients))
        path = Path(snapshot_path)
        with convert_os_errors(path, "read"):
            snapshot_bytes = path.stat().st_size
        with closing(read_snapshot_chunks(path, bytes.fromhex(sha256), recipients)) as chunks:
            checksum = store_verified(
                self._location, chunks, name, unfinished_name(cluster_id, node_id), snapshot_bytes
            )
        return name, self._location.address(name), *checksum

    def apply_retention(self, cluster_id: int, new_name: str, keep_count: int) -> None:
        delete_expired_files(self._location, cluster_id, new_name, keep_count, self._on_progress)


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
    backup_dir, recipients_file = read_request()
    while True:
        method, *arguments = read_request()
        try:
            _send(RESULT, getattr(BackupTasks(backup_dir, recipients_file, _send), method)(*arguments))
        except DanubeRaftError as error:
            _send(ERROR, (error.code, error.message))


if __name__ == "__main__":
    main()
