"""Reads etcd's Raft snapshots, the files `member/snap/TERM-INDEX.snap`.

    file       protobuf: CRC-32C, snapshot
    snapshot   protobuf: the v2 store as JSON, metadata (the IDs of voters and learners, index, term)

A Raft snapshot holds no v3 data, which is in the database. Its v2 store has the members under `/0`, and the keys of the
v2 API under `/1`. etcd 3.6 and later generate a v2 store that has only the members.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, Final, NamedTuple

from danube_raft.errors import Corrupt
from danube_raft.etcd.files import protobuf
from danube_raft.etcd.files.membership import StoredMember, parse_json_object, parse_member, parse_member_id
from danube_raft.etcd.files.wal import load_crc32c

_FILE_NAME: Final = re.compile(r"[0-9a-f]{16}-[0-9a-f]{16}\.snap")
_VOTERS_FIELD: Final = 1
_LEARNERS_FIELD: Final = 2


class EtcdRaftSnapshot(NamedTuple):
    """The content of one file. The defaults describe the start of a cluster."""

    last_index: int = 0
    last_term: int = 0
    members: tuple[StoredMember, ...] = ()
    removed_ids: tuple[int, ...] = ()
    has_v2_keys: bool = False


def list_raft_snapshots(snap_dir: Path) -> list[Path]:
    """The files, newest first. Raises OSError."""
    return sorted((path for path in snap_dir.iterdir() if _FILE_NAME.fullmatch(path.name)), reverse=True)


def read_raft_snapshot(path: Path) -> EtcdRaftSnapshot:
    """Raises Corrupt, ConfigInvalid or OSError."""
    try:
        return _decode_snapshot(path.read_bytes())
    except Corrupt as error:
        raise Corrupt(f"Raft snapshot {path.name}: {error}") from None


def _decode_snapshot(content: bytes) -> EtcdRaftSnapshot:
    crc, data = protobuf.decode(content, 0, b"")
    if not data or crc != load_crc32c()(0, data):
        raise Corrupt("checksum mismatch")

    v2_store, metadata = protobuf.decode(data, b"", b"")
    conf_state, index, term = protobuf.decode(metadata, b"", 0, 0)
    directories = _children(parse_json_object(v2_store).get("Root"))
    cluster = _children(directories.get("0"))
    member_nodes = {parse_member_id(name): node for name, node in _children(cluster.get("members")).items()}

    members = []
    # Raft's own list decides who votes. The v2 store only adds the names and URLs.
    for field_number, member_id in protobuf.iter_fields(conf_state):
        if field_number in (_VOTERS_FIELD, _LEARNERS_FIELD):
            if not isinstance(member_id, int) or member_id not in member_nodes:
                raise Corrupt("a member of the Raft configuration has no URLs")
            fields: dict[str, Any] = {}
            for node in _children(member_nodes[member_id]).values():
                fields |= parse_json_object(node.get("Value", ""))
            members.append(parse_member(member_id, fields)._replace(is_learner=field_number == _LEARNERS_FIELD))

    removed_ids = tuple(map(parse_member_id, _children(cluster.get("removed_members"))))
    return EtcdRaftSnapshot(index, term, tuple(members), removed_ids, _has_keys(directories.get("1")))


def _children(node: dict[str, Any] | None) -> dict[str, dict[str, Any]]:
    if not isinstance(node, dict):
        return {}
    children = node.get("Children") or {}
    if not isinstance(children, dict) or not all(isinstance(child, dict) for child in children.values()):
        raise Corrupt("a directory of the v2 store is invalid")
    return children


def _has_keys(directory: dict[str, Any] | None) -> bool:
    """Whether a directory of the v2 store holds anything but empty directories."""
    nodes = list(_children(directory).values())
    while nodes and nodes[-1].get("Children") is not None:
        nodes += _children(nodes.pop()).values()
    return bool(nodes)
