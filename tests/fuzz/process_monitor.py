"""Monitors the node processes during fuzzing, for exits and peak memory."""

from functools import partial
from pathlib import Path

import psutil

from danube_raft.node.handler import ETCD
from tests.support.nodes.real_node import PROCESSES, is_running, until

MIB = 1 << 20
MAX_MEMORY = 600 * MIB


def peak_bytes(pid):
    """The peak resident memory of a process, or 0 if it has exited."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except (FileNotFoundError, ProcessLookupError):
        return 0
    return next((int(line.split()[1]) << 10 for line in lines if line.startswith("VmHWM")), 0)


class ProcessMonitor:
    """Tracks every process of every node."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._processes = {}
        for node in cluster.nodes:
            self._processes[node.name, "supervisor"] = psutil.Process(node.process.pid)
            etcd = (ETCD,) if "DANUBE_RAFT_ETCD_LISTEN" in node.environment else ()
            for role in (*PROCESSES, *etcd):
                self._processes[node.name, role] = until(partial(node.child, role), f"the {role} of {node.name}")
        self.peak_memory = dict.fromkeys(self._processes, 0)
        self._exited = set()
        self._nodes_with_traceback = set()

    def poll_failures(self):
        """Describe each process that exited, used too much memory or logged a traceback since the last poll."""
        failures = []
        for key, process in self._processes.items():
            label = f"{key[0]}: the {key[1]} (pid {process.pid})"
            previous_peak, self.peak_memory[key] = (
                self.peak_memory[key],
                max(self.peak_memory[key], peak_bytes(process.pid)),
            )
            if previous_peak <= MAX_MEMORY < self.peak_memory[key]:
                failures.append(f"{label} used more than {MAX_MEMORY // MIB} MiB of memory")
            if key not in self._exited and not is_running(process):
                self._exited.add(key)
                failures.append(f"{label} exited")
        for node in self._cluster.nodes:
            # The etcd port survives an exception in a service, and only logs it.
            if node not in self._nodes_with_traceback and node.count_in_log("Traceback"):
                self._nodes_with_traceback.add(node)
                failures.append(f"{node.name} logged a traceback")
        return failures

    def __str__(self):
        peak_by_role = {}
        for (_, role), peak in self.peak_memory.items():
            peak_by_role[role] = max(peak, peak_by_role.get(role, 0))
        return ", ".join(f"{role} {peak // MIB} MiB" for role, peak in peak_by_role.items())
