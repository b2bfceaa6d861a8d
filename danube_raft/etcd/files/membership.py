"""The members of an etcd cluster, and the rules by which etcd applies a membership change.

The members are derived from the last Raft snapshot and the entries after it, as etcd 3.4 and 3.5 do at every start. The
bucket `members` of the database cannot replace that: a restore by etcd 3.4 leaves the members of the old cluster in it
and adds none, and later versions inherit those rows.

etcd commits a change first and validates it when it is applied, so the log also holds changes that had no effect.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from danube_raft.errors import Corrupt

ADD_VOTER: Final = 0
REMOVE: Final = 1
UPDATE: Final = 2
ADD_LEARNER: Final = 3


class StoredMember(NamedTuple):
    """A member as etcd's data directory describes it. A member that was added but never started has no name."""

    member_id: int
    name: str = ""
    peer_urls: tuple[str, ...] = ()
    client_urls: tuple[str, ...] = ()
    is_learner: bool = False

    @property
    def label(self) -> str:
        """The name and ID for a message."""
        return f"{self.name or 'unstarted member'} ({self.member_id:x})"


class EtcdConfChange(NamedTuple):
    """A Raft entry that adds, promotes, updates or removes a member."""

    change_type: int
    member: StoredMember
    is_promotion: bool = False


class MemberAttributes(NamedTuple):
    """The Raft entry with which a member publishes its name and client URLs at every start."""

    member_id: int
    name: str
    client_urls: tuple[str, ...]


def parse_json_object(data: bytes | str) -> dict[str, Any]:
    """Raises Corrupt unless `data` is a JSON object."""
    try:
        fields = json.loads(data)
    except (ValueError, TypeError, RecursionError):
        fields = None
    if not isinstance(fields, dict):
        raise Corrupt("the description of the members is not a JSON object")
    return fields


def parse_member(member_id: int, fields: dict[str, Any]) -> StoredMember:
    """Convert the fields of etcd's JSON form. Raises Corrupt."""
    name = fields.get("name", "")
    peer_urls = fields.get("peerURLs") or []
    client_urls = fields.get("clientURLs") or []
    if not (
        isinstance(peer_urls, list)
        and isinstance(client_urls, list)
        and all(isinstance(text, str) for text in (name, *peer_urls, *client_urls))
    ):
        raise Corrupt(f"member {member_id:x} has an invalid name or URL")
    return StoredMember(member_id, name, tuple(peer_urls), tuple(client_urls), fields.get("isLearner") is True)


def parse_member_id(text: str | bytes) -> int:
    """Convert the hexadecimal form. Raises Corrupt."""
    try:
        return int.from_bytes(int(text, 16).to_bytes(8))
    except (ValueError, OverflowError):
        raise Corrupt(f"{text[:20]!r} is not a member ID") from None


class EtcdMembership:
    """The members and the removed members at one index."""

    def __init__(self, members: Iterable[StoredMember] = (), removed_ids: Iterable[int] = ()) -> None:
        self.members = {member.member_id: member for member in members}
        self.removed_ids = set(removed_ids)

    @property
    def has_learner(self) -> bool:
        """Whether any member is a learner."""
        return any(member.is_learner for member in self.members.values())

    def apply_attributes(self, attributes: MemberAttributes) -> None:
        """Set the name and client URLs of a member, unless it was removed."""
        if member := self.members.get(attributes.member_id):
            self.members[member.member_id] = member._replace(name=attributes.name, client_urls=attributes.client_urls)

    def apply_change(self, change: EtcdConfChange) -> None:
        """Apply a change unless etcd rejects it. The caller enforces the limit on learners, which is a flag."""
        change_type, member, is_promotion = change
        member_id = member.member_id
        existing_member = self.members.get(member_id)
        other_urls = {url for other in self.members.values() if other is not existing_member for url in other.peer_urls}
        has_unique_urls = other_urls.isdisjoint(member.peer_urls)

        if existing_member is None:
            is_addition = change_type in (ADD_VOTER, ADD_LEARNER) and not is_promotion
            if is_addition and has_unique_urls and member_id not in self.removed_ids:
                self.members[member_id] = member._replace(is_learner=change_type == ADD_LEARNER)
        elif change_type == REMOVE:
            del self.members[member_id]
            self.removed_ids.add(member_id)
        elif change_type == UPDATE and has_unique_urls:
            self.members[member_id] = existing_member._replace(peer_urls=member.peer_urls)
        elif is_promotion:
            self.members[member_id] = existing_member._replace(is_learner=False)
