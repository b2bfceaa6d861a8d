"""Restrictions on writes while the cluster's feature level is below 3.

Below that level some nodes may still run release 0.2.0, which would treat a newer command as invalid. The node that
receives such a request therefore rejects it. The error is ProtocolVersion for the reason given in `level_1.py`.
"""

from __future__ import annotations

from typing import Any

from danube_raft.errors import ProtocolVersion
from danube_raft.wire.arguments import is_user_name
from danube_raft.wire.byte_key import AnyKey, key_size
from danube_raft.wire.client import ARGS, OP, Request, parse_operation
from danube_raft.wire.feature_levels import feature_level_error
from danube_raft.wire.key_operations import CompactOp
from danube_raft.wire.limits import FIRST_NEGATIVE_LEASE_ID, MAX_KEY_BYTES, MAX_TXN_STEPS
from danube_raft.wire.transactions import (
    DeleteRangeStep,
    RangeStep,
    TxnOp,
    count_branch_items,
    parse_condition,
    parse_step,
)
from danube_raft.wire.user_operations import UserRemoveOp

MAX_TXN_DEPTH = 10
MAX_READ_RECORDS = 1_000
MAX_READ_BYTES = 1 << 20
"""The limits of the same names in `limits.py`, below feature level 3."""
_MAX_RANGE_STEP_ARGUMENTS = 13


def check(request: Request) -> None:
    """Raise ProtocolVersion if a node of release 0.2.0 would not accept this write."""
    op = parse_operation(request)
    if op.declaration.feature_level == 3:
        raise _level_3_required_error(f"the operation {request[OP]}")
    if isinstance(op, CompactOp) and op.strict:
        raise _level_3_required_error("a strict compaction")
    if isinstance(op, UserRemoveOp) and not is_user_name(op.name):
        raise _level_3_required_error("this user name")
    if _has_large_lease_id(request[ARGS:]):
        raise _level_3_required_error("a lease ID of 2^63 or higher")
    if isinstance(op, TxnOp):
        if max(count_branch_items(op.then), count_branch_items(op.else_)) > MAX_TXN_STEPS:
            raise _level_3_required_error(f"a branch with more than {MAX_TXN_STEPS} nested items")
        _check_txn(op, 0)


def _level_3_required_error(feature: str) -> ProtocolVersion:
    return feature_level_error(feature, 3)


def _has_large_lease_id(value: Any) -> bool:
    if type(value) is tuple:
        return any(map(_has_large_lease_id, value))
    return type(value) is int and value >= FIRST_NEGATIVE_LEASE_ID


def _check_txn(txn: TxnOp, nesting_depth: int) -> None:
    if nesting_depth > MAX_TXN_DEPTH:
        raise _level_3_required_error(f"nesting transactions more than {MAX_TXN_DEPTH} deep")
    for condition in map(parse_condition, txn.compare):
        _check_range_bound_sizes(condition.key, condition.end)
    for wire_step in txn.then + txn.else_:
        step = parse_step(wire_step)
        if isinstance(step, TxnOp):
            _check_txn(step, nesting_depth + 1)
        elif isinstance(step, DeleteRangeStep | RangeStep):
            _check_range_bound_sizes(step.start, step.end)
            # Release 0.2.0 rejects `watchable` even if it is false.
            if len(wire_step) - 1 > _MAX_RANGE_STEP_ARGUMENTS:
                raise _level_3_required_error("the argument watchable in a transaction")


def _check_range_bound_sizes(*bounds: AnyKey | None) -> None:
    if any(bound is not None and key_size(bound) > MAX_KEY_BYTES for bound in bounds):
        raise _level_3_required_error(f"a range bound of more than {MAX_KEY_BYTES} bytes")
