"""Scheduled backups: a supervisor thread has a child process copy a snapshot of this node into `backup_dir`.

- A backup is due when the latest backup in `backup_dir` is `backup_ms` old, according to its file name. The schedule
  therefore survives restarts, and nodes that share a location share the work.
- A node takes at most one backup per `backup_ms` of its monotonic clock, whatever the wall clocks of the nodes say.
- Only the node that holds the lease `BACKUP_LEASE_ID` takes a backup. If the store cannot grant the lease, because it
  is full or overloaded, or accepts no writes, a node takes its backup without the lease. The members then start in
  different seconds, so that none replaces the backup of another.
- Clients can grant, renew and revoke that lease too. A node that has to wait therefore queries the other members. It
  keeps waiting only while one of them may be taking a backup, and then does without the lease.
- A backup contains every write that was acknowledged before the backup started.
- Retention follows each verified backup. If it fails, it is reported and retried like a failed backup.
- Retention also precedes a backup, so that a lowered `backup_keep` frees a full volume. Failed backups must not
  displace good backups then. In a directory they leave no file with a backup's name. In S3 they can, so there
  retention precedes a backup only if the server has not accepted the previous upload.
- A backup fails rather than take disk space that the node needs for writes (`backup/volume.py`).
- An unexpected exception counts as a failed backup, and the schedule continues.
- An object that a failed backup of this node has left in S3 does not count as a backup.
- The thread is a client of its own node, and only the child process accesses `backup_dir`. A location that hangs or
  fails therefore does not affect the node.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from typing import Any, Unpack, cast

from danube_raft import errors
from danube_raft.backup.catalog import BackupFile
from danube_raft.backup.snapshot_poll import SnapshotPoll
from danube_raft.config import Config
from danube_raft.config.values import is_url
from danube_raft.node.handler import CONSENSUS, KV
from danube_raft.node.supervisor.backup_worker import BackupWorker, PythonReplaced
from danube_raft.node.supervisor.view import NodeView
from danube_raft.node.system.clocks import Instant
from danube_raft.storage.data_dir import SNAPSHOTS_DIR, locate_store
from danube_raft.storage.snapshot_file import SnapshotMeta
from danube_raft.storage.snapshot_store import locate_snapshot
from danube_raft.wire import client
from danube_raft.wire.cluster_operations import MemberReportOp, SnapshotRow, SnapshotTakeOp, StatusOp
from danube_raft.wire.codec import as_named_tuple
from danube_raft.wire.declarations import Operation, ResultT
from danube_raft.wire.features import MIN_FEATURE_LEVEL
from danube_raft.wire.key_operations import EMPTY_RANGE_READ
from danube_raft.wire.lease_operations import LeaseGrantOp, LeaseKeepAliveOp, LeaseRevokeOp, LeaseTimeToLiveOp
from danube_raft.wire.limits import BACKUP_LEASE_ID
from danube_raft.wire.status import NO_SPACE, OTHER_CAUSE, PYTHON_REPLACED, BackupStatus

LEASE_TTL_MS = 60_000
"""The TTL of the backup lease: how long the other nodes wait if a node dies during a backup."""
REQUEST_TIMEOUT_MS = 5_000
MAX_CHECK_INTERVAL_S = 300.0
"""The longest time between listings of `backup_dir`. A node also lists it whenever a backup becomes due."""
LEASE_RETRY_DELAY_S = 5.0
"""The delay before checking again while another node takes a backup, unless backups are due more often."""
MIN_UNUSED_LEASE_COUNT = 2
RETRY_DELAY_S = 60.0
"""The delay before retrying a failed backup, unless backups are due more often."""
POLL_INTERVAL_S = 0.2
"""The polling interval while waiting for the snapshot."""
_UPLOAD_ERROR_PREFIX = "cannot write s3://"
"""The start of the error of any failed upload. S3 has no error code for a full bucket, so the cause does not matter."""

log = logging.getLogger("danube_raft.backups")


class _ShutdownRequested(Exception):
    """The node is shutting down."""


class BackupScheduler:
    """Takes one node's scheduled backups until `close` is called, and keeps `view.backup` up to date."""

    def __init__(self, config: Config, view: NodeView) -> None:
        self._config = config
        self._view = view
        self._interval_s = config.backup_ms / 1_000
        self._worker = BackupWorker(config)
        self._earliest_backup_at = 0.0
        """The monotonic time before which this node takes no further backup."""
        self._unverified_start_times: set[int] = set()
        """The times in the names of this node's failed backups that may exist."""
        self._pending_retention_name = ""
        """The new backup for which retention has yet to succeed; empty if there is none."""
        self._latest_name = ""
        """The highest-ranking backup in the last listing; empty if there was none."""
        self._closing = threading.Event()
        self._renew_lease_at: float | None = None
        """When to renew the lease; None if this node does not hold it."""
        self._waiting_since: float | None = None
        """When this node first tried to start the backup that is due."""
        self._unused_lease_count = 0
        """How many attempts in a row have found the lease, but no member that takes a backup."""
        self._running_until: float | None = None
        """When this node's backup counts as stalled, unless it makes progress; None between backups."""
        self._update_status(
            backup_ms=config.backup_ms,
            backup_at_ms=0,
            backup_bytes=0,
            backups_failed=0,
            backup_error="",
            backup_error_code="",
            backup_keep=config.backup_keep,
            backup_keep_max=None,
            backup_on_data_volume=False,
            backup_retention_failed=False,
            backup_running=False,
        )
        self._thread = threading.Thread(target=self._run, name="danube-raft-backups", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the thread, aborting any backup in progress."""
        self._closing.set()
        self._thread.join(1.5)

    def _update_status(self, **changes: Unpack[BackupStatus]) -> None:
        self._view.backup = self._view.backup | changes
        if "backup_at_ms" in changes:
            self._view.backup_dated_at = Instant.now()

    def _run(self) -> None:
        delay_s = POLL_INTERVAL_S
        with closing(self._worker):
            while not self._closing.wait(delay_s):
                try:
                    delay_s = self._back_up_if_due() if self._view.report(KV).get("serves") else POLL_INTERVAL_S
                    if delay_s > LEASE_RETRY_DELAY_S:
                        self._worker.close()
                except _ShutdownRequested:
                    return
                except Exception as error:
                    message = f"unexpected {type(error).__name__}: {error}"
                    log.exception("backup failed: %s", message)
                    delay_s = self._record_failure(message)

    def _back_up_if_due(self) -> float:
        """Take a backup if one is due. Returns the delay in seconds until the next check."""
        try:
            delay_s = self._seconds_until_due()
            if not delay_s:
                with self._hold_lease():
                    started_at = time.time()
                    # Another node may have just taken the backup.
                    delay_s = self._seconds_until_due()
                    if not delay_s:
                        self._take_backup(started_at)
        except errors.LeaseExists:
            return min(LEASE_RETRY_DELAY_S, self._interval_s / 4)
        except errors.DanubeRaftError as error:
            log.warning("backup failed: %s", error.message)
            return self._record_failure(error.message, _classify_failure(error))

        self._waiting_since = None
        try:
            self._apply_pending_retention()
        except errors.DanubeRaftError as error:
            message = f"cannot delete old backups: {error.message}"
            log.warning("%s", message)
            return self._record_failure(message, is_retention=True)
        self._update_status(backup_error="", backup_error_code="", backup_retention_failed=False)
        return min(delay_s, MAX_CHECK_INTERVAL_S)

    def _record_failure(self, message: str, code: str = OTHER_CAUSE, *, is_retention: bool = False) -> float:
        """Report a failure in the status and the metrics. Returns the delay in seconds until the retry."""
        self._worker.close()
        self._update_status(
            backups_failed=self._view.backup["backups_failed"] + 1,
            backup_error=message,
            backup_error_code=code,
            backup_retention_failed=is_retention,
        )
        # A name has whole seconds. An earlier retry would replace the leftover, and could leave a copy of it.
        return min(RETRY_DELAY_S, max(1.0, self._interval_s / 4))

    def _seconds_until_due(self) -> float:
        """List the backups, and return the time until the next backup is due; 0 if it is due."""
        backups = [BackupFile(*row) for row in self._call_worker("list_backups")]
        self._unverified_start_times &= {backup.started_at for backup in backups}
        backups = [backup for backup in backups if backup.started_at not in self._unverified_start_times]
        latest = backups[-1] if backups and not backups[-1].is_future_dated else None
        latest_backup_at = latest.started_at if latest else 0.0
        self._update_status(
            backup_at_ms=int(latest_backup_at * 1_000),
            backup_bytes=latest.size_bytes if latest else 0,
            backups_future_dated=sum(backup.is_future_dated for backup in backups),
        )
        self._latest_name = backups[-1].name if backups else ""
        if latest:
            self._report_space(latest.size_bytes)

        until_due_s = latest_backup_at + self._interval_s - time.time()
        until_allowed_s = self._earliest_backup_at - time.monotonic()
        return max(0.0, until_due_s, until_allowed_s)

    def _report_space(self, backup_bytes: int) -> None:
        """Report how many backups fit, and log a warning when `backup_keep` no longer does."""
        was_short = self._is_space_short()
        self._update_status(**self._call_worker("measure_space", backup_bytes))
        if self._is_space_short() and not was_short:
            log.warning(
                "backup_dir %s has space to retain %d backups, but backup_keep is %d: backups fail when that space is "
                "used. Lower backup_keep, or provide more space.",
                self._config.backup_dir, self._view.backup["backup_keep_max"], self._config.backup_keep,
            )  # fmt: skip

    def _is_space_short(self) -> bool:
        max_keep_count = self._view.backup.get("backup_keep_max")
        return max_keep_count is not None and max_keep_count < self._config.backup_keep

    # ---------------------------------------------------------------- the node

    def _request(self, op: Operation[ResultT], consistency: str | None = None) -> ResultT:
        """Send a request to this node and return the result, or raise the error in the response."""
        return self._view.loopback.request(op, consistency, REQUEST_TIMEOUT_MS, 2 * REQUEST_TIMEOUT_MS, as_admin=True)

    @contextmanager
    def _hold_lease(self) -> Iterator[None]:
        """Hold the backup lease for the duration of the block. Raises LeaseExists if it is another node's turn."""
        accepts_writes = self._view.report(KV).get("feature_level", MIN_FEATURE_LEVEL) >= MIN_FEATURE_LEVEL
        try:
            with suppress(errors.NoSpace, errors.Overloaded):
                self._try_grant_lease()
        except errors.NoLeader:
            if accepts_writes:
                raise
        if self._renew_lease_at is None:
            self._wait_for_own_second()
        self._running_until = time.monotonic() + LEASE_TTL_MS / 1_000
        self._update_status(backup_running=True)
        try:
            yield
        finally:
            self._waiting_since = None
            self._running_until = None
            self._update_status(backup_running=False)
            if self._renew_lease_at is not None:
                self._renew_lease_at = None
                # If the revoke fails, the lease expires.
                with suppress(errors.DanubeRaftError):
                    self._request(LeaseRevokeOp(lease=BACKUP_LEASE_ID))

    def _try_grant_lease(self) -> None:
        """Take the lease, unless it serves no backup. Raises LeaseExists if another node may be taking a backup."""
        if self._waiting_since is None:
            self._waiting_since = time.monotonic()
            self._unused_lease_count = 0
        waited_s = time.monotonic() - self._waiting_since
        if waited_s < LEASE_RETRY_DELAY_S:
            self._grant_lease()
            return

        # Of two waiting nodes, the later one then sees the backup of the earlier one.
        self._wait_for_own_second()
        try:
            self._grant_lease()
        except errors.LeaseExists:
            self._unused_lease_count = 0 if self._may_lease_be_in_use(waited_s) else self._unused_lease_count + 1
            # A member reports its backup up to a second after it has taken the lease.
            if self._unused_lease_count < MIN_UNUSED_LEASE_COUNT:
                raise
            log.warning("taking a backup without the lease %d, which no member is using", BACKUP_LEASE_ID)

    def _may_lease_be_in_use(self, waited_s: float) -> bool:
        other_ids = [node_id for node_id in self._list_member_ids() if node_id != self._view.identity.node_id]
        running_states = [self._fetch_backup_running(node_id) for node_id in other_ids]
        if any(running_states):
            return True
        max_wait_s = max(LEASE_TTL_MS / 1_000, self._interval_s / 4)
        return None in running_states and waited_s < max_wait_s and self._may_be_lease_of_node()

    def _grant_lease(self) -> None:
        self._request(LeaseGrantOp(ttl_ms=LEASE_TTL_MS, id=BACKUP_LEASE_ID))
        self._renew_lease_at = time.monotonic() + LEASE_TTL_MS / 4_000

    def _fetch_backup_running(self, node_id: int) -> bool | None:
        """Whether a member is taking a backup; None if it is unreachable."""
        try:
            report = self._request(MemberReportOp(node_id=node_id, report="diagnostics")).report
        except errors.DanubeRaftError:
            return None
        status = cast("BackupStatus", report)
        return status.get("backup_running") if "backup_ms" in status else False

    def _may_be_lease_of_node(self) -> bool:
        try:
            return self._request(LeaseTimeToLiveOp(lease=BACKUP_LEASE_ID)).ttl_ms == LEASE_TTL_MS
        except errors.DanubeRaftError:
            return True

    def _list_member_ids(self) -> list[int]:
        members = self._view.report(CONSENSUS).get("members", ())
        return sorted({self._view.identity.node_id, *(member["node_id"] for member in members)})

    def _wait_for_own_second(self) -> None:
        """Wait for a second in which no other member starts a backup. The members take turns in the order of IDs."""
        own_id = self._view.identity.node_id
        node_ids = self._list_member_ids()
        while int(time.time()) % len(node_ids) != node_ids.index(own_id):
            if self._closing.wait(POLL_INTERVAL_S):
                raise _ShutdownRequested

    def _keep_lease_alive(self, has_progress: bool = True) -> None:
        """Renew the lease when due, and raise _ShutdownRequested on shutdown.

        Must be called frequently during a backup. Without progress the lease expires, so another node can take over.
        """
        if self._closing.is_set():
            raise _ShutdownRequested
        if self._running_until is not None:
            if has_progress:
                self._running_until = time.monotonic() + LEASE_TTL_MS / 1_000
            self._update_status(backup_running=time.monotonic() < self._running_until)
        if has_progress and self._renew_lease_at is not None and time.monotonic() >= self._renew_lease_at:
            self._renew_lease_at = time.monotonic() + LEASE_TTL_MS / 4_000
            with suppress(errors.DanubeRaftError):
                self._request(LeaseKeepAliveOp(leases=(BACKUP_LEASE_ID,)))

    def _pause_between_polls(self, pause_s: float) -> None:
        self._closing.wait(pause_s)
        self._keep_lease_alive()

    def _take_snapshot(self) -> SnapshotMeta:
        """Return a snapshot of this node that contains every write acknowledged so far."""
        self._request(EMPTY_RANGE_READ, consistency=client.LINEARIZABLE)
        state_bytes = self._view.report(KV).get("state_memory_bytes", 0)
        poll = SnapshotPoll(timeout_s=self._config.snapshot_timeout_ms(state_bytes) / 1_000)
        row = poll.wait_blocking(lambda index: self._request(SnapshotTakeOp(index=index)), self._pause_between_polls)
        if row is None:
            raise errors.Timeout("timed out waiting for a snapshot; see the node's log for the cause")
        index, term, size_bytes, sha256 = as_named_tuple(SnapshotRow, row)
        return SnapshotMeta(index, term, self._view.identity.cluster_id, size=size_bytes, sha256=sha256)

    # ---------------------------------------------------------------- the worker

    def _call_worker(self, method: str, *arguments: object) -> Any:
        return self._worker.call(method, self._view.identity.cluster_id, *arguments, on_poll=self._keep_lease_alive)

    def _take_backup(self, started_at: float) -> None:
        started_at_monotonic = time.monotonic() - max(0.0, time.time() - started_at)
        if self._should_prune_first():
            self._try_retention()
        # The snapshot takes disk space too, so none is taken for a backup that cannot fit.
        report = self._view.report(KV)
        self._check_space(min(report.get("snapshot_bytes", 0), report.get("state_bytes", 0)))
        meta = self._take_snapshot()
        self._check_space(meta.size)
        snapshot_dir = locate_store(self._config.data_dir) / SNAPSHOTS_DIR
        snapshot_path = locate_snapshot(snapshot_dir, meta, self._request(StatusOp()).status)

        self._unverified_start_times.add(int(started_at))
        name, address, size_bytes, sha256 = self._call_worker(
            "store_backup", self._view.identity.node_id, started_at, str(snapshot_path), meta.sha256.hex()
        )
        self._unverified_start_times.remove(int(started_at))
        # The time in a name is rounded down, so the next backup can be due up to a second early.
        self._earliest_backup_at = started_at_monotonic + self._interval_s - started_at % 1

        log.info(
            "backup %s written and verified: %d bytes in %.1f s, file SHA-256 %s",
            address, size_bytes, time.monotonic() - started_at_monotonic, sha256,
            extra={"fields": {"file": address, "index": meta.index, "size_bytes": size_bytes, "file_sha256": sha256}},
        )  # fmt: skip
        self._update_status(backup_at_ms=int(started_at) * 1_000, backup_bytes=size_bytes)
        self._pending_retention_name = name

    def _check_space(self, snapshot_bytes: int) -> None:
        self._call_worker("check_space", self._view.identity.node_id, snapshot_bytes, self._config.backup_keep)

    def _should_prune_first(self) -> bool:
        if not is_url(self._config.backup_dir):
            return True
        if self._unverified_start_times:
            # The failed uploads of other nodes may have filled the bucket too, and look like backups.
            return False
        return self._view.backup["backup_error"].startswith(_UPLOAD_ERROR_PREFIX)

    def _try_retention(self) -> None:
        """Apply retention before a backup. A failure must not prevent that backup."""
        try:
            self._apply_retention(self._latest_name)
        except errors.DanubeRaftError as error:
            log.warning("cannot delete old backups: %s", error.message)
            self._worker.close()

    def _apply_pending_retention(self) -> None:
        if self._pending_retention_name:
            self._apply_retention(self._pending_retention_name)
            self._pending_retention_name = ""

    def _apply_retention(self, newest_name: str) -> None:
        # The object of a failed upload must not displace a verified backup.
        keep_count = self._config.backup_keep + len(self._unverified_start_times)
        self._call_worker("apply_retention", newest_name, keep_count)


def _classify_failure(error: errors.DanubeRaftError) -> str:
    """Return the `backup_error_code` of a failed backup."""
    if isinstance(error, errors.DiskFull):
        return NO_SPACE
    if isinstance(error, PythonReplaced):
        return PYTHON_REPLACED
    return OTHER_CAUSE


def schedule_backups(config: Config, view: NodeView) -> AbstractContextManager[object]:
    """Take backups, if `backup_dir` is set, until the context exits."""
    return closing(BackupScheduler(config, view)) if config.backup_dir else nullcontext()
