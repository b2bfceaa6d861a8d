"""Requests on the wire: splits the bodies of clients into requests, joins answers into bodies, and logs what took long."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import msgpack

from danube_raft.config import NEVER, Config
from danube_raft.errors import BY_CODE, DanubeRaftError, LeaseExists
from danube_raft.node.handler import CLIENTS, EVERYBODY, Envelope, behalf_of
from danube_raft.node.kv_server.usage import LARGE_BYTES, Origin, Usage
from danube_raft.node.system.logs import LineLimit
from danube_raft.wire import codec
from danube_raft.wire.client import OP, R_RESULT, STATUS_OK, TIMEOUT_MS, VERSION, Request, is_request
from danube_raft.wire.limits import REQUEST_MS

REQUEST_ITEMS = 1_024
"""Items in one array of a request. The largest array is that of `lease_keep_alive`, with 1,000 leases."""


class ClientRequest(NamedTuple):
    """A checked request of a client."""

    fields: Request
    envelope: Envelope
    size: int
    """The bytes of the request."""
    deadline: int
    """In monotonic ms."""
    key: str = ""
    """The public key of the sender, as in `FromClient`."""
    descriptor: int = -1
    """That of its connection."""
    arrived_at: int = 0
    """In monotonic ms."""
    then: Callable[[ClientRequest, int, tuple[Any, ...]], None] | None = None
    """Of a write: gets the revision and the result once the write is applied. None: the client gets them."""

    @property
    def owner(self) -> str | bytes:
        """Whose share of the quota the request takes: that of the key, or without keys that of the connection."""
        return self.key or self.envelope[0]

    @property
    def origin(self) -> Origin:
        """The parts of the request that `Usage` needs."""
        return self.envelope, self.key, self.descriptor, self.fields


class Bodies:
    """Splits the bodies of clients into requests.

    All bodies share one decoder, since making one costs more than decoding a request. This class only decodes, so any error that it
    catches is in the sender's bytes. A body is valid up to the first item that is no request. The rest is dropped: answering each
    of a million stray bytes would stop the node for all other clients.
    """

    def __init__(self, config: Config) -> None:
        self._max_bytes = config.client_frame_max_bytes
        self._max_requests = config.body_max_requests
        self._unpacker = self._new_unpacker()

    def _new_unpacker(self) -> msgpack.Unpacker:
        return msgpack.Unpacker(
            use_list=False,
            max_ext_len=0,
            max_array_len=REQUEST_ITEMS,
            max_buffer_size=self._max_bytes,
            **codec.NO_MAPS,
        )

    def split(self, body: bytes) -> tuple[list[tuple[Any, int]], str]:
        """The (request, its size in bytes) in a body, unchecked; and what is wrong with the rest, empty if nothing is."""
        requests: list[tuple[Any, int]] = []
        trouble = self._split(body, requests)
        if trouble:
            # The decoder has stopped somewhere in the invalid part.
            self._unpacker = self._new_unpacker()
        return requests, trouble

    def _split(self, body: bytes, requests: list[tuple[Any, int]]) -> str:
        if not body:
            return "empty"
        unpacker = self._unpacker
        first = unpacker.tell()
        end = 0
        try:
            unpacker.feed(body)
            while end < len(body):
                if len(requests) == self._max_requests:
                    return f"one of more than {self._max_requests} in a body"
                request = unpacker.unpack()
                begin, end = end, unpacker.tell() - first
                if not is_request(request):
                    return "not an array of version, op, request id and so on"
                requests.append((request, end - begin))
        except (ValueError, msgpack.UnpackException, msgpack.BufferFull) as error:
            return f"not valid MessagePack ({type(error).__name__})"
        return ""


BODY_BYTES = 1 << 20
"""A body is closed when it has this size; it is larger only by its last answer."""

_FRAME_REPLY = bytes([0x90 | (R_RESULT + 4)])
"""MessagePack header of a reply with the four result fields of a watch frame."""


def _is_lost_race(envelope: Envelope, status: int) -> bool:
    """Whether a response means that another node holds the backup lease, which is routine and not counted as an error.

    The backup scheduler (`supervisor/backups.py`) is the only part of a node that requests a lease on the node's own behalf.
    """
    return status == LeaseExists.code and behalf_of(envelope)[0] == EVERYBODY


class Replies:
    """Collects the answers of one turn, so that each connection gets them in as few messages as possible.

    Answers to one connection are packed back to back into one body, in order. A body is closed at `BODY_BYTES`, so that readers
    accept it. Frames of watches arrive packed, once for all receivers. Each answer names the node, its term and the store
    revision (layout in `wire/client.py`).
    """

    def __init__(self, cluster_id: int, node_id: int) -> None:
        self._cluster_id = cluster_id
        self._node_id = node_id
        self.term = 0
        self.count = self.frames = self.sent_bytes = 0
        """All answers since the process started, errors and frames of watches too; those frames; the bytes of all."""
        self.errors: Counter[str] = Counter()
        """By name of the error."""
        self.usage: Usage | None = None
        """Counts the answers while somebody looks."""
        self._waiting: dict[Envelope, list[bytes]] = {}
        self._pack = codec.packer()

    def add(
        self,
        envelope: Envelope,
        request_id: int,
        status: int,
        revision: int,
        result: tuple[Any, ...],
        request: ClientRequest | None = None,
    ) -> None:
        """Add a response. `request` attributes it to a client and a prefix in `usage`; a watch is found by its ID instead."""
        answer = self._pack(
            (VERSION, request_id, status, self._cluster_id, self._node_id, self.term, revision, *result)
        )
        is_error = status != STATUS_OK and not _is_lost_race(envelope, status)
        if is_error:
            self.errors[BY_CODE.get(status, DanubeRaftError).__name__] += 1
        usage = self.usage
        if usage is not None and (
            (weight := next(usage.response_weights)) or is_error or len(answer) >= LARGE_BYTES
        ):
            if request is None:
                usage.count_frame(envelope, request_id, len(answer), weight, is_error)
            else:
                usage.count_response(request.origin, request.arrived_at, len(answer), weight, is_error)
        waiting = self._waiting.get(envelope)
        if waiting is None:
            self._waiting[envelope] = [answer]
        else:
            waiting.append(answer)

    def add_frame(self, envelope: Envelope, request_id: int, revision: int, frame: bytes) -> None:
        """Add a frame of a watch: its four result fields, packed back to back."""
        head = (VERSION, request_id, STATUS_OK, self._cluster_id, self._node_id, self.term, revision)
        self.frames += 1
        reply = _FRAME_REPLY + self._pack(head)[1:] + frame
        usage = self.usage
        if usage is not None and ((weight := next(usage.response_weights)) or len(reply) >= LARGE_BYTES):
            usage.count_frame(envelope, request_id, len(reply), weight, False)
        self._waiting.setdefault(envelope, []).append(reply)

    def error(
        self,
        envelope: Envelope,
        request_id: int,
        revision: int,
        error: DanubeRaftError,
        request: ClientRequest | None = None,
    ) -> None:
        self.add(envelope, request_id, error.code, revision, (error.message, error.details), request)

    def take(self, outbox: list[tuple[str, Any]]) -> None:
        """Move all answers to `outbox`, as messages to clients."""
        for envelope, answers in self._waiting.items():
            self.count += len(answers)
            parts: list[bytes] = []
            size = 0
            for answer in answers:
                parts.append(answer)
                size += len(answer)
                if size >= BODY_BYTES:
                    outbox.append((CLIENTS, (envelope, b"".join(parts))))
                    self.sent_bytes += size
                    parts, size = [], 0
            if parts:
                self.sent_bytes += size
                outbox.append((CLIENTS, (envelope, b"".join(parts))))
        self._waiting.clear()


LEADER = "waiting for a leader that takes it"
COMMIT = "proposed, not committed"
APPLY = "committed, not applied"
READ_INDEX = "waiting for ReadIndex"
REVISION = "waiting for the revision that its client has seen"

log = logging.getLogger("danube_raft.slow_requests")


class SlowRequests:
    """Logs slow requests, with the stage that took most of the time: a few lines per second at most.

    The decision is made when a request completes. Its deadline tells when it arrived, and a write shares the times of its batch. So a
    request in progress costs nothing. Long polls are left out: they wait on purpose.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self.limit_ms = config.slow_request_ms or NEVER
        self.lines = LineLimit(log, "slow request: %d more are not listed")
        self.total = 0

    def is_slow(self, took_ms: int) -> bool:
        return took_ms >= self.limit_ms

    def waited(self, request: Request, deadline: int, now: int, stage: str) -> None:
        """A request with this deadline completed after it had waited in one stage."""
        self.passed(request, deadline, now, ((stage, now),))

    def passed(self, request: Request, deadline: int, now: int, stages: tuple[tuple[str, int], ...]) -> None:
        """A request completed after these stages, in order: (stage, when it ended)."""
        config = self._config
        timeout = request[TIMEOUT_MS]
        allowed = config.request_timeout_ms if timeout is None else min(timeout, REQUEST_MS)
        since = deadline - allowed
        if self.is_slow(now - since):
            self.completed(str(request[OP]), since, now, stages)

    def completed(self, op: str, since: int, now: int, stages: tuple[tuple[str, int], ...]) -> None:
        """A slow request that arrived at `since` completed."""
        self.total += 1
        if not self.lines.allows(now):
            return
        parts: dict[str, int] = {}
        begun = since
        for stage, ended in stages:
            parts[stage] = max(ended - begun, 0)
            begun = max(ended, begun)
        longest = max(parts, key=lambda stage: parts[stage])
        fields = {"op": op, "took_ms": now - since, "stage_ms": parts[longest], "stage": longest}
        log.warning("slow request: %s took %d ms, %d ms of it %s", *fields.values(), extra={"fields": fields})
