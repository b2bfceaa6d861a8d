"""Runs background jobs in many small steps with pauses, so that many other events can interleave with them.

These are the product's own jobs, with smaller slices and chunks, longer pauses, and a worker without a thread.
"""

from functools import partial

from danube_raft.node.kv_server.background.job_worker import Worker
from danube_raft.node.kv_server.background.jobs import Job

MAX_UNSPLIT_BYTES = 50
"""The chain hash is shorter, and must reach the generator whole."""


class SlowWorker(Worker):
    """Passes each chunk on in parts of at most `chunk_bytes`."""

    def __init__(self, steps, chunk_bytes):
        super().__init__(steps)
        self._chunk_bytes = chunk_bytes

    def put(self, chunk):
        for offset in range(0, max(len(chunk), 1), self._chunk_bytes):
            super().put(chunk[offset : offset + self._chunk_bytes])


def make_job_factory(rng, created_jobs, is_slow=lambda: True):
    """Return a function that creates background jobs. While `is_slow()` is true, the jobs run in small, slow steps.

    Every job stays in `created_jobs`. Otherwise the garbage collector would finalize the job of a crashed node, and
    delete its file, at a nondeterministic time.
    """

    def create_job(steps, machine):
        if is_slow():
            is_snapshot = steps.__name__ == "write_snapshot"
            chunk_bytes = rng.choice((MAX_UNSPLIT_BYTES, 500, 5_000) if is_snapshot else (500, 5_000))
            pause_ms, slice_items = rng.choice(((1, 8), (1, 64), (5, 64), (20, 256)))
            job = Job(steps, machine, partial(SlowWorker, chunk_bytes=chunk_bytes), slice_items, pause_ms)
        else:
            job = Job(steps, machine)
        created_jobs.append(job)
        return job

    return create_job
