"""The file in a data directory that records whether authentication is enabled.

The state is known only after the log is replayed, and is certain only with a quorum. The marker lets an exposed node
(`Config.is_exposed`) reject its configuration before it opens a port. It is only an early check: without it, the node
exits when it has caught up (`node/kv_server/auth_guard.py`). So a missing file means "disabled", and the operator may
delete a marker that is out of date.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from danube_raft.errors import ConfigInvalid
from danube_raft.storage.files import DISK, convert_os_errors

FILE_NAME = "auth"
_ENABLED = b"enabled\n"
_DISABLED = b"disabled\n"


class AuthMarker:
    """The marker of one data directory."""

    def __init__(self, data_dir: Path) -> None:
        self.path = data_dir / FILE_NAME

    def read(self) -> bool:
        """Whether authentication was enabled when the node last caught up. Raises DiskFailed."""
        with convert_os_errors(self.path, "read"), suppress(FileNotFoundError), self.path.open("rb") as file:
            return file.read(len(_ENABLED)) == _ENABLED
        return False

    def write(self, is_enabled: bool) -> None:
        """Record whether authentication is enabled; durable on return. Raises DiskFailed."""
        with convert_os_errors(self.path, "write"):
            DISK.write_atomically(self.path, (0, _ENABLED if is_enabled else _DISABLED))

    def exposed_without_auth_error(self) -> ConfigInvalid:
        """The error with which an exposed node exits."""
        return ConfigInvalid(
            "authentication is enabled, but other hosts could reach client_listen or raft_listen of this node without "
            "a credential. Run `danube-raft key new`, set cluster_key_file on all nodes, remove `insecure`, and "
            "restart them; or let both ports listen on loopback only. If authentication was disabled while this node "
            f"was down, delete {self.path}"
        )
