"""`danube-raft import`: imports keys from a dump (`dump_import.py`) or a running etcd (`live_import.py`)."""

from __future__ import annotations

import io
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from ..confirmation import DryRunOption
from ..exit_codes import FAILED
from ..options import (
    Settings,
    duration_option,
    option_without_env,
    parse_duration_ms,
    read_stdin,
    with_settings,
)
from ..output import Format, column_headers, escape_controls, fail, format_key, show, warn, warn_if_incomplete
from ..progress import ProgressBar
from ..snapshot_source import IdentityOption, staged_input
from . import counters
from .omissions import SKIP_OPTION, SkipUnsupportedOption, fail_for_omissions

if TYPE_CHECKING:
    from .dump_format import Dump
    from .preview import KeysByAction


@with_settings(timeout="30s")
def import_(
    settings: Settings,
    file: Annotated[
        str | None,
        typer.Argument(
            metavar="[FILE]",
            help="File or s3:// URL with the JSON output of `etcdctl get` or `export`, optionally in a gzip or zip "
            "file; `-` reads stdin.",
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
        duration_option("Expire the keys that had a lease after this time. [default: the TTLs in the file]"),
    ] = None,
    skip_unsupported: SkipUnsupportedOption = False,
    empty_values: Annotated[
        bool, typer.Option("--empty-values", help="Accept a file in which no key has a value.")
    ] = False,
    identity: IdentityOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Import keys from etcd or another cluster.

    Existing keys are overwritten.

    \b
      (umask 077 && etcdctl get --prefix "" --write-out json > etcd.part) &&
      mv etcd.part etcd.json && danube-raft import etcd.json --lease-ttl 5m
      danube-raft import --from-etcd etcd1:2379 --follow

    Keys with a lease get the remaining TTL that `export` has recorded. If the file lacks a TTL, as etcdctl's does,
    nothing is imported without --lease-ttl or --skip-unsupported. Users and locks are not imported from a file. Exit
    code 1 if anything is left out or missing from the file.

    The counters that the file marks are preserved, so `next-id` never returns an ID that the source has allocated.
    """
    from danube_raft.errors import InvalidArgument

    from . import dump_format

    if from_etcd is not None:
        if file is not None or lease_ttl is not None:
            raise typer.BadParameter(
                "--from-etcd takes no file and no --lease-ttl, because it copies keys and leases from etcd"
            )
        if follow and dry_run:
            raise typer.BadParameter("use --follow or --dry-run, not both")
        _import_from_etcd(settings, from_etcd, follow, skip_unsupported, dry_run)
    if file is None or follow:
        raise typer.BadParameter(
            "--follow requires --from-etcd" if follow else "specify a file or --from-etcd HOST:PORT"
        )

    ttl_ms = None if lease_ttl is None else parse_duration_ms("--lease-ttl", lease_ttl)
    data = _read_dump(file, identity)
    with ProgressBar("reading the file") as progress:
        try:
            dump = dump_format.parse_dump(data, file, empty_values)
        except InvalidArgument as error:
            raise typer.BadParameter(error.message) from None

        if ttl_ms is not None:
            dump.entries |= {key: entry._replace(ttl_ms=ttl_ms) for key, entry in dump.entries.items() if entry.lease}
        keys_without_ttl = dump.pop_entries_without_ttl()
        if keys_without_ttl and not skip_unsupported:
            raise typer.BadParameter(
                f"nothing was imported, because {file} lacks the TTL of keys that had a lease "
                f"({len(keys_without_ttl):,}, such as {format_key(keys_without_ttl[0])}). Pass --lease-ttl TIME to "
                f"import them, or {SKIP_OPTION} to leave them out"
            )

        planned_changes = None
        if dry_run:
            planned_changes = _plan_dump(settings, dump, progress)
        else:
            _write_dump(settings, dump, ttl_ms, progress)

    _print_summary(dump, len(keys_without_ttl), settings.format(), planned_changes)
    # etcd has no counters.
    unproven_keys = set() if dump.is_from_etcdctl else dump.possible_counters & dump.entries.keys()
    if unproven_keys:
        warn(
            f"{'would be ' if dry_run else ''}imported as ordinary keys, because the file does not mark them as "
            f"counters: {len(unproven_keys):,}, such as {min(map(format_key, unproven_keys))}. To import "
            "/counters/NAME as a counter, delete the key, run `danube-raft next-id NAME`, and import the file again"
        )
    omitted_count = len(dump.rejected_keys) + len(dump.users) + dump.lock_key_count + len(unproven_keys)
    fail_for_omissions(omitted_count, skip_unsupported, dry_run)
    if dump.missing_key_count:
        raise typer.Exit(FAILED)


def _write_dump(settings: Settings, dump: Dump, ttl_ms: int | None, progress: ProgressBar) -> None:
    from . import dump_import

    with settings.store(raw=True) as store, warn_if_incomplete("import"):
        dump_import.reject_unwritable_keys(store, dump)
        progress.start_phase("importing", len(dump.entries), "keys")
        dump_import.write_entries(store, dump, ttl_ms, progress)
    if dump.counters:
        progress.start_phase("advancing counters")
        counters.advance_counters(settings, dump.counters)


def _plan_dump(settings: Settings, dump: Dump, progress: ProgressBar) -> KeysByAction:
    from . import dump_import, preview

    progress.start_phase("comparing")
    with settings.store(raw=True) as store:
        dump_import.reject_unwritable_keys(store, dump)
        return preview.plan_dump_import(store, dump)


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


def _print_summary(dump: Dump, no_ttl_count: int, output_format: Format, planned_changes: KeysByAction | None) -> None:
    """Print how many keys were imported, or the changes of a dry run, and which keys were skipped."""
    from .dry_run import show_changes

    rejected = {key if isinstance(key, str) else format_key(key): reason for key, reason in dump.rejected_keys.items()}
    fields = {
        "imported": len(dump.entries) + len(dump.counters),
        "without_lease_ttl": no_ttl_count,
        "locks": dump.lock_key_count,
        "users": len(dump.users),
        "missing": dump.missing_key_count,
        "refused": rejected,
    }

    message_templates = {
        "without_lease_ttl": "skipped, because the file lacks their TTL: {}; --lease-ttl imports them",
        "locks": "skipped, because they are lock holders or waiters: {}",
        "users": "skipped, because they are users: {}; add them with `danube-raft user add`",
        "missing": "missing from the file: {} of the keys that were found; was it created with --limit?",
    }
    lines = [text.format(fields[name]) for name, text in message_templates.items() if fields[name]]
    lines += [f"refused {escape_controls(key)}: {reason}" for key, reason in rejected.items()]
    if planned_changes is not None:
        show_changes(output_format, planned_changes, fields, lines)
        return
    row = [*list(fields.values())[:-1], len(rejected)]
    show(output_format, fields, column_headers(fields), [row], [f"imported: {fields['imported']}", *lines])
