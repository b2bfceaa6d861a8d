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
from kv_snapshots import grown, whole
from snapshot_store import spoil
from stepped_kv import CLUSTER_ID, TINY, SteppedKv, chain, puts

from danube_raft.errors import DiskFailed
from danube_raft.kv.machine import Machine
from danube_raft.node.kv_server.digests import DIGEST_CHILD, hash_state
from danube_raft.node.kv_server.snapshot_files import SnapshotFiles
from danube_raft.node.kv_server.snapshot_scheduler import SNAPSHOT_CHILD, decode_snapshot_meta, write_snapshot
from danube_raft.node.system import forked_job
from danube_raft.node.system.forked_job import ForkedJob, JobFailure
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local

PATIENCE_S = 10
SUPPORT = Path(__file__).parents[2] / "support"


def until(true):
    end = time.monotonic() + PATIENCE_S
    while not true():
        assert time.monotonic() < end, "it never came to be"
        os.sched_yield()


def forked(saved, machine):
    return ForkedJob(SNAPSHOT_CHILD, partial(write_snapshot, saved, machine))


def outcome(job):
    """Wait for the outcome of a snapshot job."""
    found = result(job)
    return found if isinstance(found, JobFailure) else decode_snapshot_meta(found)


def result(job):
    found = []

    def over():
        ended = job.poll()
        found.extend([] if ended is None else [ended])
        return ended is not None

    until(over)
    return found[0]


def descriptors():
    """The number of descriptors that this process has open."""
    return len(list(Path("/proc/self/fd").iterdir()))


def ended(pid):
    """Whether the process is gone, or is a zombie that its new parent has not reaped yet."""
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.fixture
def saved(tmp_path):
    found = SnapshotFiles(SnapshotDir(tmp_path, CLUSTER_ID), Counter())
    found.open()
    return found


@pytest.fixture
def waiting(saved):
    """A child that waits for its point."""
    job = forked(saved, grown())
    yield job
    job.kill()
    outcome(job)


def settled(job):
    """The child, once it has finished its setup and is waiting."""
    child = psutil.Process(job.pid)
    until(
        lambda: child.name() == "dr-snapshot" and child.nice() == min(psutil.Process().nice() + forked_job.NICENESS, 19)
    )
    return child


def test_the_file_is_of_the_moment_of_the_fork(saved):
    machine = grown()
    job = forked(saved, machine)
    before = whole(machine)
    machine.history.records.clear()
    job.send_input(chain(142))
    meta = outcome(job)
    assert (meta.index, meta.term, meta.chain) == (142, 1, chain(142))
    assert b"".join(saved.store.read(meta)) == before
    assert job.pid == 0


def test_it_deletes_the_old_ones_itself(saved, tmp_path):
    """Deleting them in the parent would block it."""
    machine = Machine()
    for entry in puts(1, 4):
        machine.apply(entry)
        job = forked(saved, machine)
        job.send_input(chain(machine.applied_index))
        meta = outcome(job)
        saved._retained = (meta, *saved._retained[:1])
    assert sorted(path.name[-6:] for path in tmp_path.iterdir()) == ["3.snap", "4.snap"]


def test_it_takes_the_place_of_a_damaged_one_of_the_same_entry(saved, tmp_path):
    def made():
        job = forked(saved, grown())
        job.send_input(chain(142))
        return outcome(job)

    first = made()
    (file,) = tmp_path.iterdir()
    good = file.read_bytes()
    spoil(file, len(good) // 2)
    assert made() == first
    assert list(tmp_path.iterdir()) == [file]
    assert file.read_bytes() == good


def test_it_keeps_two_pipes_and_nothing_else(waiting):
    """A node descriptor that stays open in the child would keep a port, a lock or a file busy."""
    child = settled(waiting)
    found = {int(path.name): str(path.readlink()) for path in Path(f"/proc/{child.pid}/fd").iterdir()}
    assert [found.pop(number) for number in range(3)] == [os.devnull] * 3
    assert len(found) == 2
    assert all(target.startswith("pipe:") for target in found.values())


def test_a_port_is_free_when_the_parent_lets_it_go(saved):
    """This holds even while the child is still running."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        job = forked(saved, Machine())
        settled(job)
    with socket.socket() as again:
        again.bind(address)
        again.listen()
        assert job.poll() is None
    job.kill()
    assert isinstance(outcome(job), JobFailure)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_it_dies_with_its_parent(tmp_path, number):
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
    until(lambda: ended(pid))
    with socket.create_server(("127.0.0.1", port)):
        assert list(tmp_path.iterdir()) == []


def test_a_signal_for_the_node_ends_the_child_and_does_not_run_the_nodes_handler(waiting):
    heard = []
    before = signal.signal(signal.SIGTERM, lambda number, _: heard.append(number))
    try:
        settled(waiting).send_signal(signal.SIGINT)
        settled(waiting).send_signal(signal.SIGTERM)
        found = outcome(waiting)
    finally:
        signal.signal(signal.SIGTERM, before)
    assert found == JobFailure("the child process exited with status -15")
    assert heard == []


def test_a_parent_that_closes_its_pipe_ends_it(waiting):
    """This is the fallback: the kernel sends no signal if the parent died before the child requested one."""
    os.close(waiting._to_child)
    waiting._to_child = os.open(os.devnull, os.O_WRONLY)
    assert outcome(waiting) == JobFailure("the child process exited with status 1")


def test_what_the_disk_refuses_is_told(saved, monkeypatch):
    def refuse(*_):
        raise DiskFailed("no space left on device")

    monkeypatch.setattr(saved.store, "writer", refuse)
    job = forked(saved, Machine())
    job.send_input(chain(0))
    assert outcome(job) == JobFailure("no space left on device")


def broken(_):
    raise ZeroDivisionError("division by zero")


def test_a_fault_in_the_child_never_runs_the_parents_code(saved, monkeypatch):
    """This includes the parent's `finally` blocks and exit handlers."""
    monkeypatch.setattr(forked_job, "encode", broken)
    parent = os.getpid()
    job = None
    try:
        job = forked(saved, Machine())
    finally:
        if os.getpid() != parent:
            os.kill(parent, signal.SIGABRT)
    assert outcome(job) == JobFailure("ZeroDivisionError('division by zero')")


def test_a_system_without_room_for_a_process_costs_the_snapshot_only(saved, monkeypatch):
    def refuse():
        raise BlockingIOError(11, "Resource temporarily unavailable")

    monkeypatch.setattr(os, "fork", refuse)
    before = descriptors()
    job = forked(saved, Machine())
    assert job.poll() == JobFailure("cannot fork a child process: Resource temporarily unavailable")
    stranger, writable = os.pipe()
    try:
        job.send_input(chain(142))
        os.set_blocking(stranger, False)
        with pytest.raises(BlockingIOError):
            os.read(stranger, 1)
    finally:
        os.close(stranger)
        os.close(writable)
    job.send_input(chain(142))
    job.kill()
    assert descriptors() == before


@pytest.mark.parametrize("left", [0, 1])
def test_a_process_without_descriptors_left_makes_no_snapshot_and_goes_on(saved, monkeypatch, left):
    """Clients may have used up all descriptors, which must not crash the kv-server."""
    pipe, pipes = os.pipe, [True] * left

    def refuse():
        if not pipes:
            raise OSError(24, "Too many open files")
        pipes.pop()
        return pipe()

    monkeypatch.setattr(os, "pipe", refuse)
    before = descriptors()
    job = forked(saved, Machine())
    job.send_input(chain(0))
    assert job.poll() == JobFailure("cannot fork a child process: Too many open files")
    job.kill()
    assert descriptors() == before


def test_nothing_of_it_is_left_in_the_parent(saved):
    before = descriptors()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    job = forked(saved, Machine())
    pid = job.pid
    job.send_input(chain(0))
    outcome(job)
    assert descriptors() == before
    assert signal.pthread_sigmask(signal.SIG_BLOCK, ()) == mask
    with pytest.raises(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)


def test_the_kv_server_hears_of_it_and_removes_what_a_killed_one_leaves(tmp_path):
    # Virtual time must not run out while a real process works.
    node = SteppedKv(tmp_path, TINY, begin=ForkedJob, snapshot_max_ms=10**9)
    node.hear(local.LoadSnapshot(0, 0))
    node.commit(*puts(1, 20))
    node.advance(TINY.snapshot_backoff_max_ms)
    assert node.take(local.GetChain) == [local.GetChain(20)]
    assert node.kv.report(node.now)["snapshot_pid"] > 0
    node.hear(local.Chain(20, 1, chain(20)))

    def done():
        def over():
            node.advance(1)
            return not node.kv.snapshots.is_busy

        until(over)
        return node.take(local.SnapshotDone)

    assert [message.index for message in done()] == [20]
    node.commit(*puts(21, 80))
    node.advance(2 * TINY.snapshot_backoff_max_ms)
    assert node.take(local.GetChain) == [local.GetChain(80)]
    (tmp_path / f"{1:020d}-{80:020d}.snap.tmp").write_bytes(b"half")
    os.kill(node.kv.report(node.now)["snapshot_pid"], signal.SIGKILL)
    assert done() == []
    assert [path.name for path in tmp_path.iterdir()] == [f"{1:020d}-{20:020d}.snap"]


# ---------------------------------------------------------------- the hash of a state


def test_the_hash_is_of_the_moment_of_the_fork():
    machine = grown()
    right = hashlib.sha256(whole(machine)).digest()
    job = ForkedJob(DIGEST_CHILD, partial(hash_state, machine))
    assert job.pid > 0
    machine.history.records.clear()
    job.send_input(b"go")
    assert result(job) == right
    assert job.pid == 0


def test_it_has_a_name_of_its_own_and_can_be_given_up(monkeypatch):
    monkeypatch.setattr(forked_job, "encode", lambda _: iter(lambda: b"more", b""))
    job = ForkedJob(DIGEST_CHILD, partial(hash_state, grown()))
    job.send_input(b"go")
    child = psutil.Process(job.pid)
    until(lambda: child.name() == "dr-digest")
    assert job.poll() is None
    job.kill()
    assert result(job) == JobFailure(f"the child process exited with status {-signal.SIGKILL}")
