"""Converts between etcd's bucket `key`, which lists all retained versions in revision order, and the history.

etcd keeps the events of its compaction revision, and the history does not. As on the etcd port, etcd's revision C is
therefore C - 1 here. etcd has dropped the versions that those events replaced, so the history has a gap, and reads
start at C.

Reading keeps every revision number. The compaction revision rises further only if the history exceeds the memory, or
if one revision changes a key twice, which the history cannot represent.

A version that the store cannot hold is replayed as a delete, so that no older value of its key takes its place.
If that version is an oversized past value, reads start at the revision that replaced it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Final

from danube_raft.errors import Corrupt
from danube_raft.etcd.files import protobuf
from danube_raft.etcd.files.buckets import REVISION_SEPARATOR, REVISION_STRUCT, TOMBSTONE_SUFFIX, pack_revision
from danube_raft.etcd.files.protobuf_records import encode_record
from danube_raft.kv.history import History
from danube_raft.kv.record import Record, tombstone
from danube_raft.wire.arguments import RESERVED_PREFIXES
from danube_raft.wire.byte_key import AnyKey, key_bytes, quote_name, to_key
from danube_raft.wire.limits import MAX_INTEGER, MAX_KEY_BYTES, MAX_REQUEST_BYTES
from danube_raft.wire.records import CREATED_AT_MS, KEY, MOD_REVISION, VALUE, VERSION

MAX_VALUE_BYTES: Final = MAX_REQUEST_BYTES
"""A value is kept if some `max_request_bytes` admits it, even if the node's own setting is lower."""
_RESERVED_KEY_PREFIXES: Final = tuple(map(str.encode, RESERVED_PREFIXES))


def etcd_compaction_revision(history: History) -> int:
    """The oldest revision that etcd's clients can read and watch; 0: nothing is compacted.

    If the history is compacted up to its last revision, the result is the next revision, at which etcd then starts.
    etcd would otherwise accept a watch from the last revision, although the file lacks the deletes of that revision.
    A gap in an imported history counts as compacted too.
    """
    oldest_event_revision = history.events_complete_after + 1 if history.events_complete_after else 0
    return max(oldest_event_revision, history.gap_revision)


def measure_versions(versions: Iterable[Record]) -> list[int]:
    """The length of the value that `encode_versions` gives each version."""
    field_bytes = protobuf.FIELD_BYTES
    sizes = []
    for key, value, create_revision, revision, version, lease, _ in versions:
        key_length = len(key.encode() if isinstance(key, str) else key)
        size = field_bytes[key_length.bit_length()] + key_length
        if value is not None:
            value_length = len(value)
            size += (
                field_bytes[create_revision.bit_length()]
                + field_bytes[revision.bit_length()]
                + field_bytes[version.bit_length()]
                + field_bytes[value_length.bit_length()]
                + value_length
                + field_bytes[lease.bit_length()]
            )
        sizes.append(size)
    return sizes


def encode_versions(versions: Iterable[Record]) -> Iterator[tuple[bytes, bytes]]:
    """The items of the bucket, for versions in revision order."""
    last_revision = 0
    sub_revision = 0
    for version in versions:
        revision = version[MOD_REVISION]
        sub_revision = sub_revision + 1 if revision == last_revision else 0
        last_revision = revision

        revision_key = REVISION_STRUCT.pack(revision, REVISION_SEPARATOR, sub_revision)
        if version[VALUE] is None:
            yield revision_key + TOMBSTONE_SUFFIX, protobuf.encode(key_bytes(version[KEY]))
        else:
            yield revision_key, encode_record(version)


def encode_newest_revision(newest_revision: int, last_version_revision: int) -> list[tuple[bytes, bytes]]:
    """The item that follows the versions if none has the newest revision, which etcd derives from the last item.

    `etcdutl snapshot restore --bump-revision` adds the same empty item.
    """
    if newest_revision > max(last_version_revision, 1):
        return [(pack_revision(newest_revision), b"")]
    return []


class RevisionReader:
    """Builds the history from the bucket.

    Reserved keys are accepted up to `trusted_revision`, because danube-raft wrote those. In etcd they are ordinary
    keys, so any writer could make itself an admin with one. `created_ms` maps a create revision to its time. Other keys
    get 0, which means unknown. Older history is dropped whenever the history reaches `max_state_bytes`.
    """

    def __init__(
        self,
        trusted_revision: int,
        created_ms_by_revision: Mapping[int, int],
        max_state_bytes: int,
        keeps_values: bool = True,
    ) -> None:
        """Without `keeps_values`, all values of one size share one content, so only the sizes are right."""
        self._value_by_size: dict[int, bytes] | None = None if keeps_values else {}
        self._max_state_bytes = max_state_bytes
        self._max_reserved_key_revision = trusted_revision
        self._created_ms_by_revision = created_ms_by_revision
        self._last_revision = 1
        self._history_gap_end_revision = 0
        self.unsupported_reasons: dict[bytes, str] = {}
        """By key: why its present version is left out."""
        self.skipped_version_count = 0
        """All versions that are left out, present and past."""

    def read(
        self, items: Iterable[tuple[bytes, bytes]], compaction_revision: int, is_untouched_by_etcd: bool = False
    ) -> History:
        """Build the history. `is_untouched_by_etcd` means that etcd has never opened the file. Raises Corrupt."""
        versions = self._decode_versions(items)
        records: dict[AnyKey, Record] = {}
        # etcd has dropped the versions that its oldest events replaced, so those events cannot be replayed.
        oldest_events: dict[AnyKey, Record] = {}
        for version in versions:
            if version[MOD_REVISION] > compaction_revision + 1:
                versions = chain((version,), versions)
                break
            if version[MOD_REVISION] > compaction_revision:
                oldest_events[version[KEY]] = version
            elif version[VALUE] is None:
                records.pop(version[KEY], None)
            else:
                records[version[KEY]] = version

        version_chains = {key: [records.pop(key)] for key in oldest_events if key in records}
        for key, event in oldest_events.items():
            if event[VALUE] is None:
                version_chains.setdefault(key, []).append(event)
            else:
                records[key] = event

        last_known_revision = compaction_revision + 1 if oldest_events else compaction_revision
        revision = max(1, last_known_revision)
        history = History.restore(
            revision, compaction_revision, records, {**version_chains}, list(oldest_events.values())
        )
        _replay_versions(history, versions, self._max_state_bytes)
        history.revision = max(history.revision, self._last_revision)

        # A key without a creation time shows that danube-raft has itself imported that revision from etcd.
        was_previously_imported = any(
            event[VERSION] == 1 and not event[CREATED_AT_MS] for event in oldest_events.values()
        )
        if compaction_revision and (was_previously_imported or not is_untouched_by_etcd):
            history.gap_revision = min(compaction_revision + 1, history.revision)
        history.gap_revision = max(history.gap_revision, self._history_gap_end_revision)
        return history

    def _decode_versions(self, items: Iterable[tuple[bytes, bytes]]) -> Iterator[Record]:
        for revision_key, data in items:
            suffix = revision_key[REVISION_STRUCT.size :]
            if len(revision_key) < REVISION_STRUCT.size or suffix not in (b"", TOMBSTONE_SUFFIX):
                raise Corrupt(f"{quote_name(revision_key)} is not a revision")
            revision, _, _ = REVISION_STRUCT.unpack_from(revision_key)
            if not self._last_revision <= revision <= MAX_INTEGER // 2:
                raise Corrupt(f"revision {revision} is out of range")
            self._last_revision = revision
            if not data:
                continue

            key, create_revision, mod_revision, version, value, lease = protobuf.decode(data, b"", 0, 0, 0, b"", 0)
            if self.unsupported_reasons and self.unsupported_reasons.pop(key, None) == _value_too_large_message():
                self._history_gap_end_revision = revision

            if suffix:
                yield tombstone(to_key(key), revision)
            elif not (key and 0 < create_revision <= mod_revision == revision and 0 < version <= MAX_INTEGER):
                raise Corrupt(f"the key at revision {revision} is empty or has invalid revisions")
            elif reason := self._unsupported_reason(key, value, revision):
                self.unsupported_reasons[key] = reason
                self.skipped_version_count += 1
                yield tombstone(to_key(key), revision)
            else:
                if self._value_by_size is not None and not key.startswith(_RESERVED_KEY_PREFIXES):
                    value = self._value_by_size.setdefault(len(value), value)
                created_ms = self._created_ms_by_revision.get(create_revision, 0)
                yield to_key(key), value, create_revision, revision, version, lease, created_ms

    def _unsupported_reason(self, key: bytes, value: bytes, revision: int) -> str:
        if len(key) > MAX_KEY_BYTES:
            return f"it is longer than {MAX_KEY_BYTES} bytes"
        if len(value) > MAX_VALUE_BYTES:
            return _value_too_large_message()
        if revision > self._max_reserved_key_revision and key.startswith(_RESERVED_KEY_PREFIXES):
            return "its prefix is reserved"
        return ""


def _value_too_large_message() -> str:
    return f"its value is larger than {MAX_VALUE_BYTES} bytes"


def _replay_versions(history: History, versions: Iterable[Record], max_state_bytes: int) -> None:
    changed_keys: set[AnyKey] = set()
    has_duplicate_key = False
    for version in versions:
        key = version[KEY]
        revision = version[MOD_REVISION]
        if revision > history.revision:
            if has_duplicate_key:
                history.compact(history.revision)
            shrink_history(history, max_state_bytes)
            changed_keys.clear()
            has_duplicate_key = False

        old_record = history.records.get(key)
        if version[VALUE] is not None:
            history.put(old_record, version if old_record is None else (old_record[KEY], *version[1:]))
        elif old_record is not None:
            history.delete((key,), revision)
        else:
            continue

        if key in changed_keys:
            has_duplicate_key = True
        changed_keys.add(key)
    if has_duplicate_key:
        history.compact(history.revision)


def shrink_history(history: History, max_bytes: int) -> None:
    """Compact the older half of the events until the history is smaller than `max_bytes` or has no events."""
    while history.state_bytes >= max_bytes and history.events:
        history.compact(history.events[len(history.events) // 2][MOD_REVISION])
