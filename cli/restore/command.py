"""The options of `danube-raft restore`.

The rest of the package is imported when the command runs, so that `--help` stays fast.
"""

from __future__ import annotations

from typing import Annotated

import typer

from ..confirmation import DryRunOption, YesOption
from ..copying.omissions import IncludeLeasedOption, SkipUnsupportedOption
from ..options import (
    Settings,
    option_without_env,
    parse_duration_ms,
    parse_key_argument,
    with_settings,
)
from ..snapshot_source import IdentityOption
from ..timestamps import parse_time_ms
from .past_state import BackupOption, RevisionOption


@with_settings(timeout="30s")
def restore(
    settings: Settings,
    prefix: Annotated[
        str, typer.Argument(metavar="PREFIX", help="Restore the keys with this prefix.", parser=parse_key_argument)
    ],
    revision: RevisionOption = None,
    before: Annotated[
        str | None,
        option_without_env(
            "TIME", "Read the keys as they were just before TIME, which is local unless it has a zone.", "--before"
        ),
    ] = None,
    backup: BackupOption = None,
    identity: IdentityOption = None,
    exact: Annotated[bool, option_without_env(None, "Treat PREFIX as a single key.", "--exact")] = False,
    only_missing: Annotated[
        bool, option_without_env(None, "Create missing keys; do not change or delete any key.", "--only-missing")
    ] = False,
    include_leased: IncludeLeasedOption = False,
    lease_ttl: Annotated[
        str | None,
        option_without_env("TIME", "Expire the keys whose lease or TTL has ended after this time.", "--lease-ttl"),
    ] = None,
    skip_unsupported: SkipUnsupportedOption = False,
    dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Restore keys from an earlier revision or a backup.

    \b
      danube-raft history /topics/ --prefix --summary
      danube-raft restore /topics/ --revision 4711
      danube-raft restore /topics/ --before "2026-03-14 09:30"
      danube-raft restore /topics/ --from backup.snap --only-missing

    Works on a running cluster. Shows a preview and asks for confirmation. Keys created since that revision are deleted,
    unless you pass --only-missing. The changes are ordinary writes, one for each key. If the command is interrupted,
    run it again.

    Skips users, locks, elections, keys whose TTL is unknown, keys that another client's lease has now, and counters
    that would decrease. The preview lists them, sums up whose changes it would undo, and warns if the restore cannot be
    undone. Exit code 1 if you decline, if an earlier key is left out, or if a previewed change was not applied.

    To replace a whole cluster with a backup, use `danube-raft node recover`.
    """
    if revision is not None and before is not None:
        raise typer.BadParameter("use --revision or --before, not both")
    before_ms = None if before is None else parse_time_ms("--before", before)
    if revision is None and before is None and backup is None:
        raise typer.BadParameter(
            "specify the state to restore: --revision N (see `danube-raft history`), --before TIME or --from BACKUP. "
            "To replace a whole cluster, use `danube-raft node recover --from SNAPSHOT`"
        )

    from .procedure import RestoreOptions, run_restore

    ttl_ms = None if lease_ttl is None else parse_duration_ms("--lease-ttl", lease_ttl)
    options = RestoreOptions(
        prefix,
        revision,
        backup,
        exact,
        only_missing,
        include_leased,
        dry_run,
        yes,
        identity,
        before_ms,
        ttl_ms,
        skip_unsupported,
    )
    run_restore(settings, options)
