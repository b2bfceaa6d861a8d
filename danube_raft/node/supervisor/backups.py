"""Scheduled backups: a supervisor thread copies a snapshot of this node into `backup_dir`.

- A backup is due when the latest backup in the directory is `backup_ms` old, according to its file name. The schedule
  therefore survives restarts, and nodes that share a directory share the work.
- Only the node that holds the lease `BACKUP_LEASE_ID` takes a backup. If the store cannot grant the lease, because it
  is full or at feature level 1, a node takes its backup without the lease.
- A backup contains every write that was acknowledged before the backup started.
- A file gets its final name only after it is durable and has been read back and verified. Only then are old backups
  deleted, and only backups of this cluster.
- A backup is readable only by the node's user, because it contains all values.
- The thread is a client of its own node, so a hung directory, such as a network mount, does not affect the node.
"""

from __future__ import annotations

import logging
import os
import re
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import NamedTuple, Unpack

from danube_raft import errors
from danube_raft.config import Config
from danube_raft.node.handler import KV
from danube_raft.node.supervisor.view import NodeView
from danube_raft.node.transport.client_port import LoopbackClient
from danube_raft.storage.data_dir import SNAPSHOTS_DIR
from danube_raft.storage.files import DISK, convert_os_errors, is_directory
from danube_raft.storage.snapshot_file import FSYNC_INTERVAL_BYTES, TEMP_SUFFIX, ChunkReader, SnapshotMeta, verify
from danube_raft.wire import client
from danube_raft.wire.cluster_operations import SnapshotRow, SnapshotTakeOp, StatusOp
from danube_raft.wire.codec import as_named_tuple
from danube_raft.wire.declarations import Operation, ResultT
from danube_raft.wire.key_operations import EMPTY_RANGE_READ
from danube_raft.wire.lease_operations import LeaseGrantOp, LeaseKeepAliveOp, LeaseRevokeOp
from danube_raft.wire.limits import MAX_INTEGER
from danube_raft.wire.status import BackupStatus

BACKUP_LEASE_ID = MAX_INTEGER
"""The ID of the backup lease. 0.1.0 clients do not see it, and the store never assigns it to another lease."""
LEASE_TTL_MS = 60_000
"""The TTL of the backup lease: how long the other nodes wait if a node dies during a backup."""
REQUEST_TIMEOUT_MS = 5_000
BACKUP_DUE_CHECK_INTERVAL_S = 5.0
"""The interval between checks of the directory, unless backups are due more often."""
RETRY_DELAY_S = 60.0
"""The delay before retrying a failed backup, unless backups are due more often."""
POLL_INTERVAL_S = 0.2
"""The polling interval while waiting for the snapshot."""
ABANDONED_FILE_AGE_S = 86_400
"""An unfinished file that has not been modified for this long was left by a node that crashed and never returned."""
_TIME_FORMAT = "%Y%m%dT%H%M%SZ"

log = logging.getLogger("danube_raft.backups")


class BackupFile(NamedTuple):
    """A backup, and the Unix time at which it started."""

    started_at: float
    path: Path


def backup_name(cluster_id: int, started_at: float) -> str:
    """Return the file name of a backup that started at the Unix time `started_at`."""
    return f"danube-raft-{cluster_id}-{time.strftime(_TIME_FORMAT, time.gmtime(started_at))}.snap"


def list_backups(directory: Path, cluster_id: int) -> list[BackupFile]:
    """Return the backups of this cluster, oldest first. Raises OSError."""
    backups = []
    for path in directory.iterdir():
        if match := re.fullmatch(rf"danube-raft-{cluster_id}-(\d{{8}}T\d{{6}}Z)\.snap", path.name):
            with suppress(ValueError):
                started_at = datetime.strptime(match[1], _TIME_FORMAT).replace(tzinfo=UTC).timestamp()
                backups.append(BackupFile(started_at, path))
    return sorted(backups)


class _ShutdownRequested(Exception):
    """The node is shutting down."""


class BackupScheduler:
    """Takes one node's scheduled backups until `close` is called, and keeps `view.backup` up to date."""

    def __init__(self, config: Config, view: NodeView) -> None:
        self._config = config
        self._view = view
        self._directory = Path(config.backup_dir)
        self._client = LoopbackClient(config.client_listen)
        self._closing = threading.Event()
        self._renew_lease_at: float | None = None
        """When to renew the lease; None if this node does not hold it."""
        self._update_status(
            backup_ms=config.backup_ms, backup_at_ms=0, backup_bytes=0, backups_failed=0, backup_error=""
        )
        self._thread = threading.Thread(target=self._run, name="danube-raft-backups", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the thread, aborting any backup in progress."""
        self._closing.set()
        self._thread.join(1.0)
        if not self._thread.is_alive():
            self._client.close()

    def _update_status(self, **changes: Unpack[BackupStatus]) -> None:
        self._view.backup = self._view.backup | changes

    def _run(self) -> None:
        delay_s = POLL_INTERVAL_S
        with suppress(_ShutdownRequested):
            while not self._closing.wait(min(delay_s, self._config.backup_ms / 4_000)):
                delay_s = self._back_up_if_due() if self._view.report(KV).get("serves") else POLL_INTERVAL_S

    def _back_up_if_due(self) -> float:
        """Take a backup if one is due. Returns the delay in seconds until the next check."""
        try:
            if self._is_backup_due():
                with self._hold_lease():
                    # Another node may have just taken the backup.
                    if self._is_backup_due():
                        self._take_backup()
        except errors.LeaseExists:
            pass
        except errors.DanubeRaftError as error:
            log.warning("backup failed: %s", error.message)
            self._update_status(backups_failed=self._view.backup["backups_failed"] + 1, backup_error=error.message)
            return RETRY_DELAY_S
        return BACKUP_DUE_CHECK_INTERVAL_S

    def _is_backup_due(self) -> bool:
        now, interval_s = time.time(), self._config.backup_ms / 1_000
        with convert_os_errors(self._directory, "use backup_dir"):
            # Do not create the directory, because its volume may not be mounted.
            if not is_directory(self._directory):
                raise errors.DanubeRaftError(
                    f"cannot use backup_dir {self._directory}: no such directory; create it or mount its volume"
                )
            # Ignore files dated far in the future, so that an earlier clock error cannot block backups.
            backups = [
                backup
                for backup in list_backups(self._directory, self._view.identity.cluster_id)
                if backup.started_at < now + interval_s
            ]
            latest_backup_at, latest_backup_bytes = (
                (backups[-1].started_at, backups[-1].path.stat().st_size) if backups else (0.0, 0)
            )
        self._update_status(backup_at_ms=int(latest_backup_at * 1_000), backup_bytes=latest_backup_bytes)
        if now - latest_backup_at < interval_s:
            self._update_status(backup_error="")
        return now - latest_backup_at >= interval_s

    # ---------------------------------------------------------------- the node

    def _request(self, op: Operation[ResultT], consistency: str | None = None) -> ResultT:
        """Send a request to this node and return the result, or raise the error in the response."""
        body = client.pack_request(
            op.declaration.name, 1, *op.to_wire(), timeout_ms=REQUEST_TIMEOUT_MS, consistency=consistency
        )
        (reply,) = client.unpack_replies(
            self._client.request(body, 2 * REQUEST_TIMEOUT_MS, self._view.keys, as_admin=True)
        )
        if reply[client.REPLY_STATUS]:
            raise errors.from_wire(reply[client.REPLY_STATUS], client.read_error(reply).message)
        return op.read_result(reply[client.REPLY_RESULT :])

    @contextmanager
    def _hold_lease(self) -> Iterator[None]:
        """Hold the backup lease for the duration of the block. Raises LeaseExists if another node holds it."""
        # Feature level 1 rejects a lease with a chosen ID, and the rejection would count as a request error.
        if self._request(StatusOp()).status["feature_level"] > 1:
            with suppress(errors.NoSpace):
                self._request(LeaseGrantOp(ttl_ms=LEASE_TTL_MS, id=BACKUP_LEASE_ID))
                self._renew_lease_at = time.monotonic() + LEASE_TTL_MS / 4_000
        try:
            yield
        finally:
            if self._renew_lease_at is not None:
                self._renew_lease_at = None
                # If the revoke fails, the lease expires.
                with suppress(errors.DanubeRaftError):
                    self._request(LeaseRevokeOp(lease=BACKUP_LEASE_ID))

    def _keep_lease_alive(self) -> None:
        """Renew the lease when due, and raise _ShutdownRequested on shutdown.

        Must be called frequently during a backup.
        """
        if self._closing.is_set():
            raise _ShutdownRequested
        if self._renew_lease_at is not None and time.monotonic() >= self._renew_lease_at:
            self._renew_lease_at = time.monotonic() + LEASE_TTL_MS / 4_000
            with suppress(errors.DanubeRaftError):
                self._request(LeaseKeepAliveOp(leases=(BACKUP_LEASE_ID,)))

    def _take_snapshot(self) -> SnapshotMeta:
        """Return a snapshot of this node that contains every write acknowledged so far."""
        self._request(EMPTY_RANGE_READ, consistency=client.LINEARIZABLE)
        state_bytes = self._view.report(KV).get("state_bytes", 0)
        deadline = time.monotonic() + self._config.snapshot_timeout_ms(state_bytes) / 1_000
        result = self._request(SnapshotTakeOp())
        snapshot_poll_request = SnapshotTakeOp(index=result.requested_index)
        while result.snapshot is None:
            if time.monotonic() > deadline:
                raise errors.Timeout("timed out waiting for a snapshot; see the node's log for the cause")
            self._closing.wait(POLL_INTERVAL_S)
            self._keep_lease_alive()
            result = self._request(snapshot_poll_request)
        snapshot = as_named_tuple(SnapshotRow, result.snapshot)
        return SnapshotMeta(
            snapshot.last_index,
            snapshot.last_term,
            self._view.identity.cluster_id,
            size=snapshot.size_bytes,
            sha256=snapshot.sha256,
        )

    # ---------------------------------------------------------------- the files

    def _take_backup(self) -> None:
        started_at, identity = time.time(), self._view.identity
        meta = self._take_snapshot()
        path = self._directory / backup_name(identity.cluster_id, started_at)
        # The name is fixed per node, so the next backup overwrites a file left by a crash.
        temporary_path = self._directory / f"danube-raft-{identity.cluster_id}-node-{identity.node_id}{TEMP_SUFFIX}"
        try:
            with convert_os_errors(path, "write"):
                self._copy_file(Path(self._config.data_dir) / SNAPSHOTS_DIR / meta.name, temporary_path)
                if verify(temporary_path, identity.cluster_id, self._keep_lease_alive).sha256 != meta.sha256:
                    raise errors.Corrupt(
                        f"checksum mismatch: {temporary_path} differs from the source snapshot; check the backup disk"
                    )
                DISK.rename(temporary_path, path)
        finally:
            with suppress(OSError):
                temporary_path.unlink()
        log.info(
            "backup %s written and verified: %d bytes in %.1f s", path, meta.size, time.time() - started_at,
            extra={"fields": {"file": str(path), "index": meta.index, "size_bytes": meta.size}},
        )  # fmt: skip
        self._update_status(backup_at_ms=int(started_at) * 1_000, backup_bytes=meta.size, backup_error="")
        try:
            with convert_os_errors(self._directory, "delete old backups in"):
                self._delete_old_backups(path, identity.cluster_id)
        except errors.DiskFailed as error:
            log.warning("%s", error.message)

    def _delete_old_backups(self, newest_path: Path, cluster_id: int) -> None:
        older_paths = [path for _, path in list_backups(self._directory, cluster_id) if path.name < newest_path.name]
        for path in older_paths[: max(0, len(older_paths) + 1 - self._config.backup_keep)]:
            path.unlink(missing_ok=True)
        temp_file_pattern = re.compile(rf"danube-raft-{cluster_id}-node-\d+{re.escape(TEMP_SUFFIX)}")
        for path in self._directory.iterdir():
            with suppress(FileNotFoundError):
                if temp_file_pattern.fullmatch(path.name) and path.stat().st_mtime < time.time() - ABANDONED_FILE_AGE_S:
                    path.unlink()

    def _copy_file(self, source: Path, target: Path) -> None:
        # Always create a new file, because an existing file may have other permissions or be a link.
        target.unlink(missing_ok=True)
        with (
            closing(ChunkReader(source)) as source_reader,
            open(target, "xb", opener=partial(os.open, mode=0o600)) as target_file,
        ):
            while chunk := source_reader.read(target_file.tell(), FSYNC_INTERVAL_BYTES):
                self._keep_lease_alive()
                target_file.write(chunk)
                target_file.flush()
                # Fsync each chunk, so that log writes on the same disk are not stalled for long.
                os.fsync(target_file.fileno())
            # Evict the file from the page cache, so that verification reads the disk.
            os.posix_fadvise(target_file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
