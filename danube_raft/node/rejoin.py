"""What a node does when its disk has lost promises: it continues under a new node id.

A promise is a vote or an acknowledged log entry. The other nodes go on counting the promises of the old id, as if that node
had crashed for ever. The new id has promised nothing yet, so it cannot contradict itself. The leader makes it a member in
place of the old one.

- Identity and boot epoch are checked at every start (`identify`), the log when the log-writer opens it (PromisesLost).
- The intact part of the log stays if identity or durable mark prove which node and cluster it belongs to. Otherwise all
  files are set aside, and the node starts as an empty one.
- A node that knows no other node has nobody to rejoin. It changes nothing and stops.
"""

from __future__ import annotations

import logging
import secrets
import time
from contextlib import closing, suppress

from danube_raft.config import Config
from danube_raft.errors import Corrupt
from danube_raft.storage.data_dir import DataDir
from danube_raft.wire.entry import Configuration, unpack_configuration

log = logging.getLogger("danube_raft.bootstrap")


def identify(config: Config, data_dir: DataDir) -> None:
    """Make sure that the node has an identity that it may use. Raises Corrupt, NewerFormat or DiskFailed."""
    try:
        data_dir.load_or_create_identity(secrets.randbelow)
        data_dir.boot_epoch()
        data_dir.founding()
        data_dir.secret_key()
    except Corrupt as error:
        renew(config, data_dir, error.message)


def renew(config: Config, data_dir: DataDir, lost: str) -> None:
    """Give the node a new id; durable on return. `lost` describes what the disk has lost.

    Raises Corrupt if the node knows no other node, DiskFailed if its disk loses data again and again, or NewerFormat.
    """
    old = data_dir.last_identity()
    configuration = _newest_configuration(data_dir)
    own = () if old is None else (old.node_id, *old.replaces)
    has_members = bool(own) and any(member.node_id not in own for member in configuration.members)
    if not has_members and not set(config.seed_nodes) - {config.raft_address}:
        raise Corrupt(
            f"{lost}. This node knows no other node that could bring it up to date, so it has changed nothing. If its cluster "
            "has other members, start it with their addresses as seed_nodes. If not, `danube-raft node recover --data-dir "
            f"{data_dir.path}` begins a new cluster with what is left"
        )
    if old is None:
        data_dir.set_aside()
        new = data_dir.load_or_create_identity(secrets.randbelow)
        log.warning(
            "%s. Nothing proves which node this was, so all its files are in %s now, and it starts as the new, empty node %d",
            lost,
            data_dir.path / "set-aside",
            new.node_id,
        )
        return
    new = data_dir.renew(old, configuration, secrets.randbelow, time.time_ns() // 1_000_000)
    log.warning(
        "%s. So node %d may have lost votes or acknowledged entries: it rejoins its cluster as node %d",
        lost,
        old.node_id,
        new.node_id,
        extra={"fields": {"lost": lost, "old_node_id": old.node_id, "new_node_id": new.node_id}},
    )


def _newest_configuration(data_dir: DataDir) -> Configuration:
    """The newest configuration in the intact part of the log, or else the founding one; empty if there is none."""
    if data_dir.log_path.is_dir():
        # RocksDB takes 20 MiB of memory, which a supervisor rarely needs.
        from danube_raft.storage.inspection import InspectedLog  # noqa: PLC0415

        with closing(InspectedLog(data_dir.log_path)) as inspected, suppress(Corrupt):
            found, _ = inspected.examine()
            if found.configurations:
                return unpack_configuration(found.configurations[-1][1])
    with suppress(Corrupt):
        founding = data_dir.founding()
        if founding is not None:
            return unpack_configuration(founding.configuration)
    return Configuration()
