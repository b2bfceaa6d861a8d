"""Results of commands: the same value on every replica.

The session of the client keeps the result. The node that received the request sends it to the client.

If a command is refused, its status is the code of the error, and its only field is the details of the error. The
message is not part of the result. Sessions keep results, and digests compare sessions. If results contained
messages, a node whose version words a refusal differently would count as diverged. `explain` makes the message when
a node replies to its client.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, TypeAlias

from danube_raft import errors
from danube_raft.kv import accounts, limits, users
from danube_raft.kv.record import Record
from danube_raft.wire import level_2
from danube_raft.wire.byte_key import ByteKey
from danube_raft.wire.limits import MAX_READ_BYTES, MAX_READ_RECORDS

Result: TypeAlias = tuple[int, int, tuple[Any, ...]]
"""(status, store revision after the command, result fields)

The only field of an error is its details. Fields are plain values, or tuples of them to any depth, such as a record."""

VALUE_BYTES = 40
"""Memory that each value in a nested field takes, besides the length of a string. With this number, a record counts for
as much as in the history (see `kv/record.py`)."""

TOO_MANY_KEYS = "too many keys below the lock"
NO_SUCH_KEY = "no such key"
NO_COUNTER = "no counter"
RESERVED_KEY = "reserved key"
ALARM = "alarm"
TOO_MANY_ALARMS = "too many alarms"
"""Details of refusals. They are part of the state, so their wording stays."""

TOO_MUCH_READ = (
    f"a transaction may visit {MAX_READ_RECORDS} records and return {MAX_READ_BYTES} bytes ({level_2.MAX_READ_RECORDS} and "
    f"{level_2.MAX_READ_BYTES} below feature level 3): read less, or read outside of the transaction"
)
EXPOSED_NODE = (
    "authentication cannot be enabled because other hosts can reach the client port or the peer port of a node without a credential. "
    "Run `danube-raft key new`, set cluster_key_file on all nodes, remove `insecure`, and restart them; or let these ports listen on loopback only"
)

_PROBLEMS = {
    TOO_MANY_KEYS: f"there are more than {limits.MAX_LOCK_KEYS} keys below the name of the lock: choose a name with nothing else "
    "below it",
    NO_SUCH_KEY: "a put keeps the value or the lease of a key that does not exist",
    NO_COUNTER: "there is a key with the name of this counter, which is none: choose another name for the counter, or delete the key",
    RESERVED_KEY: "the key is reserved: it is a counter, which only allocate_id writes, or below /danube-raft/, where the store has its own",
    TOO_MANY_ALARMS: f"{limits.MAX_ALARMS} alarms are active, which is the limit",
    accounts.NO_USER: "there is no such user",
    accounts.USER_EXISTS: "the user already exists",
    accounts.NO_ROLE: "there is no such role",
    accounts.ROLE_EXISTS: "the role already exists",
    accounts.ROLE_NOT_GRANTED: "the user does not have that role",
    accounts.NOT_PERMITTED: "the role has no permission for exactly that range",
    accounts.EMPTY_RANGE: "the range of a permission needs a key, and an end that is above it",
    accounts.NO_ROOT_USER: "enabling authentication needs the user root: add it first",
    accounts.NO_ROOT_ROLE: "enabling authentication needs the user root to have the role root: grant it first",
    accounts.ROOT_NEEDED: "the user root and its role root must exist while authentication is enabled",
    accounts.EXPOSED: EXPOSED_NODE,
    accounts.TOO_MANY: f"the limits are {limits.MAX_ACCOUNTS} users with a password or roles, {limits.MAX_ROLES} roles, "
    f"{limits.MAX_USER_ROLES} roles per user and {limits.MAX_PERMISSIONS} permissions per role",
    users.HOLDER_HAS_KEY: "this holder has a key already: remove that one first, or choose another name",
    users.KEY_IN_USE: "another holder has this key: make a new one for each",
    users.TOO_MANY_USERS: f"there are {limits.MAX_USERS} users, which is the limit",
    users.TOO_MANY_KEYS: f"the user has {limits.MAX_KEYS} keys, which is the limit",
}


def refusal(error: errors.DanubeRaftError, revision: int) -> Result:
    """The result of a command that was refused with `error`."""
    return error.code, revision, (error.details,)


def nested_bytes(fields: tuple[Any, ...]) -> int:
    """How much the tuples among the fields of a result add to the size of the state; 0: there are none."""
    return sum([_value_bytes(field) for field in fields if type(field) is tuple])


def without_records(result: Result) -> Result:
    """The result with nil in place of each record or other tuple."""
    status, revision, fields = result
    return status, revision, tuple([None if type(field) is tuple else field for field in fields])


def records_in(fields: tuple[Any, ...]) -> Iterator[Record]:
    """The records among the fields of a result, however deep. Of all tuples in results, only records begin with a string or bytes."""
    for field in fields:
        if type(field) is tuple and field:
            if isinstance(field[0], (str, bytes)):
                yield field
            else:
                yield from records_in(field)


def _value_bytes(value: Any) -> int:
    kind = type(value)
    if kind is tuple:
        return VALUE_BYTES + sum(map(_value_bytes, value))
    return VALUE_BYTES + len(value) if kind is str or kind is bytes or kind is ByteKey else VALUE_BYTES


_TEXTS = {
    errors.NoSpace.code: "the store is full: delete keys or compact the history",
    errors.RequestTooLarge.code: TOO_MUCH_READ,
    errors.PermissionDenied.code: (
        "the rights of the user have changed meanwhile and do not cover the write any more"
    ),
    errors.Timeout.code: "the place in the queue for the lock was deleted after this request was sent: send it again",
    errors.Unauthenticated.code: "the key was removed before the write was applied",
    errors.Uncertain.code: (
        "the write may have been applied, and this node cannot tell: "
        "send it again with the same client id and serial, and it happens only once"
    ),
}
"""By code: messages that do not depend on the details."""


def explain(code: int, details: Any) -> str:
    """The message for a client whose write was refused, or may have been applied."""
    match code, details:
        case errors.Compacted.code, revision:
            return f"the history is already compacted to revision {revision}"
        case errors.FutureRevision.code, revision:
            return f"the store is at revision {revision}"
        case errors.InvalidArgument.code, int(left):
            return f"the counter has {left} ids left"
        case errors.InvalidArgument.code, str(problem):
            return _PROBLEMS[problem]
        case errors.NoSpace.code, "alarm":
            return (
                "the write was rejected because the alarm NOSPACE is active; `etcdctl alarm disarm` clears it"
            )
        case errors.Rejected.code, "alarm":
            return (
                "the write was rejected because the alarm CORRUPT is active; `etcdctl alarm disarm` clears it"
            )
        case errors.LeaseExists.code, lease:
            return f"lease {lease} exists already"
        case errors.LeaseNotFound.code, lease:
            return f"lease {lease} has ended, or was never granted to this user"
        case errors.Overloaded.code, None:
            return (
                f"{limits.MAX_SESSIONS} clients have written within the last five minutes: "
                "let each program keep one store open instead of opening one for each write"
            )
        case errors.Overloaded.code, "share":
            return (
                f"clients with this key have {limits.MAX_KEY_SESSIONS} sessions, which is the limit; each ends ten minutes "
                "after its last write: let each program keep one store open instead of opening one for each write"
            )
        case errors.Overloaded.code, low_water:
            return (
                f"too many writes have begun since the one with serial {low_water}: finish older writes first"
            )
        case errors.StaleSerial.code, low_water:
            return f"the write may have been applied: its session has forgotten the results below serial {low_water}"
    # No client gets the last message: its node checks a command before it proposes it.
    return _TEXTS.get(code, "the command is not valid")
