"""A danube-raft client on one ZeroMQ REQ socket, with failover, exactly-once writes and watches.

Copy it into your program, or port it: it needs only pyzmq and msgpack. docs/build/req.md shows how a broker uses it.
As a program, `python req_client.py 127.0.0.1:7750 /topics/` prints the changes under a prefix, without authentication.
"""

from __future__ import annotations

import os
import random
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any

import msgpack
import zmq

PROTOCOL_VERSION = 1
ATTEMPT_MS, LARGE_ATTEMPT_MS, SMALL_REQUEST_BYTES = 1_000, 10_000, 1_024
"""The lowest timeout of a small and of a large request. Slowness raises it, because duplicates add to the load."""
POLL_MS, SHORT_POLL_MS, SILENCE_MS = 30_000, 2_000, 3_000
"""A watch needs a whole poll to notice a frozen node. The kernel notices a silent host after `SILENCE_MS`."""
RETRY_S = 30.0  # must stay below 3 minutes, after which nodes may no longer recognize a write as a duplicate
PUT, DELETE = 0, 1
FINAL_STATUSES = range(2, 11)  # these rejections also apply to all earlier attempts
NO_LEADER, OVERLOADED, TIMEOUT, UNCERTAIN, SILENT, FIRST_FATAL = 12, 13, 14, 100, 149, 150  # no node sends SILENT


class Rejected(Exception):
    """The request had no effect. `status` is one of the status codes in docs/reference/protocol.md."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"status {status}: {message}")
        self.status = status


class Uncertain(Exception):
    """The request has no result. If it is a write, it may have been applied, or may still be applied."""


class Client:
    """Sends one request at a time, so give each thread its own client. A forked process can keep using it.

    `endpoints` are the nodes' client addresses. `curve` is the output of `danube-raft key show --zmq --output json`.
    """

    def __init__(self, endpoints: Sequence[str], curve: Mapping[str, str] | None = None) -> None:
        self._pid = self._spread_ms = 0
        self._endpoints, self._curve, self._pack = list(endpoints), curve, msgpack.Packer().pack
        self._seen: list[int] | None = None  # the cluster ID and the highest revision: no response has an older state
        self._last_ms: dict[str, float] = {}  # the last latency of each operation
        self._connect()

    def close(self) -> None:
        """Close the socket."""
        if self._pid == os.getpid() and not self._monitor.closed:
            self._socket.disable_monitor()
            self._monitor.close()
            self._socket.close()

    __del__ = close  # an event for a monitor that was closed first would block all sockets of the process

    def call(self, op: str, *args: object, wait_ms: int = 0, consistency: str | None = None) -> Sequence[Any]:
        """Run an operation, and return its result fields. Raises Rejected or Uncertain.

        `wait_ms` repeats the argument of an operation that makes the node wait.
        """
        if self._pid != os.getpid():
            self._connect()
        self._serial += 1  # every attempt has the same client ID and serial, so the cluster applies a write once
        body, size = [self._client_id, self._serial, self._serial, *args], len(self._pack(args))
        attempt_ms = max(LARGE_ATTEMPT_MS if size > SMALL_REQUEST_BYTES else ATTEMPT_MS, 2 * self._last_ms.get(op, 0))
        sent_at, spread_s = time.monotonic(), self._spread_ms / 1_000 if op == "watch_poll" else 0
        deadline, backoff_s, seen, may_be_applied = sent_at + RETRY_S + 3 * spread_s, 0.01, self._seen, False
        while True:
            timeout_ms = wait_ms + int(min(attempt_ms, ATTEMPT_MS + 1_000 * (deadline - sent_at)))
            request = self._pack([PROTOCOL_VERSION, op, self._serial, timeout_ms, consistency, seen, *body])
            status, result = self._attempt(request, timeout_ms * 5 // 4)  # a working node reports its own timeout
            if status == 0:
                self._last_ms[op] = min(1_000 * (time.monotonic() - sent_at) - wait_ms, LARGE_ATTEMPT_MS / 2)
                return result
            # Once an attempt may have been applied, its revision identifies all later attempts as duplicates.
            may_be_applied |= status >= UNCERTAIN
            seen = seen if may_be_applied else self._seen
            if can_retry := status in (NO_LEADER, OVERLOADED, TIMEOUT, UNCERTAIN, SILENT) or status >= FIRST_FATAL:
                upload_s = min(size / 300_000, 1.5) if status in (OVERLOADED, TIMEOUT) else 0
                time.sleep(random.random() * max(backoff_s, upload_s, spread_s))
                backoff_s, attempt_ms = min(2 * backoff_s, 0.75), attempt_ms * (3 if status == SILENT else 1)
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
        poll, wait_ms = partial(self.call, "watch_poll", prefix, consistency="linearizable"), SHORT_POLL_MS
        while True:
            try:
                events, revision, _has_more, *extra = poll(revision, wait_ms, wait_ms=max(wait_ms, LARGE_ATTEMPT_MS))
            except (Rejected, Uncertain):  # the wait may have used up the time for retries
                events, revision, _has_more, *extra = poll(revision, SHORT_POLL_MS, wait_ms=LARGE_ATTEMPT_MS)
            # Nodes before 0.9.0 lack these fields, and only a read shows whether they are partitioned.
            wait_ms, is_current, self._spread_ms, *_ = (POLL_MS, *extra) if extra else (SHORT_POLL_MS, False, 0)
            if not events and not is_current:
                self.call("range", prefix, 1, consistency="linearizable")
            yield from ((kind, key, value) for kind, (key, value, *_), *_ in events)

    def _attempt(self, request: bytes, timeout_ms: int) -> tuple[int, Sequence[Any]]:
        # The connection may have ended since the last request, or an exception may have abandoned that request.
        if self._poller.poll(0) or not self._socket.get(zmq.EVENTS):
            self._connect()
        with suppress(zmq.Again):  # after a failed handshake, a blocking send would never return
            self._socket.send(request, zmq.DONTWAIT)
        if (self._socket, zmq.POLLIN) not in (ready := self._poller.poll(timeout_ms)):
            message = f"no response from {self._endpoints[0]}; check the endpoints and the access key"
            return UNCERTAIN if ready else SILENT, [message]
        _version, _id, status, cluster_id, _node_id, _term, revision, *result = msgpack.unpackb(self._socket.recv())
        if status in (0, TIMEOUT) and (self._seen is None or revision > self._seen[1]):
            self._seen = [cluster_id, revision]
        return status, result

    def _connect(self) -> None:
        self.close()
        socket: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.REQ)
        socket.linger, socket.ipv6 = 0, self._endpoints[0].startswith("[")
        socket.reconnect_ivl = 10**9  # the monitor reports a failed connection, and ZeroMQ does not replace it
        socket.tcp_keepalive = socket.tcp_keepalive_idle = socket.tcp_keepalive_intvl = 1
        socket.tcp_keepalive_cnt, socket.tcp_maxrt, socket.connect_timeout = 2, SILENCE_MS, SILENCE_MS
        self._socket, self._poller, address = socket, zmq.Poller(), f"inproc://{os.urandom(16).hex()}"
        self._monitor = socket.get_monitor_socket(zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED, address)
        self._poller.register(socket, zmq.POLLIN)
        self._poller.register(self._monitor, zmq.POLLIN)
        if self._curve is not None:
            for name in ("CURVE_SERVERKEY", "CURVE_PUBLICKEY", "CURVE_SECRETKEY"):
                socket.set_string(getattr(zmq, name), self._curve[f"ZMQ_{name}"])
        socket.connect(f"tcp://{self._endpoints[0]}")
        if self._pid != os.getpid():  # with its parent's client ID, a child's writes would be discarded as duplicates
            self._pid, self._client_id, self._serial = os.getpid(), random.SystemRandom().randrange(1, 2**53), 0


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
