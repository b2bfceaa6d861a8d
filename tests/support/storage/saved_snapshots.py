"""A saved snapshot file, together with the state that it contains."""

from danube_raft.kv.snapshot import encode
from danube_raft.storage.snapshot_file import SnapshotMeta, SnapshotWriter
from danube_raft.wire.entry import (
    KIND_CONFIGURATION,
    NO_ORIGIN,
    VOTER,
    Configuration,
    Entry,
    Member,
    pack_configuration,
)
from tests.support.kv.kv_snapshots import populated_machine

OLD_CLUSTER = 4711
OLD_MEMBERS = tuple(Member(number, VOTER, f"10.0.0.{number}:7650", f"10.0.0.{number}:7750") for number in (1, 2, 3))
OLD_CONFIGURATION = Configuration(OLD_MEMBERS)
CHAIN = bytes(range(16))


def old_machine():
    """A state with every kind of data, from a cluster of three."""
    machine = populated_machine()
    index, stamp = machine.applied_index + 1, machine.cluster_ms + 3
    machine.apply(Entry(index, 2, KIND_CONFIGURATION, stamp, 5, NO_ORIGIN, pack_configuration(OLD_CONFIGURATION)))
    return machine


def save_snapshot(directory, machine=None, name="backup.snap"):
    """Save the snapshot under a name that an operator might choose."""
    machine = machine or old_machine()
    meta = SnapshotMeta(machine.applied_index, machine.applied_term, OLD_CLUSTER, CHAIN)
    writer = SnapshotWriter(directory, meta)
    for chunk in encode(machine):
        writer.write(chunk)
    writer.commit()
    return writer.path.rename(directory / name)
