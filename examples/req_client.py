"""A danube-raft client on one ZeroMQ REQ socket, with failover, exactly-once writes and watches.

Copy it into your program, or port it: it needs only pyzmq and msgpack. docs/build/req.md shows how a broker uses it.
As a program, it prints the changes under a prefix, in a cluster without authentication:

    python req_client.py 127.0.0.1:7750,127.0.0.1:7751,127.0.0.1:7752 /topics/
"""

from __future__ import annotations

import os
import random
import secrets
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from typing import Any

import msgpack
import zmq

PROTOCOL_VERSION = 1
ATTEMPT_MS = 1_000
"""How long a failed node may delay a request, before the client fails over."""
SMALL_REQUEST_BYTES = 1_024
LARGE_ATTEMPT_MS = 10_000
"""How long a working node may take for a larger request, because each retry would add to its load."""
EMPTY_READ = ["", None, None, None, False, False, False, "", ""]
"""The arguments of a `range` that needs no permission."""
POLL_MS = 2_000
RETRY_S = 30.0
"""Must stay below 3 minutes, after which nodes may no longer recognize a write as a duplicate."""
PUT, DELETE = 0, 1

FINAL_STATUSES = range(2, 11)
"""Rejections that also apply to all earlier attempts."""
NO_LEADER, OVERLOADED, TIMEOUT, UNCERTAIN, FIRST_FATAL = 12, 13, 14, 100, 150


class Rejected(Exception):
    """The request had no effect. `status` is one of the status codes in docs/reference/protocol.md."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"status {status}: {message}")
        self.status = status


class Uncertain(Exception):
    """The request has no result. If it is a write, it may have been applied, or may still be applied."""


class Client:
    """Sends one request at a time, so give each thread its own client. A forked process can keep using it.

    `endpoints` are the client addresses of the nodes. With authentication enabled, `curve` is the output of
    `danube-raft key show --zmq --output json`.
    """

    def __init__(self, endpoints: Sequence[str], curve: Mapping[str, str] | None = None) -> None:
        self._endpoints, self._curve = list(endpoints), curve
        self._seen: list[int] | None = None
        """The cluster ID and the highest revision so far. No node responds from an older state."""
        self._deadline = 0.0
        self._start_session()

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def call(self, op: str, *args: object, wait_ms: int = 0, consistency: str | None = None) -> Sequence[Any]:
        """Run an operation, and return its result fields. Raises Rejected or Uncertain.

        `wait_ms` repeats the argument of an operation that makes the node wait.
        """
        if self._pid != os.getpid():
            self._start_session()
        # Every attempt has the same client ID and serial, so the cluster applies a write once.
        self._serial += 1
        is_small = len(msgpack.packb(args)) <= SMALL_REQUEST_BYTES
        timeout_ms = (ATTEMPT_MS if is_small else LARGE_ATTEMPT_MS) + wait_ms
        header = [PROTOCOL_VERSION, op, self._serial, timeout_ms, consistency]
        self._deadline, backoff_s, may_be_applied = time.monotonic() + RETRY_S, 0.01, False
        while True:
            # Once an attempt may have been applied, its revision identifies all later attempts as duplicates.
            if not may_be_applied:
                request = msgpack.packb([*header, self._seen, self._client_id, self._serial, self._serial, *args])
            status, result = self._attempt(request, ATTEMPT_MS + wait_ms)
            if status == 0:
                return result
            may_be_applied |= status >= UNCERTAIN
            can_retry = status in (NO_LEADER, OVERLOADED, TIMEOUT, UNCERTAIN) or status >= FIRST_FATAL
            if can_retry:
                self._fail_over()
                if status in (OVERLOADED, TIMEOUT):
                    backoff_s = max(backoff_s, min(len(request) / 500_000, 1))  # a retry uploads the request again
                time.sleep(backoff_s * random.uniform(0.5, 1))
                backoff_s = min(2 * backoff_s, 0.5)
            # The deadline is checked last, because the process may have been paused during the sleep.
            if not can_retry or time.monotonic() > self._deadline:
                if may_be_applied and status not in FINAL_STATUSES:
                    raise Uncertain(f"{op}: {result[0]}")
                raise Rejected(status, result[0])

    def read(self, prefix: str) -> tuple[dict[str, bytes], int]:
        """Return the values under a prefix, and the revision from which `watch` continues."""
        values: dict[str, bytes] = {}
        token = None
        while True:
            records, token, revision, *_ = self.call("range", prefix, None, token)
            values.update((key, value) for key, value, *_ in records)
            if token is None:
                return values, revision

    def watch(self, prefix: str, revision: int) -> Iterator[tuple[int, str, bytes | None]]:
        """Yield (PUT or DELETE, key, value) for each change after `revision`, without gaps or duplicates."""
        while True:
            events, revision, *_ = self.call("watch_poll", prefix, revision, POLL_MS, wait_ms=POLL_MS)
            if not events:
                # A node that is partitioned or lags has no events either. This read of one key fails over from it.
                self.call("range", prefix, 1, consistency="linearizable")
            for kind, (key, value, *_), *_ in events:
                yield kind, key, value

    def _start_session(self) -> None:
        # Each process needs its own session. A ZeroMQ socket does not survive a fork, and with its parent's client ID,
        # the writes of a child would be discarded as duplicates.
        self._client_id = 1 + secrets.randbelow(2**53)
        self._serial = 0
        self._socket = self._connect(self._endpoints[0])
        self._pid = os.getpid()

    def _attempt(self, request: bytes, timeout_ms: int) -> tuple[int, Sequence[Any]]:
        if not self._send_and_wait(request, timeout_ms):
            return UNCERTAIN, [f"no response from {self._endpoints[0]}; check the endpoints and the access key"]
        _version, _request_id, status, cluster_id, _node_id, _term, revision, *result = msgpack.unpackb(
            self._socket.recv()
        )
        if status in (0, TIMEOUT) and (self._seen is None or revision > self._seen[1]):
            self._seen = [cluster_id, revision]
        return status, result

    def _send_and_wait(self, request: bytes, timeout_ms: int) -> bool:
        """Return True once a response has arrived, or False once the connection or the node has failed."""
        monitor = self._socket.get_monitor_socket(zmq.EVENT_DISCONNECTED, f"inproc://{secrets.token_hex()}")
        try:
            # ZeroMQ does not reconnect after some failed handshakes. A blocking send would then never return.
            self._socket.send(request, zmq.DONTWAIT)
            self._socket.poll(timeout_ms - ATTEMPT_MS // 2)
            # A socket that ZeroMQ has given up is not writable, and one that it has reconnected has an event.
            while self._socket.get(zmq.EVENTS) == zmq.POLLOUT and not monitor.poll(0):
                if self._has_node_failed(len(request)) or time.monotonic() > self._deadline:
                    break
            return bool(self._socket.poll(0))
        except zmq.Again:
            return False
        finally:
            self._socket.disable_monitor()
            monitor.close()

    def _has_node_failed(self, request_bytes: int) -> bool:
        """Probe all nodes on new connections, where the probes do not wait behind a large request or response."""
        probe = msgpack.packb([PROTOCOL_VERSION, "range", 1, ATTEMPT_MS, "linearizable", *[None] * 4, *EMPTY_READ])
        with ExitStack() as stack:
            sockets = [stack.enter_context(self._connect(endpoint)) for endpoint in self._endpoints]
            for socket in sockets:
                with suppress(zmq.Again):
                    socket.send(probe, zmq.DONTWAIT)
            self._socket.poll(ATTEMPT_MS // 2)
            successes = [socket.poll(0) and msgpack.unpackb(socket.recv())[2] == 0 for socket in sockets]
        # While no node succeeds, a large request would only add to the backlog.
        return not successes[0] and (any(successes) or request_bytes <= SMALL_REQUEST_BYTES)

    def _fail_over(self) -> None:
        self._socket.close()
        self._endpoints.append(self._endpoints.pop(0))
        self._socket = self._connect(self._endpoints[0])

    def _connect(self, endpoint: str) -> zmq.Socket[bytes]:
        socket: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.REQ)
        socket.linger = 0
        # The socket stays usable if an exception, such as KeyboardInterrupt, abandons a request.
        socket.req_relaxed = socket.req_correlate = True
        socket.ipv6 = endpoint.startswith("[")
        if self._curve is not None:
            socket.curve_serverkey = self._curve["ZMQ_CURVE_SERVERKEY"].encode()
            socket.curve_publickey = self._curve["ZMQ_CURVE_PUBLICKEY"].encode()
            socket.curve_secretkey = self._curve["ZMQ_CURVE_SECRETKEY"].encode()
        socket.connect(f"tcp://{endpoint}")
        return socket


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
