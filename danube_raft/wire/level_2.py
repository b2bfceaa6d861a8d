"""What writes may contain while the cluster's feature level is below 3.

Some nodes may still run release 0.2.0 then, and they would apply a newer command as an invalid one. So the node that
receives such a request rejects it. The error is ProtocolVersion for the reason given in `level_1.py`.
"""

from __future__ import annotations

from typing import Any

from danube_raft.errors import ProtocolVersion
from danube_raft.wire import transactions
from danube_raft.wire.arguments import is_user_name
from danube_raft.wire.byte_key import key_size
from danube_raft.wire.client import ARGS, OP, Request
from danube_raft.wire.limits import FIRST_NEGATIVE_LEASE, MAX_KEY_BYTES, MAX_STEPS
from danube_raft.wire.transactions import TXN, Step

MAX_NESTED = 10
MAX_READ_RECORDS = 1_000
MAX_READ_BYTES = 1 << 20
"""The limits of the same names in `limits.py`, below feature level 3."""
OPERATIONS = frozenset((
    "alarm", "user_create", "user_password", "user_grant_role", "user_revoke_role", "role_add", "role_remove", "role_grant", "role_revoke",
    "auth_enable", "auth_disable",
))  # fmt: skip
"""The writes that feature level 3 adds."""
_RANGE_ARGUMENTS = 13


def check(request: Request) -> None:
    """Raise ProtocolVersion if a node of release 0.2.0 would not accept this write."""
    op, arguments = request[OP], request[ARGS:]
    if op in OPERATIONS:
        raise _needs_level_3(f"the operation {op}")
    if op == "compact" and arguments[1]:
        raise _needs_level_3("a strict compaction")
    if op == "user_remove" and not is_user_name(arguments[0]):
        raise _needs_level_3("this user name")
    if _has_large_lease(arguments):
        raise _needs_level_3("a lease ID of 2^63 or higher")
    if op == TXN:
        if max(map(transactions.count_items, arguments[1:])) > MAX_STEPS:
            raise _needs_level_3(f"a branch with more than {MAX_STEPS} nested items")
        _check_txn(0, *arguments)


def _needs_level_3(feature: str) -> ProtocolVersion:
    return ProtocolVersion(
        f"{feature} needs feature level 3, which the cluster reaches after all nodes run this version; `danube-raft node status -o simple` shows the level"
    )


def _has_large_lease(value: Any) -> bool:
    if type(value) is tuple:
        return any(map(_has_large_lease, value))
    return type(value) is int and value >= FIRST_NEGATIVE_LEASE


def _check_txn(depth: int, conditions: tuple[Step, ...], *branches: tuple[Step, ...]) -> None:
    if depth > MAX_NESTED:
        raise _needs_level_3(f"nesting transactions more than {MAX_NESTED} deep")
    for condition in conditions:
        _check_bounds(*transactions.full_condition(condition)[2:4])
    for name, *arguments in (step for branch in branches for step in branch):
        if name == TXN:
            _check_txn(depth + 1, *arguments)
        elif name == "delete_range":
            _check_bounds(*arguments[:2])
        elif name == "range":
            _check_bounds(*arguments[3:5])
            if len(arguments) > _RANGE_ARGUMENTS:
                raise _needs_level_3("the argument watchable in a transaction")


def _check_bounds(*bounds: Any) -> None:
    if any(bound is not None and key_size(bound) > MAX_KEY_BYTES for bound in bounds):
        raise _needs_level_3(f"a range bound of more than {MAX_KEY_BYTES} bytes")
