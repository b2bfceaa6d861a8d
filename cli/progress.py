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

from .output import cut_to, printable

QUIET_S = 1.0
"""No progress is shown for work that finishes within this time."""
BAR_S = 0.2
LINE_S = 5.0
BAR_CELLS = 16
CLEAR = "\r\x1b[K"


def is_wanted() -> bool:
    """Whether progress output is enabled. It can be disabled for cron jobs, whose output triggers mail."""
    return sys.stderr is not None and os.environ.get("DANUBE_RAFT_PROGRESS", "").strip(" '\"").lower() not in (
        "off",
        "0",
        "no",
        "false",
    )


class ProgressBar:
    """Shows `doing`, and `done` of `total`, while its block runs. The block may update all three.

    A total of 0 means unknown. For work that cannot update `done` itself, the thread polls `count`, and ignores any
    DanubeRaftError that it raises.
    """

    def __init__(self, doing: str, total: int = 0, unit: str = "", count: Callable[[], int] | None = None) -> None:
        self.doing, self.total, self.unit = doing, total, unit
        self.done = 0
        self._count = count
        self._ended = threading.Event()
        self._writing = threading.Lock()
        self._has_bar = False

    def begin(self, doing: str, total: int = 0, unit: str = "") -> None:
        """Start the next phase of the work."""
        self.doing, self.total, self.unit, self.done = doing, total, unit, 0

    def reach(self, done: int) -> None:
        """Set `done`. For use as a callback."""
        self.done = done

    def __enter__(self) -> Self:
        if is_wanted():
            threading.Thread(target=self._show, args=(time.monotonic(),), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        # The thread may be blocked on a request, so it is not joined. It writes nothing after this point.
        with self._writing:
            self._ended.set()
            if self._has_bar:
                _write(CLEAR)

    def _show(self, began: float) -> None:
        from danube_raft.errors import DanubeRaftError

        is_terminal = sys.stderr.isatty() and os.environ.get("TERM") != "dumb"
        pause_s = QUIET_S
        while not self._ended.wait(pause_s):
            pause_s = BAR_S if is_terminal else LINE_S
            if self._count is not None:
                with suppress(DanubeRaftError):
                    self.done = self._count()
            text = self.text(time.monotonic() - began, is_terminal)
            with self._writing:
                if not self._ended.is_set():
                    self._has_bar = is_terminal
                    _write(CLEAR + cut_to(_columns() - 1, text) if is_terminal else f"{text}\n")

    def text(self, seconds: float, with_bar: bool) -> str:
        """Format the progress as one line."""
        parts = [f"{printable(self.doing)}:"]
        done, total = self.done, self.total
        if total:
            share = min(max(done / total, 0), 1)
            if with_bar:
                parts.append(f"[{'#' * int(share * BAR_CELLS):-<{BAR_CELLS}}]")
            parts.append(f"{int(100 * share)} %,")
        if self.unit and (done or total):
            amounts = [
                f"{amount / (1 << 20):,.1f}" if self.unit == "MiB" else f"{amount:,}" for amount in (done, total)
            ]
            parts.append(f"{' of '.join(amounts) if total else amounts[0]} {self.unit},")
        return " ".join([*parts, f"{seconds:.0f} s"])


def _columns() -> int:
    """Return the terminal width of stderr, because stdout may be a pipe."""
    with suppress(OSError, ValueError):
        return os.get_terminal_size(sys.stderr.fileno()).columns or 80
    return 80


def _write(text: str) -> None:
    with suppress(OSError, ValueError):
        print(text, end="", file=sys.stderr, flush=True)
