"""Facts from the operating system: the node's memory, file descriptors and clock, and its clients' addresses.

A handler never reads these directly. It is given a `Host`, which in tests and in the simulator returns empty values.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

from danube_raft.node.system.container_layer import is_on_container_layer
from danube_raft.node.system.descriptors import count_open_descriptors, read_descriptor_limit
from danube_raft.node.system.memory import MemoryLimit, SystemMemory, read_process_memory_bytes
from danube_raft.wire.status import HostDiagnostics

UNIX_PEER_HOST = "local"
UNIX_PEER = (UNIX_PEER_HOST, 0)
"""The `peer_address` of a connection to a Unix socket."""


class Host(NamedTuple):
    """The kv-server's interface to the host."""

    facts: Callable[[], HostDiagnostics] = HostDiagnostics
    peer_address: Callable[[int], tuple[str, int]] = lambda _: ("", 0)
    memory_limit: Callable[[], MemoryLimit | None] = lambda: None
    is_on_container_layer: Callable[[str], bool] = lambda _: False
    used_memory_bytes: Callable[[], int] = lambda: 0
    """The memory that the node's processes use; 0 in threads, whose memory cannot be told from the application's."""
    transit_memory_bytes: Callable[[], int] = lambda: 0
    """The memory that the etcd process uses beyond its idle size."""


_system_memory = cache(SystemMemory)


def read_memory_limit() -> MemoryLimit | None:
    """Return the lowest memory limit of this process; None if it is unknown."""
    return _system_memory().read_limit()


def read_host_diagnostics() -> HostDiagnostics:
    """Return this process's clock and resource usage, for `diagnostics`."""
    return {
        "wall_ms": time.time_ns() // 1_000_000,
        "memory_bytes": read_process_memory_bytes("VmRSS"),
        "descriptors": count_open_descriptors(),
        "descriptors_max": read_descriptor_limit(),
    }


def cpu_times() -> tuple[int, int]:
    """Return this thread's CPU time and run-queue wait time, in ns; zeros if the kernel does not track them."""
    try:
        on_cpu_ns, run_queue_wait_ns, *_ = Path("/proc/thread-self/schedstat").read_bytes().split()
        return int(on_cpu_ns), int(run_queue_wait_ns)
    except (OSError, ValueError):
        return 0, 0


def peer_address(descriptor: int) -> tuple[str, int]:
    """Host and port at the other end of a connection that ZeroMQ holds: `local` for a Unix socket, empty if closed."""
    # Do not duplicate the descriptor: `socket.fromfd` leaks the duplicate if the number now belongs to a file.
    with suppress(OSError, ValueError):
        connection = socket.socket(fileno=descriptor)
        try:
            address = connection.getpeername()
        finally:
            connection.detach()
        if isinstance(address, tuple):
            return str(address[0]).removeprefix("::ffff:"), int(address[1])
        return UNIX_PEER
    return "", 0


NO_HOST = Host()
THIS_HOST = Host(read_host_diagnostics, peer_address, read_memory_limit, is_on_container_layer)
