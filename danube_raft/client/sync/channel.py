"""The connections of one thread of the synchronous client, and the blocking counterparts of the asyncio helpers.

A ZeroMQ socket must not be used by two threads at the same time. A thread therefore normally takes a whole channel from
the pool (`pool.py`), sends and waits on it, and returns it. This is the fastest path, because there is no background
thread and no reply is passed between threads. A single call also bypasses `Multiplexer`, which would cost a tenth more
CPU time.

A channel can be reused after any request, because late replies are recognised by their request ID and dropped. After
an interrupt, the state of its links is unknown, so its next user closes them first.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from typing import Any, TypeAlias, TypeVar

import zmq

from danube_raft.client.core.call import KEY_CHANGED_MESSAGE, Attempt, Call
from danube_raft.client.core.keyring import UNKNOWN_FAILURE, HandshakeFailure
from danube_raft.client.core.link import BYPASS_LINK_PREFIX, Connector, Link, now_ms, poll_timeout_ms
from danube_raft.client.core.multiplexer import Multiplexer
from danube_raft.client.core.pipeline import Pipeline
from danube_raft.client.runtime.claim_lock import ClaimLock
from danube_raft.client.runtime.poller import new_poller
from danube_raft.client.runtime.shield import run_shielded
from danube_raft.client.sync.permits import WritePermits
from danube_raft.errors import DanubeRaftError, Rejected, Uncertain
from danube_raft.wire import codec
from danube_raft.wire.client import unpack_replies

T = TypeVar("T")
Items: TypeAlias = Iterable[T]


def run_in_thread(function: Callable[..., T], *args: Any) -> T:
    """Call a function that needs much CPU time. The calling thread may block, unlike an event loop."""
    return function(*args)


def sleep_ms(ms: float) -> None:
    """Sleep for `ms` milliseconds. A negative duration does not wait."""
    time.sleep(max(0.0, ms) / 1000)


class Channel:
    """The connections of one thread, one per endpoint. If `wake_fd` becomes readable, `exchange` returns."""

    def __init__(self, connector: Connector, wake_fd: int | None = None) -> None:
        self.lock = ClaimLock()
        """Held by the thread that uses the channel."""
        self._connector = connector
        self._wake_fd = wake_fd
        self._needs_reset = False
        """Set during a call, and still set if an interrupt has ended the call."""
        self._unsent_canary_by_link: dict[str, bytes] = {}
        self._set_links({})

    def run(self, call: Call, max_links: int = 1) -> None:
        """Drive the call to completion, or raise its error. Afterwards, at most `max_links` connections stay open."""
        self._mark_in_use()
        try:
            self._run_call_to_completion(call)
        except DanubeRaftError:
            self._mark_idle_and_trim_links(max_links, has_failed=True)
            self._needs_reset = call.links_suspect_since is not None  # a proxy may have stopped delivering
            raise
        self._mark_idle_and_trim_links(max_links)

    def run_pipeline(self, pipeline: Pipeline[WritePermits]) -> None:
        """Drive a pipeline until it has results to report."""
        self._mark_in_use()
        for link in list(self._links.values()):
            if link.is_lost:
                self._close_link(link.name)

        multiplexer = Multiplexer(self.ensure_link)
        while pipeline.is_running:
            pipeline.advance(multiplexer)
            if pipeline.is_waiting_for_permit:
                has_permit = pipeline.permits.acquire(pipeline.timeout_ms)
                pipeline.resume_after_permit_wait(multiplexer, has_permit)
            self.exchange(multiplexer, pipeline.must_wait_for_reply)
        self._mark_idle_and_trim_links(max_links=1)

    def _mark_in_use(self) -> None:
        if self._needs_reset:
            self.close()
        self._needs_reset = True

    def _mark_idle_and_trim_links(self, max_links: int, has_failed: bool = False) -> None:
        """Keep the connections that were opened or returned a result most recently.

        With a connection to every node, a hundred threads would exhaust the process's file descriptors. After a
        failure, a link with a slow lookup stays too, because its replacement might never be ready within a call.
        """
        if len(self._links) > max_links:
            closable_links = [link for link in self._links.values() if not (has_failed and link.has_slow_lookup)]
            # Bypass links sort first, and are therefore closed first.
            closable_links.sort(key=lambda link: not link.name.startswith(BYPASS_LINK_PREFIX))
            for link in closable_links[:-max_links]:
                self._close_link(link.name)
        self._needs_reset = False

    def ensure_link(self, link_name: str, min_active_at: float = -math.inf) -> bool:
        """Open a link, unless a usable one has this name (see `Attempt`). Returns whether it did."""
        is_missing = link_name not in self._links or self._links[link_name].needs_replacement(min_active_at)
        if is_missing:
            self._open_link(link_name)
        return is_missing

    def exchange(self, multiplexer: Multiplexer, should_wait: bool) -> bool:
        """Send and receive on all links.

        With `should_wait`, first block until a link or `wake_fd` is ready, or a call is due. Returns whether `wake_fd`
        was readable.
        """
        is_wake_fd_readable = False
        if should_wait:
            sending_link_names = [link_name for link_name in self._links if multiplexer.has_unsent(link_name)]
            poller = self._build_poller(self._links, sending_link_names)
            remaining_ms = poll_timeout_ms(multiplexer.wake_at - now_ms())
            if poller.sockets:
                is_wake_fd_readable = self._wake_fd in dict(poller.poll(remaining_ms))
            else:
                sleep_ms(remaining_ms)

        now = now_ms()
        for link_name in list(self._links):
            if (link := self._links.get(link_name)) is None:
                continue  # a retry has closed it
            # Read this first, so that the replies that arrived before the loss are still received.
            is_lost = link.is_lost
            multiplexer.flush(link)
            is_drained = multiplexer.receive(link)
            if is_drained and is_lost:
                failure = self._close_lost_link(link)
                multiplexer.resume(multiplexer.park(link.name), failure)

        multiplexer.expire(now)
        return is_wake_fd_readable

    def _run_call_to_completion(self, call: Call) -> None:
        while call.result is None:
            attempt = call.next_attempt(now_ms())
            if attempt is not None:
                try:
                    is_sent = self._send(call, attempt)
                except Rejected as error:
                    raise call.classify_local_error(error) from None
                if is_sent:
                    now = now_ms()
                    link = self._links[attempt.endpoint]
                    link.expect_response(call.response_due_at(now))
                    call.on_sent(now, link)
                else:
                    self._on_unreachable(attempt.endpoint, call)
            elif now_ms() >= call.hedge_at:
                hedge = call.start_hedge(now_ms())
                if hedge is not None:
                    self._send_hedge(call, hedge)
                    continue

            self._poll_replies(call)

    def _send_hedge(self, call: Call, hedge: Attempt) -> None:
        """Send a hedge once it has a connection, unless the first attempt ends before that."""
        try:
            self.ensure_link(hedge.endpoint)
        except Rejected:
            return

        while call.result is None and now_ms() < call.wait_until:
            link = self._links.get(hedge.endpoint)
            if link is None or link.has_old_key or not call.try_bind_key(link):
                return
            if link.is_connected and link.send(hedge.body):
                link.expect_response(call.response_due_at(now_ms()))
                call.on_hedge_sent(now_ms())
                return
            self._poll_replies(call, hedge.endpoint)

    def _send(self, call: Call, attempt: Attempt) -> bool:
        """Send a request. Returns False if the connection is refused, or not established in time."""
        link = self._links.get(attempt.endpoint)
        is_usable = link is not None and not link.has_old_key and not link.needs_replacement(attempt.min_active_at)
        if link is not None and is_usable and call.try_bind_key(link) and link.send(attempt.body):
            return True
        if link is None or not is_usable or link.is_lost:
            link = self._open_link(attempt.endpoint)
        if not call.try_bind_key(link):
            raise Uncertain(KEY_CHANGED_MESSAGE)
        return link.wait_connected(attempt.connect_deadline) and link.send(attempt.body)

    def _open_link(self, link_name: str) -> Link:
        self._close_link(link_name)
        link = self._connector(link_name)
        self._set_links({**self._links, link_name: link})
        return link

    def _close_link(self, link_name: str) -> None:
        link = self._links.get(link_name)
        if link is not None:
            self._set_links({name: other for name, other in self._links.items() if other is not link})
            link.close()

    def _close_lost_link(self, link: Link) -> HandshakeFailure:
        """Close a link whose connection was refused or lost. Returns why the handshake failed, if it did."""
        diagnose_handshake = link.prepare_diagnosis()
        self._close_link(link.name)
        return run_shielded(diagnose_handshake) if diagnose_handshake else UNKNOWN_FAILURE

    def _set_links(self, links: dict[str, Link]) -> None:
        poller = self._build_poller(links)
        # One statement without a call, so that no interrupt leaves a poller that belongs to other links.
        self._links, self._poller = links, poller

    def _build_poller(self, links: dict[str, Link], sending_link_names: Container[str] = ()) -> zmq.Poller:
        poller = new_poller()
        if self._wake_fd is not None:
            poller.register(self._wake_fd, zmq.POLLIN)
        for link_name, link in links.items():
            flags = zmq.POLLIN | zmq.POLLOUT if link_name in sending_link_names else zmq.POLLIN
            poller.register(link.socket, flags)
            poller.register(link.monitor, zmq.POLLIN)
        return poller

    def _send_canaries(self, call: Call) -> None:
        """Open the links of the canaries that are due, and send the canaries that have a connection."""
        if now_ms() >= call.canary_at:
            for link_name, body in call.next_canaries(now_ms()).items():
                with suppress(Rejected):  # the process cannot open another socket
                    self.ensure_link(link_name)
                    self._unsent_canary_by_link[link_name] = body

        for link_name, body in list(self._unsent_canary_by_link.items()):
            link = self._links.get(link_name)
            if link is None:
                del self._unsent_canary_by_link[link_name]
            elif link.is_connected and link.send(body):
                link.expect_response(call.response_due_at(now_ms()))
                del self._unsent_canary_by_link[link_name]

    def _poll_replies(self, call: Call, hedge_endpoint: str = "") -> None:
        """Wait for replies, at most until the call has something else to do, and pass them to the call."""
        poller = self._poller
        now = now_ms()
        if hedge_endpoint or self._unsent_canary_by_link or now >= call.canary_at:
            self._send_canaries(call)
            poller = self._build_poller(self._links, [hedge_endpoint, *self._unsent_canary_by_link])

        remaining_ms = poll_timeout_ms(call.wake_at - now)
        if not poller.sockets:
            # Without sockets, the poller would return at once.
            time.sleep(remaining_ms / 1000)
        ready_sockets = dict(poller.poll(remaining_ms))
        for link in list(self._links.values()):
            # Replies that arrived before the connection was lost still count.
            if link.socket in ready_sockets or link.monitor in ready_sockets:
                self._receive(link, call, is_readable=ready_sockets.get(link.socket) == zmq.POLLIN)
            if link.monitor in ready_sockets and link.is_lost:
                self._on_unreachable(link.name, call)

    def _on_unreachable(self, link_name: str, call: Call) -> None:
        """Report a link without a connection to the call. If the connection was refused or lost, close the link."""
        link = self._links[link_name]
        failure = self._close_lost_link(link) if link.is_lost else UNKNOWN_FAILURE
        call.on_unreachable(link_name, now_ms(), *failure)

    def _receive(self, link: Link, call: Call, is_readable: bool) -> None:
        while call.result is None:
            body = link.receive(is_readable)
            if body is None:
                return
            # The poll has announced only the first message.
            is_readable = False

            link.record_response(now_ms())
            try:
                for reply in unpack_replies(body):
                    call.receive(reply, link.active_at)
            except codec.Malformed:
                # No node is at this endpoint. The attempt times out, and the next endpoint gets the request.
                continue
            if call.result is not None:
                # Move the link to the end, where `_mark_idle_and_trim_links` keeps it.
                self._links[link.name] = self._links.pop(link.name)

    def close(self) -> None:
        """Close all connections. A later call opens new ones."""
        self._set_links({})
        self._connector.close_links()
