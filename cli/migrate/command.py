"""`danube-raft import`: imports keys from an etcdctl dump (`dump_format.py`) or a running etcd (`live_import.py`).

From a dump, only keys, values and lease membership are imported. This cluster assigns new revisions. A dump has no
lease TTLs, so the keys of each original lease share a new lease.
"""

from __future__ import annotations

import io
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from ..exit_codes import FAILED
from ..options import (
    Settings,
    duration_option,
    option_without_env,
    parse_duration_ms,
    read_stdin,
    select_last_value,
    with_settings,
)
from ..output import Format, column_headers, escape_controls, fail, format_key, show, warn_if_incomplete
from ..progress import ProgressBar
from ..snapshot_source import IdentityOption, staged_input
from . import counters

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore
    from danube_raft.client.transaction import Step
    from danube_raft.errors import DanubeRaftError

    from .dump_format import Dump
    from .revision_order import KeyChange

RENEWALS_PER_TTL = 3
"""Renewals per TTL while a file is imported."""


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
        list[str] | None,
        option_without_env(
            "HOST:PORT,...",
            "Import from this running etcd instead of a file, including its leases, users and roles.",
            "--from-etcd",
        ),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", help="Keep copying changes from that etcd until Ctrl-C.")] = False,
    lease_ttl: Annotated[
        str | None,
        duration_option("Also import keys that had a lease, and expire them after this time. [default: skip them]"),
    ] = None,
    empty_values: Annotated[
        bool, typer.Option("--empty-values", help="Accept a file in which no key has a value.")
    ] = False,
    identity: IdentityOption = None,
) -> None:
    """Import keys from etcd or another cluster.

    Existing keys are overwritten.

    \b
      (umask 077 && etcdctl get --prefix "" --write-out json > etcd.part) &&
      mv etcd.part etcd.json && danube-raft import etcd.json --lease-ttl 5m
      danube-raft import --from-etcd etcd1:2379 --follow

    Reports skipped keys. Exits with code 1 if keys cannot be imported or are missing from the file.

    Counters are preserved, so `next-id` never returns an ID that the source cluster has already allocated.
    """
    from danube_raft.errors import InvalidArgument

    from . import dump_format

    etcd_addresses = select_last_value("--from-etcd", from_etcd)
    if etcd_addresses is not None:
        if file is not None or lease_ttl is not None:
            raise typer.BadParameter(
                "--from-etcd takes no file and no --lease-ttl, because it copies keys and leases from etcd"
            )
        _import_from_etcd(settings, etcd_addresses, follow)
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
        with settings.store() as store, warn_if_incomplete("import"):
            if dump.entries:
                dump.select_entries(dump_format.read_request_limit(store.status()), include_leased=bool(ttl_ms))
            progress.start_phase("importing", len(dump.entries), "keys")
            _write_entries(store, list(dump.entries.values()), ttl_ms or 0, progress)
        if dump.counters:
            progress.start_phase("advancing counters")
            counters.advance_counters(settings, dump.counters)

    _print_summary(dump, settings.format())
    if dump.rejected_keys or dump.missing_key_count:
        raise typer.Exit(FAILED)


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


def _import_from_etcd(settings: Settings, addresses: str, follow: bool) -> NoReturn:
    """Import from a running etcd."""
    from .etcd_server import EtcdRequestError
    from .live_import import import_from_etcd

    try:
        code = import_from_etcd(settings, addresses, follow)
    except EtcdRequestError as error:
        fail(f"etcd: {error}", FAILED)
    raise typer.Exit(code)


def _print_summary(dump: Dump, output_format: Format) -> None:
    """Print how many keys were imported and which were skipped."""
    rejected = {key if isinstance(key, str) else format_key(key): reason for key, reason in dump.rejected_keys.items()}
    fields = {
        "imported": len(dump.entries) + len(dump.counters),
        "without_lease_ttl": len(dump.skipped_leased_keys),
        "locks": dump.lock_key_count,
        "users": len(dump.users),
        "missing": dump.missing_key_count,
        "refused": rejected,
    }

    message_templates = {
        "without_lease_ttl": "skipped, because they had a lease: {}; --lease-ttl imports them",
        "locks": "skipped, because they are lock holders or waiters: {}",
        "users": "skipped, because they are users: {}; add them with `danube-raft user add`",
        "missing": "missing from the file: {} of the keys that were found; was it created with --limit?",
    }
    lines = [f"imported: {fields['imported']}"]
    lines += [text.format(fields[name]) for name, text in message_templates.items() if fields[name]]
    lines += [f"refused {escape_controls(key)}: {reason}" for key, reason in rejected.items()]
    row = [*list(fields.values())[:-1], len(rejected)]
    show(output_format, fields, column_headers(fields), [row], lines)


def _write_entries(store: MetadataStore, entries: list[KeyChange], ttl_ms: int, progress: ProgressBar) -> None:
    """Write all keys, starting with the unordered keys in bulk.

    New leases are renewed until the last key is written.
    """
    from danube_raft.client.transaction import Key, when
    from danube_raft.wire.byte_key import to_key
    from danube_raft.wire.limits import MAX_LEASES_PER_COMMAND

    from .revision_order import ordering_group, plan_order_preserving_writes, split_into_batches

    def on_key_written(*_: object) -> None:
        progress.done += 1

    def raise_error(_: object, error: DanubeRaftError) -> NoReturn:
        raise error

    unordered_puts = ((to_key(entry.key), entry.value) for entry in entries if not ordering_group(entry))
    store.put_many(unordered_puts, on_result=on_key_written, on_error=raise_error)

    new_lease_ids: dict[int, int] = {}
    renewed_at = time.monotonic()
    for batch in split_into_batches(plan_order_preserving_writes(filter(ordering_group, entries))):
        if new_lease_ids and time.monotonic() > renewed_at + ttl_ms / 1_000 / RENEWALS_PER_TTL:
            renewed_at = time.monotonic()
            lease_ids = list(new_lease_ids.values())
            for offset in range(0, len(lease_ids), MAX_LEASES_PER_COMMAND):
                store.lease_keep_alive(*lease_ids[offset : offset + MAX_LEASES_PER_COMMAND])
        for lease in {change.lease for change in batch if change.lease and change.lease not in new_lease_ids}:
            new_lease_ids[lease] = store.lease_grant(ttl_ms)

        steps: list[Step[Any]] = []
        for change in batch:
            key = Key(to_key(change.key))
            if change.value is None:
                steps.append(key.delete())
            else:
                steps.append(key.put(change.value, lease=new_lease_ids.get(change.lease, 0)))
        store.txn(when().then(*steps))
        progress.done = min(len(entries), progress.done + sum(change.value is not None for change in batch))
