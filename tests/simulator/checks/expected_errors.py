"""Clients receive only errors that the injected faults make unavoidable.

All workload requests are valid and small, so no response may reject a request as invalid, and a node's fatal error
never reaches a client. The permitted errors are those in `ALLOWED`, and the special cases in `ExpectedErrors.take`.
Among them:

- A lease, and with it a waiter in a lock's queue, may have expired. leases.py and locks.py check whether it had.
- A past revision, and thus the next page of a listing, may be compacted. prefixes.py checks whether it was.

`NotLeader` is not permitted. It is for clients that have no other endpoint, and the store's own client retries
elsewhere.
"""

from tests.simulator.checks.facts import Alarmed, Ended, Filled, StartedReadOnly, Violation
from tests.simulator.settings import HOLDERS, HOLDING, PIONEERING, PIONEERS

ALLOWED = {"NoConnection", "Uncertain", "Timeout", "NoLeader", "Overloaded"}
OF_USERS = {"PermissionDenied", "Unauthenticated"}
"""Permitted for clients whose permissions are revoked."""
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
"""Operations that a node may reject when its disk is nearly full."""
WRITES = (
    *GROWING, "delete", "delete_prefix", "user_set", "user_key_remove", "lease_keep_alive", "lease_revoke",
)  # fmt: skip
"""Operations that a node rejects if it started on a full disk."""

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
            # The key's owner has already been given this key.
            return
        if kind == "ProtocolVersion" and is_pioneer:
            return
        if kind and kind not in ALLOWED:
            raise Violation(f"a client received an unexpected error: {operation}")
