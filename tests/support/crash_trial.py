"""One crash trial. The workload is killed at one durable call. Then, for each power failure outcome, the node's own
code opens the remaining files, and the result is compared with what had been acknowledged.

Invariant: everything acknowledged before the crash is present and unchanged. Unacknowledged steps survive atomically
and in order, or not at all. Nothing is reported as corrupt, because the disk honoured every fsync.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from crash_image import TAILS, Durable, compose
from crash_workload import CLUSTER_ID, NODE_ID, begin, log_writer, starts, states

from danube_raft.errors import DanubeRaftError
from danube_raft.node.handler import CONSENSUS
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.snapshot_file import verify
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local
from danube_raft.wire.entry import Entry, HardState

HERE = Path(__file__).parent
BEFORE, AFTER = WHEN = ("before", "after")
LIMIT_S = 60
STRANGER = NODE_ID + 1
"""The ID of the node that starts if no identity is found."""
_STATES = states()
_STARTS = starts()


class Crash(NamedTuple):
    """Crash at the `call`-th durable call. `when` is "before" or "after" the call."""

    call: int
    when: str


class Unusable(Exception):
    """The files are in a state that no crash may leave."""


class Found(NamedTuple):
    """The state that a node recovers at startup."""

    node_id: int
    boot_epoch: int
    hard_state: HardState
    purged: int
    last: int
    entries: dict[int, Entry]
    snapshots: tuple[tuple[int, int], ...]


def build_shim(directory):
    """Build the library that is preloaded into the workload. Returns None if there is no C compiler."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        return None
    library = directory / "shim.so"
    command = [compiler, "-shared", "-fPIC", "-O1", "-o", str(library), str(HERE / "crash_shim.c"), "-ldl"]
    subprocess.run(command, check=True, timeout=LIMIT_S)
    return library


def run(shim, work, crash):
    """Run the workload in a new directory `work`. Returns the number of the highest acknowledged step, which implies
    all earlier steps, and the number of durable calls (0 after a crash).
    """
    shutil.rmtree(work, ignore_errors=True)
    for name in ("root", "shadow"):
        (work / name).mkdir(parents=True)
    around = {
        "LD_PRELOAD": str(shim),
        "CRASH_ROOT": str(work / "root"),
        "CRASH_SHADOW": str(work / "shadow"),
        "PYTHONPATH": os.pathsep.join(path for path in sys.path if path),
    }
    if crash is not None:
        around |= {"CRASH_AT": str(crash.call), "CRASH_WHEN": crash.when}
    command = [sys.executable, str(HERE / "crash_workload.py"), str(work / "root"), str(work / "source")]
    done = subprocess.run(
        command,
        env=os.environ | around,
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
        start_new_session=True,
    )
    wanted = 0 if crash is None else -9
    assert done.returncode == wanted, f"the workload ended with {done.returncode}: {done.stderr}"
    promised = max(map(int, done.stdout.split()), default=0)
    calls = work / "shadow" / "calls"
    return promised, int(calls.read_text()) if calls.exists() else 0


def judge(work, crash, promised):
    """The problems in the state that a node recovers after `crash`, for each tail."""
    durable = Durable(work / "shadow")
    problems = []
    for tail in TAILS:
        target = work / "found"
        shutil.rmtree(target, ignore_errors=True)
        compose(tail, work / "root", durable, target, crash.call)
        problem = _problem(target, promised)
        if problem:
            problems.append(f"call {crash.call} {crash.when}, tail {tail}, {promised} steps acknowledged: {problem}")
    return problems


def _problem(target, promised):
    try:
        found = find(target)
    except (DanubeRaftError, Unusable) as error:
        return f"{type(error).__name__}: {error}"
    starts = _STARTS[promised]
    if promised and (found.node_id != NODE_ID or found.boot_epoch <= starts):
        return (
            f"found node {found.node_id} at boot epoch {found.boot_epoch}; expected {NODE_ID}, started {starts} times"
        )
    if not any(_fits(found, state) for state in _STATES[promised:]):
        wanted = _STATES[promised]
        return (
            f"found {found.hard_state}, log {found.purged}..{found.last}; expected at least {wanted.hard_state}, "
            f"{wanted.purged}..{max(wanted.entries, default=wanted.purged)}"
        )
    newest = _STATES[promised].snapshots[-1:]
    if any(snapshot not in found.snapshots for snapshot in newest):
        return f"snapshots {found.snapshots}, expected {newest}"
    return None


def find(target):
    """Open a directory and read all its data. Raises the error that a node would exit with."""
    data_dir = DataDir(target)
    try:
        identity, boot_epoch = begin(data_dir, STRANGER)
    finally:
        data_dir.release()
    snapshots = SnapshotDir(target / "snapshots", CLUSTER_ID)
    snapshots.open()
    writer = log_writer(target)
    try:
        writer.start(0)
        recovered = writer.outbox.pop()[1]
        first, last = recovered.purged_index + 1, recovered.last_index
        entries = {}
        while first + len(entries) <= last:
            writer.receive(CONSENSUS, local.ReadLog(first + len(entries), last, 1 << 20), 0)
            writer.tick(0)
            chunk = writer.outbox.pop()[1].entries
            if not chunk:
                raise Unusable(f"entry {first + len(entries)} cannot be read")
            entries |= {each.index: each for each in chunk}
        candidates, skipped = snapshots.newest()
        if skipped:
            raise Unusable(f"an incomplete snapshot has its final name: {skipped}")
        for meta in candidates:
            verify(snapshots.path(meta))
    finally:
        writer.close()
    places = tuple((meta.index, meta.term) for meta in candidates)
    return Found(identity.node_id, boot_epoch, recovered.hard_state, recovered.purged_index, last, entries, places)


def _fits(found, state):
    """A purge may be lost, so the log may start earlier than expected."""
    end = max(state.entries, default=state.purged)
    return (
        found.hard_state == state.hard_state
        and found.last == end
        and found.purged <= state.purged
        and all(found.entries.get(index) == each for index, each in state.entries.items())
    )
