"""The JSON API of the web UI.

- Node and cluster IDs are strings, because JavaScript would round them. `fields.py` encodes keys and values.
- The cost of listing a folder does not grow with the store: folders are paginated, and counted without scanning keys.
- `is_limited` in a response means that the access key may hide a part of the result.
"""

from __future__ import annotations

import base64
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

import typer

from danube_raft.client.core import operation
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.record import LockInfo, sort_lock_queue
from danube_raft.client.sync.monitoring import open_monitoring_client, selected_cluster_id
from danube_raft.client.sync.store import MetadataStore
from danube_raft.client.transaction import Key, when
from danube_raft.client.value import RAW
from danube_raft.errors import DanubeRaftError, InvalidArgument, LeaseNotFound, PermissionDenied
from danube_raft.node.condition import FULL_DISK, LOW_SPACE
from danube_raft.wire import permissions
from danube_raft.wire.byte_key import key_bytes, prefix_end, to_key
from danube_raft.wire.client import SESSION
from danube_raft.wire.status import CLIENT_CONNECTIONS

from ..copying.dump_format import Dump
from ..diagnostics.checks import LEVELS, PROBLEM, CheckResult, run_checks
from ..diagnostics.election_log import merge_election_events
from ..diagnostics.survey import Survey, SurveyedNode, Surveyor
from ..diagnostics.top import SortColumn, collect_load
from ..json_text import is_json
from ..options import parse_duration_ms
from ..output import format_key
from . import dump_file, folder_delete
from .caller import Caller, load_caller
from .changes import list_changes
from .fields import Query, key_field, key_json, parse_number, record_json
from .leases import list_leases
from .search import search_page
from .staleness import StalenessProbe
from .versions import deleted_keys, list_versions, restore_version, version_at

MAX_SURVEY_AGE_S = 1.0
"""Browser tabs share a survey that is younger than this."""
PAGE_ENTRIES = 100
"""The number of entries on one page of a folder listing."""
CLUSTER_WIDE_CHECKS = ("majority", "digests", "alarms", "space")
"""Checks whose findings affect all clients, worst first. They precede other findings of the same level."""
MAX_LISTED_ELECTIONS = 10
MAX_LOCK_QUEUES = 50
"""The most locks whose waiters are read for one response."""
MAX_QUEUE_KEYS = 1_000
"""The most keys that are read below one lock."""
MAX_LISTED_WAITERS = 10
"""The most waiters that are named for one lock."""
MAX_PREVIEW_BYTES = 2_000
"""The length at which a value in a list is truncated."""
_KEY_EXISTS_MESSAGE = "this key already exists, so nothing was written"
_KEY_GONE_MESSAGE = "this key no longer exists, so nothing was written"


def _parse_ttl_ms(text: str) -> int:
    """The duration in a field, written as on the command line, or 0 if the field is blank."""
    try:
        return parse_duration_ms("TTL", text) if text.strip() else 0
    except typer.BadParameter as error:
        raise InvalidArgument(error.message) from None


def _parse_upload(fields: Query) -> Dump:
    """The dump in the base64 field `file`. Errors refer to it by the field `name`."""
    try:
        content = base64.b64decode(fields.get("file", ""), validate=True)
    except ValueError:
        raise InvalidArgument("the field `file` is not valid base64") from None
    return dump_file.parse_file(content, fields.get("name", "the file"))


def _severity_sort_key(result: CheckResult) -> tuple[int, int]:
    """The sort key of a check's result: its level, then the checks that affect the whole cluster."""
    rank = CLUSTER_WIDE_CHECKS.index(result.check) if result.check in CLUSTER_WIDE_CHECKS else len(CLUSTER_WIDE_CHECKS)
    return LEVELS.index(result.level), rank


def _check_same_cluster(selected_id: int, surveyed_id: int) -> list[CheckResult]:
    """Report that another cluster has taken the endpoints. The other checks would call it healthy."""
    if not selected_id or not surveyed_id or selected_id == surveyed_id:
        return []
    text = f"this is another cluster: the web UI uses cluster {selected_id}, but found cluster {surveyed_id}"
    step = "check that the nodes have their data directories. To use the new cluster, restart `danube-raft ui`"
    return [CheckResult("clusters", PROBLEM, text, step)]


def _node_json(node: SurveyedNode) -> dict[str, Any]:
    status = node.status
    member = node.member
    diagnostics = node.diagnostics
    return {
        "name": node.name,
        "node_id": str(member.get("node_id") or status.get("node_id", "")),
        "answers": bool(status),
        "has_rejected_key": node.has_rejected_key,
        **{name: member.get(name) for name in ("raft_addr", "kind", "reachable", "lag_entries")},
        **{
            name: status.get(name)
            for name in ("role", "term", "disk_free_bytes", "keys", "revision", "state_bytes", "watchers")
        },
        "quota_bytes": None if node.is_empty else status.get("quota_bytes"),
        "is_stuck": node.has_overdue_fsync,
        "low_space": node.condition.has(LOW_SPACE, FULL_DISK),
        "version": status.get("version"),
        "connections": status.get("counters", {}).get(CLIENT_CONNECTIONS),
        **{name: diagnostics.get(name, ()) for name in ("requests", "syncs")},
    }


class UiApi:
    """The API handlers, backed by a store opened with `raw=True`. All are thread-safe and may raise store errors."""

    def __init__(self, store: MetadataStore, endpoints: str, keyring: Keyring | None = None) -> None:
        self.read_handlers: dict[str, Callable[[Query], Any]] = {
            "cluster": self.cluster, "load": self.load, "folder": self.folder, "key": self.key, "locks": self.locks,
            "me": self.whoami, "search": self.search, "history": self.history, "version": self.version,
            "deleted": self.deleted, "leases": self.leases, "export": self.export_folder,
            "preview_delete": self.preview_delete, "changes": self.changes,
        }  # fmt: skip
        self.write_handlers: dict[str, Callable[[Query], Any]] = {
            "check_revision": self.check_revision,
            "put": self.put,
            "delete": self.delete,
            "restore": self.restore,
            "delete_folder": self.delete_folder,
            "find_delete": self.find_delete,
            "undo_delete": self.undo_delete,
            "preview_import": self.preview_import,
            "import": self.import_file,
        }
        self._store = store
        self._monitor = open_monitoring_client(store)
        """For the reads that the browser may repeat on its own. Others, such as a search, count as load."""
        self._endpoints = endpoints
        self._staleness = StalenessProbe(self._monitor)
        self._surveyor = Surveyor(self._monitor, endpoints, keyring=keyring)
        self._survey_lock = threading.Lock()
        self._cached_survey: Survey | None = None
        self._surveyed_at = 0.0

    def _recent_survey(self, max_age_s: float = MAX_SURVEY_AGE_S) -> Survey:
        with self._survey_lock:
            if self._cached_survey is None or time.monotonic() - self._surveyed_at > max_age_s:
                started_at = time.monotonic()
                self._cached_survey = self._surveyor.collect()
                self._surveyed_at = time.monotonic()
                if self._cached_survey.leader is not None:
                    self._staleness.note_leader(started_at)
            return self._cached_survey

    # ---------------------------------------------------------------- the cluster

    def cluster(self, _: Query) -> dict[str, Any]:
        """The check results, the nodes with their recent samples, and the latest elections."""
        survey = self._recent_survey()
        # This read also selects the client's cluster, or follows a recovery of it.
        is_available = bool(survey.leader_name) and self._staleness.can_read()
        cluster_id = next(filter(None, (node.status.get("cluster_id") for node in survey.nodes)), 0)
        checks = [
            *_check_same_cluster(selected_cluster_id(self._store), cluster_id),
            *sorted(run_checks(survey), key=_severity_sort_key),
        ]
        elections = merge_election_events(survey)
        return {
            "cluster_id": str(cluster_id or ""),
            "endpoints": self._endpoints,
            "is_available": is_available,
            "is_limited": any(not node.has_admin_status for node in survey.responding_nodes),
            "checks": [result._asdict() for result in checks],
            "nodes": [_node_json(node) for node in survey.nodes],
            "elections": [event._asdict() for event in elections[:MAX_LISTED_ELECTIONS]],
            "election_count": len(elections) if survey.nodes_with_diagnostics else None,
        }

    def whoami(self, _: Query) -> dict[str, Any]:
        """The user of the access key, and its roles.

        The name is empty for the cluster's admin and without access keys.
        """
        identity = self._monitor.whoami()
        return {"user": identity["user"], "roles": list(identity.get("roles", ()))}

    def load(self, query: Query) -> Mapping[str, object]:
        """The load statistics that `danube-raft top` shows."""
        sort_column = next((column for column in SortColumn if column == query.get("sort")), SortColumn.REQUESTS)
        return collect_load(self._monitor, self._recent_survey(10 * MAX_SURVEY_AGE_S), sort_column)

    def locks(self, _: Query) -> dict[str, Any]:
        """All locks that the user may see."""
        staleness = self._staleness.measure()
        caller = load_caller(self._monitor)
        requests = [operation.lock_list(RAW, prefix) for prefix in caller.readable_prefixes(b"")]
        pages = [self._monitor._send(request, SESSION) for request in requests]  # noqa: SLF001 -- `lock_list` takes no level
        held_locks = [lock for page, _ in pages for lock in page]
        contended_locks = [lock for lock in held_locks if lock.waiting][:MAX_LOCK_QUEUES]
        waiters = {lock.name: self._waiters(lock) for lock in contended_locks}
        locks = [
            {
                "name": format_key(lock.name),
                "left_ms": lock.left_ms,
                "waiting": lock.waiting,
                "waiters": waiters.get(lock.name, []),
                **record_json(lock.holder, MAX_PREVIEW_BYTES),
            }
            for lock in held_locks
        ]
        return {
            "locks": locks,
            "is_all": all(is_complete for _, is_complete in pages),
            "is_limited": not caller.can_read_all(b""),
            "staleness": staleness,
        }

    def _waiters(self, lock: LockInfo) -> list[dict[str, Any]]:
        """The first waiters of a lock, in queue order."""
        records = self._monitor.get_prefix(f"{lock.name}/", limit=MAX_QUEUE_KEYS, consistency=SESSION)
        queue = sort_lock_queue(lock.name, records)
        waiters = [record for record in queue if record.key != lock.holder.key]
        return [record_json(record, MAX_PREVIEW_BYTES // 10) for record in waiters[:MAX_LISTED_WAITERS]]

    def leases(self, query: Query) -> dict[str, Any]:
        """A page of leases, or a single lease, with their keys."""
        # Reads of leases go through the Raft log, so their own error would speak of a write.
        if staleness := self._staleness.measure():
            raise DanubeRaftError(staleness["cause"])
        return {**list_leases(self._monitor, query), "is_limited": not load_caller(self._monitor).permissions.admin}

    # ---------------------------------------------------------------- whole folders

    def preview_delete(self, query: Query) -> dict[str, Any]:
        """What deleting the keys below `prefix` would do, and the revision to confirm."""
        return folder_delete.preview_delete(self._store, key_field(query, "prefix"))

    def delete_folder(self, fields: Query) -> dict[str, Any]:
        """Delete the keys below `prefix`, unless one is newer than the previewed `revision`."""
        revision = parse_number(fields.get("revision", ""))
        return folder_delete.delete_folder(self._store, key_field(fields, "prefix"), revision)

    def find_delete(self, fields: Query) -> dict[str, Any]:
        """Whether the keys below `prefix` were deleted after the previewed `revision`."""
        revision = parse_number(fields.get("revision", ""))
        return folder_delete.find_delete(self._store, key_field(fields, "prefix"), revision, fields.get("ttls", ""))

    def undo_delete(self, fields: Query) -> dict[str, Any]:
        """Restore the keys below `prefix` that were deleted at `revision`."""
        revision = parse_number(fields.get("revision", ""))
        prefix = key_field(fields, "prefix")
        ttl_ms = _parse_ttl_ms(fields.get("ttl", ""))
        return folder_delete.undo_delete(self._store, prefix, revision, fields.get("ttls", ""), ttl_ms)

    def export_folder(self, query: Query) -> dict[str, Any]:
        """The dump of the keys below `prefix`."""
        return dump_file.export_folder(self._store, key_field(query, "prefix"))

    def preview_import(self, fields: Query) -> dict[str, Any]:
        """What importing `file` would do, and the revision to confirm."""
        dump = _parse_upload(fields)
        prefix = key_field(fields, "prefix")
        return dump_file.preview_import(self._store, dump, _parse_ttl_ms(fields.get("ttl", "")), prefix)

    def import_file(self, fields: Query) -> dict[str, Any]:
        """Import `file`, without overwriting keys that are newer than the previewed `revision`."""
        dump = _parse_upload(fields)
        revision = parse_number(fields.get("revision", ""))
        return dump_file.import_dump(self._store, dump, _parse_ttl_ms(fields.get("ttl", "")), revision)

    # ---------------------------------------------------------------- keys

    def folder(self, query: Query) -> dict[str, Any]:
        """The next page of keys and folders below `prefix`, from `start`. Folder names end with a slash."""
        prefix = key_field(query, "prefix")
        staleness = self._staleness.measure()
        caller = load_caller(self._monitor)
        folder_fields = {"prefix": key_json(prefix), "staleness": staleness, **_folder_permissions(caller, prefix)}
        if not caller.can_read_all(prefix):
            readable_prefixes = set(map(key_bytes, caller.readable_prefixes(prefix)))
            entries = [
                {**key_json(path), "keys": self._count_keys(path) if path in readable_prefixes else None}
                for path in caller.granted_paths(prefix)
            ]
            return {**folder_fields, "entries": entries, "next": None, "keys": None}

        start_key: bytes | None = max(prefix, key_field(query, "start"))
        entries = []
        while start_key is not None and len(entries) < PAGE_ENTRIES:
            page, start_key = self._read_entries(prefix, start_key, PAGE_ENTRIES - len(entries))
            entries += page
        return {
            **folder_fields,
            "entries": entries,
            "next": None if start_key is None else start_key.hex(),
            "keys": self._count_keys(prefix),
        }

    def _count_keys(self, prefix: bytes) -> int:
        return self._monitor.count(to_key(prefix), consistency=SESSION)

    def _read_entries(self, prefix: bytes, start_key: bytes, limit: int) -> tuple[list[dict[str, Any]], bytes | None]:
        """Group the next keys into entries. Also returns the key to continue from, or None at the end."""
        records = self._monitor.range(
            to_key(start_key), prefix_end(to_key(prefix)), limit=limit + 1, keys_only=True, consistency=SESSION
        )
        entries: dict[bytes, int | None] = {}
        """The number of keys in each folder, or None for an entry that is a key."""

        for record in records:
            key = key_bytes(record.key)
            # A leading slash is not a separator.
            slash_index = key.find(b"/", max(1, len(prefix)))
            name = key if slash_index < 0 else key[: slash_index + 1]
            if name not in entries and len(entries) == limit:
                start_key = key
                break
            entries[name] = None if slash_index < 0 else (entries.get(name) or 0) + 1
        else:
            if len(records) <= limit:
                return _entries_json(entries), None
            start_key = key + b"\0"
            if slash_index >= 0:
                # The last folder may have more keys. Count them and skip to its end: "0" is the byte after "/".
                entries[name] = self._count_keys(name)
                start_key = name[:-1] + b"0"
        return _entries_json(entries), start_key

    def key(self, query: Query) -> dict[str, Any]:
        """A record with its lease, and whether the user may write the key.

        The nodes count each denied request as an error, so a poll passes `denied_lease` back, which is not read again.
        """
        key = to_key(key_field(query, "key"))
        staleness = self._staleness.measure()
        record = self._monitor.get(key, consistency=SESSION)
        caller = load_caller(self._monitor)
        write_key = permissions.RequiredPermission(permissions.WRITE, key)
        response: dict[str, Any] = {
            "key": key_json(key),
            "may_write": caller.permissions.find_missing((write_key,)) is None,
            "record": None if record is None else record_json(record, None),
            "staleness": staleness,
        }
        if record is not None and record.lease and staleness is None:
            response |= self._read_lease_fields(caller, record.lease, query.get("denied_lease"))
        return response

    def _read_lease_fields(self, caller: Caller, lease_id: int, denied_lease: str | None) -> dict[str, Any]:
        if str(lease_id) == denied_lease:
            return {"denied_lease": denied_lease}
        try:
            lease = self._monitor.lease_time_to_live(lease_id)
        except (PermissionDenied, LeaseNotFound):
            # The lease of another user appears not to exist.
            return {} if caller.permissions.admin else {"denied_lease": str(lease_id)}
        except DanubeRaftError:
            # The leader has gone since the key was read.
            return {}
        return {"lease": {"ttl_ms": lease.ttl_ms, "left_ms": lease.left_ms, "keys": lease.keys}}

    def search(self, query: Query) -> dict[str, Any]:
        """The next keys below `prefix` whose name or value contains `text`."""
        staleness = self._staleness.measure()
        caller = load_caller(self._store)
        return {
            **search_page(self._store, caller.permissions, query),
            "is_limited": not caller.can_read_all(key_field(query, "prefix")),
            "staleness": staleness,
        }

    def deleted(self, query: Query) -> dict[str, Any]:
        """The deleted keys below `prefix` whose name contains `text`."""
        prefix = key_field(query, "prefix")
        caller = load_caller(self._store)
        return {
            **deleted_keys(self._store, caller.readable_prefixes(prefix), query.get("text", "")),
            "is_limited": not caller.can_read_all(prefix),
        }

    def history(self, query: Query) -> dict[str, Any]:
        """The retained versions and deletes of a key, newest first."""
        return list_versions(self._monitor, to_key(key_field(query, "key")))

    def version(self, query: Query) -> dict[str, Any]:
        """The whole record of a key at the revision `at`."""
        key = to_key(key_field(query, "key"))
        return record_json(version_at(self._store, key, parse_number(query.get("at", ""))), None)

    def check_revision(self, fields: Query) -> dict[str, Any]:
        """The version of a key before a write. Raises that write's conflict unless the mod_revision is `revision`."""
        key = to_key(key_field(fields, "key"))
        revision = parse_number(fields.get("revision", ""))
        record = self._store.get(key)
        current_revision = 0 if record is None else record.mod_revision
        if current_revision != revision:
            raise self._describe_conflict(key, revision)

        if record is None:
            return {"version": 0}
        return {"version": record.version, "create_revision": record.create_revision}

    def put(self, fields: Query) -> dict[str, Any]:
        """Write a key if its mod_revision still equals `revision` (0: the key must not exist). The key keeps its lease.

        Unless `force` is set, a new key or a key that holds JSON accepts only valid JSON, because a typo would break
        clients that parse the value. A new key expires after the duration `ttl`, if that is set.
        """
        key = to_key(key_field(fields, "key"))
        revision = parse_number(fields.get("revision", ""))
        text = fields.get("value", "")
        is_base64 = fields.get("encoding") == "base64"
        try:
            raw = base64.b64decode("".join(text.split()), validate=True) if is_base64 else text.encode()
        except ValueError:
            raise InvalidArgument(f"the value is not valid {fields.get('encoding', 'text')}") from None
        ttl_ms = _parse_ttl_ms(fields.get("ttl", ""))
        if ttl_ms and revision:
            raise InvalidArgument("only a new key can get a TTL")

        old_record = self._store.get(key)
        if revision and old_record is None:
            raise DanubeRaftError(_KEY_GONE_MESSAGE)
        requires_json = not fields.get("force") and (old_record is None or is_json(old_record.raw or b""))
        if requires_json and not is_json(raw):
            return {"is_no_json": True}

        if not ttl_ms:
            step = Key(key).put(raw, keep_lease=True if old_record is not None and old_record.lease else None)
            self._write_if_unchanged(key, revision, step)
        elif not self._store.compare_and_swap(key, None, raw, ttl_ms=ttl_ms):
            raise DanubeRaftError(_KEY_EXISTS_MESSAGE)
        return {}

    def delete(self, fields: Query) -> dict[str, Any]:
        """Delete a key if its mod_revision still equals `revision`."""
        key = to_key(key_field(fields, "key"))
        self._write_if_unchanged(key, parse_number(fields.get("revision", "")), Key(key).delete())
        return {}

    def restore(self, fields: Query) -> dict[str, Any]:
        """Write the value of a key at revision `at` again, if its mod_revision is still `revision` (0: absent)."""
        key = to_key(key_field(fields, "key"))
        revision = parse_number(fields.get("revision", ""))
        ttl_ms = _parse_ttl_ms(fields.get("ttl", ""))
        result = restore_version(self._store, key, parse_number(fields.get("at", "")), revision, ttl_ms)
        if result is None:
            raise self._describe_conflict(key, revision)
        return result

    def _write_if_unchanged(self, key: str | bytes, revision: int, step: Any) -> None:
        condition = Key(key).has(mod_revision=revision) if revision else Key(key).is_absent()
        if not self._store.txn(when(condition).then(step)):
            raise self._describe_conflict(key, revision)

    def _describe_conflict(self, key: str | bytes, revision: int) -> DanubeRaftError:
        if not revision:
            return DanubeRaftError(_KEY_EXISTS_MESSAGE)
        if self._store.get(key, consistency=SESSION) is None:
            return DanubeRaftError(_KEY_GONE_MESSAGE)
        return DanubeRaftError(
            "another client has changed this key in the meantime, so nothing was written: copy any edits, then reload "
            "the key"
        )

    def changes(self, query: Query) -> dict[str, Any]:
        """A page of the changes below `prefix`."""
        staleness = self._staleness.measure()
        prefix = key_field(query, "prefix")
        caller = load_caller(self._monitor)
        prefixes = caller.readable_prefixes(prefix) or [to_key(prefix)]
        return {
            **list_changes(self._monitor, prefixes, query),
            "is_limited": not caller.can_read_all(prefix),
            "are_authors_hidden": not caller.permissions.admin,
            "staleness": staleness,
        }


def _folder_permissions(caller: Caller, prefix: bytes) -> dict[str, Any]:
    """Which writes the user may start from this folder, and the size limit of an import."""
    find_missing = caller.permissions.find_missing
    write_prefix = permissions.RequiredPermission(permissions.WRITE, to_key(prefix), is_prefix=True)
    return {
        "may_delete": prefix.endswith(b"/") and find_missing((write_prefix,)) is None,
        "may_import": find_missing(permissions.ANY_WRITER) is None,
        "max_file_bytes": dump_file.MAX_FILE_BYTES,
    }


def _entries_json(entries: Mapping[bytes, int | None]) -> list[dict[str, Any]]:
    return [{**key_json(name), "keys": key_count} for name, key_count in entries.items()]
