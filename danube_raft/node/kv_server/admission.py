"""Admission control: decides whether this node can serve a request now. Permissions are checked in `access.py`.

- After a start the state is stale, because the cluster may have committed more entries in the meantime. The node first
  requests a read index, as for a linearizable read. Until it has applied that index, it rejects requests immediately,
  so that clients try another node. Only stale reads and watches need no leader: they are admitted once the node has
  applied everything that it had itself recorded as committed. The client port opens when the node has caught up, or one
  election timeout after the start, so that a node without a leader can report its condition.
- A write is rejected if it is too large, the disk is nearly full, or the store fills the memory (`memory_monitor.py`).
  Commands that free space or keep leases alive are rejected only by a node that was started on a full disk. Disk space
  and memory are not checked at apply time, because they differ between replicas, which would diverge.
- Clients take the statuses 2 to 10 for the outcome of all attempts of a write. Another node may have admitted an
  earlier attempt, so this node's settings never cause such a status for a write with a serial. The node proposes
  `RejectOp` with that serial instead, and whichever command is applied first decides for all attempts.
- A request with a different cluster ID is rejected, because a client may have endpoints of two clusters.
- A node that is not yet a member immediately rejects every request that depends on the state.
- A node that cannot serve current reads (`node/condition.py`) rejects writes, and all reads but stale reads.
- A node that is shutting down rejects all new requests, so that clients fail over. It exits when it has responded to
  the writes that it accepted and another node is leader. Otherwise the cluster would have no leader until the next
  election timeout.
- An exposed node (`Config.is_exposed`) rejects `auth_enable`, and never responds from a state with authentication
  enabled (`AuthGuard`).
"""

from __future__ import annotations

import logging
from _queue import SimpleQueue
from concurrent.futures import ThreadPoolExecutor, wait

from danube_raft.config import NEVER
from danube_raft.errors import (
    ClusterIdMismatch,
    DiskFailed,
    InvalidArgument,
    NoLeader,
    Timeout,
)
from danube_raft.kv.accounts import MEMBER_ALLOWS_ANONYMOUS_ACCESS
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.kv.quota import needs_space
from danube_raft.kv.results import EXPOSED_NODE_MESSAGE, limit_error
from danube_raft.node.condition import LOW_SPACE, Ability
from danube_raft.node.handler import CLIENTS, OpenPort
from danube_raft.node.kv_server.cleanup.memory_monitor import MemoryMonitor
from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.data.batch_queue import BatchQueue
from danube_raft.node.kv_server.data.reads import READ_INDEX_RETRY_MS
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.node.readiness import NOT_CAUGHT_UP_MESSAGE
from danube_raft.storage.auth_marker import AuthMarker
from danube_raft.wire import feature_gate, features
from danube_raft.wire.client import (
    CONSISTENCY,
    MIN_REVISION,
    MIN_REVISION_CLUSTER_ID,
    OP,
    SERIAL,
    STALE,
    parse_operation,
)
from danube_raft.wire.cluster_operations import RejectOp
from danube_raft.wire.commands import ANONYMOUS
from danube_raft.wire.declarations import READ, WATCH, WRITE
from danube_raft.wire.lease_operations import LeaseGrantOp
from danube_raft.wire.limits import BACKUP_LEASE_ID, MAX_COMMAND_BYTES
from danube_raft.wire.local import (
    ReadIndex,
    ReadReady,
    TransferLeadership,
    TransferLeadershipReply,
)
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.transactions import (
    MIN_LARGE_TXN_BYTES,
    TXN,
    ReadTxnOp,
    TxnOp,
    count_branch_items,
    longest_list_length,
)

UNCONFIRMED_READ_INDEX_RETRY_MS = 20
"""Retry delay after a ReadIndex request that no leader confirmed."""
SHUTDOWN_WAIT_MS = 500
"""Maximum time that a stopping node waits for its pending writes and for a new leader."""
MAX_AUTH_MARKER_WAIT_S = 0.05
"""Responses wait this long for the marker. On a slower disk, it is written in the background."""
UNKNOWN_INDEX = -1
FIRST_READ_INDEX_ID = 1 << 40
"""First ReadIndex ID of this module. The IDs of `reads.py` start at 1."""
_OPERATIONS_ADMITTED_AS_READS = frozenset(("lock_list", "snapshot_take"))
"""Their results contain records, so they need the same up-to-date state and permissions as a read."""
_TXN_OPERATIONS = frozenset((TxnOp.declaration.name, ReadTxnOp.declaration.name))
BYTES_PER_TXN_ITEM = 128
"""A condition or step takes as much memory on its way as this many bytes of a value."""
STORE_BYTES_PER_TXN_STEP = 512
"""What a step may add to the store's size in memory, besides its key and value."""
MAX_TXN_EXPANSION = 64
"""No transaction adds more than this multiple of its own size, because a put has more than eight bytes."""

log = logging.getLogger("danube_raft.kv_server")


def _weigh_write(request: ClientRequest) -> int:
    """The size of a write, as it counts towards the memory."""
    op = parse_operation(request.fields)
    if not isinstance(op, TxnOp):
        return request.size
    return request.size + BYTES_PER_TXN_ITEM * (len(op.compare) + count_branch_items(op.then + op.else_))


def _estimate_expansion(request: ClientRequest) -> int:
    """How many times larger a transaction may be in the store than on the wire."""
    txn = request.parse(TxnOp)
    return 1 + STORE_BYTES_PER_TXN_STEP * max(map(count_branch_items, (txn.then, txn.else_))) // request.size


class Admission(Service):
    """Admits or rejects requests, and tracks whether the node has caught up."""

    def __init__(self, replica: Replica, access: Access, memory: MemoryMonitor, batches: BatchQueue) -> None:
        self.messages = {
            ReadReady: self._on_read_ready,
            TransferLeadershipReply: self._on_leadership_transfer_reply,
        }
        self._replica = replica
        self._access = access
        self._memory = memory
        self._batches = batches
        self._max_request_bytes = replica.config.native_max_request_bytes
        self._max_txn_ops = replica.config.native_max_txn_ops
        self._catch_up_target_index = UNKNOWN_INDEX
        """Reads are served once everything up to this index is applied."""
        self._send_read_index_at = NEVER
        self._next_read_index_id = FIRST_READ_INDEX_ID
        self._first_valid_read_index_id = FIRST_READ_INDEX_ID
        """Replies with a lower ID belong to reads of clients, or to a previous leader."""
        self._initial_commit_index = UNKNOWN_INDEX
        """Stale reads are served once everything that was known to be committed at the start is applied."""
        self._client_port_open_deadline = NEVER
        self._shutdown_deadline = NEVER
        self._leadership_transfer_reply: TransferLeadershipReply | None = None

    def start(self, now: int) -> None:
        self._client_port_open_deadline = now + self._replica.config.election_max_ms
        self.subscribe_to_applied_entries()
        self.wake(self._client_port_open_deadline)

    def check(self, request: ClientRequest) -> RejectOp | None:
        """Raise an error if the request cannot be admitted, or return a rejection to propose in its place."""
        if self._shutdown_deadline != NEVER:
            raise NoLeader("this node is shutting down; try another node")
        min_revision, cluster_id = request.fields[MIN_REVISION], self._replica.identity.cluster_id
        if min_revision is not None and min_revision[MIN_REVISION_CLUSTER_ID] != cluster_id:
            raise ClusterIdMismatch(
                f"this node belongs to cluster {cluster_id}, but the request is for cluster "
                f"{min_revision[MIN_REVISION_CLUSTER_ID]}: use endpoints of one cluster only"
            )
        op_declaration = OPERATIONS[request.fields[OP]]
        op_kind = READ if op_declaration.name in _OPERATIONS_ADMITTED_AS_READS else op_declaration.kind
        if not self._replica.role.is_member and op_kind in (READ, WATCH, WRITE):
            raise NoLeader("this node is not a member of the cluster yet; try another node")
        if not self._replica.condition.can_read and (
            op_kind == WRITE or (op_kind == READ and request.fields[CONSISTENCY] != STALE)
        ):
            raise self._replica.condition.error(Ability.READ)
        rejection = None
        if op_declaration.name in _TXN_OPERATIONS or (op_kind == WRITE and request.size > self._max_request_bytes):
            rejection = self._find_exceeded_limit(request, op_kind == WRITE)
            if rejection is not None and (op_kind != WRITE or request.fields[SERIAL] is None):
                raise limit_error(rejection)
        if op_kind == WRITE:
            if self._replica.machine.feature_level < FEATURE_LEVEL:
                self._check_feature_level(request)
            if request.fields[OP] == "auth_enable":
                self._check_can_enable_auth(request.fields[SERIAL] is not None)
        if self._replica.caught_up or op_kind not in (READ, WATCH, WRITE):
            return rejection
        can_serve_stale = UNKNOWN_INDEX < self._initial_commit_index <= self._replica.machine.applied_index
        if not (can_serve_stale and op_kind != WRITE and request.fields[CONSISTENCY] == STALE):
            raise NoLeader(NOT_CAUGHT_UP_MESSAGE)
        return None

    def _find_exceeded_limit(self, request: ClientRequest, is_write: bool) -> RejectOp | None:
        """Return the rejection of a request that exceeds this node's limits (`wire/limits.py`), or None."""
        op = parse_operation(request.fields)
        if is_write and request.size > self._max_request_bytes:
            rejection = RejectOp(limit=self._max_request_bytes, is_size_limit=True)
        elif isinstance(op, TxnOp | ReadTxnOp) and longest_list_length(op) > self._max_txn_ops:
            rejection = RejectOp(limit=self._max_txn_ops, is_size_limit=False)
        else:
            return None
        # The etcd port has applied the limits in etcd's terms.
        is_exempt = request.is_from_etcd_port and self._access.can_forward_client_host(request.key)
        return None if is_exempt and request.size <= MAX_COMMAND_BYTES else rejection

    def _check_can_enable_auth(self, has_serial: bool) -> None:
        """Raise an error if this node is exposed, unless the state machine already rejects `auth_enable` for that."""
        replica = self._replica
        if replica.config.is_exposed and replica.identity.node_id not in replica.machine.users.accounts.exposed_members:
            # A client retries after Timeout, until this node has announced that it is exposed (`etcd_url.py`).
            raise (Timeout if has_serial else InvalidArgument)(EXPOSED_NODE_MESSAGE, MEMBER_ALLOWS_ANONYMOUS_ACCESS)

    def _check_feature_level(self, request: ClientRequest) -> None:
        """Raise an error if the cluster's feature level does not allow this write yet."""
        machine = self._replica.machine
        is_unnamed = request.key == ANONYMOUS and machine.feature_level < features.ACCOUNTS
        # The cluster may have enabled authentication before it added this node (`level_confirmation.py`).
        if is_unnamed and self._replica.identity.node_id not in machine.member_ids:
            raise NoLeader(NOT_CAUGHT_UP_MESSAGE)
        feature_gate.check_write(request.fields, machine.feature_level, request.size)

    def check_can_write(self) -> None:
        """Raise an error if this node accepts no writes, not even those that free space."""
        if not self._replica.condition.can_write:
            raise self._replica.condition.error(Ability.WRITE)

    def check_space(self, request: ClientRequest) -> None:
        """Raise NoSpace if there is not enough disk space or memory for this write. May also raise Overloaded.

        Call this after the permission check, because the outcome depends on the stored data and could reveal it.
        """
        pending_write_bytes = self._batches.waiting_bytes
        # `waiting_max_commands` bounds the keys of other pending writes, but not the keys of transactions.
        if request.fields[OP] == TXN and pending_write_bytes * MAX_TXN_EXPANSION > self._memory.write_window_bytes:
            pending_write_bytes *= _estimate_expansion(request)
        write_bytes = request.size if request.size < MIN_LARGE_TXN_BYTES else _weigh_write(request)
        fits_window = pending_write_bytes + write_bytes <= self._memory.write_window_bytes
        can_grow = self._replica.condition.can_grow and not self._replica.space.leader_low_space
        if (fits_window and can_grow) or OPERATIONS[request.fields[OP]].kind != WRITE:
            return
        self.check_can_write()
        machine = self._replica.machine
        if not needs_space(machine.history, machine.leases, op := parse_operation(request.fields)):
            return
        if not self._replica.condition.can_grow:
            raise self._replica.condition.error(Ability.GROW)
        if not can_grow:
            raise LOW_SPACE.error("")
        # At most one backup lease exists, and a store that fills the memory needs its backups.
        if not (isinstance(op, LeaseGrantOp) and op.id == BACKUP_LEASE_ID):
            self._memory.check_growth(pending_write_bytes, write_bytes)

    # ---------------------------------------------------------------- catching up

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
            self._catch_up_target_index, self._send_read_index_at = reply.index, NEVER
        else:
            self._send_read_index_at = now + UNCONFIRMED_READ_INDEX_RETRY_MS
        self.wake()

    def restore_client_port(self) -> None:
        """Restore the client port's Unix sockets if they were removed after the port opened."""
        if self._client_port_open_deadline == NEVER:
            self._replica.outbox.append((CLIENTS, OpenPort()))

    def condition_changed(self, now: int) -> None:  # noqa: ARG002
        space_status = self._replica.space
        if space_status.read_only_index >= 0:
            # This node never stores anything after that index.
            self._catch_up_target_index, self._send_read_index_at = space_status.read_only_index, NEVER
            self.wake()

    def tick(self, now: int) -> None:
        if self._replica.caught_up:
            return
        if now >= self._send_read_index_at:
            self._send_read_index_at = now + READ_INDEX_RETRY_MS
            self._replica.send(ReadIndex(self._next_read_index_id))
            self._next_read_index_id += 1
        if UNKNOWN_INDEX < self._catch_up_target_index <= self._replica.machine.applied_index:
            self._replica.caught_up = True
            self.subscribe_to_applied_entries(False)
        if self._replica.caught_up or now >= self._client_port_open_deadline:
            if self._client_port_open_deadline != NEVER:
                self._replica.outbox.append((CLIENTS, OpenPort()))
            self._client_port_open_deadline = NEVER
        self.wake(min(self._send_read_index_at, self._client_port_open_deadline))

    def advance_shutdown(self, waiting_writes: int, now: int) -> bool:
        """Drive a graceful shutdown and return whether the process may exit. Call this after every iteration."""
        if self._shutdown_deadline == NEVER:
            self._shutdown_deadline = now + SHUTDOWN_WAIT_MS
            self._replica.send(TransferLeadership())
        if now >= self._shutdown_deadline:
            return True
        self.wake(self._shutdown_deadline)
        if self._leadership_transfer_reply is None or waiting_writes:
            return False
        return not self._leadership_transfer_reply.started or self._replica.leader_id not in (
            0,
            self._replica.identity.node_id,
        )

    def _on_leadership_transfer_reply(self, reply: TransferLeadershipReply, now: int) -> None:  # noqa: ARG002
        self._leadership_transfer_reply = reply


class AuthGuard:
    """Keeps the marker in the data directory up to date, and stops an exposed node when authentication is enabled.

    Both wait until the node has caught up, because a later entry of the log may disable authentication again.
    """

    def __init__(self, replica: Replica, auth_marker: AuthMarker) -> None:
        self._replica = replica
        self._auth_marker = auth_marker
        self._is_auth_marked_on_disk = auth_marker.read()
        self._is_reachable_without_key = replica.config.is_exposed
        self._marker_writer = ThreadPoolExecutor(1, "auth-marker")
        # An embedding application may have patched `queue` with gevent, whose queues fail between threads.
        self._marker_writer._work_queue = SimpleQueue()  # noqa: SLF001 -- the executor has no such parameter

    def can_respond(self) -> bool:
        """Whether the responses of this iteration may be sent. Raises ConfigInvalid if the node must exit."""
        is_auth_enabled = self._replica.machine.users.accounts.is_enabled
        if is_auth_enabled != self._is_auth_marked_on_disk and self._replica.caught_up:
            self._is_auth_marked_on_disk = is_auth_enabled
            wait([self._marker_writer.submit(self._write_marker, is_auth_enabled)], MAX_AUTH_MARKER_WAIT_S)
        if not (is_auth_enabled and self._is_reachable_without_key):
            return True
        if self._replica.caught_up:
            self.close()
            raise self._auth_marker.exposed_without_auth_error()
        return False

    def _write_marker(self, is_auth_enabled: bool) -> None:
        try:
            self._auth_marker.write(is_auth_enabled)
        except DiskFailed as error:
            log.warning("cannot record whether authentication is enabled: %s", error.message)

    def close(self) -> None:
        """Wait until the marker is written."""
        self._marker_writer.shutdown()
