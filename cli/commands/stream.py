"""Lets pipes, devices and `-` be used in place of a snapshot file.

A snapshot must be complete and verified before it is passed on, and verification reads its end first, which a pipe does
not allow. A snapshot that comes from or goes to a stream is therefore staged in a temporary file in $TMPDIR.
The content of a compressed snapshot is staged there too.

Symbolic links are preserved: the target of the link is replaced.
"""

from __future__ import annotations

import os
import shutil
import stat
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO

import typer

from ..progress import ProgressBar

STDIO_PATH = Path("-")


def is_stdout(file: Path) -> bool:
    """Whether `file` refers to standard output: `-`, or a name such as /dev/stdout."""
    if file == STDIO_PATH:
        return True
    try:
        return os.path.samestat(file.stat(), os.fstat(sys.stdout.fileno()))
    except OSError:
        return False


@contextmanager
def staged_output(file: Path) -> Iterator[Path]:
    """Yield the path to write to. If `file` is a stream, the content is copied to it when the block succeeds.

    Raises DiskFailed.
    """
    with _os_errors_as_disk_failed(file):
        stream = _open_output_stream(file)
    if stream is None:
        yield Path(os.path.realpath(file))
        return
    try:
        with TemporaryDirectory(prefix="danube-raft-") as temp_dir:
            path = Path(temp_dir, "snapshot")
            yield path
            with _os_errors_as_disk_failed(file), stream, path.open("rb") as content:
                shutil.copyfileobj(content, stream)
    finally:
        stream.close()


def _open_output_stream(file: Path) -> IO[bytes] | None:
    """Open the stream to write to. Returns None if `file` is a regular file or does not exist yet.

    The stream is opened early, so that the reader of a named pipe receives EOF even after an error.
    """
    from danube_raft.storage.files import file_type

    if is_stdout(file):
        stream = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    elif file_type(file) in (None, stat.S_IFREG):
        return None
    else:
        stream = os.fdopen(os.open(file, os.O_WRONLY), "wb")
    if stream.isatty():
        stream.close()
        raise typer.BadParameter("cannot write a snapshot to a terminal: specify a file, or redirect the output")
    return stream


@contextmanager
def _os_errors_as_disk_failed(file: Path) -> Iterator[None]:
    """Convert OSError to DiskFailed. This includes a broken pipe, because the snapshot was not delivered."""
    from danube_raft.storage.files import disk_error

    try:
        yield
    except OSError as error:
        raise disk_error(error, f"cannot write to {file}: {error.strerror or error}") from None


@contextmanager
def staged_input(file: Path) -> Iterator[Path]:
    """Yield the path of the uncompressed snapshot in `file`, which may be a stream, a gzip file or a zip file.

    Errors of the block name `file` instead of that path. Raises typer.BadParameter if `file` does not exist, and the
    errors of `archive.extract`.
    """
    from danube_raft.errors import DanubeRaftError
    from danube_raft.offline import archive

    display_name = "stdin" if file == STDIO_PATH else str(file)
    with _as_regular_file(file) as path, path.open("rb") as source, ExitStack() as cleanup:
        chunks, snapshot_path = archive.extract(source, display_name, archive.SNAPSHOT_CONTENT), path
        if chunks is not None:
            snapshot_path = Path(cleanup.enter_context(TemporaryDirectory(prefix="danube-raft-")), "snapshot")
            _write_decompressed(chunks, snapshot_path, display_name)
        try:
            yield snapshot_path
        except DanubeRaftError as error:
            raise type(error)(error.message.replace(str(snapshot_path), display_name), error.details) from None


def _write_decompressed(chunks: Iterator[bytes], path: Path, display_name: str) -> None:
    """Write the decompressed content of the file `display_name` to `path`."""
    from danube_raft.storage.files import disk_error

    try:
        with ProgressBar("decompressing the snapshot"), path.open("wb") as temp_file:
            temp_file.writelines(chunks)
    except OSError as error:
        raise disk_error(
            error,
            f"cannot decompress {display_name} into {path.parent}: {error.strerror or error}; if that disk is full, "
            "set TMPDIR to a directory with enough space",
        ) from None


@contextmanager
def _as_regular_file(file: Path) -> Iterator[Path]:
    """Yield the path of a regular file with the content of `file`, which is staged if it is a stream."""
    from danube_raft.storage.files import file_type

    kind = stat.S_IFIFO if file == STDIO_PATH else file_type(file)
    if kind == stat.S_IFREG:
        yield file
        return
    if kind is None:
        raise typer.BadParameter(f"file {str(file)!r} does not exist")
    with TemporaryDirectory(prefix="danube-raft-") as temp_dir:
        path = Path(temp_dir, "stdin" if file == STDIO_PATH else file.name)
        with path.open("wb") as temp_file, sys.stdin.buffer if file == STDIO_PATH else file.open("rb") as stream:
            shutil.copyfileobj(stream, temp_file)
        yield path
