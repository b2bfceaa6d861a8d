"""More fault scenarios for a real cluster under load: each process paused for 30 seconds, and disks that return EIO.

They are slow or need strace, so only `scripts/chaos` runs them. There is no disk case for the consensus process,
because it has no files (tests/process/test_bad_disk.py).
"""

import contextlib
import math
import signal
import time

from cluster_cases import SLOW_NEXT_WRITE_MAX_S, Case, await_restart, lose_disk
from failing_disk import failing_sync, why_not
from real_cluster import PROCESSES, RealCluster
from real_node import WAIT_S, runs

from danube_raft.config import Config

STOPPED_S = 30.0
STUCK_S = {
    "log-writer": Config().log_stuck_ms / 1_000,
    "consensus": Config().consensus_stuck_ms / 1_000,
    "kv-server": Config().kv_stuck_ms / 1_000,
}
DISK_STABLE_S = Config().disk_stable_ms / 1_000
CLOSE_S = 15.0
"""Within this margin of `DISK_STABLE_S`, it is unpredictable whether a node may restart."""
SNAPSHOTS_ALL_THE_TIME = (("snapshot_log_bytes", 20_000), ("snapshot_backoff_max_ms", 1_000))
SNAPSHOT_WAIT_S = 60
"""The snapshot process runs at a low priority (nice 10)."""


def stop_role(chosen, role):
    """The watchdog must kill the stopped process and restart all three, long before the test would resume it."""

    def strike(cluster):
        node = chosen(cluster)
        before, stopped = node.child("consensus"), node.child(role)
        node.signal(signal.SIGSTOP, role)

        def over():
            assert not runs(stopped), f"{role} of {node.name} was stopped for {STOPPED_S} s, and is still there"
            said = rf"{role} \(pid {stopped.pid}\) made no progress for \d+ ms; restarting the core processes"
            assert node.logged(said) == 1, f"{node.name} never said that its {role} was stuck"
            await_restart(cluster, node, before)

        assert STUCK_S[role] < STOPPED_S
        return over

    return strike


def stop_supervisor(chosen):
    """The children continue without the supervisor.

    Messages that it missed while stopped must not make it kill them.
    """

    def strike(cluster):
        node = chosen(cluster)
        children = [node.child(role) for role in PROCESSES]
        node.process.send_signal(signal.SIGSTOP)

        def go_on():
            node.process.send_signal(signal.SIGCONT)
            cluster.until(lambda: cluster.status(node), f"{node.name} to answer")
            assert [node.child(role) for role in PROCESSES] == children

        return go_on

    return strike


def fail_log(chosen):
    """Fail the log-writer's fsyncs until it exits. The node restarts automatically, unless its disk also failed
    recently. In that case it stays down, and the test starts it as an operator would after a repair.
    """

    def strike(cluster):
        assert not why_not(), why_not()
        node = chosen(cluster)
        process, before, writer = node.process, node.child("consensus"), node.child("log-writer")
        with failing_sync(node):
            cluster.until(lambda: not runs(writer), f"the log-writer of {node.name} to end")
        failed_at, node.disk_failed_at = node.disk_failed_at, time.monotonic()
        age_s = math.inf if failed_at is None else node.disk_failed_at - failed_at

        def over():
            if age_s < DISK_STABLE_S - CLOSE_S:
                assert process.wait(WAIT_S) == 12
            elif age_s > DISK_STABLE_S + CLOSE_S:
                await_restart(cluster, node, before)
            if process.poll() is not None:
                assert "so the node stays down" in node.log_path.read_text().splitlines()[-1]
                cluster.restart(node)
                cluster.started_by_hand += 1

        return over

    return strike


def fail_snapshots(chosen):
    """A snapshot that the kv-server's child cannot fsync is discarded.

    Nothing else fails, and later snapshots succeed.
    """

    def strike(cluster):
        assert not why_not(), why_not()
        node = chosen(cluster)
        children = [node.child(role) for role in PROCESSES]
        failures = node.logged(FAILED_SNAPSHOT)
        disk = contextlib.ExitStack()
        disk.enter_context(failing_sync(node, role="kv-server"))

        def over():
            with disk:
                ask_for_snapshot(node)
                cluster.until(
                    lambda: node.logged(FAILED_SNAPSHOT) > failures,
                    f"a snapshot of {node.name} to fail",
                    SNAPSHOT_WAIT_S,
                )
            newest = snapshot_index(cluster, node)
            ask_for_snapshot(node)
            cluster.until(
                lambda: snapshot_index(cluster, node) > newest,
                f"{node.name} to make a snapshot again",
                SNAPSHOT_WAIT_S,
            )
            assert [node.child(role) for role in PROCESSES] == children

        return over

    return strike


FAILED_SNAPSHOT = r"failed to take a snapshot at index \d+: .*nput/output error"


def ask_for_snapshot(node):
    """Request a snapshot without waiting for it. An automatic snapshot is due only when the log has grown by the size
    of the previous snapshot, so each round would take longer than the one before.
    """
    with node.store() as store:
        store.snapshot_take()


def snapshot_index(cluster, node):
    status = cluster.until(lambda: cluster.status(node), f"{node.name} to answer")
    return int(status["snapshot_index"])


LEADER, FOLLOWER = RealCluster.await_leader, RealCluster.follower

LASTING_CASES = {
    **{
        f"leader-{role}-stopped": Case(
            stop_role(LEADER, role),
            STOPPED_S,
            # The leader must detect that its disk hangs, or its clients must detect that their node does.
            next_write_max_s=SLOW_NEXT_WRITE_MAX_S,
            round_s=90,
        )
        for role in PROCESSES
    },
    **{
        f"follower-{role}-stopped": Case(stop_role(FOLLOWER, role), STOPPED_S, new_term=None, round_s=90)
        for role in PROCESSES
    },
    "follower-disk-lost": Case(lose_disk(FOLLOWER), new_term=None, round_s=60),
    "leader-supervisor-stopped": Case(stop_supervisor(LEADER), STOPPED_S, new_term=False, round_s=90),
    # The disk works until strace has attached, so allow for that time.
    "leader-log-eio": Case(fail_log(LEADER), next_write_max_s=SLOW_NEXT_WRITE_MAX_S, round_s=60),
    "follower-log-eio": Case(fail_log(FOLLOWER), new_term=None, round_s=60),
    "leader-snapshot-eio": Case(fail_snapshots(LEADER), new_term=False, settings=SNAPSHOTS_ALL_THE_TIME, round_s=60),
    "follower-snapshot-eio": Case(
        fail_snapshots(FOLLOWER), new_term=False, settings=SNAPSHOTS_ALL_THE_TIME, round_s=60
    ),
}
