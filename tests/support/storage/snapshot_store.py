"""Test helpers that create, fill, load, corrupt and send from snapshot directories."""

from danube_raft.storage.snapshot_file import read
from danube_raft.storage.snapshot_store import SnapshotDir

CLUSTER = 99
CHAIN = bytes(range(16))


def open_store(path):
    store = SnapshotDir(path, CLUSTER)
    store.open()
    return store


def payload(index):
    return b"%d." % index * 40


def add_snapshot(store, index, term=1):
    writer = store.writer(index, term, CHAIN)
    writer.write(payload(index))
    return writer.commit()


def file_names(store):
    return sorted(path.name for path in store.directory.iterdir())


def stored_payloads(path):
    """The snapshots that a starting node finds in the directory, newest first. All must be intact."""
    store = open_store(path)
    assert not list(path.glob("*.tmp"))
    candidates, skipped = store.list_snapshots()
    assert skipped == []
    return [b"".join(read(store.path(meta), CLUSTER)) for meta in candidates]


def flip_bit(path, offset=70):
    """Flip one bit in the middle of a file."""
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


def transfer(source, target, meta, size=37):
    receiver = target.start_receiving(meta)
    while not receiver.is_complete:
        receiver.receive(receiver.next_offset, source.read_chunk(meta, receiver.next_offset, size))
    return receiver.finish()
