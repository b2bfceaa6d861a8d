"""Writes the files of an etcd member in etcd's formats: WAL segments, Raft snapshots and a minimal database."""

import json
from typing import NamedTuple

from google_crc32c import extend

from danube_raft.etcd.files import buckets, protobuf, wal
from danube_raft.etcd.files.bolt_pages import SHA256_BYTES
from danube_raft.etcd.files.bolt_writer import write_bolt

CLUSTER_ID = 4711
PREALLOCATED_BYTES = 2_048


class Record(NamedTuple):
    """A WAL record. A CRC record starts a new segment, whose name has `first_index`."""

    record_type: int
    data: bytes = b""
    first_index: int = 0


class Segment(NamedTuple):
    """A WAL file without its preallocated zeros, and the offset of each frame."""

    name: str
    content: bytes
    frame_offsets: list


def segment_start(member_id, first_index=0):
    metadata = Record(wal.METADATA_RECORD, protobuf.encode(member_id, CLUSTER_ID))
    return [Record(wal.CRC_RECORD, first_index=first_index), metadata]


def entry_record(index, term, data=b"", entry_type=0):
    return Record(wal.ENTRY_RECORD, _encode_all(entry_type, term, index) + protobuf.encode(0, 0, 0, data))


def hard_state_record(term, commit_index, vote=0):
    return Record(wal.HARD_STATE_RECORD, _encode_all(term, vote, commit_index))


def snapshot_record(index=0, term=0):
    return Record(wal.SNAPSHOT_RECORD, _encode_all(index, term))


def _encode_all(*numbers):
    """Raft's messages include the fields that are zero."""
    return b"".join(
        protobuf.encode(*[0] * position, number) or bytes([8 * (position + 1), 0])
        for position, number in enumerate(numbers)
    )


def request_data(field_number, *fields):
    """The data of an entry with a request whose field in InternalRaftRequest is below 16."""
    return protobuf.encode(*[0] * (field_number - 1), [protobuf.encode(*fields)])


def conf_change_data(change_type, member_id, is_promotion=False):
    context = _member_fields(member_id) | {"isPromote": is_promotion}
    return protobuf.encode(1, change_type, member_id, json.dumps(context).encode())


def _member_fields(member_id):
    return {"peerURLs": [f"http://m{member_id}:2380"]}


def encode_segments(records):
    segments, crc = [], 0
    for record_type, data, first_index in records:
        if record_type == wal.CRC_RECORD:
            segments.append((f"{len(segments):016x}-{first_index:016x}.wal", bytearray(), []))
        _, content, frame_offsets = segments[-1]
        crc = extend(crc, data)
        record = _encode_all(record_type, crc) + protobuf.encode(0, 0, data)
        padding_bytes = -len(record) % 8
        frame_offsets.append(len(content))
        content += len(record).to_bytes(7, "little") + bytes([padding_bytes and 0x80 | padding_bytes])
        content += record + bytes(padding_bytes)
    return [Segment(name, bytes(content), frame_offsets) for name, content, frame_offsets in segments]


def wal_files(records):
    """The content of each file by name. As in etcd, only the last segment ends with zeros."""
    segments = encode_segments(records)
    return {one.name: one.content + bytes(PREALLOCATED_BYTES * (one is segments[-1])) for one in segments}


def raft_snapshot_file(index, term, voter_ids, learner_ids=(), removed_ids=()):
    """The name and the content."""
    members = {
        f"{member_id:x}": {"Children": {"raftAttributes": {"Value": json.dumps(_member_fields(member_id))}}}
        for member_id in (*voter_ids, *learner_ids)
    }
    removed = {f"{member_id:x}": {"Value": ""} for member_id in removed_ids}
    cluster = {"members": {"Children": members}, "removed_members": {"Children": removed}}
    v2_store = json.dumps({"Root": {"Children": {"0": {"Children": cluster}}}}).encode()
    conf_state = b"".join([*map(protobuf.encode, voter_ids), *(protobuf.encode(0, one) for one in learner_ids)])
    data = protobuf.encode(v2_store, protobuf.encode(conf_state, index, term))
    return f"{term:016x}-{index:016x}.snap", protobuf.encode(extend(0, data), data)


def database_file(consistent_index, revision=1, leases=(), member_ids=(), is_index_lazy=False):
    """`leases` are pairs of an ID and a TTL. A database with a lazy index is that of etcd 3.4."""
    meta = {buckets.CONSISTENT_INDEX_KEY: consistent_index.to_bytes(8)}
    content = {
        buckets.META: meta if is_index_lazy else meta | {buckets.TERM_KEY: bytes(8)},
        buckets.KEYS: {buckets.pack_revision(revision): protobuf.encode(b"key")} if revision > 1 else {},
        buckets.LEASES: {lease[0].to_bytes(8): protobuf.encode(*lease) for lease in leases},
        buckets.MEMBERS: {b"%x" % member_id: b"{}" for member_id in member_ids},
    }
    chunks = write_bolt({name: sorted(items.items()).copy for name, items in content.items()})[1]
    return b"".join(chunks)[:-SHA256_BYTES]


def replace_files(directory, files):
    """Make `files`, the contents by name, the only files of the directory."""
    directory.mkdir(parents=True, exist_ok=True)
    for path in directory.iterdir():
        path.unlink()
    for name, content in files.items():
        (directory / name).write_bytes(content)
