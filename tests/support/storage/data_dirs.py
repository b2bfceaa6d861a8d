"""Builds the data directories of stopped nodes, without starting a node."""

import shutil

from danube_raft.kv.machine import Machine
from danube_raft.kv.snapshot import encode
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.durable_mark import MarkFile
from danube_raft.storage.entry_format import ZERO_CHAIN_HASH
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.mark_keeper import MarkKeeper
from danube_raft.storage.recovery import LogBase, LogPosition
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local
from danube_raft.wire.entry import (
    KIND_BATCH,
    KIND_CONFIGURATION,
    NO_ORIGIN,
    VOTER,
    Configuration,
    Entry,
    HardState,
    Member,
    pack_configuration,
)
from tests.support.kv.payloads import chain_after, payload

NODE, CLUSTER = 7, 4711
MEMBER = Member(NODE, VOTER, "127.0.0.1:1", "127.0.0.1:2")
ENTRIES = 40


def sample_entries(count=ENTRIES, term=3, boot_epoch=1):
    """A configuration entry, followed by puts that this node proposed."""
    entries = [Entry(1, 1, KIND_CONFIGURATION, 1, 1, NO_ORIGIN, pack_configuration(Configuration((MEMBER,))))]
    for index in range(2, count + 1):
        data = payload("put", f"/k/{index % 5}", b"%d" % index)
        entries.append(Entry(index, term, KIND_BATCH, index, index, (NODE, boot_epoch, index), data))
    return entries


def build_data_dir(path, snapshots=(20, 30), purged=20, killed=False, boot_epoch=1):
    """A directory with a log of 40 entries, purged up to `purged`, and snapshots at these indexes.

    With `killed`, the whole log is still in RocksDB's write-ahead log, as after a kill; otherwise it was closed
    cleanly. `boot_epoch` is the boot that wrote all of it. The directory itself was started once.
    """
    data_dir = DataDir(path)
    data_dir.acquire()
    data_dir.load_or_create_identity(lambda _: NODE - 1)
    data_dir.join_cluster(CLUSTER)
    data_dir.next_boot_epoch()
    data_dir.release()
    store = SnapshotDir(path / "snapshots", CLUSTER)
    store.open()
    log = RocksLogStore(path / "log")
    writes = [local.Write(1, 0, tuple(sample_entries(boot_epoch=boot_epoch)), HardState(3, NODE))]
    mark = MarkKeeper(MarkFile(path / "mark"), log, 0, NODE, CLUSTER)
    mark.open(0)
    log.write(writes)
    mark.after_write(writes)
    machine, chain = Machine(), ZERO_CHAIN_HASH
    for entry in sample_entries(boot_epoch=boot_epoch):
        machine.apply(entry)
        chain = chain_after(entry, chain)
        if entry.index in snapshots:
            writer = store.writer(entry.index, entry.term, chain)
            for chunk in encode(machine):
                writer.write(chunk)
            writer.commit()
    mark.close()
    if purged:
        log.purge(purged, LogBase(purged, sample_entries()[0].payload))
    if killed:
        shutil.copytree(path / "log", path / "copy")
    log.close()
    if killed:
        shutil.rmtree(path / "log")
        (path / "copy").rename(path / "log")
    return path


def log_points():
    by_index, chain = {}, ZERO_CHAIN_HASH
    for entry in sample_entries():
        chain = chain_after(entry, chain)
        by_index[entry.index] = LogPosition(entry.index, entry.term, chain)
    return by_index
