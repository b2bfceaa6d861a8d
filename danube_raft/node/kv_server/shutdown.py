"""Shuts the kv-server down gracefully.

It exits when it has responded to the writes that it accepted and another node is leader. Otherwise the cluster would
have no leader until the next election timeout.
"""

from __future__ import annotations

from danube_raft.config import NEVER
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.wire.local import TransferLeadership, TransferLeadershipReply

SHUTDOWN_WAIT_MS = 500
"""Maximum time that a stopping node waits for its pending writes and for a new leader."""


class Shutdown(Service):
    """Requests a leadership transfer, and waits for its result."""

    def __init__(self, replica: Replica) -> None:
        self.messages = {TransferLeadershipReply: self._on_transfer_reply}
        self._replica = replica
        self.deadline = NEVER
        """NEVER until the shutdown starts."""
        self._transfer_reply: TransferLeadershipReply | None = None

    def advance(self, waiting_writes: int, now: int) -> bool:
        """Drive a graceful shutdown and return whether the process may exit. Call this after every iteration."""
        if self.deadline == NEVER:
            self.deadline = now + SHUTDOWN_WAIT_MS
            self._replica.send(TransferLeadership())
        if now >= self.deadline:
            return True
        self.wake(self.deadline)

        if self._transfer_reply is None or waiting_writes:
            return False
        has_other_leader = self._replica.leader_id not in (0, self._replica.identity.node_id)
        return has_other_leader or not self._transfer_reply.started

    def _on_transfer_reply(self, reply: TransferLeadershipReply, now: int) -> None:  # noqa: ARG002
        self._transfer_reply = reply
