"""`danube-raft quota`: show and change the size at which the store rejects writes that need space."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Annotated

import typer

from danube_raft.errors import DanubeRaftError

from ..consistency import CopyConsistency, CopyConsistencyOption, explain_consistency
from ..options import Settings, command_group, with_settings
from ..output import Format, format_bytes, format_table, show_json, show_result, warn

app = command_group(
    "quota",
    """Show or change the store's quota.

    The quota limits the total size of the keys, their history and the leases. It is the same on all nodes. These
    commands require an admin's access key.

    \b
      danube-raft quota show
      danube-raft quota set 4GiB
    """,
)


@app.command()
@with_settings()
def show(settings: Settings, consistency: CopyConsistencyOption = CopyConsistency.LINEARIZABLE) -> None:
    """Show the quota, the size of the store, and the ten largest prefixes.

    LIVE is the size of the current values. HISTORY is the size of past versions and deleted keys, which `danube-raft
    compact` frees. Leases belong to no prefix, and are listed below the prefixes.
    """
    from ..diagnostics.space import describe_leases, describe_usage

    output_format = settings.format()
    prefixes = None
    groups = None
    lease_count = 0
    with settings.store() as store, explain_consistency(consistency, "result"):
        quota = store.quota(consistency=consistency.value)
        try:
            ranking = store._rank_prefixes(10, consistency.value)  # noqa: SLF001 -- groups are not in the public API
            prefixes = ranking.result()
            groups = ranking.list_groups()
        except DanubeRaftError as error:
            warn(f"cannot list the largest prefixes: {error}")
        if output_format is not Format.JSON:
            with suppress(DanubeRaftError):
                lease_count = store.status().get("leases", 0)

    if output_format is Format.JSON:
        show_json({**quota, "prefixes": prefixes, "prefix_groups": groups})
        return
    show_result(output_format, dict(quota), describe_usage(quota))
    # Scripts parse stdout as a single result, so the details go to stderr.
    sys.stdout.flush()
    if groups:
        rows = [
            (
                size["prefix"] or "(other)",
                format_bytes(size["live_bytes"]),
                format_bytes(size["history_bytes"]),
                f"{size['largest_key']} ({format_bytes(size['largest_key_bytes'])})",
            )
            for size in groups
        ]
        print(
            "", *format_table(("PREFIX", "LIVE", "HISTORY", "LARGEST KEY"), rows, sys.stderr), sep="\n", file=sys.stderr
        )
    if lease_count:
        print("", describe_leases(lease_count), sep="\n", file=sys.stderr)


@app.command("set")
@with_settings()
def set_quota(
    settings: Settings,
    size: Annotated[
        str, typer.Argument(metavar="SIZE", help="New quota, from 1MiB to 1024GiB. A bare number means bytes.")
    ],
) -> None:
    """Change the quota on all nodes.

    A quota below the size of the store discards nothing. Writes that need space then fail, while reads and deletes
    continue. A quota that does not fit in the memory of a voter is set with a warning.
    """
    from ..diagnostics.memory import check_quota_fits_cluster
    from ..diagnostics.space import FULL_STORE_REMEDY, check_history_fits_quota

    quota_bytes = _parse_quota(size)
    with settings.store() as store:
        quota = store.set_quota(quota_bytes)
        previous_quota = format_bytes(quota["previous_quota_bytes"])
        show_result(
            settings.format(), dict(quota), f"changed the quota from {previous_quota} to {format_bytes(quota_bytes)}"
        )
        if quota["state_bytes"] >= quota_bytes:
            warn(
                f"the store uses {format_bytes(quota['state_bytes'])}, so it rejects writes that need space; "
                f"{FULL_STORE_REMEDY}"
            )

        # The quota has been changed, so a failure to give advice must not fail the command.
        with suppress(DanubeRaftError):
            status = store.status()
            findings = check_history_fits_quota([status], quota_bytes) + check_quota_fits_cluster(status, quota_bytes)
            for finding in findings:
                warn(f"{finding.text}; {finding.advice}")


def _parse_quota(text: str) -> int:
    """Parse a size as the setting `quota_bytes` does. Raises typer.BadParameter."""
    from danube_raft.config.values import parse_setting
    from danube_raft.wire.limits import MAX_QUOTA_BYTES, MIN_QUOTA_BYTES

    try:
        quota_bytes: int = parse_setting("quota_bytes", "int", text)
    except ValueError as error:
        raise typer.BadParameter(f"SIZE {text!r}: {error}") from None
    if not MIN_QUOTA_BYTES <= quota_bytes <= MAX_QUOTA_BYTES:
        raise typer.BadParameter(
            f"SIZE {text!r} is {quota_bytes} bytes: expected {MIN_QUOTA_BYTES >> 20}MiB to {MAX_QUOTA_BYTES >> 30}GiB"
        )
    return quota_bytes
