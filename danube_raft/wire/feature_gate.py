"""Rejects a write that uses a feature which the cluster's level does not include yet (`features.py`).

Until the level rises, some nodes may still run an older release, which would apply such a command as an invalid one.
An operation declares the feature that it needs. `_RULES` covers the features that add arguments or raise limits.

The error is always ProtocolVersion, which describes only the responding node. A lagging node may reject a write that
other nodes have already applied, and the client must not mistake that rejection for the outcome of an earlier attempt.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any, TypeAlias

from danube_raft.errors import ProtocolVersion
from danube_raft.wire import features, limits
from danube_raft.wire.arguments import COUNTERS_PREFIX, LEGACY_USERS_PREFIX, is_user_name
from danube_raft.wire.byte_key import AnyKey, ByteKey, has_prefix, key_size
from danube_raft.wire.client import LARGE_REQUEST_BELOW_LEVEL, Request, parse_operation
from danube_raft.wire.cluster_operations import QuotaSetOp
from danube_raft.wire.declarations import Operation
from danube_raft.wire.key_operations import CompactOp, CompareAndSwapOp, DeleteOp, PrefixDelete, PutOp, PutWithTtlOp
from danube_raft.wire.lease_operations import LeaseGrantOp, LeaseTimeToLiveOp, LockOp
from danube_raft.wire.transactions import (
    SHORT_CONDITION_LENGTH,
    DeleteRangeStep,
    RangeStep,
    TxnOp,
    count_branch_items,
    longest_list_length,
    parse_condition,
    parse_step,
)
from danube_raft.wire.user_operations import UserRemoveOp, UserSetOp

Rule: TypeAlias = Callable[[Operation[Any]], Iterator[str]]
"""Describes each use of one feature in an operation."""

_LEVEL_1_STEP_ARGUMENTS = {"put": 4, "delete": 2, "delete_prefix": 1, "allocate_id": 2, "get": 1, "range": 3}
_LEVEL_2_RANGE_STEP_ARGUMENTS = 13


def check_write(request: Request, feature_level: int, size_bytes: int = 0) -> None:
    """Raise ProtocolVersion if a cluster at `feature_level` must not receive this write of `size_bytes`."""
    op = parse_operation(request)
    if feature_level < features.LARGE_REQUESTS:
        use = next(_find_large_requests(op, size_bytes), None)
        if use:
            raise feature_level_error(use, features.LARGE_REQUESTS, LARGE_REQUEST_BELOW_LEVEL)

    if feature_level < op.declaration.feature_level:
        raise feature_level_error(f"the operation {op.declaration.name}", op.declaration.feature_level)

    for feature, find_uses in _RULES:
        if feature_level < feature:
            use = next(find_uses(op), None)
            if use:
                raise feature_level_error(use, feature)


def feature_level_error(use: str, feature: int, details: str | None = None) -> ProtocolVersion:
    """Build the error for a use of a feature that the cluster lacks."""
    return ProtocolVersion(
        f"{use} needs feature level {feature}, which the cluster reaches at the first digest after all nodes run this "
        "version; `danube-raft digest` runs one, and `danube-raft node status -o simple` shows the level",
        details,
    )


def _walk_values(values: tuple[Any, ...]) -> Iterator[Any]:
    for value in values:
        if type(value) is tuple:
            yield from _walk_values(value)
        else:
            yield value


def _walk_txns(op: Operation[Any], depth: int = 0) -> Iterator[tuple[TxnOp, int]]:
    """A transaction and its nested ones, each with its depth. Nothing for another operation."""
    if isinstance(op, TxnOp):
        yield op, depth
        for step in op.then + op.else_:
            yield from _walk_txns(parse_step(step), depth + 1)


def _find_byte_keys(op: Operation[Any]) -> Iterator[str]:
    return ("a key that is not UTF-8" for value in _walk_values(op) if type(value) is ByteKey)


def _find_etcd_leases(op: Operation[Any]) -> Iterator[str]:
    if any(type(value) is int and value > limits.MAX_INTEGER for value in _walk_values(op)):
        yield "a lease ID above 2^53"
    if (isinstance(op, LeaseGrantOp) and op.id) or (isinstance(op, LeaseTimeToLiveOp) and op.keys):
        yield f"this argument of {op.declaration.name}"


def _find_formerly_reserved_keys(op: Operation[Any]) -> Iterator[str]:
    key: AnyKey = ""
    if isinstance(op, PutOp | PutWithTtlOp | DeleteOp | CompareAndSwapOp):
        key = op.key
    elif isinstance(op, PrefixDelete):
        key = op.prefix
    elif isinstance(op, LockOp):
        key = op.name + "/"
    elif isinstance(op, TxnOp):
        for step in op.then + op.else_:
            yield from _find_formerly_reserved_keys(parse_step(step))

    for prefix, owners in ((COUNTERS_PREFIX, "counters"), (LEGACY_USERS_PREFIX, "users")):
        if has_prefix(key, prefix):
            yield f"a key below {prefix}, which is reserved for {owners},"


def _find_etcd_transactions(op: Operation[Any]) -> Iterator[str]:
    if not isinstance(op, TxnOp):
        return
    if any(len(condition) > SHORT_CONDITION_LENGTH for condition in op.compare):
        yield "a condition with a relation or a range end"

    for branch in (op.then, op.else_):
        for name, *arguments in branch:
            if len(arguments) > _LEVEL_1_STEP_ARGUMENTS.get(name, 0):
                yield f"this form of the step {name}"

        steps = list(map(parse_step, branch))
        keys = [step.key for step in steps if isinstance(step, DeleteOp)]
        prefixes = tuple(sorted([step.prefix for step in steps if isinstance(step, PrefixDelete)]))
        if len(set(keys)) < len(keys) or any(has_prefix(key, prefixes) for key in keys):
            yield "a transaction that deletes the same key twice"
        if any(has_prefix(next_prefix, prefix) for prefix, next_prefix in pairwise(prefixes)):
            yield "a transaction that deletes two overlapping prefixes"


def _find_account_names(op: Operation[Any]) -> Iterator[str]:
    if isinstance(op, UserRemoveOp) and not is_user_name(op.name):
        yield "this user name"


def _find_negative_lease_ids(op: Operation[Any]) -> Iterator[str]:
    if any(type(value) is int and value >= limits.FIRST_NEGATIVE_LEASE_ID for value in _walk_values(op)):
        yield "a lease ID of 2^63 or higher"


def _find_etcd_compaction(op: Operation[Any]) -> Iterator[str]:
    if isinstance(op, CompactOp) and op.strict:
        yield "a strict compaction"
    for txn, _ in _walk_txns(op):
        # Release 0.2.0 rejects `watchable` even if it is false.
        if any(len(step) - 1 > _LEVEL_2_RANGE_STEP_ARGUMENTS for step in txn.then + txn.else_):
            yield "the argument watchable in a transaction"


def _find_large_transactions(op: Operation[Any]) -> Iterator[str]:
    if (
        isinstance(op, TxnOp)
        and max(map(count_branch_items, (op.then, op.else_))) > limits.LEVEL_2_MAX_NESTED_TXN_STEPS
    ):
        yield f"a branch with more than {limits.LEVEL_2_MAX_NESTED_TXN_STEPS} nested items"

    for txn, depth in _walk_txns(op):
        if depth > limits.LEVEL_2_MAX_TXN_DEPTH:
            yield f"nesting transactions more than {limits.LEVEL_2_MAX_TXN_DEPTH} deep"

        bounds: list[AnyKey | None] = []
        for condition in map(parse_condition, txn.compare):
            bounds += condition.key, condition.end
        for step in map(parse_step, txn.then + txn.else_):
            if isinstance(step, DeleteRangeStep | RangeStep):
                bounds += step.start, step.end
        if any(bound is not None and key_size(bound) > limits.MAX_KEY_BYTES for bound in bounds):
            yield f"a range bound of more than {limits.MAX_KEY_BYTES} bytes"


def _find_large_quota(op: Operation[Any]) -> Iterator[str]:
    if isinstance(op, QuotaSetOp) and op.quota_bytes > limits.LEVEL_4_MAX_QUOTA_BYTES:
        yield f"a quota above {limits.LEVEL_4_MAX_QUOTA_BYTES >> 30} GiB"


def _find_snapshot_permission(op: Operation[Any]) -> Iterator[str]:
    if isinstance(op, UserSetOp) and op.snapshot:
        yield "the snapshot permission"


def _find_large_requests(op: Operation[Any], size_bytes: int) -> Iterator[str]:
    if size_bytes > limits.DEFAULT_MAX_REQUEST_BYTES:
        yield f"a request of more than {limits.DEFAULT_MAX_REQUEST_BYTES} bytes"
    if isinstance(op, TxnOp):
        if longest_list_length(op) > limits.DEFAULT_MAX_TXN_STEPS:
            yield f"a transaction with more than {limits.DEFAULT_MAX_TXN_STEPS} conditions or operations"
        if max(map(count_branch_items, (op.then, op.else_))) > limits.LEVEL_4_MAX_NESTED_TXN_STEPS:
            yield f"a branch with more than {limits.LEVEL_4_MAX_NESTED_TXN_STEPS} nested items"


_RULES: tuple[tuple[int, Rule], ...] = (
    (features.BYTE_KEYS, _find_byte_keys),
    (features.ETCD_LEASES, _find_etcd_leases),
    (features.ETCD_TRANSACTIONS, _find_etcd_transactions),
    (features.RESERVED_KEYS, _find_formerly_reserved_keys),
    (features.ACCOUNTS, _find_account_names),
    (features.NEGATIVE_LEASE_IDS, _find_negative_lease_ids),
    (features.ETCD_COMPACTION, _find_etcd_compaction),
    (features.LARGE_TRANSACTIONS, _find_large_transactions),
    (features.SNAPSHOT_PERMISSION, _find_snapshot_permission),
    (features.ETCD_QUOTA, _find_large_quota),
)
