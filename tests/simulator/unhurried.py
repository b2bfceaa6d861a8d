"""Runs background jobs in many small steps with pauses, so that many other events can interleave with them.

This is the product's own in-thread mechanism, with smaller steps and longer pauses.
"""

from danube_raft.kv.snapshot import encode
from danube_raft.node.system.forked_job import SlicedJob


def split(chunks, size):
    """In parts of at most so many bytes."""
    for chunk in chunks:
        for start in range(0, len(chunk), size):
            yield chunk[start : start + size]


def beginner(source, begun, is_slow=lambda: True):
    """Begins such work: some KB a second, or some hundred. Unless `is_slow()`, it runs at the product's speed.

    It stays in the list `begun`. Otherwise the garbage collector would let the work of a crashed node delete its file,
    at a time that no seed decides.
    """

    def begin(name, work):
        if not is_slow():
            begun.append(SlicedJob(name, work))
            return begun[-1]
        size = source.choice((50, 500, 5_000) if name == b"dr-snapshot" else (500, 5_000))

        def slowly(machine):
            return split(encode(machine), size)

        begun.append(SlicedJob(name, work, slowly, source.choice((1, 5, 40))))
        return begun[-1]

    return begin
