"""The steps of a restore: read the source, compare, preview, confirm, save the checkpoint, write, report."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Iterator
from itertools import chain, takewhile
from typing import NamedTuple

import typer

from danube_raft.errors import Compacted, DanubeRaftError
from danube_raft.kv.gc_tuning import gc_paused
from danube_raft.wire.byte_key import key_bytes

from ..confirmation import confirm_changes
from ..copying.cluster import RestoreScope, RestoreTally, record_to_key_version, write_plan
from ..copying.key_kinds import user_record_key
from ..copying.omissions import fail_for_omissions
from ..copying.plan import KeyVersion, RestorePlan, build_plan
from ..copying.undo import find_undo_obstacles
from ..exit_codes import FAILED
from ..options import Settings
from ..output import Format, fail, format_key, print_line, show_json, warn, warn_if_incomplete
from ..progress import ProgressBar
from ..timestamps import format_time
from . import preview
from .authors import summarize_authors
from .checkpoint import Checkpoint, find_checkpoint_revision
from .past_state import Backup, explain_revision_errors
from .point_in_time import PointInTime, select_point_in_time


class RestoreOptions(NamedTuple):
    """The options of the command."""

    prefix: str | bytes
    revision: int | None
    backup: str | None
    exact: bool
    only_missing: bool
    include_leased: bool
    dry_run: bool
    yes: bool
    identity_file: str | None = None
    before_ms: int | None = None
    lease_ttl_ms: int | None = None
    skip_unsupported: bool = False


class RestoreSource(NamedTuple):
    """The state to restore. A backup needs no checkpoint."""

    versions: list[KeyVersion]
    revision: int
    point_in_time: PointInTime | None
    foreign_cluster_id: int | None = None
    """The ID of the source if it is another cluster; 0 for etcd."""
    checkpoint: Checkpoint | None = None
    unsupported_keys: frozenset[bytes] = frozenset()


def run_restore(settings: Settings, options: RestoreOptions) -> None:
    """Run the command. Raises typer.Exit if the user declines or a key is left out."""
    is_json = settings.format() is Format.JSON
    with settings.store(raw=True) as store:
        scope = RestoreScope(store, options.prefix, options.exact)
        # Millions of tuples without cycles would trigger the garbage collector again and again.
        with gc_paused():
            source = _read_source(scope, options)
            _reject_future_time(source.point_in_time)
            plan = _plan_restore(scope, source, options)

        undo_obstacles = find_undo_obstacles(plan, scope.history_limits(), scope.max_request_bytes)
        authors = summarize_authors(scope, plan, source.revision if source.foreign_cluster_id is None else None)
        point = source.point_in_time
        time_fields = {"revision": point.revision, "latest_revision": point.latest_revision} if point else {}
        if options.dry_run and is_json:
            show_json(preview.plan_to_json(plan, authors, undo_obstacles) | time_fields)
        else:
            plan_lines = preview.format_plan_lines(plan, authors, undo_obstacles, list_all_keys=options.dry_run)
            for text in chain(point.format_lines(options.backup is not None) if point else (), plan_lines):
                print(text, file=sys.stderr if is_json else sys.stdout)
            sys.stdout.flush()
        if options.dry_run:
            return

        if options.yes and point and point.is_ambiguous:
            fail(
                "nothing was restored, because a clock jump makes --before ambiguous: confirm the preview without "
                f"--yes, or use --revision {point.revision} or --revision {point.latest_revision}",
                FAILED,
            )
        if options.yes and options.backup is not None and point and point.is_after_history:
            fail(
                f"nothing was restored, because the backup ends before {format_time(point.time_ms)}: use a later "
                "backup, or omit --before to restore the last revision of this one",
                FAILED,
            )

        tally = RestoreTally()
        if plan.changes or plan.counters:
            if not options.yes:
                confirm_changes("nothing was restored")
            _apply_plan(scope, source, plan, tally)

    if source.checkpoint is not None and not tally.failure_count:
        source.checkpoint.delete()
    if is_json:
        show_json(preview.restore_result_to_json(plan, tally) | time_fields)
    else:
        for text in preview.format_result_lines(plan, tally):
            print_line(text)
    if tally.failure_count:
        fail(
            f"{tally.failure_count:,} of the previewed changes were not applied; run the command again to review them",
            FAILED,
        )
    fail_for_omissions(plan.omitted_count, options.skip_unsupported)


def _read_source(scope: RestoreScope, options: RestoreOptions) -> RestoreSource:
    cluster_id = scope.status["cluster_id"]
    if options.backup is not None:
        backup = Backup(options.backup, options.revision, options.identity_file)
        if backup.cluster_id != cluster_id:
            warn("the backup is from another cluster, or from this cluster before a recovery or migration")
        point = None if options.before_ms is None else backup.rewind_to(options.before_ms)
        return RestoreSource(
            list(_read_key_versions_from_backup(backup, scope)),
            backup.revision,
            point,
            None if backup.cluster_id == cluster_id else backup.cluster_id,
            unsupported_keys=frozenset(filter(scope.covers, backup.unsupported_keys)),
        )

    point = None if options.before_ms is None else _find_point_in_time(scope, options.before_ms)
    revision = point.revision if point else options.revision
    assert revision is not None
    checkpoint = Checkpoint(cluster_id, key_bytes(scope.prefix), scope.exact, revision, options.before_ms)
    with explain_revision_errors(revision):
        try:
            with ProgressBar(f"reading revision {revision}", unit="keys") as progress:
                versions = list(_with_progress(scope.versions_at(revision), progress))
        except Compacted:
            saved_versions = checkpoint.load()
            if saved_versions is None:
                raise
            versions = saved_versions
    return RestoreSource(versions, revision, point, checkpoint=checkpoint)


def _find_point_in_time(scope: RestoreScope, time_ms: int) -> PointInTime:
    earliest, latest = scope.store.revisions_before(time_ms, consistency="linearizable")
    saved_revision = find_checkpoint_revision(scope.status["cluster_id"], key_bytes(scope.prefix), scope.exact, time_ms)
    # New writes never move the earliest crossing, but a compaction can remove it.
    if saved_revision and not scope.store.audit([saved_revision], consistency="linearizable"):
        return PointInTime(time_ms, saved_revision, latest or saved_revision, {})
    retained_revisions = range(scope.status.get("compaction_revision") or 1, scope.store.revision() + 1)
    return select_point_in_time(time_ms, (earliest, latest), retained_revisions, scope.store.audit)


def _reject_future_time(point: PointInTime | None) -> None:
    """A time that a revision has reached is valid, even if the clock of this host is behind."""
    if point and point.is_after_history and point.time_ms > 1_000 * time.time():
        raise typer.BadParameter(
            f"--before {format_time(point.time_ms)} is in the future. A time is local unless it has a zone"
        )


def _read_key_versions_from_backup(backup: Backup, scope: RestoreScope) -> Iterator[KeyVersion]:
    # In its own cluster, a key keeps its deadline, so that a restore revives nothing that has expired. Only an admin
    # may read the cluster's time.
    cluster_ms = scope.status.get("cluster_time_ms") if backup.cluster_id == scope.status["cluster_id"] else 0
    records = backup.records(scope.prefix)
    if scope.exact:
        records = takewhile(lambda record: record.key == scope.prefix, records)
    for record in records:
        user_key = user_record_key(record.key, record.raw or b"")
        user_record = next(backup.records(user_key), None) if user_key else None
        is_user_copy = user_record is not None and (user_record.key, user_record.raw) == (user_key, record.raw)
        has_own_ttl = backup.is_private_lease(record.lease)
        version = record_to_key_version(record, backup.is_counter(record.key), is_user_copy, has_own_ttl)
        if record.lease and cluster_ms is not None:
            version = version._replace(ttl_ms=backup.remaining_ttl_ms(record.lease, cluster_ms) or 0)
        yield version


def _plan_restore(scope: RestoreScope, source: RestoreSource, options: RestoreOptions) -> RestorePlan:
    if not source.versions and not scope.exact:
        source_text = "in the backup" if options.backup else f"at revision {source.revision}"
        warn(f"no key starts with {format_key(scope.prefix)} {source_text}")

    lease_rule = scope.read_lease_rule(source.versions, source.foreign_cluster_id, options.include_leased)
    target_versions: Iterable[KeyVersion] = source.versions
    if ttl_ms := options.lease_ttl_ms:
        target_versions = (version._replace(ttl_ms=ttl_ms) if version.lease else version for version in source.versions)

    with ProgressBar("comparing with the current keys", unit="keys") as progress:
        current_versions = _with_progress(scope.current_versions(), progress)
        plan = build_plan(
            target_versions,
            current_versions,
            lease_rule,
            scope.max_request_bytes,
            only_missing=options.only_missing,
            unsupported_keys=source.unsupported_keys,
        )
    plan.omitted_count += len(source.unsupported_keys)
    return plan


def _with_progress(versions: Iterable[KeyVersion], progress: ProgressBar) -> Iterator[KeyVersion]:
    for progress.done, version in enumerate(versions, 1):
        yield version


def _apply_plan(scope: RestoreScope, source: RestoreSource, plan: RestorePlan, tally: RestoreTally) -> None:
    if source.checkpoint is not None and len(plan.changes) > 1:
        source.checkpoint.save(source.versions)
    tally.start_revision = scope.store.revision(consistency="linearizable")
    print(f"the revision before this run is {tally.start_revision}", file=sys.stderr)

    with warn_if_incomplete("restore"):
        try:
            with ProgressBar("restoring", len(plan.changes), "keys") as progress:
                write_plan(scope, plan, tally, progress.set_completed_count)
        except (DanubeRaftError, KeyboardInterrupt):
            print(*preview.format_interrupted_restore(plan, tally), sep="\n", file=sys.stderr)
            raise
