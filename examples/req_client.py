"""A danube-raft client on ZeroMQ REQ sockets, with failover, exactly-once writes and watches.

Copy it into your program, or port it: it needs only pyzmq and msgpack. docs/build/req.md shows how a broker uses it,
and states the rules that a port must follow. As a program, it prints the changes under a prefix, in a cluster without
authentication:

    python req_client.py 127.0.0.1:7750,127.0.0.1:7751,127.0.0.1:7752 /topics/

A *call* is one operation, such as a put. It consists of *attempts*, each of which sends the request to one node and
waits for a limited time. If an attempt fails, the call pauses briefly and tries the next node.

    Client       runs calls, reads and watches
    Record       a key with its value and revisions, which a fenced write compares
    _Session     the client ID, serial and revision, which make retries and reads correct
    _Retries     the timeouts and pauses of one call
    _Nodes       the order of the nodes, and their connections
    _Connection  one socket
"""

from __future__ import annotations

import math
import os
import random
import secrets
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from socket import AF_INET, AF_INET6, AI_V4MAPPED, NI_NUMERICHOST, NI_NUMERICSERV, gaierror, getaddrinfo, getnameinfo
from socket import socket as tcp_socket
from typing import Any, NamedTuple
from weakref import WeakSet

import msgpack
import zmq

PROTOCOL_VERSION = 1

# The kinds of events.
PUT = 0
DELETE = 1

# The statuses of a response. docs/reference/protocol.md lists all of them.
OK = 0
NO_LEADER = 12
OVERLOADED = 13
TIMEOUT = 14
CLUSTER_ID_MISMATCH = 18
UNCERTAIN = 100
"""From this status on, the attempt may have been applied."""
DISCONNECTED = 148
"""No node sends this status. It stands for an attempt whose connection has failed."""
SILENT = 149
"""No node sends this status either. It stands for an attempt that has had no response in time."""
FIRST_FATAL = 150
"""From this status on, the node cannot serve, but another node may."""
RETRYABLE_STATUSES = (NO_LEADER, OVERLOADED, TIMEOUT, UNCERTAIN, DISCONNECTED, SILENT)
FINAL_STATUSES = range(2, 11)
"""These rejections depend only on the request, so they also hold for its earlier attempts."""
LINEAGE_COUNT = 2**26
"""A recovery keeps the remainder of the cluster ID divided by this number."""

RETRY_S = 30.0
"""For how long a call retries. It must stay below 3 minutes, after which the nodes may not recognize a duplicate."""
ATTEMPT_MS = 1_000
"""The first timeout of a small request, and so the delay that a frozen node causes."""
TIMEOUT_GROWTH = 3
"""Silence may also mean a slow cluster or a narrow link, where only a longer timeout helps."""
SLOW_STATUSES = (TIMEOUT, UNCERTAIN)
"""A node responds with these if a request needs more than its timeout, as on slow disks."""
MAX_SLOW_ATTEMPT_MS = 10_000
"""The timeout at such a node grows only this far, because the other nodes may recover in the meantime."""
UPLOAD_BYTES_PER_MS = 50
MAX_ALLOWANCE_MS = 10_000
"""A large request has an *allowance* for its upload, which is limited so that there is time to try a second node."""
RESPONSE_MS = 25
"""The client waits this much longer than the node, so that it can tell the node's timeout from silence."""
WAIT_FACTOR = 1.1
"""A busy node may end a long wait a little late."""

TRANSFER_MS = 300_000
"""How long the last attempt may take at a node that has served a small read. It passes 1 MiB at 30 kbit/s."""
MAX_SMALL_READ_MS = 12_000
SEARCH_MS = 14_000
"""The part of the time for retries that is kept for these reads. It is enough to get past one frozen node."""
SMALL_OPERATIONS = ("lease_grant", "lease_keep_alive")
"""Their messages never need TRANSFER_MS, and a lease would expire during it."""

MIN_BACKOFF_S = 0.01
MAX_BACKOFF_S = 0.75
BUSY_PAUSE_BYTES_PER_S = 300_000
MAX_BUSY_PAUSE_S = 1.5
"""A large request pauses longer after a busy node has rejected it, because its retry is another upload."""

POLL_MS = 2_000
"""How long a watch waits at a node of a small cluster. A frozen node delays its events by about a second more."""
MAX_POLL_MS = 30_000
POLL_RETRY_FACTOR = 2
"""A poll is no write, so it may be retried for longer than RETRY_S."""
SPREADS_PER_RETRY_TIME = 3
"""A watch may pause for up to its spread before each round of the nodes, so it gets the time for a few rounds."""

FIRST_CHECK_MS = 50
CHECK_INTERVAL_MS = 1_000
"""While it waits, the client checks at these intervals whether ZeroMQ has given up the connection."""
UNREACHABLE_MS = 3_000
"""TCP gives up a connection whose host has not acknowledged anything for this long. A new one gets as long."""
MAX_SHORT_ATTEMPT_MS = 5_000
"""An attempt up to this timeout leaves an unreachable host soon enough. A longer one may start with a *probe*."""
PROBE_MS = 1_000
"""If a probe is silent for this long, the client checks the host for the rest of UNREACHABLE_MS."""
MAX_SOCKETS = 4_096
"""ZeroMQ's default of 1,023 is too low for a process with hundreds of clients."""

_POLLOUT = int(zmq.POLLOUT)
_EMPTY_RANGE = ["", None, None, None, False, False, False, "", ""]
"""The arguments of a `range` from "" up to "", which every user may read."""
_SMALL_READ = msgpack.packb([PROTOCOL_VERSION, "range", 0, ATTEMPT_MS, "linearizable", *[None] * 4, *_EMPTY_RANGE])
"""It has the request ID 0 and no session. A partitioned node fails it."""
_PROBE = msgpack.packb([PROTOCOL_VERSION, "leadership_poll", 0, PROBE_MS, *[None] * 5, 0, 0, 0])
"""A node responds to it at once, even without a leader. An error counts too."""


class Rejected(Exception):
    """The request had no effect. `status` is one of the status codes in docs/reference/protocol.md."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"status {status}: {message}")
        self.status = status


class Uncertain(Exception):
    """The request has no result. If it is a write, it may have been applied, or may still be applied."""


class ClusterIdMismatch(Exception):
    """A node belongs to a cluster that is no recovery of the client's cluster. A new client would use its data."""


class Record(NamedTuple):
    """A key at some revision. In the event of a delete, only `key` and `mod_revision` have a meaning."""

    key: str
    value: bytes | None
    create_revision: int
    """It stays the same until the key is deleted, and is higher after each recreation, so it is a fencing token."""
    mod_revision: int
    """The revision of the last change."""
    version: int
    lease: int


class _Response(NamedTuple):
    """The outcome of one attempt."""

    status: int
    result: Sequence[Any]
    """The result fields of the operation. After an error, the first field is a message."""
    cluster_id: int = 0
    revision: int = 0


class Client:
    """Sends one request at a time, so give each thread its own client. A forked process can keep using it.

    `endpoints` are the client addresses of the nodes. With authentication enabled, `curve` is the output of
    `danube-raft key show --zmq --output json`.
    """

    def __init__(self, endpoints: Sequence[str], curve: Mapping[str, str] | None = None) -> None:
        self._nodes = _Nodes(endpoints, curve)
        self._session = _Session()
        self._packer = msgpack.Packer()
        self._pid = os.getpid()
        self._call_lock = threading.RLock()
        """Held during a call. It is reentrant, because a signal handler may make a last call before it exits."""
        self._spread_ms = 0
        """Over how much time the node wants its watches to reconnect. It grows with the number of its clients."""

    def close(self) -> None:
        """Close the sockets. A call that is in progress, and any later call, raises ZMQError."""
        self._nodes.close()

    def __del__(self) -> None:
        if hasattr(self, "_nodes"):  # the constructor may have failed
            self.close()

    def call(
        self, op: str, *args: object, wait_ms: int = 0, consistency: str = "linearizable", limit_ms: float = math.inf
    ) -> Sequence[Any]:
        """Run an operation, and return its result fields. Raises Rejected or Uncertain.

        `wait_ms` extends each timeout, for an operation that makes the node wait. `limit_ms` limits the whole call,
        with all its attempts and pauses. Give a renewal the time that its lease has left. Only the lookup of a host
        name can exceed the limit.
        """
        if not limit_ms > 0:
            raise Rejected(TIMEOUT, f"{op} was not sent, because limit_ms = {limit_ms} leaves no time")
        if self._pid != os.getpid():
            self._leave_parent_process()
        if not self._call_lock.acquire(blocking=False):
            raise RuntimeError("this Client is in use by another thread: give each thread its own Client")
        try:
            limit_at = time.monotonic() + limit_ms / 1_000 if limit_ms < math.inf else math.inf
            return self._retry_until_done(op, args, wait_ms, consistency, limit_at)
        finally:
            self._call_lock.release()

    def read(self, prefix: str) -> tuple[dict[str, bytes], int]:
        """Return the values under a prefix, and the revision from which `watch` continues."""
        rows, revision = self._read_pages(prefix)
        return {key: value for key, value, *_ in rows}, revision

    def read_records(self, prefix: str) -> tuple[dict[str, Record], int]:
        """Like `read`, but with a Record in place of each value."""
        rows, revision = self._read_pages(prefix)
        return {row[0]: _parse_record(row) for row in rows}, revision

    def watch(self, prefix: str, revision: int) -> Iterator[tuple[int, str, bytes | None]]:
        """Yield (PUT or DELETE, key, value) for each change after `revision`, without gaps or duplicates."""
        while True:
            # Each poll returns the revision after which the next continues, on whichever node.
            events, revision = self._poll(prefix, revision)
            for kind, (key, value, *_), *_ in events:
                yield kind, key, value

    def watch_records(self, prefix: str, revision: int) -> Iterator[tuple[int, Record]]:
        """Like `watch`, but yield (PUT or DELETE, Record)."""
        while True:
            events, revision = self._poll(prefix, revision)
            for kind, row, *_ in events:
                yield kind, _parse_record(row)

    def _read_pages(self, prefix: str) -> tuple[list[Any], int]:
        rows, token, revision, *_ = self.call("range", prefix)
        # The token makes the node read the next page at the revision of the first.
        while token is not None:
            page, token, revision, *_ = self.call("range", prefix, None, token, consistency="session")
            rows += page
        return rows, revision

    def _leave_parent_process(self) -> None:
        """Replace what a forked process has inherited."""
        # With its parent's client ID, the writes of a child would be discarded as duplicates.
        self._session.choose_client_id()
        # Neither a socket nor its context survives a fork. pyzmq knows that: in a child, `close` only forgets a socket,
        # and `Context.instance` returns a new context.
        self._nodes.close()
        self._nodes = _Nodes(self._nodes.endpoints, self._nodes.curve)
        self._call_lock = threading.RLock()
        self._pid = os.getpid()

    def _retry_until_done(
        self, op: str, args: Sequence[object], wait_ms: int, consistency: str, limit_at: float
    ) -> Sequence[Any]:
        """Make attempts until one has a result, or until further attempts are pointless."""
        session = self._session
        # Every attempt has the same client ID and serial, so the cluster applies a write once. The third field,
        # `low_water`, tells the nodes to forget the results of all earlier serials.
        session.serial += 1
        serial = session.serial
        body = [session.client_id, serial, serial, *args]

        retries = self._plan_retries(op, len(self._packer.pack(args)), wait_ms, limit_at)
        may_be_applied = False
        while True:
            # Once an attempt may have been applied, the later ones repeat its revision. That identifies them as
            # duplicates even if they arrive after the nodes have forgotten this client.
            if not may_be_applied:
                min_revision = session.min_revision
            header = [PROTOCOL_VERSION, op, serial, retries.node_timeout_ms, consistency, min_revision]
            request = self._packer.pack(header + body)
            response = self._nodes.attempt(serial, request, retries.client_timeout_ms, limit_at)

            session.observe(response)
            if response.status == OK:
                self._nodes.close_other_connections()
                return response.result

            if response.status == CLUSTER_ID_MISMATCH and not session.is_recovery(response):
                raise self._leave_other_cluster(response, may_be_applied)
            if response.status >= UNCERTAIN:
                may_be_applied = True
            if not self._prepare_retry(op, response.status, retries):
                raise _build_error(op, response, may_be_applied)

    def _leave_other_cluster(self, response: _Response, may_be_applied: bool) -> Exception:
        """Return the error for a node of an unrelated or older cluster. The next call starts at another node."""
        message = (
            f"{self._nodes.endpoints[0]} belongs to cluster {response.cluster_id}, which is not a recovery of this "
            "client's cluster. Check that the endpoints are right, and that the node has its data directory"
        )
        self._nodes.move_to_next()
        return Uncertain(message) if may_be_applied else ClusterIdMismatch(message)

    def _plan_retries(self, op: str, size_bytes: int, wait_ms: int, limit_at: float) -> _Retries:
        if op != "watch_poll":
            return _Retries(RETRY_S, size_bytes, wait_ms, spread_ms=0, limit_at=limit_at)
        retry_s = POLL_RETRY_FACTOR * RETRY_S + SPREADS_PER_RETRY_TIME * self._spread_ms / 1_000
        return _Retries(retry_s, size_bytes, wait_ms, self._spread_ms, limit_at)

    def _prepare_retry(self, op: str, status: int, retries: _Retries) -> bool:
        """Pause, and choose the node and the timeouts of the next attempt. Returns False if the call must fail."""
        if status not in RETRYABLE_STATUSES and status < FIRST_FATAL:
            return False
        retries.adapt_timeout(status, self._nodes.endpoints[0])
        retries.pause(status, len(self._nodes.endpoints))
        self._nodes.move_to_next()

        # The message may need more time than retries can give it. It gets that time, but only at a healthy node.
        allows_slow_transfer = False
        if status == SILENT and op not in SMALL_OPERATIONS and retries.has_growth_failed():
            allows_slow_transfer = self._move_to_healthy_node(retries)

        # The time is checked last, because the process may have been suspended for minutes during a pause.
        return retries.start_next(self._nodes.endpoints[0], allows_slow_transfer)

    def _move_to_healthy_node(self, retries: _Retries) -> bool:
        """Send a small read to each node in turn, until one serves it. Returns False if none does."""
        for _ in range(len(self._nodes.endpoints)):
            if retries.measure_remaining_ms() < 0:
                break
            if self._nodes.attempt(0, _SMALL_READ, retries.choose_small_read_ms(), retries.limit_at).status == OK:
                return True
            self._nodes.move_to_next()
        return False

    def _poll(self, prefix: str, revision: int) -> tuple[Sequence[Any], int]:
        """Wait for the events after a revision. Returns them, if there are any, and the revision to continue from."""
        # The more clients a node has, the less often each of them polls.
        wait_ms = min(POLL_MS + self._spread_ms, MAX_POLL_MS)
        options = (
            False,  # prev: an event does not include the previous record
            False,  # keys_only: an event includes the value
            True,  # puts: report them
            True,  # deletes: report them
            False,  # latest: report every change, and not only the last of each key
            True,  # current: a node that lags or has lost its leader fails the poll, instead of reporting no events
        )
        result = self.call("watch_poll", prefix, revision, wait_ms, *options, wait_ms=wait_ms)
        events, revision, _has_more, self._spread_ms, *_ = result
        return events, revision


def _parse_record(row: Sequence[Any]) -> Record:
    return Record(*row[: len(Record._fields)])


def _shorten_to_limit(duration_ms: int, limit_at: float) -> int:
    """Return the part of a wait that ends by `limit_at`, which is a time of `time.monotonic` or infinite."""
    remaining_ms = 1_000 * (limit_at - time.monotonic())
    return math.ceil(min(duration_ms, max(0, remaining_ms)))


def _build_error(op: str, response: _Response, may_be_applied: bool) -> Exception:
    """Return the error of a call whose last attempt had this response."""
    message = response.result[0]
    # Most rejections say nothing about an earlier attempt, which another node may still apply.
    if may_be_applied and response.status not in FINAL_STATUSES:
        return Uncertain(f"{op}: {message}")
    return Rejected(response.status, message)


class _Session:
    """What the requests of one client say about its earlier requests."""

    def __init__(self) -> None:
        self.client_id = 0
        self.serial = 0
        """The number of the last call."""
        self.min_revision: tuple[int, int] | None = None
        """The cluster ID and the highest revision so far. No node responds from an older state, so after a failover
        the client still reads its own writes."""
        self.choose_client_id()

    def choose_client_id(self) -> None:
        # `secrets` ignores `random.seed`, which could give two programs the same ID.
        self.client_id = 1 + secrets.randbelow(2**53 - 1)

    def is_recovery(self, response: _Response) -> bool:
        """Whether a response comes from a recovery of the client's cluster, which never has a lower revision."""
        cluster_id, revision = self.min_revision or (0, 0)
        return response.cluster_id % LINEAGE_COUNT == cluster_id % LINEAGE_COUNT and response.revision >= revision

    def observe(self, response: _Response) -> None:
        """Remember the revision of a response."""
        # TIMEOUT may mean that the revision was too old for a write, whose retry then needs the newer revision.
        if response.status not in (OK, TIMEOUT):
            return
        if self.min_revision is None or response.revision > self.min_revision[1]:
            self.min_revision = (response.cluster_id, response.revision)


class _Retries:
    """The timeouts and pauses of one call. Correctness needs only the deadline; the rest is tuning."""

    def __init__(self, retry_s: float, size_bytes: int, wait_ms: int, spread_ms: int, limit_at: float) -> None:
        self.limit_at = limit_at
        """The caller's limit, at which even an attempt in flight ends."""
        self._deadline = min(time.monotonic() + retry_s, limit_at)
        """No attempt starts after this time."""
        self._size_bytes = size_bytes
        self._spread_ms = spread_ms
        self._failure_count = 0
        self._backoff_s = MIN_BACKOFF_S
        self._silences_by_endpoint: dict[str, int] = {}

        self._first_attempt_ms = ATTEMPT_MS + min(size_bytes // UPLOAD_BYTES_PER_MS, MAX_ALLOWANCE_MS)
        self._attempt_ms = self._first_attempt_ms
        self._slow_endpoints: set[str] = set()
        """The nodes whose last response in this call had one of the SLOW_STATUSES."""
        self._slow_attempt_ms = 0
        """The timeout at these nodes."""
        self._wait_ms = int(WAIT_FACTOR * (wait_ms + spread_ms))
        """The part of each timeout that does not grow. In a fleet, a new connection may take as long as the spread."""
        self.node_timeout_ms = self._wait_ms + self._attempt_ms
        """How long the node may take for the current attempt."""
        self.client_timeout_ms = self.node_timeout_ms + RESPONSE_MS
        """How long the client waits for its response."""

    def pause(self, status: int, endpoint_count: int) -> None:
        """Sleep after a failed attempt. The time is random, so that a node's clients do not all move at once."""
        max_pause_s = self._backoff_s
        if status in (OVERLOADED, TIMEOUT):
            busy_pause_s = min(self._size_bytes / BUSY_PAUSE_BYTES_PER_S, MAX_BUSY_PAUSE_S)
            max_pause_s = max(max_pause_s, busy_pause_s)
        starts_round = self._failure_count % endpoint_count == 0
        if starts_round:
            # The handshakes of thousands of watches would otherwise delay the lease renewals, which are more urgent.
            max_pause_s = max(max_pause_s, self._spread_ms / 1_000)
        remaining_s = max(0, self.limit_at - time.monotonic())
        time.sleep(min(random.random() * max_pause_s, remaining_s))

        self._failure_count += 1
        self._backoff_s = min(2 * self._backoff_s, MAX_BACKOFF_S)

    def adapt_timeout(self, status: int, endpoint: str) -> None:
        """Choose how long the next attempt may take, after one at this endpoint has failed."""
        if status == SILENT:
            self._silences_by_endpoint[endpoint] = self._silences_by_endpoint.get(endpoint, 0) + 1
            self._attempt_ms *= TIMEOUT_GROWTH
        else:
            # A frozen node that comes later in the round must not get a long timeout.
            self._attempt_ms = self._first_attempt_ms

        # A node that has reported its own timeout is not frozen, so it gets more time in the next round.
        if status in SLOW_STATUSES:
            self._slow_endpoints.add(endpoint)
            grown_ms = min(TIMEOUT_GROWTH * (self.node_timeout_ms - self._wait_ms), MAX_SLOW_ATTEMPT_MS)
            self._slow_attempt_ms = max(self._slow_attempt_ms, grown_ms)
        else:
            self._slow_endpoints.discard(endpoint)

    def measure_remaining_ms(self) -> int:
        return int(1_000 * (self._deadline - time.monotonic()))

    def has_growth_failed(self) -> bool:
        """Whether longer timeouts alone are unlikely to end the silence."""
        # The errors of one sick node may reset the timeout in every round.
        is_repeated = max(self._silences_by_endpoint.values()) > 1
        is_last_chance = self._wait_ms + self._attempt_ms + SEARCH_MS > self.measure_remaining_ms()
        return is_repeated or is_last_chance

    def choose_small_read_ms(self) -> int:
        """A small read gets as long as the attempt that has just been silent."""
        failed_attempt_ms = self._attempt_ms // TIMEOUT_GROWTH
        limit_ms = min(MAX_SMALL_READ_MS, self.measure_remaining_ms())
        return self._spread_ms + min(failed_attempt_ms, limit_ms) + RESPONSE_MS

    def start_next(self, endpoint: str, allows_slow_transfer: bool) -> bool:
        """Set the timeouts of the next attempt, at this endpoint. Returns False if the time for retries is over."""
        attempt_ms = self._attempt_ms
        if endpoint in self._slow_endpoints:
            attempt_ms = max(attempt_ms, self._slow_attempt_ms)

        remaining_ms = self.measure_remaining_ms()
        # The node ends the last attempt soon after the deadline. Only a slow transfer can make it last longer.
        self.node_timeout_ms = self._wait_ms + min(attempt_ms, remaining_ms + ATTEMPT_MS)
        self.client_timeout_ms = self.node_timeout_ms + (TRANSFER_MS if allows_slow_transfer else RESPONSE_MS)
        return remaining_ms >= 0 and time.monotonic() < self.limit_at


class _Nodes:
    """The connections of one client, at most one for each node. The current node is the first of `endpoints`."""

    def __init__(self, endpoints: Sequence[str], curve: Mapping[str, str] | None) -> None:
        self.endpoints = list(endpoints)
        self.curve = curve
        self._idle_connections: dict[str, _Connection] = {}
        """By endpoint: the connections that await no response. Only they can be reused."""
        self._all_connections: WeakSet[_Connection] = WeakSet()
        self._is_closed = False

        # The limit can change only until the process opens its first socket.
        context: zmq.Context[zmq.Socket[bytes]] = zmq.Context.instance()
        context.set(zmq.MAX_SOCKETS, max(MAX_SOCKETS, int(context.get(zmq.MAX_SOCKETS))))
        # The handshake starts now, so that the first call need not wait for it.
        with suppress(_NoResponse):
            self._idle_connections[self.endpoints[0]] = self._connect(self.endpoints[0])

    def move_to_next(self) -> None:
        self.endpoints.append(self.endpoints.pop(0))

    def attempt(self, request_id: int, request: bytes, timeout_ms: int, limit_at: float) -> _Response:
        """Send a request to the current node, and return its response or the reason why there is none."""
        endpoint = self.endpoints[0]
        try:
            connection = self._take_connection(endpoint)
            response = connection.exchange(request_id, request, timeout_ms, limit_at)
        except _StaleConnection:
            return self.attempt(request_id, request, timeout_ms, limit_at)
        except _NoResponse as failure:
            return _Response(failure.status, [f"no response from {endpoint}; check the endpoints and the access key"])

        # Even after an error, the connection is kept, because during an election a call tries each node several times.
        self._idle_connections[endpoint] = connection
        return response

    def close_other_connections(self) -> None:
        """Keep only the connection to the current node, because each connection costs its node memory."""
        for endpoint in list(self._idle_connections):
            if endpoint != self.endpoints[0]:
                self._idle_connections.pop(endpoint).close()

    def close(self) -> None:
        self._is_closed = True
        for connection in list(self._all_connections):
            connection.close()

    def _take_connection(self, endpoint: str) -> _Connection:
        """Return the idle connection to an endpoint, or else a new one."""
        if self._is_closed:
            raise zmq.ZMQError(zmq.ENOTSOCK, "the client is closed")
        connection = self._idle_connections.pop(endpoint, None)
        if connection is None:
            return self._connect(endpoint)
        if connection.is_given_up():
            # The node has probably restarted. Nothing was sent, so this costs no attempt.
            connection.close()
            return self._connect(endpoint)
        return connection

    def _connect(self, endpoint: str) -> _Connection:
        connection = _Connection(_resolve(endpoint), self.curve)
        self._all_connections.add(connection)
        return connection


class _Connection:
    """A REQ socket to one node. It accepts a request at once, and sends it after the handshake."""

    def __init__(self, address: _Address, curve: Mapping[str, str] | None) -> None:
        socket: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.REQ)
        # A request that was not sent in time must not be sent later, and must not delay the exit of the program.
        socket.linger = 0
        socket.ipv6 = address.is_ipv6
        _give_up_failed_connections(socket)
        if curve:
            socket.curve_serverkey = curve["ZMQ_CURVE_SERVERKEY"].encode()
            socket.curve_publickey = curve["ZMQ_CURVE_PUBLICKEY"].encode()
            socket.curve_secretkey = curve["ZMQ_CURVE_SECRETKEY"].encode()
        # If the URL has a source, ZeroMQ never gives up the connection. With this option, the socket is writable only
        # from the end of the handshake until the connection fails.
        self._needs_handshake = bool(address.source)
        socket.immediate = self._needs_handshake
        socket.connect(address.url)

        self._address = address
        self._created_at = time.monotonic()
        self._has_responded = False
        self._limit_at = math.inf
        """No wait of the current exchange lasts beyond this time."""
        self._socket = socket
        self._poller = zmq.Poller()
        self._poller.register(socket, zmq.POLLIN)

    def close(self) -> None:
        self._socket.close()

    def is_given_up(self) -> bool:
        """A socket is writable from `connect` until ZeroMQ gives up its connection."""
        return not int(self._socket.get(zmq.EVENTS)) & _POLLOUT

    def exchange(self, request_id: int, request: bytes, timeout_ms: int, limit_at: float) -> _Response:
        """Send a request and receive its response.

        Raises _NoResponse or _StaleConnection. Any error closes the connection.
        """
        self._limit_at = limit_at
        try:
            if self._needs_handshake:
                self._socket.poll(_shorten_to_limit(min(timeout_ms, UNREACHABLE_MS), limit_at), zmq.POLLOUT)
            elif timeout_ms > MAX_SHORT_ATTEMPT_MS and not self._has_responded:
                self._probe(timeout_ms)
            # A blocking send would never return if ZeroMQ has just given up the connection.
            self._socket.send(request, zmq.DONTWAIT)
            if not self._poll_response(timeout_ms):
                raise _NoResponse(SILENT)  # noqa: TRY301 -- the handler below closes the connection
            self._has_responded = True
            return _parse_response(self._socket.recv(zmq.DONTWAIT), request_id)
        except zmq.Again:
            self.close()
            raise _NoResponse(DISCONNECTED) from None
        except BaseException:
            # After a timeout or a KeyboardInterrupt, the response may still arrive on this socket. A later request
            # would take it for its own.
            self.close()
            raise

    def _probe(self, timeout_ms: int) -> None:
        """Return once the node has responded. Raises _NoResponse or _StaleConnection.

        The long request itself would not show whether the connection is established, because it may wait at the node.
        """
        self._socket.send(_PROBE, zmq.DONTWAIT)
        if not self._poll_response(PROBE_MS):
            self._check_host()
            if not self._poll_response(timeout_ms - PROBE_MS):
                raise _NoResponse(SILENT)
        self._socket.recv(zmq.DONTWAIT)

    def _check_host(self) -> None:
        """Raises _NoResponse or _StaleConnection, unless a silent probe is worth waiting for."""
        # Only the connection from the constructor of a client can be this old.
        is_old = time.monotonic() - self._created_at > UNREACHABLE_MS / 1_000
        is_reachable = _is_host_reachable(self._address, _shorten_to_limit(UNREACHABLE_MS - PROBE_MS, self._limit_at))
        if self._poller.poll(0):
            return  # the response has arrived during the check
        if not is_reachable:
            raise _NoResponse(DISCONNECTED)
        if is_old:
            raise _StaleConnection

    def _poll_response(self, timeout_ms: int) -> bool:
        """Return whether a response has arrived in time. Raises _NoResponse if the connection fails."""
        remaining_ms = timeout_ms
        step_ms = FIRST_CHECK_MS
        has_limit = self._limit_at < math.inf
        while not self._poller.poll(_shorten_to_limit(step_ms, self._limit_at) if has_limit else step_ms):
            if self.is_given_up():
                raise _NoResponse(DISCONNECTED)
            remaining_ms -= step_ms
            if remaining_ms <= 0 or (has_limit and time.monotonic() >= self._limit_at):
                return False
            step_ms = min(remaining_ms, CHECK_INTERVAL_MS)
        return True


class _StaleConnection(Exception):
    """The host accepts connections, but may have been unreachable when this one started. ZeroMQ does not try again."""


class _NoResponse(Exception):
    """`status` is SILENT or DISCONNECTED."""

    def __init__(self, status: int) -> None:
        self.status = status


class _Address(NamedTuple):
    """An endpoint with a numeric host."""

    host: str
    port: int
    source: str
    """In ZeroMQ's form SOURCE;HOST:PORT, the local address and its semicolon. It is usually empty."""

    @property
    def is_ipv6(self) -> bool:
        return ":" in self.host

    @property
    def url(self) -> str:
        host = f"[{self.host}]" if self.is_ipv6 else self.host
        return f"tcp://{self.source}{host}:{self.port}"


def _resolve(endpoint: str) -> _Address:
    """Look up the host of HOST:PORT. Raises _NoResponse if it is unknown.

    ZeroMQ could look up a name itself. But it gives up a connection only if its URL has the address in the normal form.
    """
    source, semicolon, destination = endpoint.rpartition(";")
    host, _, port = destination.rpartition(":")
    if not host or not port.isdecimal():
        raise ValueError(f"the endpoint {endpoint!r} is not HOST:PORT")

    family = AF_INET6 if endpoint.startswith("[") or host.startswith("[") else AF_INET
    return _Address(_look_up(host.strip("[]"), family), int(port), source + semicolon)


def _look_up(host: str, family: int) -> str:
    try:
        first_result, *_ = getaddrinfo(host, None, family, flags=AI_V4MAPPED)
    except (gaierror, UnicodeError):
        raise _NoResponse(DISCONNECTED) from None
    socket_address: Any = first_result[-1]
    # Unlike the first field of the address, this text includes the interface of a link-local address.
    numeric_host, _port = getnameinfo(socket_address, NI_NUMERICHOST | NI_NUMERICSERV)
    return numeric_host


def _is_host_reachable(address: _Address, timeout_ms: int) -> bool:
    """Whether the host accepts a plain TCP connection in time.

    ZeroMQ has a connect timeout too, but the socket stays writable after it. A timeout for the whole handshake would
    also leave a node that is only busy with other handshakes. The kernel of such a node still accepts connections.
    """
    try:
        (family, *_, socket_address), *_ = getaddrinfo(address.host, address.port)
        connection = tcp_socket(family)
    except OSError:  # this machine may lack IPv6
        return False

    with connection:
        connection.settimeout(timeout_ms / 1_000)
        # The TimeoutError of `connect` could not be told from that of a signal handler, which must end the call.
        return connection.connect_ex(socket_address) == 0


def _parse_response(frame: bytes, request_id: int) -> _Response:
    """Raises _NoResponse if the frame is the response to another request."""
    _version, response_id, status, cluster_id, _node_id, _term, revision, *result = msgpack.unpackb(frame)
    # A node that cannot read the ID of a request rejects it with the ID 0.
    is_unreadable = response_id == 0 and status != OK
    if response_id != request_id and not is_unreadable:
        raise _NoResponse(DISCONNECTED)
    return _Response(status, result, cluster_id, revision)


def _give_up_failed_connections(socket: zmq.Socket[bytes]) -> None:
    """Make ZeroMQ give up a connection that is refused, closed or broken, so that `is_given_up` can tell.

    This is optional. Without it, such an attempt ends at its timeout.
    """
    # By default, ZeroMQ reconnects. All clients of a restarted node would then return at the same moment.
    socket.reconnect_ivl = -1
    with suppress(zmq.ZMQError):  # libzmq before 4.3.5 lacks this option
        socket.set(zmq.RECONNECT_STOP, zmq.RECONNECT_STOP_CONN_REFUSED)
    # By default, a REQ socket that awaits a response is never writable.
    socket.req_relaxed = True

    # A host that has lost power closes no connection, so TCP must test those that are open.
    socket.tcp_keepalive = True
    socket.tcp_keepalive_idle = 1
    socket.tcp_keepalive_intvl = 1
    socket.tcp_keepalive_cnt = 2
    socket.tcp_maxrt = UNREACHABLE_MS


def main(endpoints: str, prefix: str) -> None:
    """Print the keys under a prefix, and then each change."""
    with closing(Client(endpoints.split(","))) as client, suppress(KeyboardInterrupt):
        values, revision = client.read(prefix)
        for key, current_value in values.items():
            print("put", key, current_value, flush=True)

        for kind, key, value in client.watch(prefix, revision):
            print("put" if kind == PUT else "delete", key, value, flush=True)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit("usage: python req_client.py HOST:PORT[,HOST:PORT…] PREFIX")
    main(*sys.argv[1:])
