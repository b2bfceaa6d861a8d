"""Delivers the snapshot of `danube-raft snapshot save` to its target: a file, a stream, a directory or S3.

An unencrypted snapshot for a file or a stream is downloaded straight to that target. Any other snapshot is downloaded
into a temporary file, and then stored and verified like a scheduled backup. The target is checked first, so that no
node takes a snapshot in vain. An unencrypted snapshot is never stored under an encrypted file's name, or beside
encrypted backups, because their owner protects neither.
"""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

import typer

from danube_raft.backup.catalog import (
    ENCRYPTED_SUFFIX,
    backup_name,
    find_backups,
    unfinished_name,
)
from danube_raft.backup.encryption import AgeKey
from danube_raft.backup.location import BackupDirectory, Location
from danube_raft.backup.s3 import S3Prefix, split_object_url
from danube_raft.backup.transfer import read_snapshot_chunks, store_verified
from danube_raft.config.values import is_url
from danube_raft.errors import DanubeRaftError
from danube_raft.storage.files import convert_os_errors, is_directory
from danube_raft.storage.snapshot_file import SUFFIX, SnapshotMeta

from ..progress import ProgressBar
from ..stream import DESCRIPTOR_DIRECTORY, STDIO_PATH, move_to_memory_if_disk_is_full, staged_output, temporary_file
from .snapshot_download import check_writable

_OBJECT_SUFFIXES = (SUFFIX, ENCRYPTED_SUFFIX)
"""A URL with one of these endings names an object. Any other URL is a prefix."""


class SavedBackup(NamedTuple):
    """A saved snapshot. `file_sha256` is the checksum of the encrypted file; None without encryption."""

    address: str
    endpoint: str
    meta: SnapshotMeta
    file_sha256: str | None = None


def save_to_target(
    target: str, recipients: Sequence[AgeKey], download: Callable[[Path], tuple[str, SnapshotMeta]], *, is_stale: bool
) -> SavedBackup:
    """Save the snapshot that `download` writes to a path. `download` returns the endpoint and the metadata."""
    if target.endswith(ENCRYPTED_SUFFIX) and not recipients:
        raise typer.BadParameter(
            f"{target} ends in {ENCRYPTED_SUFFIX}, but without a recipient the snapshot is not encrypted: pass "
            "--recipients-file or --recipient, or choose another name"
        )

    with ExitStack() as cleanup:
        location, name = _open_backup_location(target)
        is_file_or_stream = location is None
        if location is None:
            path = cleanup.enter_context(staged_output(Path(target)))
            check_writable(path)
            if not recipients:
                if path.parent != DESCRIPTOR_DIRECTORY:
                    _reject_encrypted_location(BackupDirectory(path.parent))
                return SavedBackup(target, *download(path))
            if path.parent == DESCRIPTOR_DIRECTORY:
                snapshot_path = cleanup.enter_context(temporary_file())
                endpoint, meta = download(snapshot_path)
                return SavedBackup(target, endpoint, meta, _encrypt_for_stream(snapshot_path, meta, recipients, path))
            location = BackupDirectory(path.parent)
            name = path.name

        if not recipients:
            _reject_encrypted_location(location)
        if not name:
            _wait_for_unused_name(location)
        started_at = time.time()
        snapshot_path = cleanup.enter_context(temporary_file())
        endpoint, meta = download(snapshot_path)

        if not name and is_stale:
            from .snapshot_date import date_stale_snapshot

            started_at = date_stale_snapshot(location, snapshot_path, meta, started_at)
        name = name or backup_name(meta.cluster_id, started_at, is_encrypted=bool(recipients))

        with (
            ProgressBar("storing and verifying the backup"),
            closing(read_snapshot_chunks(snapshot_path, meta.sha256, recipients)) as chunks,
        ):
            temporary_name = unfinished_name(meta.cluster_id, secrets.randbits(53))
            checksum = store_verified(location, chunks, name, temporary_name, meta.size)

        address = target if is_file_or_stream else location.address(name)
        return SavedBackup(address, endpoint, meta, checksum.sha256 if recipients else None)


def _encrypt_for_stream(snapshot_path: Path, meta: SnapshotMeta, recipients: Sequence[AgeKey], path: Path) -> str:
    """Encrypt a snapshot into the temporary file `path`, and return the SHA-256 of that file."""
    hasher = hashlib.sha256()
    with convert_os_errors(Path("$TMPDIR"), "write"):
        move_to_memory_if_disk_is_full(path, meta.size)
        with path.open("wb") as file, closing(read_snapshot_chunks(snapshot_path, meta.sha256, recipients)) as chunks:
            for chunk in chunks:
                hasher.update(chunk)
                file.write(chunk)
    return hasher.hexdigest()


def _wait_for_unused_name(location: Location) -> None:
    """Wait for the next second if a backup is named after this second, so that the new backup does not replace it."""
    # A directory may be writable but not readable.
    with suppress(DanubeRaftError):
        backups = find_backups(location.list_files(), time.time())
        now = time.time()
        if any(backup.started_at == int(now) for backup in backups):
            time.sleep(1 - now % 1)


def _reject_encrypted_location(location: Location) -> None:
    """Raise typer.BadParameter if the location holds an encrypted backup."""
    # A directory may be writable but not readable.
    with suppress(DanubeRaftError):
        # The listing of all names needs more permissions in a bucket, so it comes last.
        name = _find_encrypted_name(file.name for file in location.list_files())
        if name := name or _find_encrypted_name(location.list_names()):
            raise typer.BadParameter(
                f"{location.address()} holds encrypted backups, such as {name}, but without a recipient this snapshot "
                "is not encrypted: pass --recipients-file or --recipient, or save it elsewhere"
            )


def _find_encrypted_name(names: Iterable[str]) -> str | None:
    return next((name for name in names if name.endswith(SUFFIX + ENCRYPTED_SUFFIX)), None)


def _open_backup_location(target: str) -> tuple[BackupDirectory | S3Prefix | None, str]:
    """Return the directory or S3 prefix of the target, if it has one, and the name if the target specifies it."""
    if is_url(target):
        url, name = split_object_url(target) if target.endswith(_OBJECT_SUFFIXES) else (target, "")
        location = S3Prefix(url)
        location.list_files()
        return location, name

    if target.lower().startswith("s3:"):
        raise typer.BadParameter("expected a URL of the form s3://BUCKET/PREFIX; for a local file, prepend ./")
    path = Path(target)
    with convert_os_errors(path, "write to"):
        if path == STDIO_PATH or not is_directory(path):
            if target.endswith("/"):
                raise typer.BadParameter(f"directory {target!r} does not exist")
            return None, ""
    return BackupDirectory(path), ""
