"""Limits how often one kind of log line is written, so that no client or peer can flood the log."""

from __future__ import annotations

import logging
import threading

from danube_raft.config import NEVER

MAX_LINES_PER_WINDOW = 5
RATE_LIMIT_WINDOW_MS = 1_000


class LogRateLimiter:
    """Allows `max_lines` per `window_ms`. Several threads may call `should_log`.

    With a `summary_format`, which has `%d` for the count, it logs how many lines were suppressed. `tick` does that, and
    must be called at `due_at`.
    """

    def __init__(
        self,
        logger: logging.Logger,
        summary_format: str = "",
        *,
        max_lines: int = MAX_LINES_PER_WINDOW,
        window_ms: int = RATE_LIMIT_WINDOW_MS,
    ) -> None:
        self._logger = logger
        self._summary_format = summary_format
        self._max_lines = max_lines
        self._window_ms = window_ms
        self._lock = threading.Lock()
        self.due_at = NEVER
        self._window_end = 0
        self._suppressed_count = 0
        self._logged_texts: list[str] = []

    def should_log(self, now: int, text: str = "") -> bool:
        """Whether to log one more line now. A line whose `text` is given is allowed only once per window."""
        with self._lock:
            self.tick(now)
            is_repeated = text != "" and text in self._logged_texts
            if len(self._logged_texts) < self._max_lines and not is_repeated:
                self._logged_texts.append(text)
                return True
            self.add_suppressed(1, now)
            return False

    def log_once(self, level: int, text: str, now: int) -> None:
        """Log `text`, unless it has been logged in this window or the window is full."""
        if self.should_log(now, text):
            self._logger.log(level, "%s", text)

    def add_suppressed(self, count: int, now: int) -> None:
        """Count lines that the caller suppressed without calling `should_log`."""
        self.tick(now)
        if count and self._summary_format:
            self._suppressed_count += count
            self.due_at = self._window_end

    def tick(self, now: int) -> None:
        """Start a new window if the current one has ended."""
        if now < self._window_end:
            return
        if self._suppressed_count:
            fields = {"left_out": self._suppressed_count}
            self._logger.warning(self._summary_format, self._suppressed_count, extra={"fields": fields})
        self._window_end = now + self._window_ms
        self._suppressed_count = 0
        self._logged_texts.clear()
        self.due_at = NEVER
