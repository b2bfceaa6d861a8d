"""`danube-raft snapshot …`: save a snapshot to a backup file, and verify such a file.

`danube-raft node recover` starts a new cluster from a backup. The exit code is 11 if the file is corrupt, and 14 if a
newer version wrote it.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ..consistency import CopyConsistency, CopyConsistencyOption, explain_consistency
from ..options import Settings, command_group, duration_option, parse_duration_ms, with_settings
from ..output import Format, escape_controls, show_fields, warn
from ..progress import ProgressBar

if TYPE_CHECKING:
    from danube_raft.storage.snapshot_file import SnapshotMeta

app = command_group("snapshot", "Take and verify backups.")

SnapshotArgument = Annotated[
    Path,
    typer.Argument(metavar="FILE", dir_okay=False, readable=False, help="Snapshot file; `-` reads stdin."),
]


@app.command()
@with_settings()
def save(
    settings: Settings,
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE",
            dir_okay=False,
            help="File to write; `-` writes to stdout. An existing file is replaced.",
        ),
    ],
    wait: Annotated[str, duration_option("Maximum time to wait for a node to take the snapshot.")] = "10m",
    consistency: CopyConsistencyOption = CopyConsistency.LINEARIZABLE,
) -> None:
    """Save a snapshot of the running cluster to a file.

    \b
      danube-raft snapshot save backup.snap
      danube-raft snapshot save - | gzip > backup.snap.gz

    The snapshot contains every write that was acknowledged before the command started, unless you pass --consistency
    stale. The command tries the endpoints in order, and verifies the snapshot before it replaces an existing file. The
    last 32 bytes of the file are the SHA-256 of the preceding bytes. This checksum is also printed.

    Output to a pipe or a device starts only after the snapshot is complete and verified. Until then, the snapshot is
    stored in $TMPDIR.
    """
    from .stream import is_stdout, staged_output

    wait_ms = parse_duration_ms("--wait", wait)
    stdout_redirect = contextlib.redirect_stdout(sys.stderr) if is_stdout(file) else contextlib.nullcontext()
    with explain_consistency(consistency, "snapshot"), staged_output(file) as path:
        endpoint, meta = _save_with_failover(settings, path, wait_ms, consistency)
    fields = meta._asdict() | {"file": str(file), "endpoint": endpoint, "sha256": meta.sha256.hex()}
    field_names = ("file", "endpoint", "index", "term", "cluster_id", "size", "sha256")
    with stdout_redirect:
        show_fields({key: fields[key] for key in field_names}, settings.format())


def _save_with_failover(settings: Settings, file: Path, wait_ms: int, consistency: str) -> tuple[str, SnapshotMeta]:
    """Save a snapshot from the first endpoint that can take one. Returns the endpoint and the snapshot's metadata."""
    from danube_raft.client.core.endpoints import Endpoints
    from danube_raft.errors import Corrupt, DiskFailed, DiskFull, NoConnection, NoLeader, NoSpace, Timeout

    from .snapshot_download import check_writable, save

    endpoints = Endpoints.parse(settings.endpoints).addresses
    check_writable(file)
    node_error: Exception | None = None
    for endpoint, next_endpoint in zip_longest(endpoints, endpoints[1:]):
        try:
            with (
                replace(settings, endpoints=endpoint).store() as store,
                ProgressBar(f"waiting for a snapshot of {endpoint}") as progress,
            ):
                return endpoint, save(store, file, wait_ms, progress, consistency)
        except (NoConnection, NoLeader, NoSpace, Timeout) as error:
            # The error of a node that responded explains more than that of a node that is down.
            if node_error is None or not isinstance(error, NoConnection):
                node_error = error
            if next_endpoint is None:
                raise node_error from None
        except (Corrupt, DiskFailed) as error:
            # If the disk of this machine is full, the snapshot of another node does not fit either.
            if next_endpoint is None or isinstance(error, DiskFull):
                raise
            warn(f"cannot save the snapshot of {endpoint}: {error.message}; trying {next_endpoint}")
    raise AssertionError("the list of endpoints is never empty")


@app.command()
@with_settings("output")
def status(settings: Settings, file: SnapshotArgument) -> None:
    """Verify and summarize a snapshot file.

    Reads snapshots of danube-raft and of etcd, also from a gzip file or a zip file with one entry. Exit code 11 if the
    file is corrupt.

    `time` is the time of the snapshot's last entry. If the snapshot does not record it, `not_before` may show a lower
    bound.
    """
    from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot

    with snapshot_path(file) as path, ProgressBar("checking the snapshot", 100) as progress:
        snapshot = load_native_or_etcd_snapshot(path, on_progress=progress.set_completed_count)
    for text in (*snapshot.warnings, *[f"unsupported: {reason}" for reason in snapshot.unsupported]):
        warn(escape_controls(text))
    fields, output_format = snapshot.summary(), settings.format()
    if output_format is not Format.JSON:
        fields["time"] = fields["time"] or "unknown"
    show_fields(fields, output_format)


@contextlib.contextmanager
def snapshot_path(file: Path) -> Iterator[Path]:
    """The path from which to read the snapshot `file`, which may be compressed, a pipe or `-`.

    Raises typer.BadParameter if the file is missing or this user may not read it, and DiskFailed.
    """
    from danube_raft.storage.files import convert_os_errors
    from danube_raft.storage.ownership import describe_wrong_owner

    from .stream import staged_input

    with convert_os_errors(file, "read"):
        try:
            with staged_input(file) as path:
                yield path
        except PermissionError as error:
            cause = describe_wrong_owner(file) or error.strerror
            raise typer.BadParameter(
                f"cannot read {file}: {cause}. Pass `-` as the file name, and redirect stdin from the file as its owner"
            ) from None
