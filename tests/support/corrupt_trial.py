"""One trial of `scripts/corruption`: corrupt one place in a killed node's data directory, and start the node on it.

For every corruption, the following must hold:

- The node serves correct data. Its state machine matches the state at its applied index byte for byte, both alone and
  after it has caught up. Every acknowledged write is readable from it, even when one of the two nodes that had the
  write is gone.
- Its votes and acknowledgements survive. Its log reaches at least its last acknowledged index, its term and vote have
  not regressed, and its entries are those that were written. Otherwise, it takes a new ID and replaces its former
  member.
- Alternatively, it refuses to start, with the error's exit code and a message that names the remedy. The trial applies
  the remedy, after which all of the above must hold.

`node verify` must have reported the corruption whenever the node refuses to start, takes a new ID or skips a snapshot.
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

from corrupt_damage import damage
from corrupt_origin import CONFIG, VICTIM
from stepped_cluster import SEEDED, DiskNode, SteppedCluster

from danube_raft.errors import DiskFailed, Fatal, RaftStateLost
from danube_raft.node.handler import CONSENSUS, LOG
from danube_raft.node.rejoin import assign_new_id
from danube_raft.offline import verify
from danube_raft.storage.data_dir import DataDir
from danube_raft.wire import local
from tests.simulator.digest import digest

LIMIT_S = 30
"""The time limit of one trial. A trial that hangs is reported with its stack."""
CATCH_UP_MS = 20_000
CLEAN, OLDER, RENEWED, REFUSED = "normal start", "older snapshot", "new id, caught up", "refused"
"""The acceptable outcomes. A refusal is followed by its exit code."""
WRONG, LOST = "WRONG READ", "SILENT LOSS"
"""The violations that the sweep primarily looks for."""
MUTE, UNSEEN, STUCK, DIED, BUG = "NO REMEDY", "MISSED BY VERIFY", "NEVER CAUGHT UP", "DIED", "BUG"
"""Other violations: a refusal without a working remedy, corruption that `node verify` misses, a node that never catches
up, and a process that is killed or exits without a user-facing error.
"""
BAD = (WRONG, LOST, MUTE, UNSEEN, STUCK, DIED, BUG)


class Trial(NamedTuple):
    """The node's age, the kind of file, the corruption, and the seed for its position."""

    age: str
    kind: str
    damage: str
    seed: str


class Result(NamedTuple):
    """`outcome` is one of the constants above, `said` the node's or check's message, and `done` the corruption."""

    outcome: str
    said: str
    done: str


class _Wrong(Exception):
    """A check failed. The arguments are (outcome, text)."""


def attempt(trial, origin, others, scratch):
    """Run the trial in this process, in the empty directory `scratch`."""
    path = scratch / "data"
    source, truth = origin.of(trial.age)
    shutil.copytree(source, path)
    done = damage(trial.kind, trial.damage, path, origin.old, Random(trial.seed))
    verified = _verified(path)
    try:
        try:
            outcome, said = _healed(path, truth, others)
        except Fatal as error:
            outcome, said = _refused(error, path, source, truth, others)
        if outcome != CLEAN and not verified:
            outcome, said = UNSEEN, f"{outcome}, {said}"
    except _Wrong as wrong:
        outcome, said = wrong.args
    except Exception:  # noqa: BLE001 -- whatever it is, it is the outcome of the trial
        outcome, said = BUG, traceback.format_exc()
    return Result(outcome, said, done)


def _verified(path):
    """The findings of `node verify`, or "" if the directory is intact."""
    try:
        return "; ".join(each.detail for each in verify.verify_data_dir(path) if each.error is not None)
    except Fatal as error:
        return error.message


def _healed(path, truth, others):
    """Start the node as the supervisor does, with a new ID whenever its disk has lost acknowledged data."""
    while True:
        try:
            return _started(path, truth, others)
        except RaftStateLost as error:
            data_dir = DataDir(path)
            data_dir.acquire()
            assign_new_id(SEEDED, data_dir, error.message)
            data_dir.release()


def _started(path, truth, others):
    node = None
    with _warnings() as warned:
        try:
            # The other nodes may have advanced further, in the trial of a node that stopped later.
            now = max([truth.now, *(other.now for other in others)])
            node = _boot(path, now)
            _check_recovered(node, truth)
            _check_log(node, truth)
            _check_state(node, truth)
            cluster = SteppedCluster([node, *others], now)
            _catch_up(cluster, node)
            _check_together(cluster, node, truth)
            _check_without(cluster, node, truth)
        finally:
            if node is not None:
                with contextlib.suppress(Fatal):
                    node.close()
    if node.replaces:
        return RENEWED, f"it was {node.replaces}"
    older = [said for said in warned if "cannot be used" in said or "is corrupt" in said]
    return (OLDER, older[0]) if older else (CLEAN, "")


def _boot(path, now):
    """Boot the node as the supervisor does, with one retry after a disk failure."""
    try:
        return DiskNode(VICTIM, CONFIG, now, path)
    except DiskFailed:
        return DiskNode(VICTIM, CONFIG, now, path)


def _refused(error, path, source, truth, others):
    said = f"{type(error).__name__}: {error.message}"
    file = re.match(r"(\S+\.json) .*; restore the file from a copy", error.message)
    if file is None:
        return MUTE, said
    shutil.copy(source / Path(file[1]).name, path)
    try:
        found, why = _healed(path, truth, others)
    except Fatal as again:
        found, why = f"{type(again).__name__}", again.message
    if found != CLEAN:
        return MUTE, f"{said}; after that: {found} {why}"
    return f"{REFUSED} {error.exit_code}", said


@contextlib.contextmanager
def _warnings():
    found = []

    class Keep(logging.Handler):
        def emit(self, record):
            found.append(record.getMessage())

    handler = Keep(logging.WARNING)
    logger = logging.getLogger("danube_raft")
    logger.addHandler(handler)
    logger.propagate = False
    try:
        yield found
    finally:
        logger.removeHandler(handler)


# ---------------------------------------------------------------- alone


def _check_recovered(node, truth):
    """The node still has its votes and acknowledged entries, or has a new ID."""
    said = node.said
    assert said is not None, "the log-writer speaks first"
    if node.replaces:
        return
    last = max(truth.entries, default=0)
    if said.last_index < last:
        raise _Wrong(LOST, f"the log ends with entry {said.last_index} of {last}, and the node keeps its id")
    if _older(said.hard_state, truth.hard_state):
        raise _Wrong(LOST, f"term and vote are {said.hard_state}, they were {truth.hard_state}")


def _older(found, promised):
    return found.term < promised.term or (found.term == promised.term and found.vote != promised.vote)


def _check_log(node, truth):
    """Every entry in the node's log equals the entry that was written."""
    index, last = node.said.purged_index + 1, node.said.last_index
    while index <= last:
        node.log.receive(CONSENSUS, local.ReadLog(index, last, 1 << 20), node.now)
        node.log.tick(node.now)
        chunks = [message for _, message in node.log.outbox if isinstance(message, local.LogChunk)]
        node.log.outbox.clear()
        for entry in chunks[0].entries:
            # Later entries were written after this start.
            if entry.index in truth.entries and entry != truth.entries[entry.index]:
                raise _Wrong(WRONG, f"entry {entry.index} differs from the entry that was written")
            index = entry.index + 1


def _check_state(node, truth):
    """The state machine matches the expected state at its applied index, where that is known."""
    machine = node.machine
    known = truth.states.get(machine.applied_index)
    if known is not None and digest(machine) != known:
        raise _Wrong(WRONG, f"the state at entry {machine.applied_index} differs from the original")


# ---------------------------------------------------------------- with the others


def _catch_up(cluster, node):
    end = cluster.now + CATCH_UP_MS
    while not _is_whole(cluster, node):
        if cluster.now >= end:
            raise _Wrong(STUCK, f"{node.status()}")
        cluster.advance(200)
        _check_state_is_shared(cluster)


def _is_whole(cluster, node):
    leader = cluster.leader()
    if leader is None or not node.open:
        return False
    if node.node_id not in [member["node_id"] for member in leader.status()["members"]]:
        return False
    return bool(node.machine.applied_index == leader.status()["commit_index"])


def _check_state_is_shared(cluster):
    found = {}
    for node in cluster.up():
        state = digest(node.machine)
        if found.setdefault(node.machine.applied_index, state) != state:
            raise _Wrong(WRONG, f"two nodes differ at entry {node.machine.applied_index}")


def _check_together(cluster, node, truth):
    """Every acknowledged write is readable from the node, and new writes reach it."""
    _check_reads(cluster, node, truth)
    for asked in (cluster.await_leader(), node):
        for number in range(3):
            status, *found = cluster.ask(asked, "put", f"/new/{asked.node_id}", b"%d" % number)
            if status:
                raise _Wrong(STUCK, f"a write through node {asked.node_id} got {status} {found}")
    _catch_up(cluster, node)
    _check_state_is_shared(cluster)


def _check_without(cluster, node, truth):
    """The node and one other node form a quorum that has all data, whichever of them leads."""
    cluster.down = {2}
    cluster.await_leader(other_than=2)
    _catch_up(cluster, node)
    _check_reads(cluster, node, truth)
    _check_state_is_shared(cluster)


def _check_reads(cluster, node, truth):
    for key, value in truth.held.items():
        status, _, *found = cluster.ask(node, "get", key, consistency="linearizable")
        if status or found[0] is None or found[0][1] != value:
            raise _Wrong(WRONG, f"{key} is read as {status} {found}, and {value!r} was acknowledged")


# ---------------------------------------------------------------- a process of its own


def fork(trial, origin, others, scratch):
    """Start the trial in a child that writes its result to `scratch`, and return its PID. The caller must have no
    threads.
    """
    scratch.mkdir()
    pid = os.fork()
    if pid:
        return pid
    code = 1
    try:
        signal.alarm(LIMIT_S)
        with (scratch / "output").open("wb") as output:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
        faulthandler.dump_traceback_later(LIMIT_S - 5)
        result = attempt(trial, origin, others, scratch)
        (scratch / "result").write_text(json.dumps(result))
        code = 0
    finally:
        os._exit(code)


def result_of(scratch, status):
    """The result of the child that exited with this `waitpid` status."""
    file = scratch / "result"
    if os.waitstatus_to_exitcode(status) == 0:
        result = Result(*json.loads(file.read_text()))
    else:
        code = os.waitstatus_to_exitcode(status)
        ended = signal.Signals(-code).name if code < 0 else f"exit code {code}"
        output = (scratch / "output").read_text(errors="replace")
        result = Result(DIED, f"ended by {ended}: {output[-1_500:]}", "")
    shutil.rmtree(scratch)
    return result


__all__ = ["BAD", "LOG", "Result", "Trial", "fork", "result_of"]
