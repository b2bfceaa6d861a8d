"""Turns whatever a command is given to read into the path of a plain snapshot.

    directory or S3 prefix  ->  its latest backup
    S3 object, pipe or `-`  ->  a temporary file
    age file                ->  decrypted
    gzip or zip file        ->  decompressed

The steps apply in this order. Formats are detected from the content. Every command that reads a snapshot uses
`staged_input`. A JSON dump comes through here only if it is a URL or has `--identity` (`migrate/command.py`).
"""

from __future__ import annotations

import hashlib
import stat
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from tempfile import gettempdir
from typing import TYPE_CHECKING, Annotated

import typer

from danube_raft.errors import DanubeRaftError, InvalidArgument

from .options import option_without_env
from .output import escape_controls, warn
from .progress import ProgressBar
from .stream import temporary_file

if TYPE_CHECKING:
    from danube_raft.backup.catalog import BackupFile
    from danube_raft.backup.encryption import AgeKey
    from danube_raft.backup.location import Location
    from danube_raft.offline.archive import ContentType

STDIN = "-"
SOURCE_HELP = "a file, an s3:// URL, or `-` for stdin. A directory or an S3 prefix stands for its latest backup."

IdentityOption = Annotated[
    str | None,
    option_without_env("FILE", "Decrypt with the age private keys in this file; `-` reads stdin.", "--identity"),
]


def select_latest(location: Location, backups: Sequence[BackupFile], cluster_id: int | None = None) -> BackupFile:
    """Return the latest of the ranked `backups`, which were selected by `cluster_id` if it is given.

    Raises typer.BadParameter unless they belong to one cluster.
    """
    from .snapshot_hints import describe_missing_backup

    latest_by_cluster = {backup.cluster_id: backup for backup in backups}
    if not backups:
        raise typer.BadParameter(describe_missing_backup(location, cluster_id))
    if len(latest_by_cluster) > 1:
        # A recovery changes the cluster ID, and so does a trial. Only the operator knows which cluster is meant.
        candidates = sorted(latest_by_cluster.values(), key=lambda backup: backup.started_at, reverse=True)
        raise typer.BadParameter(
            f"{location.address()} holds backups of {len(candidates)} clusters, so specify a backup. The latest of "
            f"each cluster are: {', '.join(location.address(backup.name) for backup in candidates)}"
        )
    if future_dated_names := [backup.name for backup in backups if backup.is_future_dated]:
        warn(
            f"backups that are dated in the future rank as the oldest: {len(future_dated_names)}, up to "
            f"{future_dated_names[-1]}. If this host's clock is wrong, specify the backup by name"
        )
    return backups[-1]


@contextmanager
def staged_input(source: str, identity_file: str | None = None, content: ContentType | None = None) -> Iterator[Path]:
    """Yield the path of a regular file with the plain content of `source`, which is a snapshot by default.

    Errors of the block name the source instead of that path. Raises typer.BadParameter if the source does not exist,
    S3Failed, and the errors of `encryption.decrypt` and `archive.extract`.
    """
    from danube_raft.backup import encryption
    from danube_raft.offline import archive

    if source == identity_file == STDIN:
        raise typer.BadParameter("the backup and --identity cannot both be read from stdin")
    identities: list[AgeKey] = []
    if identity_file is not None:
        identities = encryption.read_identities(None if identity_file == STDIN else Path(identity_file))

    with ExitStack() as cleanup:
        name, path = _fetch(source, cleanup)
        file = cleanup.enter_context(path.open("rb"))
        if identities and file.peek().startswith(encryption.SIGNATURES):
            path = _stage(encryption.decrypt(file, name, identities), "decrypt", name, cleanup)
            file = cleanup.enter_context(path.open("rb"))
        elif identities:
            warn(f"{name} is not encrypted, so --identity was not used")
        elif file.peek().startswith(encryption.SIGNATURES):
            raise InvalidArgument(
                f"cannot read {name}: it is encrypted with age; pass its private key with --identity FILE. The "
                f"encrypted file has {path.stat().st_size} bytes and the SHA-256 "
                f"{hashlib.file_digest(file, 'sha256').hexdigest()}"
            )

        chunks = archive.extract(file, name, content or archive.SNAPSHOT_CONTENT)
        if chunks is not None:
            path = _stage(chunks, "decompress", name, cleanup)

        try:
            yield path
        except DanubeRaftError as error:
            raise type(error)(error.message.replace(str(path), name), error.details) from None


def _fetch(source: str, cleanup: ExitStack) -> tuple[str, Path]:
    """Return the name of the source for messages, and a regular file with its content."""
    from danube_raft.backup.location import CHUNK_BYTES, BackupDirectory
    from danube_raft.config.values import is_url
    from danube_raft.storage.files import file_type

    if is_url(source):
        return _download(source, cleanup)
    path = Path(source)
    kind = stat.S_IFIFO if source == STDIN else file_type(path)
    if kind is None:
        raise typer.BadParameter(f"file {source!r} does not exist")
    if kind == stat.S_IFDIR:
        path /= _find_latest_name(BackupDirectory(path))
    if kind in (stat.S_IFREG, stat.S_IFDIR):
        return str(path), path

    name = "stdin" if source == STDIN else source
    with sys.stdin.buffer if source == STDIN else path.open("rb") as stream:
        return name, _stage(iter(partial(stream.read, CHUNK_BYTES), b""), "copy", name, cleanup)


def _download(url: str, cleanup: ExitStack) -> tuple[str, Path]:
    from danube_raft.backup.s3 import S3AccessDenied, S3Prefix, split_object_url

    parent_url, name = split_object_url(url)
    location = S3Prefix(parent_url)
    try:
        is_object = bool(name) and location.has_file(name)
    except S3AccessDenied:
        # Permission for the objects below a prefix does not cover an object with the name of that prefix.
        if not S3Prefix(url).list_files():
            raise
        is_object = False
    if not is_object:
        location = S3Prefix(url)
        name = _find_latest_name(location)
    return location.address(name), _stage(location.read(name), "download", location.address(name), cleanup)


def _find_latest_name(location: Location) -> str:
    from danube_raft.backup.catalog import find_backups

    name = select_latest(location, find_backups(location.list_files(), time.time())).name
    print(escape_controls(f"reading the latest backup, {location.address(name)}"), file=sys.stderr)
    return name


def _stage(chunks: Iterable[bytes], operation: str, name: str, cleanup: ExitStack) -> Path:
    """Write the result of an operation on the file `name` to a temporary file, which `cleanup` deletes."""
    from danube_raft.storage.files import disk_error

    directory = gettempdir()
    try:
        path = cleanup.enter_context(temporary_file())
        with ProgressBar(f"{operation}ing the snapshot"), path.open("wb") as file:
            file.writelines(chunks)
    except OSError as error:
        raise disk_error(
            error,
            f"cannot {operation} {name} into {directory}: {error.strerror or error}; if that disk is full, set TMPDIR "
            "to a directory with enough space",
        ) from None
    return path
