"""The TCP connections of clients and nodes: to which address they go, and how the loss of the other end is noticed.

ZeroMQ would look a name up in the thread that moves the bytes of other connections, only for IPv4 or only for IPv6, and would
try no more than the first address. So it gets literal addresses only, and `search` finds them.

- A search has a thread of its own: a name server may take half a minute to answer.
- Of several addresses, the one that answers first wins. So addresses without a node cost no time, whichever protocol they have.
- Every search asks the name server again, since a node may return with another address.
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
"""How long the addresses of a name may take to answer."""

LOOKUP_S = 0.5
"""A name server that needs longer is named as the reason why there is no connection."""

FULL_S = 0.1
"""Pause before a thread tries again to open a socket."""

_numbers = itertools.count()

_NAME = re.compile(r"[a-z0-9][a-z0-9._-]*", re.IGNORECASE | re.ASCII)

_troubles: dict[str, tuple[float, str]] = {}
"""By host name: since when it is known that it cannot be resolved, and why. All stores and nodes of the process share this."""


def keep_alive(connecting: zmq.Socket[Any], vanished_ms: int) -> None:
    """Close a connection whose other end has been out of reach for `vanished_ms`, whether or not anything is being sent.

    The operating system checks this, not ZeroMQ. libzmq aborts the process if a connection with ZeroMQ's heartbeats is closed by the
    other end while more messages wait than `RCVHWM` allows. That happens to a node that was paused.
    """
    second = max(1, vanished_ms // 4_000)
    connecting.setsockopt(zmq.TCP_KEEPALIVE, 1)
    connecting.setsockopt(zmq.TCP_KEEPALIVE_IDLE, 2 * second)
    connecting.setsockopt(zmq.TCP_KEEPALIVE_INTVL, second)
    connecting.setsockopt(zmq.TCP_KEEPALIVE_CNT, 2)
    connecting.setsockopt(zmq.TCP_MAXRT, vanished_ms)


def is_literal(address: str) -> bool:
    """Whether `host:port` has no name that must be looked up."""
    try:
        ipaddress.ip_address(_host(address))
    except ValueError:
        return False
    return True


def unresolved(addresses: Iterable[str]) -> str:
    """Which of their names could not be resolved, and what to check; empty: none."""
    found = {host: _troubles.get(host) for host in map(_host, addresses)}
    names = [f"{host!r} ({it[1]})" for host, it in found.items() if it and it[0] <= time.monotonic()]
    if not names:
        return ""
    return f"cannot resolve {', '.join(names)}: check the spelling, and the DNS settings of this host"


def search(
    context: zmq.Context[Any],
    address: str,
    receiver: zmq.Socket[bytes],
    pause_s: float = 0.0,
    held: str = "",
) -> None:
    """After a pause, look for the literal address behind `host:port`, and send both to `receiver`, which may be closed before.

    The second is empty if there is none. If the name still has the address `held`, that is the result. Raises ValueError if no host can
    have this name, and RuntimeError if the process cannot start another thread.
    """
    if not _NAME.fullmatch(_host(address)):
        raise ValueError("this is no host name")
    # A socket that has connected to an inproc address is not released before somebody binds to it. So the thread binds.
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
    """Send the result of a search. Returns False if the process has no descriptor for a socket now: the receiver would wait for ever."""
    try:
        # The context may be closed by now. It does not know this socket, or else its `destroy` would close it in another thread.
        with zmq.Socket(context, zmq.DEALER) as teller:
            teller.linger = 0
            teller.bind(events)
            teller.send_multipart(result, zmq.NOBLOCK)
    except zmq.ZMQError as error:
        return error.errno not in (errno.EMFILE, errno.ENFILE)
    return True


def find(address: str, held: str = "") -> str:
    """The literal address behind `host:port`: `held` if it is one of them, or else the one that answers first. Empty if there is none."""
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
    """All literal addresses behind `host:port`, each with its family and what `socket.connect` takes."""
    host, port = _host(address), address.rpartition(":")[2]
    _troubles.setdefault(host, (time.monotonic() + LOOKUP_S, "the name server does not answer"))
    try:
        known = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError, OverflowError) as error:
        _troubles[host] = 0.0, getattr(error, "strerror", None) or str(error)
        return {}
    _troubles.pop(host, None)
    return {f"{_literal(family, end)}:{port}": (family, end) for family, *_, end in known}


def bindable(host: str, port: int) -> tuple[int, Any]:
    """The family and the end that a plain socket binds to; `host` may be a name or a wildcard. Raises OSError."""
    name = host.strip("[]").replace("*", "") or None
    family, *_, end = socket.getaddrinfo(name, port, flags=socket.AI_PASSIVE, type=socket.SOCK_STREAM)[0]
    return family, end


def _literal(family: int, end: Any) -> str:
    if family != socket.AF_INET6:
        return str(end[0])
    # An address that is valid on one link only needs the number of its interface.
    return f"[{end[0]}%{end[3]}]" if end[3] else f"[{end[0]}]"


def _first_to_answer(ends: Mapping[str, tuple[int, Any]]) -> str:
    """Connect to all at once. A ZeroMQ port greets everybody who connects, unless its process is stopped."""
    until = time.monotonic() + ANSWER_S
    with selectors.DefaultSelector() as waiting, ExitStack() as opened:
        for literal, (family, end) in ends.items():
            with suppress(OSError):
                probe = opened.enter_context(socket.socket(family, socket.SOCK_STREAM))
                probe.setblocking(False)
                # Windows calls a connection that is under way EWOULDBLOCK.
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
