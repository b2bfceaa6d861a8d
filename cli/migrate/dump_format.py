"""The dump format: the output of `danube-raft export` and `etcdctl get --prefix "" --write-out json`.

    {"kvs": [{"key": "L2E=", "create_revision": 2, "mod_revision": 5, "version": 3, "value": "MQ==",
              "lease": 7587}, …], "count": 1}

Keys and values are base64-encoded. etcdctl omits empty and zero fields, so with --keys-only all values appear to be
empty. With --limit, `count` is still the total number of keys.

`Dump` decides which keys of a file are imported, for both the command line and the web UI: `parse_dump` applies the
rules that depend only on the file, and `select_entries` applies the rest. Every other key is either counted or recorded
with a reason.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from danube_raft.errors import InvalidArgument, Rejected
from danube_raft.wire import arguments
from danube_raft.wire.arguments import COUNTER_MARKER_KEYS_PREFIX, COUNTERS_PREFIX, LEGACY_USERS_PREFIX, USERS_PREFIX
from danube_raft.wire.byte_key import key_bytes, to_key
from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES, MAX_ADVANCED_ID

from ..output import compact_json
from .revision_order import KeyChange

if TYPE_CHECKING:
    from danube_raft.client.record import Record
    from danube_raft.wire.status import NodeStatus

REQUEST_OVERHEAD_BYTES = 160
"""The size of a guarded write besides its value and its key, which the guard repeats."""

_FORMAT_HINT = "expected the output of `danube-raft export` or `etcdctl get --write-out json`"

_COUNTER_VALUE_PATTERN = re.compile(rb"[1-9][0-9]*")
_TOP_LEVEL_FIELDS = {"header", "kvs", "count", "more"}
"""The top-level fields of etcdctl's output. `kvs` is absent if no key was found."""


@dataclass
class Dump:
    """The classified content of a dump."""

    entries: dict[str | bytes, KeyChange] = field(default_factory=dict)
    counters: dict[str, int] = field(default_factory=dict)
    """The last allocated ID of each counter."""
    rejected_keys: dict[str | bytes, str] = field(default_factory=dict)
    """The keys that cannot be imported, each with the reason."""
    skipped_leased_keys: list[bytes] = field(default_factory=list)
    """The keys that are skipped because they had a lease. A dump has no TTLs."""
    users: set[str] = field(default_factory=set)
    """User names. Users are skipped, because access keys and permissions are valid only in their own cluster."""
    lock_key_count: int = 0
    """Lock holders and waiters. They are skipped, because no client would release them in another cluster."""
    missing_key_count: int = 0
    """Keys that are included in `count` but were cut off by --limit."""

    def classify_entry(self, entry: KeyChange) -> None:
        """Classify one key."""
        key = to_key(entry.key)
        value = entry.value or b""
        lease = entry.lease
        if not isinstance(key, str):
            self._add_entry(key, entry)
        elif key.startswith(COUNTERS_PREFIX) and _COUNTER_VALUE_PATTERN.fullmatch(value):
            self._add_counter(key, value)
        elif key.startswith(USERS_PREFIX) or (key.startswith(LEGACY_USERS_PREFIX) and is_user_record(value)):
            self.users.add(key.removeprefix(USERS_PREFIX).removeprefix(LEGACY_USERS_PREFIX))
        elif key.startswith(COUNTER_MARKER_KEYS_PREFIX):
            return
        elif lease and key.endswith(f"/{lease}"):
            self.lock_key_count += 1
        else:
            self._add_entry(key, entry)

    def select_entries(self, max_request_bytes: int, *, include_leased: bool) -> None:
        """Keep only the entries to write to a cluster with this limit. Keys that had a lease need `include_leased`."""
        for key, entry in list(self.entries.items()):
            if not fits_request(entry.key, entry.value or b"", max_request_bytes):
                self.rejected_keys[key] = f"key and value are too long for max_request_bytes = {max_request_bytes}"
                del self.entries[key]
            elif entry.lease and not include_leased:
                self.skipped_leased_keys.append(entry.key)
                del self.entries[key]

    def _add_entry(self, key: str | bytes, entry: KeyChange) -> None:
        """Accept or reject an ordinary key."""
        if reason := rejection_reason(key):
            self.rejected_keys[key] = reason
        elif self.entries.setdefault(key, entry).value != entry.value:
            self.rejected_keys[key] = "the key appears more than once in the file, with different values"

    def _add_counter(self, key: str, value: bytes) -> None:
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


def format_dump(records: Iterable[Record]) -> Iterator[str]:
    """Yield the dump of `records` in chunks, without a final newline. No chunk precedes the first record."""
    key_count = 0
    header = '{"kvs":['
    for record in records:
        fields: dict[str, str | int] = {
            "key": base64.b64encode(key_bytes(record.key)).decode(),
            "create_revision": record.create_revision,
            "mod_revision": record.mod_revision,
            "version": record.version,
            "value": base64.b64encode(record.raw or b"").decode(),
        }
        if record.lease:
            fields["lease"] = record.lease
        yield ("," if key_count else header) + compact_json(fields)
        key_count += 1
    yield f'{"" if key_count else header}],"count":{key_count}}}'


def parse_dump(data: bytes, file: str, empty_values: bool) -> Dump:
    """Parse `data`, the content of `file`. Raises InvalidArgument if it is not a dump or has no values."""
    try:
        document = json.loads(data)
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

    dump = Dump(missing_key_count=_count_missing_keys(document, len(kvs)))
    for item in items:
        dump.classify_entry(item)
    for key in dump.rejected_keys:
        dump.entries.pop(key, None)
    return dump


def _has_dump_fields(document: Any) -> bool:
    """Whether the document lists keys, or is the output of an etcdctl that has found none."""
    if not isinstance(document, dict):
        return False
    return "kvs" in document or ("header" in document and document.keys() <= _TOP_LEVEL_FIELDS)


def _decode_entry(item: Any, index: int) -> KeyChange:
    try:
        key = base64.b64decode(item["key"], validate=True)
        lease_and_revisions = (int(item.get(name, 0)) for name in ("lease", "create_revision", "mod_revision"))
        return KeyChange(key, base64.b64decode(item.get("value", ""), validate=True), *lease_and_revisions)
    except (AttributeError, KeyError, TypeError, ValueError, OverflowError):
        raise InvalidArgument(f"kvs[{index}]: expected a key and a value, both in base64") from None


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


def is_user_record(value: bytes) -> bool:
    """Whether `value` is the JSON record of a user."""
    from danube_raft.kv.users import User

    try:
        User.from_json(value)
    except (KeyError, TypeError, ValueError, RecursionError):
        return False
    return True
