"""Keeps a forked child of the application from holding the ports and the data directory of a node in threads.

A fork copies every descriptor, but no thread. For as long as the child lived, the node could not start again, and the
clients of a stopped node would stay connected. The child therefore replaces its copies with /dev/null. Closing them
would free their numbers, which objects of the node still refer to.

ZeroMQ does not reveal the descriptors of its connections, so the child recognizes sockets by their local address.
"""

from __future__ import annotations

import _socket  # gevent patches `socket`
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from danube_raft.config import WILDCARD_HOSTS, Config, split_listen_address
from danube_raft.config.addresses import local_socket_path
from danube_raft.errors import Fatal
from danube_raft.node.transport.client_port import resolve_listen_address

RELEASE_TIMEOUT_S = 2.0
"""How long a stopping node waits for a new child to release its copies. A fork by native code never does."""


class _Resources(NamedTuple):
    """What one node holds exclusively."""

    lock_path: Path
    """Without symbolic links, as /proc shows it."""
    socket_path: Path
    listen_addresses: list[tuple[str, int]]

    def includes(self, fd: int) -> bool:
        """Whether the descriptor is the node's lock, one of its listeners, or a connection that it has accepted."""
        target = Path(f"/proc/self/fd/{fd}").readlink()
        if not target.name.startswith("socket:"):
            return target == self.lock_path

        match _read_local_address(fd):
            case str(path):
                return Path(path) == self.socket_path
            case (str(ip), int(port), *_):
                return any((_bare_ip(host), port) in self.listen_addresses for host in (ip, *WILDCARD_HOSTS))
        return False


_resources_by_sentinel: dict[int, _Resources] = {}
"""The nodes of this process. A sentinel is one end of a socket pair, which a child releases after all other copies."""


@contextmanager
def guard_against_forks(config: Config) -> Iterator[None]:
    """Cover the life of a node. After the block, no forked child holds any of its resources."""
    resources = _Resources(
        lock_path=Path(config.data_dir).resolve() / "lock",
        socket_path=local_socket_path(config.data_dir),
        listen_addresses=list(_resolve_listen_addresses(config)),
    )
    observer, sentinel = _socket.socketpair()
    with closing(observer), closing(sentinel):
        _resources_by_sentinel[sentinel.fileno()] = resources
        try:
            yield
        finally:
            # This closes the sentinel without freeing its number, which a concurrent fork may still replace.
            os.dup2(observer.fileno(), sentinel.fileno(), inheritable=False)
            del _resources_by_sentinel[sentinel.fileno()]
            observer.settimeout(RELEASE_TIMEOUT_S)
            with suppress(TimeoutError):
                observer.recv(1)


def _resolve_listen_addresses(config: Config) -> Iterator[tuple[str, int]]:
    addresses = list(config.raft_listen_addresses)
    if config.has_client_port:
        addresses.append(config.client_listen)
    for address in addresses:
        # The listener reports an unusable address.
        with suppress(Fatal, OSError):
            host, port = split_listen_address("", resolve_listen_address(address))
            if port:
                yield _bare_ip(host), port


def _bare_ip(host: str) -> str:
    return host.strip("[]").partition("%")[0]


def _read_local_address(fd: int) -> object:
    """Return the address of a stream socket, or None."""
    # With a default timeout, a new object would make the socket non-blocking, also for the parent.
    default_timeout_s = _socket.getdefaulttimeout()
    _socket.setdefaulttimeout(None)
    try:
        borrowed_socket = _socket.socket(fileno=fd)
    finally:
        _socket.setdefaulttimeout(default_timeout_s)
    try:
        return borrowed_socket.getsockname() if borrowed_socket.type == _socket.SOCK_STREAM else None
    finally:
        borrowed_socket.detach()


def _release_in_child() -> None:
    if not _resources_by_sentinel:
        return
    node_fds = []
    with suppress(OSError):
        for entry in list(Path("/proc/self/fd").iterdir()):
            fd = int(entry.name)
            with suppress(OSError):
                if any(resources.includes(fd) for resources in _resources_by_sentinel.values()):
                    node_fds.append(fd)
        with Path(os.devnull).open("rb", buffering=0) as null:
            for fd in (*node_fds, *_resources_by_sentinel):
                os.dup2(null.fileno(), fd, inheritable=False)
    _resources_by_sentinel.clear()


os.register_at_fork(after_in_child=_release_in_child)
