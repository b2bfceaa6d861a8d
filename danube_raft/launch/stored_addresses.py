"""The addresses that a data directory stores for its member and for the other members.

A directory of etcd has them in its Raft snapshot and WAL, and a store in its newest configuration. Reading takes no
lock and changes nothing, so it also works while etcd or a node runs on the directory.
"""

from __future__ import annotations

import os
from contextlib import closing, suppress
from pathlib import Path
from typing import IO, NamedTuple

from danube_raft.config.peer_urls import first_peer_address, has_peer_url
from danube_raft.errors import Corrupt, DiskFailed, Fatal
from danube_raft.node.rejoin import read_bootstrap_configuration
from danube_raft.node.system.child_process import fork_child
from danube_raft.storage.converted_dir import ConvertedDir
from danube_raft.storage.data_dir import DataDir, locate_store
from danube_raft.storage.files import convert_os_errors, is_directory
from danube_raft.wire.entry import Configuration, Member, unpack_configuration


class StoredAddresses(NamedTuple):
    """A field is empty if the directory does not store it."""

    peer_urls: tuple[str, ...] = ()
    """The member's own URLs, as spelled."""
    raft_address: str = ""
    """The node's own address in its configuration. After `etcdctl member update`, `peer_urls` may not list it."""
    other_addresses: tuple[str, ...] = ()
    restored_configuration: Configuration | None = None
    """The configuration, if the cluster was restored from a backup."""


def read_stored_addresses(path: str | Path, etcd_wal_dir: str = "") -> StoredAddresses:
    """Read the addresses in a data directory. Raises Fatal."""
    data_dir = ConvertedDir(path, etcd_wal_dir)
    if data_dir.needs_conversion():
        return _read_etcd_addresses(data_dir.member_dir, data_dir.wal_dir)

    store = DataDir(locate_store(path))
    identity = store.last_known_identity()
    if identity is None:
        return StoredAddresses()

    with convert_os_errors(store.path, "read"):
        configuration = _read_configuration_in_child(store)
    if not configuration.members:
        # The log may have been lost, and any URL updated since the bootstrap. The addresses are only hints.
        configuration = Configuration(read_bootstrap_configuration(store).members)

    own_ids = (identity.node_id, *identity.replaces)
    own_member = next(filter(None, map(configuration.member, own_ids)), None)
    other_addresses = tuple(
        _listed_address(configuration, member) for member in configuration.members if member.node_id not in own_ids
    )
    if own_member is None:
        return StoredAddresses(other_addresses=other_addresses)
    own_urls = configuration.peer_urls(own_member.node_id)
    restored_configuration = configuration if configuration.backup_id else None
    return StoredAddresses(own_urls, own_member.raft_addr, other_addresses, restored_configuration)


def _read_etcd_addresses(member_dir: Path, wal_dir: Path | None) -> StoredAddresses:
    from danube_raft.etcd.files.member_dir import read_members  # noqa: PLC0415 -- only a conversion needs it

    with convert_os_errors(member_dir, "read"):
        own_id, members = read_members(member_dir, wal_dir)
    urls_by_id = {member.member_id: member.peer_urls for member in members}
    own_urls = urls_by_id.pop(own_id, ())
    other_addresses = tuple(map(first_peer_address, urls_by_id.values()))
    return StoredAddresses(peer_urls=own_urls, other_addresses=other_addresses)


def _listed_address(configuration: Configuration, member: Member) -> str:
    """Return the address at which a member is expected after its next start."""
    urls = configuration.peer_urls(member.node_id)
    if has_peer_url(urls, member.raft_addr):
        return member.raft_addr
    return first_peer_address(urls) or member.raft_addr


def _read_configuration_in_child(store: DataDir) -> Configuration:
    """The caller becomes the supervisor, which would otherwise keep RocksDB's memory and threads."""
    read_end, write_end = os.pipe()
    with os.fdopen(read_end, "rb") as reader:
        with os.fdopen(write_end, "wb", buffering=0) as writer:
            pid = fork_child(lambda: _write_configuration(store, writer))
        output = reader.read()

    _, wait_status = os.waitpid(pid, 0)
    if wait_status:
        raise DiskFailed(output.decode(errors="replace") or f"the process that read {store.log_path} has failed")
    return unpack_configuration(output) if output else Configuration()


def _write_configuration(store: DataDir, output: IO[bytes]) -> int:
    """Write the packed configuration, or else the error message. Returns the exit code."""
    try:
        output.write(_peek_configuration(store))
    except Fatal as error:
        output.write(error.message.encode(errors="replace"))
        return 1
    return 0


def _peek_configuration(store: DataDir) -> bytes:
    """The node checks its log when it starts, and repairs or rejects a corrupt one."""
    from danube_raft.storage.inspection import InspectedLog  # noqa: PLC0415 -- only the child needs RocksDB

    if is_directory(store.log_path):
        with closing(InspectedLog(store.log_path)) as log, suppress(Corrupt):
            return log.peek_configuration()
    return b""
