"""Every procedure that changes keys, members, users, the quota or a data directory is safe to repeat.

The rows are in the other files of this directory, and the tests here are the columns. A procedure ends in the intended
state, or it is rejected and changes nothing.
"""

import inspect
import io
import itertools
import os
import shlex
import threading
from contextlib import contextmanager

import pytest
from typer.main import get_command

from danube_raft.client.sync.requests import StoreBase
from danube_raft_cli.exit_codes import INTERRUPTED, UNCERTAIN
from danube_raft_cli.main import app
from tests.cli.procedures import data_directories, key_files, members, users

pytestmark = pytest.mark.process

PROCEDURES = [*key_files.PROCEDURES, *members.PROCEDURES, *users.PROCEDURES, *data_directories.PROCEDURES]

READ_ONLY_COMMANDS = {
    "auth status", "digest", "doctor", "export", "get", "history", "key show", "lease list", "lease show", "ls",
    "node status", "node verify", "quota show", "role list", "role show", "snapshot list", "snapshot save",
    "snapshot status", "top", "user copies disable", "user list", "user show", "user whoami", "watch",
}  # fmt: skip
STORE_COMMANDS = {
    "bench", "cas", "compact", "delete", "elect", "import", "lease grant", "lease keep-alive", "lease revoke", "lock",
    "next-id", "put", "restore", "txn", "ui",
}  # fmt: skip
"""These change the data of applications. `import` and `restore` have their own tests of resumption."""

EFFECTS = [(os, name) for name in ("fsync", "fdatasync", "rename", "replace", "link")] + [(StoreBase, "_call")]
"""A procedure is interrupted before and after each call of these functions."""


class Operator:
    """Runs the trials of one test."""

    def __init__(self, request, run, monkeypatch, tmp_path):
        self._request, self._run, self._monkeypatch = request, run, monkeypatch
        self._directories = (tmp_path / str(number) for number in itertools.count())
        self.transcript = []

    def prepare(self, procedure):
        directory = next(self._directories)
        directory.mkdir()
        self._monkeypatch.chdir(directory)
        self.transcript.clear()
        fixtures = map(self._request.getfixturevalue, inspect.signature(procedure.prepare).parameters)
        return contextmanager(procedure.prepare)(*fixtures)

    def run_step(self, step):
        if callable(step):
            return step() or 0
        self._monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"a password\n")))
        result = self._run(*shlex.split(step))
        self.transcript.append((step, result))
        return result.code

    def run_checked(self, trial, steps):
        """Return whether all steps succeed. A step that fails must have changed nothing."""
        for step in steps:
            state = trial.read_state()
            if code := self.run_step(step):
                assert code not in (UNCERTAIN, INTERRUPTED), self.transcript
                assert trial.read_state() == state, self.transcript
                return False
        return True

    def run_interrupted(self, trial, point):
        """Press Ctrl-C at that point, or never if it is None. Returns the number of points that were passed."""
        points = itertools.count()

        def pass_point():
            if threading.current_thread() is threading.main_thread() and next(points) == point:
                raise KeyboardInterrupt

        def intercept(function):
            def call(*arguments, **options):
                pass_point()
                result = function(*arguments, **options)
                pass_point()
                return result

            return call

        with pytest.MonkeyPatch.context() as patch:
            for owner, name in EFFECTS:
                patch.setattr(owner, name, intercept(getattr(owner, name)))
            try:
                for step in trial.steps:
                    if self.run_step(step):
                        break
                    pass_point()
            except KeyboardInterrupt:
                self.transcript.append("interrupted")
        return next(points)


@pytest.fixture
def operator(request, run, monkeypatch, tmp_path):
    return Operator(request, run, monkeypatch, tmp_path)


def for_each(procedures):
    return pytest.mark.parametrize("procedure", procedures, ids=[row.name.replace(" ", "_") for row in procedures])


@for_each(PROCEDURES)
def test_run_twice(operator, procedure):
    with operator.prepare(procedure) as trial:
        assert not trial.is_intended()
        assert operator.run_checked(trial, trial.steps), operator.transcript
        assert trial.is_intended(), operator.transcript
        assert operator.run_checked(trial, trial.steps) or procedure.may_reject_repetition, operator.transcript
        assert trial.is_intended(), operator.transcript


@for_each(PROCEDURES)
def test_interrupt_and_repeat(operator, procedure):
    with operator.prepare(procedure) as trial:
        point_count = operator.run_interrupted(trial, None)
        assert trial.is_intended(), operator.transcript
    trial_count = min(point_count, procedure.max_interruptions)
    for number in range(trial_count):
        point = (2 * number + 1) * point_count // (2 * trial_count)
        with operator.prepare(procedure) as trial:
            operator.run_interrupted(trial, point)
            if not operator.run_checked(trial, trial.steps):
                assert procedure.may_reject_repetition, (point, operator.transcript)
                if trial.remedy is None:
                    continue
                for step in () if trial.is_intended() else trial.remedy:
                    operator.run_checked(trial, [step])
            assert trial.is_intended(), (point, operator.transcript)


@for_each([row for row in PROCEDURES if row.has_target])
def test_missing_target(operator, procedure):
    with operator.prepare(procedure) as trial:
        assert trial.missing_targets
        for step in trial.missing_targets:
            assert not operator.run_checked(trial, [step]), operator.transcript


def list_commands(command, path=()):
    if not hasattr(command, "commands"):
        return [" ".join(path)]
    return [name for word, child in command.commands.items() for name in list_commands(child, (*path, word))]


def test_every_changing_command_has_a_row():
    commands = set(list_commands(get_command(app)))
    covered = {name for name in commands for row in PROCEDURES if f"{row.name} ".startswith(f"{name} ")}
    assert commands - covered - READ_ONLY_COMMANDS - STORE_COMMANDS == set()
