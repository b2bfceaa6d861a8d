"""Commands: what log entries hold of the writes.

    payload   the commands of a batch, as one MessagePack array
    command   [operation, session, serial, low water, arguments…]; without a serial, the last two are 0. Arguments that feature level 1
              does not have are left out if they have their defaults
    session   the client id, or 0. If the sender has a key of a user: [public key, client id or 0]

A command that names no key may do everything: it is of an admin, of the node itself, or of a node without keys. The key shows the
replicas whose rights count, at the very place of the log where they apply the command. And since it is part of the session, nobody
can read or use up the serials of another key. A session outlives the rights and the presence of its key, so that a write happens
once whatever becomes of these meanwhile.

The node that takes a request checks it (`client.check`), and makes of it the command that replicas need. They decode a
whole batch at once, and check the arguments again: an exception in apply would stop every node, and again at each start. No
node makes a command that fails. If one is in the log all the same, it is the same error on every replica, and changes
nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from danube_raft.errors import Rejected
from danube_raft.wire import client, codec
from danube_raft.wire.declarations import INTERNAL, WRITE, Operation
from danube_raft.wire.limits import MAX_INTEGER
from danube_raft.wire.operations import OPERATIONS

Command = tuple[Any, ...]

NAME: Final = 0
SESSION: Final = 1
SERIAL: Final = 2
LOW_WATER: Final = 3
ARGUMENTS: Final = 4
NO_SESSION: Final = 0
PUBLIC_KEY_CHARS: Final = 40
"""Of a key in Z85."""
ANONYMOUS: Final = "~"
"""In place of a public key, from feature level 3 on: a client of the etcd port, which may do everything unless authentication is enabled."""

_WRITES = {name: each for name, each in OPERATIONS.items() if each.kind in (WRITE, INTERNAL)}
_EXTENDED = {name: each for name, each in _WRITES.items() if each.added}


def command_of_key(request: client.Request, key: str) -> Command:
    """The command of a checked request that was sent with this key of a user."""
    op, session, *rest = command_of(request)
    return op, (key, session), *rest


def command_of(request: client.Request) -> Command:
    """The command of a checked request. Without a low water, its client has the answers to all serials below this one."""
    session, serial, low_water = request[client.CLIENT_ID : client.ARGS]
    op, arguments = request[client.OP], request[client.ARGS :]
    if op in _EXTENDED:
        arguments = _shortened(_EXTENDED[op], arguments)
    if session is None:
        return op, NO_SESSION, 0, 0, *arguments
    return op, session, serial, serial if low_water is None else low_water, *arguments


def _shortened(operation: Operation, arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    least = len(operation.arguments) - operation.added
    while len(arguments) > least and arguments[-1] == operation.defaults[len(arguments) - 1]:
        arguments = arguments[:-1]
    return arguments


def pack_batch(commands: Sequence[Command]) -> bytes:
    """The payload of an entry."""
    return codec.pack(commands)


def unpack_batch(payload: bytes) -> list[Command | None]:
    """The commands of an entry; None stands for one that no node has made, and for a payload that cannot be decoded."""
    try:
        commands = codec.unpack(payload)
    except codec.Malformed:
        return [None]
    if type(commands) is not tuple:
        return [None]
    return list(map(_checked, commands))


def _checked(command: Any) -> Command | None:
    """The command with its keys as the state machine has them; None if no node has made it."""
    if type(command) is not tuple or len(command) < ARGUMENTS:
        return None
    name, session, serial, low_water = command[:ARGUMENTS]
    operation = _WRITES.get(name) if type(name) is str else None
    if operation is None:
        return None
    missing = ARGUMENTS + len(operation.checks) - len(command)
    if missing and not 0 < missing <= operation.added:
        return None
    if not type(session) is type(serial) is type(low_water) is int:
        if not (_is_of_key(session) and type(serial) is type(low_water) is int):
            return None
        session = session[1]
    if not (0 <= session <= MAX_INTEGER and 0 <= serial <= MAX_INTEGER and 0 <= low_water <= MAX_INTEGER):
        return None
    checked: Command = command
    checks = operation.checks[:-missing] if missing else operation.checks
    try:
        for place, (argument, check, default) in enumerate(checks, ARGUMENTS):
            if command[place] is not default:
                made = check(argument, command[place])
                if made is not None:
                    checked = (*checked[:place], made, *checked[place + 1 :])
    except Rejected:
        return None
    return checked


def _is_of_key(session: Any) -> bool:
    if type(session) is not tuple or tuple(map(type, session)) != (str, int):
        return False
    return len(session[0]) == PUBLIC_KEY_CHARS or session[0] == ANONYMOUS
