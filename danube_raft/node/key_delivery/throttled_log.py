"""Logs the failures of key delivery, which repeat with every retry and which any host can cause."""

from __future__ import annotations

import logging
import threading

from danube_raft.node.transport.loop import monotonic_ms

LOG_WINDOW_MS = 30_000
LINES_PER_WINDOW_MAX = 20

log = logging.getLogger("danube_raft.key_delivery")


class ThrottledLog:
    """Logs each text once per window, and a limited number of different texts. Thread-safe."""

    def __init__(self, level: int) -> None:
        self._level = level
        self._lock = threading.Lock()
        self._logged_texts: set[str] = set()
        self._window_ends_at = 0

    def write(self, text: str) -> None:
        with self._lock:
            if (now := monotonic_ms()) >= self._window_ends_at:
                self._window_ends_at = now + LOG_WINDOW_MS
                self._logged_texts.clear()
            if text in self._logged_texts or len(self._logged_texts) >= LINES_PER_WINDOW_MAX:
                return
            self._logged_texts.add(text)
        log.log(self._level, "%s", text)
