"""How a node logs: one line per event on standard error, with the time in UTC, the level and the process.

A line is text for people, or with `log_format: json` one object for programs: time, level, process, node_id (0: not known
yet), message, and the `fields` of the event. Code that logs passes them as `extra={"fields": {…}}`; they have the values
of the message one by one. A traceback is a field of its object in JSON, and follows its line in text.

The stacks of a stuck process have another format: `faulthandler` writes them, which works while Python code does not.
"""

from __future__ import annotations

import json
import logging
import sys
import time
from types import TracebackType
from typing import Any

from danube_raft.config import NEVER, Config

_TIME = "%Y-%m-%dT%H:%M:%S"

log = logging.getLogger("danube_raft.logs")


class JsonLines(logging.Formatter):
    """Formats a log record as one JSON object."""

    def __init__(self, process: str, node_id: int) -> None:
        super().__init__()
        self._process = process
        self._node_id = node_id

    def format(self, record: logging.LogRecord) -> str:
        seconds = time.strftime(_TIME, time.gmtime(record.created))
        fields: dict[str, Any] = {
            "time": f"{seconds}.{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "process": self._process,
            "node_id": self._node_id,
            "message": record.getMessage(),
        }
        for name, value in getattr(record, "fields", {}).items():
            fields.setdefault(name, value)
        if record.exc_info:
            fields["traceback"] = self.formatException(record.exc_info)
        return json.dumps(fields, default=str)


def _text_lines(process: str) -> logging.Formatter:
    formatter = logging.Formatter(f"%(asctime)s.%(msecs)03dZ %(levelname)-7s {process} %(message)s", _TIME)
    formatter.converter = time.gmtime
    return formatter


def _log_uncaught(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    log.critical("ended by %s: %s", kind.__name__, error, exc_info=(kind, error, trace))


def set_up(config: Config, process: str, node_id: int = 0) -> None:
    """Log as `log_level` and `log_format` say, under the name of `process`. May be called again with the node id."""
    as_json = config.log_format == "json"
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonLines(process, node_id) if as_json else _text_lines(process))
    root = logging.getLogger("danube_raft")
    root.handlers[:] = [handler]
    root.propagate = False
    root.setLevel(config.log_level.upper())
    if as_json:
        sys.excepthook = _log_uncaught


LINES_MAX = 5
"""Lines that a `LineLimit` allows per `WINDOW_MS`."""
WINDOW_MS = 1_000


class LineLimit:
    """Limits the lines about one thing to a few per second, and logs how many were left out.

    `left_out` is the text of that line, with the number as `%d`. It is logged by `tick`, which is due at `due_at`.
    """

    def __init__(self, logger: logging.Logger, left_out: str) -> None:
        self._logger = logger
        self._text = left_out
        self.due_at = NEVER
        self._window_end = self._lines = self._left_out = 0

    def allows(self, now: int) -> bool:
        """Whether to log one more line now."""
        self.tick(now)
        if self._lines < LINES_MAX:
            self._lines += 1
            return True
        self._left_out += 1
        self.due_at = self._window_end
        return False

    def leave_out(self, count: int, now: int) -> None:
        """Count lines that were not even written."""
        self.tick(now)
        if count:
            self._left_out += count
            self.due_at = self._window_end

    def tick(self, now: int) -> None:
        """Begin a new window if the last one is over."""
        if now < self._window_end:
            return
        if self._left_out:
            fields = {"left_out": self._left_out}
            self._logger.warning(self._text, self._left_out, extra={"fields": fields})
        self._window_end = now + WINDOW_MS
        self._lines = self._left_out = 0
        self.due_at = NEVER
