"""`danube-raft snapshot …`: save a snapshot as a backup, list backups, and verify a backup.

`danube-raft node recover` starts a new cluster from a backup. The exit code is 11 if the file is corrupt, and 14 if a
newer version wrote it.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from danube_raft.errors import Corrupt, DiskFailed, DiskFull, NoConnection, NoLeader, NoSpace, Timeout

from ..consistency import CopyConsistency, CopyConsistencyOption, explain_consistency
from ..options import (
    Settings,
    command_group,
    duration_option,
    option_without_env,
    parse_duration_ms,
    with_settings,
)
from ..output import Format, column_headers, show, show_fields, warn
from ..progress import ProgressBar
from ..snapshot_source import SOURCE_HELP, IdentityOption, select_latest, staged_input

if TYPE_CHECKING:
    from danube_raft.storage.snapshot_file import SnapshotMeta

app = command_group("snapshot", "Take, list and verify backups.")

SnapshotArgument = Annotated[str, typer.Argument(metavar="FILE", help=f"The snapshot: {SOURCE_HELP}")]


@app.command()
@with_settings()
def save(
    settings: Settings,
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE",
            help="File or s3:// URL to write; `-` writes to stdout. An existing file is replaced. In a directory or an "
            "S3 prefix, the file is named like a scheduled backup.",
        ),
    ],
    wait: Annotated[str, duration_option("Maximum time to wait for a node to take the snapshot.")] = "10m",
    consistency: CopyConsistencyOption = CopyConsistency.LINEARIZABLE,
    recipient: Annotated[
        list[str] | None, option_without_env("KEY", "Encrypt to this age public key. Repeatable.", "--recipient")
    ] = None,
    recipients_file: Annotated[
        Path | None,
        option_without_env("FILE", "Encrypt to the age public keys in this file.", "--recipients-file"),
    ] = None,
) -> None:
    """Save a snapshot of the running cluster to a file.

    \b
      danube-raft snapshot save backup.snap
      danube-raft snapshot save b.part && gzip -f b.part && mv b.part.gz b.snap.gz
      danube-raft snapshot save s3://bucket/prefix --recipients-file recipients.txt

    The snapshot contains every write that was acknowledged before the command started, unless you pass --consistency
    stale. The command tries the endpoints in order, and verifies the snapshot before it replaces an existing file. The
    last 32 bytes of the file are the SHA-256 of the preceding bytes. This checksum is also printed.

    Output to a pipe or a device starts only after the snapshot is complete and verified. Until then, the snapshot is
    stored in $TMPDIR, or in memory if that disk is full, as it is before encryption or an upload. A URL is a prefix
    unless it ends in .snap or .age.
    """
    from danube_raft.backup.catalog import is_backup_name
    from danube_raft.backup.encryption import parse_recipient, read_recipients

    from ..stream import is_stdout
    from .snapshot_target import save_to_target

    wait_ms = parse_duration_ms("--wait", wait)
    recipients = [parse_recipient(text, "--recipient") for text in recipient or ()]
    if recipients_file is not None:
        recipients += read_recipients(recipients_file)

    stdout_redirect = contextlib.redirect_stdout(sys.stderr) if is_stdout(Path(file)) else contextlib.nullcontext()
    is_stale = consistency is CopyConsistency.STALE
    with explain_consistency(consistency, "snapshot"):
        address, endpoint, meta, file_sha256 = save_to_target(
            file, recipients, lambda path: _save_with_failover(settings, path, wait_ms, consistency), is_stale=is_stale
        )
    if is_stale and is_backup_name(Path(file).name):
        warn("with this name, the file counts as the latest backup, although an earlier backup may contain more writes")

    fields = meta._asdict() | {"file": address, "endpoint": endpoint, "sha256": meta.sha256.hex()}
    fields = {key: fields[key] for key in ("file", "endpoint", "index", "term", "cluster_id", "size", "sha256")}
    if file_sha256:
        fields["file_sha256"] = file_sha256
    with stdout_redirect:
        show_fields(fields, settings.format())


def _save_with_failover(
    settings: Settings, file: Path, wait_ms: int, consistency: CopyConsistency
) -> tuple[str, SnapshotMeta]:
    """Save a snapshot from the first endpoint that can take one. Returns the endpoint and the snapshot's metadata."""
    from danube_raft.client.core.endpoints import Endpoints
    from danube_raft.net import expand_endpoint

    from .snapshot_download import save

    endpoints = list(Endpoints.parse(settings.endpoints).addresses)
    if consistency is CopyConsistency.STALE:
        # The name of a service leads to any of its nodes, and after quorum loss, only one may still have data.
        endpoints = list(dict.fromkeys(each for name in endpoints for each in (name, *expand_endpoint(name))))

    node_error: Exception | None = None
    for endpoint, next_endpoint in zip_longest(endpoints, endpoints[1:]):
        try:
            with (
                replace(settings, endpoints=endpoint).store() as store,
                ProgressBar(f"waiting for a snapshot of {endpoint}") as progress,
            ):
                return endpoint, save(store, file, wait_ms, progress, consistency.value)
        except (NoConnection, NoLeader, NoSpace, Timeout) as error:
            # Prefer the error of a node that responded, because a connection error explains less.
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
def status(settings: Settings, file: SnapshotArgument, identity: IdentityOption = None) -> None:
    """Verify and summarize a snapshot file.

    Reads snapshots of danube-raft and of etcd, also from a gzip file or a zip file with one entry. Exit code 11 if the
    file is corrupt.

    `time` is the time of the snapshot's last entry. If the snapshot does not record it, `not_before` may show a lower
    bound.
    """
    from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot
    from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES

    with snapshot_path(file, identity) as path, ProgressBar("checking the snapshot", 100) as progress:
        snapshot = load_native_or_etcd_snapshot(path, on_progress=progress.set_completed_count)
    warnings = snapshot.list_warnings(DEFAULT_MAX_REQUEST_BYTES)
    for text in (*warnings, *[f"unsupported: {reason}" for reason in snapshot.unsupported]):
        warn(text)

    fields = snapshot.summary()
    output_format = settings.format()
    if output_format is not Format.JSON:
        fields["time"] = fields["time"] or "unknown"
    show_fields(fields, output_format)


@app.command("list")
@with_settings("output")
def list_backups(
    settings: Settings,
    address: Annotated[str, typer.Argument(metavar="LOCATION", help="A directory, or s3://BUCKET/PREFIX.")],
    cluster_id: Annotated[
        int | None, option_without_env("ID", "List only the backups of this cluster.", "--cluster-id")
    ] = None,
    latest: Annotated[
        bool, option_without_env(None, "Print only the path or URL of the latest backup.", "--latest")
    ] = False,
) -> None:
    """List the backups in a directory or in S3.

    The latest backup comes last. Backups that are dated in the future come first, because a wrong clock named them.
    The files are not read: `snapshot status` verifies a backup. No running cluster is needed.

    With --latest, the exit code is 2 if there is no backup, or if the backups belong to several clusters.
    """
    from danube_raft.backup.catalog import find_backups
    from danube_raft.backup.transfer import open_location
    from danube_raft.config.values import is_url

    from ..snapshot_hints import describe_missing_backup, describe_unlisted_snapshots

    if not is_url(address) and not Path(address).is_dir():
        raise typer.BadParameter(f"{address!r} is not a directory or an s3:// URL")

    location = open_location(address)
    backups = find_backups(location.list_files(), time.time(), cluster_id)
    entries = [
        {
            "time": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(backup.started_at)),
            "cluster_id": backup.cluster_id,
            "size_bytes": backup.size_bytes,
            "encrypted": backup.is_encrypted,
            "future_dated": backup.is_future_dated,
            "file": location.address(backup.name),
        }
        for backup in ([select_latest(location, backups, cluster_id)] if latest else backups)
    ]

    rows = [
        [f"{entry['time']}{' (future)' if entry['future_dated'] else ''}", entry["size_bytes"], entry["file"]]
        for entry in entries
    ]
    output_format = settings.format() if latest else settings.format(Format.TABLE)
    headers = column_headers(("time", "size_bytes", "file"))
    addresses = [str(entry["file"]) for entry in entries]
    show(output_format, entries[0] if latest else entries, headers, rows, addresses)

    hint = describe_unlisted_snapshots(location) if backups else describe_missing_backup(location, cluster_id)
    if hint:
        warn(hint)


@contextlib.contextmanager
def snapshot_path(source: str, identity_file: str | None) -> Iterator[Path]:
    """The path from which to read the snapshot `source`: see `staged_input`.

    Raises typer.BadParameter if the file is missing or this user may not read it, and DiskFailed.
    """
    from danube_raft.storage.files import convert_os_errors
    from danube_raft.storage.ownership import describe_wrong_owner

    file = Path(source)
    with convert_os_errors(file, "read"):
        try:
            with staged_input(source, identity_file) as path:
                yield path
        except PermissionError as error:
            cause = describe_wrong_owner(file) or error.strerror
            raise typer.BadParameter(
                f"cannot read {file}: {cause}. Pass `-` as the file name, and redirect stdin from the file as its owner"
            ) from None
