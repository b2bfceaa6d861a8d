"""Long messages wait here, before their call queue, until the port has the memory to receive them.

An *upload* takes memory and no work of the node, so a slow link delays no call. The window of this queue is that
memory. An upload holds it until its call starts, so the rest of a burst stays at its client.
"""

from __future__ import annotations

from dataclasses import dataclass
from time import monotonic
from typing import Final

from danube_raft.etcd.api.flow.call_queue import CallQueue
from danube_raft.etcd.api.flow.rejections import Rejections
from danube_raft.etcd.grpc.exchange import Connection
from danube_raft.etcd.grpc.headers import Headers
from danube_raft.flow.credit import Credit
from danube_raft.flow.memory import MemoryAccount
from danube_raft.flow.ticket import Ticket

WINDOW_FRACTION: Final = 1 / 4
CREDIT_FRACTION: Final = 1 / 8
"""Both are fractions of the requests' share. Beyond the credit, a connection has one upload at a time."""
CONNECTION_FRACTION: Final = 1 / 4
MAX_SILENCE_S: Final = 0.5
"""While others wait, the uploads of a connection that sends nothing for this long leave the window, but not its credit.
A few dozen clients behind a broken link would otherwise block all uploads until their connections time out."""


@dataclass(slots=True, eq=False)
class Upload:
    """A message that its client may send."""

    ticket: Ticket
    connection: Connection
    granted_at: float
    is_complete: bool = False


class UploadQueue(CallQueue):
    """The waiting and the running uploads of a port."""

    def __init__(self, memory: MemoryAccount, rejections: Rejections) -> None:
        credit: Credit[Connection] = Credit(lambda: CREDIT_FRACTION * memory.request_bytes, CONNECTION_FRACTION)
        super().__init__(memory, rejections, credit, memory.request_bytes)
        self._uploads_in_window: dict[Upload, None] = {}

    def must_wait(self, connection: Connection, headers: Headers, message_bytes: int) -> bool:
        """Like a user, a connection may always start an equal share, because the user's other links may be slow."""
        self.window.limit = WINDOW_FRACTION * self._memory.request_bytes
        uploaders = self._credit.bytes_by_connection
        is_first = connection not in uploaders and connection not in self.lines
        if is_first and message_bytes * (len(uploaders) + 1) <= self.window.limit:
            return False
        return super().must_wait(connection, headers, message_bytes)

    def start_upload(self, ticket: Ticket, connection: Connection) -> Upload:
        """Take the memory for a message. `end_upload` must follow."""
        upload = Upload(ticket, connection, monotonic())
        self._uploads_in_window[upload] = None
        self._credit.add(connection, ticket.cost)
        self.enter(ticket)
        return upload

    def end_upload(self, upload: Upload) -> None:
        """Return the memory, because the call has started or ended."""
        self._leave_window(upload)
        self._credit.add(upload.connection, -upload.ticket.cost)

    def _leave_window(self, upload: Upload) -> None:
        if upload in self._uploads_in_window:
            del self._uploads_in_window[upload]
            self.leave(upload.ticket, has_completed=False)

    def _review_window(self, now: float) -> None:
        for upload in list(self._uploads_in_window):
            if not upload.is_complete and max(upload.granted_at, upload.connection.received_at) < now - MAX_SILENCE_S:
                self._leave_window(upload)
