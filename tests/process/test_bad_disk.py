"""When its disk returns EIO, a node restarts once and verifies its log. After a second failure, it stays down.

These tests fail the log-writer's disk (`failing_disk.py`). If the kv-server's child cannot write a snapshot, nothing
else is affected; `scripts/chaos` tests that under load. The consensus process has no files.
"""

import contextlib
import re

import pytest

from danube_raft.errors import DanubeRaftError
from tests.support.faults.failing_disk import failing_sync, require_tracing
from tests.support.nodes.real_node import WAIT_S, RealNode, until

pytestmark = pytest.mark.process


needs_strace = pytest.mark.usefixtures("_tracing")


@pytest.fixture(scope="module")
def _tracing():
    require_tracing()


def log_writer_pid(node):
    return int(until(lambda: node.child("log-writer"), "a log-writer").pid)


def was_replaced(node, old_pid):
    """Whether the log-writer with `old_pid` has been replaced."""
    log_writer = node.child("log-writer")
    return log_writer is not None and log_writer.pid != old_pid


def write_until_disk_fails(node):
    """Fail the log-writer's disk, and write until that process is replaced or the node exits.

    A write can time out before it is sent. Otherwise it is either uncertain or applied after the restart.
    """
    old_pid = log_writer_pid(node)

    def write_and_check():
        with node.store(timeout_ms=1_000) as store, contextlib.suppress(DanubeRaftError):
            store.put("/in-vain", 1)
        return node.process.poll() is not None or was_replaced(node, old_pid)

    with failing_sync(node):
        until(write_and_check, "the log-writer to exit")


@needs_strace
def test_node_restarts_after_io_error_without_loss_and_exits_after_second(tmp_path):
    """The log is reopened and verified in a new boot epoch, and no acknowledged write is lost."""
    with RealNode(tmp_path / "data") as node, node.store(timeout_ms=15_000) as store:
        for number in range(20):
            store.put(f"/k{number}", number)
        before = store.status()
        write_until_disk_fails(node)
        assert [store.get(f"/k{number}").value for number in range(20)] == list(range(20))
        store.put("/after", 1)
        after = store.status()
        assert after["boot_epoch"] == before["boot_epoch"] + 1
        assert after["term"] > before["term"]
        assert (
            node.count_in_log(
                r"log-writer .*terminated: (exit code 12|killed by SIGKILL): cannot write the (log|durable mark).*"
                r"restarting the core processes in 0 ms"
            )
            == 1
        )
        assert not node.count_in_log("Traceback")

        write_until_disk_fails(node)
        assert node.process.wait(WAIT_S) == 12
        last_line = node.log_path.read_text().strip().splitlines()[-1]
        assert re.match(r"error: cannot write the (log|durable mark)", last_line)
        assert "so the node stays down" in last_line
        assert node.survivors() == []


@needs_strace
def test_io_error_long_after_previous_one_restarts_instead_of_exiting(tmp_path):
    """The stable period is set to zero."""
    with RealNode(tmp_path / "data", disk_stable_ms=0) as node, node.store(timeout_ms=15_000) as store:
        for number in range(2):
            write_until_disk_fails(node)
            store.put("/after", number)
        assert node.count_in_log("restarting the core processes") == 2
