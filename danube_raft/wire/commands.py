"""Commands: the form in which writes are stored in log entries.

    payload   the commands of a batch, as one MessagePack array. From feature level 8 on, it also contains senders
    sender    the bytes "HOST USER" for the audit records. They apply to the commands up to the next sender
    command   [operation, session, serial, low water, arguments…]; without a serial, serial and low water are 0.
              Arguments added after feature level 1 are omitted if they have their default values.
              From feature level 10 on, so is an argument that is OMITTED
    session   the client ID, or 0. If the sender used a user's access key: [public key, client ID or 0]
    low water a serial. From feature level 7 on, if the request has `min_revision`: [serial or nil, seen revision].
              A request without `low_water` is exempt from the horizon (`kv/expired_sessions.py`), because the simple
              clients that omit it retry with the same bytes, and could never pass

A command without an access key is unrestricted, because it comes from an admin, from the node itself, or from a node
that runs without keys. Otherwise the access key determines whose permissions the replicas check, at the exact log
position where they apply the command. Because the access key is part of the session, no client can read or consume the
serials of another access key. A session outlives the removal of its access key and any change of its permissions, so a
write is still applied exactly once.

The node that receives a request validates it (`client.validator`) and converts it to a command. Replicas decode a whole
batch at once and validate the arguments again, because an exception during apply would stop every node, and would recur
at every restart. No node produces an invalid command. If one reaches the log anyway, it yields the same error on every
replica and changes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, TypeAlias

from danube_raft.errors import Rejected
from danube_raft.wire import client, codec, features
from danube_raft.wire.codec import WireArray
from danube_raft.wire.declarations import INTERNAL, OMITTED, WRITE, Operation
from danube_raft.wire.key_operations import CompareAndSwapOp, PutOp
from danube_raft.wire.limits import MAX_INTEGER
from danube_raft.wire.operations import OPERATIONS

SessionId: TypeAlias = int | tuple[str, int]
"""The identity of a session: a client ID, or the pair (user's public key, client ID)."""
SESSION_PUBLIC_KEY: Final = 0
SESSION_CLIENT_ID: Final = 1

LowWater: TypeAlias = int | tuple[int | None, int]
"""A low-water mark, or the pair (low-water mark, the revision that the client has seen)."""

Command: TypeAlias = tuple[str, SessionId, int, LowWater, *tuple[object, ...]]
"""A validated command. Its declaration's `parse` gives names to `command[ARGUMENTS:]`."""

BatchItem: TypeAlias = Command | bytes
"""A command, or the sender of the following commands."""

NAME: Final = 0
SESSION: Final = 1
SERIAL: Final = 2
LOW_WATER: Final = 3
ARGUMENTS: Final = 4
NO_SESSION: Final = 0
NO_SENDER: Final = b""
"""The sender of a node's own commands. Every batch starts with it."""
MAX_SENDER_BYTES: Final = 1_024
"""More than any address and user name. It keeps a block of audit records within the size of a snapshot item."""
PUBLIC_KEY_CHARS: Final = 40
"""Length of a Z85-encoded public key."""
ANONYMOUS: Final = "~"
"""Replaces the public key for an anonymous client of the etcd port.

Such a client is unrestricted unless authentication is enabled.
"""
EMPTY_BATCH: Final = codec.pack(())
"""The payload of a batch without commands."""

_WRITE_DECLARATIONS = {
    name: declaration for name, declaration in OPERATIONS.items() if declaration.kind in (WRITE, INTERNAL)
}
_WRITES_WITH_OMITTABLE_ARGUMENTS = {
    name: declaration for name, declaration in _WRITE_DECLARATIONS.items() if declaration.added_arguments
}
_PERMANENT_KEY_ARGUMENTS = {PutOp.declaration.name: 0, CompareAndSwapOp.declaration.name: None}
"""What replaces an OMITTED argument below `features.LEASE_PROTECTION`, because 0.11.0 may replay that log."""


def to_authenticated_command(
    request: client.Request, public_key: str, feature_level: int = features.MIN_FEATURE_LEVEL
) -> Command:
    """Convert a validated request that was sent with the user access key `public_key` to a command."""
    command = to_command(request, feature_level)
    client_id = request[client.CLIENT_ID] if command[SERIAL] else None
    return command[NAME], (public_key, client_id or NO_SESSION), *command[SERIAL:]


def to_command(request: client.Request, feature_level: int = features.MIN_FEATURE_LEVEL) -> Command:
    """Convert a validated request to a command. A missing low water means that all lower serials have completed."""
    name = request[client.OP]
    arguments = request[client.ARGS :]
    if name in _WRITES_WITH_OMITTABLE_ARGUMENTS:
        arguments = _WRITE_DECLARATIONS[name].omit_defaults(arguments)
    elif request[-1] is OMITTED:
        arguments = arguments[:-1]
        if feature_level < features.LEASE_PROTECTION:
            arguments += (_PERMANENT_KEY_ARGUMENTS[name],)

    client_id = request[client.CLIENT_ID]
    serial = request[client.SERIAL]
    low_water = request[client.LOW_WATER]
    if client_id is None or serial is None:
        return (name, NO_SESSION, 0, 0) + arguments  # noqa: RUF005 -- twice as fast as unpacking

    min_revision = request[client.MIN_REVISION]
    if min_revision is None:
        return (name, client_id, serial, serial if low_water is None else low_water) + arguments  # noqa: RUF005
    return (name, client_id, serial, (low_water, min_revision[client.MIN_REVISION_NUMBER])) + arguments  # noqa: RUF005


def find_seen_revision(command: Command) -> int | None:
    """Return the revision that the client of a command had seen, or None if the horizon does not apply to it."""
    low_water = command[LOW_WATER]
    return low_water[1] if isinstance(low_water, tuple) and low_water[0] is not None else None


def build_command(
    operation: Operation[Any],
    *,
    session: SessionId = NO_SESSION,
    serial: int = 0,
    low_water: LowWater = 0,
    min_count: int | None = None,
) -> Command:
    """Build a command that a node proposes without a request. See `Operation.to_wire` for `min_count`."""
    return operation.declaration.name, session, serial, low_water, *operation.to_wire(min_count)


def pack_sender(user: str, host: str) -> bytes:
    """Encode a sender. `host` contains no space."""
    return (f"{host} {user}" if user else host).encode()[:MAX_SENDER_BYTES]


def unpack_sender(sender: bytes) -> tuple[str, str]:
    """Return the user and the host of a sender. Each is empty if it is unknown."""
    host, _, user = sender.decode(errors="replace").partition(" ")
    return user, host


def pack_batch(items: Sequence[BatchItem]) -> bytes:
    """The payload of an entry."""
    return codec.pack(items)


def unpack_batch(payload: bytes) -> list[BatchItem | None]:
    """Decode an entry's items. None represents an invalid command, or a payload that cannot be decoded."""
    try:
        commands = codec.unpack(payload)
    except codec.Malformed:
        return [None]
    if type(commands) is not tuple:
        return [None]
    return list(map(_validate_item, commands))


def _validate_item(command: Any) -> BatchItem | None:
    """Return a sender, a command with its keys in the state machine's representation, or None if it is invalid."""
    if type(command) is not tuple or len(command) < ARGUMENTS:
        return command if type(command) is bytes and len(command) <= MAX_SENDER_BYTES else None
    name, session, serial, low_water = command[:ARGUMENTS]
    declaration = _WRITE_DECLARATIONS.get(name) if type(name) is str else None
    if declaration is None:
        return None

    omitted_argument_count = ARGUMENTS + declaration.max_arguments - len(command)
    if omitted_argument_count and not 0 < omitted_argument_count <= declaration.max_omitted_arguments:
        return None

    if type(low_water) is tuple and len(low_water) == 2:
        low_water, seen_revision = low_water
        if type(seen_revision) is not int:
            return None
        if low_water is None:
            low_water = serial

    if type(session) is type(serial) is type(low_water) is int:
        client_id = session
    elif _is_authenticated_session(session) and type(serial) is type(low_water) is int:
        client_id = session[SESSION_CLIENT_ID]
    else:
        return None
    if not (0 <= client_id <= MAX_INTEGER and 0 <= serial <= MAX_INTEGER and 0 <= low_water <= MAX_INTEGER):
        return None

    validated: WireArray = command
    checks = declaration.checks[:-omitted_argument_count] if omitted_argument_count else declaration.checks
    position = ARGUMENTS
    try:
        for argument_name, validator, default in checks:
            value = command[position]
            if value is not default:
                canonical_value = validator(argument_name, value)
                if canonical_value is not None:
                    validated = (*validated[:position], canonical_value, *validated[position + 1 :])
            position += 1
    except Rejected:
        return None
    return validated


def _is_authenticated_session(session: Any) -> bool:
    if type(session) is not tuple or tuple(map(type, session)) != (str, int):
        return False
    return len(session[SESSION_PUBLIC_KEY]) == PUBLIC_KEY_CHARS or session[SESSION_PUBLIC_KEY] == ANONYMOUS
