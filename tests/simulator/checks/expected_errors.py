"""Clients receive only errors that the injected faults make unavoidable.

All workload requests are valid and small, so no response may reject a request as invalid, and a node's fatal error
never reaches a client. The permitted errors are those in `ALLOWED_ERRORS`, and the special cases in
`ExpectedErrors.observe`. Among them:

- A lease, and with it a waiter in a lock's queue, may have expired. leases.py and locks.py check whether it had.
- A past revision, and thus the next page of a listing, may be compacted. prefixes.py checks whether it was.

`NotLeader` is not permitted. It is for clients that have no other endpoint, and the store's own client retries
elsewhere.
"""

from tests.simulator.checks.facts import (
    AlarmActivated,
    LowSpaceDetected,
    OperationCompleted,
    QuotaLowered,
    StartedReadOnly,
    Violation,
)
from tests.simulator.settings import (
    ACCESS_KEY_OWNER_COUNT,
    REVOKING_ADMIN_CLIENT_NUMBER,
)

ALLOWED_ERRORS = {"NoConnection", "Uncertain", "Timeout", "NoLeader", "Overloaded"}
AUTH_ERRORS = {"PermissionDenied", "Unauthenticated"}
"""Permitted for clients whose permissions are revoked."""
SPACE_CONSUMING_OPERATIONS = (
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
WRITE_OPERATIONS = (
    *SPACE_CONSUMING_OPERATIONS, "delete", "delete_prefix", "user_set", "user_key_remove", "lease_keep_alive",
    "lease_revoke",
)  # fmt: skip
"""Operations that a node rejects if it started on a full disk."""

LEASE_OPERATIONS = ("put", "lock", "lease_revoke", "txn")


def _omits_lease(operation):
    return operation.kind in ("put", "compare_and_swap") and len(operation.args) < 4


class ExpectedErrors:
    fact_types = (AlarmActivated, OperationCompleted, LowSpaceDetected, QuotaLowered, StartedReadOnly)

    def __init__(self, _view):
        self._ops_that_may_fail_with_no_space = set()

    def observe(self, fact):
        if isinstance(fact, AlarmActivated):
            self._ops_that_may_fail_with_no_space.update((*SPACE_CONSUMING_OPERATIONS, "user_set"))
            return
        if isinstance(fact, LowSpaceDetected | QuotaLowered):
            self._ops_that_may_fail_with_no_space.update(SPACE_CONSUMING_OPERATIONS)
            return
        if isinstance(fact, StartedReadOnly):
            self._ops_that_may_fail_with_no_space.update(WRITE_OPERATIONS)
            return
        operation = fact.operation
        error_name = operation.error.partition(":")[0]
        if error_name == "Compacted" and operation.requested_revision is not None:
            return
        if error_name == "NoSpace" and operation.kind in self._ops_that_may_fail_with_no_space:
            return
        if (
            error_name in AUTH_ERRORS
            and REVOKING_ADMIN_CLIENT_NUMBER < operation.client <= REVOKING_ADMIN_CLIENT_NUMBER + ACCESS_KEY_OWNER_COUNT
        ):
            return
        if error_name == "LeaseNotFound" and operation.kind in LEASE_OPERATIONS:
            return
        if error_name == "InvalidArgument" and operation.kind == "user_key_add":
            # The key's owner has already been given this key.
            return
        if error_name == "InvalidArgument" and operation.key.startswith("/ttl/") and _omits_lease(operation):
            return
        if error_name and error_name not in ALLOWED_ERRORS:
            raise Violation(f"a client received an unexpected error: {operation}")
