"""Node logging: one line per event on standard error, with the time in UTC, the level and the process.

A line is plain text or, with `log_format: json`, a JSON object with time, level, process, node_id (0 if not yet known),
message and the event's `fields`. Callers pass the fields as `extra={"fields": {…}}`; they carry the message's values in
structured form. A traceback is a field in JSON, and follows its line in text.

Stack dumps of a stalled process have another format, because `faulthandler` writes them without running Python code.
`output.py` ensures that writing a line never blocks.
"""

from __future__ import annotations

import json
import logging
import sys
import threading
import time
from types import TracebackType
from typing import Any

from danube_raft.config import Config

_TIME_FORMAT = "%Y-%m-%dT%H:%M:%S"

log = logging.getLogger("danube_raft.logs")


class JsonFormatter(logging.Formatter):
    """Formats a log record as one JSON object."""

    def __init__(self, process: str, node_id: int) -> None:
        super().__init__()
        self._process = process
        self._node_id = node_id

    def format(self, record: logging.LogRecord) -> str:
        timestamp = time.strftime(_TIME_FORMAT, time.gmtime(record.created))
        fields: dict[str, Any] = {
            "time": f"{timestamp}.{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "process": self._process,
            "node_id": self._node_id,
            "message": record.getMessage(),
        }
        for name, value in getattr(record, "fields", {}).items():
            fields.setdefault(name, value)
        if record.exc_info:
            fields["traceback"] = self.formatException(record.exc_info)
        return json.dumps(fields, default=str, separators=getattr(record, "separators", None))


def _text_formatter(process: str) -> logging.Formatter:
    formatter = logging.Formatter(f"%(asctime)s.%(msecs)03dZ %(levelname)-7s {process} %(message)s", _TIME_FORMAT)
    formatter.converter = time.gmtime
    return formatter


def _log_uncaught(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
    log.critical("terminated by %s: %s", kind.__name__, error, exc_info=(kind, error, traceback))


def _log_thread_failure(failure: threading.ExceptHookArgs) -> None:
    name = failure.thread.name if failure.thread else None
    error = failure.exc_value
    log.critical("thread %s was terminated by %s: %s", name, failure.exc_type.__name__, error, exc_info=error)


def configure(config: Config, process: str, node_id: int = 0) -> None:
    """Configure logging for `process` from `log_level` and `log_format`. May be called again with the node ID."""
    as_json = config.log_format == "json"
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter(process, node_id) if as_json else _text_formatter(process))
    root_logger = logging.getLogger("danube_raft")
    root_logger.handlers[:] = [handler]
    root_logger.propagate = False
    root_logger.setLevel(config.log_level.upper())

    threading.excepthook = _log_thread_failure
    if as_json:
        sys.excepthook = _log_uncaught


def format_drop_warning(line_count: int) -> str:
    """Return the log line that reports dropped lines. It bypasses the queue that they did not fit into."""
    message = f"dropped {line_count} log lines because the reader of standard error was too slow or had exited"
    record = log.makeRecord(
        log.name, logging.WARNING, "", 0, message, (), None, extra={"fields": {"dropped_lines": line_count}}
    )
    return logging.getLogger("danube_raft").handlers[0].format(record) + "\n"
