"""The protocol between a client and a node.

A client message is a single frame, the body. A REQ client precedes it with an empty frame, and receives an empty frame
before the response. A body holds one or more concatenated requests, or one or more replies. A REQ client sends one
message at a time. A DEALER client may send many requests in one body, and receives each reply when it is ready, in any
order.

    request  [version, op, request id, timeout_ms, consistency, min_revision, client id, serial, low_water, args…]
    reply    [version, request id, status, cluster id, node id, term, revision, result…]

In a request, every field except version, op and request id may be nil, and trailing arguments may be omitted. A nonzero
status is an error code (see `danube_raft.errors`), in which case the result is [message, details].

    consistency    nil or "session" | "linearizable" | "stale"
    min_revision   nil | [cluster id, revision]: the latest that the client has seen; other clusters reject the request
    key            a string, or bytes if it is not valid UTF-8
    record         [key, value, create_revision, mod_revision, version, lease, created_at_ms]
    event          [kind, record, previous record or nil]; kind 0 put, 1 delete; a deleted record has the value nil
                   and the delete's revision as mod_revision

`operations.py` declares every operation: its kind, its arguments with their validators, and its result. The node that
receives a request and the replicas that apply it validate its arguments identically.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from danube_raft.errors import InvalidArgument, ProtocolVersion
from danube_raft.wire import arguments, codec
from danube_raft.wire.declarations import WRITE
from danube_raft.wire.limits import MAX_INTEGER
from danube_raft.wire.operations import OPERATIONS

VERSION = 1

# Field positions in a request.
OP, REQUEST_ID, TIMEOUT_MS, CONSISTENCY, MIN_REVISION, CLIENT_ID, SERIAL, LOW_WATER, ARGS = range(1, 10)
# Field positions in a reply.
R_REQUEST_ID, R_STATUS, R_CLUSTER_ID, R_NODE_ID, R_TERM, R_REVISION, R_RESULT = range(1, 8)

_REPLY_TYPES = (int,) * R_RESULT

STATUS_OK = 0
UNCONFIRMED_LEVEL = "unconfirmed level"
"""The details of the `Timeout` with which a node rejects `auth_enable` until all members have confirmed the level."""

SESSION = "session"
LINEARIZABLE = "linearizable"
STALE = "stale"

PUT_EVENT = 0
DELETE_EVENT = 1

EMPTY_READ = ("range", ("", None, None, None, False, False, False, "", ""))
"""A read of an empty range, which every user may send. The response has the revision and shows that reads work."""

# Watch frames: the first item of a stream reply's result.
FRAME_EVENTS = 0
FRAME_PROGRESS = 1

Request = tuple[Any, ...]
"""A checked request. It has all fields and arguments, with defaults for those that the sender left out."""


def check(request: Any) -> Request:
    """Validate a request and fill in its defaults.

    The result depends only on the request, so every node reaches the same decision. Raises ProtocolVersion,
    InvalidArgument, KeyEmpty or RequestTooLarge.
    """
    if type(request) is not tuple or len(request) < 3:
        raise InvalidArgument("a request must be an array that starts with version, op and request ID")
    # An error names the type of a wrong value, not the value: the repr of a deeply nested one raises RecursionError.
    if type(request[0]) is not int or request[0] != VERSION:
        raise ProtocolVersion(f"unsupported protocol version: this node supports only version {VERSION}")
    op = request[OP]
    operation = OPERATIONS.get(op) if type(op) is str else None
    if operation is None:
        quoted_op = ascii(op[:60]) if type(op) is str else "that is not a string"
        raise ProtocolVersion(f"unknown operation {quoted_op}")
    if len(request) < ARGS:
        request += (None,) * (ARGS - len(request))
    _check_header(request)
    if operation.repeatable and request[SERIAL] is not None:
        # Drop the serial: deduplication could return another write's result, and would store a result needlessly.
        request = (*request[:CLIENT_ID], None, None, None, *request[ARGS:])
    declared = operation.arguments
    argument_count = len(request) - ARGS
    if argument_count != len(declared):
        if not operation.required <= argument_count <= len(declared):
            raise InvalidArgument(f"{op} takes {operation.required} to {len(declared)} arguments, got {argument_count}")
        request += operation.defaults[argument_count:]
    position = ARGS
    for name, validate, default in operation.checks:
        if request[position] is not default:
            replacement = validate(name, request[position])
            if replacement is not None:
                request = (*request[:position], replacement, *request[position + 1 :])
        position += 1
    checked: Request = request
    return checked


def _check_header(request: Request) -> None:
    _, _, request_id, timeout_ms, consistency, min_revision, client_id, serial, low_water = request[:ARGS]
    if type(request_id) is not int or not 0 <= request_id <= MAX_INTEGER:
        raise InvalidArgument("request ID must be an integer from 0 to 2^53")
    if timeout_ms is not None:
        arguments.check_positive("timeout_ms", timeout_ms)
    if consistency is not None and consistency not in (SESSION, LINEARIZABLE, STALE):
        raise InvalidArgument("consistency must be session, linearizable or stale")
    if min_revision is not None:
        if type(min_revision) is not tuple or len(min_revision) != 2:
            raise InvalidArgument("min_revision must be [cluster id, revision]")
        arguments.check_non_negative("cluster id", min_revision[0])
        arguments.check_non_negative("min_revision", min_revision[1])
    if client_id is not None or serial is not None or low_water is not None:
        low_water_or_zero = 0 if low_water is None else low_water
        if not (
            type(client_id) is type(serial) is type(low_water_or_zero) is int
            and 1 <= client_id <= MAX_INTEGER
            and 1 <= serial <= MAX_INTEGER
            and 0 <= low_water_or_zero <= MAX_INTEGER
        ):
            raise InvalidArgument(
                "client ID and serial must be integers from 1 to 2^53, and low_water must be nil or an integer from 0 to "
                "2^53"
            )


def check_call(op: str, args: tuple[Any, ...], timeout_ms: int | None = None, consistency: str | None = None) -> None:
    """Validate a request as a node would, so that an invalid request costs no round trip."""
    check((VERSION, op, 0, timeout_ms, consistency, None, None, None, None, *args))


def operation_kind(op: Any) -> str | None:
    """Kind of an operation; None if there is no such operation."""
    operation = OPERATIONS.get(op) if type(op) is str else None
    return None if operation is None else operation.kind


def needs_serial(op: str) -> bool:
    """Whether a client sends this operation with a serial, so that it is applied exactly once."""
    operation = OPERATIONS.get(op)
    return operation is not None and operation.kind == WRITE and not operation.repeatable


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


def unpack_replies(body: bytes) -> Iterator[tuple[Any, ...]]:
    """Yield the replies in a body. Raises `codec.Malformed` for anything else."""
    for reply in codec.unpack_stream(body):
        if type(reply) is not tuple or tuple(map(type, reply[:R_RESULT])) != _REPLY_TYPES or reply[0] != VERSION:
            raise codec.Malformed(
                "a reply must be [version, request id, status, cluster id, node id, term, revision, result…]"
            )
        yield reply
