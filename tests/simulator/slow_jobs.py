"""Runs background jobs in many small steps with pauses, so that many other events can interleave with them.

This is the product's own in-thread mechanism, with smaller steps and longer pauses.
"""

from danube_raft.kv.snapshot import encode
from danube_raft.node.system.forked_job import SlicedJob


def split_chunks(chunks, chunk_bytes):
    """Split the chunks into parts of at most `chunk_bytes`."""
    for chunk in chunks:
        for start_offset in range(0, len(chunk), chunk_bytes):
            yield chunk[start_offset : start_offset + chunk_bytes]


def make_job_starter(rng, started_jobs, is_slow=lambda: True):
    """Return a function that starts background jobs. While `is_slow()` is true, the jobs run in small, slow steps.

    Every job stays in `started_jobs`. Otherwise the garbage collector would finalize the job of a crashed node, and
    delete its file, at a nondeterministic time.
    """

    def start_job(name, job_function):
        if not is_slow():
            started_jobs.append(SlicedJob(name, job_function))
            return started_jobs[-1]
        chunk_bytes = rng.choice((50, 500, 5_000) if name == b"dr-snapshot" else (500, 5_000))

        def encode_in_small_chunks(state_machine):
            return split_chunks(encode(state_machine), chunk_bytes)

        started_jobs.append(SlicedJob(name, job_function, encode_in_small_chunks, rng.choice((1, 5, 40))))
        return started_jobs[-1]

    return start_job
