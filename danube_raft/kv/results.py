"""Command results, which are identical on every replica, and the error messages for them.

The client's session caches the result, and the node that received the request sends it to the client.

For a rejected command, the status is the error code and the only field is the error's details. The details are
replicated state and must never be reworded, because sessions cache results and digests cover sessions. Messages are
excluded from results for the same reason: a node whose release words a message differently would count as diverged.
`error_message` builds the message when a node responds to its client.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, TypeAlias

from danube_raft import errors
from danube_raft.kv import accounts, limits, users
from danube_raft.kv.record import Record
from danube_raft.wire.byte_key import AnyKey, ByteKey, key_bytes
from danube_raft.wire.cluster_operations import RejectOp
from danube_raft.wire.codec import WireArray
from danube_raft.wire.key_operations import DeletePrefixOp
from danube_raft.wire.limits import (
    MAX_INTEGER,
    MAX_READ_BYTES,
    MAX_READ_RECORDS,
    MAX_TXN_OPERATIONS,
)
from danube_raft.wire.records import KEY
from danube_raft.wire.transactions import OVERSIZED_TXN_MESSAGE

Result: TypeAlias = tuple[int, int, WireArray]
"""(status, store revision after the command, result fields)

The only field of an error is its details. Fields are plain values, or tuples of them to any depth, such as a record."""
RESULT_STATUS_INDEX: Final = 0
RESULT_FIELDS_INDEX: Final = 2

VALUE_OVERHEAD_BYTES = 40
"""Memory charged for each value in a nested field, in addition to the length of a string. It is chosen so that a record
costs as much here as in the history (see `kv/record.py`)."""

TOO_MANY_LOCK_KEYS = "too many keys below the lock"
LOCK_KEY_COLLISION = "lock key collision"
NO_SUCH_KEY = "no such key"
KEY_IS_NOT_A_COUNTER = "no counter"
NO_USER_COPIES = "no user copies"
RESERVED_KEY = "reserved key"
ALARM_ACTIVE = "alarm"
TOO_MANY_ALARMS = "too many alarms"
LEASE_KEYS_DENIED = "lease keys"
BEHIND_HORIZON = "horizon"
LEASED_KEY = "leased key "
"""Rejection details. They are part of the replicated state and must never change."""
MAX_DETAILS_KEY_BYTES = 128
"""How much of the key follows LEASED_KEY. It is small, because the size of the state does not count details."""

READ_LIMIT_MESSAGE = (
    f"a transaction may visit at most {MAX_READ_RECORDS} records and return at most {MAX_READ_BYTES} bytes: "
    "read less, or read outside the transaction"
)
LEASE_DENIED_MESSAGE = (
    "the lease has a key that the user may not access: renewing a lease, revoking it and attaching a key need write "
    "permission on all of its keys, and listing its keys needs read permission"
)
EXPOSED_NODE_MESSAGE = (
    "authentication cannot be enabled because other hosts can reach the client port or the Raft port of a node "
    "without a credential. Run `danube-raft key new`, set cluster_key_file on all nodes, remove `insecure`, and "
    "restart them; or let these ports listen on loopback only"
)

_MESSAGES_BY_DETAILS = {
    BEHIND_HORIZON: (
        "this attempt was not applied, because its min_revision is too old to rule out a duplicate: unless an earlier "
        "attempt may have been applied, retry with the revision of this response; if your client takes revisions only "
        "from successful responses, read any key and then start a new write"
    ),
    TOO_MANY_LOCK_KEYS: f"the limit of {limits.MAX_KEYS_PER_LOCK} keys under the lock's name is reached: choose a "
    "name with no other keys under it",
    LOCK_KEY_COLLISION: "cannot join the lock's queue, because a waiter with another lease has the same key: retry "
    "with a new lease",
    NO_SUCH_KEY: "a put cannot keep the value or lease of a key that does not exist",
    KEY_IS_NOT_A_COUNTER: "an ordinary key already has this counter's name: choose another counter name, or "
    "delete the key",
    NO_USER_COPIES: "from feature level 10 on, user records are not copied to /users/: read them under "
    "/danube-raft/users/, or run `danube-raft user list`",
    RESERVED_KEY: "the key is reserved: only allocate_id may write a counter, and /danube-raft/ holds the store's "
    "internal records",
    TOO_MANY_ALARMS: f"the limit of {limits.MAX_ALARMS} active alarms is reached",
    accounts.NO_SUCH_USER: "there is no such user",
    accounts.USER_EXISTS: "the user already exists",
    accounts.NO_SUCH_ROLE: "there is no such role",
    accounts.ROLE_EXISTS: "the role already exists",
    accounts.ROLE_NOT_GRANTED: "the user does not have that role",
    accounts.PERMISSION_NOT_GRANTED: "the role has no permission for exactly that range",
    accounts.EMPTY_RANGE: "a permission's range requires a non-empty key, and a range end greater than the key",
    accounts.NO_ROOT_USER: "enabling authentication requires the user root: add it first",
    accounts.NO_ROOT_ROLE: "enabling authentication requires the user root to have the role root: grant it first",
    accounts.ROOT_REQUIRED: "the user root and its role root must exist while authentication is enabled",
    accounts.MEMBER_ALLOWS_ANONYMOUS_ACCESS: EXPOSED_NODE_MESSAGE,
    accounts.ACCOUNT_LIMIT_REACHED: f"the limits are {limits.MAX_ACCOUNTS} users with a password or roles, "
    f"{limits.MAX_ROLES} roles, {limits.MAX_USER_ROLES} roles per user and {limits.MAX_PERMISSIONS_PER_ROLE} "
    "permissions per role",
    users.OWNER_HAS_ACCESS_KEY: "this key owner already has an access key: remove it first, or choose another name",
    users.ACCESS_KEY_IN_USE: "this access key already belongs to another key owner: generate a separate key for each",
    users.TOO_MANY_USERS: f"the limit of {limits.MAX_USERS} users is reached",
    users.TOO_MANY_ACCESS_KEYS: f"the user has reached the limit of {limits.MAX_ACCESS_KEYS} access keys",
}


def rejection_result(error: errors.DanubeRaftError, revision: int) -> Result:
    """Return the result of a command that was rejected with `error`."""
    return error.code, revision, (error.details,)


def limit_error(rejection: RejectOp) -> errors.Rejected:
    """Return the error for a request that exceeds a node's limit. Its details are the limit."""
    error_type = errors.RequestTooLarge if rejection.is_size_limit else errors.TooManyOperations
    return error_type(error_message(error_type.code, rejection.limit), rejection.limit)


def leased_key_error(key: AnyKey) -> errors.Rejected:
    """Return the error for a write that would make a key permanent without saying so."""
    name = key_bytes(key)
    if len(name) > MAX_DETAILS_KEY_BYTES:
        name = name[:MAX_DETAILS_KEY_BYTES] + b"..."
    return errors.InvalidArgument(details=LEASED_KEY + name.decode(errors="backslashreplace"))


def tuple_fields_size_bytes(fields: WireArray, limit: int = MAX_INTEGER) -> int:
    """Return how much the tuples among a result's fields add to the size of the state, or 0 if there are none.

    Counting stops above `limit`, so a larger number is only a lower bound.
    """
    unvisited_tuples = [field for field in fields if type(field) is tuple]
    size = VALUE_OVERHEAD_BYTES * len(unvisited_tuples)
    while unvisited_tuples:
        values = unvisited_tuples.pop()
        size += VALUE_OVERHEAD_BYTES * len(values)
        if size > limit:
            break
        for value in values:
            value_type = type(value)
            if value_type is int:
                continue
            if value_type is tuple:
                unvisited_tuples.append(value)
            elif value_type is str or value_type is bytes or value_type is ByteKey:
                size += len(value)
    return size


def without_records(result: Result) -> Result:
    """The result with nil in place of each record or other tuple."""
    status, revision, fields = result
    return status, revision, tuple([None if type(field) is tuple else field for field in fields])


def iter_records(fields: WireArray) -> Iterator[Record]:
    """Yield the records in a result's fields, at any depth. No other tuple starts with a str or bytes."""
    for field in fields:
        if type(field) is tuple and field:
            if isinstance(field[KEY], (str, bytes)):
                yield field
            else:
                yield from iter_records(field)


_MESSAGES_BY_CODE = {
    errors.NoSpace.code: (
        "the store is full: delete keys and compact the history, revoke unused leases, or run `danube-raft quota set`"
    ),
    errors.RequestTooLarge.code: READ_LIMIT_MESSAGE,
    errors.PermissionDenied.code: ("the write was denied because the user's permissions changed before it was applied"),
    errors.Timeout.code: (
        "the waiter's key was removed from the lock's queue after this request was sent: retry the request"
    ),
    errors.Unauthenticated.code: "the credential was revoked before the write was applied",
    errors.Uncertain.code: (
        "this node cannot determine whether the write was applied: "
        "retry with the same client ID and serial, and it is applied exactly once"
    ),
}
"""Messages that do not depend on the details, by error code."""
_LIMIT_UNITS_BY_CODE = {
    errors.RequestTooLarge.code: "bytes (max_request_bytes)",
    errors.TooManyOperations.code: "conditions or steps in a list (max_txn_ops)",
}


def _describe_limit(code: int, limit: int, op_name: str) -> str:
    if code == errors.TooManyOperations.code and op_name == DeletePrefixOp.declaration.name:
        return (
            f"nothing was deleted, because the prefix has more than the {limit} keys that one revision may delete "
            "(delete_max_keys): to delete them in steps that readers can see, use atomic=False in Python, "
            "delete_prefix_in_steps in Rust, or --in-steps on the command line"
        )
    if code == errors.TooManyOperations.code and limit == MAX_TXN_OPERATIONS:
        return OVERSIZED_TXN_MESSAGE
    return f"the request is over a node's limit of {limit} {_LIMIT_UNITS_BY_CODE[code]}"


def _describe_problem(details: str) -> str:
    if details.startswith(LEASED_KEY):
        return (
            f"nothing was written, because the key {details.removeprefix(LEASED_KEY)} would lose its lease or TTL: "
            "name a lease or a TTL, or say whether to keep it, with keep_lease=True or False in Python and in a "
            "transaction, .keep_lease(true) or (false) in Rust, or --keep-lease or --no-keep-lease on the command line"
        )
    return _MESSAGES_BY_DETAILS[details]


def error_message(code: int, details: Any, op_name: str = "") -> str:
    """Return the client-facing message for a write that was rejected or whose outcome is unknown."""
    match code, details:
        case errors.Compacted.code, revision:
            return f"the history is already compacted to revision {revision}"
        case errors.FutureRevision.code, revision:
            return f"the store is at revision {revision}"
        case errors.RequestTooLarge.code | errors.TooManyOperations.code, int(limit):
            return _describe_limit(code, limit, op_name)
        case errors.InvalidArgument.code, int(remaining_ids):
            return f"the counter has {remaining_ids} IDs left"
        case errors.InvalidArgument.code | errors.LeaseNotFound.code | errors.Timeout.code, str(problem):
            return _describe_problem(problem)
        case errors.NoSpace.code | errors.Rejected.code, "alarm":
            alarm = "NOSPACE" if code == errors.NoSpace.code else "CORRUPT"
            return f"the write was rejected because the alarm {alarm} is active; `etcdctl alarm disarm` clears it"
        case errors.PermissionDenied.code, "lease keys":
            return LEASE_DENIED_MESSAGE
        case errors.LeaseExists.code, lease:
            return f"lease {lease} already exists"
        case errors.LeaseNotFound.code, lease:
            return f"lease {lease} has expired, was revoked, was never granted to this user, or is the TTL of one key"
        case errors.Overloaded.code, None:
            return (
                f"the session limit is reached because {limits.MAX_SESSIONS} clients have written in the last five "
                "minutes: reuse one open store per application instead of opening one for each write"
            )
        case errors.Overloaded.code, "share":
            return (
                f"clients with this access key have reached the limit of {limits.MAX_SESSIONS_PER_ACCESS_KEY} "
                "sessions, each of which expires ten minutes after its last write: reuse one open store per "
                "application instead of opening one for each write"
            )
        case errors.Overloaded.code, low_water:
            return f"too many writes have started since the write with serial {low_water}: complete older writes first"
        case errors.StaleSerial.code, low_water:
            return f"the write may have been applied: its session has discarded the results below serial {low_water}"
    # Clients never see the fallback message, because a node validates each command before proposing it.
    return _MESSAGES_BY_CODE.get(code, "the command is not valid")
