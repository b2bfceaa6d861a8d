"""Keeps systemd and liveness probes from restarting a node whose supervisor waits for the disk.

The supervisor blocks on a hung disk when it restarts a process: it waits until the old processes have exited, and
writes to the data directory. Its loop then sends no keep-alive to systemd, and the node looks dead on /health.

A thread therefore applies the rule of `watchdog.py` to the supervisor, and sends the keep-alives while the supervisor
waits for the disk. A supervisor that is stuck for another reason still sends none.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from danube_raft.node.supervisor.systemd import Systemd
from danube_raft.node.supervisor.view import NodeView
from danube_raft.node.supervisor.watchdog import DiskWaitDetector, Inspector
from danube_raft.node.system.clocks import monotonic_ms

CHECK_INTERVAL_MS = 1_000
MAX_SILENCE_MS = 2_000
"""Longer than any `progress_ms`, so that an idle supervisor is not examined."""


class SelfWatch:
    """`get_awaited_pids` returns the supervisor's process, and the children whose exit it waits for."""

    def __init__(
        self, view: NodeView, systemd: Systemd, inspector: Inspector, get_awaited_pids: Callable[[], Sequence[int]]
    ) -> None:
        self._view = view
        self._systemd = systemd
        self._detector = DiskWaitDetector(inspector)
        self._get_awaited_pids = get_awaited_pids
        self._last_progress_at = monotonic_ms()

    def record_progress(self, now: int) -> None:
        """Note that the supervisor's loop runs, and send systemd its keep-alive."""
        self._last_progress_at = now
        self._view.is_supervisor_waiting_for_disk = False
        self._systemd.ping_watchdog(now)

    def check(self, now: int) -> None:
        """Send the keep-alive in place of a supervisor that waits for the disk."""
        is_waiting = now - self._last_progress_at >= MAX_SILENCE_MS and any(
            self._detector.is_waiting(pid, self._last_progress_at, 2 * MAX_SILENCE_MS, now)
            for pid in self._get_awaited_pids()
        )
        self._view.is_supervisor_waiting_for_disk = is_waiting
        if is_waiting:
            self._systemd.ping_watchdog(now)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Call `check` periodically, if a thread can be started."""
        has_ended = threading.Event()

        def run() -> None:
            while not has_ended.wait(CHECK_INTERVAL_MS / 1_000):
                self.check(monotonic_ms())

        with suppress(RuntimeError):
            threading.Thread(target=run, name="danube-raft-self-watch", daemon=True).start()
        try:
            yield
        finally:
            has_ended.set()
