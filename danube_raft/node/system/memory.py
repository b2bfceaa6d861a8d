"""The memory limits of this process (cgroups, resource limits and the host's RAM), and the memory that its node uses.

- The limits of all cgroups that `cgroups.py` finds count. `memory.high` is a limit too, because a process above it is
  throttled until it misses its heartbeats.
- The page cache counts as free, because the kernel reclaims it before it kills a process. Swap does not count.
- A resource limit applies to each process separately. It has no free amount here, because the address space of a
  process includes memory that its allocator has freed and will reuse.

The limits are read on every call, because they can change while the node runs. `node/memory_budget.py` derives from
the result how much data the node can hold.
"""

from __future__ import annotations

import os
import re
import resource
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from danube_raft.node.system.cgroups import find_cgroups, read_kernel_number, read_kernel_text

RESOURCE_LIMITS = {"RLIMIT_DATA": resource.RLIMIT_DATA, "RLIMIT_AS": resource.RLIMIT_AS}
_USAGE_COUNTERS = {"RLIMIT_DATA": "VmData", "RLIMIT_AS": "VmSize"}
"""The size of a process that each resource limit applies to."""
_CGROUP_V1_UNLIMITED_BYTES = 1 << 60
"""Without a limit, cgroup v1 reports a number near 2^63 that depends on the page size."""
_RECLAIMABLE_COUNTERS = ("inactive_file", "active_file", "slab_reclaimable")
SURVEY_INTERVAL_S = 30.0
"""How often the node's processes are listed and their shared pages counted, for which the kernel walks page tables."""
MIN_SURVEY_INTERVAL_S = 1.0
"""The interval doubles from here after the node has started or a process has exited, because others start then."""
_PROCESS_NAME_PREFIX = "dr-"
"""Identifies the node's long-lived processes. The supervisor may also have inherited children of other programs."""
_ETCD_PROCESS_NAME = "dr-etcd"
ETCD_IDLE_BYTES = 64 << 20
"""Includes the pages that the process shares since its fork."""


class MemoryLimit(NamedTuple):
    """A limit on the memory of a node."""

    limit_bytes: int
    source: str
    """What imposes the limit: `cgroup`, `RAM`, a key of `RESOURCE_LIMITS`, or the setting `memory_limit_bytes`."""
    free_bytes: int | None = None
    """The memory that is not in use; None if that is unknown."""


def read_counters(path: Path) -> dict[str, int]:
    """Parse a kernel file with a name and a number on each line. The result is empty if the file is unreadable."""
    pairs = re.findall(r"^(\w+):?\s+(\d+)", read_kernel_text(path), re.MULTILINE)
    return {name: int(number) for name, number in pairs}


def read_process_memory_bytes(counter_name: str, pid: int = 0) -> int:
    """Return a size in /proc/PID/status, such as `VmRSS`, or 0 if it is unknown. The `pid` 0 is this process."""
    return 1_024 * read_counters(Path(f"/proc/{pid or 'self'}/status")).get(counter_name, 0)


def _read_cgroup_v2_limit(cgroup: Path) -> MemoryLimit | None:
    numbers = (read_kernel_number(cgroup / name) for name in ("memory.max", "memory.high"))
    limits = [limit for limit in numbers if limit is not None]
    if not limits:
        return None
    counters = read_counters(cgroup / "memory.stat")
    reclaimable_bytes = sum(counters.get(name, 0) for name in _RECLAIMABLE_COUNTERS)
    used_bytes = (read_kernel_number(cgroup / "memory.current") or 0) - reclaimable_bytes
    return MemoryLimit(min(limits), "cgroup", min(limits) - used_bytes)


def _read_cgroup_v1_limit(cgroup: Path) -> MemoryLimit | None:
    """The limit includes those of ancestors that are not mounted."""
    counters = read_counters(cgroup / "memory.stat")
    limit_bytes = counters.get("hierarchical_memory_limit", _CGROUP_V1_UNLIMITED_BYTES)
    if limit_bytes >= _CGROUP_V1_UNLIMITED_BYTES:
        return None
    # `memory.usage_in_bytes` includes kernel caches, and does not say how much of them is reclaimable.
    used_bytes = counters.get("total_rss", 0) + counters.get("total_shmem", 0)
    return MemoryLimit(limit_bytes, "cgroup", limit_bytes - used_bytes)


def read_resource_limits(pid: int = 0) -> list[MemoryLimit]:
    """Return the resource limits that are set. Under these, an allocation fails instead of invoking the OOM killer."""
    soft_limits = {
        name: (resource.prlimit(pid, kind) if pid else resource.getrlimit(kind))[0]
        for name, kind in RESOURCE_LIMITS.items()
    }
    return [MemoryLimit(limit, name) for name, limit in soft_limits.items() if limit != resource.RLIM_INFINITY]


class SystemMemory:
    """Reads the memory limits of process `pid`, or of this process. `proc_dir` is the mount point of procfs."""

    def __init__(self, proc_dir: Path = Path("/proc"), pid: int = 0) -> None:
        self._proc_dir = proc_dir
        self._pid = pid
        self._cgroups = find_cgroups("memory", pid, proc_dir).directories
        cgroup_files = [cgroup / name for cgroup in self._cgroups for name in ("memory.events", "memory.oom_control")]
        self._oom_counter_files = [*cgroup_files, proc_dir / "vmstat"]

    def read_limit(self) -> MemoryLimit | None:
        """Return the lowest limit, with the least free memory under any limit. None if no limit can be determined."""
        limits = []
        # Another process may have exited, or belong to another user.
        with suppress(OSError):
            limits = [
                MemoryLimit(size, source, size - read_process_memory_bytes(_USAGE_COUNTERS[source], self._pid))
                for size, source, _ in read_resource_limits(self._pid)
            ]

        host_kib = read_counters(self._proc_dir / "meminfo")
        if "MemTotal" in host_kib:
            available_kib = host_kib.get("MemAvailable", host_kib["MemTotal"])
            limits.append(MemoryLimit(1_024 * host_kib["MemTotal"], "RAM", 1_024 * available_kib))
        elif (self._proc_dir / "self").exists():
            # systemd's `ProcSubset=pid` hides the file. No system call reports the memory that can be reclaimed.
            limits.append(MemoryLimit(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), "RAM"))

        for cgroup in self._cgroups:
            if limit := self._read_cgroup_limit(cgroup):
                limits.append(limit)

        if not limits:
            return None
        free_bytes = min((limit.free_bytes for limit in limits if limit.free_bytes is not None), default=None)
        return min(limits, key=lambda limit: limit.limit_bytes)._replace(free_bytes=free_bytes)

    def _read_cgroup_limit(self, cgroup: Path) -> MemoryLimit | None:
        v1_limit_bytes = read_kernel_number(cgroup / "memory.limit_in_bytes")
        if v1_limit_bytes is None:
            return _read_cgroup_v2_limit(cgroup)
        # The statistics of a cgroup with many descendants are slow to read, so skip the ancestors without a limit.
        is_relevant = v1_limit_bytes < _CGROUP_V1_UNLIMITED_BYTES or cgroup == self._cgroups[0]
        return _read_cgroup_v1_limit(cgroup) if is_relevant else None

    def count_oom_kills(self) -> int:
        """Return the number of processes that the OOM killer has killed in the nearest cgroup, or else on the host."""
        counts = (read_counters(path).get("oom_kill") for path in self._oom_counter_files)
        return next((count for count in counts if count is not None), 0)


class NodeMemory:
    """Measures the memory that the processes of a node use. The kv-server calls it, in a process of its own.

    Only anonymous pages count, because the kernel can reclaim the pages of files. The pages that the processes share
    since their fork count once, as part of this process. A process only loses shared pages, so an outdated or withheld
    number makes the result too low, and rejects no write.
    """

    def __init__(
        self, supervisor_pid: int, proc_dir: Path = Path("/proc"), clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._supervisor_dir = proc_dir / str(supervisor_pid)
        self._proc_dir = proc_dir
        self._clock = clock
        self._shared_kib_by_process: dict[Path, int] = {}
        self._survey_at = clock()
        self._survey_interval_s = MIN_SURVEY_INTERVAL_S

    def read_used_bytes(self) -> int:
        """Return the memory in use. The cost does not grow with the store."""
        now = self._clock()
        if now >= self._survey_at:
            self._survey_at = now + self._survey_interval_s
            self._survey_interval_s = min(2 * self._survey_interval_s, SURVEY_INTERVAL_S)
            self._shared_kib_by_process = {path: _read_shared_kib(path) for path in self._find_other_processes()}

        used_kib = _read_anonymous_kib(self._proc_dir / "self")
        for process_dir, shared_kib in self._shared_kib_by_process.items():
            anonymous_kib = _read_anonymous_kib(process_dir)
            used_kib += max(0, anonymous_kib - shared_kib)
            if not anonymous_kib:
                self._survey_interval_s = MIN_SURVEY_INTERVAL_S
                self._survey_at = min(self._survey_at, now + MIN_SURVEY_INTERVAL_S)
        return 1_024 * used_kib

    def read_transit_bytes(self) -> int:
        """Return the memory that the etcd process uses beyond its idle size."""
        for process_dir in self._find_other_processes():
            if read_kernel_text(process_dir / "comm").strip() == _ETCD_PROCESS_NAME:
                return max(0, 1_024 * _read_anonymous_kib(process_dir) - ETCD_IDLE_BYTES)
        return 0

    def _find_other_processes(self) -> Iterator[Path]:
        yield self._supervisor_dir
        child_pids: set[str] = set()
        # A thread of the supervisor may exit during the listing.
        with suppress(OSError):
            for thread_dir in (self._supervisor_dir / "task").iterdir():
                child_pids.update(read_kernel_text(thread_dir / "children").split())

        for pid in child_pids - {str(os.getpid())}:
            if read_kernel_text(self._proc_dir / pid / "comm").startswith(_PROCESS_NAME_PREFIX):
                yield self._proc_dir / pid


def _read_anonymous_kib(process_dir: Path) -> int:
    match = re.search(r"RssAnon:\s+(\d+)", read_kernel_text(process_dir / "status"))
    return int(match[1]) if match else 0


def _read_shared_kib(process_dir: Path) -> int:
    """Return the anonymous memory that a process shares; all of it if the kernel withholds the private part."""
    private_kib = read_counters(process_dir / "smaps_rollup").get("Private_Dirty", 0)
    return max(0, _read_anonymous_kib(process_dir) - private_kib)
