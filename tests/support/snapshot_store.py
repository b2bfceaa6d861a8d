"""Test helpers that create, fill, load, corrupt and send from snapshot directories."""

from danube_raft.storage.snapshot_file import read
from danube_raft.storage.snapshot_store import SnapshotDir

CLUSTER = 99
CHAIN = bytes(range(16))


def opened(path):
    found = SnapshotDir(path, CLUSTER)
    found.open()
    return found


def payload(index):
    return b"%d." % index * 40


def add(store, index, term=1):
    writer = store.writer(index, term, CHAIN)
    writer.write(payload(index))
    return writer.commit()


def names(store):
    return sorted(path.name for path in store.directory.iterdir())


def held(path):
    """The snapshots that a starting node finds in the directory, newest first. All must be intact."""
    store = opened(path)
    assert not list(path.glob("*.tmp"))
    candidates, skipped = store.newest()
    assert skipped == []
    return [b"".join(read(store.path(meta), CLUSTER)) for meta in candidates]


def spoil(path, place=70):
    """Flip one bit in the middle of a file."""
    data = bytearray(path.read_bytes())
    data[place] ^= 1
    path.write_bytes(data)


def transfer(source, target, meta, size=37):
    receiver = target.incoming(meta)
    while not receiver.complete:
        receiver.receive(receiver.wanted, source.read_chunk(meta, receiver.wanted, size))
    return receiver.finish()
