"""Backups by schedule: a thread of the supervisor copies a snapshot of this node into `backup_dir`.

- A backup is due when the newest one in the directory is `backup_ms` old. So the schedule outlives restarts, and nodes that share a directory
  share the work. The time is in the name of the file.
- One node at a time makes a backup: the one that has the lease `LEASE`. If the store grants no lease, because it is full or has feature
  level 1, a node makes its backup without one.
- A backup has every write that was acknowledged before it began.
- A file gets its name only when it is durable, and was read back and proven. Only then are old ones deleted, and only those of this cluster.
- Only the node's user can read a backup: it has all values.
- The thread is a client of its own node. If the directory hangs, as a network drive may, the node does not notice.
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
from typing import Any

from danube_raft import errors
from danube_raft.config import MIB, Config
from danube_raft.node.handler import KV
from danube_raft.node.supervisor.view import NodeView
from danube_raft.node.transport.client_port import OwnPort
from danube_raft.storage.data_dir import SNAPSHOTS_DIR
from danube_raft.storage.files import DISK, guarded
from danube_raft.storage.snapshot_file import SYNC_BYTES, UNFINISHED_SUFFIX, Chunks, SnapshotMeta, verify
from danube_raft.wire import client
from danube_raft.wire.limits import MAX_INTEGER

LEASE = MAX_INTEGER
"""Clients of 0.1.0 do not see a lease with this id, and the store never gives it to another one."""
LEASE_MS = 60_000
"""If a node dies in the middle of a backup, the others wait for this long."""
REQUEST_MS = 5_000
LOOK_S = 5.0
"""Time between two looks at the directory, unless backups are due more often."""
AGAIN_S = 60.0
"""Pause after a backup has failed, unless they are due more often."""
POLL_S = 0.2
"""Time between two questions whether the snapshot is made."""
ABANDONED_S = 86_400
"""An unfinished file that nobody has written for this long is from a node that has crashed and is gone."""
_TIME = "%Y%m%dT%H%M%SZ"

log = logging.getLogger("danube_raft.backups")


def name_of(cluster_id: int, at: float) -> str:
    """The name of a backup that was begun at this time."""
    return f"danube-raft-{cluster_id}-{time.strftime(_TIME, time.gmtime(at))}.snap"


def backups_in(directory: Path, cluster_id: int) -> list[tuple[float, Path]]:
    """Time and path of each backup of this cluster, the oldest first. Raises OSError."""
    found = []
    for path in directory.iterdir():
        if named := re.fullmatch(rf"danube-raft-{cluster_id}-(\d{{8}}T\d{{6}}Z)\.snap", path.name):
            with suppress(ValueError):
                found.append((datetime.strptime(named[1], _TIME).replace(tzinfo=UTC).timestamp(), path))
    return sorted(found)


class _Stopped(Exception):
    """The node stops."""


class Backups:
    """Makes the backups of one node from now until `close`, and keeps `view.backup` up to date."""

    def __init__(self, config: Config, view: NodeView) -> None:
        self._config = config
        self._view = view
        self._directory = Path(config.backup_dir)
        self._port = OwnPort(config.client_listen)
        self._closing = threading.Event()
        self._renew_at: float | None = None
        """When to renew the lease; None: this node does not have it."""
        self._tell(
            backup_ms=config.backup_ms, backup_at_ms=0, backup_bytes=0, backups_failed=0, backup_error=""
        )
        self._thread = threading.Thread(target=self._run, name="danube-raft-backups", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Give up a backup that is being made."""
        self._closing.set()
        self._thread.join(1.0)
        if not self._thread.is_alive():
            self._port.close()

    def _tell(self, **news: Any) -> None:
        self._view.backup = self._view.backup | news

    def _run(self) -> None:
        pause_s = POLL_S
        with suppress(_Stopped):
            while not self._closing.wait(min(pause_s, self._config.backup_ms / 4_000)):
                pause_s = self._look() if self._view.report(KV).get("serves") else POLL_S

    def _look(self) -> float:
        """Make a backup if one is due. Returns how long to wait until the next look."""
        try:
            if self._is_due():
                with self._turn():
                    # Another node may have made it a moment ago.
                    if self._is_due():
                        self._make()
        except errors.LeaseExists:
            pass
        except errors.DanubeRaftError as error:
            log.warning("no backup: %s", error.message)
            self._tell(backups_failed=self._view.backup["backups_failed"] + 1, backup_error=error.message)
            return AGAIN_S
        return LOOK_S

    def _is_due(self) -> bool:
        now, interval_s = time.time(), self._config.backup_ms / 1_000
        with guarded(self._directory, "use backup_dir"):
            # It is not created: its drive may not be mounted.
            if not self._directory.is_dir():
                raise errors.DanubeRaftError(
                    f"cannot use backup_dir {self._directory}: there is no such directory; create it, or mount its drive"
                )
            # A clock that once was far ahead must not keep backups from being made.
            found = [
                each
                for each in backups_in(self._directory, self._view.identity.cluster_id)
                if each[0] < now + interval_s
            ]
            at, size = (found[-1][0], found[-1][1].stat().st_size) if found else (0.0, 0)
        self._tell(backup_at_ms=int(at * 1_000), backup_bytes=size)
        if now - at < interval_s:
            self._tell(backup_error="")
        return now - at >= interval_s

    # ---------------------------------------------------------------- the node

    def _ask(self, op: str, *arguments: Any, consistency: str | None = None) -> tuple[Any, ...]:
        """The result of a request to this node. Raises its error."""
        body = client.pack_request(op, 1, *arguments, timeout_ms=REQUEST_MS, consistency=consistency)
        (reply,) = client.unpack_replies(self._port.ask(body, 2 * REQUEST_MS, self._view.keys, as_admin=True))
        if reply[client.R_STATUS]:
            raise errors.from_wire(reply[client.R_STATUS], reply[client.R_RESULT])
        return reply[client.R_RESULT :]

    @contextmanager
    def _turn(self) -> Iterator[None]:
        """No other node makes a backup during this block. Raises LeaseExists."""
        # Feature level 1 rejects a lease with a chosen ID, and the rejection would count as a request error.
        if self._ask("status")[0]["feature_level"] > 1:
            with suppress(errors.NoSpace):
                self._ask("lease_grant", LEASE_MS, LEASE)
                self._renew_at = time.monotonic() + LEASE_MS / 4_000
        try:
            yield
        finally:
            if self._renew_at is not None:
                self._renew_at = None
                # Otherwise it expires.
                with suppress(errors.DanubeRaftError):
                    self._ask("lease_revoke", LEASE)

    def _go_on(self) -> None:
        """Call this all the time during a backup."""
        if self._closing.is_set():
            raise _Stopped
        if self._renew_at is not None and time.monotonic() >= self._renew_at:
            self._renew_at = time.monotonic() + LEASE_MS / 4_000
            with suppress(errors.DanubeRaftError):
                self._ask("lease_keep_alive", (LEASE,))

    def _snapshot(self) -> SnapshotMeta:
        """A snapshot of this node with everything that is acknowledged now."""
        op, arguments = client.READ_NOTHING
        self._ask(op, *arguments, consistency=client.LINEARIZABLE)
        until = time.monotonic() + self._config.snapshot_max_ms / 1_000
        index, found = self._ask("snapshot_take")
        while found is None:
            if time.monotonic() > until:
                raise errors.Timeout("the node has made no snapshot in time: see the lines before this one")
            self._closing.wait(POLL_S)
            self._go_on()
            _, found = self._ask("snapshot_take", index)
        return SnapshotMeta(
            found[0], found[1], self._view.identity.cluster_id, size=found[2], sha256=found[3]
        )

    # ---------------------------------------------------------------- the files

    def _make(self) -> None:
        began, identity = time.time(), self._view.identity
        meta = self._snapshot()
        path = self._directory / name_of(identity.cluster_id, began)
        # What a crash of this node leaves behind is overwritten the next time.
        unfinished = (
            self._directory / f"danube-raft-{identity.cluster_id}-node-{identity.node_id}{UNFINISHED_SUFFIX}"
        )
        try:
            with guarded(path, "write"):
                self._copy(Path(self._config.data_dir) / SNAPSHOTS_DIR / meta.name, unfinished)
                if verify(unfinished, identity.cluster_id, self._go_on).sha256 != meta.sha256:
                    raise errors.Corrupt(
                        f"{unfinished} is another snapshot than the one that was copied: check that disk"
                    )
                DISK.rename(unfinished, path)
        finally:
            with suppress(OSError):
                unfinished.unlink()
        log.info(
            "backup %s is written and proven: %.1f MiB in %.1f s", path, meta.size / MIB, time.time() - began,
            extra={"fields": {"file": str(path), "index": meta.index, "size_bytes": meta.size}},
        )  # fmt: skip
        self._tell(backup_at_ms=int(began) * 1_000, backup_bytes=meta.size, backup_error="")
        try:
            with guarded(self._directory, "delete old backups in"):
                self._delete_before(path, identity.cluster_id)
        except errors.DiskFailed as error:
            log.warning("%s", error.message)

    def _delete_before(self, newest: Path, cluster_id: int) -> None:
        older = [each for _, each in backups_in(self._directory, cluster_id) if each.name < newest.name]
        for each in older[: max(0, len(older) + 1 - self._config.backup_keep)]:
            each.unlink(missing_ok=True)
        unfinished = re.compile(rf"danube-raft-{cluster_id}-node-\d+{re.escape(UNFINISHED_SUFFIX)}")
        for each in self._directory.iterdir():
            with suppress(FileNotFoundError):
                if unfinished.fullmatch(each.name) and each.stat().st_mtime < time.time() - ABANDONED_S:
                    each.unlink()

    def _copy(self, source: Path, target: Path) -> None:
        # A new file: one that is there may have another mode, or be a link.
        target.unlink(missing_ok=True)
        with (
            closing(Chunks(source)) as original,
            open(target, "xb", opener=partial(os.open, mode=0o600)) as copy,
        ):
            while part := original.read(copy.tell(), SYNC_BYTES):
                self._go_on()
                copy.write(part)
                copy.flush()
                # In parts, so that the log does not wait for long if it is on the same disk.
                os.fsync(copy.fileno())
            # The proof is to read the disk, not the cache.
            os.posix_fadvise(copy.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
