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

from danube_raft.errors import DanubeRaftError
from danube_raft.node.handler import CONSENSUS
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.snapshot_file import verify
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local
from danube_raft.wire.entry import Entry, HardState
from tests.support.storage.crash_image import CRASH_MODES, DurableState, build_crash_image
from tests.support.storage.crash_workload import (
    CLUSTER_ID,
    NODE_ID,
    expected_states,
    log_writer,
    open_data_dir,
    start_counts,
)

HERE = Path(__file__).parent
BEFORE, AFTER = CRASH_TIMINGS = ("before", "after")
TIMEOUT_S = 60
NEW_NODE_ID = NODE_ID + 1
"""The ID of the node that starts if no identity is found."""
_STATES = expected_states()
_STARTS = start_counts()


class Crash(NamedTuple):
    """Crash at the `call`-th durable call. `when` is "before" or "after" the call."""

    call: int
    when: str


class InvalidCrashStateError(Exception):
    """The files are in a state that no crash may leave."""


class RecoveredState(NamedTuple):
    """The state that a node recovers at startup."""

    node_id: int
    boot_epoch: int
    hard_state: HardState
    purged_index: int
    last_index: int
    entries: dict[int, Entry]
    snapshots: tuple[tuple[int, int], ...]


def build_shim(directory):
    """Build the library that is preloaded into the workload. Returns None if there is no C compiler."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        return None
    library = directory / "shim.so"
    command = [compiler, "-shared", "-fPIC", "-O1", "-o", str(library), str(HERE / "crash_shim.c"), "-ldl"]
    subprocess.run(command, check=True, timeout=TIMEOUT_S)
    return library


def run_workload(shim, work_dir, crash):
    """Run the workload in a new directory `work_dir`.

    Returns the number of the highest acknowledged step, which implies all earlier steps, and the number of
    durable calls (0 after a crash).
    """
    shutil.rmtree(work_dir, ignore_errors=True)
    for name in ("root", "shadow"):
        (work_dir / name).mkdir(parents=True)
    environment = {
        "LD_PRELOAD": str(shim),
        "CRASH_ROOT": str(work_dir / "root"),
        "CRASH_SHADOW": str(work_dir / "shadow"),
        "PYTHONPATH": os.pathsep.join(path for path in sys.path if path),
    }
    if crash is not None:
        environment |= {"CRASH_AT": str(crash.call), "CRASH_WHEN": crash.when}
    command = [sys.executable, str(HERE / "crash_workload.py"), str(work_dir / "root"), str(work_dir / "source")]
    completed = subprocess.run(
        command,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
        start_new_session=True,
    )
    calls_file = work_dir / "shadow" / "calls"
    call_count = int(calls_file.read_text()) if calls_file.exists() else 0
    # Closing the log cancels a slow background compaction, so a run may end before the last calls of another run.
    expected_code = 0 if crash is None or 0 < call_count < crash.call else -9
    assert completed.returncode == expected_code, f"the workload exited with {completed.returncode}: {completed.stderr}"
    return max(map(int, completed.stdout.split()), default=0), call_count


def check_crash_states(work_dir, crash, acknowledged):
    """The problems in the state that a node recovers after `crash`, for each crash mode."""
    durable = DurableState(work_dir / "shadow")
    problems = []
    for crash_mode in CRASH_MODES:
        target = work_dir / "found"
        shutil.rmtree(target, ignore_errors=True)
        build_crash_image(crash_mode, work_dir / "root", durable, target, crash.call)
        problem = _find_violation(target, acknowledged)
        if problem:
            problems.append(
                f"call {crash.call} {crash.when}, mode {crash_mode}, {acknowledged} steps acknowledged: {problem}"
            )
    return problems


def _find_violation(target, acknowledged):
    try:
        recovered = recover_state(target)
    except (DanubeRaftError, InvalidCrashStateError) as error:
        return f"{type(error).__name__}: {error}"
    starts = _STARTS[acknowledged]
    if acknowledged and (recovered.node_id != NODE_ID or recovered.boot_epoch <= starts):
        return (
            f"found node {recovered.node_id} at boot epoch {recovered.boot_epoch}; "
            f"expected {NODE_ID}, started {starts} times"
        )
    if not any(_matches_state(recovered, state) for state in _STATES[acknowledged:]):
        expected = _STATES[acknowledged]
        return (
            f"found {recovered.hard_state}, log {recovered.purged_index}..{recovered.last_index}; "
            f"expected at least {expected.hard_state}, "
            f"{expected.purged_index}..{max(expected.entries, default=expected.purged_index)}"
        )
    newest = _STATES[acknowledged].snapshots[-1:]
    if any(snapshot not in recovered.snapshots for snapshot in newest):
        return f"snapshots {recovered.snapshots}, expected {newest}"
    return None


def recover_state(target):
    """Open a directory and read all its data. Raises the error that a node would exit with."""
    data_dir = DataDir(target)
    try:
        identity, boot_epoch = open_data_dir(data_dir, NEW_NODE_ID)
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
                raise InvalidCrashStateError(f"entry {first + len(entries)} cannot be read")
            entries |= {entry.index: entry for entry in chunk}
        candidates, skipped = snapshots.list_snapshots()
        if skipped:
            raise InvalidCrashStateError(f"an incomplete snapshot has its final name: {skipped}")
        for meta in candidates:
            verify(snapshots.path(meta))
    finally:
        writer.close()
    snapshot_points = tuple((meta.index, meta.term) for meta in candidates)
    return RecoveredState(
        identity.node_id, boot_epoch, recovered.hard_state, recovered.purged_index, last, entries, snapshot_points
    )


def _matches_state(recovered, state):
    """A purge may be lost, so the log may start earlier than expected."""
    end = max(state.entries, default=state.purged_index)
    return (
        recovered.hard_state == state.hard_state
        and recovered.last_index == end
        and recovered.purged_index <= state.purged_index
        and all(recovered.entries.get(index) == entry for index, entry in state.entries.items())
    )
