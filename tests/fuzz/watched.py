"""Monitors the node processes during fuzzing, for exits and peak memory."""

from functools import partial
from pathlib import Path

import psutil
from real_node import PROCESSES, is_running, until

from danube_raft.node.handler import ETCD

MIB = 1 << 20
MEMORY_MAX = 600 * MIB


def peak_bytes(pid):
    """The most memory that a process has had so far; 0 if it has ended."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except (FileNotFoundError, ProcessLookupError):
        return 0
    return next((int(line.split()[1]) << 10 for line in lines if line.startswith("VmHWM")), 0)


class Watched:
    """The processes of each node."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._processes = {}
        for node in cluster.nodes:
            self._processes[node.name, "supervisor"] = psutil.Process(node.process.pid)
            etcd = (ETCD,) if "DANUBE_RAFT_ETCD_LISTEN" in node.environment else ()
            for role in (*PROCESSES, *etcd):
                self._processes[node.name, role] = until(partial(node.child, role), f"the {role} of {node.name}")
        self.peaks = dict.fromkeys(self._processes, 0)
        self._ended = set()
        self._with_bug = set()

    def look(self):
        """What has gone wrong since the last look: processes that ended, had too much memory, or logged a bug."""
        found = []
        for key, process in self._processes.items():
            who = f"{key[0]}: the {key[1]} (pid {process.pid})"
            before, self.peaks[key] = self.peaks[key], max(self.peaks[key], peak_bytes(process.pid))
            if before <= MEMORY_MAX < self.peaks[key]:
                found.append(f"{who} used more than {MEMORY_MAX // MIB} MiB of memory")
            if key not in self._ended and not is_running(process):
                self._ended.add(key)
                found.append(f"{who} exited")
        for node in self._cluster.nodes:
            # The port for etcd's clients survives a bug in a service, and only logs it.
            if node not in self._with_bug and node.count_in_log("Traceback"):
                self._with_bug.add(node)
                found.append(f"{node.name} logged a traceback")
        return found

    def __str__(self):
        return ", ".join(
            f"{role} {max(peak for (_, other), peak in self.peaks.items() if other == role) // MIB} MiB"
            for role in dict.fromkeys(role for _, role in self.peaks)
        )
