"""Background jobs: their worker thread, their share of the event loop, and their order."""

import hashlib
import threading
from collections import Counter
from functools import partial

import pytest

from danube_raft.errors import DiskFailed
from danube_raft.kv.machine import Machine
from danube_raft.node.kv_server.background.job_worker import ABANDONED, OUT_OF_MEMORY, JobFailure, ThreadWorker
from danube_raft.node.kv_server.background.jobs import Job
from danube_raft.node.kv_server.background.snapshot_files import SnapshotFiles, decode_snapshot_meta, write_snapshot
from danube_raft.node.kv_server.cluster.digests import hash_state
from danube_raft.storage.snapshot_file import SnapshotWriter
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local
from tests.support.kv.kv_snapshots import encode_snapshot, populated_machine
from tests.support.nodes.real_node import WAIT_S, until
from tests.support.stepped.stepped_kv import CLUSTER_ID, SMALL_LIMITS, SteppedKv, chain, puts
from tests.support.storage.snapshot_store import flip_bit

ThreadJob = partial(Job, start_worker=ThreadWorker)


@pytest.fixture
def files(tmp_path):
    snapshot_files = SnapshotFiles(SnapshotDir(tmp_path, CLUSTER_ID), Counter())
    snapshot_files.open()
    return snapshot_files


def finish(job):
    while job.step():
        pass
    return until(job.worker.poll, "the job's outcome")


def snapshot_job(files, machine):
    job = ThreadJob(write_snapshot(files, machine.applied_index, machine.applied_term), machine)
    job.worker.put(chain(machine.applied_index))
    return job


def test_thread_writes_and_hashes_the_frozen_state(files):
    machine = populated_machine()
    payload, jobs = encode_snapshot(machine), (snapshot_job(files, machine), ThreadJob(hash_state(), machine))
    machine.history.delete(sorted(machine.history.records), machine.revision + 1)
    meta = decode_snapshot_meta(finish(jobs[0]))
    assert (meta.index, meta.term, meta.chain) == (142, 1, chain(142))
    assert b"".join(files.store.read(meta)) == payload
    assert finish(jobs[1]) == hashlib.sha256(payload).digest()


def test_worker_deletes_old_snapshots(files, tmp_path):
    """Deleting them would block the event loop."""
    machine = Machine()
    for entry in puts(1, 4):
        machine.apply(entry)
        meta = decode_snapshot_meta(finish(snapshot_job(files, machine)))
        files._retained_snapshots = (meta, *files._retained_snapshots[:1])
    assert sorted(path.name[-6:] for path in tmp_path.iterdir()) == ["3.snap", "4.snap"]


def test_job_replaces_corrupt_snapshot_of_same_index(files, tmp_path):
    first = finish(snapshot_job(files, populated_machine()))
    (file,) = tmp_path.iterdir()
    original = file.read_bytes()
    flip_bit(file, len(original) // 2)
    assert finish(snapshot_job(files, populated_machine())) == first
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [original]


def test_aborted_worker_never_completes_a_partial_file(files, tmp_path):
    job = snapshot_job(files, populated_machine())
    job.worker.put(b"half")
    until(lambda: list(tmp_path.iterdir()), "the temporary file")
    job.abort(ABANDONED)
    job.worker.join()
    assert (job.worker.poll(), list(tmp_path.iterdir())) == (ABANDONED, [])


def raising(error):
    def fail(*_):
        raise error

    return fail


@pytest.mark.parametrize(
    ("owner", "method", "error", "failure"),
    [
        (SnapshotWriter, "write", DiskFailed("no space left"), JobFailure("no space left")),
        (SnapshotWriter, "commit", MemoryError(), OUT_OF_MEMORY),
        (threading.Thread, "start", RuntimeError("too many"), JobFailure("cannot start a thread: too many")),
    ],
)
def test_exhausted_resource_fails_only_the_job(files, tmp_path, monkeypatch, owner, method, error, failure):
    monkeypatch.setattr(owner, method, raising(error))
    assert (finish(snapshot_job(files, Machine())), list(tmp_path.iterdir())) == (failure, [])


def test_bug_in_the_worker_reaches_the_event_loop(files, monkeypatch):
    monkeypatch.setattr(SnapshotWriter, "write", raising(ZeroDivisionError()))
    with pytest.raises(ZeroDivisionError):
        finish(snapshot_job(files, Machine()))


def test_kv_server_outlives_a_hung_disk(tmp_path, monkeypatch, caplog):
    is_hung, has_recovered = threading.Event(), threading.Event()
    monkeypatch.setattr(SnapshotWriter, "write", lambda *_: (is_hung.set(), has_recovered.wait(WAIT_S)))
    node = SteppedKv(tmp_path, SMALL_LIMITS, create_job=ThreadJob, snapshot_max_ms=5_000)
    node.serve()
    node.commit(*puts(1, 2))
    node.kv.snapshots.request_snapshot(node.now)
    node.tick()
    node.receive_from_consensus(local.Chain(2, 1, chain(2)))
    node.advance(100)
    assert is_hung.wait(WAIT_S)
    node.commit(*puts(3, 4))
    node.advance(5_000)
    assert (node.machine.applied_index, node.machine.history.observers) == (4, [])
    assert node.kv.snapshots.is_busy, "a second writer would use the same temporary file"
    assert "check the disk" in caplog.text
    has_recovered.set()
    until(lambda: node.advance(100) or not node.kv.snapshots.is_busy, "the end of the job")
    assert (node.kv.report(node.now)["snapshots_failed"], list(tmp_path.iterdir())) == (1, [])


class TimedJob(Job):
    """Each of its steps takes 2 ms of its node's time."""

    def __init__(self, node, step_count):
        super().__init__(hash_state(), None)
        self.node, self.step_count, self.step_times = node, step_count, []

    def step(self):
        if len(self.step_times) == self.step_count:
            return super().step()
        self.step_times.append(self.node.now)
        self.node.now += 2
        return True


def start_timed_job(node, step_count):
    job, jobs = TimedJob(node, step_count), node.kv.jobs
    jobs._stopwatch, jobs._create_job = lambda: node.now * 1_000_000, lambda *_: job
    jobs.enqueue(jobs.create(None, None, lambda *_: None, node.now), node.now)
    return job


@pytest.mark.parametrize(("iteration_ms", "min_share"), [(1, 0.3), (10, 0.3), (50, 0.3), (200, 0.1)])
def test_job_takes_a_bounded_share_of_a_saturated_loop(tmp_path, iteration_ms, min_share):
    node = SteppedKv(tmp_path, snapshot_max_ms=600_000)
    job, started_at = start_timed_job(node, 500), node.now
    while len(job.step_times) < job.step_count and job.abort_reason is None:
        node.now += iteration_ms
        node.kv.replica.requests += 1
        iteration_started_at = node.now
        node.kv.tick(node.now)
        assert node.now - iteration_started_at <= 26
    assert min_share <= 2 * job.step_count / (node.now - started_at) <= 0.51


def test_job_pauses_only_for_other_work_or_its_worker(tmp_path):
    node = SteppedKv(tmp_path, snapshot_max_ms=600_000)
    job, jobs = start_timed_job(node, 4), node.kv.jobs
    job.min_pause_ms = 0
    job.worker.poll = lambda: None
    pauses_ms = []
    for request_count in (0, 0, 1, 0, 0, 0):
        node.kv.replica.requests += request_count
        node.now = max(node.now, jobs._next_slice_at)
        jobs.tick(node.now)
        pauses_ms.append(max(0, jobs._next_slice_at - node.now))
    assert pauses_ms[1:] == [0, 2, 0, 0, 1]


def test_one_job_runs_at_a_time(tmp_path):
    node = SteppedKv(tmp_path, snapshot_max_ms=600_000)
    first, second = start_timed_job(node, 20), start_timed_job(node, 20)
    node.advance(1_000)
    assert first.step_times[-1] < second.step_times[0]
    assert len(second.step_times) == 20
