"""The load generator of `danube-raft bench`: a closed loop in one process.

Every client has exactly one request in flight. The clients share the connections, and the connections are spread over
the endpoints. When several responses arrive on a connection, the next requests of their clients are sent in one
message.

The generator often shares CPUs with the nodes that it measures, so requests must be cheap to produce. They are encoded
before the run starts, except for one number that serves as request ID, serial and low_water.

The generator never retries, and it counts every rejection. A missing or unexpected response aborts the run with an
error. The latency of a request is measured from the client's previous response to this response, so it includes the
generator's own work.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import msgpack
import zmq

from danube_raft.client.core.call import error_of
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.link import dealer, open_context, whole_ms
from danube_raft.client.core.watch_protocol import PROBE_MS
from danube_raft.errors import DanubeRaftError, NoConnection, Timeout
from danube_raft.kv.gc_tuning import collector_paused
from danube_raft.net import describe_dns_failures, is_ip_address, resolve
from danube_raft.wire import client as wire
from danube_raft.wire.codec import pack
from danube_raft.wire.limits import MAX_INTEGER

from ..progress import ProgressBar

CHECK_S = 0.25
"""Interval between checks for requests that have timed out."""
CREDIT_BYTES = 8 << 20
"""More than the usual credit of a watch: the generator must not slow down the events that it measures."""
KEEP_ALIVE_S = PROBE_MS / 1000
"""Time between two keep-alives of a watch: a node closes a watch whose client sends nothing for 30 s."""

_NUMBER = b"\xce"
"""MessagePack: an unsigned 32-bit number follows."""


def key_name(path: str, number: int) -> str:
    """The name of a key below a path that ends with a slash. In the etcd baseline, that is `/topics/default/`."""
    return f"{path}t{number}"


class Work(NamedTuple):
    """The parts of the requests: head, number, the client's middle, tail.

    A write has the number twice more before the tail.
    """

    head: bytes
    middles: list[bytes]
    writes: bool
    tails: list[bytes]


def _open(op: str, count: int, timeout_ms: int, consistency: str | None, token: Any) -> tuple[bytes, bytes]:
    """The bytes before and after the request id, up to the client id."""
    # The length of the array is the low half of its first byte.
    first = bytes([0x90 | count, wire.VERSION])
    return first + pack(op) + _NUMBER, pack(timeout_ms) + pack(consistency) + pack(token)


def puts(clients: int, keys: list[str], value: bytes, timeout_ms: int) -> Work:
    """Puts. Each client has a session of its own, with one serial in flight."""
    head, middle = _open("put", wire.ARGS + 2, timeout_ms, None, None)
    session_ids = [random.SystemRandom().randrange(1, MAX_INTEGER) for _ in range(clients)]
    middles = [middle + pack(session_id) + _NUMBER for session_id in session_ids]
    return Work(head, middles, True, [pack(key) + pack(value) for key in keys])


def gets(clients: int, keys: list[str], consistency: str, token: tuple[int, int], timeout_ms: int) -> Work:
    """Gets, with the token of a client that has seen all keys."""
    head, middle = _open("get", wire.ARGS + 1, timeout_ms, consistency, token)
    no_session = pack(None) * 3
    return Work(head, [middle + no_session] * clients, False, [pack(key) for key in keys])


class Watchers:
    """The watches of a run, and the events that they have received. Their request ids are 1, 2, 3…"""

    def __init__(self, count: int) -> None:
        self.events = [0] * (count + 1)
        self.revisions = [0] * (count + 1)
        self.open = 0
        self.last_at = 0.0
        self._credit = [0] * (count + 1)

    def frame(self, reply: tuple[Any, ...], size_bytes: int, now: float) -> bytes:
        """Process one watch frame and return the credit to send, if any. Raises the error that closed the watch."""
        watch = reply[wire.R_REQUEST_ID]
        if reply[wire.R_STATUS] != wire.STATUS_OK:
            raise error_of(reply)
        frame = reply[wire.R_RESULT :]
        if frame[0] == wire.FRAME_PROGRESS:
            self.open += self.revisions[watch] == 0
            self.revisions[watch] = max(self.revisions[watch], frame[1])
            return b""
        if frame[2] <= self.revisions[watch]:
            raise DanubeRaftError(f"a watch went back from revision {self.revisions[watch]} to {frame[2]}")
        self.revisions[watch] = frame[2] - 1 if frame[3] else frame[2]
        self.events[watch] += len(frame[1])
        self.last_at = now
        self._credit[watch] += size_bytes
        return self.credit(watch) if self._credit[watch] >= CREDIT_BYTES // 4 else b""

    def credit(self, watch: int) -> bytes:
        """The request that returns the credit that a watch has used.

        It also keeps the watch alive, even with 0 bytes.
        """
        credit, self._credit[watch] = self._credit[watch], 0
        return wire.pack_request("watch_credit", 0, watch, credit)


class Measured(NamedTuple):
    """The latency of each successful request, the duration of the run (both in seconds), and the rejections."""

    latencies: list[float]
    elapsed: float
    errors: int
    first_error: DanubeRaftError | None


class Load:
    """Connections to a cluster, on which `run` puts load."""

    def __init__(self, endpoints: Sequence[str], connections: int, timeout_ms: int, keyring: Keyring) -> None:
        self._timeout_ms = timeout_ms
        self._context = open_context()
        self._context.set(zmq.MAX_SOCKETS, connections + 1)
        self._poller = zmq.Poller()
        self._unpacker = msgpack.Unpacker(use_list=False, max_ext_len=0, max_buffer_size=1 << 26)
        self.watchers = Watchers(0)
        self._kept_alive_at = 0.0
        self._next_number = 1
        self.sockets: list[zmq.Socket[bytes]] = []
        with contextlib.ExitStack() as failed:
            failed.callback(self.close)
            addresses = [each if is_ip_address(each) else resolve(each) for each in endpoints]
            for number in range(connections):
                endpoint, address = endpoints[number % len(endpoints)], addresses[number % len(endpoints)]
                if not address:
                    raise NoConnection(describe_dns_failures([endpoint]) or f"cannot connect to {endpoint}")
                self.sockets.append(dealer(self._context, keyring.key_for(endpoint)))
                self.sockets[-1].ipv6 = address.startswith("[")
                self.sockets[-1].connect(f"tcp://{address}")
            self._wait_connected(endpoints)
            failed.pop_all()

    def _wait_connected(self, endpoints: Sequence[str]) -> None:
        deadline = time.monotonic() * 1000 + self._timeout_ms
        for number, socket in enumerate(self.sockets):
            if not socket.poll(whole_ms(deadline - time.monotonic() * 1000), zmq.POLLOUT):
                endpoint = endpoints[number % len(endpoints)]
                raise NoConnection(f"no connection to {endpoint} within {self._timeout_ms} ms")
            self._poller.register(socket, zmq.POLLIN)

    def ask(self, op: str, *args: Any) -> tuple[Any, ...]:
        """Send one request outside of a run; returns the whole reply. Raises the error in it, or Timeout."""
        socket = self.sockets[0]
        socket.send(wire.pack_request(op, 0, *args, timeout_ms=self._timeout_ms))
        if not socket.poll(self._timeout_ms):
            raise Timeout(f"no response to {op} within {self._timeout_ms} ms")
        (reply,) = wire.unpack_replies(socket.recv())
        if reply[wire.R_STATUS] != wire.STATUS_OK:
            raise error_of(reply)
        return reply

    def settle(self, key: str, timeout_ms: int) -> None:
        """Wait for all puts to finish by deleting `key`, which need not exist. Raises Timeout or NoConnection."""
        number = self._next_number
        for socket in self.sockets:
            self._send(socket, wire.pack_request("delete", number, key, timeout_ms=timeout_ms))
        deadline = time.monotonic() * 1000 + timeout_ms
        for socket in self.sockets:
            answered = False
            while not answered:
                if not socket.poll(whole_ms(deadline - time.monotonic() * 1000)):
                    raise Timeout(f"no response within {timeout_ms} ms")
                answered = any(reply[wire.R_REQUEST_ID] == number for reply in wire.unpack_replies(socket.recv()))

    def watch(self, prefixes: Sequence[str]) -> Watchers:
        """Open a watch for each prefix, from the next revision on. Raises Timeout if one is not open in time."""
        count = len(prefixes)
        self.watchers = Watchers(count)
        start = self.ask("get", prefixes[0])[wire.R_REVISION] + 1
        for number, socket in enumerate(self.sockets):
            requests = [
                wire.pack_request("watch", watch, (prefixes[watch - 1],), start, CREDIT_BYTES)
                for watch in self._watches(number)
            ]
            if requests:
                self._send(socket, b"".join(requests))
        self._kept_alive_at = time.perf_counter()
        self.collect(lambda: self.watchers.open == count, self._timeout_ms / 1000)
        if self.watchers.open < count:
            raise Timeout(f"{self.watchers.open} of {count} watches are open after {self._timeout_ms} ms")
        return self.watchers

    def _watches(self, number: int) -> range:
        """The watches that share a connection."""
        return range(1, len(self.watchers.events))[number :: len(self.sockets)]

    def _keep_alive(self, now: float) -> None:
        if now - self._kept_alive_at < KEEP_ALIVE_S:
            return
        self._kept_alive_at = now
        for number, socket in enumerate(self.sockets):
            credits = b"".join(map(self.watchers.credit, self._watches(number)))
            if credits:
                self._send(socket, credits)

    def collect(self, done: Callable[[], bool], silence_s: float) -> None:
        """Receive watch frames until `done` returns true, or until no frame has arrived for `silence_s`."""
        last_frame_at = time.perf_counter()
        while not done() and time.perf_counter() - last_frame_at < silence_s:
            for socket, _ in self._poller.poll(100):
                last_frame_at = time.perf_counter()
                credit = b"".join([self._frame(reply, last_frame_at) for reply in self._receive(socket)])
                if credit:
                    self._send(socket, credit)
            self._keep_alive(time.perf_counter())

    def _receive(self, socket: zmq.Socket[bytes]) -> msgpack.Unpacker:
        """The replies in all messages that have arrived on a connection."""
        unpacker = self._unpacker
        while True:
            try:
                unpacker.feed(socket.recv(zmq.NOBLOCK))
            except zmq.Again:
                break
        self._begin = unpacker.tell()
        return unpacker

    def _send(self, socket: zmq.Socket[bytes], body: bytes) -> None:
        try:
            socket.send(body, zmq.NOBLOCK)
        except zmq.Again:
            raise NoConnection("a connection was lost while requests were in flight") from None

    def _frame(self, reply: tuple[Any, ...], now: float) -> bytes:
        end = self._unpacker.tell()
        size, self._begin = end - self._begin, end
        return self.watchers.frame(reply, size, now)

    @collector_paused()  # a garbage collection pause here would be attributed to the nodes
    def run(self, work: Work, draws: list[list[int]]) -> Measured:
        """Run the load: client `c` sends sequential requests for the keys `draws[c]`.

        Raises Timeout if a request gets no response, and DanubeRaftError if a response matches no request.
        """
        first = self._first_number(len(draws), max(map(len, draws)))
        run = Run(work, draws, first)
        with ProgressBar("running", sum(map(len, draws)), "requests", lambda: len(run.latencies) + run.refused):
            return self._run(run, draws)

    def _run(self, run: Run, draws: list[list[int]]) -> Measured:
        try:
            begin = time.perf_counter()
            for number, socket in enumerate(self.sockets):
                if number < len(draws):
                    self._send(socket, run.begin(range(number, len(draws), len(self.sockets)), begin))
            now = checked = begin
            while run.left:
                for socket, _ in self._poller.poll(int(CHECK_S * 1000)):
                    now = time.perf_counter()
                    body = run.answers(self._receive(socket), self._frame, now)
                    if body:
                        self._send(socket, body)
                if time.perf_counter() - checked > CHECK_S:
                    checked = time.perf_counter()
                    run.check_lost(checked, self._timeout_ms / 1000)
                    self._keep_alive(checked)
        except ValueError as error:
            raise DanubeRaftError(f"a response is not valid MessagePack: {type(error).__name__}") from None
        return Measured(run.latencies, now - begin, run.refused, run.first_error)

    def _first_number(self, clients: int, per_client: int) -> int:
        """The first number of a run: a multiple of `clients`, above all numbers of watches and earlier runs."""
        first = (max(self._next_number, len(self.watchers.events)) // clients + 1) * clients
        self._next_number = first + clients * (per_client + 1)
        assert self._next_number < 1 << 32
        return first

    def close(self) -> None:
        """Close all connections."""
        for socket in self.sockets:
            socket.close()
        self._context.term()


class Run:
    """The clients of one run. The request numbers of client `c` are congruent to `c` modulo the number of clients."""

    def __init__(self, work: Work, draws: list[list[int]], first: int) -> None:
        self.latencies: list[float] = []
        self.refused = 0
        self.first_error: DanubeRaftError | None = None
        self.left = len(draws)
        self._work = work
        self._tails = [map(work.tails.__getitem__, drawn) for drawn in draws]
        self._first = first
        self._waiting = [first + client for client in range(len(draws))]
        self._started = [0.0] * len(draws)

    def begin(self, clients: Iterable[int], now: float) -> bytes:
        """The first requests of some clients."""
        parts: list[bytes] = []
        for client in clients:
            self._started[client] = now
            number = self._waiting[client].to_bytes(4, "big")
            parts += (self._work.head, number, self._work.middles[client])
            if self._work.writes:
                parts += (number, _NUMBER, number)
            parts.append(next(self._tails[client]))
        return b"".join(parts)

    def answers(
        self,
        replies: Iterable[tuple[Any, ...]],
        on_frame: Callable[[tuple[Any, ...], float], bytes],
        now: float,
    ) -> bytes:
        """Process responses and return the next requests of their clients. This is the hot loop of a run."""
        head, middles, writes, _ = self._work
        waiting, started, tails, answered = self._waiting, self._started, self._tails, self.latencies.append
        first, clients = self._first, len(waiting)
        parts: list[bytes] = []
        for reply in replies:
            number = reply[1]
            if number < first:
                parts.append(on_frame(reply, now))
                continue
            client = number % clients
            if waiting[client] != number:
                raise DanubeRaftError(
                    f"received a response to request {number}, but client {client} is waiting for request {waiting[client]}"
                )
            if reply[2]:
                self._refuse(reply)
            else:
                answered(now - started[client])
            tail = next(tails[client], None)
            if tail is None:
                waiting[client] = 0
                self.left -= 1
                continue
            number += clients
            waiting[client] = number
            started[client] = now
            digits = number.to_bytes(4, "big")
            if writes:
                parts += (head, digits, middles[client], digits, _NUMBER, digits, tail)
            else:
                parts += (head, digits, middles[client], tail)
        return b"".join(parts)

    def _refuse(self, reply: tuple[Any, ...]) -> None:
        self.refused += 1
        if self.first_error is None:
            self.first_error = error_of(reply)

    def check_lost(self, now: float, timeout_s: float) -> None:
        """Raise Timeout if a request has had no response for `timeout_s`."""
        late = [
            client for client, number in enumerate(self._waiting) if number and now - self._started[client] > timeout_s
        ]
        if late:
            raise Timeout(
                f"{len(late)} requests got no response within {timeout_s:g} s; {len(self.latencies)} succeeded"
            )
