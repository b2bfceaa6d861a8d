"""`danube-raft import`: imports keys from an etcdctl dump (`dump_format.py`) or a running etcd (`live_import.py`).

From a dump, only keys, values and lease membership are imported. This cluster assigns new revisions. A dump has no
lease TTLs, so the keys of each original lease share a new lease.
"""

from __future__ import annotations

import io
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from ..commands.kv import read_stdin
from ..exit_codes import FAILED
from ..options import Settings, duration_ms, plain_option, time_option, with_settings
from ..output import Format, fail, heading, printable, resumable, show, shown_key
from ..progress import ProgressBar
from . import counters

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore
    from danube_raft.errors import DanubeRaftError

    from .dump_format import Export
    from .revision_order import KeyChange

RENEWALS = 3
"""Renewals per TTL while a file is imported."""


@with_settings(timeout="30s")
def import_(
    settings: Settings,
    file: Annotated[
        str | None,
        typer.Argument(
            metavar="[FILE]",
            help="JSON output of `etcdctl get` or `export`, optionally in a gzip or zip file; `-` reads stdin.",
        ),
    ] = None,
    from_etcd: Annotated[
        str | None,
        plain_option(
            "HOST:PORT,...",
            "Import from this running etcd instead of a file, including its leases, users and roles.",
            "--from-etcd",
        ),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", help="Keep copying changes from that etcd until Ctrl-C.")] = False,
    lease_ttl: Annotated[
        str | None,
        time_option("Also import keys that had a lease, and expire them after this time. [default: skip them]"),
    ] = None,
    empty_values: Annotated[
        bool, typer.Option("--empty-values", help="Accept a file in which no key has a value.")
    ] = False,
) -> None:
    """Import keys from etcd or another cluster.

    Existing keys are overwritten.

    \b
      etcdctl get --prefix "" --write-out json > etcd.json
      danube-raft import etcd.json --lease-ttl 5m
      danube-raft import --from-etcd etcd1:2379 --follow

    Reports skipped keys. Exits with code 1 if keys cannot be imported or are missing from the file.

    Counters are preserved, so `next-id` never returns an ID that the source cluster has already allocated.
    """
    from . import dump_format

    if from_etcd is not None:
        if file is not None or lease_ttl is not None:
            raise typer.BadParameter(
                "--from-etcd takes no file and no --lease-ttl, because it copies keys and leases from etcd"
            )
        _copy(settings, from_etcd, follow)
    if file is None or follow:
        raise typer.BadParameter(
            "--follow requires --from-etcd" if follow else "specify a file or --from-etcd HOST:PORT"
        )
    ttl_ms = None if lease_ttl is None else duration_ms("--lease-ttl", lease_ttl)
    data = _read_dump(file)
    with ProgressBar("reading the file") as progress:
        found = dump_format.read(data, file, empty_values)
        entries = [entry for entry in found.entries.values() if ttl_ms or not entry.lease]
        progress.begin("importing", len(entries), "keys")
        with settings.store() as store, resumable("import"):
            _write(store, entries, ttl_ms or 0, progress)
        if found.counters:
            progress.begin("advancing counters")
            counters.advance(settings, found.counters)
    _report(found, len(entries), settings.format())
    if found.refused or found.missing:
        raise typer.Exit(FAILED)


def _read_dump(file: str) -> bytes:
    """Return the uncompressed content of `file`. Raises the errors of `archive.extract`."""
    from danube_raft.offline import archive

    data = read_stdin() if file == "-" else Path(file).read_bytes()
    chunks = archive.extract(io.BytesIO(data), "stdin" if file == "-" else file, archive.DUMP)
    return data if chunks is None else b"".join(chunks)


def _copy(settings: Settings, addresses: str, follow: bool) -> NoReturn:
    """Import from a running etcd."""
    from .etcd_server import EtcdFailed
    from .live_import import import_from

    try:
        code = import_from(settings, addresses, follow)
    except EtcdFailed as error:
        fail(f"etcd: {error}", FAILED)
    raise typer.Exit(code)


def _report(found: Export, written: int, how: Format) -> None:
    """Print how many keys were imported and which were skipped."""
    refused = {key if isinstance(key, str) else shown_key(key): reason for key, reason in found.refused.items()}
    shown = {
        "imported": written + len(found.counters),
        "without_lease_ttl": len(found.entries) - written,
        "locks": found.locks,
        "users": len(found.users),
        "missing": found.missing,
        "refused": refused,
    }
    explained = {
        "without_lease_ttl": "left out, because they had a lease: {}; --lease-ttl imports them",
        "locks": "left out, because they are lock holders or waiters: {}",
        "users": "left out, because they are users: {}; add them with `danube-raft user add`",
        "missing": "missing from the file: {} of the keys that were found; was it created with --limit?",
    }
    lines = [f"imported: {shown['imported']}"]
    lines += [text.format(shown[name]) for name, text in explained.items() if shown[name]]
    lines += [f"refused {printable(key)}: {reason}" for key, reason in refused.items()]
    row = [*list(shown.values())[:-1], len(refused)]
    show(how, shown, heading(shown), [row], lines)


def _write(store: MetadataStore, entries: list[KeyChange], ttl_ms: int, progress: ProgressBar) -> None:
    """Write all keys, starting with the unranked keys in bulk. New leases are renewed until the last key is written."""
    from danube_raft.client.transaction import Key, when
    from danube_raft.wire.byte_key import to_key
    from danube_raft.wire.limits import MAX_EXPIRED_LEASES

    from .revision_order import batches, rank, replay

    def count(*_: object) -> None:
        progress.done += 1

    def stop(_: object, error: DanubeRaftError) -> NoReturn:
        raise error

    unordered = ((to_key(entry.key), entry.value) for entry in entries if not rank(entry))
    store.put_many(unordered, on_result=count, on_error=stop)
    leases: dict[int, int] = {}
    renewed_at = time.monotonic()
    for batch in batches(replay(filter(rank, entries))):
        if leases and time.monotonic() > renewed_at + ttl_ms / 1_000 / RENEWALS:
            renewed_at, granted = time.monotonic(), list(leases.values())
            for at in range(0, len(granted), MAX_EXPIRED_LEASES):
                store.lease_keep_alive(*granted[at : at + MAX_EXPIRED_LEASES])
        for lease in {change.lease for change in batch if change.lease and change.lease not in leases}:
            leases[lease] = store.lease_grant(ttl_ms)
        steps = [
            Key(to_key(key)).delete() if value is None else Key(to_key(key)).put(value, lease=leases.get(lease, 0))
            for key, value, lease, *_ in batch
        ]
        store.txn(when().then(*steps))
        progress.done = min(len(entries), progress.done + sum(change.value is not None for change in batch))
