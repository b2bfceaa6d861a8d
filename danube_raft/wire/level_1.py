"""Restrictions on writes while the cluster is at feature level 1.

At that level some nodes may still run release 0.1.0, which would apply a newer command as an invalid command. The node
that receives such a request therefore rejects it, and the rest of the package need not handle the case. This module can
be removed once upgrades from 0.1.0 are no longer supported.

The error is always ProtocolVersion, which describes only the responding node. A lagging node may reject a write that
other nodes have already applied, and the client must not mistake that rejection for the outcome of an earlier attempt.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from danube_raft.errors import ProtocolVersion
from danube_raft.wire.arguments import COUNTERS_PREFIX, USER_COPIES_PREFIX
from danube_raft.wire.byte_key import ByteKey
from danube_raft.wire.client import ARGS, OP, Request
from danube_raft.wire.limits import MAX_INTEGER
from danube_raft.wire.transactions import SHORT, Step

_KEY_WRITES = ("put", "put_with_ttl", "delete", "delete_prefix", "compare_and_swap")
_MAX_STEP_ARGUMENTS = {"put": 4, "delete": 2, "delete_prefix": 1, "allocate_id": 2, "get": 1, "range": 3}
"""The maximum number of arguments of each step."""


def check(request: Request) -> None:
    """Raise ProtocolVersion if a node of release 0.1.0 would not accept this write."""
    op, arguments = request[OP], request[ARGS:]
    if _has_level_2_value(arguments):
        raise _needs_level_2("a key that is not UTF-8, or a lease ID above 2^53,")
    if op in _KEY_WRITES:
        _check_not_reserved("a key", arguments[0])
    elif op == "lock":
        _check_not_reserved("a lock", arguments[0] + "/")
    elif op == "txn":
        _check_txn(*arguments)
    elif op in ("lease_grant", "lease_time_to_live") and arguments[1]:
        raise _needs_level_2(f"this argument of {op}")


def _needs_level_2(feature: str) -> ProtocolVersion:
    return ProtocolVersion(
        f"{feature} needs feature level 2, but the cluster stays at level 1 until all nodes run this version; "
        "`danube-raft node status -o simple` shows the level"
    )


def _has_level_2_value(value: Any) -> bool:
    if type(value) is tuple:
        return any(map(_has_level_2_value, value))
    return type(value) is ByteKey or (type(value) is int and value > MAX_INTEGER)


def _check_not_reserved(name: str, key: str) -> None:
    if key.startswith(COUNTERS_PREFIX):
        raise _needs_level_2(f"{name} below {COUNTERS_PREFIX}, which is reserved for counters,")
    if key.startswith(USER_COPIES_PREFIX):
        raise _needs_level_2(f"{name} below {USER_COPIES_PREFIX}, which is reserved for users,")


def _check_txn(conditions: Sequence[Step], *branches: Sequence[Step]) -> None:
    if any(len(condition) > SHORT for condition in conditions):
        raise _needs_level_2("a condition with a relation or a range end")
    for branch in branches:
        for name, *arguments in branch:
            if len(arguments) > _MAX_STEP_ARGUMENTS.get(name, 0):
                raise _needs_level_2(f"this form of the step {name}")
            if name in _KEY_WRITES:
                _check_not_reserved(f"a key of {name}", arguments[0])
        deleted = sorted([step[1] for step in branch if step[0] == "delete"])
        prefixes = sorted([step[1] for step in branch if step[0] == "delete_prefix"])
        if any(before == key for before, key in pairwise(deleted)) or any(
            key.startswith(tuple(prefixes)) for key in deleted
        ):
            raise _needs_level_2("a transaction that deletes the same key twice")
        if any(later.startswith(earlier) for earlier, later in pairwise(prefixes)):
            raise _needs_level_2("a transaction that deletes two overlapping prefixes")
