"""The supervisor without a real node: processes that fail to start or exit immediately, and its own disk errors."""

import errno
import os
import subprocess
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import zmq

from danube_raft.config import Config
from danube_raft.errors import CrashLoop, DiskFailed, DiskFull, Fatal, RaftStateLost
from danube_raft.node.boot import Identity
from danube_raft.node.start import ensure_cluster, locked_data_dir
from danube_raft.node.supervisor import supervisor
from danube_raft.node.supervisor.child import Child
from danube_raft.node.supervisor.restarts import NO_SPACE_RETRY_MS, UNREADY_FAILURES_MAX
from danube_raft.node.supervisor.supervisor import PROGRESS_LOG_DELAY_MS, PROGRESS_LOG_INTERVAL_MS, Supervisor
from danube_raft.node.supervisor.view import NodeView, ProcessView
from danube_raft.node.transport.local_edge import LocalEdge
from danube_raft.storage.data_dir import DataDir
from danube_raft.wire.local import ProgressReport


@pytest.mark.timeout(20)
def test_a_child_that_cannot_be_started_is_one_error_and_no_hang(tmp_path, monkeypatch):
    """The socket created for that child must not block termination of the ZeroMQ context."""

    def refuse(_supervisor, _name):
        raise OSError(11, "Resource temporarily unavailable")

    monkeypatch.setattr(Supervisor, "_spawn", refuse)
    config = replace(Config(), data_dir=str(tmp_path / "data"))
    with locked_data_dir(config, inheritable=False) as data_dir:
        monkeypatch.chdir(config.data_dir)
        assert ensure_cluster(config, data_dir, ())
        with pytest.raises(Fatal, match="cannot start the log-writer"):
            Supervisor(config, data_dir, (), NodeView()).run()


KILLED = "kv-server (pid 7) terminated: killed by SIGKILL"


class Restarted:
    """Restarts a node that has served, after its kv-server is killed. Small scripts replace the real processes.

    Spawning the n-th process (counting from 1) fails if n is in `refused`.
    """

    def __init__(self, tmp_path, monkeypatch):
        self.refused = ()
        self.error = None
        """The error that the kv-server reports before it exits."""
        self.made = []
        self.pauses = []
        self._tried = 0
        self._boots = 0
        self._config = replace(Config(), data_dir=str(tmp_path / "data"))
        self._monkeypatch = monkeypatch

    def run(self):
        """Run until the node has recovered and is shut down. Returns the exit code and the view; raises Fatal."""
        with locked_data_dir(self._config, inheritable=False) as data_dir:
            self._monkeypatch.chdir(self._config.data_dir)
            assert ensure_cluster(self._config, data_dir, ())
            view = NodeView()
            made = Supervisor(self._config, data_dir, (), view)
            self._monkeypatch.setattr(made, "_spawn", self._spawn)
            self._monkeypatch.setattr(made, "_monitor", lambda: self._watch(made))
            self._monkeypatch.setattr(made, "_await_event", lambda pause, _: self.pauses.append(pause))
            return made.run(), view

    def _spawn(self, _name):
        self._tried += 1
        if self._tried in self.refused:
            raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        self.made.append(subprocess.Popen(["sh", "-c", "read line; read line"], stdin=subprocess.PIPE))
        return self.made[-1]

    def _watch(self, supervisor):
        self._boots += 1
        supervisor._first_ready_at, supervisor._error = 1, self.error if self._boots == 1 else None
        return KILLED if self._boots == 1 else None


@pytest.fixture
def restarted(tmp_path, monkeypatch):
    found = Restarted(tmp_path, monkeypatch)
    yield found
    assert all(process.returncode is not None for process in found.made)


def test_a_restart_that_fails_because_the_machine_has_no_processes_left_is_repeated(restarted):
    """A node that has served must come back once the machine has processes and memory again."""
    restarted.refused = {5, 6}
    code, view = restarted.run()
    assert code == 0
    assert restarted.pauses == [0, 50, 100]
    assert len(restarted.made) == 3 + 1 + 3
    assert (view.restarts, view.exit_reason) == (
        3,
        "cannot start the log-writer: Resource temporarily unavailable",
    )


def test_a_restart_that_fails_for_ever_is_a_crash_loop(restarted):
    restarted.refused = range(4, 1_000)
    with pytest.raises(CrashLoop, match=r"cannot start the log-writer: Resource temporarily unavailable; .*11 times"):
        restarted.run()
    assert restarted.pauses[:5] == [0, 50, 100, 200, 400]
    assert len(restarted.pauses) == UNREADY_FAILURES_MAX


@pytest.mark.parametrize("failures", [1, 2])
def test_a_disk_that_fails_the_supervisor_at_a_restart_gets_one_more_chance(failures, restarted, monkeypatch):
    """The same rule as for the log-writer."""
    count = DataDir.next_boot_epoch
    starts = 0

    def next_boot_epoch(data_dir):
        nonlocal starts
        starts += 1
        if 1 < starts <= 1 + failures:
            raise DiskFailed("cannot write boot_epoch.json: Input/output error")
        return count(data_dir)

    monkeypatch.setattr(DataDir, "next_boot_epoch", next_boot_epoch)
    if failures == 1:
        assert restarted.run()[0] == 0
        assert restarted.pauses == [0, 50]
    else:
        with pytest.raises(DiskFailed, match=r"boot_epoch.json: Input/output error; .* so the node stays down"):
            restarted.run()
    assert starts == 3


def test_a_disk_that_is_too_full_for_a_new_id_deletes_the_ballast(restarted, monkeypatch):
    """A node that gets a new ID must survive a full disk, just like a node that keeps its ID."""
    tried = []

    def renew(_config, _data_dir, lost):
        tried.append(lost)
        if len(tried) == 1:
            raise DiskFull("no room for identity.json")

    monkeypatch.setattr(supervisor, "assign_new_id", renew)
    restarted.error = RaftStateLost("a vote is gone")
    code, view = restarted.run()
    assert (code, tried) == (0, ["a vote is gone"] * 2)
    assert view.exit_reason == "no room for identity.json"


@pytest.mark.parametrize("refused", [1, 2])
def test_a_start_on_a_full_disk_deletes_the_ballast_once(refused, tmp_path, monkeypatch):
    """The boot epoch file is the first write. If freeing the ballast is not enough, the node waits for more space."""
    ballast = tmp_path / "data" / "ballast"
    had_ballast = []
    count = DataDir.next_boot_epoch

    def next_boot_epoch(data_dir):
        had_ballast.append(ballast.exists())
        if len(had_ballast) <= refused:
            raise DiskFull("no room for the epoch")
        return count(data_dir)

    def refuse(_supervisor, _name):
        raise OSError(11, "as far as this test goes")

    pauses = []
    monkeypatch.setattr(DataDir, "next_boot_epoch", next_boot_epoch)
    monkeypatch.setattr(Supervisor, "_spawn", refuse)
    monkeypatch.setattr(Supervisor, "_await_event", lambda _supervisor, pause, _: pauses.append(pause))
    config = replace(Config(), data_dir=str(tmp_path / "data"), ballast_bytes=1 << 20, low_space_bytes=0)
    with locked_data_dir(config, inheritable=False) as data_dir:
        monkeypatch.chdir(config.data_dir)
        assert ensure_cluster(config, data_dir, ())
        with pytest.raises(Fatal, match="as far as this test goes"):
            Supervisor(config, data_dir, (), NodeView()).run()
    assert had_ballast == [True, False, False][: refused + 1]
    assert pauses == [0, NO_SPACE_RETRY_MS][:refused]


def test_a_child_that_ended_before_it_read_its_setup_is_closed_without_an_error(tmp_path):
    """The boot parameters are still in the write buffer, and `close` cannot flush them either."""
    with zmq.Context() as context:
        process = subprocess.Popen(["true"], stdin=subprocess.PIPE)
        edge = LocalEdge(context, f"ipc://{tmp_path}/edge", True, 1)
        child = Child(process, edge, ProcessView("kv-server", process.pid, 1_000, 0))
        process.wait()
        with suppress(BrokenPipeError):
            process.stdin.write(b"setup")
            process.stdin.flush()
        child.close()
        assert process.stdin.closed
        assert edge.socket.closed


def test_a_failed_cleanup_does_not_hide_why_the_node_ended(tmp_path, monkeypatch):
    """This happens on a file system that has become read-only."""
    config = replace(Config(), data_dir=str(tmp_path / "data"))
    cleared = []

    def clear(run_dir):
        run_dir.mkdir(exist_ok=True)
        cleared.append(run_dir)
        if len(cleared) > 1:
            raise DiskFailed("read-only file system")

    def refuse(_supervisor, _name):
        raise OSError(11, "why it ends")

    monkeypatch.setattr("danube_raft.node.supervisor.supervisor.clear_run_dir", clear)
    monkeypatch.setattr(Supervisor, "_spawn", refuse)
    with locked_data_dir(config, inheritable=False) as data_dir:
        monkeypatch.chdir(config.data_dir)
        assert ensure_cluster(config, data_dir, ())
        with pytest.raises(Fatal, match="why it ends"):
            Supervisor(config, data_dir, (), NodeView()).run()
    assert len(cleared) > 1


@pytest.mark.parametrize(("number", "kind"), [(errno.EROFS, DiskFailed), (errno.ENOSPC, DiskFull)])
def test_a_run_directory_that_cannot_be_made_is_a_disk_failure(tmp_path, monkeypatch, number, kind):
    def refuse(_path, **_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(Path, "mkdir", refuse)
    with pytest.raises(DiskFailed, match="cannot clear") as refused:
        supervisor.clear_run_dir(tmp_path / "run")
    assert type(refused.value) is kind


def test_a_disk_without_room_for_the_sockets_deletes_the_ballast_once(tmp_path, monkeypatch):
    """A file system may be unable to create new files only. Deleting the ballast file fixes that."""
    ballast = tmp_path / "data" / "ballast"
    had_ballast = []

    def refuse(*_):
        had_ballast.append(ballast.exists())
        raise DiskFull("no room for a socket")

    monkeypatch.setattr("danube_raft.node.supervisor.supervisor.LocalEdge", refuse)
    # The user stops the node while it waits for disk space.
    monkeypatch.setattr(Supervisor, "_await_event", lambda _supervisor, pause, _: pause == NO_SPACE_RETRY_MS)
    config = replace(Config(), data_dir=str(tmp_path / "data"), ballast_bytes=1 << 20, low_space_bytes=0)
    with locked_data_dir(config, inheritable=False) as data_dir:
        monkeypatch.chdir(config.data_dir)
        assert ensure_cluster(config, data_dir, ())
        assert Supervisor(config, data_dir, (), NodeView()).run() == 0
    assert had_ballast == [True, False]


class Said:
    """An edge on which a process has sent these messages."""

    def __init__(self, *messages):
        self._frames = [messages]

    def receive(self):
        return self._frames.pop() if self._frames else None


def test_long_work_is_logged_every_few_seconds_with_how_far_it_is(tmp_path, caplog, capsys):
    """An application that embeds the node receives the same lines, so that it does not time out."""
    caplog.set_level("INFO", "danube_raft")
    view, kv = NodeView(), ProcessView("kv-server", 7, 1_000, 0)
    view.record_start(Identity(1, 2, 3), (kv,))
    config = replace(Config(), data_dir=str(tmp_path / "data"))
    with locked_data_dir(config, inheritable=False) as data_dir:
        made = Supervisor(config, data_dir, (), view, embedded=True)
        for now in range(0, PROGRESS_LOG_DELAY_MS + 2 * PROGRESS_LOG_INTERVAL_MS, 1_000):
            is_between = now in (0, PROGRESS_LOG_DELAY_MS + PROGRESS_LOG_INTERVAL_MS - 3_000)
            doing = "" if is_between else f"reading the snapshot: {now} of 90000 MiB"
            made._receive(SimpleNamespace(edge=Said(ProgressReport(0, doing)), view=kv), now)
            assert not kv.is_stuck(now + 999)
            made._log_long_operations(now)
        made._context.destroy(linger=0)
    lines = [
        f"kv-server is reading the snapshot: {now} of 90000 MiB"
        for now in (PROGRESS_LOG_DELAY_MS, PROGRESS_LOG_DELAY_MS + PROGRESS_LOG_INTERVAL_MS)
    ]
    assert [text for text in caplog.messages if "reading" in text] == lines
    assert capsys.readouterr().out.splitlines() == lines
