"""`danube-raft doctor`: the checks of `checks.py`, one line each."""

from __future__ import annotations

import typer

from ..exit_codes import FAILED, NO_CONNECTION
from ..options import Settings, with_settings
from ..output import printable, show

LOOK_TIMEOUT = "2s"
"""Short, since people often look because a node is dead."""


@with_settings(timeout=LOOK_TIMEOUT)
def doctor(settings: Settings) -> None:
    """Check the cluster, and say what is wrong and what to do. Changes nothing.

    Asks all members, whichever endpoint you give: whether they are ready, how many may fail, why the leader has changed, disks, round
    trips, memory, file descriptors, clocks, versions, learners and backups. Exit code 1 if there is a problem, 4 if no node answers.
    """
    from .checks import PROBLEM, run_all
    from .survey import Surveyor

    with settings.store() as store:
        survey = Surveyor(store, settings.endpoints).take()
    results = run_all(survey)
    lines = (
        printable(
            f"{level.upper() if level == PROBLEM else level:8} {check:12} {text}"
            + (f" -> {step}" if step else "")
        )
        for check, level, text, step in results
    )
    show(
        settings.format(),
        [result._asdict() for result in results],
        ("CHECK", "LEVEL", "FOUND", "WHAT TO DO"),
        results,
        lines,
    )
    if not survey.answering:
        raise typer.Exit(NO_CONNECTION)
    if any(result.level == PROBLEM for result in results):
        raise typer.Exit(FAILED)
