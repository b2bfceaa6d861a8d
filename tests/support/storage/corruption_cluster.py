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

from tests.support.histories.history import History
from tests.support.histories.history_checks import Fault, check_history
from tests.support.nodes.real_cluster import RealCluster
from tests.support.storage.corruption_trial import (
    BUG,
    MISSED_BY_VERIFY,
    NEVER_CAUGHT_UP,
    NO_REMEDY,
    NORMAL_START,
    REJOINED,
    SILENT_LOSS,
    START_FAILED,
    USED_OLDER_SNAPSHOT,
    Result,
)
from tests.support.storage.corruptions import OLD_COPY, corrupt_file, corruption_names, paths_by_kind

SETTINGS = {
    "snapshot_log_bytes": 60_000,
    "snapshot_backoff_max_ms": 500,
    "snapshot_tail_entries": 20,
    "ballast_bytes": 1 << 20,
}
REAL = "real"
EXIT_WAIT_S = 60.0
FILE_ABSENT = "not there"
HISTORY_TRIALS = 12
"""The number of trials per history. Checking a history takes time quadratic in its length."""


class _StartOutcome(NamedTuple):
    """The outcome of a start. A code of None means that the node serves."""

    code: int | None
    last_log_line: str


class RealTrials:
    """A context manager that runs trials sequentially on one cluster."""

    def __init__(self, scratch, seed):
        self._scratch = scratch
        self._random = Random(seed)
        self._cluster = RealCluster(scratch, **SETTINGS)
        self._history = None
        self._faults = []
        self._trials = 0
        self._victim_index = 0

    def __enter__(self):
        self._cluster.__enter__()
        try:
            self._populate()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _populate(self):
        """Run until every kind of file exists, and keep an old copy of the files."""
        self._start_history()
        self._cluster.until(
            lambda: all(len(list((node.data_dir / "snapshots").glob("*.snap"))) > 1 for node in self._cluster.nodes),
            "two snapshots of every node",
        )
        for node in self._cluster.nodes:
            node.kill_all()
            _copy(node.data_dir, self._old_copy_path(node))
            self._cluster.restart(node)
        self._cluster.await_converged()

    def __exit__(self, *_):
        if self._history is not None:
            self._history.close()
        self._cluster.close()

    def plan(self, kind, corruption_name):
        """The file kinds and corruptions whose names contain these strings."""
        node = self._cluster.nodes[0]
        node.kill_all()
        planned_trials = [
            (file_kind, name)
            for file_kind, paths in paths_by_kind(node.data_dir).items()
            for name in corruption_names(file_kind, paths, node.data_dir, self._old_copy_path(node))
            if kind.lower() in f"{REAL} {file_kind}".lower() and corruption_name.lower() in name.lower()
            # Whether a file with that name still exists varies between nodes.
            if not (name == OLD_COPY and file_kind.startswith(("log: ", "newest", "older")))
        ]
        self._cluster.restart(node)
        return planned_trials

    def run_trial(self, trial):
        node = self._cluster.nodes[self._victim_index % len(self._cluster.nodes)]
        self._victim_index += 1
        started_at = time.monotonic()
        node.kill_all()
        backup = self._scratch / "backup"
        shutil.rmtree(backup, ignore_errors=True)
        _copy(node.data_dir, backup)
        paths = paths_by_kind(node.data_dir).get(trial.kind, [])
        is_applicable = paths and trial.corruption in corruption_names(
            trial.kind, paths, node.data_dir, self._old_copy_path(node)
        )
        if is_applicable:
            description = corrupt_file(
                trial.kind, trial.corruption, node.data_dir, self._old_copy_path(node), Random(trial.seed)
            )
            verify_output = _verify(node)
        if not is_applicable:
            # The file existed only on the node that the plan was made for.
            self._cluster.restart(node)
            return Result(FILE_ABSENT, "", node.name)
        log_offset = len(node.log_path.read_text())
        repair_started_at = time.monotonic()
        try:
            outcome, message = self._start_and_classify(node, log_offset, verify_output, backup)
            self._cluster.await_converged()
        except AssertionError as error:
            outcome, message = NEVER_CAUGHT_UP, f"{error} {node.log_path.read_text()[log_offset:][-2_000:]}"
        self._faults.append(Fault(started_at, repair_started_at, time.monotonic()))
        self._trials += 1
        violation = self.check() if self._trials % HISTORY_TRIALS == 0 else ""
        if violation:
            return Result(SILENT_LOSS, violation, description)
        return Result(outcome, message, f"{node.name}: {description}")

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
        self._start_history()
        return ""

    def _start_history(self):
        self._faults.clear()
        self._history = History(f"h{self._trials}", self._cluster.endpoints).start()

    def _old_copy_path(self, node):
        return self._scratch / f"{node.name}.old"

    def _start_and_classify(self, node, log_offset, verify_output, backup):
        start_outcome = _start(node)
        outcome, message = NORMAL_START, ""
        if start_outcome.code is not None:
            outcome, message = self._apply_remedy(node, start_outcome, backup)
        log = node.log_path.read_text()[log_offset:]
        if outcome == NORMAL_START:
            rejoin_match = re.search(r".* it rejoins its cluster as node .*", log)
            fallback_match = re.search(r"snapshot .* (cannot be used|is corrupt).*", log)
            if rejoin_match or fallback_match:
                outcome, message = (
                    (REJOINED, rejoin_match[0])
                    if rejoin_match
                    else (USED_OLDER_SNAPSHOT, fallback_match[0] if fallback_match else "")
                )
        if "Traceback" in log:
            return BUG, log[log.index("Traceback") :][:2_000]
        return (
            (MISSED_BY_VERIFY, f"{outcome}: {message}")
            if outcome not in (NORMAL_START, NO_REMEDY) and not verify_output
            else (outcome, message)
        )

    def _apply_remedy(self, node, start_outcome, backup):
        file = re.search(r"(\S+\.json) .*; restore the file from a copy", start_outcome.last_log_line)
        if file is not None:
            shutil.copy(backup / Path(file[1]).name, node.data_dir)
        else:
            self._repair(node, backup)
            return NO_REMEDY, f"{start_outcome.code}: {start_outcome.last_log_line}"
        retry_outcome = _start(node)
        if retry_outcome.code is not None:
            self._repair(node, backup)
            return NO_REMEDY, f"{start_outcome.last_log_line}; after that: {retry_outcome.last_log_line}"
        return f"{START_FAILED} {start_outcome.code}", start_outcome.last_log_line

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
    if _has_printed_ready(process):
        node.await_ready()
        return _StartOutcome(None, "")
    code = process.wait(EXIT_WAIT_S)
    return _StartOutcome(code, node.log_path.read_text().strip().splitlines()[-1])


def _has_printed_ready(process):
    """Whether the process printed its ready line before exiting."""

    poll = select.poll()
    poll.register(process.stdout, select.POLLIN)
    events = poll.poll(EXIT_WAIT_S * 1_000)
    assert events, f"the node neither became ready nor exited within {EXIT_WAIT_S} s"
    return bool(events[0][1] & select.POLLIN)


def _verify(node):
    """The output of `node verify` if it finds corruption, otherwise ""."""
    completed = node.run("node", "verify", "--data-dir", str(node.data_dir))
    return (completed.stdout + completed.stderr) if completed.returncode else ""
