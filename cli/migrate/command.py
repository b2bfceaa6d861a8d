"""`danube-raft import`: imports keys from a dump (`file_import.py`) or a running etcd (`live_import.py`)."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Annotated, NoReturn

import typer

from ..confirmation import DryRunOption
from ..copying.omissions import IncludeLeasedOption, SkipUnsupportedOption, fail_for_omissions
from ..exit_codes import FAILED
from ..options import (
    Settings,
    duration_option,
    option_without_env,
    parse_duration_ms,
    read_stdin,
    with_settings,
)
from ..output import fail
from ..progress import ProgressBar
from ..snapshot_source import IdentityOption, staged_input


@with_settings(timeout="30s")
def import_(
    settings: Settings,
    file: Annotated[
        str | None,
        typer.Argument(
            metavar="[FILE]",
            help="File or s3:// URL with the JSON output of `export`, `etcdctl get` or `consul kv export`, "
            "optionally in a gzip or zip file; `-` reads stdin.",
        ),
    ] = None,
    from_etcd: Annotated[
        str | None,
        option_without_env(
            "HOST:PORT,...",
            "Import from this running etcd instead of a file, including its leases, users and roles.",
            "--from-etcd",
        ),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", help="Keep copying changes from that etcd until Ctrl-C.")] = False,
    lease_ttl: Annotated[
        str | None,
        duration_option("Expire the keys whose lease has ended after this time. [default: the TTLs in the file]"),
    ] = None,
    include_leased: IncludeLeasedOption = False,
    skip_unsupported: SkipUnsupportedOption = False,
    empty_values: Annotated[
        bool, typer.Option("--empty-values", help="Accept a file in which no key has a value.")
    ] = False,
    identity: IdentityOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Import keys from etcd, Consul or another cluster.

    Existing keys are overwritten. A file leaves the keys alone that the live lease of another client has.

    \b
      (umask 077 && etcdctl get --prefix "" --write-out json > etcd.part) &&
      mv etcd.part etcd.json && danube-raft import etcd.json --lease-ttl 5m
      danube-raft import --from-etcd etcd1:2379 --follow

    A key returns to its lease if that is alive, or else gets the remaining TTL that `export` has recorded. If the file
    lacks a TTL, as etcdctl's does, nothing is imported without --lease-ttl or --skip-unsupported. Users, locks and
    elections are not imported from a file. Exit code 1 if anything is left out or missing from the file.

    The counters that the file marks are preserved, so `next-id` never returns an ID that the source has allocated.
    """
    from danube_raft.errors import InvalidArgument

    from ..copying import dump_format
    from .file_import import ImportOptions, run_import

    if from_etcd is not None:
        if file is not None or lease_ttl is not None or include_leased:
            raise typer.BadParameter(
                "--from-etcd takes no file, --lease-ttl or --include-leased, because it copies etcd's keys and leases"
            )
        if follow and dry_run:
            raise typer.BadParameter("use --follow or --dry-run, not both")
        _import_from_etcd(settings, from_etcd, follow, skip_unsupported, dry_run)
    if file is None or follow:
        raise typer.BadParameter(
            "--follow requires --from-etcd" if follow else "specify a file or --from-etcd HOST:PORT"
        )

    ttl_ms = 0 if lease_ttl is None else parse_duration_ms("--lease-ttl", lease_ttl)
    data = _read_dump(file, identity)
    with ProgressBar("reading the file"):
        try:
            dump = dump_format.parse_dump(data, file, empty_values)
        except InvalidArgument as error:
            raise typer.BadParameter(error.message) from None
    run_import(settings, dump, ImportOptions(file, ttl_ms, include_leased, skip_unsupported, dry_run))


def _read_dump(file: str, identity_file: str | None) -> bytes:
    """Return the uncompressed content of `file`. Raises the errors of `staged_input`."""
    from danube_raft.config.values import is_url
    from danube_raft.offline import archive

    if is_url(file) or identity_file is not None:
        with staged_input(file, identity_file, archive.DUMP_CONTENT) as path:
            return path.read_bytes()
    # A local dump needs no temporary file, so a container with a read-only file system can import it.
    data = read_stdin() if file == "-" else Path(file).read_bytes()
    chunks = archive.extract(io.BytesIO(data), "stdin" if file == "-" else file, archive.DUMP_CONTENT)
    return data if chunks is None else b"".join(chunks)


def _import_from_etcd(
    settings: Settings, addresses: str, follow: bool, skip_unsupported: bool, dry_run: bool
) -> NoReturn:
    """Import from a running etcd."""
    from .etcd_server import EtcdRequestError
    from .live_import import import_from_etcd
    from .preview import preview_etcd_import

    try:
        omitted_count = (
            preview_etcd_import(settings, addresses) if dry_run else import_from_etcd(settings, addresses, follow)
        )
    except EtcdRequestError as error:
        fail(f"etcd: {error}", FAILED)
    fail_for_omissions(omitted_count, skip_unsupported, dry_run)
    raise typer.Exit
