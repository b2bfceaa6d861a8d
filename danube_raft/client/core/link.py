"""One connection to one endpoint.

A link is a DEALER socket with a monitor, which reports a refused or lost connection immediately. A link never
reconnects: its owner closes it and opens a new link, so no request waits for a reply that was lost with a connection.
Sending fails without a connection (`IMMEDIATE`), and queued messages are dropped with the connection, so no message is
delivered minutes late.

A proxy may acknowledge what it no longer delivers, which neither ZeroMQ nor the kernel notices. But a running node
responds to every request by its timeout, if only with an error. If nothing at all has arrived by then
(`Call.response_due_at`), the link opens a *probe*, which is a second connection that carries no request. The link is
*mute* once the probe has completed its handshake, and its owner replaces it at its next use. A frozen node completes no
handshake, so it keeps its link, and requests to it time out as usual.

A revision or listing can have 100,000 keys, and the event loop must keep renewing leases while they are processed.
Every loop over such keys therefore yields after ITEMS_PER_YIELD items.
"""

from __future__ import annotations

import _thread
import errno
import itertools
import math
import os
import struct
import time
import types
import weakref
from collections.abc import Callable, Generator
from contextlib import suppress
from functools import partial
from time import sleep  # the simulator replaces `time` with its own clock
from typing import Any, Protocol, TypeAlias

import zmq
import zmq.backend

from danube_raft.client.core.keyring import HandshakeFailure, Keyring
from danube_raft.client.core.port_diagnosis import HANDSHAKE_FAILED_EVENTS, CurveKey
from danube_raft.client.core.tcp_state import is_connection_dead
from danube_raft.client.runtime.poller import new_poller
from danube_raft.client.runtime.shield import run_shielded
from danube_raft.eintr import SignalSafeContext, retry_on_eintr
from danube_raft.errors import InvalidArgument, Overloaded, Rejected
from danube_raft.net import enable_keepalive, ipc_url, is_ip_address, is_unix_endpoint, resolve_in_background

MAX_SOCKETS = 16_384
"""Maximum number of sockets per client."""
DEAD_PEER_TIMEOUT_MS = 4_000
"""A connection is considered lost when its peer has been unreachable for this long."""
TCP_CONNECT_TIMEOUT_MS = 2_000
"""If a host does not respond within this time, the connection counts as refused, and a new link retries. The operating
system would keep trying for minutes, at increasing intervals."""
PROBE_TIMEOUT_MS = 10_000
"""After this time, a probe is opened again, because it may have been refused, or stalled by the same proxy."""
PROBE_MAX_DESCRIPTOR_SHARE = 0.75
"""A probe is optional, so it leaves the last file descriptors to the application."""
MAX_RECONNECT_INTERVAL_MS = 2**31 - 1
"""The longest reconnect interval that ZeroMQ supports: 24 days."""
BYPASS_LINK_PREFIX = "bypass/"
"""Precedes an address to name a second connection to it, on which lease renewals and canaries pass a backlog."""
TCP_STATE_LIFETIME_MS = 50

_MONITORED_EVENTS = HANDSHAKE_FAILED_EVENTS | zmq.EVENT_CONNECTED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED
# ZeroMQ announces a retry after every failed attempt, so EVENT_CONNECT_RETRIED means that the connection was refused.

# These are plain integers, because operations on pyzmq's flags are slow.
_POLLIN = int(zmq.POLLIN)
_POLLOUT = int(zmq.POLLOUT)

_link_id_counter = itertools.count()
"""Each link has an inproc address for its events."""

_MONITOR_EVENT_STRUCT = struct.Struct("=hi")
"""The first frame of a monitor's message: the event and its value."""

HandshakeDiagnosis: TypeAlias = Callable[[], HandshakeFailure]
"""Diagnoses a failed handshake (`Keyring.diagnose_handshake`). It may block briefly."""


_CLOCK_ID: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""Preferably a clock that advances during system suspend, as a lease's TTL does. Windows has neither clock."""


def now_ms() -> float:
    """Monotonic milliseconds."""
    return (time.monotonic() if _CLOCK_ID is None else time.clock_gettime(_CLOCK_ID)) * 1000.0


def poll_timeout_ms(remaining_ms: float) -> int:
    """A timeout for a poller: never negative, and rounded up so that the poll never ends early."""
    return math.ceil(remaining_ms) if remaining_ms > 0 else 0


FORKED_MESSAGE = "the store was used before a fork: create a new store in the child, or do not use it in the parent"


class Reopenable(Protocol):
    """The pool of a client."""

    def reopen_after_fork(self) -> None:
        """Replace the inherited context and session, which have never been used."""


class ForkGuard:
    """Records the process that opened a store or handle, to detect use after a fork.

    A ZeroMQ socket does not survive a fork, and two processes with one session would receive each other's replies. So
    a child process must not use or release what it inherited.

    A guard with a `pool` has no owner until its first check, which precedes every use of the pool's context and
    session. If that check is in a child process, the pool reopens, so no two processes send the same client ID.
    """

    def __init__(self, pool: Reopenable | None = None) -> None:
        self.closed = False
        self._pid = os.getpid()
        self._unused_pool = None if pool is None else weakref.ref(pool)
        self._reopen_locks_by_pid: dict[int, _thread.RLock] = {}

    @property
    def is_forked(self) -> bool:
        """Whether this process is a child of the owner."""
        return os.getpid() != self._pid and self._unused_pool is None

    def check_usable(self) -> None:
        """Raise Rejected if the store is closed, or belongs to the parent process."""
        if self.closed:
            raise Rejected("the store is closed")
        self.check_process()

    def check_process(self) -> None:
        """Raise Rejected if the store belongs to the parent process."""
        if self._unused_pool is not None:
            if os.getpid() != self._pid:
                run_shielded(self._reopen_pool)
            self._unused_pool = None
        if os.getpid() != self._pid:
            raise Rejected(FORKED_MESSAGE)

    def _reopen_pool(self) -> None:
        # The lock is this process's own, because a thread of the parent may have held another one during the fork.
        with self._reopen_locks_by_pid.setdefault(os.getpid(), _thread.RLock()):
            pool = None if self._unused_pool is None else self._unused_pool()
            if pool is not None:
                pool.reopen_after_fork()
                self._pid = os.getpid()
                self._unused_pool = None


def open_context() -> zmq.Context[Any]:
    """Open the ZeroMQ context for all sockets of a store."""
    context = SignalSafeContext()
    context.set(zmq.MAX_SOCKETS, MAX_SOCKETS)
    # When an unclosed context is garbage-collected, it must close its sockets, or it waits for them forever. pyzmq
    # tracks them with weak references, which are already cleared if the sockets are collected together with the
    # context.
    context._sockets = set()  # type: ignore[assignment]  # noqa: SLF001
    return context


def _read_poll_flags(socket: zmq.Socket[bytes]) -> int:
    """Return the socket's readiness as POLLIN and POLLOUT flags. Reading it also re-arms the socket's descriptor."""
    return int(socket.getsockopt(zmq.EVENTS))


class _Socket(zmq.Socket[bytes]):
    """A socket that is created closed, so that its owner can record it before it holds a descriptor.

    This class bypasses pyzmq's constructor and finalizer, because both discard an interrupt.
    """

    __del__ = zmq.backend.Socket.close

    def __init__(self) -> None:
        pass

    def open(self, context: zmq.Context[Any], socket_type: int) -> None:
        """Open the socket. Raises Overloaded if the process cannot open another socket."""
        context._add_socket(self)  # noqa: SLF001 -- `Context.destroy` must find the socket
        try:
            zmq.backend.Socket.__init__(self, context, socket_type)
        except zmq.ZMQError as error:
            self.close()
            raise _socket_limit_error(error) from None

    def close(self, linger: int | None = None) -> None:
        """Close the socket before the context forgets it, because `term` would wait forever for a forgotten socket."""
        zmq.backend.Socket.close(self, linger)
        super().close()


def open_dealer(context: zmq.Context[Any], curve_key: CurveKey | None) -> zmq.Socket[bytes]:
    """Create an unconnected DEALER with the standard client options. Without a key, it is unencrypted.

    Raises Overloaded if the process cannot open another socket.
    """
    socket = _Socket()
    _configure_dealer(socket, context, curve_key)
    return socket


def _configure_dealer(socket: _Socket, context: zmq.Context[Any], curve_key: CurveKey | None) -> None:
    socket.open(context, zmq.DEALER)
    socket.linger = 0
    socket.setsockopt(zmq.IMMEDIATE, 1)
    enable_keepalive(socket, DEAD_PEER_TIMEOUT_MS)
    if curve_key is not None:
        socket.curve_serverkey, socket.curve_publickey, socket.curve_secretkey = curve_key


def _socket_limit_error(error: zmq.ZMQError | OSError | RuntimeError) -> Overloaded:
    reason = getattr(error, "strerror", error)
    return Overloaded(f"cannot create a socket or thread for a connection: {reason} (see `ulimit -n` and `ulimit -u`)")


def find_descriptor_shortage(needed_count: int = 1) -> Overloaded | None:
    """Return an error if the process lacks descriptors, which ZeroMQ reports like a refused connection."""
    descriptors: list[int] = []
    try:
        while len(descriptors) < needed_count:
            descriptors.append(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            return _socket_limit_error(error)
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
    return None


def _find_ipc_url(endpoint: str) -> str | None:
    """Return ZeroMQ's address of a Unix socket, or None if its directory is inaccessible.

    Must run shielded, because a signal handler's TimeoutError is an OSError too.
    """
    try:
        return ipc_url(endpoint)
    except OSError:
        return None


class _Probe:
    """A connection that only shows whether an address completes a handshake."""

    def __init__(self, now: float) -> None:
        self.opened_at = now
        self._socket = _Socket()

    def open(self, context: zmq.Context[Any], url: str, curve_key: CurveKey | None) -> None:
        """Start to connect, unless descriptors are scarce. Raises Overloaded if the process cannot open a socket."""
        _configure_dealer(self._socket, context, curve_key)
        if _are_descriptors_scarce(self._socket):
            self.close()
            return

        self._socket.setsockopt(zmq.RECONNECT_IVL, MAX_RECONNECT_INTERVAL_MS)
        self._socket.ipv6 = url.startswith("tcp://[")
        self._socket.connect(url)

    @property
    def is_connected(self) -> bool:
        return not self._socket.closed and bool(_read_poll_flags(self._socket) & _POLLOUT)

    def close(self) -> None:
        self._socket.close()


def _are_descriptors_scarce(new_socket: _Socket) -> bool:
    """A new descriptor has the lowest free number, which shows how many are in use."""
    if not hasattr(os, "sysconf"):
        return False  # Windows has no such limit
    max_count = os.sysconf("SC_OPEN_MAX")
    return 0 < PROBE_MAX_DESCRIPTOR_SHARE * max_count < int(new_socket.getsockopt(zmq.FD))


class Link:
    """One connection, from the first attempt until it is closed. A host name is first resolved to an address.

    Raises Overloaded if the process cannot open its sockets. The link is in `registry` while it may hold a socket.
    """

    _curve_key: CurveKey | None = None

    def __init__(
        self, context: zmq.Context[Any], name: str, keyring: Keyring, registry: set[Link] | None = None
    ) -> None:
        self.name = name
        """The name under which the owner keeps the link: its endpoint, after `BYPASS_LINK_PREFIX` for a bypass."""
        self.endpoint = name.removeprefix(BYPASS_LINK_PREFIX)

        self.active_at = now_ms()
        """When the link was opened, or last received a response."""
        self.response_due_at = math.inf
        """When a response is overdue, unless anything arrives before."""
        self._probe: _Probe | None = None
        self._url = ""
        """ZeroMQ's address of the endpoint, once it is known."""
        self._context = context
        self._descriptor: int | None = None
        """The descriptor of the TCP connection, once the monitor has reported it."""
        self._is_dead = False
        """The last result of `is_connection_dead`, which is reused until `_tcp_state_expires_at`."""
        self._tcp_state_expires_at = 0.0

        self._keyring = keyring
        self._curve_key = keyring.key_for_endpoint(self.endpoint)
        self._is_resolving = not (is_ip_address(self.endpoint) or is_unix_endpoint(self.endpoint))
        self.has_slow_lookup = False
        """Whether name resolution has outlasted a wait for the connection."""
        self._address = self.endpoint
        """The literal address, or an empty string if there is none, or if the connection was refused."""

        self.socket = _Socket()
        self.monitor = _Socket()
        """Receives the result of name resolution, and then the connection's events."""
        self._open_link_registry = set() if registry is None else registry
        if registry is not None:
            registry.add(self)
        try:
            self._open(context)
        except Rejected:
            self.close()
            raise

    def _open(self, context: zmq.Context[Any]) -> None:
        _configure_dealer(self.socket, context, self._curve_key)
        self.socket.setsockopt(zmq.RECONNECT_IVL, MAX_RECONNECT_INTERVAL_MS)
        self.socket.setsockopt(zmq.CONNECT_TIMEOUT, TCP_CONNECT_TIMEOUT_MS)

        self.monitor.open(context, zmq.PULL)
        monitor_address = f"inproc://link-{next(_link_id_counter)}"
        try:
            retry_on_eintr(self.socket.monitor, monitor_address, _MONITORED_EVENTS)
            self.monitor.connect(monitor_address)
        except zmq.ZMQError as error:
            raise _socket_limit_error(error) from None

        if self._is_resolving:
            run_shielded(self._start_resolving, context)
        else:
            self._connect()

    def _start_resolving(self, context: zmq.Context[Any]) -> None:
        try:
            resolve_in_background(context, self.endpoint, self.monitor, reuses_slow_result=True)
        except (zmq.ZMQError, RuntimeError) as error:
            raise _socket_limit_error(error) from None
        except ValueError as error:
            raise InvalidArgument(f"endpoint {self.endpoint!r}: {error}") from None

    def _connect(self) -> None:
        self.socket.ipv6 = self._address.startswith("[")
        address = self._address
        url = run_shielded(_find_ipc_url, address) if is_unix_endpoint(address) else f"tcp://{address}"
        if url is None:
            self._address = ""
            return
        self._url = url
        try:
            self.socket.connect(url)
        except zmq.ZMQError as error:
            self.close()
            raise InvalidArgument(f"endpoint {self.endpoint!r}: {error.strerror}") from None

    @property
    def is_connected(self) -> bool:
        """Whether a message can be sent now."""
        return bool(_read_poll_flags(self.socket) & _POLLOUT)

    @property
    def is_lost(self) -> bool:
        """Whether the connection was refused or lost, or name resolution failed. Earlier messages remain readable.

        The first read of this property after name resolution starts connecting.
        """
        while self._descriptor is None and self._address and _read_poll_flags(self.monitor) & _POLLIN:
            self._on_monitor_message(self.monitor.recv_multipart())
        if not self._address:
            return True
        # Once the connection is established, any further event means that it has ended.
        return self._descriptor is not None and bool(_read_poll_flags(self.monitor) & _POLLIN)

    def _on_monitor_message(self, frames: list[bytes]) -> None:
        """Process the result of name resolution, or the first event of the connection."""
        if self._is_resolving:
            self._address = frames[-1].decode()
            self._is_resolving = False
            if self._address:
                self._connect()
            return

        event, event_value = _MONITOR_EVENT_STRUCT.unpack(frames[0])
        if event == zmq.EVENT_CONNECTED:
            self._descriptor = event_value
        else:
            self._address = ""

    def expect_response(self, due_at: float) -> None:
        """Record that a request was sent, whose response is due at that time."""
        if due_at < self.response_due_at:  # noqa: PLR1730 -- `min` is slower, and every request comes here
            self.response_due_at = due_at

    def record_response(self, now: float) -> None:
        """Record that a message has arrived. Any message will do, even a late one."""
        self.active_at = now
        self.response_due_at = math.inf
        if self._probe is not None:
            self._close_probe()

    def is_mute(self, now: float) -> bool:
        """Whether a response is overdue, although the endpoint is not frozen. May open a probe to find that out."""
        # An idle or busy owner may not have read the response yet.
        if now < self.response_due_at or self.is_ready(zmq.POLLIN):
            return False

        probe = self._probe
        if probe is not None and probe.is_connected:
            return True
        if probe is None or now >= probe.opened_at + PROBE_TIMEOUT_MS:
            self._close_probe()
            self._open_probe(now)
        return False

    def _open_probe(self, now: float) -> None:
        # The link records the probe first, so that it can close it after an interrupt.
        self._probe = _Probe(now)
        with suppress(Rejected):  # the process cannot open another socket
            self._probe.open(self._context, self._url, self._keyring.key_for_endpoint(self.endpoint))

    def _close_probe(self) -> None:
        if self._probe is not None:
            self._probe.close()
            self._probe = None

    def needs_replacement(self, min_active_at: float) -> bool:
        """Whether the next attempt needs a new link instead of this one (see `Attempt`)."""
        is_awaiting_response = self.response_due_at < math.inf
        return self.active_at < min_active_at or (is_awaiting_response and self.is_mute(now_ms()))

    def is_dead(self, now: float) -> bool:
        """Whether the connection is closed, lost, mute or unacknowledged. Late requests share one query."""
        if self.socket.closed or self.is_lost or self.is_mute(now):
            return True
        if self._descriptor is not None and now >= self._tcp_state_expires_at:
            self._is_dead = run_shielded(is_connection_dead, self._descriptor)
            self._tcp_state_expires_at = now + TCP_STATE_LIFETIME_MS
        return self._is_dead

    @property
    def has_old_key(self) -> bool:
        """Whether the key file has replaced the link's access key (`keyring.py`)."""
        return self._curve_key is not None and self._keyring.is_old_key(self._curve_key)

    def has_same_key(self, other: Link) -> bool:
        """Whether the nodes see one access key on both links, and so deduplicate a write that is sent on both."""
        key, other_key = self._curve_key, other._curve_key
        return key is other_key if key is None or other_key is None else key.public == other_key.public

    def find_new_key(self) -> bool:
        """Reload the key file after a node has rejected a request's access key. Returns `has_old_key`."""
        if self._curve_key is not None and not self.has_old_key:
            run_shielded(self._keyring.reload)
        return self.has_old_key

    def prepare_diagnosis(self) -> HandshakeDiagnosis | None:
        """If the handshake failed, return a function that diagnoses it. Call once, before `close`."""
        if self._descriptor is None or not _read_poll_flags(self.monitor) & _POLLIN:
            return None
        event, event_value = _MONITOR_EVENT_STRUCT.unpack(self.monitor.recv_multipart(zmq.NOBLOCK)[0])
        if not event & HANDSHAKE_FAILED_EVENTS or is_unix_endpoint(self.endpoint):
            return None
        zap_status = event_value if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH else 0
        return partial(self._keyring.diagnose_handshake, self.endpoint, self._address, self._curve_key, zap_status)

    def wait_connected(self, deadline: float) -> bool:
        """Block until the connection is established, refused or lost, or until `deadline`. Returns `is_connected`."""
        poller = new_poller()
        poller.register(self.socket, zmq.POLLOUT)
        poller.register(self.monitor, zmq.POLLIN)
        while not (self.is_connected or self.is_lost) and now_ms() < deadline:
            poller.poll(poll_timeout_ms(deadline - now_ms()))
        if self._is_resolving:
            self.has_slow_lookup = True
        return self.is_connected

    def is_ready(self, poll_flags: int) -> bool:
        """Whether a wait for `poll_flags` is over. Reads the state of both sockets, which re-arms both descriptors."""
        is_lost = self.is_lost
        return bool(_read_poll_flags(self.socket) & int(poll_flags)) or is_lost

    def descriptors(self) -> tuple[int, ...]:
        """The descriptors for an event loop.

        They are edge-triggered: call `is_ready` after each event, and before each wait.
        """
        return tuple(int(socket.getsockopt(zmq.FD)) for socket in (self.socket, self.monitor))

    def send(self, body: bytes) -> bool:
        """Send a message. Returns False if there is no connection.

        Requests and responses are single frames, because libzmq may abort the process if a connection is lost between
        the frames of a message.
        """
        try:
            self.socket.send(body, zmq.NOBLOCK)
        except zmq.Again:
            return False
        return True

    def receive(self, is_readable: bool = False) -> bytes | None:
        """The next body that has arrived, or None. `is_readable` means that a poll has just reported a message.

        This avoids `zmq.Again`, because pyzmq for Python 3.12 and later discards an interrupt while it raises an error.
        """
        if not is_readable and not _read_poll_flags(self.socket) & _POLLIN:
            return None
        try:
            return self.socket.recv(zmq.NOBLOCK)
        except zmq.Again:
            return None

    def close(self, linger_ms: int = 0) -> None:
        """Close both sockets. ZeroMQ continues to send the last messages for `linger_ms`. Idempotent."""
        self._close_probe()
        if not self.socket.closed:
            with suppress(zmq.ContextTerminated):  # the termination waits for this call
                self.socket.disable_monitor()
        self.socket.close(linger=linger_ms)
        self.monitor.close(linger=0)
        self._open_link_registry.discard(self)


class Connector:
    """Opens the links of one channel, and can close them even if an interrupt has made their user lose one."""

    def __init__(self, context: zmq.Context[Any], keyring: Keyring) -> None:
        self._context = context
        self._keyring = keyring
        self._links: set[Link] = set()

    def __call__(self, link_name: str) -> Link:
        """Open a link."""
        return Link(self._context, link_name, self._keyring, self._links)

    def close_links(self) -> None:
        """Close all links that are open or half open."""
        for link in list(self._links):
            link.close()


ITEMS_PER_YIELD = 500
"""Events or records to process before yielding to other tasks. A batch takes a few milliseconds."""

GIL_HANDOFF_SLEEP_S = 0.000_01


def hand_over_gil() -> None:
    """Let other threads run.

    A thread that waits for the GIL requests it after 5 ms. The event loop releases the GIL more often, but reacquires
    it before the other thread wakes up, which restarts that thread's wait. A short sleep lets the other thread acquire
    it.
    """
    sleep(GIL_HANDOFF_SLEEP_S)


@types.coroutine
def yield_control() -> Generator[None, None, None]:
    """Yield to the other tasks of the event loop, and to other threads."""
    hand_over_gil()
    yield
