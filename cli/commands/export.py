"""`danube-raft export`: prints keys in the format that `import` reads and `dump_format.py` describes."""

from __future__ import annotations

import base64
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from itertools import chain
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ..options import Settings, parse_key_argument, with_settings
from ..output import compact_json, print_line
from ..progress import ProgressBar
from ..restore.past_state import Backup, BackupOption, RevisionOption, explain_revision_errors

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
) -> None:
    """Export keys in etcdctl's JSON format.

    \b
      danube-raft export > keys.json
      danube-raft export /topics/ | danube-raft import - --endpoints other1:7750
      danube-raft export /topics/ --revision 4711
      danube-raft export /topics/ --from backup.snap

    `danube-raft import` reads this format. --from needs no running cluster. The output includes the records of users
    (names, permissions and public keys) and of locks, which `import` skips. To take a backup, use `danube-raft snapshot
    save`.
    """
    if backup is not None:
        _print_dump(Backup(backup, revision).records(prefix), lambda: 0)
        return
    with settings.store() as store, explain_revision_errors(revision):
        pages = store.pages(prefix, revision=revision, consistency="linearizable")
        _print_dump(chain.from_iterable(pages), lambda: 0 if revision else store.count(prefix))


def _print_dump(records: Iterator[Record], fetch_total_key_count: Callable[[], int]) -> None:
    """Print the listing. Nothing is printed if the first page fails."""
    exported_count, json_header = 0, '{"kvs":['
    progress = ProgressBar("exporting", unit="keys")
    # On a terminal, the keys themselves show the progress.
    with nullcontext() if sys.stdout.isatty() else progress:
        for record in records:
            sys.stdout.write(("," if exported_count else json_header) + compact_json(_to_etcdctl_json(record)))
            progress.done = exported_count = exported_count + 1
            if exported_count == MIN_KEYS_FOR_PROGRESS_BAR:
                progress.total = fetch_total_key_count()
    print_line(f'{"" if exported_count else json_header}],"count":{exported_count}}}')


def _to_etcdctl_json(record: Record) -> dict[str, Any]:
    from danube_raft.wire.byte_key import key_bytes

    fields = {
        "key": base64.b64encode(key_bytes(record.key)).decode(),
        "create_revision": record.create_revision,
        "mod_revision": record.mod_revision,
        "version": record.version,
        "value": base64.b64encode(record.raw or b"").decode(),
    }
    return {**fields, "lease": record.lease} if record.lease else fields
