"""The key files of a throwaway cluster."""

from __future__ import annotations

import itertools
import secrets
from collections.abc import Iterable
from pathlib import Path

from danube_raft.wire.credentials import (
    KEY_BYTES,
    ClusterKey,
    UserKey,
    encode_key_file,
    make_access_key,
    make_cluster_key,
    public_key,
)


def write_key_file(path: Path, keys: Iterable[ClusterKey | UserKey]) -> Path:
    """Write a key file that only its owner can read, and return its path."""
    path.touch(0o600)
    path.write_text(encode_key_file(keys))
    return path


class KeyFiles:
    """A new cluster key and its access keys, as files in a directory."""

    def __init__(self, directory: Path) -> None:
        admin_secret = secrets.token_bytes(KEY_BYTES)
        self._cluster_key = make_cluster_key(secrets.token_bytes(KEY_BYTES), admin_secret)
        self._directory = directory
        self._key_numbers = itertools.count(1)
        self.cluster_key_file = write_key_file(directory / "cluster.key", [self._cluster_key])
        self.admin_key_file = self._write_access_key("admin.key", admin_secret)

    def create_access_key(self) -> tuple[Path, str]:
        """Write a new access key. Returns its path, and the public key to register for a user."""
        secret = secrets.token_bytes(KEY_BYTES)
        return self._write_access_key(f"access{next(self._key_numbers)}.key", secret), public_key(secret)

    def _write_access_key(self, name: str, secret: bytes) -> Path:
        return write_key_file(self._directory / name, [make_access_key(self._cluster_key, secret)])
