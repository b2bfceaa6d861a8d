"""Files in etcd's format: those of real etcd releases, and edited copies that stand for what etcd does to a file.

Each release in `tests/etcd/files/samples/` has a snapshot and the `member/snap/db` of the same store:

    revisions 2 to 5   put /a, put /gone, put /a, delete /gone; compacted to 5
    6                  put /a 3
    7                  put the key ff 00 with lease -2, whose TTL is 600 s
    8 to 10            put /big (9,000 bytes), put /b, delete /b
    11                 put /many/100 to /many/219 in one transaction
    users              root:rootpw; alice:alicepw with the role app; cert without a password. Authentication is enabled
"""

import gzip
from pathlib import Path

from danube_raft.etcd.files import buckets, protobuf, supplement
from danube_raft.etcd.files.bolt_pages import META_BYTES, PAGE_HEADER, SHA256_BYTES, BoltMeta
from danube_raft.etcd.files.bolt_reader import BoltReader
from danube_raft.etcd.files.bolt_writer import PAGE_BYTES, write_bolt
from danube_raft.etcd.files.writer import write_etcd_file
from danube_raft.kv.snapshot import encode
from danube_raft.kv.snapshot_reader import SnapshotReader

FILES = Path(__file__).parents[2] / "etcd" / "files" / "samples"
NAMES = sorted(path.stem for path in FILES.glob("*.gz"))
CLUSTER_ID = 4711
BUCKETS = (buckets.KEYS, buckets.LEASES, buckets.META, buckets.AUTH, buckets.USERS, buckets.ROLES)


def extract_real_file(directory, name="3.7.4.snapshot"):
    path = directory / name
    path.write_bytes(gzip.decompress((FILES / f"{name}.gz").read_bytes()))
    return path


def convert_snapshot(payload):
    """The file in etcd's format for the payload of a native snapshot."""
    snapshot = SnapshotReader([payload], lambda offset, length: payload[offset : offset + length])
    return b"".join(write_etcd_file(snapshot, CLUSTER_ID)[1])


def write_snapshot_file(directory, machine):
    """The file that `etcdctl snapshot save` gets from a node with this state."""
    path = directory / "written.db"
    path.write_bytes(convert_snapshot(b"".join(encode(machine))))
    return path


class EditableFile(dict):
    """The buckets of a file, as dicts."""

    def __init__(self, path):
        with path.open("rb") as file:
            reader = BoltReader(file.fileno())
            names = filter(reader.has_bucket, (*BUCKETS, supplement.BUCKET))
            super().__init__({name: dict(reader.items(name)) for name in names})
        self.path = path.with_name("edited.db")
        self.revision = int.from_bytes(max(self[buckets.KEYS])[:8])

    def put(self, key, value, lease=0):
        self.revision += 1
        record = protobuf.encode(key, self.revision, self.revision, 1, value, lease)
        self[buckets.KEYS][buckets.pack_revision(self.revision)] = record

    def delete(self, key, position=0):
        """A position above 0 joins the previous revision."""
        self.revision += not position
        bucket_key = buckets.pack_revision(self.revision, position) + buckets.TOMBSTONE_SUFFIX
        self[buckets.KEYS][bucket_key] = protobuf.encode(key)

    def save(self):
        """Write a database without a checksum, to which bbolt has committed."""
        content = {name: sorted(items.items()).copy for name, items in self.items()}
        data = bytearray(b"".join(write_bolt(content)[1])[:-SHA256_BYTES])
        meta_slice = slice(PAGE_BYTES + PAGE_HEADER.size, PAGE_BYTES + PAGE_HEADER.size + META_BYTES)
        data[meta_slice] = BoltMeta.unpack(bytes(data[meta_slice]))._replace(transaction_id=9).pack()
        self.path.write_bytes(data)
        return self.path
