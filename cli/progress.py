"""Reports the progress of slow commands on stderr: a bar on a terminal, and otherwise a line every few seconds.

A background thread does the drawing, so the command only updates the counters and is free to block.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Self

from danube_raft.errors import DanubeRaftError
from danube_raft.node.system.terminal import escape_for_terminal, redraw

from .output import escape_controls, truncate

INITIAL_DELAY_S = 1.0
"""No progress is shown for work that finishes within this time."""
BAR_REFRESH_INTERVAL_S = 0.2
LINE_INTERVAL_S = 5.0
BAR_WIDTH = 16
CLEAR_LINE = "\r\x1b[K"


def is_progress_enabled() -> bool:
    """Whether progress output is enabled. It can be disabled for cron jobs, whose output triggers mail."""
    setting = os.environ.get("DANUBE_RAFT_PROGRESS", "").strip(" '\"").lower()
    return sys.stderr is not None and setting not in ("off", "0", "no", "false")


class ProgressBar:
    """Shows `label`, and `done` of `total`, while its block runs. The block may update all three.

    A total of 0 means unknown. For work that cannot update `done` itself, the thread polls `count`, and ignores any
    DanubeRaftError that it raises.
    """

    def __init__(self, label: str, total: int = 0, unit: str = "", count: Callable[[], int] | None = None) -> None:
        self.label = label
        self.total = total
        self.unit = unit
        self.done = 0
        self._poll_done_count = count
        self._stopped = threading.Event()
        self._write_lock = threading.Lock()
        self._is_bar_drawn = False

    def start_phase(self, label: str, total: int = 0, unit: str = "") -> None:
        """Start the next phase of the work."""
        self.label = label
        self.total = total
        self.unit = unit
        self.done = 0

    def set_completed_count(self, done: int) -> None:
        """Set `done`. For use as a callback."""
        self.done = done

    def __enter__(self) -> Self:
        if is_progress_enabled():
            threading.Thread(target=self._draw_loop, args=(time.monotonic(),), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        # The thread may be blocked on a request, so it is not joined. It writes nothing after this point.
        with self._write_lock:
            self._stopped.set()
            if self._is_bar_drawn:
                redraw_line()

    def _draw_loop(self, started_at: float) -> None:
        is_terminal = sys.stderr.isatty() and os.environ.get("TERM") != "dumb"
        delay_s = INITIAL_DELAY_S
        while not self._stopped.wait(delay_s):
            delay_s = BAR_REFRESH_INTERVAL_S if is_terminal else LINE_INTERVAL_S
            if self._poll_done_count is not None:
                with suppress(DanubeRaftError):
                    self.done = self._poll_done_count()
            text = self.format_line(time.monotonic() - started_at, is_terminal)
            with self._write_lock:
                if not self._stopped.is_set():
                    self._is_bar_drawn = is_terminal
                    if is_terminal:
                        redraw_line(truncate(_terminal_width() - 1, escape_for_terminal(text)))
                    else:
                        write_stderr(f"{text}\n")

    def format_line(self, elapsed_s: float, with_bar: bool) -> str:
        """Format the progress as one line."""
        parts = [f"{escape_controls(self.label)}:"]
        done = self.done
        total = self.total
        if total:
            fraction = min(max(done / total, 0), 1)
            if with_bar:
                parts.append(f"[{'#' * int(fraction * BAR_WIDTH):-<{BAR_WIDTH}}]")
            parts.append(f"{int(100 * fraction)} %,")
        if self.unit and (done or total):
            amounts = (done, total) if total else (done,)
            texts = [f"{amount / (1 << 20):,.1f}" if self.unit == "MiB" else f"{amount:,}" for amount in amounts]
            parts.append(f"{' of '.join(texts)} {self.unit},")
        return " ".join([*parts, f"{elapsed_s:.0f} s"])


def _terminal_width() -> int:
    """Return the terminal width of stderr, because stdout may be a pipe."""
    with suppress(OSError, ValueError):
        return os.get_terminal_size(sys.stderr.fileno()).columns or 80
    return 80


def redraw_line(text: str = "") -> None:
    """Replace the progress line on the terminal. A failure must not fail the command."""
    with suppress(OSError, ValueError):
        redraw(sys.stderr, CLEAR_LINE, text)


def write_stderr(text: str) -> None:
    """Write progress output, whose failure must not fail the command."""
    with suppress(OSError, ValueError):
        print(text, end="", file=sys.stderr, flush=True)
