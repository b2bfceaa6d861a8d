"""Admission control: decides whether this node can serve a request now. Permissions are checked in `access.py`.

- A node that has not caught up since its start admits at most stale reads and watches (`catch_up.py`).
- A write is rejected if it is too large, the disk is nearly full, or the store fills the memory (`memory_monitor.py`).
  Commands that free space or keep leases alive are rejected only by a node that was started on a full disk. Disk space
  and memory are not checked at apply time, because they differ between replicas, which would diverge.
- Clients take the statuses 2 to 10 for the outcome of all attempts of a write. Another node may have admitted an
  earlier attempt, so this node's settings never cause such a status for a write with a serial. The node proposes
  `RejectOp` with that serial instead, and whichever command is applied first decides for all attempts.
  The same holds for `MAX_TXN_OPERATIONS`, which a member of 0.11.0 does not enforce (`NodeInfo.is_too_old`).
- A request with a different cluster ID is rejected, because a client may have endpoints of two clusters.
- A cluster below `MIN_FEATURE_LEVEL` rejects writes (`level_raiser.py`).
- A node that is not yet a member immediately rejects every request that depends on the state.
- A node that cannot serve current reads (`node/condition.py`) rejects writes, and all reads but stale reads.
- A node that is shutting down rejects all new requests, so that clients fail over.
- An exposed node (`Config.is_exposed`) rejects `auth_enable`.
"""

from __future__ import annotations

from typing import Any

from danube_raft.config import NEVER
from danube_raft.errors import ClusterIdMismatch, InvalidArgument, NoLeader, Overloaded, Timeout
from danube_raft.kv.accounts import MEMBER_ALLOWS_ANONYMOUS_ACCESS
from danube_raft.kv.quota import needs_space
from danube_raft.kv.results import EXPOSED_NODE_MESSAGE, limit_error
from danube_raft.node.condition import LOW_SPACE, Ability
from danube_raft.node.kv_server.catch_up import CatchUp
from danube_raft.node.kv_server.cleanup.memory_monitor import MemoryMonitor
from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.cluster.level_raiser import check_write_below_min_level
from danube_raft.node.kv_server.data.batch_queue import BatchQueue
from danube_raft.node.kv_server.service import Replica
from danube_raft.node.kv_server.shutdown import Shutdown
from danube_raft.node.readiness import NOT_CAUGHT_UP_MESSAGE
from danube_raft.wire.client import (
    ARGS,
    CONSISTENCY,
    MIN_REVISION,
    MIN_REVISION_CLUSTER_ID,
    OP,
    SERIAL,
    STALE,
    Request,
    check,
    parse_operation,
    replace_operation,
)
from danube_raft.wire.cluster_operations import RejectOp
from danube_raft.wire.declarations import READ, WATCH, WRITE
from danube_raft.wire.features import MIN_FEATURE_LEVEL
from danube_raft.wire.lease_operations import LeaseGrantOp
from danube_raft.wire.limits import BACKUP_LEASE_ID, MAX_COMMAND_BYTES, MAX_TXN_OPERATIONS
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.transactions import (
    TXN,
    TXN_OPERATION_NAMES,
    ReadTxnOp,
    TxnOp,
    count_branch_items,
    is_oversized_txn,
    longest_list_length,
)

STORE_BYTES_PER_TXN_STEP = 512
"""What a step may add to the store's size in memory, besides its key and value."""
MAX_TXN_EXPANSION = 64
"""No transaction adds more than this multiple of its own size, because a put has more than eight bytes."""
INTERNAL_WINDOW_DIVISOR = 2
"""The etcd port would keep the memory's write window full, so it gets only this fraction."""


class _OversizedBranch(tuple[()]):
    """Replaces the contents of a transaction above `MAX_TXN_OPERATIONS`, for `Admission.check` to reject."""

    __slots__ = ()


def check_large_request(raw_request: Any, is_internal: bool) -> Request:
    """Like `check`, but validates only the header of an oversized transaction."""
    if raw_request[OP] not in TXN_OPERATION_NAMES or not is_oversized_txn(raw_request[ARGS:]):
        return check(raw_request, is_internal)
    fields = check((*raw_request[:ARGS], (), ()), is_internal)
    txn = parse_operation(fields)
    assert isinstance(txn, TxnOp | ReadTxnOp)
    return replace_operation(fields, txn._replace(then=_OversizedBranch()))


def _estimate_expansion(request: ClientRequest) -> int:
    """How many times larger a transaction may be in the store than on the wire."""
    txn = request.parse(TxnOp)
    return 1 + STORE_BYTES_PER_TXN_STEP * max(map(count_branch_items, (txn.then, txn.else_))) // request.size


class Admission:
    """Admits or rejects requests. It changes no state."""

    def __init__(
        self,
        replica: Replica,
        access: Access,
        memory: MemoryMonitor,
        batches: BatchQueue,
        catch_up: CatchUp,
        shutdown: Shutdown,
    ) -> None:
        self._replica = replica
        self._access = access
        self._memory = memory
        self._batches = batches
        self._catch_up = catch_up
        self._shutdown = shutdown
        self._max_request_bytes = replica.config.native_max_request_bytes
        self._max_txn_ops = replica.config.native_max_txn_ops

    def check(self, request: ClientRequest) -> RejectOp | None:
        """Raise an error if the request cannot be admitted, or return a rejection to propose in its place."""
        if self._shutdown.deadline != NEVER:
            raise NoLeader("this node is shutting down; try another node")

        min_revision = request.fields[MIN_REVISION]
        cluster_id = self._replica.identity.cluster_id
        if min_revision is not None and min_revision[MIN_REVISION_CLUSTER_ID] != cluster_id:
            raise ClusterIdMismatch(
                f"this node belongs to cluster {cluster_id}, but the request is for cluster "
                f"{min_revision[MIN_REVISION_CLUSTER_ID]}: use endpoints of one cluster only"
            )

        op_declaration = OPERATIONS[request.fields[OP]]
        # A snapshot contains records, so it needs the same up-to-date state as a read.
        op_kind = READ if op_declaration.name == "snapshot_take" else op_declaration.kind
        needs_state = op_kind in (READ, WATCH, WRITE)
        is_write = op_kind == WRITE
        if needs_state and not self._replica.role.is_member:
            raise NoLeader("this node is not a member of the cluster yet; try another node")
        if not self._replica.condition.can_read:
            is_current_read = op_kind == READ and request.fields[CONSISTENCY] != STALE
            if is_write or is_current_read:
                raise self._replica.condition.error(Ability.READ)

        rejection = None
        if op_declaration.name in TXN_OPERATION_NAMES or (is_write and request.size > self._max_request_bytes):
            rejection = self._find_exceeded_limit(request, is_write)
            # Another node may have admitted an earlier attempt of such a write, so only the log can reject it.
            may_be_retry = is_write and request.fields[SERIAL] is not None
            if rejection is not None and not may_be_retry:
                raise limit_error(rejection)

        if is_write:
            if self._replica.machine.feature_level < MIN_FEATURE_LEVEL and self._replica.caught_up:
                check_write_below_min_level(self._replica.machine, parse_operation(request.fields))
            if request.fields[OP] == "auth_enable":
                self._check_can_enable_auth(has_serial=request.fields[SERIAL] is not None)

        if self._replica.caught_up or not needs_state:
            return rejection
        accepts_stale_state = not is_write and request.fields[CONSISTENCY] == STALE
        if not (self._catch_up.can_serve_stale and accepts_stale_state):
            raise NoLeader(NOT_CAUGHT_UP_MESSAGE)

        return None

    def _find_exceeded_limit(self, request: ClientRequest, is_write: bool) -> RejectOp | None:
        """Return the rejection of a request that exceeds this node's limits (`wire/limits.py`), or None."""
        op = parse_operation(request.fields)
        if isinstance(op, TxnOp | ReadTxnOp) and isinstance(op.then, _OversizedBranch):
            return RejectOp(limit=MAX_TXN_OPERATIONS, is_size_limit=False)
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
            error_type = Timeout if has_serial else InvalidArgument
            raise error_type(EXPOSED_NODE_MESSAGE, MEMBER_ALLOWS_ANONYMOUS_ACCESS)

    def check_can_write(self) -> None:
        """Raise an error if this node accepts no writes, not even those that free space."""
        if not self._replica.condition.can_write:
            raise self._replica.condition.error(Ability.WRITE)

    def check_space(self, request: ClientRequest, has_waiters: bool) -> bool:
        """Raise NoSpace if there is not enough disk space or memory for this write.

        If pending writes may fill the memory, raise Overloaded, or return False for a write of the internal port, which
        must wait. So must one that arrives while others wait, which `has_waiters` says.

        Call this after the permission check, because the outcome depends on the stored data and could reveal it.
        """
        window_bytes = self._memory.write_window_bytes
        if request.is_internal:
            window_bytes = 0 if has_waiters else window_bytes // INTERNAL_WINDOW_DIVISOR
        pending_write_bytes = self._batches.waiting_bytes
        # `waiting_max_commands` bounds the keys of other pending writes, but not the keys of transactions.
        if request.fields[OP] == TXN and pending_write_bytes * MAX_TXN_EXPANSION > window_bytes:
            pending_write_bytes *= _estimate_expansion(request)
        fits_window = pending_write_bytes + request.size <= window_bytes
        can_grow = self._replica.condition.can_grow and not self._replica.space.leader_low_space
        if (fits_window and can_grow) or OPERATIONS[request.fields[OP]].kind != WRITE:
            return True

        self.check_can_write()
        machine = self._replica.machine
        op = parse_operation(request.fields)
        if not needs_space(machine.history, machine.leases, op):
            return True
        if not self._replica.condition.can_grow:
            raise self._replica.condition.error(Ability.GROW)
        if not can_grow:
            raise LOW_SPACE.error("")

        # At most one backup lease exists, and a store that fills the memory needs its backups.
        if isinstance(op, LeaseGrantOp) and op.id == BACKUP_LEASE_ID:
            return True
        self._memory.check_growth(request.size)
        if request.is_internal:
            return not (pending_write_bytes or has_waiters)
        if pending_write_bytes:
            raise Overloaded("the pending writes may fill the remaining memory; retry shortly")
        return True
