"""A danube-raft client on one ZeroMQ REQ socket, with failover, exactly-once writes and watches.

Copy it into your program, or port it: it needs only pyzmq and msgpack. docs/build/req.md shows how a broker uses it.
As a program, `python req_client.py 127.0.0.1:7750 /topics/` prints the changes under a prefix, without authentication.
"""

import os
import random
import struct
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import chain
from socket import AF_INET, IPPROTO_TCP, SOCK_STREAM, fromfd
from typing import Any

import msgpack
import zmq

PROTOCOL_VERSION = 1
ATTEMPT_MS, LARGE_ATTEMPT_MS, PROBE_MS = 1_000, 10_000, 500  # from 1 KiB, a duplicate would prolong an overload
RESPONSE_MS = 25  # a node times out this much earlier than the client, which can then tell its timeout from silence
POLL_MS, SHORT_POLL_MS = 30_000, 2_000  # a watch needs a whole poll to notice a frozen node
CURRENT = False, False, True, True, False, True  # the default options of a poll, and then `current`
EMPTY_READ = [PROTOCOL_VERSION, "range", 1, None, "linearizable", *[None] * 4, "", *[None] * 3, *[False] * 3, "", ""]
RETRY_S = 30.0  # must stay below 3 minutes, after which nodes may no longer recognize a write as a duplicate
PUT, DELETE = 0, 1
INVALID_ARGUMENT, FINAL_STATUSES = 2, range(2, 11)  # these rejections also apply to all earlier attempts
NO_LEADER, OVERLOADED, TIMEOUT, UNCERTAIN, SILENT, FIRST_FATAL = 12, 13, 14, 100, 149, 150  # no node sends SILENT
TCP_INFO, BYTE_COUNTS = 11, struct.Struct("120x2Q")  # in Linux, the fields tcpi_bytes_acked and tcpi_bytes_received


class Rejected(Exception):
    """The request had no effect. `status` is one of the status codes in docs/reference/protocol.md."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"status {status}: {message}")
        self.status = status


class Uncertain(Exception):
    """The request has no result. If it is a write, it may have been applied, or may still be applied."""


class Client:
    """Sends one request at a time, so give each thread its own client. A forked process can keep using it."""

    def __init__(self, endpoints: Sequence[str], curve: Mapping[str, str] | None = None) -> None:
        """`endpoints` are client addresses. `curve` is the output of `danube-raft key show --zmq --output json`."""
        self._pid = self._serial = self._response_id = self._spread_ms = 0
        self._endpoints, self._curve, self._pack = list(endpoints), curve or {}, msgpack.Packer().pack
        self._seen: list[int] | None = None  # the cluster ID and the highest revision: no response has an older state
        self._is_node_old = False  # whether the node of this connection has rejected `current`
        self._connect()

    def close(self) -> None:
        """Close the socket."""
        if getattr(self, "_pid", 0) == os.getpid() and not self._monitor.closed:
            with suppress(zmq.ContextTerminated):
                self._socket.disable_monitor()
            self._monitor.close()
            self._socket.close()

    __del__ = close  # an event for a monitor that was closed first would block all sockets of the process

    def call(self, op: str, *args: object, wait_ms: int = 0, consistency: str | None = None) -> Sequence[Any]:
        """Return an operation's result fields, or raise Rejected or Uncertain. `wait_ms` extends each timeout."""
        if self._pid != os.getpid() or self._response_id != self._serial:  # an exception may have abandoned a request
            self._connect()
        self._serial += 1  # every attempt has the same client ID and serial, so the cluster applies a write once
        body, size_kib = [self._client_id, self._serial, self._serial, *args], len(self._pack(args)) // 1_024
        first_ms, probe_after_ms = (LARGE_ATTEMPT_MS, wait_ms + PROBE_MS) if size_kib else (ATTEMPT_MS, 0)
        sent_at, spread_s = time.monotonic(), self._spread_ms / 1_000 if op == "watch_poll" else 0
        attempt_ms, extra_ms, first_endpoint = first_ms, round(1.1 * (wait_ms + 1_000 * spread_s)), self._endpoints[0]
        deadline, backoff_s, seen, may_be_applied = sent_at + RETRY_S + 3 * spread_s, 0.01, self._seen, False
        while True:
            timeout_ms = extra_ms + round(min(attempt_ms, ATTEMPT_MS + 1_000 * (deadline - sent_at)))
            header = [PROTOCOL_VERSION, op, self._serial, timeout_ms - RESPONSE_MS, consistency, seen]
            status, result = self._attempt(self._pack(header + body), timeout_ms, probe_after_ms)
            if status == 0:
                return result
            may_be_applied |= status >= UNCERTAIN
            seen = seen if may_be_applied else self._seen  # the same revision identifies later attempts as duplicates
            if can_retry := status in (NO_LEADER, OVERLOADED, TIMEOUT, UNCERTAIN, SILENT) or status >= FIRST_FATAL:
                upload_s = min(size_kib / 300, 1.5) if status in (OVERLOADED, TIMEOUT) else 0
                pause_s = spread_s if self._endpoints[0] == first_endpoint else 0  # once per round of the endpoints
                time.sleep(random.random() * max(backoff_s, upload_s, pause_s))
                backoff_s = min(2 * backoff_s, 0.75)
                attempt_ms = 3 * attempt_ms if status == SILENT else first_ms + RESPONSE_MS
                self._endpoints.append(self._endpoints.pop(0))
                self._connect()
            # The deadline is checked last, because the process may have been paused during the sleep.
            if not can_retry or (sent_at := time.monotonic()) > deadline:
                if may_be_applied and status not in FINAL_STATUSES:
                    raise Uncertain(f"{op}: {result[0]}")
                raise Rejected(status, result[0])

    def read(self, prefix: str) -> tuple[dict[str, bytes], int]:
        """Return the values under a prefix, and the revision from which `watch` continues."""
        records, token, revision, *_ = self.call("range", prefix)
        while token is not None:
            page, token, revision, *_ = self.call("range", prefix, None, token)
            records += page
        return {key: value for key, value, *_ in records}, revision

    def watch(self, prefix: str, revision: int) -> Iterator[tuple[int, str, bytes | None]]:
        """Yield (PUT or DELETE, key, value) for each change after `revision`, without gaps or duplicates."""
        while True:
            events, revision = self._poll(prefix, revision)
            yield from [(kind, key, value) for kind, (key, value, *_), *_ in events]

    def _poll(self, prefix: str, revision: int) -> tuple[list[Any], int]:
        poll, wait_ms = ("watch_poll", prefix, revision), POLL_MS if self._spread_ms else 0  # first get the spread
        if not self._is_node_old:
            try:
                events, revision, _, self._spread_ms, *_ = self.call(*poll, wait_ms, *CURRENT, wait_ms=wait_ms)
            except (Rejected, Uncertain) as error:  # the node is older than 0.9.0, or the wait has used up the retries
                self._is_node_old = isinstance(error, Rejected) and error.status == INVALID_ARGUMENT
            else:
                return events, revision
        events, revision, *_ = self.call(*poll, SHORT_POLL_MS, wait_ms=SHORT_POLL_MS)
        if not events:  # this read fails over from a node that is partitioned or lags
            self.call("range", prefix, 1, consistency="linearizable")
        return events, revision

    def _attempt(self, request: bytes, timeout_ms: int, probe_after_ms: int) -> tuple[int, Sequence[Any]]:
        if self._monitor.get(zmq.EVENTS) != zmq.POLLOUT and self._await_response(0) != SILENT:  # the connection ended
            self._connect()
        unsent_count = probe_after_ms and self._read_byte_count()
        with suppress(zmq.Again):  # after a failed handshake, a blocking send would never return
            self._socket.send(request, zmq.DONTWAIT)
        first_ms, waited_ms, count = 1 + (probe_after_ms or timeout_ms) // 2, 0, 0
        while status := self._await_response(waited_ms or first_ms):  # a narrow link gets more time while bytes move
            waited_ms, last_count, count = 2 * waited_ms or first_ms, count, self._read_byte_count()
            is_stalled = waited_ms > first_ms and count - last_count < 2_048  # a handshake and a small request are less
            is_lost = 0 < count == unsent_count  # no byte has arrived, as when a NAT has forgotten the connection
            if status != SILENT or (is_stalled and (waited_ms > timeout_ms or self._can_retry_help(is_lost))):
                message = f"no response from {self._endpoints[0]}; check the endpoints and the access key"
                return status if waited_ms > timeout_ms else UNCERTAIN, [message]
            waited_ms += PROBE_MS if is_stalled else 0
        _, self._response_id, status, cluster_id, _, _, revision, *result = msgpack.unpackb(self._socket.recv())
        if status in (0, TIMEOUT) and (self._seen is None or revision > self._seen[1]):
            self._seen = [cluster_id, revision]
        return status, result

    def _can_retry_help(self, is_lost: bool) -> bool:
        """Whether some node serves a small read on a new connection, while this client's node or connection fails."""
        with ExitStack() as stack:
            sockets = [stack.enter_context(self._create_socket(endpoint)) for endpoint in self._endpoints]
            for socket, endpoint in zip(sockets, self._endpoints, strict=True):
                socket.connect(f"tcp://{endpoint}")
                with suppress(zmq.Again):
                    socket.send(self._pack(EMPTY_READ), zmq.DONTWAIT)
            has_response = self._socket.poll(PROBE_MS)
            successes = [socket.poll(0) and msgpack.unpackb(socket.recv())[2] == 0 for socket in sockets]
        return any(successes) and (is_lost or not successes[0]) and not has_response

    def _await_response(self, timeout_ms: int) -> int:
        while (ready := zmq.zmq_poll(self._poll_items, timeout_ms)) and ready[0][0] is self._monitor:
            event, self._fd = struct.unpack_from("=Hi", self._monitor.recv_multipart()[0])
            if event != zmq.EVENT_CONNECTED:
                return UNCERTAIN
        return 0 if ready else SILENT

    def _read_byte_count(self) -> int:
        with suppress(OSError, struct.error), fromfd(self._fd, AF_INET, SOCK_STREAM) as connection:
            return sum(BYTE_COUNTS.unpack(connection.getsockopt(IPPROTO_TCP, TCP_INFO, BYTE_COUNTS.size)))
        return 0

    def _create_socket(self, endpoint: str) -> zmq.Socket[bytes]:
        zmq.Context.instance().max_sockets |= 4_095  # type: ignore[operator]  # a monitor takes two more sockets
        socket: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.REQ)
        socket.linger, socket.ipv6, socket.reconnect_ivl = 0, endpoint.startswith("["), 10**9  # no reconnect
        socket.tcp_keepalive = socket.tcp_keepalive_idle = socket.tcp_keepalive_intvl = 1
        socket.tcp_keepalive_cnt, socket.tcp_maxrt, socket.connect_timeout = 2, 3_000, 3_000
        for name in ("CURVE_SERVERKEY", "CURVE_PUBLICKEY", "CURVE_SECRETKEY") if self._curve else ():
            socket.set_string(getattr(zmq, name), self._curve[f"ZMQ_{name}"])
        return socket

    def _connect(self) -> None:
        self.close()
        socket = self._create_socket(self._endpoints[0])
        events = zmq.EVENT_CONNECTED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED
        self._socket, self._monitor = socket, socket.get_monitor_socket(events, f"inproc://{os.urandom(16).hex()}")
        self._poll_items = [(socket, zmq.POLLIN), (self._monitor, zmq.POLLIN)]
        self._fd, self._response_id, self._is_node_old = -1, 0, False
        socket.connect(f"tcp://{self._endpoints[0]}")
        if self._pid != os.getpid():  # with its parent's client ID, a child's writes would be discarded as duplicates
            self._pid, self._client_id, self._serial = os.getpid(), random.SystemRandom().randrange(1, 2**53), 0


def main(endpoints: str, prefix: str) -> None:
    """Print the keys under a prefix, and then each change."""
    with closing(Client(endpoints.split(","))) as client, suppress(KeyboardInterrupt):
        values, revision = client.read(prefix)
        for kind, key, value in chain([(PUT, *item) for item in values.items()], client.watch(prefix, revision)):
            print("put" if kind == PUT else "delete", key, value, flush=True)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit("usage: python req_client.py HOST:PORT[,HOST:PORT…] PREFIX")
    main(*sys.argv[1:])
