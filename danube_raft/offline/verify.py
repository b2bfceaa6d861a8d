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
from danube_raft.offline.saved_snapshot import load
from danube_raft.storage import durable_mark
from danube_raft.storage.data_dir import SNAPSHOTS_DIR
from danube_raft.storage.durable_mark import Mark, MarkFile
from danube_raft.storage.files import exists, guarded, is_directory
from danube_raft.storage.inspection import InspectedDir, InspectedLog
from danube_raft.storage.mark_keeper import MISSING, UNREADABLE, judge
from danube_raft.storage.recovery import Point, Recovery
from danube_raft.storage.snapshot_file import NAME, UNFINISHED_SUFFIX, SnapshotMeta
from danube_raft.storage.snapshot_store import DIVERGED_NAME, NEWER_IS_LEFT, UNREADABLE_IS_LEFT

_RENEWED = frozenset(("identity", "boot epoch", "founding", "log", "mark"))
"""If one of these parts is corrupt, the node gets a new ID at its next start."""
_WAY_OUT = (
    "start the node, and it will rejoin its cluster under a new node ID; if the cluster has no leader "
    "without it, see `danube-raft node recover`"
)

READ_BYTES = 1 << 20

_DAMAGE = (Corrupt, DiskFailed, NewerFormat)
"""The errors that a part can have, most severe first."""

_DIVERGED = (
    "a digest found that the state of this node has diverged. Start the node: it ignores its snapshots and its log, and "
    "loads the leader's snapshot"
)


class Finding(NamedTuple):
    """The result for one part: a description, or the error that the node would raise at startup."""

    part: str
    said: str
    error: Fatal | None = None


def exit_code(findings: list[Finding]) -> int:
    """Exit code of the most severe error, or 0 if all parts are intact."""
    codes = [kind.exit_code for kind in _DAMAGE for each in findings if isinstance(each.error, kind)]
    return codes[0] if codes else 0


def check(path: Path, report: Callable[[], None] = lambda: None) -> list[Finding]:
    """Check everything in the data directory.

    Raises ConfigInvalid, DataDirInUse, DiskFailed or Corrupt if the directory cannot be read at all.
    """
    data_dir = InspectedDir(path)
    data_dir.acquire_to_read()
    try:
        return _Check(data_dir, report).run()
    finally:
        data_dir.release()


class _Check:
    """One check of one directory."""

    def __init__(self, data_dir: InspectedDir, report: Callable[[], None]) -> None:
        self._data_dir = data_dir
        self._report = report
        self._findings: list[Finding] = []
        self._cluster_id: int | None = None
        self._started = True
        self._node_id = self._boot_epoch = self._newest_start = 0
        self._good: list[SnapshotMeta] = []
        self._last = (0, 0)
        """(term, index) of the last entry of the log."""
        self._newer = ""
        """Name of the newest snapshot that only a later version can read."""
        self._unreadable = ""
        """Name of the newest snapshot that the disk could not read."""

    def run(self) -> list[Finding]:
        """Check all parts, in the order in which a starting node needs them."""
        with self._part("format"):
            self._data_dir.check_format()
        self._identity()
        self._snapshots()
        self._log()
        # Among several nodes, the most up-to-date node has the highest term here, and then the highest index.
        term, index = max([self._last, *[(meta.term, meta.index) for meta in self._good]])
        if index:
            self._say("last entry", f"{index} of term {term}")
        # A node increments its boot epoch before it writes anything.
        if 0 < self._boot_epoch < self._newest_start:
            self._bad(
                "boot epoch",
                Corrupt(
                    f"boot_epoch.json is stale: it has boot epoch {self._boot_epoch}, but the log was written in boot epoch "
                    f"{self._newest_start}"
                ),
            )
        return self._findings

    def _identity(self) -> None:
        known = False
        with self._part("identity"):
            found = self._data_dir.identity()
            if found is None:
                self._say("identity", "none yet: the node was never started")
                self._started = False
                return
            known = True
            self._cluster_id = found.cluster_id or None
            cluster = f"of cluster {found.cluster_id}" if found.cluster_id else "(not in a cluster yet)"
            self._say("identity", f"node {found.node_id} {cluster}")
            self._node_id = found.node_id
        if known:
            with self._part("node key"):
                self._data_dir.secret_key()
                self._say("node key", "belongs to this node")
        with self._part("boot epoch"):
            self._boot_epoch = self._data_dir.boot_epoch()
            self._say("boot epoch", f"starts so far: {self._boot_epoch}")
        with self._part("founding"):
            # Only the identity shows whether a missing founding.json was lost. Without an identity, check the file
            # only if it exists.
            there = known or exists(self._data_dir.path / "founding.json")
            promise = self._data_dir.founding() if there else None
            if promise is not None:
                self._say(
                    "founding",
                    f"agreed to bootstrap cluster {promise.cluster_id} with node {promise.initialiser}",
                )

    def _snapshots(self) -> None:
        directory = self._data_dir.path / SNAPSHOTS_DIR
        names: list[str] = []
        with self._part(SNAPSHOTS_DIR), guarded(directory, "read"), suppress(FileNotFoundError):
            names = sorted((file.name for file in directory.iterdir()), reverse=True)
        for name in names:
            part = f"{SNAPSHOTS_DIR}/{name}"
            if name.endswith(UNFINISHED_SUFFIX):
                self._say(part, "incomplete; the node deletes it at its next start")
            elif DIVERGED_NAME.fullmatch(name):
                self._bad(part, Corrupt(_DIVERGED))
            elif not NAME.fullmatch(name):
                self._say(part, "not a snapshot file name; the node ignores this file")
            else:
                self._snapshot(part, directory / name)

    def _snapshot(self, part: str, path: Path) -> None:
        self._report()
        with self._part(part):
            try:
                meta, machine = load(path, self._cluster_id)
            except NewerFormat:
                self._newer = self._newer or path.name
                raise
            except DiskFailed:
                self._unreadable = self._unreadable or path.name
                raise
            self._newest_start = max(self._newest_start, machine.origins.get(self._node_id, (0, 0))[0])
            keys, revision = len(machine.history.records), machine.revision
            self._say(
                part,
                f"entries up to {meta.index} of term {meta.term}, revision {revision}, {keys} keys, {meta.size} bytes, "
                f"SHA-256 {meta.sha256.hex()}",
            )
            self._good.append(meta)

    def _log(self) -> None:
        if not is_directory(self._data_dir.log_path):
            self._no_log()
            return
        with closing(InspectedLog(self._data_dir.log_path, self._report)) as log, self._part("log"):
            found = log.open()
            purged, last, (term, vote) = found.purged, found.last, found.hard_state
            self._last = last.term, last.index
            entries = f"entries {purged.index + 1} to {last.index}" if last.index > purged.index else "no entries"
            behind = f" after entry {purged.index} of term {purged.term}" if purged.index else ""
            self._say(
                "log",
                f"{entries}{behind}, term {term}, vote {vote or 'none'}; checksums and hash chain verified",
            )
            with self._part("mark"):
                self._mark(found, log)
            self._look_for_starts(found, log)
            with self._part("start"):
                self._say("start", self._beginning(found, log))

    def _look_for_starts(self, found: Recovery, log: InspectedLog) -> None:
        """Find the highest boot epoch of this node among the origins of the log entries."""
        index = found.purged.index + 1
        while index <= found.last.index:
            self._report()
            entries = log.read(index, found.last.index, READ_BYTES)
            own = [boot for node, boot, _ in (each.origin for each in entries) if node == self._node_id]
            self._newest_start = max(self._newest_start, *own, 0)
            index += len(entries)

    def _no_log(self) -> None:
        known = Mark()
        with self._part("mark"):
            known = self._known_mark() if self._started else Mark()
        if known != Mark():
            self._bad("log", Corrupt("is missing, but the durable mark shows that it held entries"))
        elif self._good:
            self._bad("log", Corrupt("is missing, but there are snapshots"))
        else:
            self._say("log", "none yet: the node has written nothing")

    def _known_mark(self) -> Mark:
        """Read the durable mark. Raises Corrupt, NewerFormat or DiskFailed."""
        file = self._data_dir.path / durable_mark.NAME
        known = MarkFile(file).known()
        if known is None:
            raise Corrupt(UNREADABLE if exists(file) else MISSING)
        return known

    def _mark(self, found: Recovery, log: InspectedLog) -> None:
        """Compare mark and log as the log-writer does. Raises Corrupt, NewerFormat or DiskFailed."""
        mark = self._known_mark()
        lost = judge(mark, found, log)
        if lost:
            raise Corrupt(lost)
        (index, term, _), (own_term, vote) = mark.point, mark.hard_state
        self._say(
            "mark",
            f"covers entries up to {index} of term {term}; records term {own_term} and vote {vote or 'none'}",
        )

    def _beginning(self, found: Recovery, log: InspectedLog) -> str:
        """Describe the snapshot and the entries that the node would start from.

        Raises Corrupt if the node cannot start. Raises NewerFormat or DiskFailed if a matching snapshot might be
        readable with a newer version or a repaired disk.
        """
        for meta in self._good:
            if not found.purged.index <= meta.index <= found.last.index:
                newer = meta.index > found.last.index
                where = "after the last entry of the log" if newer else "before the start of the log"
                self._say(f"{SNAPSHOTS_DIR}/{meta.name}", f"not used: it ends {where}")
                continue
            here = log.point(meta.index)
            if here == Point(meta.index, meta.term, meta.chain):
                return f"from the snapshot at entry {meta.index}, replaying {found.last.index - meta.index} log entries"
            self._bad(
                f"{SNAPSHOTS_DIR}/{meta.name}",
                Corrupt(f"does not match the log: its last entry differs from log entry {meta.index}"),
            )
        if found.purged.index == 0:
            return f"from an empty store, replaying {found.last.index} log entries"
        if self._unreadable:
            raise DiskFailed(UNREADABLE_IS_LEFT.format(index=found.purged.index, name=self._unreadable))
        if self._newer:
            raise NewerFormat(NEWER_IS_LEFT.format(index=found.purged.index, newer=self._newer))
        raise Corrupt(
            f"the log is purged up to entry {found.purged.index}, and no intact snapshot matches it. If the other "
            "nodes have a leader, start the node, and it will load the leader's snapshot. Otherwise, see "
            "`danube-raft node recover`"
        )

    # ---------------------------------------------------------------- findings

    @contextmanager
    def _part(self, part: str) -> Iterator[None]:
        try:
            yield
        except _DAMAGE as error:
            self._bad(part, error)
        except ConfigInvalid as error:
            self._bad(part, DiskFailed(error.message))

    def _say(self, part: str, said: str) -> None:
        self._findings.append(Finding(part, said))

    def _bad(self, part: str, error: Fatal) -> None:
        if part in _RENEWED and isinstance(error, Corrupt):
            error = Corrupt(f"{error.message}; {_WAY_OUT}")
        self._findings.append(Finding(part, error.message, error))
