"""The forked child that writes a snapshot: what it inherits, what it cleans up, and how it exits."""

import hashlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path

import psutil
import pytest
from kv_snapshots import encode_snapshot, populated_machine
from snapshot_store import flip_bit
from stepped_kv import CLUSTER_ID, SMALL_LIMITS, SteppedKv, chain, puts

from danube_raft.errors import DiskFailed
from danube_raft.kv.machine import Machine
from danube_raft.node.kv_server.digests import DIGEST_PROCESS_NAME, hash_state
from danube_raft.node.kv_server.snapshot_files import SnapshotFiles
from danube_raft.node.kv_server.snapshot_scheduler import SNAPSHOT_PROCESS_NAME, decode_snapshot_meta, write_snapshot
from danube_raft.node.system import forked_job
from danube_raft.node.system.forked_job import ForkedJob, JobFailure
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local

TIMEOUT_S = 10
SUPPORT = Path(__file__).parents[2] / "support"


def until(condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        os.sched_yield()


def fork_snapshot_job(files, machine):
    return ForkedJob(SNAPSHOT_PROCESS_NAME, partial(write_snapshot, files, machine))


def await_snapshot(job):
    """Wait for the outcome of a snapshot job."""
    job_outcome = await_outcome(job)
    return job_outcome if isinstance(job_outcome, JobFailure) else decode_snapshot_meta(job_outcome)


def await_outcome(job):
    outcomes = []

    def is_finished():
        job_outcome = job.poll()
        outcomes.extend([] if job_outcome is None else [job_outcome])
        return job_outcome is not None

    until(is_finished)
    return outcomes[0]


def count_descriptors():
    """The number of descriptors that this process has open."""
    return len(list(Path("/proc/self/fd").iterdir()))


def has_exited(pid):
    """Whether the process is gone, or is a zombie that its new parent has not reaped yet."""
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.fixture
def files(tmp_path):
    snapshot_files = SnapshotFiles(SnapshotDir(tmp_path, CLUSTER_ID), Counter())
    snapshot_files.open()
    return snapshot_files


@pytest.fixture
def waiting_job(files):
    """A job whose child is waiting for the hash chain."""
    job = fork_snapshot_job(files, populated_machine())
    yield job
    job.kill()
    await_snapshot(job)


def await_child_setup(job):
    """The child, once it has finished its setup. Only the wait for its input puts it to sleep."""
    child = psutil.Process(job.pid)
    until(lambda: child.name() == "dr-snapshot" and is_oom_victim(child) and child.status() == psutil.STATUS_SLEEPING)
    assert child.nice() == min(psutil.Process().nice() + forked_job.NICENESS, 19)
    return child


def is_oom_victim(process):
    return Path(f"/proc/{process.pid}/oom_score_adj").read_text() == "1000\n"


def test_snapshot_captures_state_at_fork(files):
    machine = populated_machine()
    job = fork_snapshot_job(files, machine)
    before = encode_snapshot(machine)
    machine.history.records.clear()
    job.send_input(chain(142))
    meta = await_snapshot(job)
    assert (meta.index, meta.term, meta.chain) == (142, 1, chain(142))
    assert b"".join(files.store.read(meta)) == before
    assert job.pid == 0


@pytest.mark.slow
def test_child_deletes_old_snapshots(files, tmp_path):
    """Deleting them in the parent would block it."""
    machine = Machine()
    for entry in puts(1, 4):
        machine.apply(entry)
        job = fork_snapshot_job(files, machine)
        job.send_input(chain(machine.applied_index))
        meta = await_snapshot(job)
        files._retained_snapshots = (meta, *files._retained_snapshots[:1])
    assert sorted(path.name[-6:] for path in tmp_path.iterdir()) == ["3.snap", "4.snap"]


@pytest.mark.slow
def test_child_replaces_corrupt_snapshot_of_same_index(files, tmp_path):
    def take_snapshot():
        job = fork_snapshot_job(files, populated_machine())
        job.send_input(chain(142))
        return await_snapshot(job)

    first = take_snapshot()
    (file,) = tmp_path.iterdir()
    original = file.read_bytes()
    flip_bit(file, len(original) // 2)
    assert take_snapshot() == first
    assert list(tmp_path.iterdir()) == [file]
    assert file.read_bytes() == original


def test_child_keeps_only_two_pipes_open(waiting_job):
    """A node descriptor that stays open in the child would keep a port, a lock or a file busy."""
    child = await_child_setup(waiting_job)
    targets = {int(path.name): str(path.readlink()) for path in Path(f"/proc/{child.pid}/fd").iterdir()}
    assert [targets.pop(number) for number in range(3)] == [os.devnull] * 3
    assert len(targets) == 2
    assert all(target.startswith("pipe:") for target in targets.values())


def test_child_does_not_hold_parent_port(files):
    """This holds even while the child is still running."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        job = fork_snapshot_job(files, Machine())
        await_child_setup(job)
    with socket.socket() as new_listener:
        new_listener.bind(address)
        new_listener.listen()
        assert job.poll() is None
    job.kill()
    assert isinstance(await_snapshot(job), JobFailure)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_child_dies_with_its_parent(tmp_path, number):
    """However the parent is killed. An orphan would write into a directory that the next boot has cleaned."""
    parent = subprocess.Popen(
        [sys.executable, str(SUPPORT / "snapshot_parent.py"), str(tmp_path)],
        stdout=subprocess.PIPE,
        text=True,
    )
    with parent:
        pid, port = map(int, parent.stdout.readline().split())
        until(lambda: psutil.Process(pid).name() == "dr-snapshot")
        parent.send_signal(number)
    until(lambda: has_exited(pid))
    with socket.create_server(("127.0.0.1", port)):
        assert list(tmp_path.iterdir()) == []


def test_signal_kills_child_without_running_parent_handler(waiting_job):
    received_signals = []
    before = signal.signal(signal.SIGTERM, lambda number, _: received_signals.append(number))
    try:
        await_child_setup(waiting_job).send_signal(signal.SIGINT)
        await_child_setup(waiting_job).send_signal(signal.SIGTERM)
        job_outcome = await_snapshot(waiting_job)
    finally:
        signal.signal(signal.SIGTERM, before)
    assert job_outcome == JobFailure("the child process exited with status -15")
    assert received_signals == []


def test_child_exits_when_parent_closes_pipe(waiting_job):
    """This is the fallback: the kernel sends no signal if the parent died before the child requested one."""
    os.close(waiting_job._to_child_fd)
    waiting_job._to_child_fd = os.open(os.devnull, os.O_WRONLY)
    assert await_snapshot(waiting_job) == JobFailure("the child process exited with status 1")


def test_disk_error_in_child_becomes_job_failure(files, monkeypatch):
    def fail(*_):
        raise DiskFailed("no space left on device")

    monkeypatch.setattr(files.store, "writer", fail)
    job = fork_snapshot_job(files, Machine())
    job.send_input(chain(0))
    assert await_snapshot(job) == JobFailure("no space left on device")


def failing_encode(_):
    raise ZeroDivisionError("division by zero")


def test_exception_in_child_never_runs_parent_code(files, monkeypatch):
    """This includes the parent's `finally` blocks and exit handlers."""
    monkeypatch.setattr(forked_job, "encode", failing_encode)
    parent = os.getpid()
    job = None
    try:
        job = fork_snapshot_job(files, Machine())
    finally:
        if os.getpid() != parent:
            os.kill(parent, signal.SIGABRT)
    assert await_snapshot(job) == JobFailure("ZeroDivisionError('division by zero')")


def test_fork_failure_fails_only_the_job(files, monkeypatch):
    def fail():
        raise BlockingIOError(11, "Resource temporarily unavailable")

    monkeypatch.setattr(os, "fork", fail)
    before = count_descriptors()
    job = fork_snapshot_job(files, Machine())
    assert job.poll() == JobFailure("cannot fork a child process: Resource temporarily unavailable")
    unrelated_fd, write_fd = os.pipe()
    try:
        job.send_input(chain(142))
        os.set_blocking(unrelated_fd, False)
        with pytest.raises(BlockingIOError):
            os.read(unrelated_fd, 1)
    finally:
        os.close(unrelated_fd)
        os.close(write_fd)
    job.send_input(chain(142))
    job.kill()
    assert count_descriptors() == before


@pytest.mark.parametrize("pipes_left", [0, 1])
def test_descriptor_exhaustion_fails_only_the_job(files, monkeypatch, pipes_left):
    """Clients may have used up all descriptors, which must not crash the kv-server."""
    pipe, pipes = os.pipe, [True] * pipes_left

    def fail():
        if not pipes:
            raise OSError(24, "Too many open files")
        pipes.pop()
        return pipe()

    monkeypatch.setattr(os, "pipe", fail)
    before = count_descriptors()
    job = fork_snapshot_job(files, Machine())
    job.send_input(chain(0))
    assert job.poll() == JobFailure("cannot fork a child process: Too many open files")
    job.kill()
    assert count_descriptors() == before


def test_finished_job_leaks_nothing_in_parent(files):
    before = count_descriptors()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    job = fork_snapshot_job(files, Machine())
    pid = job.pid
    job.send_input(chain(0))
    await_snapshot(job)
    assert count_descriptors() == before
    assert signal.pthread_sigmask(signal.SIG_BLOCK, ()) == mask
    with pytest.raises(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)


def test_kv_server_cleans_up_after_killed_child(tmp_path):
    # Virtual time must not run out while a real process works.
    node = SteppedKv(tmp_path, SMALL_LIMITS, start_job=ForkedJob, snapshot_max_ms=10**9)
    node.receive_from_consensus(local.LoadSnapshot(0, 0))
    node.commit(*puts(1, 20))
    node.advance(SMALL_LIMITS.snapshot_backoff_max_ms)
    assert node.pop_sent(local.GetChain) == [local.GetChain(20)]
    assert node.kv.report(node.now)["snapshot_pid"] > 0
    node.receive_from_consensus(local.Chain(20, 1, chain(20)))

    def await_done():
        def is_finished():
            node.advance(1)
            return not node.kv.snapshots.is_busy

        until(is_finished)
        return node.pop_sent(local.SnapshotDone)

    assert [message.index for message in await_done()] == [20]
    node.commit(*puts(21, 80))
    node.advance(2 * SMALL_LIMITS.snapshot_backoff_max_ms)
    assert node.pop_sent(local.GetChain) == [local.GetChain(80)]
    (tmp_path / f"{1:020d}-{80:020d}.snap.tmp").write_bytes(b"half")
    os.kill(node.kv.report(node.now)["snapshot_pid"], signal.SIGKILL)
    assert await_done() == []
    assert [path.name for path in tmp_path.iterdir()] == [f"{1:020d}-{20:020d}.snap"]


# ---------------------------------------------------------------- the hash of a state


def test_digest_captures_state_at_fork():
    machine = populated_machine()
    expected_digest = hashlib.sha256(encode_snapshot(machine)).digest()
    job = ForkedJob(DIGEST_PROCESS_NAME, partial(hash_state, machine))
    assert job.pid > 0
    machine.history.records.clear()
    job.send_input(b"go")
    assert await_outcome(job) == expected_digest
    assert job.pid == 0


def test_externally_killed_job_suggests_lack_of_memory():
    job = ForkedJob(DIGEST_PROCESS_NAME, partial(hash_state, populated_machine()))
    psutil.Process(job.pid).kill()
    assert await_outcome(job).reason.endswith("probably because the node is out of memory")


def test_forked_digest_job_sets_process_name_and_can_be_killed(monkeypatch):
    monkeypatch.setattr(forked_job, "encode", lambda _: iter(lambda: b"more", b""))
    job = ForkedJob(DIGEST_PROCESS_NAME, partial(hash_state, populated_machine()))
    job.send_input(b"go")
    child = psutil.Process(job.pid)
    until(lambda: child.name() == "dr-digest")
    assert job.poll() is None
    job.kill()
    assert await_outcome(job) == JobFailure(f"the child process exited with status {-signal.SIGKILL}")
