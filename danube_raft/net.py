"""TCP helpers for clients and nodes: host name resolution and dead peer detection.

ZeroMQ would resolve a name on the I/O thread that serves other connections, for only one of IPv4 and IPv6, and would
try only the first address. It is therefore given only literal addresses, which `search` provides.

- Each search runs in its own thread, because a DNS lookup can take half a minute.
- If a name has several addresses, the first to respond is used, so dead addresses of either family add no delay.
- Every search resolves the name again, because a node may come back with a different address.
"""

from __future__ import annotations

import errno
import ipaddress
import itertools
import re
import selectors
import socket
import threading
import time
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from typing import Any

import zmq

ANSWER_S = 2.0
"""How long to wait for any of a name's addresses to respond."""

LOOKUP_S = 0.5
"""A DNS lookup that takes longer than this is reported as the reason why there is no connection."""

FULL_S = 0.1
"""Delay before a thread retries opening a socket."""

_numbers = itertools.count()

_NAME = re.compile(r"[a-z0-9][a-z0-9._-]*", re.IGNORECASE | re.ASCII)

_troubles: dict[str, tuple[float, str]] = {}
"""Resolution failures by host name: (monotonic time from which to report it, reason). Shared by the whole process."""


def keep_alive(connecting: zmq.Socket[Any], vanished_ms: int) -> None:
    """Close a connection whose peer has been unreachable for `vanished_ms`, whether it is idle or not.

    This uses TCP keepalive instead of ZeroMQ heartbeats. With heartbeats, libzmq aborts the process if the peer closes
    a connection while more messages are queued than `RCVHWM` allows, which happens to a node that was paused.
    """
    second = max(1, vanished_ms // 4_000)
    connecting.setsockopt(zmq.TCP_KEEPALIVE, 1)
    connecting.setsockopt(zmq.TCP_KEEPALIVE_IDLE, 2 * second)
    connecting.setsockopt(zmq.TCP_KEEPALIVE_INTVL, second)
    connecting.setsockopt(zmq.TCP_KEEPALIVE_CNT, 2)
    connecting.setsockopt(zmq.TCP_MAXRT, vanished_ms)


def is_literal(address: str) -> bool:
    """Whether the host in `host:port` is an IP address and needs no lookup."""
    try:
        ipaddress.ip_address(_host(address))
    except ValueError:
        return False
    return True


def unresolved(addresses: Iterable[str]) -> str:
    """Describe the host names in `addresses` that failed to resolve, with a remedy. Empty if there are none."""
    found = {host: _troubles.get(host) for host in map(_host, addresses)}
    names = [f"{host!r} ({it[1]})" for host, it in found.items() if it and it[0] <= time.monotonic()]
    if not names:
        return ""
    return f"cannot resolve {', '.join(names)}: check the spelling and this host's DNS settings"


def search(
    context: zmq.Context[Any],
    address: str,
    receiver: zmq.Socket[bytes],
    pause_s: float = 0.0,
    held: str = "",
) -> None:
    """Resolve `host:port` in a thread after `pause_s`, and send [address, literal address] to `receiver`.

    `receiver` may be closed in the meantime. The literal address is empty if none was found. If the name still resolves
    to `held`, that is the result. Raises ValueError for an invalid host name, and RuntimeError if the process cannot
    start another thread.
    """
    if not _NAME.fullmatch(_host(address)):
        raise ValueError("not a valid host name")
    # A socket that has connected to an inproc address is not released until the address is bound, so the thread binds.
    events = f"inproc://search-{next(_numbers)}"
    receiver.connect(events)
    thread = threading.Thread(
        target=_search, args=(context, address, events, pause_s, held), name=f"search {address}", daemon=True
    )
    try:
        thread.start()
    except RuntimeError:
        with suppress(zmq.ZMQError), zmq.Socket(context, zmq.DEALER) as nobody:
            nobody.bind(events)
        raise


def _search(context: zmq.Context[Any], address: str, events: str, pause_s: float, held: str) -> None:
    time.sleep(pause_s)
    found = find(address, held)
    while not _tell(context, events, [address.encode(), found.encode()]):
        time.sleep(FULL_S)


def _tell(context: zmq.Context[Any], events: str, result: list[bytes]) -> bool:
    """Send the result of a search.

    Returns False if the process is out of file descriptors. The caller must retry, or the receiver would wait forever.
    """
    try:
        # The context may already be closed. It does not track this socket, because its `destroy` would otherwise close
        # the socket from another thread.
        with zmq.Socket(context, zmq.DEALER) as teller:
            teller.linger = 0
            teller.bind(events)
            teller.send_multipart(result, zmq.NOBLOCK)
    except zmq.ZMQError as error:
        return error.errno not in (errno.EMFILE, errno.ENFILE)
    return True


def find(address: str, held: str = "") -> str:
    """Resolve `host:port` to `held` if that is among its addresses, or else to the first to respond. Empty if none."""
    ends = lookup(address)
    if held in ends:
        return held
    if len(ends) <= 1:
        return next(iter(ends), "")
    try:
        return _first_to_answer(ends)
    except OSError:
        # The process has no descriptors left.
        return ""


def lookup(address: str) -> Mapping[str, tuple[int, Any]]:
    """Map each literal address of `host:port` to its address family and socket address."""
    host, port = _host(address), address.rpartition(":")[2]
    _troubles.setdefault(host, (time.monotonic() + LOOKUP_S, "the DNS server is not responding"))
    try:
        known = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError, OverflowError) as error:
        _troubles[host] = 0.0, getattr(error, "strerror", None) or str(error)
        return {}
    _troubles.pop(host, None)
    return {f"{_literal(family, end)}:{port}": (family, end) for family, *_, end in known}


def bindable(host: str, port: int) -> tuple[int, Any]:
    """The family and socket address for `socket.bind`. `host` may be a name or a wildcard. Raises OSError."""
    name = host.strip("[]").replace("*", "") or None
    family, *_, end = socket.getaddrinfo(name, port, flags=socket.AI_PASSIVE, type=socket.SOCK_STREAM)[0]
    return family, end


def _literal(family: int, end: Any) -> str:
    if family != socket.AF_INET6:
        return str(end[0])
    # A link-local address needs its interface number.
    return f"[{end[0]}%{end[3]}]" if end[3] else f"[{end[0]}]"


def _first_to_answer(ends: Mapping[str, tuple[int, Any]]) -> str:
    """Connect to all addresses concurrently. A ZeroMQ port greets every connection unless its process is stopped."""
    until = time.monotonic() + ANSWER_S
    with selectors.DefaultSelector() as waiting, ExitStack() as opened:
        for literal, (family, end) in ends.items():
            with suppress(OSError):
                probe = opened.enter_context(socket.socket(family, socket.SOCK_STREAM))
                probe.setblocking(False)
                # Windows reports a connection in progress as EWOULDBLOCK.
                if probe.connect_ex(end) in (0, errno.EINPROGRESS, errno.EWOULDBLOCK):
                    waiting.register(probe, selectors.EVENT_READ, (probe, literal))
        while waiting.get_map() and (left_s := until - time.monotonic()) > 0:
            for key, _ in waiting.select(left_s):
                probe, literal = key.data
                waiting.unregister(probe)
                with suppress(OSError):
                    if probe.recv(1):
                        return str(literal)
    return ""


def _host(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")
