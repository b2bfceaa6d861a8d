"""`danube-raft doctor`: runs the checks in `checks.py` and prints one line per finding."""

from __future__ import annotations

import typer

from ..exit_codes import FAILED, NO_CONNECTION
from ..options import Settings, with_settings
from ..output import escape_controls, show

DIAGNOSTICS_TIMEOUT = "2s"
"""The default timeout. It is short because these commands are often run while a node is down."""


@with_settings(timeout=DIAGNOSTICS_TIMEOUT)
def doctor(settings: Settings) -> None:
    """Diagnose the cluster and suggest fixes.

    Queries all members, whichever endpoint you specify, and changes nothing. The checks cover readiness, quorum,
    elections, disk and network latency, memory, file descriptors, clock skew, versions, learners and backups.

    Exits with code 1 if a check finds a problem, and with code 4 if no node responds.
    """
    from danube_raft.client.core.keyring import Keyring

    from .checks import PROBLEM, run_checks
    from .survey import Surveyor

    with settings.store() as store:
        survey = Surveyor(store, settings.endpoints, keyring=Keyring(key_file=settings.key_file)).collect()
    results = run_checks(survey)

    lines = []
    for check, level, text, advice in results:
        level_text = level.upper() if level == PROBLEM else level
        advice_text = f" -> {advice}" if advice else ""
        lines.append(escape_controls(f"{level_text:8} {check:12} {text}{advice_text}"))
    header = ("CHECK", "LEVEL", "FINDING", "ADVICE")
    show(settings.format(), [result._asdict() for result in results], header, results, lines)

    if not survey.responding_nodes:
        raise typer.Exit(NO_CONNECTION)
    if any(result.level == PROBLEM for result in results):
        raise typer.Exit(FAILED)
