"""Socket helpers for clients and nodes: host name resolution, dead peer detection and Unix socket paths.

ZeroMQ would resolve a name on the I/O thread that serves other connections, for only one of IPv4 and IPv6, and would
try only the first address. It is therefore given only literal addresses, which `resolve_in_background` provides.

- Each lookup runs in its own thread, because a DNS lookup can take half a minute.
- If a name has several addresses, the first to respond is used, so dead addresses of either family add no delay.
- Every lookup resolves the name again, because a node may come back with a different address.
- A lookup may take longer than any client waits for a connection. The result of a slow lookup therefore serves the
  clients' next connections for `MAX_SLOW_RESULT_AGE_S`, while their own lookups renew it.
"""

from __future__ import annotations

import errno
import ipaddress
import itertools
import os
import queue
import re
import selectors
import socket
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import zmq

from danube_raft.greenlets import start_worker
from danube_raft.wire.address import split_host_port

GREETING_TIMEOUT_S = 2.0
"""How long to wait for any of a name's addresses to respond."""

SLOW_LOOKUP_S = 0.5
"""A DNS lookup that takes longer than this is reported as the reason why there is no connection."""
MAX_SLOW_RESULT_AGE_S = 30.0

SOCKET_RETRY_S = 0.1
"""Delay before a thread retries opening a socket."""

UNIX_PREFIX = "unix:"
"""An endpoint with this prefix is the path of a Unix socket."""
MAX_SOCKET_PATH_BYTES = 107
"""The kernel's limit for the address of a Unix socket."""

_resolver_ids = itertools.count()
_descriptor_by_directory: dict[tuple[int, int], int] = {}
"""Open directories by device and inode. They stay open, because ZeroMQ uses a path later, in another thread."""

_HOST_NAME = re.compile(r"[a-z0-9][a-z0-9._-]*", re.IGNORECASE | re.ASCII)


Candidates: TypeAlias = Mapping[str, tuple[int, Any]]
"""The literal addresses of a name, each with its address family and socket address."""

# The whole process shares these tables.
_dns_failures: dict[str, str] = {}
"""By host name: why its last lookup failed."""
_running_lookups: dict[object, tuple[str, float]] = {}
"""The `host:port` and monotonic start time of each lookup in progress."""
_slow_results: dict[str, tuple[Candidates, float]] = {}
"""By `host:port`: the result of its last lookup if that was slow, and the monotonic time at which it expires."""
_is_ipv6_only_by_host: dict[str, bool] = {}
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_running_lookups.clear)


def enable_keepalive(zmq_socket: zmq.Socket[Any], timeout_ms: int) -> None:
    """Close a connection whose peer has been unreachable for `timeout_ms`, whether it is idle or not.

    This uses TCP keepalive instead of ZeroMQ heartbeats. With heartbeats, libzmq aborts the process if the peer closes
    a connection while more messages are queued than `RCVHWM` allows, which happens to a node that was paused.
    """
    interval_s = max(1, timeout_ms // 4_000)
    zmq_socket.setsockopt(zmq.TCP_KEEPALIVE, 1)
    zmq_socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, 2 * interval_s)
    zmq_socket.setsockopt(zmq.TCP_KEEPALIVE_INTVL, interval_s)
    zmq_socket.setsockopt(zmq.TCP_KEEPALIVE_CNT, 2)
    zmq_socket.setsockopt(zmq.TCP_MAXRT, timeout_ms)


def is_unix_endpoint(endpoint: str) -> bool:
    """Whether `endpoint` is `unix:/PATH`. The slash distinguishes it from a host named `unix`."""
    return endpoint.startswith(UNIX_PREFIX + "/")


def ipc_url(endpoint: str) -> str:
    """Return ZeroMQ's address for `unix:/PATH`. Raises OSError.

    A regular file at the path contains the real path of the socket, because a file system without sockets has no
    symbolic links either. A path that does not fit in a socket address is replaced by a path through /proc.
    """
    path = Path(endpoint.removeprefix(UNIX_PREFIX))
    if path.is_file():
        with path.open("rb") as file:
            path = Path(os.fsdecode(file.readline(4_096).partition(b"\0")[0]))
    if len(str(path)) <= MAX_SOCKET_PATH_BYTES and str(path).isascii():
        return f"ipc://{path}"

    directory_stat = path.parent.stat()
    directory_id = directory_stat.st_dev, directory_stat.st_ino
    if directory_id not in _descriptor_by_directory:
        _descriptor_by_directory[directory_id] = os.open(path.parent, os.O_RDONLY)
    return f"ipc:///proc/self/fd/{_descriptor_by_directory[directory_id]}/{path.name}"


def is_ip_address(address: str) -> bool:
    """Whether the host in `host:port` is an IP address and needs no lookup."""
    try:
        ipaddress.ip_address(parse_host(address))
    except ValueError:
        return False
    return True


def has_valid_host(address: str) -> bool:
    """Whether the host in `host:port` is an IP address, or a name that may be looked up."""
    return bool(_HOST_NAME.fullmatch(parse_host(address))) or is_ip_address(address)


def describe_dns_failures(addresses: Iterable[str]) -> str:
    """Describe the host names in `addresses` that failed to resolve, with a remedy. Empty if there are none."""
    slow_lookups = {
        parse_host(address): "the DNS server is not responding"
        for address, started_at in _running_lookups.copy().values()
        if time.monotonic() - started_at >= SLOW_LOOKUP_S
    }
    reasons = slow_lookups | _dns_failures

    hosts = dict.fromkeys(parse_host(address) for address in addresses if not _get_slow_result(address))
    descriptions = [f"{host!r} ({reasons[host]})" for host in hosts if host in reasons]
    if not descriptions:
        return ""
    return f"cannot resolve {', '.join(descriptions)}: check the spelling and this host's DNS settings"


def resolve_in_background(
    context: zmq.Context[Any],
    address: str,
    receiver: zmq.Socket[bytes],
    delay_s: float = 0.0,
    preferred_address: str = "",
    reuses_slow_result: bool = False,
) -> None:
    """Resolve `host:port` in a thread after `delay_s`, and send [address, literal address] to `receiver`.

    `receiver` may be closed in the meantime. The literal address is empty if none was found. If the name still resolves
    to `preferred_address`, that is the result. Raises ValueError for an invalid host name, and RuntimeError if the
    process cannot start another thread.
    """
    if not has_valid_host(address):
        raise ValueError("not a valid host name")

    # A socket that has connected to an inproc address is not released until the address is bound, so the thread binds.
    result_socket_address = f"inproc://resolver-{next(_resolver_ids)}"
    receiver.connect(result_socket_address)

    resolver = partial(
        _run_resolver, context, address, result_socket_address, delay_s, preferred_address, reuses_slow_result
    )
    try:
        start_worker(resolver, f"resolve {address}")
    except RuntimeError:
        with suppress(zmq.ZMQError), zmq.Socket(context, zmq.DEALER) as placeholder_socket:
            placeholder_socket.bind(result_socket_address)
        raise


def _run_resolver(
    context: zmq.Context[Any],
    address: str,
    result_address: str,
    delay_s: float,
    preferred_address: str,
    reuses_slow_result: bool,
) -> None:
    time.sleep(delay_s)
    slow_result = _get_slow_result(address) if reuses_slow_result else None
    ip_address = _select_address(slow_result or lookup(address), preferred_address)
    while not _send_result(context, result_address, [address.encode(), ip_address.encode()]):
        time.sleep(SOCKET_RETRY_S)
    if slow_result and not any(running == address for running, _ in _running_lookups.copy().values()):
        lookup(address)


def _get_slow_result(address: str) -> Candidates | None:
    candidates, expires_at = _slow_results.get(address, ({}, 0.0))
    return candidates if time.monotonic() < expires_at else None


def wait_for_dns(endpoints: Sequence[str], timeout_s: float) -> None:
    """Wait until an endpoint resolves or all have failed, so that a client can then connect without a slow lookup."""
    if any(
        is_ip_address(endpoint) or not has_valid_host(endpoint) or is_unix_endpoint(endpoint) for endpoint in endpoints
    ):
        return

    deadline = time.monotonic() + timeout_s
    results: queue.Queue[Candidates] = queue.Queue()
    # If no thread can start, the client reports that.
    with suppress(queue.Empty, RuntimeError):
        for endpoint in endpoints:
            threading.Thread(target=lambda name: results.put(lookup(name)), args=(endpoint,), daemon=True).start()
        for _ in endpoints:
            if results.get(timeout=max(0.0, deadline - time.monotonic())):
                return


def _send_result(context: zmq.Context[Any], result_address: str, result: list[bytes]) -> bool:
    """Send the result of a lookup.

    Returns False if the process is out of file descriptors. The caller must retry, or the receiver would wait forever.
    """
    try:
        # The context may already be closed. It does not track this socket, because its `destroy` would otherwise close
        # the socket from another thread.
        with zmq.Socket(context, zmq.DEALER) as sender:
            sender.linger = 0
            sender.bind(result_address)
            sender.send_multipart(result, zmq.NOBLOCK)
    except zmq.ZMQError as error:
        return error.errno not in (errno.EMFILE, errno.ENFILE)
    return True


def resolve(address: str) -> str:
    """Resolve `host:port` to the first of its addresses to respond. Empty if none."""
    return _select_address(lookup(address), "")


def _select_address(candidates: Candidates, preferred_address: str) -> str:
    if preferred_address in candidates:
        return preferred_address
    if len(candidates) <= 1:
        return next(iter(candidates), "")
    try:
        return _find_first_responder(candidates)
    except OSError:
        # The process has no descriptors left.
        return ""


def lookup(address: str) -> Candidates:
    """Return the literal addresses of `host:port`. Empty if the lookup fails."""
    lookup_id = object()
    started_at = time.monotonic()
    try:
        _running_lookups[lookup_id] = address, started_at
        candidates = _query_resolver(address)
        if candidates and time.monotonic() - started_at >= SLOW_LOOKUP_S:
            _slow_results[address] = candidates, time.monotonic() + MAX_SLOW_RESULT_AGE_S
        else:
            _slow_results.pop(address, None)
        return candidates
    finally:
        _running_lookups.pop(lookup_id, None)


def _query_resolver(address: str) -> Candidates:
    host = parse_host(address)
    port = split_host_port(address).port
    try:
        address_infos = socket.getaddrinfo(resolvable_host(host), port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError, OverflowError) as error:
        _dns_failures[host] = getattr(error, "strerror", None) or str(error)
        return {}

    _dns_failures.pop(host, None)
    _is_ipv6_only_by_host[host] = all(family == socket.AF_INET6 for family, *_ in address_infos)
    return {f"{_format_ip(family, sockaddr)}:{port}": (family, sockaddr) for family, *_, sockaddr in address_infos}


def expand_endpoint(endpoint: str) -> list[str]:
    """Return the addresses of a name that has several, or else the endpoint itself."""
    addresses = [] if is_unix_endpoint(endpoint) else list(lookup(endpoint))
    return addresses if len(addresses) > 1 else [endpoint]


def resolvable_host(host: str) -> str:
    """Drop a trailing dot that makes the lookup fail. Unlike Go, the C library finds no such name in /etc/hosts."""
    if host.endswith("."):
        try:
            socket.getaddrinfo(host, None)
        except socket.gaierror:
            return host[:-1]
    return host


def is_ipv6_only(address: str) -> bool:
    """Whether the host in `host:port` is an IPv6 address, or had only IPv6 addresses at its last lookup."""
    return address.startswith("[") or _is_ipv6_only_by_host.get(parse_host(address), False)


def can_bind_ipv6(host: str) -> bool:
    """Whether the kernel supports IPv6 and this machine has the address `host`. Any other error counts as yes."""
    try:
        with socket.socket(socket.AF_INET6) as trial_socket:
            trial_socket.bind((host, 0))
    except OSError as error:
        return error.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL)
    return True


def resolve_wildcard(host: str) -> str:
    """Return the host to listen on. `[::]` means all addresses of both families, so only IPv4 if IPv6 is disabled."""
    return "0.0.0.0" if host == "[::]" and not can_bind_ipv6("::") else host  # noqa: S104 -- the user chose a wildcard


def bind_tcp_socket(host: str, port: int) -> socket.socket:
    """Return a socket that is bound but not yet listening. `host` may be a name or a wildcard. Raises OSError."""
    name = resolve_wildcard(host).strip("[]").replace("*", "") or None
    family, *_, sockaddr = socket.getaddrinfo(name, port, flags=socket.AI_PASSIVE, type=socket.SOCK_STREAM)[0]
    with ExitStack() as exit_stack:
        bound_socket = exit_stack.enter_context(socket.socket(family, socket.SOCK_STREAM))
        bound_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            # The default depends on net.ipv6.bindv6only. ZeroMQ also clears this option on its ports.
            bound_socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        bound_socket.bind(sockaddr)
        exit_stack.pop_all()
    return bound_socket


def _format_ip(family: int, sockaddr: Any) -> str:
    if family != socket.AF_INET6:
        return str(sockaddr[0])
    # A link-local address needs its interface number.
    ip, _, _, scope_id = sockaddr
    return f"[{ip}%{scope_id}]" if scope_id else f"[{ip}]"


def _find_first_responder(candidates: Candidates) -> str:
    """Connect to all addresses concurrently. A ZeroMQ port greets every connection unless its process is stopped."""
    deadline = time.monotonic() + GREETING_TIMEOUT_S
    with selectors.DefaultSelector() as selector, ExitStack() as exit_stack:
        for ip_address, (family, sockaddr) in candidates.items():
            with suppress(OSError):
                trial_socket = exit_stack.enter_context(socket.socket(family, socket.SOCK_STREAM))
                trial_socket.setblocking(False)
                # Windows reports a connection in progress as EWOULDBLOCK.
                if trial_socket.connect_ex(sockaddr) in (0, errno.EINPROGRESS, errno.EWOULDBLOCK):
                    selector.register(trial_socket, selectors.EVENT_READ, (trial_socket, ip_address))

        while selector.get_map():
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                break
            for selector_key, _ in selector.select(remaining_s):
                trial_socket, ip_address = selector_key.data
                selector.unregister(trial_socket)
                with suppress(OSError):
                    if trial_socket.recv(1):
                        return str(ip_address)
    return ""


def parse_host(address: str) -> str:
    """Return the host of `host:port`, without the brackets of an IPv6 address."""
    return split_host_port(address).host.strip("[]")
