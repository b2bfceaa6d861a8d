"""The child process that exports a snapshot in etcd's format. Its argument is the parent's PID.

It reads the name of the file from stdin, so that it can start while the node is still writing that file.

It writes the size of the database (8 bytes, big-endian), the database and its SHA-256 to stdout. It creates no files,
so it can be killed without cleanup. On failure it writes the reason to stderr.

The size excludes the hash, which is part of etcd's format. `etcd/files/bolt_writer.py` appends the hash, `snapshot.py`
reads it from the pipe, and `etcd/files/bolt_reader.py` verifies it in a saved file.

The process holds an index of the file, not the state. It keeps the file open, because the node deletes old snapshots.
It is the OOM killer's first choice, because a client can retry a save. It has the node's CPU priority, because a lower
one would starve it on a saturated machine.
"""

from __future__ import annotations

import fcntl
import os
import sys
from contextlib import closing, suppress
from pathlib import Path
from typing import IO

from danube_raft.errors import DanubeRaftError
from danube_raft.etcd.files.writer import write_etcd_file
from danube_raft.kv.snapshot_reader import SnapshotReader
from danube_raft.node.system.child_process import prepare_child
from danube_raft.storage import snapshot_file

OUTPUT_BUFFER_BYTES = 1 << 18
"""Also the size of the pipe, so that the two processes rarely wake each other."""


def export(path: Path, output: IO[bytes]) -> None:
    """Write the snapshot in etcd's format. Raises Corrupt, NewerFormat or DiskFailed."""
    cluster_id = snapshot_file.read_meta(path).cluster_id
    with closing(snapshot_file.PayloadReader(path)) as payload:
        database_bytes, chunks = write_etcd_file(SnapshotReader(snapshot_file.read(path), payload.read), cluster_id)
        output.write(database_bytes.to_bytes(8))
        output.writelines(chunks)


if __name__ == "__main__":
    prepare_child("etcd-snapshot", int(sys.argv[1]), is_expendable=True)
    with suppress(OSError):
        fcntl.fcntl(sys.stdout, fcntl.F_SETPIPE_SZ, OUTPUT_BUFFER_BYTES)
    try:
        with os.fdopen(sys.stdout.fileno(), "wb", OUTPUT_BUFFER_BYTES, closefd=False) as stdout:
            export(Path(os.fsdecode(sys.stdin.buffer.read())), stdout)
    except DanubeRaftError as error:
        sys.exit(error.message)
