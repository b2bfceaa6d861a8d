"""Clients see only errors that they must see: what faults make unavoidable, and nothing that blames the request or the node.

All requests of the workload are right and small, so no answer may call them wrong; a node that must not go on says so to
nobody. A lease may have ended, and a place in a queue as well (whether it has, see leases.py and locks.py). The past, and so the next page of a listing, may be compacted (whether it is, see prefixes.py). `NotLeader` is for clients that know no other node: the store's own client asks on.
"""

from tests.simulator.checks.facts import Alarmed, Ended, Filled, StartedReadOnly, Violation
from tests.simulator.settings import HOLDERS, HOLDING, PIONEERING, PIONEERS

ALLOWED = {"NoConnection", "Uncertain", "Timeout", "NoLeader", "Overloaded"}
OF_USERS = {"PermissionDenied", "Unauthenticated"}
"""For those whose rights end."""
GROWING = (
    "put",
    "put_with_ttl",
    "compare_and_swap",
    "allocate_id",
    "user_key_add",
    "txn",
    "lease_grant",
    "lock",
)
"""What a nearly full disk lets nodes refuse."""
WRITES = (
    *GROWING, "delete", "delete_prefix", "user_set", "user_key_remove", "lease_keep_alive", "lease_revoke",
)  # fmt: skip
"""What a node refuses that has started on a full one."""

OF_LEASES = ("put", "lock", "lease_revoke", "txn")


class ExpectedErrors:
    wants = (Alarmed, Ended, Filled, StartedReadOnly)

    def __init__(self, _view):
        self._refusable = set()

    def take(self, fact):
        if isinstance(fact, Alarmed):
            self._refusable.update((*GROWING, "user_set"))
            return
        if isinstance(fact, Filled):
            self._refusable.update(GROWING)
            return
        if isinstance(fact, StartedReadOnly):
            self._refusable.update(WRITES)
            return
        operation = fact.operation
        kind = operation.error.partition(":")[0]
        is_pioneer = PIONEERING <= operation.client < PIONEERING + PIONEERS
        if kind == "Compacted" and operation.past is not None:
            return
        if kind == "NoSpace" and operation.kind in self._refusable:
            return
        if kind in OF_USERS and HOLDING < operation.client <= HOLDING + HOLDERS:
            return
        if kind == "LeaseNotFound" and operation.kind in OF_LEASES:
            return
        if kind == "InvalidArgument" and operation.kind == "user_key_add":
            # Its holder has been given it before.
            return
        if kind == "ProtocolVersion" and is_pioneer:
            return
        if kind and kind not in ALLOWED:
            raise Violation(f"a client is told what it need not see: {operation}")
