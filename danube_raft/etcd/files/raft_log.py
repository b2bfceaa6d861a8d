"""Reconstructs a member's Raft log after a snapshot from the records of its WAL.

The WAL is append-only. A record for an index that the log already has replaces that entry and all later ones:

    records (index/term)   7/2  8/2  9/2  commit=7  8/3  commit=8
    log                    7/2  8/3

An entry is final once a hard state has a commit index that reaches it. `RaftLogReader` yields it then, and keeps only
the uncommitted entries in memory, without their data.

etcd does not fsync a hard state in which only the commit index has changed. The commit index of the WAL is therefore a
lower bound, and an entry that is uncommitted here may have been acknowledged.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from danube_raft.errors import Corrupt
from danube_raft.etcd.files import protobuf, wal
from danube_raft.etcd.files.entries import NORMAL_ENTRY, EtcdEntry, classify_entry
from danube_raft.etcd.files.raft_snapshot import EtcdRaftSnapshot


class RaftLogReader:
    """One pass over the WAL. The attributes are valid after `committed_entries` is exhausted."""

    def __init__(self, segments: list[wal.WalSegment], snapshot: EtcdRaftSnapshot, is_live: bool = False) -> None:
        self._is_live = is_live
        self._segments = segments
        self._snapshot = snapshot
        self._has_snapshot_record = False
        self._last_final_index = snapshot.last_index
        self._terms_by_snapshot_index: dict[int, int] = {}
        self.cluster_id = 0
        self.member_id = 0
        self.term = 0
        self.commit_index = 0
        self.uncommitted_entries: deque[EtcdEntry] = deque()

    @property
    def is_snapshot_in_effect(self) -> bool:
        """Whether etcd would start from the snapshot. A crash can leave a snapshot file that the WAL never adopted."""
        return self._has_snapshot_record and self._snapshot.last_index <= self.commit_index

    @property
    def last_index(self) -> int:
        """The index of the last entry, committed or not."""
        return self._last_final_index + len(self.uncommitted_entries)

    def committed_entries(self) -> Iterator[EtcdEntry]:
        """The committed entries after the snapshot, in order. Raises Corrupt, DataDirInUse or OSError."""
        pending = self.uncommitted_entries
        for record_type, data in wal.read_records(self._segments, self._snapshot.last_index, self._is_live):
            if record_type == wal.ENTRY_RECORD:
                self._append_entry(data)
            elif record_type == wal.HARD_STATE_RECORD:
                self._set_hard_state(data)
                while pending and pending[0].entry_index <= self.commit_index:
                    yield self._finalize_entry(pending.popleft())
            elif record_type == wal.SNAPSHOT_RECORD:
                self._note_snapshot(data)
            else:
                self._set_identity(data)

        if self.commit_index > self._last_final_index:
            raise Corrupt(f"the WAL has commit index {self.commit_index}, but lacks entry {self._last_final_index + 1}")
        if not (self.cluster_id and self.member_id):
            raise Corrupt("the WAL lacks the IDs of the cluster and the member")

    def _finalize_entry(self, entry: EtcdEntry) -> EtcdEntry:
        # A snapshot from the leader advances the commit index over entries of this log that were never committed.
        if self._terms_by_snapshot_index.get(entry.entry_index, entry.term) != entry.term:
            raise Corrupt(f"the Raft snapshot that replaced entry {entry.entry_index} is missing")
        self._last_final_index += 1
        return entry

    def _append_entry(self, data: bytes) -> None:
        entry_type, term, index, entry_data = protobuf.decode(data, 0, 0, 0, b"")
        # The CRC does not cover the type of a record, and one flipped bit turns a hard state into such an entry.
        if entry_type != NORMAL_ENTRY and not entry_data:
            raise Corrupt(f"entry {index} has type {entry_type}, but no data")

        pending = self.uncommitted_entries
        if index <= self._last_final_index and self._last_final_index > self._snapshot.last_index:
            raise Corrupt(f"the WAL overwrites the committed entry {index}")
        while pending and pending[-1].entry_index >= index:
            pending.pop()

        # An entry with a lower term than the snapshot belongs to a suffix that the snapshot has replaced.
        if index <= self._snapshot.last_index or term < self._snapshot.last_term:
            return
        if index != self.last_index + 1:
            raise Corrupt(f"the WAL lacks entry {self.last_index + 1}")
        pending.append(EtcdEntry(index, term, classify_entry(entry_type, entry_data)))

    def _set_hard_state(self, data: bytes) -> None:
        term, _, commit_index = protobuf.decode(data, 0, 0, 0)
        if term < max(1, self.term):
            raise Corrupt(f"the term in the WAL falls from {self.term} to {term}")
        self.term = term
        self.commit_index = max(self.commit_index, commit_index)

    def _note_snapshot(self, data: bytes) -> None:
        index, term, _ = protobuf.decode(data, 0, 0, b"")
        self._terms_by_snapshot_index[index] = term
        if (index, term) == (self._snapshot.last_index, self._snapshot.last_term):
            self._has_snapshot_record = True

    def _set_identity(self, data: bytes) -> None:
        member_id, cluster_id = protobuf.decode(data, 0, 0)
        if self.member_id and (member_id, cluster_id) != (self.member_id, self.cluster_id):
            raise Corrupt("the WAL has segments of different members")
        self.member_id = member_id
        self.cluster_id = cluster_id
