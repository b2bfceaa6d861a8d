"""Classifies writes by whether they need more space.

A full store rejects such writes at apply time, and a node whose disk is nearly full rejects them before proposing. Both
still accept writes that free space or keep leases alive. Otherwise no client could free space, and clients would lose
their locks while the store is full.
"""

from __future__ import annotations

from danube_raft.kv.accounts import Accounts
from danube_raft.kv.history import History
from danube_raft.kv.leases import Leases, LeaseState
from danube_raft.kv.locks import waiter_key
from danube_raft.kv.record import LEASE, VALUE
from danube_raft.wire.commands import ARGUMENTS, NAME, Command
from danube_raft.wire.transactions import TXN, Step

_QUOTA_EXEMPT_OPERATIONS = (
    "delete", "delete_prefix", "compact", "alarm", "digest", "user_set", "user_remove", "user_key_remove",
    "lease_keep_alive", "lease_revoke", "lease_time_to_live", "lease_list", *Accounts.COMMANDS,
)  # fmt: skip
"""Operations that are accepted when space is short. A new operation needs space unless it is listed here."""
_GROWING_STEPS = ("put", "allocate_id")


def needs_space(history: History, leases: Leases, command: Command) -> bool:
    """Whether the command needs more space, according to this replica's state."""
    op = command[NAME]
    if op == "put_with_ttl":
        key, value = command[ARGUMENTS : ARGUMENTS + 2]
        return find_renewed_lease(history, leases, key, value) is None
    if op == "txn":
        return steps_need_space(command[ARGUMENTS + 1] + command[ARGUMENTS + 2])
    if op == "user_copies":
        return bool(command[ARGUMENTS])
    if op == "lock":
        return waiter_key(*command[ARGUMENTS : ARGUMENTS + 2]) not in history.records
    return op not in _QUOTA_EXEMPT_OPERATIONS


def steps_need_space(steps: tuple[Step, ...]) -> bool:
    """Whether any of these transaction steps needs more space."""
    return any(step[0] in _GROWING_STEPS or (step[0] == TXN and any(map(steps_need_space, step[2:]))) for step in steps)


def find_renewed_lease(history: History, leases: Leases, key: str, value: bytes) -> LeaseState | None:
    """Return the private lease that a `put_with_ttl` merely renews because the value is unchanged, or None."""
    old = history.records.get(key)
    lease = None if old is None or old[VALUE] != value else leases.get(old[LEASE])
    return lease if lease is not None and lease.private else None
