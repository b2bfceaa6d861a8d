"""The sender of a request, as the log and the load statistics name it.

Clients choose keys and names, so a log line quotes them as JSON in ASCII. They can therefore forge neither a line nor a
field, and cannot control a terminal.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from typing import Final, NamedTuple

MAX_TEXT_CHARS: Final = 400
MAX_LIST_ITEMS: Final = 20
DENIAL_SUMMARY_FORMAT: Final = "denied access for %d more requests"


class Sender(NamedTuple):
    """The client at the other end of a connection."""

    host: str
    port: int
    """0 if unknown."""
    user: str
    is_etcd: bool

    def log_event(
        self, logger: logging.Logger, level: int, event: str, details: Mapping[str, object], time_ms: int = 0
    ) -> None:
        """Log an event that this sender has caused, now or at `time_ms`. `event` must not contain a client's text."""
        fields = {name: _shorten(value) for name, value in {**details, "user": self.user, "host": self.host}.items()}
        fields["api"] = "etcd" if self.is_etcd else "native"
        text = " ".join(f"{name}={json.dumps(value)}" for name, value in fields.items())

        record = logger.makeRecord(logger.name, level, __file__, lno=0, msg="%s: %s", args=(event, text), exc_info=None)
        record.fields = fields
        if time_ms:
            record.created = time_ms / 1_000
            record.msecs = time_ms % 1_000
        if logger.isEnabledFor(level):
            logger.handle(record)

    def log_denial(self, logger: logging.Logger, reason: str) -> None:
        self.log_event(logger, logging.WARNING, "access denied", {"reason": reason})


THIS_NODE: Final = Sender("local", port=0, user="node", is_etcd=False)
"""The sender of the requests that the node's processes make on their own behalf."""


def _shorten(value: object) -> object:
    """Convert an argument to a JSON value of bounded size."""
    if isinstance(value, bytes):
        value = value[: 4 * MAX_TEXT_CHARS + 1].decode(errors="backslashreplace")
    if isinstance(value, str) and len(value) > MAX_TEXT_CHARS:
        return value[:MAX_TEXT_CHARS] + "..."
    if isinstance(value, tuple):
        items = [_shorten(item) for item in value[:MAX_LIST_ITEMS]]
        if len(value) > MAX_LIST_ITEMS:
            items.append("...")
        return items
    return value
