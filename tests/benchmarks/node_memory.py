"""Measures and limits the memory of all processes of a node."""

from __future__ import annotations

import re
import resource
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

from danube_raft.node.system.memory import read_counters
from tests.support.nodes.real_node import RealNode, until

MIB = 1 << 20
RSS_INTERVAL_S = 0.01
PSS_INTERVAL_S = 0.2
CGROUP_ROOT = Path("/sys/fs/cgroup")


def _read_pss_and_rss(node: RealNode) -> tuple[float, dict[int, float]]:
    """The sum of the proportional set sizes, and the resident size of each process, in MiB."""
    counters = {each.pid: read_counters(Path(f"/proc/{each.pid}/smaps_rollup")) for each in node.processes()}
    pss_mib = sum(kib.get("Pss", 0) for kib in counters.values()) / 1_024
    return pss_mib, {pid: kib.get("Rss", 0) / 1_024 for pid, kib in counters.items()}


def _read_rss_mib(pid: int) -> float:
    with suppress(OSError):
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * resource.getpagesize() / MIB
    return 0.0


def pss_mib(node: RealNode) -> float:
    """The sum of the proportional set sizes of the node's processes."""
    return _read_pss_and_rss(node)[0]


class PeakMemory:
    """The highest `pss_mib` during a `with` block.

    Reading the PSS walks a process's page tables, which takes milliseconds. Between two readings, the change of the
    resident sizes is therefore added to the last one.
    """

    def __init__(self, node: RealNode) -> None:
        self.before_mib = self.peak_mib = pss_mib(node)
        self._node = node
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._sample, daemon=True)

    def _sample(self) -> None:
        while not self._stop.is_set():
            total_mib, rss_by_pid = _read_pss_and_rss(self._node)
            self.peak_mib = max(self.peak_mib, total_mib)
            next_reading_at = time.monotonic() + PSS_INTERVAL_S
            while time.monotonic() < next_reading_at and not self._stop.wait(RSS_INTERVAL_S):
                growth_mib = sum(_read_rss_mib(pid) - rss_mib for pid, rss_mib in rss_by_pid.items())
                self.peak_mib = max(self.peak_mib, total_mib + growth_mib)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()


class CgroupUnavailable(Exception):
    """This process may not create a memory cgroup."""


@contextmanager
def memory_cgroup(name: str, limit_bytes: int) -> Iterator[Path]:
    """A new cgroup below this process's own, whose limits therefore still apply. Raises CgroupUnavailable."""
    own = dict(re.findall(r"^\d+:(memory|):/(.*)$", Path("/proc/self/cgroup").read_text(), re.MULTILINE))
    controller, limit_file = ("memory", "memory.limit_in_bytes") if "memory" in own else ("", "memory.max")
    cgroup = CGROUP_ROOT / controller / own.get(controller, "") / name
    try:
        cgroup.mkdir()
    except OSError as error:
        raise CgroupUnavailable(str(error)) from None
    try:
        if not (cgroup / limit_file).exists():
            raise CgroupUnavailable(f"{cgroup.parent} does not delegate the memory controller")
        (cgroup / limit_file).write_text(str(limit_bytes))
        yield cgroup
    finally:
        until(lambda: not (cgroup / "cgroup.procs").read_text(), "the cgroup to become empty")
        cgroup.rmdir()


def count_oom_kills(cgroup: Path) -> int:
    """The number of processes that the kernel has killed in a cgroup of either version."""
    return (read_counters(cgroup / "memory.oom_control") | read_counters(cgroup / "memory.events"))["oom_kill"]
