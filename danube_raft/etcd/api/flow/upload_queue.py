"""Long messages wait here, before their call queue, until the port has the memory to receive them.

An *upload* takes memory and no work of the node, so a slow link delays no call. The window of this queue is that
memory. An upload holds it until its call starts, so the rest of a burst stays at its client.
"""

from __future__ import annotations

from typing import Final

from danube_raft.etcd.api.flow.call_queue import CallQueue
from danube_raft.etcd.api.flow.rejections import Rejections
from danube_raft.etcd.grpc.exchange import Connection
from danube_raft.etcd.grpc.headers import Headers
from danube_raft.flow.credit import Credit
from danube_raft.flow.memory import MemoryAccount
from danube_raft.flow.ticket import Ticket

UPLOAD_FRACTION: Final = 1 / 8
"""Of the requests' share."""
CONNECTION_FRACTION: Final = 1 / 4
MAX_SILENCE_S: Final = 0.5
"""While others wait, the uploads of a connection that sends nothing for this long leave the window, but not its credit.
A few dozen clients behind a broken link would otherwise block all uploads until their connections time out."""


class UploadQueue(CallQueue):
    """The waiting and the running uploads of a port."""

    def __init__(self, memory: MemoryAccount, rejections: Rejections) -> None:
        credit: Credit[Connection] = Credit(lambda: UPLOAD_FRACTION * memory.request_bytes, CONNECTION_FRACTION)
        super().__init__(memory, rejections, credit, memory.request_bytes)
        self._uploads_in_window: dict[object, tuple[Ticket, Connection]] = {}
        self._arriving_calls: set[object] = set()

    def must_wait(self, connection: Connection, headers: Headers, message_bytes: int) -> bool:
        self.window.limit = self._credit.get_limit_bytes()
        return super().must_wait(connection, headers, message_bytes)

    def start_upload(self, call: object, ticket: Ticket, connection: Connection) -> None:
        """Take the memory for a message that its client may now send. `end_upload` must follow."""
        self._uploads_in_window[call] = ticket, connection
        self._arriving_calls.add(call)
        self._credit.add(connection, ticket.cost)
        self.enter(ticket)

    def mark_complete(self, call: object) -> None:
        """Record that the message has arrived."""
        self._arriving_calls.discard(call)

    def end_upload(self, call: object, ticket: Ticket, connection: Connection) -> None:
        """Return the memory, because the call has started or ended."""
        self._leave_window(call)
        self._credit.add(connection, -ticket.cost)

    def _leave_window(self, call: object) -> None:
        self._arriving_calls.discard(call)
        if call in self._uploads_in_window:
            ticket, _ = self._uploads_in_window.pop(call)
            self.leave(ticket, has_completed=False)

    def _review_window(self, now: float) -> None:
        for call, (_, connection) in list(self._uploads_in_window.items()):
            if call in self._arriving_calls and connection.received_at < now - MAX_SILENCE_S:
                self._leave_window(call)
