"""The child process that hashes etcd's database for the comparison with the other members. It writes no file."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

from danube_raft.errors import Corrupt
from danube_raft.etcd.files.bolt_reader import BoltReader
from danube_raft.etcd.files.hashes import RevisionRange, hash_database
from danube_raft.etcd.swap.job import DatabaseJob, ReportEvent, report_percent_read, serve_job
from danube_raft.storage.files import convert_os_errors


class Hasher(DatabaseJob):
    """Hashes these ranges of a database in a child process."""

    def __init__(self, database_path: Path, revision_ranges: list[RevisionRange]) -> None:
        super().__init__(__name__, (str(database_path), revision_ranges))

    @property
    def packed_hashes(self) -> bytes:
        """The `DatabaseHashes`; empty until the child has finished."""
        return bytes.fromhex(self._result or "")


def _hash_file(task: Any, report: ReportEvent) -> str:
    path = Path(task[0])
    revision_ranges = [RevisionRange(*bounds) for bounds in task[1]]
    try:
        with convert_os_errors(path, "read"), path.open("rb") as file:
            reader = BoltReader(file.fileno(), partial(report_percent_read, report))
            return hash_database(reader, revision_ranges).pack().hex()
    except Corrupt as error:
        raise Corrupt(f"cannot read {path}: {error.message}") from None


if __name__ == "__main__":
    serve_job("etcd-hasher", _hash_file)
