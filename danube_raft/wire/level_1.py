"""Restrictions on writes while the cluster is at feature level 1.

At that level some nodes may still run release 0.1.0, which would apply a newer command as an invalid command. The node
that receives such a request therefore rejects it, and the rest of the package need not handle the case. This module can
be removed once upgrades from 0.1.0 are no longer supported.

The error is always ProtocolVersion, which describes only the responding node. A lagging node may reject a write that
other nodes have already applied, and the client must not mistake that rejection for the outcome of an earlier attempt.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Any

from danube_raft.errors import ProtocolVersion
from danube_raft.wire.arguments import COUNTERS_PREFIX, LEGACY_USERS_PREFIX
from danube_raft.wire.byte_key import AnyKey, ByteKey, has_prefix
from danube_raft.wire.client import ARGS, OP, Request, parse_operation
from danube_raft.wire.declarations import Operation
from danube_raft.wire.key_operations import CompareAndSwapOp, DeleteOp, DeletePrefixOp, PutOp, PutWithTtlOp
from danube_raft.wire.lease_operations import LeaseGrantOp, LeaseTimeToLiveOp, LockOp
from danube_raft.wire.limits import MAX_INTEGER
from danube_raft.wire.transactions import SHORT_CONDITION_LENGTH, Branch, TxnOp, parse_step

_MAX_STEP_ARGUMENTS = {"put": 4, "delete": 2, "delete_prefix": 1, "allocate_id": 2, "get": 1, "range": 3}


def check(request: Request) -> None:
    """Raise ProtocolVersion if a node of release 0.1.0 would not accept this write."""
    if _needs_feature_level_2(request[ARGS:]):
        raise _level_2_required_error("a key that is not UTF-8, or a lease ID above 2^53,")
    op = parse_operation(request)
    _check_op_key_not_reserved("a key", op)
    if isinstance(op, LockOp):
        _check_not_reserved("a lock", op.name + "/")
    elif isinstance(op, TxnOp):
        if any(len(condition) > SHORT_CONDITION_LENGTH for condition in op.compare):
            raise _level_2_required_error("a condition with a relation or a range end")
        _check_txn_branch(op.then)
        _check_txn_branch(op.else_)
    elif (isinstance(op, LeaseGrantOp) and op.id) or (isinstance(op, LeaseTimeToLiveOp) and op.keys):
        raise _level_2_required_error(f"this argument of {request[OP]}")


def _level_2_required_error(feature: str) -> ProtocolVersion:
    return ProtocolVersion(
        f"{feature} needs feature level 2, but the cluster stays at level 1 until all nodes run this version; "
        "`danube-raft node status -o simple` shows the level"
    )


def _needs_feature_level_2(value: Any) -> bool:
    if type(value) is tuple:
        return any(map(_needs_feature_level_2, value))
    return type(value) is ByteKey or (type(value) is int and value > MAX_INTEGER)


def _check_op_key_not_reserved(key_description: str, op: Operation[Any]) -> None:
    if isinstance(op, PutOp | PutWithTtlOp | DeleteOp | CompareAndSwapOp):
        _check_not_reserved(key_description, op.key)
    elif isinstance(op, DeletePrefixOp):
        _check_not_reserved(key_description, op.prefix)


def _check_not_reserved(key_description: str, key: AnyKey) -> None:
    if has_prefix(key, COUNTERS_PREFIX):
        raise _level_2_required_error(f"{key_description} below {COUNTERS_PREFIX}, which is reserved for counters,")
    if has_prefix(key, LEGACY_USERS_PREFIX):
        raise _level_2_required_error(f"{key_description} below {LEGACY_USERS_PREFIX}, which is reserved for users,")


def _check_txn_branch(branch: Branch) -> None:
    steps = list(map(parse_step, branch))
    for (name, *step_arguments), step in zip(branch, steps, strict=True):
        if len(step_arguments) > _MAX_STEP_ARGUMENTS.get(name, 0):
            raise _level_2_required_error(f"this form of the step {name}")
        _check_op_key_not_reserved(f"a key of {name}", step)
    keys = sorted([step.key for step in steps if isinstance(step, DeleteOp)])
    deleted_prefixes = tuple(sorted([step.prefix for step in steps if isinstance(step, DeletePrefixOp)]))
    if len(set(keys)) < len(keys) or any(has_prefix(key, deleted_prefixes) for key in keys):
        raise _level_2_required_error("a transaction that deletes the same key twice")
    if any(has_prefix(next_prefix, prefix) for prefix, next_prefix in pairwise(deleted_prefixes)):
        raise _level_2_required_error("a transaction that deletes two overlapping prefixes")
