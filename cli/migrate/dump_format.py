"""The dump format: the output of `danube-raft export` and `etcdctl get --prefix "" --write-out json`.

    {"kvs": [{"key": "L2E=", "create_revision": 2, "mod_revision": 5, "version": 3, "value": "MQ==",
              "lease": 7587, "ttl_ms": 29500}, …], "count": 1}

Keys and values are base64-encoded. etcdctl omits empty and zero fields, so with --keys-only all values appear to be
empty. With --limit, `count` is still the total number of keys.

Only `export` writes two fields, and only if it could read them. `ttl_ms` is the remaining TTL of the key's lease.
`counter` states whether a key with the form of a counter is one. Without that field, the marks in the file decide.
A file with leases also has the `cluster_id` that they belong to.

`Dump` decides which keys of a file are imported, for both the command line and the web UI: `parse_dump` applies the
rules that depend only on the file, and `reject_oversized_entries` applies the rest. Every other key is either counted
or recorded with a reason.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from danube_raft.errors import InvalidArgument, Rejected
from danube_raft.wire import arguments
from danube_raft.wire.arguments import COUNTER_MARKER_KEYS_PREFIX, COUNTERS_PREFIX, RESERVED_PREFIXES, USERS_PREFIX
from danube_raft.wire.byte_key import has_prefix, key_bytes, to_key
from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES, MAX_ADVANCED_ID, MAX_INTEGER

from ..json_text import parse_input_json
from ..output import compact_json
from .key_kinds import counter_mark_key, is_lock_entry, may_be_counter, user_record_key
from .revision_order import KeyChange

if TYPE_CHECKING:
    from danube_raft.client.record import Record
    from danube_raft.wire.status import NodeStatus

REQUEST_OVERHEAD_BYTES = 160
"""The size of a guarded write besides its value and its key, which the guard repeats."""

_FORMAT_HINT = "expected the output of `danube-raft export` or `etcdctl get --write-out json`"

_MARK_VALUES = (b"", b"{}")
"""The value of a counter's mark, as it is stored and as clients see it."""
_TOP_LEVEL_FIELDS = {"header", "kvs", "count", "more"}
"""The top-level fields of etcdctl's output. `kvs` is absent if no key was found."""


class ExportedKey(NamedTuple):
    """A record, and what the record does not show. None means that a field is unknown or does not apply."""

    record: Record
    ttl_ms: int | None
    is_counter: bool | None


@dataclass
class Dump:
    """The classified content of a dump."""

    entries: dict[str | bytes, KeyChange] = field(default_factory=dict)
    counters: dict[str, int] = field(default_factory=dict)
    """The last allocated ID of each counter."""
    possible_counters: set[str] = field(default_factory=set)
    """The entries with the form of a counter for which the file does not show whether they were counters."""
    rejected_keys: dict[str | bytes, str] = field(default_factory=dict)
    """The keys that cannot be imported, each with the reason."""
    users: set[str] = field(default_factory=set)
    """User names. Users are skipped, because access keys and permissions are valid only in their own cluster."""
    lock_key_count: int = 0
    """Lock holders and waiters. They are skipped, because no client would release them in another cluster."""
    missing_key_count: int = 0
    """Keys that are included in `count` but were cut off by --limit."""
    cluster_id: object = None
    """The cluster that has issued the lease IDs, if the file names it."""
    is_from_etcdctl: bool = False

    def classify_entry(
        self, entry: KeyChange, is_counter: bool | None, reserved_values: Mapping[str | bytes, bytes | None]
    ) -> None:
        """Classify one key. `reserved_values` has the file's users and counter marks."""
        key = to_key(entry.key)
        value = entry.value or b""
        if is_lock_entry(entry.key, value, entry.lease):
            self.lock_key_count += 1
        elif not isinstance(key, str):
            self._add_entry(key, entry)
        elif may_be_counter(key, value, entry.lease):
            if is_counter or counter_mark_key(key) in reserved_values:
                self.add_counter(key, value)
            else:
                self._add_entry(key, entry)
                # A file with a reserved key also has the marks, unless its prefix excludes the counters.
                if is_counter is None and not reserved_values:
                    self.possible_counters.add(key)
        elif key.startswith(USERS_PREFIX):
            self.users.add(key.removeprefix(USERS_PREFIX))
        elif key.startswith(COUNTER_MARKER_KEYS_PREFIX):
            if value not in _MARK_VALUES:
                self.rejected_keys[key] = "the prefix is reserved for the marks of counters"
        elif reserved_values.get(user_record_key(key, value) or "") != value:
            self._add_entry(key, entry)

    def reject_entry(self, key: str | bytes, reason: str) -> None:
        """Record that an entry cannot be imported."""
        self.rejected_keys[key] = reason
        del self.entries[key]

    def reject_oversized_entries(self, max_request_bytes: int) -> None:
        """Keep only the entries that a cluster with this limit accepts."""
        for key, entry in list(self.entries.items()):
            if not fits_request(entry.key, entry.value or b"", max_request_bytes):
                self.reject_entry(key, f"key and value are too long for max_request_bytes = {max_request_bytes}")

    def pop_entries_without_ttl(self) -> list[bytes]:
        """Remove the entries that had a lease whose TTL is unknown, and return their keys."""
        keys = [entry.key for entry in self.entries.values() if entry.lease and entry.ttl_ms is None]
        for key in keys:
            del self.entries[to_key(key)]
        return keys

    def _add_entry(self, key: str | bytes, entry: KeyChange) -> None:
        """Accept or reject an ordinary key."""
        if reason := rejection_reason(key):
            self.rejected_keys[key] = reason
        elif self.entries.setdefault(key, entry).value != entry.value:
            self.rejected_keys[key] = "the key appears more than once in the file, with different values"

    def add_counter(self, key: str, value: bytes) -> None:
        """Accept or reject a counter."""
        name = key.removeprefix(COUNTERS_PREFIX)
        try:
            arguments.check_counter_name("the counter", name)
        except Rejected as error:
            self.rejected_keys[key] = error.message
            return
        # Python's `int` rejects very long digit strings.
        if len(value) > len(str(MAX_ADVANCED_ID)) or int(value) > MAX_ADVANCED_ID:
            self.rejected_keys[key] = f"the counter is above {MAX_ADVANCED_ID}, the highest value to advance to"
        else:
            self.counters[name] = max(int(value), self.counters.get(name, 0))


def format_dump(keys: Iterable[ExportedKey], cluster_id: int) -> Iterator[str]:
    """Yield the dump of `keys` in chunks, without a final newline. No chunk precedes the first key."""
    key_count = 0
    header = '{"kvs":['
    trailer = ""
    for record, ttl_ms, is_counter in keys:
        fields: dict[str, str | int] = {
            "key": base64.b64encode(key_bytes(record.key)).decode(),
            "create_revision": record.create_revision,
            "mod_revision": record.mod_revision,
            "version": record.version,
            "value": base64.b64encode(record.raw or b"").decode(),
        }
        if record.lease:
            fields["lease"] = record.lease
            trailer = f',"cluster_id":{cluster_id}'
        if ttl_ms is not None:
            fields["ttl_ms"] = ttl_ms
        if is_counter is not None:
            fields["counter"] = is_counter
        yield ("," if key_count else header) + compact_json(fields)
        key_count += 1
    yield f'{"" if key_count else header}],"count":{key_count}{trailer}}}'


def parse_dump(data: bytes, file: str, empty_values: bool) -> Dump:
    """Parse `data`, the content of `file`. Raises InvalidArgument if it is not a dump or has no values."""
    try:
        document = parse_input_json(data, float)
    except (ValueError, RecursionError) as error:
        problem = f"not valid JSON ({error})" if data.strip() else "empty"
        raise InvalidArgument(f"{file} is {problem}: {_FORMAT_HINT}") from None

    if not _has_dump_fields(document):
        raise InvalidArgument(f'{file} has no list "kvs": {_FORMAT_HINT}')
    kvs = document.get("kvs", [])
    if not isinstance(kvs, list):
        raise InvalidArgument(f'"kvs" in {file} is not a list')
    items = [_decode_entry(item, index) for index, item in enumerate(kvs)]
    if kvs and not empty_values and not any("value" in item for item in kvs):
        raise InvalidArgument(
            f"no key in {file} has a value; create the file without --keys-only, or pass --empty-values if the values "
            "really are empty"
        )

    dump = Dump(
        missing_key_count=_count_missing_keys(document, len(kvs)),
        cluster_id=document.get("cluster_id"),
        is_from_etcdctl="header" in document,
    )
    reserved_values: dict[str | bytes, bytes | None] = {
        to_key(entry.key): entry.value for entry, _ in items if has_prefix(to_key(entry.key), RESERVED_PREFIXES)
    }
    for entry, is_counter in items:
        # A key without time left has expired during the export, so it was no longer there to be copied.
        if entry.ttl_ms != 0:
            dump.classify_entry(entry, is_counter, reserved_values)
    for key in dump.rejected_keys:
        dump.entries.pop(key, None)
    return dump


def _has_dump_fields(document: Any) -> bool:
    """Whether the document lists keys, or is the output of an etcdctl that has found none."""
    if not isinstance(document, dict):
        return False
    return "kvs" in document or ("header" in document and document.keys() <= _TOP_LEVEL_FIELDS)


def _decode_entry(item: Any, index: int) -> tuple[KeyChange, bool | None]:
    """Return the key, and whether the file declares it a counter."""
    try:
        key = base64.b64decode(item["key"], validate=True)
        value = base64.b64decode(item.get("value", ""), validate=True)
    except (AttributeError, KeyError, TypeError, ValueError):
        raise InvalidArgument(f"kvs[{index}]: expected a key and a value, both in base64") from None

    try:
        lease, created, modified = (int(item.get(name, 0)) for name in ("lease", "create_revision", "mod_revision"))
        ttl_ms = int(item["ttl_ms"]) if "ttl_ms" in item else None
    except (TypeError, ValueError, OverflowError):
        raise InvalidArgument(f"kvs[{index}]: the lease, the TTL and the revisions must be integers") from None
    if ttl_ms is not None and not (lease and 0 <= ttl_ms <= MAX_INTEGER):
        raise InvalidArgument(f'kvs[{index}]: "ttl_ms" requires a "lease", and must be from 0 to {MAX_INTEGER}')

    is_counter = item.get("counter")
    if not isinstance(is_counter, bool | None):
        raise InvalidArgument(f'kvs[{index}]: "counter" must be true or false')
    return KeyChange(key, value, lease, created, modified, ttl_ms), is_counter


def rejection_reason(key: str | bytes) -> str | None:
    """Return the reason why this key cannot be written, or None if it can."""
    try:
        arguments.check_key("the key", key)
    except Rejected as error:
        return error.message
    return None


def fits_request(key: bytes, value: bytes, max_request_bytes: int) -> bool:
    """Whether a node with this limit accepts a guarded write of the value."""
    return REQUEST_OVERHEAD_BYTES + 2 * len(key) + len(value) <= max_request_bytes


def read_request_limit(status: NodeStatus) -> int:
    """A node's `max_request_bytes`. Releases that do not report it have the default."""
    return status.get("max_request_bytes", DEFAULT_MAX_REQUEST_BYTES)


def _count_missing_keys(document: dict[str, Any], listed_count: int) -> int:
    """The number of keys cut off by --limit; at least 1 if `more` is set."""
    try:
        min_missing_count = 1 if document.get("more", False) is True else 0
        return max(int(document.get("count", 0)) - listed_count, min_missing_count)
    except (TypeError, ValueError, OverflowError):
        raise InvalidArgument('"count" must be the number of keys') from None
