"""Loads a saved snapshot file, verifies it completely and summarizes its content.

The whole file is read, because an operator who checks a file needs to know whether a node could start from it. A file
is valid only if every checksum matches, the state machine can be restored from it, and the header and the state agree
on the last entry.

`load_native` reads the native format. `load_native_or_etcd_snapshot` also reads etcd's format (`etcd/files/`).

`snapshot status`, `node recover` and `node verify` use this module. It never writes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from danube_raft.errors import Corrupt, DataDirInUse, NewerFormat
from danube_raft.etcd.files.bolt_reader import FILE_HEAD_BYTES, is_bolt_file
from danube_raft.etcd.files.reader import list_large_value_warnings, read_etcd_file
from danube_raft.kv.gc_tuning import gc_paused
from danube_raft.kv.machine import Machine
from danube_raft.kv.restorer import restore
from danube_raft.node.bootstrap.state_time import StateTime, derive_state_time
from danube_raft.storage import etcd_fence, snapshot_file
from danube_raft.storage.files import convert_os_errors
from danube_raft.storage.snapshot_file import SnapshotMeta
from danube_raft.wire.codec import Malformed
from danube_raft.wire.entry import Configuration, unpack_configuration
from danube_raft.wire.limits import MAX_INTEGER


class LoadedSnapshot(NamedTuple):
    """The state in a file of either format."""

    meta: SnapshotMeta
    """The cluster id is 0 if etcd wrote the file. The SHA-256 is empty if the file has none."""
    machine: Machine
    has_etcd_format: bool = False
    unsupported: tuple[str, ...] = ()
    """The keys, users, roles and permissions of the file that the machine lacks, each with the reason.

    Callers must report them.
    """
    warnings: tuple[str, ...] = ()
    unsupported_keys: frozenset[bytes] = frozenset()
    """The keys among `unsupported`."""
    has_native_origin: bool = True
    etcd_member_ids: tuple[bytes, ...] = ()
    """These two are as in `EtcdFile`."""

    @property
    def is_from_etcd(self) -> bool:
        """Whether etcd wrote the file. A node writes the same format for `etcdctl snapshot save`."""
        return self.has_etcd_format and not self.meta.cluster_id

    def list_warnings(self, max_request_bytes: int) -> tuple[str, ...]:
        """`warnings`, and for etcd's format the values that a node with this limit cannot rewrite."""
        if not self.has_etcd_format:
            return self.warnings
        return (*self.warnings, *list_large_value_warnings(self.machine, max_request_bytes))

    def time(self) -> StateTime:
        """The time of the last entry, as far as the content shows it. etcd records no time."""
        return StateTime() if self.is_from_etcd else derive_state_time(self.machine, read_configuration(self.machine))

    def summary(self) -> dict[str, Any]:
        """The time and the result of `summarize`, with additional fields for etcd's format."""
        fields = summarize(self.meta, self.machine) | self.time().fields()
        if self.has_etcd_format:
            users = self.machine.users
            fields |= {
                "format": "etcd",
                "users": len(users.names()),
                "roles": len(users.accounts.roles),
                "auth_enabled": users.accounts.is_enabled,
                "unsupported": len(self.unsupported),
            }
        return fields


def load_native_or_etcd_snapshot(
    path: Path, on_progress: Callable[[int], None] = lambda _: None, max_state_bytes: int = MAX_INTEGER
) -> LoadedSnapshot:
    """Read and verify a snapshot of danube-raft or etcd, or `member/snap/db`. `on_progress` receives a percentage.

    `max_state_bytes` is as in `read_etcd_file`.

    Raises Corrupt, NewerFormat, DiskFailed or DataDirInUse (etcd is running), with the file's path.
    """
    with convert_os_errors(path, "read"), path.open("rb") as file, _add_path_to_errors(path), gc_paused():
        file_head = file.read(FILE_HEAD_BYTES)
        if file_head.startswith(etcd_fence.TEXT_START):
            raise Corrupt(
                "it is a copy of member/snap/db from a danube-raft node, which holds no data; take a backup with "
                "`etcdctl snapshot save`"
            )

        if not file_head.startswith(snapshot_file.MAGIC) and is_bolt_file(file_head):
            etcd_file = read_etcd_file(file.fileno(), on_progress, max_state_bytes)
            machine = etcd_file.machine
            meta = SnapshotMeta(
                machine.applied_index,
                machine.applied_term,
                etcd_file.cluster_id,
                size=etcd_file.size,
                sha256=etcd_file.sha256,
            )
            return LoadedSnapshot(
                meta,
                machine,
                has_etcd_format=True,
                unsupported=etcd_file.unsupported,
                warnings=tuple(warning.text for warning in etcd_file.warnings),
                unsupported_keys=etcd_file.unsupported_keys,
                has_native_origin=etcd_file.has_native_origin,
                etcd_member_ids=etcd_file.member_ids,
            )
    return LoadedSnapshot(*load_native(path, on_progress=on_progress))


def load_native(
    path: Path, cluster_id: int | None = None, on_progress: Callable[[int], None] = lambda _: None
) -> tuple[SnapshotMeta, Machine]:
    """Read and verify a snapshot file, and restore its state. `on_progress` receives the progress in percent.

    Raises Corrupt, NewerFormat or DiskFailed, with the file's path.
    """
    meta = snapshot_file.read_meta(path, cluster_id)
    with _add_path_to_errors(path), gc_paused():
        # The file is fully verified only at the end of the iteration, which `restore` reaches.
        machine = restore(snapshot_file.read(path, cluster_id), on_progress)
        if (machine.applied_index, machine.applied_term) != (meta.index, meta.term):
            raise Corrupt(
                f"its header says that the last entry is {meta.index} of term {meta.term}, but its state ends at entry "
                f"{machine.applied_index} of term {machine.applied_term}"
            )
        read_configuration(machine)  # raises Corrupt if the configuration cannot be decoded
    return meta, machine


def read_configuration(machine: Machine) -> Configuration:
    """The cluster configuration in a state; empty if it has none yet. Raises Corrupt."""
    if not machine.configuration:
        return Configuration()
    try:
        return unpack_configuration(machine.configuration)
    except Malformed as error:
        raise Corrupt(f"its cluster configuration is corrupt: {error}") from None


def summarize(meta: SnapshotMeta, machine: Machine) -> dict[str, Any]:
    """Summarise a snapshot as a map of names to values.

    Sizes are in bytes. `state_bytes` is the size that counts against `quota_bytes`, and `state_memory_bytes` is the
    size in the sizing rule. `members` has the addresses of all members, whether their `kind` is voter, learner or
    leaving.
    """
    key_history = machine.history
    return {
        "index": meta.index,
        "term": meta.term,
        "cluster_id": meta.cluster_id,
        "revision": key_history.revision,
        "compaction_revision": key_history.compaction_revision,
        "keys": len(key_history.records),
        "events": len(key_history.events),
        "leases": len(machine.leases),
        "sessions": len(machine.sessions),
        "members": [member.raft_addr for member in read_configuration(machine).members],
        "cluster_ms": machine.cluster_ms,
        "state_bytes": machine.quota_used_bytes,
        "state_memory_bytes": machine.memory_bytes,
        "quota_bytes": machine.quota_bytes,
        "size_bytes": meta.size,
        "sha256": meta.sha256.hex(),
    }


@contextmanager
def _add_path_to_errors(path: Path) -> Iterator[None]:
    """Add the file's path to errors that lack it."""
    try:
        yield
    except (Corrupt, NewerFormat, DataDirInUse) as error:
        if str(path) in error.message:
            raise
        raise type(error)(f"snapshot {path}: {error.message}") from None
