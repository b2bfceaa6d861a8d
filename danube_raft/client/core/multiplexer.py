"""Many calls in flight over shared connections. Nothing here blocks.

Requests for one endpoint leave together in one frame. Replies arrive in any order and find their call by request id.
One heap holds the timers of all calls, so a request costs no timer of the event loop. `Call` still makes every decision
about retries and deadlines.

The owner opens the links and waits for them: the asynchronous store in its event loop (`aio/channel.py`), the
synchronous store with a poller (`sync/channel.py`). The owner calls `flush` and `receive` before `expire`, so that a
pause of the process is not mistaken for an unresponsive node.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from heapq import heappop, heappush

from danube_raft.client.core.call import Call
from danube_raft.client.core.link import Link, now_ms
from danube_raft.errors import DanubeRaftError, Rejected
from danube_raft.wire import codec
from danube_raft.wire.client import R_REQUEST_ID, unpack_replies

FRAME_BYTES_MAX = 1 << 20
FRAME_REQUESTS_MAX = 1_000
"""Limits of one frame. Every node accepts as much (`limits.FRAME_BYTES`, `limits.FRAME_REQUESTS`)."""
RECEIVES_MAX = 64
"""Maximum number of frames per `receive`, so that other work is not starved."""


class Flight:
    """One call in flight.

    `landed` is called once, when the call has a result or `error` is set, unless the flight is cancelled.
    """

    __slots__ = ("call", "due", "endpoint", "error", "ids", "landed", "number", "parked", "queue", "timer")

    def __init__(self, call: Call, landed: Callable[[Flight], object]) -> None:
        self.call = call
        self.landed = landed
        self.error: DanubeRaftError | None = None
        self.number = 0
        self.ids: list[int] = []
        """The request ids of all attempts."""
        self.endpoint = ""
        """The endpoint of the last attempt."""
        self.queue: dict[Flight, bytes] | None = None
        """The queue in which that attempt waits to be sent."""
        self.parked = False
        """Whether the connection was lost, and the owner has yet to report the cause."""
        self.due = math.inf
        """When the call needs attention if no reply arrives."""
        self.timer = math.inf
        """The time of its valid entry in the heap: timer ≤ due."""


class Multiplexer:
    """Drives calls to their end.

    `prepare(endpoint)` is called for each attempt: it opens a link if necessary, and may raise Rejected.
    """

    def __init__(self, prepare: Callable[[str], object]) -> None:
        self.flights: dict[int, Flight] = {}
        """By number, in starting order. The simulator needs a deterministic order."""
        self.queues: dict[str, dict[Flight, bytes]] = {}
        """By endpoint: the requests that wait to be sent."""
        self._prepare = prepare
        self._by_request: dict[int, Flight] = {}
        self._timers: list[tuple[float, int]] = []
        """A heap of (time, flight number). Obsolete entries stay until they reach the top."""
        self._numbers = itertools.count(1)

    def start(self, flight: Flight, now: float) -> None:
        """Queue the first attempt of a call."""
        flight.number = next(self._numbers)
        self.flights[flight.number] = flight
        self._advance(flight, now)

    def cancel(self, flight: Flight) -> None:
        """Forget a flight, unless it has landed. A queued request is not sent, and a late reply is dropped."""
        if self.flights.pop(flight.number, None) is not None:
            self._withdraw(flight)
            for request_id in flight.ids:
                del self._by_request[request_id]

    def abort(self, message: str) -> None:
        """Fail all flights: as Uncertain if a write may be applied, otherwise as Rejected."""
        for flight in list(self.flights.values()):
            self._land(flight, flight.call.unable(Rejected(message)))

    def flush(self, link: Link) -> None:
        """Send what is queued for a link, as far as the link accepts it."""
        queue = self.queues.get(link.endpoint)
        while queue and link.connected:
            frame: dict[Flight, bytes] = {}
            size = 0
            for flight, body in queue.items():
                size += len(body)
                if frame and (size > FRAME_BYTES_MAX or len(frame) == FRAME_REQUESTS_MAX):
                    break
                frame[flight] = body
            if not link.send(b"".join(frame.values())):
                return
            now = now_ms()
            for flight in frame:
                del queue[flight]
                flight.queue = None
                flight.call.sent(now)
                self._schedule(flight, flight.call.wait_until)

    def receive(self, link: Link) -> bool:
        """Process the replies that have arrived on a link. Returns whether none is left."""
        for _ in range(RECEIVES_MAX):
            body = link.receive()
            if body is None:
                return True
            try:
                self._deliver(body, now_ms())
            except codec.Malformed:
                # No node is at this endpoint. The attempts time out, and the next endpoint gets them.
                continue
        return False

    def park(self, endpoint: str) -> list[Flight]:
        """Suspend the flights at an endpoint whose connection was refused or lost. Pass them to `resume`."""
        parked = [each for each in self.flights.values() if each.endpoint == endpoint and not each.parked]
        for flight in parked:
            self._withdraw(flight)
            flight.parked = True
        return parked

    def resume(self, parked: list[Flight], refusal: str = "") -> None:
        """Move flights on to their next attempt. `refusal`: why the handshake failed, if it did."""
        now = now_ms()
        for flight in parked:
            flight.parked = False
            if flight.number in self.flights:
                self._unreachable(flight, now, refusal)

    @property
    def wake_at(self) -> float:
        """When to call `expire`; infinite if there is no timer."""
        timers = self._timers
        while timers and timers[0][1] not in self.flights:
            heappop(timers)
        return timers[0][0] if timers else math.inf

    def expire(self, now: float) -> None:
        """Retry or fail the calls that are due."""
        due = []
        while self._timers and self._timers[0][0] <= now:
            timer, number = heappop(self._timers)
            flight = self.flights.get(number)
            if flight is not None and flight.timer == timer:
                flight.timer = math.inf
                if not flight.parked:
                    due.append(flight)
        for flight in due:
            if flight.due > now:
                self._schedule(flight, flight.due)
            elif flight.queue is not None:
                self._withdraw(flight)
                self._unreachable(flight, now, "")
            else:
                self._advance(flight, now)

    def _deliver(self, body: bytes, now: float) -> None:
        for reply in unpack_replies(body):
            flight = self._by_request.get(reply[R_REQUEST_ID])
            if flight is None:
                continue
            try:
                flight.call.receive(reply, now)
            except DanubeRaftError as error:
                self._land(flight, error)
                continue
            if flight.call.result is not None:
                self._land(flight, None)
            elif flight.queue is None and not flight.parked:
                self._advance(flight, now)

    def _advance(self, flight: Flight, now: float) -> None:
        call = flight.call
        try:
            attempt = call.next(now)
        except DanubeRaftError as error:
            self._land(flight, error)
            return
        if attempt is None:
            self._schedule(flight, call.wait_until)
            return
        endpoint, body, connect_until, request_id = attempt
        try:
            self._prepare(endpoint)
        except Rejected as error:
            self._land(flight, call.unable(error))
            return
        flight.endpoint = endpoint
        self._by_request[request_id] = flight
        flight.ids.append(request_id)
        flight.queue = self.queues.setdefault(endpoint, {})
        flight.queue[flight] = body
        self._schedule(flight, connect_until)

    def _unreachable(self, flight: Flight, now: float, refusal: str) -> None:
        try:
            flight.call.unreachable(flight.endpoint, now, refusal)
        except DanubeRaftError as error:
            self._land(flight, error)
        else:
            self._advance(flight, now)

    def _schedule(self, flight: Flight, due: float) -> None:
        flight.due = due
        if due < flight.timer:
            flight.timer = due
            heappush(self._timers, (due, flight.number))

    def _withdraw(self, flight: Flight) -> None:
        if flight.queue is not None:
            flight.queue.pop(flight, None)
            flight.queue = None

    def _land(self, flight: Flight, error: DanubeRaftError | None) -> None:
        self.cancel(flight)
        flight.error = error
        flight.landed(flight)
