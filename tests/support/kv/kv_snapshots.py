"""Sample states that contain every kind of data, and their snapshots."""

from danube_raft.kv.machine import Machine
from danube_raft.kv.snapshot import encode
from tests.support.kv.kv_replica import random_entries


def encode_snapshot(machine):
    return b"".join(encode(machine))


def populated_machine(seed=20, count=142):
    """A machine after `count` random entries. With the defaults, it has items of every kind."""
    machine = Machine()
    for entry in random_entries(seed, count):
        machine.apply(entry)
    return machine
