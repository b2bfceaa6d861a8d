"""Pipes, devices and `-` in place of a file.

A snapshot has to be complete and checked before anybody gets it, and to check it, one has to read its end first. No pipe can do that.
So a snapshot on its way from or to a stream is a temporary file in between, in $TMPDIR.

A link stays a link: the file that it leads to is replaced.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO

import typer

DASH = Path("-")


def is_stdout(file: Path) -> bool:
    """Whether the file is what standard output goes to: `-`, or a name such as /dev/stdout."""
    if file == DASH:
        return True
    try:
        return os.path.samestat(file.stat(), os.fstat(sys.stdout.fileno()))
    except OSError:
        return False


@contextmanager
def written(file: Path) -> Iterator[Path]:
    """The path of a file to write. If `file` is a stream, the content of that path goes there at the end, unless there is an error.

    Raises DiskFailed.
    """
    with _explained(file):
        stream = _output(file)
    if stream is None:
        yield Path(os.path.realpath(file))
        return
    try:
        with TemporaryDirectory(prefix="danube-raft-") as scratch:
            path = Path(scratch, "snapshot")
            yield path
            with _explained(file), stream, path.open("rb") as content:
                shutil.copyfileobj(content, stream)
    finally:
        stream.close()


def _output(file: Path) -> IO[bytes] | None:
    """The stream to write to; None: `file` is a file, or does not exist yet.

    It is opened before there is anything to write, so that the reader of a named pipe gets an end even after an error.
    """
    if is_stdout(file):
        stream = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    elif not file.exists() or file.is_file():
        return None
    else:
        stream = os.fdopen(os.open(file, os.O_WRONLY), "wb")
    if stream.isatty():
        stream.close()
        raise typer.BadParameter("a terminal cannot show a snapshot: name a file, or redirect the output")
    return stream


@contextmanager
def _explained(file: Path) -> Iterator[None]:
    """Turn OSError into DiskFailed. A pipe without a reader is one, too: somebody lacks the snapshot."""
    from danube_raft.storage.files import disk_failed

    try:
        yield
    except OSError as error:
        raise disk_failed(error, f"cannot write to {file}: {error.strerror or error}") from None


@contextmanager
def read(file: Path) -> Iterator[Path]:
    """The path of a file to read, with all that comes from `file` if that is a stream. Raises typer.BadParameter if there is none."""
    if file != DASH and file.is_file():
        yield file
        return
    if file != DASH and not file.exists():
        raise typer.BadParameter(f"file {str(file)!r} does not exist")
    with TemporaryDirectory(prefix="danube-raft-") as scratch:
        path = Path(scratch, "stdin" if file == DASH else file.name)
        with path.open("wb") as copy, sys.stdin.buffer if file == DASH else file.open("rb") as stream:
            shutil.copyfileobj(stream, copy)
        yield path
