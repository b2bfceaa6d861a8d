"""Keeps danube-raft out of the directory of a Danube broker, which `meta_store.data_dir` often still names.

    raft-log.redb   the log of Danube's embedded store
    node_id         the broker's ID, which a broker that uses danube-raft keeps too

A new store is never created beside these files or below the log, because that would change the broker's directory. Nor
is it created in the parent of the log's directory, which is what `--data-dir` means to a standalone broker: the store
would appear to have lost the broker's metadata. A store that already exists in such a place still opens.

The check only reads. It is part of loading the settings, so it precedes every lock file and change of permissions.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from danube_raft.errors import ConfigInvalid

EMBEDDED_LOG = "raft-log.redb"
BROKER_ID = "node_id"

_OWN_FILES = ("format.json", "identity.json", "member", "cluster.json")
"""One of these exists once a node, an etcd member or `cluster start` has used a directory."""


def check_is_not_broker_dir(label: str, data_dir: str | Path) -> None:
    """Raise ConfigInvalid if the directory belongs to a Danube broker. The message starts with `label`."""
    with suppress(ValueError):  # The path contains a NUL byte.
        if cause := _describe_broker_files(Path(os.path.realpath(data_dir))):
            raise ConfigInvalid(f"{label} {str(data_dir)!r} {cause}")


def _describe_broker_files(path: Path) -> str:
    """Return the cause and the remedy, or an empty string if the directory may be used."""
    if any(os.path.lexists(path / name) for name in _OWN_FILES):
        return ""

    children: list[Path] = []
    with suppress(OSError):
        children = sorted(path.iterdir())
    for directory in (path, *path.parents, *children):
        if os.path.lexists(directory / EMBEDDED_LOG):
            relation = "is inside" if directory in path.parents else "holds"
            return (
                f"{relation} Danube's embedded store "
                f"({directory / EMBEDDED_LOG}), which danube-raft cannot read and has not changed: choose a separate "
                "directory with --data-dir. To keep the metadata, stop the brokers, and import it with "
                "danube-raft-migrate (docs/build/danube-migration.md)"
            )

    if os.path.lexists(path / BROKER_ID):
        return (
            f"holds the ID of a Danube broker ({path / BROKER_ID}), and was not changed: leave it to the broker, and "
            "choose a separate directory with --data-dir"
        )
    return ""
