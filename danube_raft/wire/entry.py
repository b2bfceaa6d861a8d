"""The types of the Raft log: entries, hard state and configuration.

An entry holds one batch of commands. It has a log position (term, index), the cluster time at which the leader appended
it (`stamp_ms`, see `raft/cluster_clock.py`), the wall-clock time (informational, as in `created_at_ms`), and an origin
that is used to deduplicate batches. Only the state machine reads the payload.

The Raft core, the log store, the state machine and the messages between them share these types, so this module imports
none of them. It contains only types and their encodings, and no logic.
"""

from __future__ import annotations

from typing import Any, Final, Literal, NamedTuple, TypeAlias

from danube_raft.wire import codec

KIND_NOOP = 0
KIND_BATCH = 1
KIND_CONFIGURATION = 2
KINDS = (KIND_NOOP, KIND_BATCH, KIND_CONFIGURATION)

MemberKind: TypeAlias = Literal["voter", "learner", "leaving"]
VOTER: Final = "voter"
LEARNER: Final = "learner"
LEAVING: Final = "leaving"
"""A voter of the old configuration that is not in the new configuration. It is removed when joint consensus ends."""
MEMBER_KINDS = (VOTER, LEARNER, LEAVING)

NO_ORIGIN = (0, 0, 0)
ORIGIN_NODE_ID: Final = 0
ORIGIN_SEQ: Final = 2
"""Indexes in `Entry.origin`, which is a plain tuple. `origin[:ORIGIN_SEQ]` identifies one boot of one kv-server."""

ENTRY_OVERHEAD_BYTES = 64
"""Cost of an entry in addition to its payload, for every window that counts bytes."""
LARGE_ENTRY_BYTES = 2 << 20
"""An entry above this size holds one request that exceeds the default limit, and may take seconds to replicate."""


class Entry(NamedTuple):
    """One entry of the log.

    `origin` is (node ID, boot epoch, batch seq) of the kv-server that proposed the batch, or `NO_ORIGIN`. `stamp_ms` is
    cluster time. `wall_ms` is the leader's wall clock, which no decision depends on.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    kind: int
    stamp_ms: int
    wall_ms: int
    origin: tuple[int, int, int]
    payload: bytes


def entry_bytes(entry: Entry) -> int:
    """Size of `entry` as windows count it."""
    return len(entry.payload) + ENTRY_OVERHEAD_BYTES


class HardState(NamedTuple):
    """Term and vote (0: none). They are durable before the node sends any message that depends on them."""

    term: int = 0
    vote: int = 0


class Member(NamedTuple):
    """One member of the cluster, with its advertised addresses (host:port)."""

    node_id: int
    kind: MemberKind
    raft_addr: str
    client_addr: str
    key: str = ""
    """The node's public key, in Z85."""


class MemberChangeRecord(NamedTuple):
    """A membership change, recorded for operators and returned by `member_history`."""

    wall_ms: int
    """The time of the change by the leader's wall clock, as Unix time in milliseconds."""
    action: str
    """`added`, `removed`, `replaced`, `promoted`, `demoted` or `moved`."""
    node_id: int
    """The member's node ID."""
    raft_addr: str
    """The member's Raft address, as `host:port`."""
    reason: str
    """Human-readable text about the cause of the change."""


Change = MemberChangeRecord
"""An alias that the API reference lists."""

MAX_MEMBER_HISTORY = 32
MAX_REPLACED_CLUSTERS = 16

MAX_ETCD_MEMBER_BYTES = 4_096
"""The limit of `EtcdMember.size_bytes`."""


class EtcdMember(NamedTuple):
    """A member as etcd's clients see it. `node/etcd_members.py` has the rules."""

    member_id: int
    """An unsigned 64-bit integer. It has no meaning in Raft, so it can outlive the node ID."""
    node_id: int = 0
    """The Raft member. 0 means a reservation: a member that an admin has added, and whose node has yet to join."""
    name: str = ""
    peer_urls: tuple[str, ...] = ()
    client_urls: tuple[str, ...] = ()
    joins_as_learner: bool = False
    """Applies only to a reservation. After that, `Member.kind` is authoritative."""

    @property
    def size_bytes(self) -> int:
        """The size of the name and the URLs, with one byte for each."""
        return sum(len(text.encode()) + 1 for text in (self.name, *self.peer_urls, *self.client_urls))

    @property
    def is_within_size_limit(self) -> bool:
        return self.size_bytes <= MAX_ETCD_MEMBER_BYTES

    @property
    def has_attributes(self) -> bool:
        """Whether it has a name or a URL."""
        return bool(self.name or self.peer_urls or self.client_urls)


class Configuration(NamedTuple):
    """The members of the cluster as of one log index.

    `outgoing` holds the voters of the old configuration during joint consensus, and is empty otherwise. `history` lists
    the most recent changes, newest last. `etcd_members` and `etcd_cluster_id` are what etcd's clients see, and Raft
    ignores them. A member without a row is listed under its node ID, and 0 stands for the native cluster ID.
    `replaced_cluster_ids` are the clusters that recoveries have replaced with this one, newest first. `recovery_ms`
    orders the recoveries of one cluster (`node/consensus/peers/replacement_check.py`), and is 0 if unknown.
    In a cluster that was restored from a backup, `backup_id` is a hash of that file, and `source_cluster_id` identifies
    the cluster that wrote it, if that is known (`node/siblings.py`). Both are 0 in other clusters. The bootstrap
    record of an added node differs (`keep_only_origin`).
    """

    members: tuple[Member, ...] = ()
    outgoing: tuple[int, ...] = ()
    history: tuple[MemberChangeRecord, ...] = ()
    etcd_members: tuple[EtcdMember, ...] = ()
    etcd_cluster_id: int = 0
    replaced_cluster_ids: tuple[int, ...] = ()
    recovery_ms: int = 0
    source_cluster_id: int = 0
    backup_id: int = 0

    def etcd_member(self, node_id: int) -> EtcdMember | None:
        """The row of the member with this node ID, or None."""
        if node_id == 0:  # every reservation has this node ID
            return None
        return next((row for row in self.etcd_members if row.node_id == node_id), None)

    def peer_urls(self, node_id: int) -> tuple[str, ...]:
        """The peer URLs in the row of the member with this node ID; empty if it has no row."""
        row = self.etcd_member(node_id)
        return () if row is None else row.peer_urls

    def keep_only_origin(self) -> Configuration:
        """Return what an added node stores for its origin tag (`node/transport/origin_tag.py`).

        It has no `backup_id`, with which the node would pass for a restore and be admitted as one.
        """
        return Configuration(source_cluster_id=self.source_cluster_id or self.backup_id)

    @property
    def reservations(self) -> tuple[EtcdMember, ...]:
        """The rows whose nodes have yet to join."""
        return tuple(row for row in self.etcd_members if not row.node_id)

    def member(self, node_id: int) -> Member | None:
        """The member with this ID, or None."""
        return next((member for member in self.members if member.node_id == node_id), None)

    @property
    def voters(self) -> tuple[int, ...]:
        """Node ids of the incoming (or only) set of voters, in member order."""
        return tuple([member.node_id for member in self.members if member.kind == VOTER])


NO_INITIALISER = 0


class BootstrapRecord(NamedTuple):
    """A node's promise to join this cluster and no other.

    `configuration` (packed) is the configuration known at that time. It becomes the first log entry on the initialiser,
    or on every member that has a complete record. `wall_ms` is the initialiser's wall clock, which no decision depends
    on. A node that joins a running cluster becomes a voter unless `learner` is set.
    """

    cluster_id: int
    initialiser: int
    configuration: bytes
    wall_ms: int
    learner: bool = False

    @property
    def is_complete(self) -> bool:
        """Whether this is the final plan of a cluster that starts empty (`node/bootstrap/handler.py`)."""
        return self.initialiser == NO_INITIALISER


def pack_configuration(configuration: Configuration) -> bytes:
    """Pack the payload of a configuration entry. Unused later fields are omitted, as in older releases."""
    if configuration.backup_id or configuration.source_cluster_id:
        return codec.pack(configuration)
    if configuration.replaced_cluster_ids:
        return codec.pack(configuration[:7] if configuration.recovery_ms else configuration[:6])
    has_etcd_fields = configuration.etcd_members or configuration.etcd_cluster_id
    return codec.pack(configuration[:5] if has_etcd_fields else configuration[:3])


def unpack_configuration(payload: bytes) -> Configuration:
    """Unpack the payload of a configuration entry. Raises `codec.Malformed`.

    Fields added by newer versions are ignored, because a node that is too old for its cluster must be able to reach the
    entry that raised the feature level, where it stops and reports the reason.
    """
    fields = codec.unpack(payload)
    codec.expect(isinstance(fields, tuple) and len(fields) >= 3, "a configuration must have at least three fields")

    members, outgoing, history = fields[:3]
    codec.expect(
        isinstance(members, tuple)
        and all(_has_field_types(member, _MEMBER_FIELD_TYPES) and member[1] in MEMBER_KINDS for member in members)
        and _is_id_list(outgoing)
        and isinstance(history, tuple)
        and all(_has_field_types(change, _CHANGE_RECORD_FIELD_TYPES) for change in history),
        "a configuration must list members, outgoing voters and recent changes",
    )

    etcd_members, etcd_cluster_id = fields[3:5] if len(fields) >= 5 else ((), 0)
    codec.expect(
        isinstance(etcd_members, tuple)
        and all(map(_is_etcd_member, etcd_members))
        and type(etcd_cluster_id) is int
        and etcd_cluster_id >= 0,
        "a configuration must list etcd's members and cluster ID, or neither",
    )

    replaced_cluster_ids = fields[5] if len(fields) >= 6 else ()
    codec.expect(_is_id_list(replaced_cluster_ids), "a configuration must list replaced clusters by their IDs")
    recovery_ms = fields[6] if len(fields) >= 7 else 0
    codec.expect(type(recovery_ms) is int, "a configuration's recovery time must be an integer")
    origin_ids = fields[7:9] if len(fields) >= 9 else (0, 0)
    codec.expect(_is_id_list(origin_ids), "a configuration must name its source cluster and backup by their IDs")

    return Configuration(
        tuple([Member(*member[:5]) for member in members]),
        outgoing,
        tuple([MemberChangeRecord(*change[:5]) for change in history]),
        tuple([EtcdMember(*row[: len(EtcdMember._fields)]) for row in etcd_members]),
        etcd_cluster_id,
        replaced_cluster_ids,
        recovery_ms,
        *origin_ids,
    )


def _is_etcd_member(value: Any) -> bool:
    if not _has_field_types(value, _ETCD_MEMBER_FIELD_TYPES):
        return False
    row = EtcdMember(*value[: len(EtcdMember._fields)])
    return row.member_id > 0 and all(type(url) is str for url in (*row.peer_urls, *row.client_urls))


def _is_id_list(value: object) -> bool:
    return isinstance(value, tuple) and all(type(item) is int for item in value)


_MEMBER_FIELD_TYPES = (int, str, str, str, str)
_ETCD_MEMBER_FIELD_TYPES = (int, int, str, tuple, tuple, bool)
_CHANGE_RECORD_FIELD_TYPES = (int, str, int, str, str)


def _has_field_types(value: object, types: tuple[type, ...]) -> bool:
    """Whether `value` begins with fields of these types. A later version may have added some."""
    return isinstance(value, tuple) and tuple(map(type, value[: len(types)])) == types
