"""Long-running commands report their progress."""

import io
import sys

import pytest

from danube_raft.errors import NoLeader
from danube_raft_cli import progress
from danube_raft_cli.progress import CLEAR_LINE, ProgressBar
from tests.support.nodes.real_node import until


class FakeStderr(io.StringIO):
    is_terminal = False

    def isatty(self):
        return self.is_terminal


@pytest.fixture
def capture_stderr(monkeypatch):
    """Returns a function that replaces stderr. Call it inside the test, because pytest resets stderr after setup."""
    monkeypatch.delenv("DANUBE_RAFT_PROGRESS")
    monkeypatch.setenv("TERM", "xterm")
    for name in ("INITIAL_DELAY_S", "BAR_REFRESH_INTERVAL_S", "LINE_INTERVAL_S"):
        monkeypatch.setattr(progress, name, 0.01)

    def make(is_terminal):
        monkeypatch.setattr(sys, "stderr", stderr := FakeStderr())
        stderr.is_terminal = is_terminal
        return stderr

    return make


def test_terminal_progress_bar_is_cleared_on_exit(capture_stderr):
    stderr = capture_stderr(True)
    with ProgressBar("deleting", 2_000, "keys") as bar:
        bar.set_completed_count(500)
        until(
            lambda: "deleting: [####------------] 25 %, 500 of 2,000 keys" in stderr.getvalue(),
            "the bar",
        )
    assert stderr.getvalue().endswith(CLEAR_LINE)
    assert "\n" not in stderr.getvalue()


def test_progress_output_continues_after_count_callback_raises(capture_stderr):
    stderr, results = capture_stderr(False), iter([NoLeader("none"), 7])

    def count():
        if isinstance(result := next(results, 7), Exception):
            raise result
        return result

    with ProgressBar("deleting \x1b[2J", unit="keys", count=count):
        until(lambda: ": 7 keys, " in stderr.getvalue(), "a line")
    assert not {"\x1b", "\r"} & set(stderr.getvalue())
    assert stderr.getvalue().endswith(" s\n")


def test_short_operation_shows_no_progress_bar(capture_stderr, monkeypatch):
    stderr = capture_stderr(True)
    monkeypatch.setattr(progress, "INITIAL_DELAY_S", 60)
    with ProgressBar("deleting"):
        pass
    assert not stderr.getvalue()


@pytest.mark.parametrize(("value", "is_enabled"), [("", True), ("off", False), ('"Off"', False), ("0", False)])
def test_environment_variable_disables_progress(monkeypatch, value, is_enabled):
    monkeypatch.setenv("DANUBE_RAFT_PROGRESS", value)
    assert progress.is_progress_enabled() == is_enabled
