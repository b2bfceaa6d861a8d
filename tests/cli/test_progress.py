"""Long-running commands report their progress."""

import io
import sys

import pytest
from real_node import until

from danube_raft.errors import NoLeader
from danube_raft_cli import progress
from danube_raft_cli.progress import CLEAR_LINE, ProgressBar


class Screen(io.StringIO):
    is_terminal = False

    def isatty(self):
        return self.is_terminal


@pytest.fixture
def screen(monkeypatch):
    """Call it in the test: pytest sets stderr anew when that begins."""
    monkeypatch.delenv("DANUBE_RAFT_PROGRESS")
    monkeypatch.setenv("TERM", "xterm")
    for name in ("INITIAL_DELAY_S", "BAR_INTERVAL_S", "LINE_INTERVAL_S"):
        monkeypatch.setattr(progress, name, 0.01)

    def make(is_terminal):
        monkeypatch.setattr(sys, "stderr", found := Screen())
        found.is_terminal = is_terminal
        return found

    return make


def test_a_terminal_gets_a_bar_that_is_gone_at_the_end(screen):
    shown = screen(True)
    with ProgressBar("deleting", 2_000, "keys") as bar:
        bar.set_done(500)
        until(
            lambda: "deleting: [####------------] 25 %, 500 of 2,000 keys" in shown.getvalue(),
            "the bar",
        )
    assert shown.getvalue().endswith(CLEAR_LINE)
    assert "\n" not in shown.getvalue()


def test_a_log_gets_lines_also_when_the_store_cannot_count(screen):
    shown, answers = screen(False), iter([NoLeader("none"), 7])

    def count():
        if isinstance(answer := next(answers, 7), Exception):
            raise answer
        return answer

    with ProgressBar("deleting \x1b[2J", unit="keys", count=count):
        until(lambda: ": 7 keys, " in shown.getvalue(), "a line")
    assert not {"\x1b", "\r"} & set(shown.getvalue())
    assert shown.getvalue().endswith(" s\n")


def test_short_work_shows_nothing(screen, monkeypatch):
    shown = screen(True)
    monkeypatch.setattr(progress, "INITIAL_DELAY_S", 60)
    with ProgressBar("deleting"):
        pass
    assert not shown.getvalue()


@pytest.mark.parametrize(("value", "is_wanted"), [("", True), ("off", False), ('"Off"', False), ("0", False)])
def test_it_can_be_switched_off(monkeypatch, value, is_wanted):
    monkeypatch.setenv("DANUBE_RAFT_PROGRESS", value)
    assert progress.is_progress_enabled() == is_wanted
