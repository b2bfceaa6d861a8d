"""The event loop that drives a handler: poll, receive, call the handler, send.

In each iteration the loop receives all pending messages, up to `drain_max_messages` per socket, calls the
handler's `tick` once, and sends once per edge. The overhead is thus per iteration, not per message, and batches grow
with the load. Receiving from a socket stops after `drain_max_ms`, so that progress reports and credits are sent on time
under load.

The loop reads the clock after polling. After a pause (SIGSTOP, a suspended machine) it first receives the backlog, and
only then lets the handler check its timers. Otherwise a follower would time out on its leader while heartbeats are
waiting in the queue.

The loop also sends Ready, ProgressReport and StatusReport to the supervisor, if there is one. It returns or raises

- when the node is stopping and the handler's `can_exit` returns true. A stop is signalled by a `Stop` message, or by a
  stop descriptor that becomes readable or is closed (a signal, or the supervisor's end of a pipe);
- when the handler is `done`;
- when the handler raises an error.
"""

from __future__ import annotations

import os
import select
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

import zmq

from danube_raft.config import NEVER, Config
from danube_raft.node.handler import SUPERVISOR, Handler
from danube_raft.node.system.clocks import monotonic_ms
from danube_raft.node.transport.local_edge import LocalEdge
from danube_raft.wire.local import Faults, ProgressReport, Ready, StatusReport, Stop

MAX_POLL_TIMEOUT_MS = 60_000
PAUSE_THRESHOLD_MS = 1_000
"""If an iteration starts more than this late, the process is considered to have been paused."""
BACKLOG_WAIT_MS = 10
"""After a pause, ZeroMQ's threads deliver what has queued up within this time."""
MAX_BACKLOG_DRAIN_MS = 50
"""Maximum time to receive after a pause. A leader's timers must not wait longer: it has heartbeats to send."""


class Endpoint(Protocol):
    """One or more sockets of an edge, as the loop uses them."""

    @property
    def socket(self) -> zmq.Socket[bytes]:
        """The socket to poll."""

    def receive(self) -> Sequence[Any] | None:
        """Receive the next frame without blocking, and return its messages.

        Returns None if no frame is pending, and no messages if the frame was rejected.
        """

    def send(self, messages: list[Any]) -> list[Any]:
        """Send all messages of one iteration, in order and without blocking.

        Returns notifications for the handler about messages that could not be sent.
        """

    def close(self) -> None:
        """Close the socket and release its file or port."""


@runtime_checkable
class Port(Protocol):
    """An endpoint that others connect to."""

    def resume(self, pause_ms: int) -> None:
        """This process was paused for `pause_ms`, and the loop has read nothing since."""


@runtime_checkable
class SocketGroup(Protocol):
    """An endpoint that opens and closes sockets while the loop runs."""

    poll_items: list[tuple[zmq.Socket[bytes], zmq.PollEvent]]
    """The `zmq_poll` argument for all of its sockets. The endpoint updates this list in place."""

    def fileno(self) -> int:
        """Return a descriptor that is readable whenever the descriptor of one of its sockets is."""

    def advance_time(self, interval_ms: int) -> None:
        """Called with each progress report. A pause of the process counts as one interval, however long it is."""


def drain(endpoint: Endpoint, max_frames: int = 1_000) -> Iterator[Any]:
    """Yield the pending messages from at most `max_frames` frames."""
    for _ in range(max_frames):
        messages = endpoint.receive()
        if messages is None:
            return
        yield from messages


class Loop:
    """Runs one handler with its endpoints in the calling thread, until it is stopped."""

    def __init__(
        self,
        handler: Handler,
        endpoints: Mapping[str, Endpoint],
        config: Config,
        stop_fds: Iterable[int] = (),
        clock: Callable[[], int] = monotonic_ms,
        keep_alive_edges: Mapping[str, LocalEdge] | None = None,
    ) -> None:
        """`keep_alive_edges` are the endpoints that get a keep-alive with each progress report."""
        self._keep_alive_edges = keep_alive_edges or {}
        is_supervised = SUPERVISOR in endpoints
        self._ready_message: Ready | None = Ready(handler.name, os.getpid()) if is_supervised else None
        self._handler = handler
        self._endpoints = endpoints
        self._stop_fds = tuple(stop_fds)
        self._clock = clock
        self._drain_max_frames = config.drain_max_messages
        self._drain_max_ms = config.drain_max_ms
        self._reported_faults = Faults()
        self._progress_interval_ms = config.progress_ms
        self._next_progress_report_at = 0 if is_supervised else NEVER
        self._stopping = False
        self._can_exit = False
        self._has_send_failures = False

        self._descriptors = {edge: int(endpoint.socket.getsockopt(zmq.FD)) for edge, endpoint in endpoints.items()}
        self._sockets = {edge: [(endpoint.socket, zmq.POLLIN)] for edge, endpoint in endpoints.items()}
        """The `zmq_poll` argument for each edge."""
        self._socket_groups = {edge: each for edge, each in endpoints.items() if isinstance(each, SocketGroup)}
        for edge, socket_group in self._socket_groups.items():
            self._descriptors[edge] = socket_group.fileno()
            self._sockets[edge] = socket_group.poll_items
        self._edge_by_descriptor = {descriptor: edge for edge, descriptor in self._descriptors.items()}

        self._muted_edge = ""
        """The edge that does not wake this process now."""
        self._edges_to_recheck = set(self._sockets)
        """Edges whose sockets may have been used since they were last seen empty."""
        self.iterations = 0

    def run(self) -> None:
        """Run until stopped. Errors of the handler and of `OpenPort` propagate. The caller closes the endpoints."""
        with select.epoll() as poller:
            for descriptor in (*self._edge_by_descriptor, *self._stop_fds):
                poller.register(descriptor, select.EPOLLIN)
            self._run(poller)

    def _run(self, poller: select.epoll) -> None:
        now = self._clock()
        self._handler.start(now)
        self._finish_iteration(now)

        while not self._can_exit and not self._handler.done:
            next_timer_at = self._handler.next_timer()
            poll_started_at = self._clock()
            if poll_started_at - now > PAUSE_THRESHOLD_MS:
                # The handler ran a long operation, during which it may have used sockets.
                self._edges_to_recheck.update(self._sockets)
                self._resume_if_paused(poll_started_at - now)

            wake_at = min(next_timer_at, self._next_progress_report_at, poll_started_at + MAX_POLL_TIMEOUT_MS)
            timeout_ms = 0 if self._has_send_failures or wake_at < poll_started_at else wake_at - poll_started_at
            ready_edges = self._wait_for_ready_edges(poller, timeout_ms)
            previous_now = now
            now = self._clock()
            was_process_paused = now - previous_now > timeout_ms + PAUSE_THRESHOLD_MS
            if was_process_paused:
                self._resume_if_paused(now - poll_started_at - timeout_ms)

            had_further_frames = self._drain(ready_edges, now)
            if had_further_frames or was_process_paused:
                # Some messages may have been sent after `now`. A timestamp older than the message itself would make a
                # TTL expire too early.
                drain_started_at = now
                now = self._clock()
                if was_process_paused or now - drain_started_at > PAUSE_THRESHOLD_MS:
                    self._drain_backlog(poller)
                    now = self._clock()
            self._finish_iteration(now)

    def _resume_if_paused(self, pause_ms: int) -> None:
        if pause_ms > PAUSE_THRESHOLD_MS:
            self._handler.resume(pause_ms, self._clock())
            for endpoint in self._endpoints.values():
                if isinstance(endpoint, Port):
                    endpoint.resume(pause_ms)

    def _wait_for_ready_edges(self, poller: select.epoll, timeout_ms: int) -> list[str]:
        """Wait until messages arrive, and return the edges that have some.

        A ZeroMQ descriptor is edge-triggered, and any use of the socket may consume the notification. This therefore
        first checks the sockets used since the last call. Waiting with `zmq_poll` instead would cost two system calls
        per socket.
        """
        muted_edge = self._handler.muted_edge
        if muted_edge != self._muted_edge:
            self._mute_edge(poller, muted_edge)

        ready_edges = []
        for edge in self._edges_to_recheck:
            if edge != muted_edge and zmq.zmq_poll(self._sockets[edge], 0):
                ready_edges.append(edge)  # noqa: PERF401 -- faster for few edges
        self._edges_to_recheck = set()
        for descriptor, _ in poller.poll(0 if ready_edges else timeout_ms / 1000):
            if descriptor in self._stop_fds:
                self._stopping = True
                # It stays readable.
                poller.unregister(descriptor)
            else:
                edge = self._edge_by_descriptor[descriptor]
                if edge not in ready_edges:
                    ready_edges.append(edge)

        if muted_edge and zmq.zmq_poll(self._sockets[muted_edge], 0):
            ready_edges.append(muted_edge)
        if len(ready_edges) > 1:
            return [edge for edge in self._sockets if edge in ready_edges]
        return ready_edges

    def _mute_edge(self, poller: select.epoll, muted_edge: str) -> None:
        """Let all edges but this one wake the process."""
        if self._muted_edge:
            poller.modify(self._descriptors[self._muted_edge], select.EPOLLIN)
            self._edges_to_recheck.add(self._muted_edge)
        if muted_edge:
            poller.modify(self._descriptors[muted_edge], 0)
        self._muted_edge = muted_edge

    def _drain_backlog(self, poller: select.epoll) -> None:
        """After a pause, receive until no more messages arrive or `MAX_BACKLOG_DRAIN_MS` has elapsed."""
        deadline = self._clock() + MAX_BACKLOG_DRAIN_MS
        while not self._stopping:
            ready_edges = self._wait_for_ready_edges(poller, BACKLOG_WAIT_MS)
            if not ready_edges:
                return
            now = self._clock()
            self._drain(ready_edges, now)
            if now >= deadline:
                return

    def _drain(self, edges: list[str], now: int) -> bool:
        """Receive from each edge, up to `drain_max_messages` frames and `drain_max_ms`; the rest stays queued.

        Each edge has one frame that had arrived by `now`. Returns whether any edge had further frames.

        Each edge has its own time, so that a busy edge cannot starve the next. The sum is bounded too, or after a pause
        new messages would be handled with a stale `now`.
        """
        had_further_frames = False
        for edge in edges:
            receive = self._receive_from_supervisor if edge == SUPERVISOR else self._handler.receive
            started_at = now if edge == edges[0] else self._clock()
            messages = self._endpoints[edge].receive()
            if messages is None:
                continue
            for message in messages:
                receive(edge, message, now)

            # Receiving from an empty socket raises an exception, which costs three times as much as this check. Under
            # load many frames are pending, and a check before each of them would be wasted.
            if zmq.zmq_poll(self._sockets[edge], 0):
                had_further_frames = True
                deadline = min(started_at + self._drain_max_ms, now + len(edges) * self._drain_max_ms)
                self._drain_further_frames(edge, receive, now, deadline)
        return had_further_frames

    def _drain_further_frames(
        self, edge: str, receive: Callable[[str, Any, int], None], now: int, deadline: int
    ) -> None:
        endpoint = self._endpoints[edge]
        for _ in range(1, self._drain_max_frames):
            if self._clock() > deadline:
                break
            messages = endpoint.receive()
            if messages is None:
                return
            for message in messages:
                receive(edge, message, now)
        self._edges_to_recheck.add(edge)

    def _receive_from_supervisor(self, edge: str, message: Any, now: int) -> None:
        if isinstance(message, Stop):
            self._stopping = True
        else:
            self._handler.receive(edge, message, now)

    def _finish_iteration(self, now: int) -> None:
        self._handler.tick(now)
        self._can_exit = self._stopping and self._handler.can_exit(now)
        self.iterations += 1

        if self._ready_message is not None and self._handler.ready:
            self._handler.outbox.append((SUPERVISOR, self._ready_message))
            self._ready_message = None
            # The supervisor needs the current feature level to decide whether the etcd port must listen too.
            self._next_progress_report_at = now

        if now >= self._next_progress_report_at:
            self._next_progress_report_at = now + self._progress_interval_ms
            self._report_to_supervisor(now)

        self._has_send_failures = False
        if self._handler.outbox:
            self._flush(now)

    def _report_to_supervisor(self, now: int) -> None:
        """Send the periodic reports, and do the work that is due with each of them."""
        self._handler.outbox.append((SUPERVISOR, ProgressReport(self.iterations)))
        self._handler.outbox.append((SUPERVISOR, StatusReport(self._handler.report(now))))
        faults = self._handler.faults()
        if faults != self._reported_faults:
            self._reported_faults = faults
            self._handler.outbox.append((SUPERVISOR, faults))

        for edge, endpoint in self._keep_alive_edges.items():
            self._edges_to_recheck.add(edge)
            endpoint.send_keep_alive()
        for socket_group in self._socket_groups.values():
            socket_group.advance_time(self._progress_interval_ms)

    def _flush(self, now: int) -> None:
        handler = self._handler
        messages_by_edge: dict[str, list[Any]] = {}
        for edge, message in handler.outbox:
            if edge in messages_by_edge:
                messages_by_edge[edge].append(message)
            else:
                messages_by_edge[edge] = [message]
        handler.outbox.clear()
        for edge in messages_by_edge:  # noqa: PLC0206 -- faster for few edges
            self._edges_to_recheck.add(edge)
            for send_failure in self._endpoints[edge].send(messages_by_edge[edge]):
                handler.receive(edge, send_failure, now)
                # The handler reacts to the failure in the next iteration, which starts immediately.
                self._has_send_failures = True
