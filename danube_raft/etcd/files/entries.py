"""Classifies etcd's Raft entries by what they can change.

An entry is a *write* if it can change keys, leases, users, roles or the compaction revision. Every request that is not
listed here counts as a write, so an unknown request can only cause a refusal. These entries are no writes:

- the empty entry of a new leader
- logins and the reads of users, roles and alarms, which etcd sends through Raft
- a member's name and client URLs, and the cluster version
- the NOSPACE alarm and the end of any alarm, because alarms are not converted
- a lease checkpoint that shortens a lease. Without it the lease expires later, as after any election
- requests of the v2 API, whose keys are not in the database. `V2_WRITE` marks those that can store a key

Writes whose result can be recognized in the database have their own types. See `member_dir` for their use.
"""

from __future__ import annotations

import re
from enum import Enum
from typing import Final, NamedTuple, TypeAlias

from danube_raft.errors import Corrupt
from danube_raft.etcd.files import protobuf
from danube_raft.etcd.files.membership import (
    ADD_LEARNER,
    EtcdConfChange,
    MemberAttributes,
    parse_json_object,
    parse_member,
    parse_member_id,
)

NORMAL_ENTRY: Final = 0
CONF_CHANGE_ENTRY: Final = 1
CORRUPT_ALARM: Final = 2
_ACTIVATE_ALARM: Final = 1

# Field numbers of etcd's InternalRaftRequest.
_ID_AND_HEADER: Final = (1, 100)
_V2: Final = 2
_COMPACTION: Final = 7
_LEASE_GRANT: Final = 8
_LEASE_REVOKE: Final = 9
_ALARM: Final = 10
_LEASE_CHECKPOINT: Final = 11
_AUTH_ENABLE: Final = 1000
_MEMBER_ATTRIBUTES: Final = 1301
_REQUESTS_WITHOUT_EFFECT: Final = {
    3: "range",
    1012: "authenticate",
    1013: "auth_status",
    1102: "auth_user_get",
    1106: "auth_user_list",
    1107: "auth_role_list",
    1202: "auth_role_get",
    1300: "cluster_version_set",
    1302: "downgrade_info_set",
    9900: "downgrade_version_test",
}
_V2_METHODS: Final = (b"PUT", b"POST", b"DELETE", b"QGET", b"SYNC")
_V2_ATTRIBUTES_PATH: Final = re.compile(rb"/0/members/([0-9a-f]{1,16})/attributes")


class PlainEffect(Enum):
    """The effects that need no details."""

    NONE = "none"
    WRITE = "write"
    AUTH_ENABLE = "auth enable"
    V2_WRITE = "v2 write"


class LeaseGrantEffect(NamedTuple):
    """Creates a lease unless it exists."""

    lease_id: int


class LeaseRevokeEffect(NamedTuple):
    """Deletes a lease and its keys."""

    lease_id: int


class LeaseRenewalEffect(NamedTuple):
    """Clears the checkpoints of leases, which gives them their full TTL again."""

    lease_ids: tuple[int, ...]


class CompactionEffect(NamedTuple):
    """Raises the compaction revision."""

    revision: int


WriteEffect: TypeAlias = LeaseGrantEffect | LeaseRevokeEffect | LeaseRenewalEffect | CompactionEffect
EntryEffect: TypeAlias = PlainEffect | WriteEffect | EtcdConfChange | MemberAttributes


class EtcdEntry(NamedTuple):
    """A Raft entry without its data."""

    entry_index: int
    term: int
    effect: EntryEffect

    @property
    def is_write(self) -> bool:
        """Whether the entry can change the data that is converted."""
        return self.effect in (PlainEffect.WRITE, PlainEffect.AUTH_ENABLE) or isinstance(self.effect, WriteEffect)


def classify_entry(entry_type: int, data: bytes) -> EntryEffect:
    """The effect of an entry with this type and data. Raises Corrupt."""
    if entry_type == CONF_CHANGE_ENTRY:
        return _decode_conf_change(data)
    if entry_type != NORMAL_ENTRY:
        raise Corrupt(f"an entry has the unknown type {entry_type}")
    if not data:
        return PlainEffect.NONE

    fields = dict(protobuf.iter_fields(data))
    # A request of the v2 API is not wrapped, and has its method where the wrapper has its field `v2`.
    if fields.get(_V2) in _V2_METHODS:
        return _classify_v2_request(fields)
    requests = [(number, value) for number, value in fields.items() if number not in _ID_AND_HEADER]
    match requests:
        case [(number, bytes(request))]:
            return _classify_request(number, request)
    return PlainEffect.WRITE


def _classify_request(field_number: int, request: bytes) -> EntryEffect:
    if field_number in _REQUESTS_WITHOUT_EFFECT:
        return PlainEffect.NONE
    if field_number == _V2:
        return _classify_v2_request(dict(protobuf.iter_fields(request)))
    if field_number == _COMPACTION:
        return CompactionEffect(_integer_field(request, 1))
    if field_number == _LEASE_GRANT:
        return LeaseGrantEffect(_integer_field(request, 2))
    if field_number == _LEASE_REVOKE:
        return LeaseRevokeEffect(_integer_field(request, 1))
    if field_number == _ALARM:
        action = _integer_field(request, 1)
        alarm = _integer_field(request, 3)
        return PlainEffect.WRITE if (action, alarm) == (_ACTIVATE_ALARM, CORRUPT_ALARM) else PlainEffect.NONE

    if field_number == _LEASE_CHECKPOINT:
        (packed_checkpoints,) = protobuf.decode(request, [])
        checkpoints = [protobuf.decode(checkpoint, 0, 0) for checkpoint in packed_checkpoints]
        renewed_ids = tuple(lease_id for lease_id, remaining_s in checkpoints if not remaining_s)
        return LeaseRenewalEffect(renewed_ids) if renewed_ids else PlainEffect.NONE
    if field_number == _MEMBER_ATTRIBUTES:
        member_id, attributes = protobuf.decode(request, 0, b"")
        name, client_urls = protobuf.decode(attributes, b"", [])
        return MemberAttributes(
            member_id, name.decode(errors="replace"), tuple(url.decode(errors="replace") for url in client_urls)
        )
    return PlainEffect.AUTH_ENABLE if field_number == _AUTH_ENABLE else PlainEffect.WRITE


def _integer_field(request: bytes, field_number: int) -> int:
    """One field of a client's request, which may also have fields that etcd does not define."""
    value = dict(protobuf.iter_fields(request)).get(field_number, 0)
    if not isinstance(value, int):
        raise Corrupt("a protobuf field has the wrong type")
    return value


def _classify_v2_request(fields: dict[int, int | bytes]) -> EntryEffect:
    match fields.get(2), fields.get(3), fields.get(4, b""):
        case b"PUT" | b"POST", bytes(path), bytes(value):
            if match := _V2_ATTRIBUTES_PATH.fullmatch(path):
                member = parse_member(parse_member_id(match[1]), parse_json_object(value))
                return MemberAttributes(member.member_id, member.name, member.client_urls)
            if path.startswith(b"/1/"):
                return PlainEffect.V2_WRITE
    return PlainEffect.NONE


def _decode_conf_change(data: bytes) -> EtcdConfChange:
    _, change_type, member_id, context = protobuf.decode(data, 0, 0, 0, b"")
    if change_type > ADD_LEARNER:
        raise Corrupt(f"a membership change has the unknown type {change_type}")
    fields = parse_json_object(context) if context else {}
    return EtcdConfChange(change_type, parse_member(member_id, fields), fields.get("isPromote") is True)
