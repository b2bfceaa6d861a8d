"""Keeps the threads of an embedded node from blocking in the application's log handlers.

A filter on the node's loggers moves the records of the node's threads into a bounded queue. Another thread passes them
to the application's handlers. A record that does not fit is dropped and counted. The application's logging
configuration and the records of its own threads are not affected.
"""

from __future__ import annotations

import logging
import threading
from _queue import SimpleQueue  # gevent's replacement in `queue` fails between threads
from contextlib import suppress

from danube_raft.node.system.clocks import Instant
from danube_raft.wire.status import DroppedLogLines

MAX_QUEUE_RECORDS = 4_096
CLOSE_TIMEOUT_S = 2.0
"""How long a stopping node waits for the handlers to process the queued records."""

log = logging.getLogger("danube_raft.logs")

_thread_state = threading.local()
"""In a thread of a node, `log_queue` is the node's queue."""


def _divert_record(record: logging.LogRecord) -> bool:
    log_queue: LogQueue | None = getattr(_thread_state, "log_queue", None)
    if log_queue is not None:
        log_queue.put(record)
    return log_queue is None


class LogQueue:
    """The queued log records of one node."""

    def __init__(self) -> None:
        self._drop_count = 0
        self._dropped_at: Instant | None = None
        self._drops_lock = threading.Lock()
        self._records: SimpleQueue[logging.LogRecord | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._deliver_records, name="danube-raft-log", daemon=True)
        self._thread.start()

    def attach_thread(self) -> None:
        """Queue the calling thread's records, for all loggers of the modules that have been imported so far."""
        _thread_state.log_queue = self
        for name, logger in logging.root.manager.loggerDict.copy().items():
            if name.startswith("danube_raft.") and isinstance(logger, logging.Logger):
                logger.addFilter(_divert_record)

    def put(self, record: logging.LogRecord) -> None:
        """Queue a record, or drop it if the queue is full."""
        if self._records.qsize() < MAX_QUEUE_RECORDS:
            # The arguments may change before the record is delivered. The handlers report an invalid format.
            with suppress(TypeError, ValueError):
                record.msg = record.getMessage()
                record.args = None
            self._records.put(record)
            return
        with self._drops_lock:
            self._drop_count += 1
            self._dropped_at = Instant.now()

    @property
    def drops(self) -> DroppedLogLines:
        """How many records were dropped, and when the last one was."""
        with self._drops_lock:
            dropped_at_ms = self._dropped_at.to_unix_ms() if self._dropped_at else 0
            return {"log_lines_dropped": self._drop_count, "log_dropped_at_ms": dropped_at_ms}

    def close(self) -> None:
        """Deliver the queued records, unless the handlers are stalled."""
        self._records.put(None)
        self._thread.join(CLOSE_TIMEOUT_S)

    def _deliver_records(self) -> None:
        reported_count = 0
        while (record := self._records.get()) is not None:
            logging.getLogger(record.name).handle(record)
            drop_count = self._drop_count
            if drop_count > reported_count and self._records.qsize() <= 1:
                log.warning("dropped %d log lines because a log handler was too slow", drop_count - reported_count)
                reported_count = drop_count
