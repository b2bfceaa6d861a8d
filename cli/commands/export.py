"""`danube-raft export`: prints keys in the format that `import` reads and `dump_format.py` describes."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from typing import TYPE_CHECKING, Annotated

import typer

from ..consistency import CopyConsistency, CopyConsistencyOption, explain_consistency
from ..copying.omissions import SKIP_OPTION, SkipUnsupportedOption, fail_for_omissions
from ..options import Settings, parse_key_argument, with_settings
from ..output import print_line, warn
from ..progress import ProgressBar
from ..restore.past_state import Backup, BackupOption, RevisionOption, explain_revision_errors
from ..snapshot_source import IdentityOption

if TYPE_CHECKING:
    from ..copying.dump_format import ExportedKey

MIN_KEYS_FOR_PROGRESS_BAR = 10_000
"""An export of fewer keys is too quick for a progress bar."""


@with_settings()
def export(
    settings: Settings,
    prefix: Annotated[
        str, typer.Argument(metavar="[PREFIX]", help="Export only keys with this prefix.", parser=parse_key_argument)
    ] = "",
    revision: RevisionOption = None,
    backup: BackupOption = None,
    consistency: CopyConsistencyOption = CopyConsistency.LINEARIZABLE,
    identity: IdentityOption = None,
    skip_unsupported: SkipUnsupportedOption = False,
) -> None:
    """Export keys in etcdctl's JSON format.

    \b
      (umask 077 && danube-raft export > keys.part) && mv keys.part keys.json
      danube-raft export /topics/ | danube-raft import - --endpoints other1:7750
      danube-raft export /topics/ --revision 4711
      danube-raft export /topics/ --from backup.snap

    `danube-raft import` reads this format, which also records remaining TTLs and counters. --from needs no running
    cluster. The output includes the records of users (names, permissions and public keys) and of locks, which `import`
    skips. To take a backup, use `danube-raft snapshot save`.
    """
    from danube_raft.wire.byte_key import key_bytes

    from ..copying.export_source import read_exported_keys

    if backup is not None:
        source = Backup(backup, revision, identity)
        _print_dump(source.exported_keys(prefix), source.cluster_id, lambda: 0)
        omitted_count = sum(key.startswith(key_bytes(prefix)) for key in source.unsupported_keys)
        fail_for_omissions(omitted_count, skip_unsupported)
        return

    with explain_consistency(consistency, "export"), settings.store() as store, explain_revision_errors(revision):
        keys = read_exported_keys(store, prefix, revision, consistency.value)
        cluster_id = store.status()["cluster_id"]
        _print_dump(keys, cluster_id, lambda: 0 if revision else store.count(prefix, consistency=consistency.value))


def _print_dump(keys: Iterator[ExportedKey], cluster_id: int, fetch_total_key_count: Callable[[], int]) -> None:
    """Print the listing. Nothing is printed if the first page fails."""
    from ..copying.dump_format import format_dump

    progress = ProgressBar("exporting", unit="keys")
    no_ttl_count = 0

    def with_progress() -> Iterator[ExportedKey]:
        nonlocal no_ttl_count
        for progress.done, key in enumerate(keys, 1):
            if progress.done == MIN_KEYS_FOR_PROGRESS_BAR:
                progress.total = fetch_total_key_count()
            if key.record.lease and key.ttl_ms is None:
                no_ttl_count += 1
            yield key

    # On a terminal, the keys themselves show the progress.
    with nullcontext() if sys.stdout.isatty() else progress:
        for chunk in format_dump(with_progress(), cluster_id):
            sys.stdout.write(chunk)
    print_line("")
    if no_ttl_count:
        warn(
            f"keys exported without their TTL: {no_ttl_count:,}. Their lease has ended or belongs to another user, or "
            f"the read was stale. `import` will require --lease-ttl or {SKIP_OPTION}"
        )
