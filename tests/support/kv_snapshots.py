"""Sample states that contain every kind of data, and their snapshots."""

from kv_replica import entries

from danube_raft.kv.machine import Machine
from danube_raft.kv.snapshot import encode


def whole(machine):
    return b"".join(encode(machine))


def grown(seed=20, count=142):
    """A machine after `count` random entries. With the defaults, it has items of every kind."""
    machine = Machine()
    for entry in entries(seed, count):
        machine.apply(entry)
    return machine
