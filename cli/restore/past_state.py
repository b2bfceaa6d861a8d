"""The keys below a prefix at an earlier time: a revision of the running cluster, or a backup file.

`restore` and `export` read the past through this module. Records are in key order.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from danube_raft.text_encoding import decode_text

from ..exit_codes import FAILED
from ..options import option_without_env
from ..output import fail, warn
from ..progress import ProgressBar
from ..snapshot_source import SOURCE_HELP, staged_input
from .point_in_time import PointInTime, select_point_in_time

if TYPE_CHECKING:
    from danube_raft.client.record import Record

    from ..copying.dump_format import ExportedKey

RevisionOption = Annotated[
    int | None,
    option_without_env("N", "Read the keys as they were at revision N.", "--revision", min=1),
]
BackupOption = Annotated[
    str | None,
    option_without_env("BACKUP", f"Read the keys from this backup of danube-raft or etcd: {SOURCE_HELP}", "--from"),
]


@contextmanager
def explain_revision_errors(revision: int | None) -> Iterator[None]:
    """Exit with the remedy if the cluster cannot read `revision`."""
    from danube_raft.errors import Compacted, FutureRevision

    try:
        yield
    except Compacted as error:
        if revision is None:
            raise
        fail(
            f"cannot read revision {revision}: it is compacted, and the oldest retained revision is {error.details}. "
            "Read the keys from a backup with --from BACKUP",
            FAILED,
        )
    except FutureRevision as error:
        raise typer.BadParameter(f"--revision {revision}: the cluster is at revision {error.details}") from None


class Backup:
    """A verified backup file, read at its last revision or at an earlier revision that it retains.

    Raises typer.BadParameter if the file is missing or lacks the revision, and the errors of
    `load_native_or_etcd_snapshot` if it is corrupt.
    """

    def __init__(self, file: str, revision: int | None, identity_file: str | None = None) -> None:
        from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot

        with staged_input(file, identity_file) as path, ProgressBar("reading the backup", 100) as progress:
            with path.open("rb") as content:
                if decode_text(content.read(16), "replace").lstrip().startswith("{"):
                    raise typer.BadParameter(
                        f"{file} is JSON, not a backup: load the output of `export` or etcdctl with `danube-raft "
                        "import`"
                    )
            snapshot = load_native_or_etcd_snapshot(path, progress.set_completed_count)
        for text in (*snapshot.warnings, *(f"not read from the backup: {reason}" for reason in snapshot.unsupported)):
            warn(text)

        self._state_machine = snapshot.machine
        history = snapshot.machine.history
        self.cluster_id = snapshot.meta.cluster_id
        """0 if etcd wrote the file."""
        self.revision = revision or history.revision
        self.unsupported_keys = snapshot.unsupported_keys
        """The keys of an etcd backup that `records` omits, because the store cannot hold them."""

        if not history.oldest_revision <= self.revision <= history.revision:
            cause = "is compacted" if self.revision < history.revision else "is newer than the backup"
            raise typer.BadParameter(
                f"--revision {revision} {cause}: the backup retains revisions "
                f"{max(1, history.oldest_revision)} to {history.revision}"
            )

    def rewind_to(self, time_ms: int) -> PointInTime:
        """Read the backup at the revision before this time from now on. Raises Rejected if it has none."""
        from danube_raft.client.record import AuditRecord

        audit = self._state_machine.audit
        point_in_time = select_point_in_time(
            time_ms,
            audit.find_revisions_before(time_ms),
            range(max(1, self._state_machine.history.oldest_revision), self.revision + 1),
            lambda revisions: {revision: AuditRecord(*row) for revision in revisions if (row := audit.find(revision))},
        )
        self.revision = point_in_time.revision
        return point_in_time

    def records(self, prefix: str | bytes) -> Iterator[Record]:
        """Yield the records whose key starts with `prefix`."""
        from danube_raft.client.record import Record
        from danube_raft.kv.reserved import client_view
        from danube_raft.wire.byte_key import key_bytes, prefix_range, to_key

        history = self._state_machine.history
        for key in history.retained_keys(*prefix_range(to_key(key_bytes(prefix)))):
            if (record := history.record_at(key, self.revision)) is not None:
                yield Record(*client_view(history, record))  # type: ignore[arg-type]  # a key may be binary

    def exported_keys(self, prefix: str | bytes) -> Iterator[ExportedKey]:
        """Yield the records whose key starts with `prefix`, with the TTLs that remained when the backup was taken."""
        from ..copying.dump_format import ExportedKey
        from ..copying.key_kinds import may_be_counter

        for record in self.records(prefix):
            has_counter_form = may_be_counter(record.key, record.raw or b"", record.lease)
            is_counter = self.is_counter(record.key) if has_counter_form else None
            yield ExportedKey(
                record, self.remaining_ttl_ms(record.lease), is_counter, self.is_private_lease(record.lease)
            )

    def remaining_ttl_ms(self, lease_id: int, cluster_ms: int = 0) -> int | None:
        """The time that a lease had left in the backup, or at a later time of its cluster; None if it is unknown."""
        lease = self._state_machine.leases.get(lease_id)
        return None if lease is None else max(0, lease.deadline_ms - max(cluster_ms, self._state_machine.cluster_ms))

    def is_private_lease(self, lease_id: int) -> bool:
        """Whether the lease is the TTL of one key, which no client renews."""
        lease = self._state_machine.leases.get(lease_id)
        return lease is not None and lease.private

    def is_counter(self, key: str | bytes) -> bool:
        """Whether `key` is a counter at the revision of the backup. It may have been an ordinary key before."""
        from danube_raft.kv.reserved import reserved_keys_for_level
        from danube_raft.wire.arguments import COUNTERS_PREFIX
        from danube_raft.wire.records import CREATE_REVISION

        history = self._state_machine.history
        return (
            isinstance(key, str)
            and key.startswith(COUNTERS_PREFIX)
            and reserved_keys_for_level(self._state_machine.feature_level).covers(history, key)
            and history.records[key][CREATE_REVISION] <= self.revision
        )
