"""Classifies writes by whether they need more space, and limits the quota to what a feature level can store.

A full store rejects writes that need space at apply time, and a node whose disk is nearly full rejects them before
proposing. Both still accept writes that free space or keep leases alive. Otherwise no client could free space, and
clients would lose their locks while the store is full.
"""

from __future__ import annotations

from typing import Any

from danube_raft.kv.history import History
from danube_raft.kv.leases import Leases, LeaseState
from danube_raft.kv.locks import waiter_key
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.declarations import Operation
from danube_raft.wire.key_operations import PutWithTtlOp
from danube_raft.wire.lease_operations import LockOp
from danube_raft.wire.records import LEASE, VALUE
from danube_raft.wire.transactions import STEP_NAME, STEPS, TXN, Branch, TxnOp, parse_nested_txn
from danube_raft.wire.user_operations import UserCopiesOp


def needs_space(history: History, leases: Leases, op: Operation[Any]) -> bool:
    """Whether a write needs more space, according to this replica's state."""
    match op:
        case PutWithTtlOp():
            return find_lease_renewed_by_put(history, leases, op.key, op.value) is None
        case TxnOp():
            return txn_steps_consume_quota(op.then + op.else_)
        case UserCopiesOp():
            return op.enabled
        case LockOp():
            return waiter_key(op.name, op.lease) not in history.records
    return op.declaration.needs_space


def txn_steps_consume_quota(steps: Branch) -> bool:
    """Whether any of these transaction steps needs more space."""
    for step in steps:
        if step[STEP_NAME] == TXN:
            txn = parse_nested_txn(step)
            if txn_steps_consume_quota(txn.then + txn.else_):
                return True
        elif STEPS[step[STEP_NAME]].needs_space:
            return True
    return False


def find_lease_renewed_by_put(history: History, leases: Leases, key: AnyKey, value: bytes) -> LeaseState | None:
    """Return the private lease that a `put_with_ttl` merely renews because the value is unchanged, or None."""
    old_record = history.records.get(key)
    if old_record is None or old_record[VALUE] != value:
        return None
    lease = leases.get(old_record[LEASE])
    return lease if lease is not None and lease.private else None
