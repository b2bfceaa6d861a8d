"""Which exits count as a lack of memory, and how the node restarts after them."""

import signal
from types import SimpleNamespace

import pytest

from danube_raft.config import MIB, Config
from danube_raft.errors import OutOfMemory
from danube_raft.node.supervisor import out_of_memory
from danube_raft.node.supervisor.out_of_memory import OOM_KILL_WINDOW_MS, OutOfMemoryDetector
from danube_raft.node.supervisor.restarts import MAX_FAILURES, BootOutcome, FullDisk, RestartPolicy
from danube_raft.node.system.memory import MemoryLimit

LIMIT = MemoryLimit(400 * MIB, "cgroup")


@pytest.fixture
def system():
    system = SimpleNamespace(oom_kills=3, read_limit=lambda: LIMIT)
    system.count_oom_kills = lambda: system.oom_kills
    return system


def test_sigkill_is_attributed_only_to_a_recent_oom_kill(system):
    detector = OutOfMemoryDetector(system)
    assert detector.diagnose_exit(-signal.SIGKILL, 0) is None
    system.oom_kills += 1
    message = detector.diagnose_exit(-signal.SIGKILL, 100).message
    assert "OOM killer chose this process, at a memory limit of 400 MiB (cgroup); raise the memory limit" in message
    assert detector.diagnose_exit(1, 100) is None
    assert detector.diagnose_exit(-signal.SIGKILL, 100 + OOM_KILL_WINDOW_MS) is None


@pytest.mark.parametrize("resource_limits", [[], [LIMIT]])
def test_abort_is_attributed_only_under_a_resource_limit(system, monkeypatch, resource_limits):
    monkeypatch.setattr(out_of_memory, "read_resource_limits", lambda: resource_limits)
    error = OutOfMemoryDetector(system).diagnose_exit(-signal.SIGABRT, 0)
    assert error.message.startswith("probably out of memory") if resource_limits else error is None


def test_lack_of_memory_backs_off_and_never_stops_the_node(tmp_path):
    policy = RestartPolicy(Config(), FullDisk(Config(), tmp_path))
    outcome = BootOutcome("out of memory", OutOfMemory(), started_at=0, ready_at=0, ended_at=1_000)
    delays_ms = [policy.next_delay_ms(outcome) for _ in range(MAX_FAILURES + 2)]
    assert (delays_ms[:3], delays_ms[-1]) == ([0, 5_000, 10_000], 30_000)
    assert policy.next_delay_ms(BootOutcome("out of memory", OutOfMemory(), 0, 1, 100_000)) == 0
