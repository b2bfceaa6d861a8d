"""`danube-raft export`: prints keys in the format that `import` reads and `dump_format.py` describes."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from itertools import chain
from typing import TYPE_CHECKING, Annotated

import typer

from ..consistency import CopyConsistency, CopyConsistencyOption, explain_consistency
from ..options import Settings, parse_key_argument, with_settings
from ..output import print_line
from ..progress import ProgressBar
from ..restore.past_state import Backup, BackupOption, RevisionOption, explain_revision_errors
from ..snapshot_source import IdentityOption

if TYPE_CHECKING:
    from danube_raft.client.record import Record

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
) -> None:
    """Export keys in etcdctl's JSON format.

    \b
      (umask 077 && danube-raft export > keys.part) && mv keys.part keys.json
      danube-raft export /topics/ | danube-raft import - --endpoints other1:7750
      danube-raft export /topics/ --revision 4711
      danube-raft export /topics/ --from backup.snap

    `danube-raft import` reads this format. --from needs no running cluster. The output includes the records of users
    (names, permissions and public keys) and of locks, which `import` skips. To take a backup, use `danube-raft snapshot
    save`.
    """
    if backup is not None:
        _print_dump(Backup(backup, revision, identity).records(prefix), lambda: 0)
        return

    with explain_consistency(consistency, "export"), settings.store() as store, explain_revision_errors(revision):
        pages = store.pages(prefix, revision=revision, consistency=consistency)
        _print_dump(chain.from_iterable(pages), lambda: 0 if revision else store.count(prefix, consistency=consistency))


def _print_dump(records: Iterator[Record], fetch_total_key_count: Callable[[], int]) -> None:
    """Print the listing. Nothing is printed if the first page fails."""
    from ..migrate.dump_format import format_dump

    progress = ProgressBar("exporting", unit="keys")

    def with_progress() -> Iterator[Record]:
        for progress.done, record in enumerate(records, 1):
            if progress.done == MIN_KEYS_FOR_PROGRESS_BAR:
                progress.total = fetch_total_key_count()
            yield record

    # On a terminal, the keys themselves show the progress.
    with nullcontext() if sys.stdout.isatty() else progress:
        for chunk in format_dump(with_progress()):
            sys.stdout.write(chunk)
    print_line("")
