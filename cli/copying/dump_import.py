"""Plans the import of a dump, for the command line and the web UI. `plan.py` has the rules."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from danube_raft.kv.accounts import Permission
from danube_raft.kv.permissions import EffectivePermissions
from danube_raft.wire import permissions
from danube_raft.wire.byte_key import to_key

from .cluster import RestoreScope
from .dump_format import Dump
from .plan import RestorePlan, SkipReason, build_plan


class ImportPlan(NamedTuple):
    """The plan for the keys that this user may write, and the reason for each other key of the file."""

    plan: RestorePlan
    rejected_keys: dict[bytes, str]
    possible_counters: list[bytes]
    """Imported as ordinary keys, although the file does not show whether they were counters."""


def parse_permissions(identity: Mapping[str, Any]) -> EffectivePermissions:
    """The permissions in the result of `whoami`."""
    roles = {role: [Permission(*row) for row in grants] for role, grants in identity.get("roles", {}).items()}
    return EffectivePermissions(identity["admin"], tuple(identity["read"]), tuple(identity["write"]), roles)


def plan_import(scope: RestoreScope, dump: Dump, ttl_ms: int = 0, include_leased: bool = False) -> ImportPlan:
    """Compare the file with the cluster. A `ttl_ms` replaces the TTLs of the file."""
    user_permissions = parse_permissions(scope.store.whoami())
    rejected_keys = dict(dump.rejected_keys)
    versions = []
    for key, version in sorted(dump.versions.items()):
        if user_permissions.admin or not user_permissions.find_missing(
            permissions.write_key(to_key(key), reveals_value=True)
        ):
            versions.append(version._replace(ttl_ms=ttl_ms) if ttl_ms and version.lease else version)
        else:
            rejected_keys[key] = "you lack the permission to read and write the key"

    current_versions = list(scope.current_versions_of([version.key for version in versions]))
    lease_rule = scope.read_lease_rule(versions, dump.cluster_id, include_leased)
    plan = build_plan(versions, current_versions, lease_rule, scope.max_request_bytes)

    # A higher counter repeats none of the file's IDs, which is all that an import asks of it.
    plan.unchanged_count += len(plan.skipped.pop(SkipReason.COUNTER, ()))
    for key in dump.user_keys:
        plan.skip(SkipReason.USER, key)

    settled_keys = {version.key for version in current_versions if version.is_counter}.union(*plan.skipped.values())
    unmarked_keys = [version.key for version in versions if version.is_counter is None and dump.may_have_counters]
    return ImportPlan(plan, rejected_keys, [key for key in unmarked_keys if key not in settled_keys])
