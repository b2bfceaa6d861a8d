"""The load generator of `danube-raft bench`: a closed loop in one process.

Every client has exactly one request in flight. The clients share the connections, and the connections are spread over
the endpoints. When several responses arrive on a connection, the next requests of their clients are sent in one
message.

The generator often shares CPUs with the nodes that it measures, so requests must be cheap to produce. They are encoded
before the run starts, except for one integer that serves as request ID, serial and low_water.

The generator never retries, and it counts every rejection. A missing or unexpected response aborts the run with an
error. The latency of a request is measured from the client's previous response to this response, so it includes the
generator's own work.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections.abc import Callable, Iterable, Sequence
from itertools import compress
from typing import Any, NamedTuple

import msgpack
import zmq

from danube_raft.client.core.call import decode_error
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.link import open_context, open_dealer, poll_timeout_ms
from danube_raft.client.core.watch_protocol import PROGRESS_INTERVAL_MS
from danube_raft.errors import DanubeRaftError, NoConnection, Timeout
from danube_raft.kv.gc_tuning import gc_paused
from danube_raft.net import describe_dns_failures, ipc_url, is_ip_address, is_unix_endpoint, resolve
from danube_raft.wire import client as wire
from danube_raft.wire.client import REPLY_REQUEST_ID, REPLY_STATUS, WireReply
from danube_raft.wire.codec import pack
from danube_raft.wire.declarations import Operation
from danube_raft.wire.key_operations import DeleteOp, GetOp
from danube_raft.wire.limits import MAX_INTEGER
from danube_raft.wire.watch_operations import WatchCreditOp, WatchOp

from ..progress import ProgressBar

TIMEOUT_CHECK_INTERVAL_S = 0.25
"""Interval between checks for requests that have timed out."""
WATCH_CREDIT_BYTES = 8 << 20
"""More than the usual credit of a watch: the generator must not slow down the events that it measures."""
KEEP_ALIVE_INTERVAL_S = PROGRESS_INTERVAL_MS / 1000
"""Time between two keep-alives of a watch: a node closes a watch whose client sends nothing for 30 s."""

_MSGPACK_UINT32_TAG = b"\xce"
"""MessagePack: an unsigned 32-bit number follows."""


def key_name(key_prefix: str, index: int) -> str:
    """The name of a key below a path that ends with a slash. In the etcd baseline, that is `/topics/default/`."""
    return f"{key_prefix}t{index}"


class RequestTemplates(NamedTuple):
    """The parts of the requests: head, request ID, the client's middle, tail.

    A write has the ID twice more before the tail.
    """

    header_start: bytes
    encoded_client_fields: list[bytes]
    is_write: bool
    encoded_key_arguments: list[bytes]


def _encode_header(
    op: str, field_count: int, timeout_ms: int, consistency: str | None, session_token: tuple[int, int] | None
) -> tuple[bytes, bytes]:
    """The bytes before and after the request id, up to the client id."""
    # The length of the array is the low half of its first byte.
    header_start = bytes([0x90 | field_count, wire.VERSION]) + pack(op) + _MSGPACK_UINT32_TAG
    return header_start, pack(timeout_ms) + pack(consistency) + pack(session_token)


def _pack_request(op: Operation[Any], request_id: int, timeout_ms: int | None = None) -> bytes:
    """Pack a request without its trailing default arguments, like the requests of a run."""
    return wire.pack_request(op.declaration.name, request_id, *op.to_wire(0), timeout_ms=timeout_ms)


def put_templates(clients: int, keys: list[str], value: bytes, timeout_ms: int) -> RequestTemplates:
    """Puts. Each client has a session of its own, with one serial in flight."""
    header_start, header_end = _encode_header("put", wire.ARGS + 2, timeout_ms, consistency=None, session_token=None)
    session_ids = [random.SystemRandom().randrange(1, MAX_INTEGER) for _ in range(clients)]
    encoded_client_fields = [header_end + pack(session_id) + _MSGPACK_UINT32_TAG for session_id in session_ids]
    encoded_key_arguments = [pack(key) + pack(value) for key in keys]
    return RequestTemplates(
        header_start, encoded_client_fields, is_write=True, encoded_key_arguments=encoded_key_arguments
    )


def get_templates(
    clients: int, keys: list[str], consistency: str, session_token: tuple[int, int], timeout_ms: int
) -> RequestTemplates:
    """Gets, with the token of a client that has seen all keys."""
    header_start, header_end = _encode_header("get", wire.ARGS + 1, timeout_ms, consistency, session_token)
    empty_session_fields = pack(None) * 3
    encoded_client_fields = [header_end + empty_session_fields] * clients
    encoded_key_arguments = [pack(key) for key in keys]
    return RequestTemplates(
        header_start, encoded_client_fields, is_write=False, encoded_key_arguments=encoded_key_arguments
    )


class Watchers:
    """The watches of a run, and the events that they have received. Their request ids are 1, 2, 3…"""

    def __init__(self, watch_count: int) -> None:
        self.events = [0] * (watch_count + 1)
        self.revisions = [0] * (watch_count + 1)
        self.open_watch_count = 0
        self.last_event_at = 0.0
        self._unacknowledged_bytes = [0] * (watch_count + 1)

    def handle_frame(self, reply: WireReply, size_bytes: int, now: float) -> bytes:
        """Process one watch frame and return the credit to send, if any. Raises the error that closed the watch."""
        watch_id = reply[REPLY_REQUEST_ID]
        if reply[REPLY_STATUS] != wire.STATUS_OK:
            raise decode_error(reply)
        frame = wire.read_watch_frame(reply[wire.REPLY_RESULT :])

        if isinstance(frame, wire.ProgressFrame):
            if self.revisions[watch_id] == 0:
                self.open_watch_count += 1
            self.revisions[watch_id] = max(self.revisions[watch_id], frame.revision)
            return b""

        if frame.revision <= self.revisions[watch_id]:
            raise DanubeRaftError(
                f"the revision of a watch decreased from {self.revisions[watch_id]} to {frame.revision}"
            )
        self.revisions[watch_id] = frame.revision - 1 if frame.has_more else frame.revision
        self.events[watch_id] += len(frame.events)
        self.last_event_at = now

        self._unacknowledged_bytes[watch_id] += size_bytes
        is_credit_due = self._unacknowledged_bytes[watch_id] >= WATCH_CREDIT_BYTES // 4
        return self.build_flow_control_request(watch_id) if is_credit_due else b""

    def build_flow_control_request(self, watch_id: int) -> bytes:
        """The request that returns the credit that a watch has used.

        It also keeps the watch alive, even with 0 bytes.
        """
        credit = self._unacknowledged_bytes[watch_id]
        self._unacknowledged_bytes[watch_id] = 0
        return wire.pack_operation(WatchCreditOp(watch=watch_id, credit_bytes=credit), 0)


class RunResult(NamedTuple):
    """The latency of each successful request, the duration of the run (both in seconds), and the rejections."""

    latencies: list[float]
    elapsed_s: float
    errors: int
    first_error: DanubeRaftError | None


class LoadGenerator:
    """Connections to a cluster, on which `run` puts load."""

    def __init__(self, endpoints: Sequence[str], connections: int, timeout_ms: int, keyring: Keyring) -> None:
        self._timeout_ms = timeout_ms
        self._context = open_context()
        self._context.set(zmq.MAX_SOCKETS, connections + 1)
        self._poller = zmq.Poller()
        self._unpacker = msgpack.Unpacker(use_list=False, max_ext_len=0, max_buffer_size=1 << 26)
        self.watchers = Watchers(0)
        self._last_keep_alive_at = 0.0
        self._next_request_id = 1
        self.sockets: list[zmq.Socket[bytes]] = []

        with contextlib.ExitStack() as cleanup:
            cleanup.callback(self.close)
            addresses = [
                endpoint if is_ip_address(endpoint) or is_unix_endpoint(endpoint) else resolve(endpoint)
                for endpoint in endpoints
            ]
            for index in range(connections):
                endpoint = endpoints[index % len(endpoints)]
                address = addresses[index % len(endpoints)]
                if not address:
                    raise NoConnection(describe_dns_failures([endpoint]) or f"cannot connect to {endpoint}")
                self.sockets.append(open_dealer(self._context, keyring.key_for_endpoint(endpoint)))
                self.sockets[-1].ipv6 = address.startswith("[")
                self.sockets[-1].connect(ipc_url(address) if is_unix_endpoint(address) else f"tcp://{address}")
            self._wait_connected(endpoints)
            cleanup.pop_all()

    def _wait_connected(self, endpoints: Sequence[str]) -> None:
        deadline = time.monotonic() * 1000 + self._timeout_ms
        for index, socket in enumerate(self.sockets):
            if not socket.poll(poll_timeout_ms(deadline - time.monotonic() * 1000), zmq.POLLOUT):
                endpoint = endpoints[index % len(endpoints)]
                raise NoConnection(f"no connection to {endpoint} within {self._timeout_ms} ms")
            self._poller.register(socket, zmq.POLLIN)

    def get(self, key: str) -> WireReply:
        """Read one key outside of a run, and return the whole reply. Raises the error in it, or Timeout."""
        socket = self.sockets[0]
        socket.send(_pack_request(GetOp(key=key), 0, self._timeout_ms))
        if not socket.poll(self._timeout_ms):
            raise Timeout(f"no response to get within {self._timeout_ms} ms")
        (reply,) = wire.unpack_replies(socket.recv())
        if reply[REPLY_STATUS] != wire.STATUS_OK:
            raise decode_error(reply)
        return reply

    def wait_for_in_flight_writes(self, key: str, timeout_ms: int) -> None:
        """Wait for all puts to finish by deleting `key`, which need not exist. Raises Timeout or NoConnection."""
        request_id = self._next_request_id
        for socket in self.sockets:
            self._send(socket, _pack_request(DeleteOp(key=key), request_id, timeout_ms))

        deadline = time.monotonic() * 1000 + timeout_ms
        for socket in self.sockets:
            has_reply = False
            while not has_reply:
                if not socket.poll(poll_timeout_ms(deadline - time.monotonic() * 1000)):
                    raise Timeout(f"no response within {timeout_ms} ms")
                has_reply = any(reply[REPLY_REQUEST_ID] == request_id for reply in wire.unpack_replies(socket.recv()))

    def watch(self, prefixes: Sequence[str]) -> Watchers:
        """Open a watch for each prefix, from the next revision on. Raises Timeout if one is not open in time."""
        watch_count = len(prefixes)
        self.watchers = Watchers(watch_count)
        from_revision = self.get(prefixes[0])[wire.REPLY_REVISION] + 1
        ops = [
            WatchOp(prefixes=(prefix,), from_revision=from_revision, credit_bytes=WATCH_CREDIT_BYTES)
            for prefix in prefixes
        ]

        self._send_for_each_watch(lambda watch_id: _pack_request(ops[watch_id - 1], watch_id))
        self._last_keep_alive_at = time.perf_counter()
        self.receive_events(lambda: self.watchers.open_watch_count == watch_count, self._timeout_ms / 1000)
        if self.watchers.open_watch_count < watch_count:
            raise Timeout(
                f"{self.watchers.open_watch_count} of {watch_count} watches are open after {self._timeout_ms} ms"
            )
        return self.watchers

    def _send_for_each_watch(self, build_request: Callable[[int], bytes]) -> None:
        """Send a request for each watch ID. The watches that share a connection share a message."""
        for socket_index, socket in enumerate(self.sockets):
            if watch_ids := range(1 + socket_index, len(self.watchers.events), len(self.sockets)):
                self._send(socket, b"".join(map(build_request, watch_ids)))

    def _keep_watches_alive(self, now: float) -> None:
        if now - self._last_keep_alive_at >= KEEP_ALIVE_INTERVAL_S:
            self._last_keep_alive_at = now
            self._send_for_each_watch(self.watchers.build_flow_control_request)

    def receive_events(self, is_done: Callable[[], bool], idle_timeout_s: float) -> None:
        """Receive watch frames until `is_done` returns true, or until no frame has arrived for `idle_timeout_s`."""
        last_frame_at = time.perf_counter()
        while not is_done() and time.perf_counter() - last_frame_at < idle_timeout_s:
            for socket, _ in self._poller.poll(100):
                last_frame_at = time.perf_counter()
                credit = b"".join([self._handle_frame(reply, last_frame_at) for reply in self._receive_replies(socket)])
                if credit:
                    self._send(socket, credit)
            self._keep_watches_alive(time.perf_counter())

    def _receive_replies(self, socket: zmq.Socket[bytes]) -> msgpack.Unpacker:
        """The replies in all messages that have arrived on a connection."""
        unpacker = self._unpacker
        while True:
            try:
                unpacker.feed(socket.recv(zmq.NOBLOCK))
            except zmq.Again:
                break
        self._unpacked_byte_offset = unpacker.tell()
        return unpacker

    def _send(self, socket: zmq.Socket[bytes], body: bytes) -> None:
        try:
            socket.send(body, zmq.NOBLOCK)
        except zmq.Again:
            raise NoConnection("a connection was lost while requests were in flight") from None

    def _handle_frame(self, reply: WireReply, now: float) -> bytes:
        end_offset = self._unpacker.tell()
        frame_bytes = end_offset - self._unpacked_byte_offset
        self._unpacked_byte_offset = end_offset
        return self.watchers.handle_frame(reply, frame_bytes, now)

    @gc_paused()  # a garbage collection pause here would be attributed to the nodes
    def run(self, templates: RequestTemplates, key_indexes: list[list[int]]) -> RunResult:
        """Run the load: client `c` sends sequential requests for the keys `key_indexes[c]`.

        Raises Timeout if a request gets no response, and DanubeRaftError if a response matches no request.
        """
        first_request_id = self._reserve_request_ids(len(key_indexes), max(map(len, key_indexes)))
        group = ClientGroup(templates, key_indexes, first_request_id)
        with ProgressBar(
            "running", sum(map(len, key_indexes)), "requests", lambda: len(group.latencies) + group.error_count
        ):
            return self._run_clients(group, key_indexes)

    def _run_clients(self, group: ClientGroup, key_indexes: list[list[int]]) -> RunResult:
        try:
            started_at = time.perf_counter()
            for socket_index, socket in enumerate(self.sockets):
                if clients := range(socket_index, len(key_indexes), len(self.sockets)):
                    self._send(socket, group.encode_initial_requests(clients, started_at))

            now = started_at
            timeouts_checked_at = started_at
            while group.active_client_count:
                for socket, _ in self._poller.poll(int(TIMEOUT_CHECK_INTERVAL_S * 1000)):
                    now = time.perf_counter()
                    body = group.handle_replies(self._receive_replies(socket), self._handle_frame, now)
                    if body:
                        self._send(socket, body)
                if time.perf_counter() - timeouts_checked_at > TIMEOUT_CHECK_INTERVAL_S:
                    timeouts_checked_at = time.perf_counter()
                    group.check_timeouts(timeouts_checked_at, self._timeout_ms / 1000)
                    self._keep_watches_alive(timeouts_checked_at)
        except ValueError as error:
            raise DanubeRaftError(f"a response is not valid MessagePack: {type(error).__name__}") from None
        return RunResult(group.latencies, now - started_at, group.error_count, group.first_error)

    def _reserve_request_ids(self, clients: int, requests_per_client: int) -> int:
        """Return the first request ID of a run: a multiple of `clients`, above the IDs of watches and earlier runs."""
        first_request_id = (max(self._next_request_id, len(self.watchers.events)) // clients + 1) * clients
        self._next_request_id = first_request_id + clients * (requests_per_client + 1)
        assert self._next_request_id < 1 << 32
        return first_request_id

    def close(self) -> None:
        """Close all connections."""
        for socket in self.sockets:
            socket.close()
        self._context.term()


class ClientGroup:
    """The clients of one run. The request IDs of client `c` are congruent to `c` modulo the number of clients."""

    def __init__(self, templates: RequestTemplates, key_indexes: list[list[int]], first_request_id: int) -> None:
        self.latencies: list[float] = []
        self.error_count = 0
        self.first_error: DanubeRaftError | None = None
        self.active_client_count = len(key_indexes)
        self._templates = templates
        self._unsent_key_arguments = [
            map(templates.encoded_key_arguments.__getitem__, indexes) for indexes in key_indexes
        ]
        self._first_request_id = first_request_id
        self._in_flight_ids = [first_request_id + client for client in range(len(key_indexes))]
        self._sent_at = [0.0] * len(key_indexes)

    def encode_initial_requests(self, clients: Iterable[int], now: float) -> bytes:
        """The first requests of some clients."""
        parts: list[bytes] = []
        for client in clients:
            self._sent_at[client] = now
            request_id = self._in_flight_ids[client].to_bytes(4, "big")
            parts += (self._templates.header_start, request_id, self._templates.encoded_client_fields[client])
            if self._templates.is_write:
                parts += (request_id, _MSGPACK_UINT32_TAG, request_id)
            parts.append(next(self._unsent_key_arguments[client]))
        return b"".join(parts)

    def handle_replies(
        self,
        replies: Iterable[WireReply],
        on_frame: Callable[[WireReply, float], bytes],
        now: float,
    ) -> bytes:
        """Process responses and return the next requests of their clients. This is the hot loop of a run."""
        header_start, client_parts, is_write, _ = self._templates
        in_flight_ids = self._in_flight_ids
        sent_at = self._sent_at
        key_parts = self._unsent_key_arguments
        record_latency = self.latencies.append
        first_request_id = self._first_request_id
        clients = len(in_flight_ids)

        parts: list[bytes] = []
        for reply in replies:
            request_id = reply[REPLY_REQUEST_ID]
            if request_id < first_request_id:
                parts.append(on_frame(reply, now))
                continue
            client = request_id % clients
            if in_flight_ids[client] != request_id:
                raise DanubeRaftError(
                    f"received a response to request {request_id}, but client {client} is waiting for request "
                    f"{in_flight_ids[client]}"
                )

            if reply[REPLY_STATUS]:
                self.error_count += 1
                self.first_error = self.first_error or decode_error(reply)
            else:
                record_latency(now - sent_at[client])

            encoded_key_argument = next(key_parts[client], None)
            if encoded_key_argument is None:
                in_flight_ids[client] = 0
                self.active_client_count -= 1
                continue

            request_id += clients
            in_flight_ids[client] = request_id
            sent_at[client] = now
            encoded_request_id = request_id.to_bytes(4, "big")
            if is_write:
                parts += (
                    header_start,
                    encoded_request_id,
                    client_parts[client],
                    encoded_request_id,
                    _MSGPACK_UINT32_TAG,
                    encoded_request_id,
                    encoded_key_argument,
                )
            else:
                parts += (header_start, encoded_request_id, client_parts[client], encoded_key_argument)
        return b"".join(parts)

    def check_timeouts(self, now: float, timeout_s: float) -> None:
        """Raise Timeout if a request has had no response for `timeout_s`."""
        count = sum(now - sent_at > timeout_s for sent_at in compress(self._sent_at, self._in_flight_ids))
        if count:
            raise Timeout(f"{count} requests got no response within {timeout_s:g} s; {len(self.latencies)} succeeded")
