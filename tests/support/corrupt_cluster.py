"""The trials of `scripts/corruption --real`. One of three real nodes is killed while clients write, one of its files is
corrupted, and it is restarted as a user would restart it.

There are two acceptable outcomes. The node serves again and agrees with the others, possibly under a new ID. Or it
exits with the documented code, `node verify` has reported the corruption, and the remedy in its last log line restores
it. The client histories are checked as for any other fault (`history_checks.py`): no wrong read, and no acknowledged
write lost.
"""

import re
import select
import shutil
import time
from pathlib import Path
from random import Random
from typing import NamedTuple

from corrupt_damage import OLD_COPY, damage, kinds, names
from corrupt_trial import BUG, CLEAN, LOST, MUTE, OLDER, REFUSED, RENEWED, STUCK, UNSEEN, Result
from history import History
from history_checks import Fault, check_history
from real_cluster import RealCluster

SETTINGS = {
    "snapshot_log_bytes": 60_000,
    "snapshot_backoff_max_ms": 500,
    "snapshot_tail_entries": 20,
    "ballast_bytes": 1 << 20,
}
REAL = "real"
ENDS_WAIT_S = 60.0
NOT_THERE = "not there"
HISTORY_TRIALS = 12
"""The number of trials per history. Checking a history takes time quadratic in its length."""


class _Ended(NamedTuple):
    """The outcome of a start. A code of None means that the node serves."""

    code: int | None
    said: str


class RealTrials:
    """A context manager that runs trials sequentially on one cluster."""

    def __init__(self, scratch, seed):
        self._scratch = scratch
        self._random = Random(seed)
        self._cluster = RealCluster(scratch, **SETTINGS)
        self._history = None
        self._faults = []
        self._trials = 0
        self._turn = 0

    def __enter__(self):
        self._cluster.__enter__()
        try:
            self._live()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _live(self):
        """Run until every kind of file exists, and keep an old copy of the files."""
        self._begin_history()
        self._cluster.until(
            lambda: all(len(list((node.data_dir / "snapshots").glob("*.snap"))) > 1 for node in self._cluster.nodes),
            "two snapshots of every node",
        )
        for node in self._cluster.nodes:
            node.kill_all()
            _copy(node.data_dir, self._old(node))
            self._cluster.restart(node)
        self._cluster.await_whole()

    def __exit__(self, *_):
        if self._history is not None:
            self._history.close()
        self._cluster.close()

    def plan(self, kind, damage_name):
        """The file kinds and corruptions whose names contain these strings."""
        node = self._cluster.nodes[0]
        node.kill_all()
        found = [
            (each, name)
            for each, paths in kinds(node.data_dir).items()
            for name in names(each, paths, node.data_dir, self._old(node))
            if kind.lower() in f"{REAL} {each}".lower() and damage_name.lower() in name.lower()
            # Whether a file with that name still exists varies between nodes.
            if not (name == OLD_COPY and each.startswith(("log: ", "newest", "older")))
        ]
        self._cluster.restart(node)
        return found

    def attempt(self, trial):
        node = self._cluster.nodes[self._turn % len(self._cluster.nodes)]
        self._turn += 1
        begun = time.monotonic()
        node.kill_all()
        backup = self._scratch / "backup"
        shutil.rmtree(backup, ignore_errors=True)
        _copy(node.data_dir, backup)
        paths = kinds(node.data_dir).get(trial.kind, [])
        there = paths and trial.damage in names(trial.kind, paths, node.data_dir, self._old(node))
        if there:
            done = damage(trial.kind, trial.damage, node.data_dir, self._old(node), Random(trial.seed))
            verified = _verify(node)
        if not there:
            # The file existed only on the node that the plan was made for.
            self._cluster.restart(node)
            return Result(NOT_THERE, "", node.name)
        before = len(node.log_path.read_text())
        lifted = time.monotonic()
        try:
            outcome, said = self._started(node, before, verified, backup)
            self._cluster.await_whole()
        except AssertionError as error:
            outcome, said = STUCK, f"{error} {node.log_path.read_text()[before:][-2_000:]}"
        self._faults.append(Fault(begun, lifted, time.monotonic()))
        self._trials += 1
        wrong = self.check() if self._trials % HISTORY_TRIALS == 0 else ""
        if wrong:
            return Result(LOST, wrong, done)
        return Result(outcome, said, f"{node.name}: {done}")

    def check(self):
        """Return the violation in the history so far, or "", and start a new history."""
        history, self._history = self._history, None
        try:
            history.finish()
            check_history(history, self._faults)
        except AssertionError as error:
            return f"the history of the last {HISTORY_TRIALS} trials: {error}"
        finally:
            history.close()
        self._begin_history()
        return ""

    def _begin_history(self):
        self._faults.clear()
        self._history = History(f"h{self._trials}", self._cluster.endpoints).start()

    def _old(self, node):
        return self._scratch / f"{node.name}.old"

    def _started(self, node, before, verified, backup):
        ended = _start(node)
        outcome, said = CLEAN, ""
        if ended.code is not None:
            outcome, said = self._refused(node, ended, backup)
        log = node.log_path.read_text()[before:]
        if outcome == CLEAN:
            renewed = re.search(r".* it rejoins its cluster as node .*", log)
            older = re.search(r"snapshot .* (cannot be used|is corrupt).*", log)
            if renewed or older:
                outcome, said = (RENEWED, renewed[0]) if renewed else (OLDER, older[0] if older else "")
        if "Traceback" in log:
            return BUG, log[log.index("Traceback") :][:2_000]
        return (UNSEEN, f"{outcome}: {said}") if outcome not in (CLEAN, MUTE) and not verified else (outcome, said)

    def _refused(self, node, ended, backup):
        file = re.search(r"(\S+\.json) .*; restore the file from a copy", ended.said)
        if file is not None:
            shutil.copy(backup / Path(file[1]).name, node.data_dir)
        else:
            self._repair(node, backup)
            return MUTE, f"{ended.code}: {ended.said}"
        again = _start(node)
        if again.code is not None:
            self._repair(node, backup)
            return MUTE, f"{ended.said}; after that: {again.said}"
        return f"{REFUSED} {ended.code}", ended.said

    def _repair(self, node, backup):
        shutil.rmtree(node.data_dir)
        _copy(backup, node.data_dir)
        assert _start(node).code is None, node.log_path.read_text()[-2_000:]


def _copy(source, target):
    """Copy a data directory, without its sockets."""
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("run"))


def _start(node):
    """Start the node, and wait until it serves or exits."""
    process = node.spawn()
    if _speaks(process):
        node.await_ready()
        return _Ended(None, "")
    code = process.wait(ENDS_WAIT_S)
    return _Ended(code, node.log_path.read_text().strip().splitlines()[-1])


def _speaks(process):
    """Whether the process printed its ready line before exiting."""

    poll = select.poll()
    poll.register(process.stdout, select.POLLIN)
    found = poll.poll(ENDS_WAIT_S * 1_000)
    assert found, f"neither ready nor ended after {ENDS_WAIT_S} s"
    return bool(found[0][1] & select.POLLIN)


def _verify(node):
    """The output of `node verify` if it finds corruption, otherwise ""."""
    done = node.run("node", "verify", "--data-dir", str(node.data_dir))
    return (done.stdout + done.stderr) if done.returncode else ""
