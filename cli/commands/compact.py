"""`danube-raft compact`: drop old revisions on request. Nodes also compact automatically when the history is full."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

import typer

from danube_raft.errors import Compacted

from ..options import Settings, with_settings
from ..output import show_result
from ..progress import ProgressBar

BATCH_REVISIONS = 5_000
"""Revisions per request. A node serves no clients while it compacts, so automatic compaction uses the same step."""


@with_settings(timeout="30s")
def compact(
    settings: Settings,
    revision: Annotated[
        int | None,
        typer.Argument(metavar="[REVISION]", min=1, help="Oldest revision to keep. [default: the current revision]"),
    ] = None,
) -> None:
    """Drop the history before a revision to free space.

    \b
      danube-raft compact

    Current keys and values are not affected. Afterwards, reads at older revisions fail, and a watch must start at
    a later revision.
    """
    with settings.store() as store:
        current_revision = store.revision(consistency="linearizable")
        revision = revision or current_revision
        if revision > current_revision:
            raise typer.BadParameter(f"REVISION {revision}: the store is at revision {current_revision}")

        old_compaction_revision = store.status()["compaction_revision"]
        with ProgressBar("compacting", max(0, revision - old_compaction_revision), "revisions") as progress:
            for batch_end_revision in range(old_compaction_revision + BATCH_REVISIONS, revision, BATCH_REVISIONS):
                with suppress(Compacted):  # automatic compaction may run concurrently
                    store.compact(batch_end_revision)
                progress.done = batch_end_revision - old_compaction_revision
            compaction_revision = store.compact(revision)

    show_result(
        settings.format(), {"compaction_revision": compaction_revision}, f"compacted to revision {compaction_revision}"
    )
