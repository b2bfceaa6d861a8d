"""The table of all operations of the client protocol. `declarations.py` describes how an operation is declared.

New arguments come last and have defaults, so that older clients can omit them.
"""

from __future__ import annotations

from danube_raft.wire import (
    audit_operations,
    cluster_operations,
    key_operations,
    lease_operations,
    transactions,
    user_operations,
    watch_operations,
)
from danube_raft.wire.declarations import Declaration

OPERATIONS: dict[str, Declaration] = {
    member.declaration.name: member.declaration
    for module in (
        key_operations,
        transactions,
        lease_operations,
        watch_operations,
        audit_operations,
        user_operations,
        cluster_operations,
    )
    for name, member in vars(module).items()
    if name.endswith("Op") and hasattr(member, "declaration")
}
"""Every declared class whose name ends in `Op`, by operation name. Classes that end in `Step` exist only as steps."""

LONG_POLL_OPERATIONS = frozenset(
    (watch_operations.WatchPollOp.declaration.name, cluster_operations.LeadershipPollOp.declaration.name)
)
"""Long-poll operations, which wait until something changes."""
