"""The protocol between a client and a node.

A client message is a single frame, the body. A REQ client precedes it with an empty frame, and receives an empty frame
before the response. A body holds one or more concatenated requests, or one or more replies. A REQ client sends one
message at a time. A DEALER client may send many requests in one body, and receives each reply when it is ready, in any
order.

    request  [version, op, request id, timeout_ms, consistency, min_revision, client id, serial, low_water, args…]
    reply    [version, request id, status, cluster id, node id, term, revision, result…]

In a request, every field except version, op and request id may be nil, and trailing arguments may be omitted. A nonzero
status is an error code (see `danube_raft.errors`), in which case the result is [message, details].

    consistency    nil or "linearizable" | "session" | "stale"
    min_revision   nil | [cluster id, revision]: the latest that the client has seen; other clusters reject the request
    key            a string, or bytes if it is not valid UTF-8

`operations.py` lists the operations, and `records.py` defines records and events. The node that receives a request and
the replicas that apply it validate its arguments identically.

Requests and replies are plain tuples. Index their headers with the constants of this module, as in
`reply[REPLY_REVISION]`. `parse_operation` names the arguments of a request, and `Operation.read_result` the result of a
reply.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from danube_raft.errors import InvalidArgument, ProtocolVersion, TooManyOperations
from danube_raft.wire import arguments, codec
from danube_raft.wire.codec import WireArray, as_named_tuple, new_tuple
from danube_raft.wire.declarations import WRITE, Operation
from danube_raft.wire.limits import MAX_INTEGER, MAX_TXN_OPERATIONS
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.records import WireEvent
from danube_raft.wire.transactions import OVERSIZED_TXN_MESSAGE, TXN_OPERATION_NAMES, is_oversized_txn

VERSION = 1

Request: TypeAlias = tuple[
    int,
    str,
    int,
    int | None,
    str | None,
    tuple[int, int] | None,
    int | None,
    int | None,
    int | None,
    *tuple[object, ...],
]
"""A validated request. It has all fields and arguments, with defaults for those that the sender left out."""

OP: Final = 1
REQUEST_ID: Final = 2
TIMEOUT_MS: Final = 3
CONSISTENCY: Final = 4
MIN_REVISION: Final = 5
CLIENT_ID: Final = 6
SERIAL: Final = 7
LOW_WATER: Final = 8
ARGS: Final = 9

MIN_REVISION_CLUSTER_ID: Final = 0
MIN_REVISION_NUMBER: Final = 1
"""The indexes within `request[MIN_REVISION]`."""

WireReply: TypeAlias = tuple[int, int, int, int, int, int, int, *tuple[object, ...]]
"""A reply. `reply[REPLY_RESULT:]` is its result, which is an `ErrorResult` unless the status is STATUS_OK."""

REPLY_REQUEST_ID: Final = 1
REPLY_STATUS: Final = 2
REPLY_CLUSTER_ID: Final = 3
REPLY_NODE_ID: Final = 4
REPLY_TERM: Final = 5
REPLY_REVISION: Final = 6
REPLY_RESULT: Final = 7

_REPLY_TYPES = (int,) * REPLY_RESULT

STATUS_OK = 0
UNCONFIRMED_FEATURE_LEVEL = "unconfirmed level"
"""The details of the `Timeout` with which a node rejects `auth_enable` until all members have confirmed the level."""
LOST_FILE = "lost file"
"""The details of the `NoSpace` with which a node rejects writes after a file of its store was removed."""

Consistency: TypeAlias = Literal["linearizable", "session", "stale"]
"""The consistency level of a read."""
SESSION: Final = "session"
LINEARIZABLE: Final = "linearizable"
STALE: Final = "stale"
STALE_READ_HINT = 'Without a quorum, the consistency level "stale" still works, but may miss acknowledged writes'
"""The last sentence of the error of a read that has lacked a leader."""

PUT_EVENT: Final = 0
DELETE_EVENT: Final = 1

FRAME_EVENTS: Final = 0
FRAME_PROGRESS: Final = 1
"""The kinds of frames on a watch's stream."""


class ErrorResult(NamedTuple):
    """The result of a reply whose status is an error code."""

    message: str = ""
    details: Any = None


class EventsFrame(NamedTuple):
    """Events, and the revision of the last one. With `has_more`, more events of that revision follow."""

    kind: int
    events: Sequence[WireEvent]
    revision: int
    has_more: bool


class ProgressFrame(NamedTuple):
    """A progress mark: all events up to `revision` were delivered."""

    kind: int
    revision: int
    compaction_revision: int = 0
    """Sent only to the node's etcd port."""


def read_error(reply: WireReply) -> ErrorResult:
    """Give names to the result fields of a reply whose status is an error code."""
    return as_named_tuple(ErrorResult, reply[REPLY_RESULT:])


def read_watch_frame(values: WireArray) -> EventsFrame | ProgressFrame:
    """Give names to the result fields of a successful reply on a watch's stream."""
    return as_named_tuple(EventsFrame, values) if values[0] == FRAME_EVENTS else as_named_tuple(ProgressFrame, values)


def check(request: Any, is_internal: bool = False) -> Request:
    """Validate a request and fill in its defaults.

    The result depends only on the request, so every node reaches the same decision. Raises ProtocolVersion,
    InvalidArgument, KeyEmpty or RequestTooLarge.

    On the internal port, a client ID needs no serial. The etcd process names its client's connection with it.
    """
    field_count = len(request) if type(request) is tuple else 0
    if field_count < 3:
        raise InvalidArgument("a request must be an array that starts with version, op and request ID")
    # An error names the type of a wrong value, not the value: the repr of a deeply nested one raises RecursionError.
    if type(request[0]) is not int or request[0] != VERSION:
        raise ProtocolVersion(
            f"unsupported protocol version: this node supports only version {VERSION}"
            f"{arguments.explain_float(request[0])}"
        )

    op = request[OP]
    declaration = OPERATIONS.get(op) if type(op) is str else None
    if declaration is None:
        quoted_op = ascii(op[:60]) if type(op) is str else "that is not a string"
        raise ProtocolVersion(f"unknown operation {quoted_op}")

    if field_count < ARGS:
        request += (None,) * (ARGS - field_count)
        field_count = ARGS
    _check_header(request, is_internal)
    if declaration.is_repeatable and request[SERIAL] is not None:
        # Drop the serial: deduplication could return another write's result, and would store a result needlessly.
        request = (*request[:CLIENT_ID], None, None, None, *request[ARGS:])

    max_arguments = declaration.max_arguments
    argument_count = field_count - ARGS
    if argument_count != max_arguments:
        if not declaration.min_arguments <= argument_count <= max_arguments:
            raise InvalidArgument(
                f"{op} takes {declaration.min_arguments} to {max_arguments} arguments, got {argument_count}"
            )
        request += declaration.defaults[argument_count:]

    position = ARGS
    for name, validate, default in declaration.checks:
        if request[position] is not default:
            canonical_value = validate(name, request[position])
            if canonical_value is not None:
                request = (*request[:position], canonical_value, *request[position + 1 :])
        position += 1
    validated_request: Request = request
    return validated_request


def _check_header(request: WireArray, is_internal: bool) -> None:
    _, _, request_id, timeout_ms, consistency, min_revision, client_id, serial, low_water = request[:ARGS]
    if type(request_id) is not int or not 0 <= request_id <= MAX_INTEGER:
        raise InvalidArgument(f"request ID must be an integer from 0 to 2^53{arguments.explain_float(request_id)}")
    if timeout_ms is not None:
        arguments.check_positive("timeout_ms", timeout_ms)
    if consistency is not None and consistency not in (SESSION, LINEARIZABLE, STALE):
        raise InvalidArgument("consistency must be session, linearizable or stale")

    if min_revision is not None:
        if type(min_revision) is not tuple or len(min_revision) != 2:
            raise InvalidArgument("min_revision must be [cluster id, revision]")
        arguments.check_non_negative("cluster id", min_revision[MIN_REVISION_CLUSTER_ID])
        arguments.check_non_negative("min_revision", min_revision[MIN_REVISION_NUMBER])

    names_connection = is_internal and type(client_id) is int
    if (client_id is not None and not names_connection) or serial is not None or low_water is not None:
        low_water_or_zero = 0 if low_water is None else low_water
        is_session_valid = (
            type(client_id) is type(serial) is type(low_water_or_zero) is int
            and 1 <= client_id <= MAX_INTEGER
            and 1 <= serial <= MAX_INTEGER
            and 0 <= low_water_or_zero <= MAX_INTEGER
        )
        if not is_session_valid:
            for name, value in ("client ID", client_id), ("serial", serial), ("low_water", low_water):
                if explanation := arguments.explain_float(value):
                    raise InvalidArgument(f"{name} must be an integer{explanation}")
            raise InvalidArgument(
                "client ID and serial must be integers from 1 to 2^53, and low_water must be nil or an integer "
                "from 0 to 2^53"
            )


def validate_before_sending(
    op: str, args: WireArray, timeout_ms: int | None = None, consistency: str | None = None
) -> None:
    """Validate a request as a node would, so that an invalid request costs no round trip."""
    if op in TXN_OPERATION_NAMES and is_oversized_txn(args):
        raise TooManyOperations(OVERSIZED_TXN_MESSAGE, MAX_TXN_OPERATIONS)
    check((VERSION, op, 0, timeout_ms, consistency, None, None, None, None, *args))


def parse_operation(request: Request) -> Operation[Any]:
    """Give names to the arguments of a validated request."""
    return new_tuple(OPERATIONS[request[OP]].operation_type, request[ARGS:])


def replace_operation(request: Request, operation: Operation[Any]) -> Request:
    """Return a copy of a request with other arguments for the same operation."""
    fields: WireArray = (*request[:ARGS], *operation)
    return fields


@cache
def needs_deduplication_serial(op: str) -> bool:
    """Whether a client sends this operation with a serial, so that it is applied exactly once."""
    declaration = OPERATIONS.get(op)
    return declaration is not None and declaration.kind == WRITE and not declaration.is_repeatable


def is_request(value: Any) -> bool:
    """Whether `value` begins like a request, so that an error reply can carry its request id."""
    return (
        type(value) is tuple
        and len(value) > REQUEST_ID
        and type(value[REQUEST_ID]) is int
        and 0 <= value[REQUEST_ID] <= MAX_INTEGER
    )


def pack_request(
    op: str,
    request_id: int,
    *args: Any,
    timeout_ms: int | None = None,
    consistency: str | None = None,
    min_revision: tuple[int, int] | None = None,
    client_id: int | None = None,
    serial: int | None = None,
    low_water: int | None = None,
) -> bytes:
    """Pack one request without checking it."""
    return codec.pack(
        (VERSION, op, request_id, timeout_ms, consistency, min_revision, client_id, serial, low_water, *args)
    )


def pack_operation(
    operation: Operation[Any], request_id: int, timeout_ms: int | None = None, consistency: str | None = None
) -> bytes:
    """Pack a request that has no session, without checking it."""
    return pack_request(
        operation.declaration.name, request_id, *operation.to_wire(), timeout_ms=timeout_ms, consistency=consistency
    )


def unpack_replies(body: bytes) -> Iterator[WireReply]:
    """Yield the replies in a body. Raises `codec.Malformed` for anything else."""
    for reply in codec.unpack_stream(body):
        if type(reply) is not tuple or tuple(map(type, reply[:REPLY_RESULT])) != _REPLY_TYPES or reply[0] != VERSION:
            raise codec.Malformed(
                "a reply must be [version, request id, status, cluster id, node id, term, revision, result…]"
            )
        yield reply
