"""`danube-raft compact`: drop old revisions now. Nodes do that by themselves when the history exceeds its limits."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

import typer

from ..options import Settings, with_settings
from ..output import show_result
from ..progress import ProgressBar

AT_ONCE = 5_000
"""Revisions in one request. No node serves others while it compacts, so the nodes do as much at once by themselves."""


@with_settings(timeout="30s")
def compact(
    settings: Settings,
    revision: Annotated[
        int | None,
        typer.Argument(
            metavar="[REVISION]", min=1, help="The oldest one to keep. [default: the present one]"
        ),
    ] = None,
) -> None:
    """Drop the history before a revision, to make room in the store.

    \b
      danube-raft compact

    Keys and their values stay. Reads at older revisions fail afterwards, and so do watches that would begin there.
    """
    from danube_raft.errors import Compacted

    with settings.store() as store:
        present = store.revision(consistency="linearizable")
        revision = revision or present
        if revision > present:
            raise typer.BadParameter(f"REVISION {revision}: the store is at revision {present}")
        oldest = store.status()["compaction_revision"]
        with ProgressBar("compacting", max(0, revision - oldest), "revisions") as progress:
            for step in range(oldest + AT_ONCE, revision, AT_ONCE):
                with suppress(Compacted):  # the nodes may do it at the same time
                    store.compact(step)
                progress.done = step - oldest
            compacted = store.compact(revision)
    show_result(settings.format(), {"compaction_revision": compacted}, f"compacted to revision {compacted}")
