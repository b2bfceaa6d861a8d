"""The dump format: the output of `danube-raft export` and `etcdctl get --prefix "" --write-out json`.

    {"kvs": [{"key": "L2E=", "create_revision": 2, "mod_revision": 5, "version": 3, "value": "MQ==",
              "lease": 7587, "ttl_ms": 29500}, …], "count": 1}

Keys and values are base64-encoded. etcdctl omits empty and zero fields, so with --keys-only all values appear to be
empty. With --limit, `count` is still the total number of keys.

Only `export` writes three fields, and only if it could read them. `ttl_ms` is the remaining TTL of the key's lease, and
`own_ttl` states that no client has granted that lease. `counter` states whether a key with the form of a counter is
one. Without that field, the marks in the file decide. A file with leases also has the `cluster_id` that they belong to.

`consul kv export` writes a list instead, whose keys are plain text:

    [{"key": "a", "flags": 0, "value": "MQ=="}, …]

`parse_dump` applies the rules that depend only on the file. `dump_import.py` passes the rest to the planner.
"""

from __future__ import annotations

import base64
import binascii
import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from danube_raft.errors import InvalidArgument, Rejected
from danube_raft.wire import arguments
from danube_raft.wire.arguments import COUNTER_MARKER_KEYS_PREFIX, COUNTERS_PREFIX, RESERVED_PREFIXES, USERS_PREFIX
from danube_raft.wire.byte_key import has_prefix, key_bytes, to_key
from danube_raft.wire.limits import MAX_INTEGER

from ..json_text import parse_input_json
from .key_kinds import counter_mark_key, may_be_counter, user_record_key
from .plan import KeyVersion
from .write_limits import rejection_reason

if TYPE_CHECKING:
    from danube_raft.client.record import Record

_FORMAT_HINT = "expected the output of `danube-raft export`, `etcdctl get --write-out json` or `consul kv export`"

_MARK_VALUES = (b"", b"{}")
"""The value of a counter's mark, as it is stored and as clients see it."""
_TOP_LEVEL_FIELDS = {"header", "kvs", "count", "more"}
"""The top-level fields of etcdctl's output. `kvs` is absent if no key was found."""


class ExportedKey(NamedTuple):
    """A record, and what the record does not show. None means that a field is unknown or does not apply."""

    record: Record
    ttl_ms: int | None
    is_counter: bool | None
    has_own_ttl: bool


@dataclass
class Dump:
    """The classified content of a dump."""

    versions: dict[bytes, KeyVersion] = field(default_factory=dict)
    rejected_keys: dict[bytes, str] = field(default_factory=dict)
    """The keys that no cluster can import, each with the reason."""
    user_keys: list[bytes] = field(default_factory=list)
    """Access keys and permissions are valid only in their own cluster."""
    missing_key_count: int = 0
    """Keys that are included in `count` but were cut off by --limit."""
    cluster_id: int = 0
    """The cluster that has issued the lease IDs, or 0 if the file does not name it."""
    may_have_counters: bool = True

    def classify(self, version: KeyVersion, reserved_values: Mapping[str | bytes, bytes]) -> None:
        """Accept or reject one key. `reserved_values` has the file's users and counter marks."""
        key = to_key(version.key)
        if may_be_counter(key, version.value, version.lease):
            assert isinstance(key, str)
            if counter_mark_key(key) in reserved_values:
                version = version._replace(is_counter=True)
            elif reserved_values:
                # A file with a reserved key also has the marks, unless its prefix excludes the counters.
                version = version._replace(is_counter=bool(version.is_counter))
            self._add(version)
        elif has_prefix(key, USERS_PREFIX):
            self.user_keys.append(version.key)
        elif has_prefix(key, COUNTER_MARKER_KEYS_PREFIX):
            if version.value not in _MARK_VALUES:
                self.rejected_keys[version.key] = "the prefix is reserved for the marks of counters"
        elif reserved_values.get(user_record_key(key, version.value) or "") != version.value:
            self._add(version._replace(is_counter=False))

    def _add(self, version: KeyVersion) -> None:
        if reason := rejection_reason(to_key(version.key)) or (version.is_counter and _check_counter_name(version.key)):
            self.rejected_keys[version.key] = reason
        elif self.versions.setdefault(version.key, version).value != version.value:
            self.rejected_keys[version.key] = "the key appears more than once in the file, with different values"


def _check_counter_name(key: bytes) -> str | None:
    try:
        arguments.check_counter_name("the counter", key.decode().removeprefix(COUNTERS_PREFIX))
    except Rejected as error:
        return error.message
    return None


def format_dump(keys: Iterable[ExportedKey], cluster_id: int) -> Iterator[str]:
    """Yield the dump of `keys` in chunks, without a final newline. No chunk precedes the first key."""
    key_count = 0
    header = '{"kvs":['
    trailer = ""
    for record, ttl_ms, is_counter, has_own_ttl in keys:
        # Numbers and base64 need no escapes, and a JSON encoder would take most of an export's time.
        fields = (
            f'"key":"{_encode_base64(key_bytes(record.key))}","create_revision":{record.create_revision},'
            f'"mod_revision":{record.mod_revision},"version":{record.version},'
            f'"value":"{_encode_base64(record.raw or b"")}"'
        )
        if record.lease:
            fields += f',"lease":{record.lease}'
            trailer = f',"cluster_id":{cluster_id}'
        if ttl_ms is not None:
            fields += f',"ttl_ms":{ttl_ms}'
        if has_own_ttl:
            fields += ',"own_ttl":true'
        if is_counter is not None:
            fields += f',"counter":{json.dumps(is_counter)}'
        yield f"{',' if key_count else header}{{{fields}}}"
        key_count += 1
    yield f'{"" if key_count else header}],"count":{key_count}{trailer}}}'


def _encode_base64(data: bytes) -> str:
    return binascii.b2a_base64(data, newline=False).decode()


def parse_dump(data: bytes, file: str, empty_values: bool) -> Dump:
    """Parse `data`, the content of `file`. Raises InvalidArgument if it is not a dump or has no values."""
    try:
        document = parse_input_json(data, float)
    except (ValueError, RecursionError) as error:
        problem = f"not valid JSON ({error})" if data.strip() else "empty"
        raise InvalidArgument(f"{file} is {problem}: {_FORMAT_HINT}") from None

    if isinstance(document, list):
        document = {"kvs": document}
        is_from_consul = True
    elif not _has_dump_fields(document):
        raise InvalidArgument(f'{file} has no list "kvs": {_FORMAT_HINT}')
    elif not isinstance(kvs := document.get("kvs", []), list):
        raise InvalidArgument(f'"kvs" in {file} is not a list')
    else:
        is_from_consul = any(isinstance(item, dict) and "flags" in item for item in kvs)

    kvs = document.get("kvs", [])
    cluster_id = document.get("cluster_id")
    dump = Dump(
        missing_key_count=_count_missing_keys(document, len(kvs)),
        cluster_id=cluster_id if type(cluster_id) is int else 0,
        may_have_counters=not (is_from_consul or "header" in document),
    )
    decode = _decode_consul_entry if is_from_consul else _decode_entry
    versions = [decode(item, index) for index, item in enumerate(kvs)]
    if kvs and not empty_values and not any("value" in item for item in kvs):
        raise InvalidArgument(
            f"no key in {file} has a value; create the file without --keys-only, or pass --empty-values if the values "
            "really are empty"
        )

    reserved_values: dict[str | bytes, bytes] = {
        to_key(version.key): version.value for version in versions if has_prefix(to_key(version.key), RESERVED_PREFIXES)
    }
    for version, item in zip(versions, kvs, strict=True):
        if item.get("flags"):
            dump.rejected_keys[version.key] = 'the key has flags of Consul, which would be lost; set "flags" to 0'
        # A key without time left has expired during the export, so it was no longer there to be copied.
        elif version.ttl_ms or "ttl_ms" not in item:
            dump.classify(version, reserved_values)
    for key in dump.rejected_keys:
        dump.versions.pop(key, None)
    return dump


def _has_dump_fields(document: Any) -> bool:
    """Whether the document lists keys, or is the output of an etcdctl that has found none."""
    if not isinstance(document, dict):
        return False
    return "kvs" in document or ("header" in document and document.keys() <= _TOP_LEVEL_FIELDS)


def _decode_consul_entry(item: Any, index: int) -> KeyVersion:
    # The flags set Consul's format apart from a list of etcd's keys, whose names would stay in base64.
    try:
        if type(item["flags"]) is int:
            return KeyVersion(item["key"].encode(), base64.b64decode(item["value"] or "", validate=True), 0, 0, None)
    except (AttributeError, KeyError, TypeError, ValueError):
        pass
    raise InvalidArgument(f'item {index} lacks the "key", "flags" and base64 "value" of Consul: {_FORMAT_HINT}')


def _decode_entry(item: Any, index: int) -> KeyVersion:
    try:
        key = base64.b64decode(item["key"], validate=True)
        value = base64.b64decode(item.get("value", ""), validate=True)
    except (AttributeError, KeyError, TypeError, ValueError):
        raise InvalidArgument(f"kvs[{index}]: expected a key and a value, both in base64") from None

    try:
        lease, mod_revision = (int(item.get(name, 0)) for name in ("lease", "mod_revision"))
        ttl_ms = int(item["ttl_ms"]) if "ttl_ms" in item else None
    except (TypeError, ValueError, OverflowError):
        raise InvalidArgument(f"kvs[{index}]: the lease, the TTL and the revisions must be integers") from None
    if ttl_ms is not None and not (lease and 0 <= ttl_ms <= MAX_INTEGER):
        raise InvalidArgument(f'kvs[{index}]: "ttl_ms" requires a "lease", and must be from 0 to {MAX_INTEGER}')

    is_counter = item.get("counter")
    has_own_ttl = item.get("own_ttl", False)
    if not isinstance(is_counter, bool | None) or not isinstance(has_own_ttl, bool):
        raise InvalidArgument(f'kvs[{index}]: "counter" and "own_ttl" must be true or false')
    return KeyVersion(key, value, lease, mod_revision, is_counter, ttl_ms=ttl_ms or 0, has_own_ttl=has_own_ttl)


def _count_missing_keys(document: dict[str, Any], listed_count: int) -> int:
    """The number of keys cut off by --limit; at least 1 if `more` is set."""
    try:
        min_missing_count = 1 if document.get("more", False) is True else 0
        return max(int(document.get("count", 0)) - listed_count, min_missing_count)
    except (TypeError, ValueError, OverflowError):
        raise InvalidArgument('"count" must be the number of keys') from None
