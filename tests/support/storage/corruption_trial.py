"""One trial of `scripts/corruption`: corrupt one file in a killed node's data directory, and start the node on it.

For every corruption, the following must hold:

- The node serves correct data. Its state machine matches the state at its applied index byte for byte, both alone and
  after it has caught up. Every acknowledged write is readable from it, even when one of the two nodes that had the
  write is gone.
- Its votes and acknowledgements survive. Its log reaches at least its last acknowledged index, its term and vote have
  not regressed, and its entries are those that were written. Otherwise, it takes a new ID and replaces its former
  member.
- Alternatively, it fails to start, with the error's exit code and a message that names the remedy. The trial applies
  the remedy, after which all of the above must hold.

`node verify` must have reported the corruption whenever the node fails to start, takes a new ID or skips a snapshot.
Each trial runs in its own process, because a crash in a library is also a possible outcome.
"""

import contextlib
import faulthandler
import json
import logging
import os
import re
import shutil
import signal
import traceback
from pathlib import Path
from random import Random
from typing import NamedTuple

from danube_raft.errors import DiskFailed, Fatal, RaftStateLost
from danube_raft.node.handler import CONSENSUS, LOG
from danube_raft.node.rejoin import assign_new_id
from danube_raft.offline import verify
from danube_raft.storage.data_dir import DataDir
from danube_raft.wire import local
from tests.simulator.digest import state_digest
from tests.support.stepped.stepped_cluster import CONFIG_WITH_SEEDS, DiskNode, SteppedCluster
from tests.support.storage.corruption_baseline import CONFIG, VICTIM
from tests.support.storage.corruptions import corrupt_file

TIMEOUT_S = 30
"""The time limit of one trial. A trial that hangs is reported with its stack."""
CATCH_UP_MS = 20_000
NORMAL_START, USED_OLDER_SNAPSHOT, REJOINED, START_FAILED = (
    "normal start",
    "older snapshot",
    "new id, caught up",
    "refused",
)
"""The acceptable outcomes. A failed start is followed by its exit code."""
WRONG_READ, SILENT_LOSS = "WRONG READ", "SILENT LOSS"
"""The violations that the sweep primarily looks for."""
NO_REMEDY, MISSED_BY_VERIFY, NEVER_CAUGHT_UP, DIED, BUG = (
    "NO REMEDY",
    "MISSED BY VERIFY",
    "NEVER CAUGHT UP",
    "DIED",
    "BUG",
)
"""Other violations: a failed start without a working remedy, corruption that `node verify` misses, a node that never
catches up, and a process that is killed or exits without a user-facing error.
"""
VIOLATIONS = (WRONG_READ, SILENT_LOSS, NO_REMEDY, MISSED_BY_VERIFY, NEVER_CAUGHT_UP, DIED, BUG)


class Trial(NamedTuple):
    """The node's age, the kind of file, the corruption, and the seed for its position."""

    age: str
    kind: str
    corruption: str
    seed: str


class Result(NamedTuple):
    """One of the outcomes above, the message of the node or check, and a description of the corruption."""

    outcome: str
    message: str
    description: str


class _ViolationError(Exception):
    """A check failed. The arguments are (outcome, text)."""


def run_trial(trial, baseline, others, scratch):
    """Run the trial in this process, in the empty directory `scratch`."""
    path = scratch / "data"
    source, expected = baseline.at_age(trial.age)
    shutil.copytree(source, path)
    description = corrupt_file(trial.kind, trial.corruption, path, baseline.old_copy, Random(trial.seed))
    verify_findings = _run_verify(path)
    try:
        try:
            outcome, message = _start_with_rejoin(path, expected, others)
        except Fatal as error:
            outcome, message = _apply_remedy(error, path, source, expected, others)
        if outcome != NORMAL_START and not verify_findings:
            outcome, message = MISSED_BY_VERIFY, f"{outcome}, {message}"
    except _ViolationError as violation:
        outcome, message = violation.args
    except Exception:  # noqa: BLE001 -- whatever it is, it is the outcome of the trial
        outcome, message = BUG, traceback.format_exc()
    return Result(outcome, message, description)


def _run_verify(path):
    """The findings of `node verify`, or "" if the directory is intact."""
    try:
        return "; ".join(finding.detail for finding in verify.verify_data_dir(path) if finding.error is not None)
    except Fatal as error:
        return error.message


def _start_with_rejoin(path, expected, others):
    """Start the node as the supervisor does, with a new ID whenever its disk has lost acknowledged data."""
    while True:
        try:
            return _start_and_check(path, expected, others)
        except RaftStateLost as error:
            data_dir = DataDir(path)
            data_dir.acquire()
            assign_new_id(CONFIG_WITH_SEEDS, data_dir, error.message)
            data_dir.release()


def _start_and_check(path, expected, others):
    node = None
    with _capture_warnings() as warnings:
        try:
            # The other nodes may have advanced further, in the trial of a node that stopped later.
            now = max([expected.now, *(other.now for other in others)])
            node = _boot(path, now)
            _check_recovered(node, expected)
            _check_log(node, expected)
            _check_state(node, expected)
            cluster = SteppedCluster([node, *others], now)
            _catch_up(cluster, node)
            _check_with_all_nodes(cluster, node, expected)
            _check_with_one_node_down(cluster, node, expected)
        finally:
            if node is not None:
                with contextlib.suppress(Fatal):
                    node.close()
    if node.replaces:
        return REJOINED, f"it was {node.replaces}"
    older = [warning for warning in warnings if "cannot be used" in warning or "is corrupt" in warning]
    return (USED_OLDER_SNAPSHOT, older[0]) if older else (NORMAL_START, "")


def _boot(path, now):
    """Boot the node as the supervisor does, with one retry after a disk failure."""
    try:
        return DiskNode(VICTIM, CONFIG, now, path)
    except DiskFailed:
        return DiskNode(VICTIM, CONFIG, now, path)


def _apply_remedy(error, path, source, expected, others):
    message = f"{type(error).__name__}: {error.message}"
    file = re.match(r"(\S+\.json) .*; restore the file from a copy", error.message)
    if file is None:
        return NO_REMEDY, message
    shutil.copy(source / Path(file[1]).name, path)
    try:
        outcome, detail = _start_with_rejoin(path, expected, others)
    except Fatal as second_error:
        outcome, detail = f"{type(second_error).__name__}", second_error.message
    if outcome != NORMAL_START:
        return NO_REMEDY, f"{message}; after that: {outcome} {detail}"
    return f"{START_FAILED} {error.exit_code}", message


@contextlib.contextmanager
def _capture_warnings():
    messages = []

    class Collector(logging.Handler):
        def emit(self, record):
            messages.append(record.getMessage())

    handler = Collector(logging.WARNING)
    logger = logging.getLogger("danube_raft")
    logger.addHandler(handler)
    logger.propagate = False
    try:
        yield messages
    finally:
        logger.removeHandler(handler)


# ---------------------------------------------------------------- alone


def _check_recovered(node, expected):
    """The node still has its votes and acknowledged entries, or has a new ID."""
    recovered = node.recovered
    assert recovered is not None, "the log-writer did not report its recovered state"
    if node.replaces:
        return
    last = max(expected.entries, default=0)
    if recovered.last_index < last:
        raise _ViolationError(
            SILENT_LOSS, f"the log ends with entry {recovered.last_index} of {last}, and the node keeps its id"
        )
    if _has_regressed(recovered.hard_state, expected.hard_state):
        raise _ViolationError(SILENT_LOSS, f"term and vote are {recovered.hard_state}, they were {expected.hard_state}")


def _has_regressed(recovered, acknowledged):
    return recovered.term < acknowledged.term or (
        recovered.term == acknowledged.term and recovered.vote != acknowledged.vote
    )


def _check_log(node, expected):
    """Every entry in the node's log equals the entry that was written."""
    index, last = node.recovered.purged_index + 1, node.recovered.last_index
    while index <= last:
        node.log.receive(CONSENSUS, local.ReadLog(index, last, 1 << 20), node.now)
        node.log.tick(node.now)
        chunks = [message for _, message in node.log.outbox if isinstance(message, local.LogChunk)]
        node.log.outbox.clear()
        for entry in chunks[0].entries:
            # Later entries were written after this start.
            if entry.index in expected.entries and entry != expected.entries[entry.index]:
                raise _ViolationError(WRONG_READ, f"entry {entry.index} differs from the entry that was written")
            index = entry.index + 1


def _check_state(node, expected):
    """The state machine matches the expected state at its applied index, where that is known."""
    machine = node.machine
    expected_digest = expected.states.get(machine.applied_index)
    if expected_digest is not None and state_digest(machine) != expected_digest:
        raise _ViolationError(WRONG_READ, f"the state at entry {machine.applied_index} differs from the original")


# ---------------------------------------------------------------- with the other nodes


def _catch_up(cluster, node):
    deadline = cluster.now + CATCH_UP_MS
    while not _has_caught_up(cluster, node):
        if cluster.now >= deadline:
            raise _ViolationError(NEVER_CAUGHT_UP, f"{node.status()}")
        cluster.advance(200)
        _check_replicas_agree(cluster)


def _has_caught_up(cluster, node):
    leader = cluster.leader()
    if leader is None or not node.open:
        return False
    if node.node_id not in [member["node_id"] for member in leader.status()["members"]]:
        return False
    return bool(node.machine.applied_index == leader.status()["commit_index"])


def _check_replicas_agree(cluster):
    digests = {}
    for node in cluster.running_nodes():
        state = state_digest(node.machine)
        if digests.setdefault(node.machine.applied_index, state) != state:
            raise _ViolationError(WRONG_READ, f"two nodes differ at entry {node.machine.applied_index}")


def _check_with_all_nodes(cluster, node, expected):
    """Every acknowledged write is readable from the node, and new writes reach it."""
    _check_reads(cluster, node, expected)
    for receiver in (cluster.await_leader(), node):
        for number in range(3):
            status, *result = cluster.call(receiver, "put", f"/new/{receiver.node_id}", b"%d" % number)
            if status:
                raise _ViolationError(NEVER_CAUGHT_UP, f"a write through node {receiver.node_id} got {status} {result}")
    _catch_up(cluster, node)
    _check_replicas_agree(cluster)


def _check_with_one_node_down(cluster, node, expected):
    """The node and one other node form a quorum that has all data, whichever of them leads."""
    cluster.down = {2}
    cluster.await_leader(other_than=2)
    _catch_up(cluster, node)
    _check_reads(cluster, node, expected)
    _check_replicas_agree(cluster)


def _check_reads(cluster, node, expected):
    for key, value in expected.values.items():
        status, _, *result = cluster.call(node, "get", key, consistency="linearizable")
        if status or result[0] is None or result[0][1] != value:
            raise _ViolationError(WRONG_READ, f"{key} is read as {status} {result}, and {value!r} was acknowledged")


# ---------------------------------------------------------------- child process


def fork_trial(trial, baseline, others, scratch):
    """Start the trial in a child that writes its result to `scratch`, and return its PID. The caller must have no
    threads.
    """
    scratch.mkdir()
    pid = os.fork()
    if pid:
        return pid
    code = 1
    try:
        signal.alarm(TIMEOUT_S)
        with (scratch / "output").open("wb") as output:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
        faulthandler.dump_traceback_later(TIMEOUT_S - 5)
        result = run_trial(trial, baseline, others, scratch)
        (scratch / "result").write_text(json.dumps(result))
        code = 0
    finally:
        os._exit(code)


def collect_result(scratch, status):
    """The result of the child that exited with this `waitpid` status."""
    file = scratch / "result"
    if os.waitstatus_to_exitcode(status) == 0:
        result = Result(*json.loads(file.read_text()))
    else:
        code = os.waitstatus_to_exitcode(status)
        cause = signal.Signals(-code).name if code < 0 else f"exit code {code}"
        output = (scratch / "output").read_text(errors="replace")
        result = Result(DIED, f"terminated by {cause}: {output[-1_500:]}", "")
    shutil.rmtree(scratch)
    return result


__all__ = ["LOG", "VIOLATIONS", "Result", "Trial", "collect_result", "fork_trial"]
