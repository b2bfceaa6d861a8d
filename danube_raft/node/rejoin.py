"""Rejoining under a new node ID after the disk may have lost votes or acknowledged entries.

Raft is safe only if a node never forgets a vote or an entry that it has acknowledged. The other nodes keep counting
those of the old ID, as if that node had crashed permanently. The new ID has not voted or acknowledged anything, so it
cannot contradict itself. The leader adds it as a member in place of the old ID.

- The identity and the boot epoch are checked at every start (`ensure_identity`). The log is checked when the log-writer
  opens it (RaftStateLost).
- The intact part of the log is kept if the identity or the durable mark establishes which node and cluster it belongs
  to. Otherwise all files are set aside and the node starts empty.
- A node that has neither other members nor other seed nodes cannot rejoin. It changes nothing and exits.
- A directory stays unusable once it was found to be a copy, to hold a conflicting log, or to belong to a replaced
  cluster. Otherwise a launcher would keep restarting its node, which would take over as soon as the other nodes stop.
"""

from __future__ import annotations

import logging
import secrets
import shlex
import time
from contextlib import closing, suppress
from pathlib import Path

from danube_raft.config import Config, is_address
from danube_raft.config.native_ports import has_other_seeds
from danube_raft.errors import Corrupt
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.files import is_directory
from danube_raft.wire.entry import Configuration, unpack_configuration

log = logging.getLogger("danube_raft.bootstrap")


def ensure_identity(config: Config, data_dir: DataDir) -> None:
    """Ensure that the node has a usable identity. Raises Fatal."""
    data_dir.check_exit_markers()
    try:
        data_dir.load_or_create_identity(secrets.randbelow)
        data_dir.read_boot_epoch()
        data_dir.read_bootstrap_record()
        data_dir.read_secret_key()
        data_dir.complete_sibling_join()
    except Corrupt as error:
        assign_new_id(config, data_dir, error.message)


def format_recover_command(config: Config, data_dir: Path) -> str:
    """Return the command that recovers this node. Without the Raft address, it would count as a trial."""
    words = ["--data-dir", str(data_dir.absolute())]
    if is_address(config.raft_address):
        words += ["--raft-advertise", config.raft_address]
    if is_address(config.client_address):
        words += ["--client-advertise", config.client_address]
    else:
        words += ["--client-listen", "local"]
    return f"danube-raft node recover {shlex.join(words)}"


def assign_new_id(config: Config, data_dir: DataDir, data_loss_reason: str) -> None:
    """Durably assign the node a new ID. `data_loss_reason` describes the data loss.

    Raises Corrupt if there is no other node to rejoin, DiskFailed if the disk loses data repeatedly, or NewerFormat.
    """
    old_identity = data_dir.last_known_identity()
    configuration = read_newest_configuration(data_dir)
    own_ids = () if old_identity is None else (old_identity.node_id, *old_identity.replaces)
    has_other_members = bool(own_ids) and any(member.node_id not in own_ids for member in configuration.members)
    if not has_other_members and not has_other_seeds(config):
        raise Corrupt(
            f"{data_loss_reason}. No other node is known from which to catch up, "
            "so nothing was changed. If the cluster "
            "has other members, start this node with their addresses as seed_nodes. Otherwise, "
            f"`{format_recover_command(config, data_dir.path)}` creates a new cluster from the remaining data"
        )

    if old_identity is None:
        data_dir.set_aside()
        new_identity = data_dir.load_or_create_identity(secrets.randbelow)
        log.warning(
            "%s. The node's identity cannot be determined, so its files were moved to %s and it starts empty as new "
            "node %d",
            data_loss_reason,
            data_dir.path / "set-aside",
            new_identity.node_id,
        )
        return

    new_identity = data_dir.assign_new_id(old_identity, configuration, secrets.randbelow, time.time_ns() // 1_000_000)
    fields = {"lost": data_loss_reason, "old_node_id": old_identity.node_id, "new_node_id": new_identity.node_id}
    message = "%s. Because node %d may have lost votes or acknowledged entries, it rejoins its cluster as node %d"
    log.warning(message, *fields.values(), extra={"fields": fields})


def read_newest_configuration(data_dir: DataDir) -> Configuration:
    """Return the newest configuration in the intact part of the log, else the bootstrap one, else an empty one."""
    if is_directory(data_dir.log_path):
        # Imported lazily because RocksDB takes 20 MiB of memory and the supervisor rarely needs it.
        from danube_raft.storage.inspection import InspectedLog  # noqa: PLC0415

        with closing(InspectedLog(data_dir.log_path)) as inspected_log, suppress(Corrupt):
            log_state, _ = inspected_log.open_intact_prefix()
            if log_state.configurations:
                _, payload = log_state.configurations[-1]
                if (configuration := unpack_configuration(payload)).members:
                    return configuration
    return read_bootstrap_configuration(data_dir)


def read_bootstrap_configuration(data_dir: DataDir) -> Configuration:
    """Return the configuration with which the node joined its cluster, else an empty one."""
    with suppress(Corrupt):
        bootstrap_record = data_dir.read_bootstrap_record()
        if bootstrap_record is not None:
            return unpack_configuration(bootstrap_record.configuration)
    return Configuration()
