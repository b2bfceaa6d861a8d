"""Determines when a node that has started may serve its clients.

After a start the state is stale, because the cluster may have committed more entries in the meantime. The node first
requests a read index, as for a linearizable read. Until it has applied that index, it rejects requests immediately, so
that clients try another node. Only stale reads and watches need no leader: they are admitted once the node has applied
everything that it had itself recorded as committed. The client port opens when the node has caught up, or one election
timeout after the start, so that a node without a leader can report its condition.
"""

from __future__ import annotations

from danube_raft.config import NEVER
from danube_raft.node.handler import CLIENTS, OpenPort
from danube_raft.node.kv_server.data.reads import READ_INDEX_RETRY_MS
from danube_raft.node.kv_server.service import Replica, Service, Stage
from danube_raft.wire.local import FileCheck, ReadIndex, ReadReady

UNCONFIRMED_READ_INDEX_RETRY_MS = 20
"""Retry delay after a ReadIndex request that no leader confirmed."""
UNKNOWN_INDEX = -1
FIRST_READ_INDEX_ID = 1 << 40
"""First ReadIndex ID of this module. The IDs of `reads.py` start at 1."""


class CatchUp(Service):
    """Sets `Replica.caught_up`, and opens the client port."""

    stage = Stage.PREPARE

    def __init__(self, replica: Replica) -> None:
        self.messages = {ReadReady: self._on_read_ready, FileCheck: self._restore_client_port}
        self._replica = replica
        self._target_index = UNKNOWN_INDEX
        """Reads are served once everything up to this index is applied."""
        self._send_read_index_at = NEVER
        self._next_read_index_id = FIRST_READ_INDEX_ID
        self._first_valid_read_index_id = FIRST_READ_INDEX_ID
        """Replies with a lower ID belong to reads of clients, or to a previous leader."""
        self._initial_commit_index = UNKNOWN_INDEX
        """Stale reads are served once everything that was known to be committed at the start is applied."""
        self._client_port_open_deadline = NEVER

    def start(self, now: int) -> None:
        self._client_port_open_deadline = now + self._replica.config.election_max_ms
        self.subscribe_to_applied_entries()
        self.wake(self._client_port_open_deadline)

    @property
    def can_serve_stale(self) -> bool:
        return UNKNOWN_INDEX < self._initial_commit_index <= self._replica.machine.applied_index

    def role_changed(self, now: int) -> None:
        """Request a read index from each new leader, because the log may never reach a failed leader's read index."""
        if self._initial_commit_index == UNKNOWN_INDEX:
            self._initial_commit_index = self._replica.role.commit_index
        if not self._replica.caught_up and self._replica.space.read_only_index < 0:
            self._first_valid_read_index_id = self._next_read_index_id
            self._send_read_index_at = now if self._replica.leader_id else NEVER
            self.wake()

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        self.wake()

    def _on_read_ready(self, reply: ReadReady, now: int) -> None:
        if reply.id < self._first_valid_read_index_id or self._send_read_index_at == NEVER:
            return
        if reply.index != UNKNOWN_INDEX:
            self._target_index = reply.index
            self._send_read_index_at = NEVER
        else:
            self._send_read_index_at = now + UNCONFIRMED_READ_INDEX_RETRY_MS
        self.wake()

    def _restore_client_port(self, message: FileCheck, now: int) -> None:  # noqa: ARG002
        """Restore the client port's Unix sockets if they were removed after the port opened."""
        if self._client_port_open_deadline == NEVER:
            self._replica.outbox.append((CLIENTS, OpenPort()))

    def condition_changed(self, now: int) -> None:  # noqa: ARG002
        space_status = self._replica.space
        if space_status.read_only_index >= 0:
            # This node never stores anything after that index.
            self._target_index = space_status.read_only_index
            self._send_read_index_at = NEVER
            self.wake()

    def tick(self, now: int) -> None:
        if self._replica.caught_up:
            return

        if now >= self._send_read_index_at:
            self._send_read_index_at = now + READ_INDEX_RETRY_MS
            self._replica.send(ReadIndex(self._next_read_index_id))
            self._next_read_index_id += 1

        if UNKNOWN_INDEX < self._target_index <= self._replica.machine.applied_index:
            self._replica.caught_up = True
            self.subscribe_to_applied_entries(False)

        if self._replica.caught_up or now >= self._client_port_open_deadline:
            if self._client_port_open_deadline != NEVER:
                self._replica.outbox.append((CLIENTS, OpenPort()))
            self._client_port_open_deadline = NEVER
        self.wake(min(self._send_read_index_at, self._client_port_open_deadline))
