"""One replica as a script. It applies entries generated from a seed, and prints a digest of its state and results.

    python kv_replica.py origin|other

The output must be the same for every hash seed, and for both the proposing node and a node that decodes the batches.
"""

import hashlib
import random
import sys

from danube_raft.kv.machine import Machine
from danube_raft.wire import codec
from danube_raft.wire.commands import pack_batch
from danube_raft.wire.entry import KIND_BATCH, Entry
from tests.support.kv.kv_driver import dump
from tests.support.kv.payloads import command


def _command(rng, serial):
    key, value = f"/{rng.choice('abc')}/{rng.randrange(30)}", b"v" * rng.randrange(4)
    arguments = rng.choice(
        [
            ("put", key, value, rng.random() < 0.3), ("put_with_ttl", key, value, rng.randrange(1, 400)),
            ("delete", key, True), ("delete_prefix", key[:3]), ("compare_and_swap", key, None, value),
            ("compare_and_swap", key, value, b"new", 50), ("allocate_id", "ids", 3),
            ("compact", rng.randrange(1, 900)),
            ("expire", tuple((rng.randrange(1, 60), rng.randrange(3)) for _ in range(9))),
        ]
    )  # fmt: skip
    header = {"client_id": rng.randrange(1, 9), "serial": serial, "low_water": max(1, serial - 40)}
    return command(*arguments, **(header if rng.random() < 0.8 else {}))


def random_entries(seed, count):
    """`count` batches of random commands, some of them duplicates of earlier batches."""
    rng = random.Random(seed)
    stamp = 0
    for index in range(1, count + 1):
        commands = [_command(rng, index - rng.randrange(3) + 2) for _ in range(rng.randrange(1, 8))]
        stamp += rng.choice((0, 5, 60))
        seq = index if rng.random() < 0.9 else 1
        yield Entry(index, 1, KIND_BATCH, stamp, stamp + 9, (rng.randrange(3), 1, seq), pack_batch(commands))


def build_replica(origin):
    """A machine after 400 entries, and their results."""
    machine = Machine()
    results = []
    for entry in random_entries(20, 400):
        commands = codec.unpack(entry.payload) if origin else None
        results.append(machine.apply(entry, commands))
    assert machine.revision > 300
    return machine, results


def main(origin):
    machine, results = build_replica(origin)
    return hashlib.sha256(repr((dump(machine), results)).encode()).hexdigest()


if __name__ == "__main__":
    sys.stdout.write(main(sys.argv[1] == "origin"))
