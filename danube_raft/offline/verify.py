"""`danube-raft node verify`: checks the data directory of a stopped node for corruption.

For each part of the directory, it reports either the content or the problem and its remedy. Each part is checked
separately, as it would be at startup, so that one corrupt part does not hide another. The parts are then checked
against each other: a node starts from a snapshot whose last entry is in its log or at the purge point, and replays the
log from there.

After quorum loss, the `last entry` line shows which of the surviving nodes to recover.

This module never writes. A starting node repairs what it can, and logs the repairs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from danube_raft.errors import ConfigInvalid, Corrupt, DiskFailed, Fatal, NewerFormat
from danube_raft.offline.saved_snapshot import load_native
from danube_raft.storage import durable_mark
from danube_raft.storage.data_dir import SNAPSHOTS_DIR, locate_store
from danube_raft.storage.durable_mark import DurableMark, MarkFile
from danube_raft.storage.files import convert_os_errors, exists, is_directory
from danube_raft.storage.inspection import InspectedDir, InspectedLog
from danube_raft.storage.mark_keeper import MARK_MISSING_MESSAGE, MARK_UNREADABLE_MESSAGE, describe_loss
from danube_raft.storage.recovery import LogPosition, LogSummary
from danube_raft.storage.snapshot_file import NAME_PATTERN, TEMP_SUFFIX, SnapshotMeta
from danube_raft.storage.snapshot_store import (
    DIVERGED_MARKER_PATTERN,
    NEWER_SNAPSHOT_MESSAGE,
    UNREADABLE_SNAPSHOT_MESSAGE,
)

_PARTS_REQUIRING_REJOIN = frozenset(("identity", "boot epoch", "founding", "log", "mark"))
"""If one of these parts is corrupt, the node gets a new ID at its next start. The report has always called the
bootstrap record "founding", after its file."""
_REJOIN_ADVICE = (
    "start the node, and it will rejoin its cluster under a new node ID; if the cluster has no leader "
    "without it, see `danube-raft node recover`"
)

READ_BATCH_BYTES = 1 << 20

_ERROR_TYPES_BY_SEVERITY = (Corrupt, DiskFailed, NewerFormat)
"""The errors that a part can have, most severe first."""

_DIVERGED_MESSAGE = (
    "a digest found that the state of this node has diverged. Start the node: it ignores its snapshots and its log, "
    "and loads the leader's snapshot"
)


class PartReport(NamedTuple):
    """The result for one part: a description, or the error that the node would raise at startup."""

    part: str
    detail: str
    error: Fatal | None = None


def exit_code(reports: list[PartReport]) -> int:
    """Exit code of the most severe error, or 0 if all parts are intact."""
    for error_type in _ERROR_TYPES_BY_SEVERITY:
        if any(isinstance(report.error, error_type) for report in reports):
            return error_type.exit_code
    return 0


def verify_data_dir(path: Path, on_progress: Callable[[], None] = lambda: None) -> list[PartReport]:
    """Check everything in the data directory.

    Raises ConfigInvalid, DataDirInUse, DiskFailed or Corrupt if the directory cannot be read at all.
    """
    data_dir = InspectedDir(locate_store(path))
    data_dir.acquire_read_only()
    try:
        return _Verifier(data_dir, on_progress).run()
    finally:
        data_dir.release()


class _Verifier:
    """One check of one directory."""

    def __init__(self, data_dir: InspectedDir, on_progress: Callable[[], None]) -> None:
        self._data_dir = data_dir
        self._on_progress = on_progress
        self._reports: list[PartReport] = []
        self._cluster_id: int | None = None
        self._was_node_started = True
        self._node_id = 0
        self._boot_epoch = 0
        self._max_logged_boot_epoch = 0
        self._intact_snapshots: list[SnapshotMeta] = []
        self._last_log_term_and_index = (0, 0)
        """(term, index) of the last entry of the log."""
        self._newer_format_snapshot = ""
        """Name of the newest snapshot that only a later version can read."""
        self._unreadable_snapshot = ""
        """Name of the newest snapshot that the disk could not read."""

    def run(self) -> list[PartReport]:
        """Check all parts, in the order in which a starting node needs them."""
        with self._checking("format"):
            self._data_dir.check_format()
        self._check_identity()
        self._check_snapshots()
        self._check_log()

        # Among several nodes, the most up-to-date node has the highest term here, and then the highest index.
        snapshot_ends = [(meta.term, meta.index) for meta in self._intact_snapshots]
        term, index = max([self._last_log_term_and_index, *snapshot_ends])
        if index:
            self._report_ok("last entry", f"{index} of term {term}")

        # A node increments its boot epoch before it writes anything.
        if 0 < self._boot_epoch < self._max_logged_boot_epoch:
            self._report_error(
                "boot epoch",
                Corrupt(
                    f"boot_epoch.json is stale: it has boot epoch {self._boot_epoch}, but the log was written in boot "
                    f"epoch {self._max_logged_boot_epoch}"
                ),
            )
        return self._reports

    def _check_identity(self) -> None:
        identity = None
        with self._checking("identity"):
            identity = self._data_dir.read_identity()
            if identity is None:
                self._report_ok("identity", "none yet: the node was never started")
                self._was_node_started = False
                return
            self._cluster_id = identity.cluster_id or None
            cluster_text = f"of cluster {identity.cluster_id}" if identity.cluster_id else "(not in a cluster yet)"
            self._report_ok("identity", f"node {identity.node_id} {cluster_text}")
            self._node_id = identity.node_id

        if identity is not None:
            with self._checking("node key"):
                self._data_dir.read_secret_key()
                self._report_ok("node key", "belongs to this node")

        with self._checking("boot epoch"):
            self._boot_epoch = self._data_dir.read_boot_epoch()
            self._report_ok("boot epoch", f"starts so far: {self._boot_epoch}")

        with self._checking("founding"):
            # Only the identity shows whether a missing founding.json was lost. Without an identity, check the file
            # only if it exists.
            should_check = identity is not None or exists(self._data_dir.path / "founding.json")
            if should_check and (record := self._data_dir.read_bootstrap_record()):
                partner = "" if record.is_complete else f" with node {record.initialiser}"
                self._report_ok("founding", f"agreed to bootstrap cluster {record.cluster_id}{partner}")

    def _check_snapshots(self) -> None:
        directory = self._data_dir.path / SNAPSHOTS_DIR
        names: list[str] = []
        with self._checking(SNAPSHOTS_DIR), convert_os_errors(directory, "read"), suppress(FileNotFoundError):
            names = sorted((file.name for file in directory.iterdir()), reverse=True)
        for name in names:
            part = f"{SNAPSHOTS_DIR}/{name}"
            if name.endswith(TEMP_SUFFIX):
                self._report_ok(part, "incomplete; the node deletes it at its next start")
            elif DIVERGED_MARKER_PATTERN.fullmatch(name):
                self._report_error(part, Corrupt(_DIVERGED_MESSAGE))
            elif not NAME_PATTERN.fullmatch(name):
                self._report_ok(part, "not a snapshot file name; the node ignores this file")
            else:
                self._check_snapshot(part, directory / name)

    def _check_snapshot(self, part: str, path: Path) -> None:
        self._on_progress()
        with self._checking(part):
            try:
                meta, machine = load_native(path, self._cluster_id)
            except NewerFormat:
                self._newer_format_snapshot = self._newer_format_snapshot or path.name
                raise
            except DiskFailed:
                self._unreadable_snapshot = self._unreadable_snapshot or path.name
                raise

            boot_epoch, _ = machine.origins.get(self._node_id, (0, 0))
            self._max_logged_boot_epoch = max(self._max_logged_boot_epoch, boot_epoch)
            key_count = len(machine.history.records)
            revision = machine.revision
            self._report_ok(
                part,
                f"entries up to {meta.index} of term {meta.term}, revision {revision}, {key_count} keys, "
                f"{meta.size} bytes, SHA-256 {meta.sha256.hex()}",
            )
            self._intact_snapshots.append(meta)

    def _check_log(self) -> None:
        if not is_directory(self._data_dir.log_path):
            self._check_missing_log()
            return

        with closing(InspectedLog(self._data_dir.log_path, self._on_progress)) as log, self._checking("log"):
            summary = log.open()
            purged = summary.purged
            last = summary.last
            term, vote = summary.hard_state
            self._last_log_term_and_index = last.term, last.index
            entries_text = f"entries {purged.index + 1} to {last.index}" if last.index > purged.index else "no entries"
            purged_text = f" after entry {purged.index} of term {purged.term}" if purged.index else ""
            self._report_ok(
                "log",
                f"{entries_text}{purged_text}, term {term}, vote {vote or 'none'}; checksums and hash chain verified",
            )

            with self._checking("mark"):
                self._check_durable_mark(summary, log)
            self._scan_boot_epochs(summary, log)
            with self._checking("start"):
                self._report_ok("start", self._describe_startup(summary, log))

    def _scan_boot_epochs(self, summary: LogSummary, log: InspectedLog) -> None:
        """Find the highest boot epoch of this node among the origins of the log entries."""
        index = summary.purged.index + 1
        while index <= summary.last.index:
            self._on_progress()
            entries = log.read(index, summary.last.index, READ_BATCH_BYTES)
            boot_epochs = [
                boot_epoch for node, boot_epoch, _ in (entry.origin for entry in entries) if node == self._node_id
            ]
            self._max_logged_boot_epoch = max(self._max_logged_boot_epoch, *boot_epochs, 0)
            index += len(entries)

    def _check_missing_log(self) -> None:
        mark = DurableMark()
        with self._checking("mark"):
            mark = self._read_durable_mark() if self._was_node_started else DurableMark()
        if mark != DurableMark():
            self._report_error("log", Corrupt("is missing, but the durable mark shows that it held entries"))
        elif self._intact_snapshots:
            self._report_error("log", Corrupt("is missing, but there are snapshots"))
        else:
            self._report_ok("log", "none yet: the node has written nothing")

    def _read_durable_mark(self) -> DurableMark:
        """Read the durable mark. Raises Corrupt, NewerFormat or DiskFailed."""
        file = self._data_dir.path / durable_mark.FILE_NAME
        mark = MarkFile(file).read_mark()
        if mark is None:
            raise Corrupt(MARK_UNREADABLE_MESSAGE if exists(file) else MARK_MISSING_MESSAGE)
        return mark

    def _check_durable_mark(self, summary: LogSummary, log: InspectedLog) -> None:
        """Compare mark and log as the log-writer does. Raises Corrupt, NewerFormat or DiskFailed."""
        mark = self._read_durable_mark()
        loss_description = describe_loss(mark, summary, log)
        if loss_description:
            raise Corrupt(loss_description)
        position = mark.position
        hard_state = mark.hard_state
        self._report_ok(
            "mark",
            f"covers entries up to {position.index} of term {position.term}; "
            f"records term {hard_state.term} and vote {hard_state.vote or 'none'}",
        )

    def _describe_startup(self, summary: LogSummary, log: InspectedLog) -> str:
        """Describe the snapshot and the entries that the node would start from.

        Raises Corrupt if the node cannot start. Raises NewerFormat or DiskFailed if a matching snapshot might be
        readable with a newer version or a repaired disk.
        """
        for meta in self._intact_snapshots:
            part = f"{SNAPSHOTS_DIR}/{meta.name}"
            if not summary.purged.index <= meta.index <= summary.last.index:
                end = "after the last entry" if meta.index > summary.last.index else "before the start"
                self._report_ok(part, f"not used: it ends {end} of the log")
                continue
            log_position = log.position_at(meta.index)
            if log_position == LogPosition(meta.index, meta.term, meta.chain):
                return (
                    f"from the snapshot at entry {meta.index}, replaying {summary.last.index - meta.index} log entries"
                )
            self._report_error(
                part, Corrupt(f"does not match the log: its last entry differs from log entry {meta.index}")
            )

        if summary.purged.index == 0:
            return f"from an empty store, replaying {summary.last.index} log entries"
        if self._unreadable_snapshot:
            raise DiskFailed(
                UNREADABLE_SNAPSHOT_MESSAGE.format(index=summary.purged.index, name=self._unreadable_snapshot)
            )
        if self._newer_format_snapshot:
            raise NewerFormat(
                NEWER_SNAPSHOT_MESSAGE.format(index=summary.purged.index, newer=self._newer_format_snapshot)
            )
        raise Corrupt(
            f"the log is purged up to entry {summary.purged.index}, and no intact snapshot matches it. If the other "
            "nodes have a leader, start the node, and it will load the leader's snapshot. Otherwise, see "
            "`danube-raft node recover`"
        )

    # ---------------------------------------------------------------- findings

    @contextmanager
    def _checking(self, part: str) -> Iterator[None]:
        try:
            yield
        except _ERROR_TYPES_BY_SEVERITY as error:
            self._report_error(part, error)
        except ConfigInvalid as error:
            self._report_error(part, DiskFailed(error.message))

    def _report_ok(self, part: str, detail: str) -> None:
        self._reports.append(PartReport(part, detail))

    def _report_error(self, part: str, error: Fatal) -> None:
        if part in _PARTS_REQUIRING_REJOIN and isinstance(error, Corrupt):
            error = Corrupt(f"{error.message}; {_REJOIN_ADVICE}")
        self._reports.append(PartReport(part, error.message, error))
