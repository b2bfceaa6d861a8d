"""A client's validated request, and the batching of responses into message bodies.

`SlowRequestLog` logs slow requests. The message layouts and the validation of requests belong in `wire/client.py`.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Hashable
from operator import itemgetter
from typing import Any, NamedTuple

from danube_raft.config import NEVER, Config
from danube_raft.errors import BY_CODE, DanubeRaftError, LeaseExists, code_name
from danube_raft.log_rate_limiter import LogRateLimiter
from danube_raft.node.handler import (
    CLIENTS,
    INTERNAL_CLIENTS,
    INTERNAL_IDENTITY_PREFIX,
    Envelope,
    is_from_superuser,
    unpack_caller,
)
from danube_raft.node.kv_server.clients.serial_uses import SerialUse
from danube_raft.node.kv_server.clients.usage import LARGE_MESSAGE_BYTES, RequestOrigin, Usage
from danube_raft.node.sender import Sender
from danube_raft.wire import codec
from danube_raft.wire.client import CLIENT_ID, REPLY_RESULT, STATUS_OK, VERSION, Request, parse_operation
from danube_raft.wire.codec import WireArray
from danube_raft.wire.commands import NO_SENDER
from danube_raft.wire.declarations import OperationT


class LoggedSender(NamedTuple):
    """The sender of a request whose outcome is logged, and what this node knew about its serial on arrival."""

    sender: Sender
    serial_use: SerialUse | None = None
    """None if the request is not deduplicated."""
    was_serial_used: bool = False
    lacked_permission: bool = False
    """Such a request is admitted only because it may be the retry of an applied write."""


class ClientRequest(NamedTuple):
    """A validated client request."""

    fields: Request
    envelope: Envelope
    size: int
    """Encoded size in bytes."""
    deadline: int
    """In monotonic ms."""
    key: str = ""
    """The public key of the sender, as in `FromClient`."""
    descriptor: int = -1
    """File descriptor of the connection."""
    arrived_at: int = 0
    """In monotonic ms."""
    on_success: Callable[[ClientRequest, int, WireArray], None] | None = None
    """Callback that receives the revision and result of a successful write. If None, they are sent to the client."""
    sender: bytes = NO_SENDER
    """The user and host for the audit records."""
    host: str = ""
    """The host of the connection, as in `FromClient`."""
    logged_sender: LoggedSender | None = None
    """Set only if the outcome is to be logged (`request_log.py`)."""
    is_exempt: bool = False
    """Whether it counts towards no `QueueLimit`, because its sender or `long_polls.py` bounds it."""
    first_chunk_time_ms: int = 0
    """The time of the first revision of a delete that spans several, for its log line."""
    user: Hashable = None
    """As in `flow/ticket.py`. All access keys, tokens and certificates of a user have one identity, and so do the
    cluster's admins and members. Without authentication, it is `connection`."""
    connection: Hashable = None
    """The identity of the socket, and the client ID, with which the etcd port names its connections."""
    is_internal: bool = False
    """Whether it has arrived on the internal port, which no client can claim."""

    def parse(self, operation_type: type[OperationT]) -> OperationT:
        """Return the named arguments of a request whose operation is known."""
        operation = parse_operation(self.fields)
        assert isinstance(operation, operation_type)
        return operation

    @property
    def owner(self) -> str | bytes:
        """The identity that queue limits apply to: the sender's public key, or the connection if there is none."""
        return self.key or self.envelope[0]

    @property
    def is_release(self) -> bool:
        """Whether the etcd port has marked it as an unlock or a revocation, with an even client ID."""
        return self.is_internal and (self.fields[CLIENT_ID] or 1) % 2 == 0

    @property
    def is_from_etcd_port(self) -> bool:
        """Whether the envelope names a client of the etcd port. Any sender can forge this."""
        return any(unpack_caller(self.envelope))

    @property
    def origin(self) -> RequestOrigin:
        """The parts of the request that `Usage` needs."""
        return self.envelope, self.key, self.descriptor, self.fields


BODY_FLUSH_THRESHOLD_BYTES = 1 << 20
"""A body exceeds this size only if it has a single response."""

_FRAME_REPLY_HEADER = bytes([0x90 | (REPLY_RESULT + 4)])
"""MessagePack header of a reply with the four result fields of a watch frame."""


def _is_backup_lease_conflict(envelope: Envelope, status: int) -> bool:
    """Whether a response means that another node holds the backup lease, which is routine and not counted as an error.

    The backup scheduler (`supervisor/backups.py`) is the only part of a node that requests a lease on the node's own
    behalf.
    """
    return status == LeaseExists.code and is_from_superuser(envelope)


def _split_into_bodies(replies: list[bytes]) -> list[list[bytes]]:
    bodies: list[list[bytes]] = []
    size = 0
    for reply in replies:
        size += len(reply)
        if not bodies or size > BODY_FLUSH_THRESHOLD_BYTES:
            bodies.append([])
            size = len(reply)
        bodies[-1].append(reply)
    return bodies


class Replies:
    """Collects the responses of one event-loop iteration, to send each connection as few messages as possible.

    Responses for a connection are concatenated in order into one body. A body is closed at
    `BODY_FLUSH_THRESHOLD_BYTES`, so that clients accept it. Watch frames arrive already encoded, once for all
    receivers. Each response carries the node ID, its term and the store revision (see `wire/client.py` for the layout).
    """

    def __init__(self, cluster_id: int, node_id: int) -> None:
        self._cluster_id = cluster_id
        self._node_id = node_id
        self.term = 0
        self.count = 0
        """The responses since the process started, including errors and watch frames."""
        self.frames = 0
        """The watch frames among them."""
        self.sent_bytes = 0
        self.errors: Counter[str] = Counter()
        """Error responses by error name."""
        self.usage: Usage | None = None
        """Set while usage statistics are being collected."""
        self.observe: Callable[[ClientRequest, int, int, WireArray], None] = lambda *_: None
        """Receives the request, status, revision and result, if the request has failed or has a `logged_sender`."""
        self.unsent_by_envelope: dict[Envelope, list[bytes]] = {}
        self._pack = codec.packer()

    def add(
        self,
        envelope: Envelope,
        request_id: int,
        status: int,
        revision: int,
        result: WireArray,
        request: ClientRequest | None = None,
    ) -> None:
        """Add a response.

        `request` attributes it to a client and a prefix in `usage`; a watch is found by its ID instead.
        """
        reply = self._pack((VERSION, request_id, status, self._cluster_id, self._node_id, self.term, revision, *result))
        is_error = status != STATUS_OK and not _is_backup_lease_conflict(envelope, status)
        if is_error:
            self.errors[code_name(BY_CODE.get(status, DanubeRaftError))] += 1
        if request is not None and (is_error or request.logged_sender is not None):
            self.observe(request, status, revision, result)

        usage = self.usage
        if usage is not None:
            sample_weight = next(usage.response_weights)
            if sample_weight or is_error or len(reply) >= LARGE_MESSAGE_BYTES:
                if request is None:
                    usage.count_frame(envelope, request_id, len(reply), sample_weight, is_error)
                else:
                    usage.count_response(request.origin, request.arrived_at, len(reply), sample_weight, is_error)

        if envelope in self.unsent_by_envelope:
            self.unsent_by_envelope[envelope].append(reply)
        else:
            self.unsent_by_envelope[envelope] = [reply]

    def add_frame(self, envelope: Envelope, request_id: int, revision: int, frame: bytes) -> None:
        """Add a watch frame. `frame` is the concatenation of its four encoded result fields."""
        reply_header = (VERSION, request_id, STATUS_OK, self._cluster_id, self._node_id, self.term, revision)
        self.frames += 1
        reply = _FRAME_REPLY_HEADER + self._pack(reply_header)[1:] + frame

        usage = self.usage
        if usage is not None:
            sample_weight = next(usage.response_weights)
            if sample_weight or len(reply) >= LARGE_MESSAGE_BYTES:
                usage.count_frame(envelope, request_id, len(reply), sample_weight, is_error=False)

        self.unsent_by_envelope.setdefault(envelope, []).append(reply)

    def add_error(
        self,
        envelope: Envelope,
        request_id: int,
        revision: int,
        error: DanubeRaftError,
        request: ClientRequest | None = None,
    ) -> None:
        self.add(envelope, request_id, error.code, revision, (error.message, error.details), request)

    def flush(self, outbox: list[tuple[str, Any]]) -> None:
        """Move all responses to `outbox` as messages to clients."""
        for envelope, replies in self.unsent_by_envelope.items():
            self.count += len(replies)
            edge = INTERNAL_CLIENTS if envelope[0].startswith(INTERNAL_IDENTITY_PREFIX) else CLIENTS

            size = sum(map(len, replies))
            self.sent_bytes += size
            for body_parts in (replies,) if size <= BODY_FLUSH_THRESHOLD_BYTES else _split_into_bodies(replies):
                outbox.append((edge, (envelope, b"".join(body_parts))))  # noqa: PERF401 -- faster for one body
        self.unsent_by_envelope = {}


STAGE_WAITING_FOR_LEADER = "waiting for a leader to accept the proposal"
STAGE_COMMIT = "proposed, not committed"
STAGE_APPLY = "committed, not applied"
STAGE_READ_INDEX = "waiting for ReadIndex"
STAGE_WAITING_FOR_REVISION = "waiting for the last revision seen by the client"

log = logging.getLogger("danube_raft.slow_requests")


class SlowRequestLog:
    """Logs slow requests with the stage that took longest, at a few lines per second at most.

    A request is examined only when it completes, so it costs nothing while in flight. A write uses the timestamps of
    its batch. Long polls are excluded (they wait by design).
    """

    def __init__(self, config: Config) -> None:
        self.threshold_ms = config.slow_request_ms or NEVER
        self.log_rate_limiter = LogRateLimiter(log, "slow request: %d more were not logged")
        self.total = 0

    def is_slow(self, duration_ms: int) -> bool:
        return duration_ms >= self.threshold_ms

    def record(self, op: str, arrived_at: int, now: int, stages: tuple[tuple[str, int], ...]) -> None:
        """Count and log a slow request that arrived at `arrived_at`. `stages` are (stage, end time) in order."""
        self.total += 1
        if not self.log_rate_limiter.should_log(now):
            return

        duration_ms_by_stage: dict[str, int] = {}
        stage_start = arrived_at
        for stage, stage_end in stages:
            duration_ms_by_stage[stage] = max(stage_end - stage_start, 0)
            stage_start = max(stage_end, stage_start)

        stage, stage_ms = max(duration_ms_by_stage.items(), key=itemgetter(1))
        fields = {"op": op, "took_ms": now - arrived_at, "stage_ms": stage_ms, "stage": stage}
        log.warning("slow request: %s took %d ms, %d ms of it %s", *fields.values(), extra={"fields": fields})
