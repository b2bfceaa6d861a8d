"""Lets pipes, devices and `-` be used in place of a snapshot file.

A snapshot must be complete and verified before it is passed on, and verification reads its end first, which a pipe does
not allow. A snapshot that comes from or goes to a stream is therefore staged in a temporary file in $TMPDIR. A
snapshot that is saved is staged in memory if that disk is full, as it may be when a node's disk is.

Symbolic links are preserved: the target of the link is replaced.
"""

from __future__ import annotations

import os
import shutil
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import IO

import typer

STDIO_PATH = Path("-")
DESCRIPTOR_DIRECTORY = Path("/proc/self/fd")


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
        with temporary_file() as path:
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


def _create_unnamed_file() -> IO[bytes]:
    from danube_raft.storage.memory_file import create_memory_file

    try:
        return TemporaryFile(prefix="danube-raft-")
    except OSError:
        return os.fdopen(create_memory_file(), "rb")


def move_to_memory_if_disk_is_full(path: Path, size_bytes: int) -> None:
    """Prepare an empty `temporary_file` in `DESCRIPTOR_DIRECTORY` for `size_bytes`. Raises OSError.

    The file may use only half of the free space, because a node may be on the same disk.
    """
    from danube_raft.node.memory_budget import spare_memory_bytes
    from danube_raft.node.system.host import read_memory_limit
    from danube_raft.storage.memory_file import create_memory_file

    if shutil.disk_usage(path).free < 2 * size_bytes:
        memory_limit = read_memory_limit()
        if memory_limit is not None and size_bytes <= spare_memory_bytes(memory_limit, 0):
            with os.fdopen(create_memory_file(), "rb") as file:
                os.dup2(file.fileno(), int(path.name), inheritable=False)


@contextmanager
def temporary_file() -> Iterator[Path]:
    """Yield the path of an empty, private file in $TMPDIR.

    On Linux the file has no name in that directory, so a decrypted snapshot disappears even if the command is killed.
    """
    if DESCRIPTOR_DIRECTORY.is_dir():
        with _create_unnamed_file() as file:
            yield DESCRIPTOR_DIRECTORY / str(file.fileno())
    else:
        with TemporaryDirectory(prefix="danube-raft-") as temp_dir:
            yield Path(temp_dir, "snapshot")
