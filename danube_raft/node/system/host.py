"""Facts from the operating system: the node's memory, file descriptors and clock, and its clients' addresses.

A handler never reads these directly. It is given a `Host`, which in tests and in the simulator returns empty values.
"""

from __future__ import annotations

import os
import re
import resource
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from danube_raft.wire.status import HostDiagnostics

CGROUP_ROOT = Path("/sys/fs/cgroup")


class Host(NamedTuple):
    """The kv-server's interface to the host."""

    facts: Callable[[], HostDiagnostics] = HostDiagnostics
    peer_address: Callable[[int], tuple[str, int]] = lambda _: ("", 0)


def _read_counters(path: Path) -> dict[str, int]:
    """Parse a kernel file with a name and a number on each line. The result is empty if the file is unreadable."""
    with suppress(OSError):
        return {
            name: int(number)
            for name, number in re.findall(r"^(\w+):?\s+(\d+)", path.read_text(errors="replace"), re.MULTILINE)
        }
    return {}


def available_memory(cgroup: Path) -> int | None:
    """Return the bytes that this process can still allocate: the host's available memory, or less under a cgroup limit.

    `cgroup` is the directory of the process's own cgroup.
    """
    available_kib = _read_counters(Path("/proc/meminfo")).get("MemAvailable")
    free_bytes_under_each_limit = [] if available_kib is None else [1_024 * available_kib]
    for directory in (cgroup, *cgroup.parents):
        # Without a limit, the file is missing or says "max".
        with suppress(OSError, ValueError):
            limit_bytes, used_bytes = (int((directory / name).read_text()) for name in ("memory.max", "memory.current"))
            # The kernel reclaims the page cache under memory pressure.
            memory_stat = _read_counters(directory / "memory.stat")
            free_bytes_under_each_limit.append(
                limit_bytes - used_bytes + memory_stat.get("inactive_file", 0) + memory_stat.get("active_file", 0)
            )
    return min(free_bytes_under_each_limit, default=None)


def _current_cgroup() -> Path:
    with suppress(OSError):
        for line in Path("/proc/self/cgroup").read_text(errors="replace").splitlines():
            if line.startswith("0::/"):
                return CGROUP_ROOT / line.removeprefix("0::/")
    return CGROUP_ROOT


def read_host_diagnostics() -> HostDiagnostics:
    """Return this process's clock and resource usage, for `diagnostics`."""
    descriptor_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    try:
        descriptor_count = len(os.listdir("/proc/self/fd"))  # noqa: PTH208 -- no object for each of many thousands
    except OSError:
        # Listing the directory needs a descriptor, and none is left.
        descriptor_count = descriptor_limit
    return {
        "wall_ms": time.time_ns() // 1_000_000,
        "memory_bytes": 1_024 * _read_counters(Path("/proc/self/status")).get("VmRSS", 0),
        "memory_left_bytes": available_memory(_current_cgroup()),
        "descriptors": descriptor_count,
        "descriptors_max": descriptor_limit,
    }


def cpu_times() -> tuple[int, int]:
    """Return this thread's CPU time and run-queue wait time, in ns; zeros if the kernel does not track them."""
    try:
        on_cpu_ns, run_queue_wait_ns, *_ = Path("/proc/thread-self/schedstat").read_bytes().split()
        return int(on_cpu_ns), int(run_queue_wait_ns)
    except (OSError, ValueError):
        return 0, 0


def peer_address(descriptor: int) -> tuple[str, int]:
    """Host and port at the other end of a connection that ZeroMQ holds; empty if it is closed."""
    # Do not duplicate the descriptor: `socket.fromfd` leaks the duplicate if the number now belongs to a file.
    with suppress(OSError, ValueError):
        connection = socket.socket(fileno=descriptor)
        try:
            address = connection.getpeername()
        finally:
            connection.detach()
        if isinstance(address, tuple):
            return str(address[0]).removeprefix("::ffff:"), int(address[1])
    return "", 0


NO_HOST = Host()
THIS_HOST = Host(read_host_diagnostics, peer_address)
