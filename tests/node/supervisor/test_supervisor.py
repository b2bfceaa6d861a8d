"""The supervisor without a real node: processes that fail to start or exit immediately, and its own disk errors."""

import errno
import os
import subprocess
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import zmq

from danube_raft.config import Config
from danube_raft.errors import CrashLoop, DiskFailed, DiskFull, Fatal, RaftStateLost
from danube_raft.launch.start import ensure_cluster, locked_data_dir
from danube_raft.node.boot import Identity
from danube_raft.node.supervisor import supervisor
from danube_raft.node.supervisor.child import Child
from danube_raft.node.supervisor.restarts import MAX_STARTUP_FAILURES, NO_SPACE_RETRY_MS
from danube_raft.node.supervisor.supervisor import PROGRESS_LOG_DELAY_MS, PROGRESS_LOG_INTERVAL_MS, Supervisor
from danube_raft.node.supervisor.view import NodeView, ProcessView
from danube_raft.node.system.child_process import PROGRESS, parse_message, send_request
from danube_raft.node.transport.local_edge import LocalEdge
from danube_raft.storage.data_dir import DataDir


def test_spawn_failure_raises_without_hanging(tmp_path, monkeypatch):
    """The socket created for that child must not block termination of the ZeroMQ context."""

    def fail(_supervisor, _name):
        raise OSError(11, "Resource temporarily unavailable")

    monkeypatch.setattr(Supervisor, "_spawn", fail)
    config = replace(Config(), data_dir=str(tmp_path / "data"))
    with locked_data_dir(config, inheritable=False) as data_dir:
        monkeypatch.chdir(config.data_dir)
        assert ensure_cluster(config, data_dir, ())
        with pytest.raises(Fatal, match="cannot start the log-writer"):
            Supervisor(config, data_dir, (), NodeView()).run()


@pytest.mark.parametrize(("state_gib", "timeout_s"), [(1, 2), (8, 8)])
def test_stop_timeout_grows_with_a_state_above_2_gib(monkeypatch, state_gib, timeout_s):
    monkeypatch.setattr(supervisor, "monotonic_ms", lambda: 0)
    timeouts_s = []
    instance = SimpleNamespace(
        _config=Config(),
        _view=SimpleNamespace(report=lambda _: {"state_memory_bytes": state_gib << 30}),
        _children=[SimpleNamespace(stop=lambda: None, process=SimpleNamespace(wait=timeouts_s.append))],
        _explain_disk_wait=nullcontext,
        _kill_children=lambda: None,
    )
    Supervisor._stop_children_in_order(instance)
    assert timeouts_s == [timeout_s]


KILLED_REASON = "kv-server (pid 7) terminated: killed by SIGKILL"


class RestartScenario:
    """Restarts a node that has served, after its kv-server is killed. Small scripts replace the real processes.

    Spawning the n-th process (counting from 1) fails if n is in `failing_spawns`.
    """

    def __init__(self, tmp_path, monkeypatch):
        self.failing_spawns = ()
        self.error = None
        """The error that the kv-server reports before it exits."""
        self.processes = []
        self.delays = []
        self._spawn_count = 0
        self._boot_count = 0
        self._config = replace(Config(), data_dir=str(tmp_path / "data"))
        self._monkeypatch = monkeypatch

    def run(self):
        """Run until the node has recovered and is shut down. Returns the exit code and the view; raises Fatal."""
        with locked_data_dir(self._config, inheritable=False) as data_dir:
            self._monkeypatch.chdir(self._config.data_dir)
            assert ensure_cluster(self._config, data_dir, ())
            view = NodeView()
            instance = Supervisor(self._config, data_dir, (), view)
            self._monkeypatch.setattr(instance, "_spawn", self._spawn)
            self._monkeypatch.setattr(instance, "_monitor", lambda: self._watch(instance))
            self._monkeypatch.setattr(instance, "_await_event", lambda delay_ms, _: self.delays.append(delay_ms))
            return instance.run(), view

    def _spawn(self, _name):
        self._spawn_count += 1
        if self._spawn_count in self.failing_spawns:
            raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        self.processes.append(subprocess.Popen(["sh", "-c", "read line; read line"], stdin=subprocess.PIPE))
        return self.processes[-1]

    def _watch(self, supervisor):
        self._boot_count += 1
        supervisor._view.has_served, supervisor._error = True, self.error if self._boot_count == 1 else None
        return KILLED_REASON if self._boot_count == 1 else None


@pytest.fixture
def scenario(tmp_path, monkeypatch):
    fixture = RestartScenario(tmp_path, monkeypatch)
    yield fixture
    assert all(process.returncode is not None for process in fixture.processes)


def test_restart_is_retried_after_spawn_failure(scenario):
    """A node that has served must come back once the machine has processes and memory again."""
    scenario.failing_spawns = {5, 6}
    exit_code, view = scenario.run()
    assert exit_code == 0
    assert scenario.delays == [0, 50, 100]
    assert len(scenario.processes) == 3 + 1 + 3
    assert (view.restarts, view.exit_reason) == (
        3,
        "cannot start the log-writer: Resource temporarily unavailable",
    )


def test_permanent_spawn_failure_is_a_crash_loop(scenario):
    scenario.failing_spawns = range(4, 1_000)
    with pytest.raises(CrashLoop, match=r"cannot start the log-writer: Resource temporarily unavailable; .*11 times"):
        scenario.run()
    assert scenario.delays[:5] == [0, 50, 100, 200, 400]
    assert len(scenario.delays) == MAX_STARTUP_FAILURES


@pytest.mark.parametrize("failures", [1, 2])
def test_supervisor_disk_failure_is_retried_once(failures, scenario, monkeypatch):
    """The supervisor's own disk failures follow the restart policy for those of the log-writer."""
    original = DataDir.next_boot_epoch
    starts = 0

    def next_boot_epoch(data_dir):
        nonlocal starts
        starts += 1
        if 1 < starts <= 1 + failures:
            raise DiskFailed("cannot write boot_epoch.json: Input/output error")
        return original(data_dir)

    monkeypatch.setattr(DataDir, "next_boot_epoch", next_boot_epoch)
    if failures == 1:
        assert scenario.run()[0] == 0
        assert scenario.delays == [0, 50]
    else:
        with pytest.raises(DiskFailed, match=r"boot_epoch.json: Input/output error; .* so the node stays down"):
            scenario.run()
    assert starts == 3


def test_assigning_new_node_id_is_retried_after_disk_full_error(scenario, monkeypatch):
    """A node that gets a new ID must survive a full disk, just like a node that keeps its ID."""
    loss_reasons = []

    def assign_new_id(_config, _data_dir, loss_reason):
        loss_reasons.append(loss_reason)
        if len(loss_reasons) == 1:
            raise DiskFull("no space for identity.json")

    monkeypatch.setattr(supervisor, "assign_new_id", assign_new_id)
    scenario.error = RaftStateLost("a vote is gone")
    exit_code, view = scenario.run()
    assert (exit_code, loss_reasons) == (0, ["a vote is gone"] * 2)
    assert view.exit_reason == "no space for identity.json"


@pytest.mark.parametrize("failure_count", [1, 2])
def test_start_on_full_disk_deletes_ballast_once(failure_count, tmp_path, monkeypatch):
    """The boot epoch file is the first write. If freeing the ballast is not enough, the node waits for more space."""
    ballast = tmp_path / "data" / "ballast"
    had_ballast = []
    original = DataDir.next_boot_epoch

    def next_boot_epoch(data_dir):
        had_ballast.append(ballast.exists())
        if len(had_ballast) <= failure_count:
            raise DiskFull("no space for the epoch")
        return original(data_dir)

    def fail(_supervisor, _name):
        raise OSError(11, "as far as this test goes")

    delays = []
    monkeypatch.setattr(DataDir, "next_boot_epoch", next_boot_epoch)
    monkeypatch.setattr(Supervisor, "_spawn", fail)
    monkeypatch.setattr(Supervisor, "_await_event", lambda _supervisor, delay_ms, _: delays.append(delay_ms))
    config = replace(Config(), data_dir=str(tmp_path / "data"), ballast_bytes=1 << 20, low_space_bytes=0)
    with locked_data_dir(config, inheritable=False) as data_dir:
        monkeypatch.chdir(config.data_dir)
        assert ensure_cluster(config, data_dir, ())
        with pytest.raises(Fatal, match="as far as this test goes"):
            Supervisor(config, data_dir, (), NodeView()).run()
    assert had_ballast == [True, False, False][: failure_count + 1]
    assert delays == [0, NO_SPACE_RETRY_MS][:failure_count]


def test_child_that_exited_early_closes_without_error(tmp_path):
    """The child has not read its boot parameters."""
    with zmq.Context() as context:
        process = subprocess.Popen(["true"], stdin=subprocess.PIPE)
        edge = LocalEdge(context, f"ipc://{tmp_path}/edge", True, 1)
        child = Child(process, edge, ProcessView("kv-server", process.pid, 1_000, 0))
        process.wait()
        send_request(process, "setup")
        child.close()
        assert process.stdin.closed
        assert edge.socket.closed


def test_failed_cleanup_does_not_mask_exit_reason(tmp_path, monkeypatch):
    """This happens on a file system that has become read-only."""
    config = replace(Config(), data_dir=str(tmp_path / "data"))
    cleared_dirs = []

    def clear(run_dir):
        run_dir.mkdir(exist_ok=True)
        cleared_dirs.append(run_dir)
        if len(cleared_dirs) > 1:
            raise DiskFailed("read-only file system")

    def fail(_supervisor, _name):
        raise OSError(11, "why it ends")

    monkeypatch.setattr("danube_raft.node.supervisor.supervisor.clear_run_dir", clear)
    monkeypatch.setattr(Supervisor, "_spawn", fail)
    with locked_data_dir(config, inheritable=False) as data_dir:
        monkeypatch.chdir(config.data_dir)
        assert ensure_cluster(config, data_dir, ())
        with pytest.raises(Fatal, match="why it ends"):
            Supervisor(config, data_dir, (), NodeView()).run()
    assert len(cleared_dirs) > 1


@pytest.mark.parametrize(("number", "kind"), [(errno.EROFS, DiskFailed), (errno.ENOSPC, DiskFull)])
def test_run_dir_creation_failure_is_a_disk_failure(tmp_path, monkeypatch, number, kind):
    def fail(_path, **_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(Path, "mkdir", fail)
    with pytest.raises(DiskFailed, match="cannot clear") as raised:
        supervisor.clear_run_dir(tmp_path / "run")
    assert type(raised.value) is kind


def test_full_disk_during_socket_creation_deletes_ballast_file_once(tmp_path, monkeypatch):
    """A file system may be unable to create new files only. Deleting the ballast file fixes that."""
    ballast = tmp_path / "data" / "ballast"
    had_ballast = []

    def fail(*_):
        had_ballast.append(ballast.exists())
        raise DiskFull("no space for a socket")

    monkeypatch.setattr("danube_raft.node.supervisor.supervisor.LocalEdge", fail)
    # The user stops the node while it waits for disk space.
    monkeypatch.setattr(Supervisor, "_await_event", lambda _supervisor, delay_ms, _: delay_ms == NO_SPACE_RETRY_MS)
    config = replace(Config(), data_dir=str(tmp_path / "data"), ballast_bytes=1 << 20, low_space_bytes=0)
    with locked_data_dir(config, inheritable=False) as data_dir:
        monkeypatch.chdir(config.data_dir)
        assert ensure_cluster(config, data_dir, ())
        assert Supervisor(config, data_dir, (), NodeView()).run() == 0
    assert had_ballast == [True, False]


def test_long_operation_logs_progress_periodically(tmp_path, caplog, capsys):
    """An application that embeds the node receives the same lines, so that it does not time out."""
    caplog.set_level("INFO", "danube_raft")
    view, kv = NodeView(), ProcessView("kv-server", 7, 1_000, 0)
    view.record_start(Identity(1, 2, 3), (kv,))
    config = replace(Config(), data_dir=str(tmp_path / "data"))
    with locked_data_dir(config, inheritable=False) as data_dir:
        instance = Supervisor(config, data_dir, (), view, embedded=True)
        for now in range(0, PROGRESS_LOG_DELAY_MS + 2 * PROGRESS_LOG_INTERVAL_MS, 1_000):
            is_idle = now in (0, PROGRESS_LOG_DELAY_MS + PROGRESS_LOG_INTERVAL_MS - 3_000)
            activity = "" if is_idle else f"reading the snapshot: {now} of 90000 MiB"
            kv.record_progress(now, activity)
            assert not kv.is_stuck(now + 999)
            instance._log_long_operations(now)
        instance._context.destroy(linger=0)
    lines = [
        f"kv-server is reading the snapshot: {now} of 90000 MiB"
        for now in (PROGRESS_LOG_DELAY_MS, PROGRESS_LOG_DELAY_MS + PROGRESS_LOG_INTERVAL_MS)
    ]
    assert [text for text in caplog.messages if "reading" in text] == lines
    assert list(map(parse_message, capsys.readouterr().out.splitlines())) == [(PROGRESS, line) for line in lines]
