"""More fault scenarios for a real cluster under load: each process paused for 30 seconds, and disks that return EIO.

They are slow or need strace, so only `scripts/chaos` runs them. There is no disk case for the consensus process,
because it has no files (tests/process/test_bad_disk.py).
"""

import contextlib
import math
import signal
import time

from danube_raft.config import Config
from tests.support.faults.failing_disk import failing_sync, require_tracing
from tests.support.faults.fault_scenarios import MAX_SLOW_NEXT_WRITE_S, FaultScenario, await_restart, lose_disk
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import PROCESSES, WAIT_S, is_running

PAUSE_S = 30.0
STUCK_S = {
    "log-writer": Config().log_stuck_ms / 1_000,
    "consensus": Config().consensus_stuck_ms / 1_000,
    "kv-server": Config().kv_stuck_ms / 1_000,
}
DISK_STABLE_S = Config().disk_stable_ms / 1_000
MARGIN_S = 15.0
"""Within this margin of `DISK_STABLE_S`, it is unpredictable whether a node may restart."""
FREQUENT_SNAPSHOTS = (("snapshot_log_bytes", 20_000), ("snapshot_backoff_max_ms", 1_000))
SNAPSHOT_WAIT_S = 60


def pause_process(choose_node, role):
    """The watchdog must kill the stopped process and restart all three, long before the test would resume it."""

    def inject(cluster):
        node = choose_node(cluster)
        old_consensus, stopped = node.child("consensus"), node.child(role)
        node.signal(signal.SIGSTOP, role)

        def await_recovery():
            assert not is_running(stopped), f"{role} of {node.name} was stopped for {PAUSE_S} s, and was not killed"
            log_line = rf"{role} \(pid {stopped.pid}\) made no progress for \d+ ms; restarting the core processes"
            assert node.count_in_log(log_line) == 1, f"{node.name} did not log that its {role} was stuck"
            await_restart(cluster, node, old_consensus)

        assert STUCK_S[role] < PAUSE_S
        return await_recovery

    return inject


def pause_supervisor(choose_node):
    """The children continue without the supervisor.

    Messages that it missed while stopped must not make it kill them.
    """

    def inject(cluster):
        node = choose_node(cluster)
        children = [node.child(role) for role in PROCESSES]
        node.process.send_signal(signal.SIGSTOP)

        def resume():
            node.process.send_signal(signal.SIGCONT)
            cluster.until(lambda: cluster.status(node), f"{node.name} to respond")
            assert [node.child(role) for role in PROCESSES] == children

        return resume

    return inject


def fail_log(choose_node):
    """Fail the log-writer's fsyncs until it exits. The node restarts automatically, unless its disk also failed
    recently. In that case it stays down, and the test starts it as an operator would after a repair.
    """

    def inject(cluster):
        require_tracing()
        node = choose_node(cluster)
        process, old_consensus, writer = node.process, node.child("consensus"), node.child("log-writer")
        with failing_sync(node):
            cluster.until(lambda: not is_running(writer), f"the log-writer of {node.name} to exit")
        failed_at, node.disk_failed_at = node.disk_failed_at, time.monotonic()
        age_s = math.inf if failed_at is None else node.disk_failed_at - failed_at

        def await_recovery():
            if age_s < DISK_STABLE_S - MARGIN_S:
                assert process.wait(WAIT_S) == 12
            elif age_s > DISK_STABLE_S + MARGIN_S:
                await_restart(cluster, node, old_consensus)
            if process.poll() is not None:
                assert "so the node stays down" in node.log_path.read_text().splitlines()[-1]
                cluster.restart(node)
                cluster.manual_restarts += 1

        return await_recovery

    return inject


def fail_snapshots(choose_node):
    """A snapshot that the kv-server's child cannot fsync is discarded.

    Nothing else fails, and later snapshots succeed.
    """

    def inject(cluster):
        require_tracing()
        node = choose_node(cluster)
        children = [node.child(role) for role in PROCESSES]
        failures = node.count_in_log(FAILED_SNAPSHOT)
        disk = contextlib.ExitStack()
        disk.enter_context(failing_sync(node, role="kv-server"))

        def await_recovery():
            with disk:
                request_snapshot(node)
                cluster.until(
                    lambda: node.count_in_log(FAILED_SNAPSHOT) > failures,
                    f"a snapshot of {node.name} to fail",
                    SNAPSHOT_WAIT_S,
                )
            newest = snapshot_index(cluster, node)
            request_snapshot(node)
            cluster.until(
                lambda: snapshot_index(cluster, node) > newest,
                f"{node.name} to take another snapshot",
                SNAPSHOT_WAIT_S,
            )
            assert [node.child(role) for role in PROCESSES] == children

        return await_recovery

    return inject


FAILED_SNAPSHOT = r"failed to take a snapshot at index \d+: .*nput/output error"


def request_snapshot(node):
    """Request a snapshot without waiting for it. An automatic snapshot is due only when the log has grown by the size
    of the previous snapshot, so each round would take longer than the one before.
    """
    with node.store() as store:
        store.snapshot_take()


def snapshot_index(cluster, node):
    status = cluster.until(lambda: cluster.status(node), f"{node.name} to respond")
    return int(status["snapshot_index"])


LEADER, FOLLOWER = RealCluster.await_leader, RealCluster.follower

SLOW_SCENARIOS = {
    **{
        f"leader-{role}-stopped": FaultScenario(
            pause_process(LEADER, role),
            PAUSE_S,
            # The leader must detect that its disk hangs, or its clients must detect that their node does.
            next_write_max_s=MAX_SLOW_NEXT_WRITE_S,
            round_s=90,
        )
        for role in PROCESSES
    },
    **{
        f"follower-{role}-stopped": FaultScenario(pause_process(FOLLOWER, role), PAUSE_S, new_term=None, round_s=90)
        for role in PROCESSES
    },
    "follower-disk-lost": FaultScenario(lose_disk(FOLLOWER), new_term=None, round_s=60),
    "leader-supervisor-stopped": FaultScenario(pause_supervisor(LEADER), PAUSE_S, new_term=False, round_s=90),
    # The disk works until strace has attached, so allow for that time.
    "leader-log-eio": FaultScenario(fail_log(LEADER), next_write_max_s=MAX_SLOW_NEXT_WRITE_S, round_s=60),
    "follower-log-eio": FaultScenario(fail_log(FOLLOWER), new_term=None, round_s=60),
    "leader-snapshot-eio": FaultScenario(
        fail_snapshots(LEADER), new_term=False, settings=FREQUENT_SNAPSHOTS, round_s=60
    ),
    "follower-snapshot-eio": FaultScenario(
        fail_snapshots(FOLLOWER), new_term=False, settings=FREQUENT_SNAPSHOTS, round_s=60
    ),
}
