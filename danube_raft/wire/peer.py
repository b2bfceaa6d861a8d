"""The messages between nodes.

Every message is one array: `[version, kind, cluster id, from, to, term, boot epoch, field…]`. The receiver rejects and
counts messages addressed to another cluster or node. Stale messages are harmless, because every reply carries its term.

A message is one frame, except that entries, batches and snapshot data above `MAX_CHUNK_BYTES` travel as a multipart
message of ZeroMQ: `CHUNKS_MARKER`, then the packed array in chunks. ZeroMQ delivers all of its frames or none.

During a rolling upgrade, nodes of two versions exchange these messages, so the following rules apply:

- A new field comes last in its message and has a default.
- A receiver ignores unknown fields, and uses the default for any field that an older sender omitted.
- `nil` and the sender's boot nonce follow the last field. No field is `nil`.
- Entries cannot gain fields in this way, because the hash chain covers every field. The content of the log changes only
  with a new feature level (`features.py`).

Raft messages are one-way, from the sender's DEALER to the receiver's ROUTER. Only GetNodeInfo, PrepareInit and Invite
get their reply through the ROUTER. Their cluster ID and receiver may be 0 if they are unknown to the sender.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import itemgetter
from typing import Any, NamedTuple, get_args, get_origin, get_type_hints

from danube_raft.wire import codec, features
from danube_raft.wire.codec import Malformed, WireArray, expect, new_tuple
from danube_raft.wire.entry import KIND_CONFIGURATION, Entry, unpack_configuration
from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES
from danube_raft.wire.term_starts import unpack_term_starts

VERSION = 1

MAX_CHUNK_BYTES = DEFAULT_MAX_REQUEST_BYTES + (32 << 10)
"""A request of the default size fits into one frame, and an encrypted chunk into the lowest `peer_frame_max_bytes`."""
CHUNKS_MARKER = b"chunks"

TERM_LIMIT = 1 << 53
"""Terms grow by one per election, so no real term reaches this limit.

If a node adopted a term above it, there would be no higher term left for the next election.
"""


class Header(NamedTuple):
    """Cluster id, sender, receiver, and the sender's term and boot epoch."""

    cluster_id: int
    sender: int
    receiver: int
    term: int
    boot_epoch: int
    boot_nonce: int = 0
    """A random number that distinguishes boots with the same epoch; 0 during bootstrapping."""


# ---------------------------------------------------------------- Raft


class RequestPreVote(NamedTuple):
    """Query whether the receiver would vote for the sender in `next_term`. Changes no state at the receiver."""

    next_term: int
    last_index: int
    last_term: int


class PreVoteReply(NamedTuple):
    """Reply to a RequestPreVote for `next_term`."""

    next_term: int
    granted: bool


class RequestVote(NamedTuple):
    """Request the receiver's vote in the header's term.

    `transfer`: the election replaces a running leader, so the receiver votes although it is in contact with it.
    """

    last_index: int
    last_term: int
    transfer: bool
    unused: bool = False
    """Holds the position of a former field."""


class VoteReply(NamedTuple):
    """Reply to a RequestVote, in the header's term. `receiver_nonce` is as in AppendReply."""

    granted: bool
    receiver_nonce: int = 0


class AppendEntries(NamedTuple):
    """Entries that follow (prev_index, prev_term), with the leader's commit index and cluster time.

    `boot_nonce` repeats that of the header, for 0.11.0. `offer_index` is a commit offer, or 0: up to there, the
    receiver's durable copy completes a quorum. `attempt` rises whenever the leader goes back to earlier entries for
    this receiver.
    """

    prev_index: int
    prev_term: int
    commit_index: int
    time_ms: int
    entries: tuple[Entry, ...]
    boot_nonce: int = 0
    offer_index: int = 0
    attempt: int = 0


class AppendReply(NamedTuple):
    """Reply to AppendEntries. With `success`, the log durably matches the leader's up to `match_index`.

    Otherwise `match_index` is the rejected `prev_index`, which lets the leader detect a stale rejection, and the hint
    is the last entry up to that index that may match. If `counted` is false, the sender's disk is full, so the reply is
    used for flow control but does not count toward a quorum.

    `receiver_nonce` is the boot nonce in the request's header, so that no other boot of the receiver counts the reply.
    It may be 0 in a reply that counts toward no quorum. A rejection echoes `attempt`.
    """

    success: bool
    match_index: int
    hint_index: int
    hint_term: int
    counted: bool
    receiver_nonce: int = 0
    attempt: int = 0


class Heartbeat(NamedTuple):
    """The leader's periodic heartbeat. Replies to `round` confirm its leadership for ReadIndex.

    `commit_index` is the leader's commit index, which may be beyond the end of the receiver's log. `low_space` means
    that the leader's disk is nearly full and it cannot transfer leadership. `boot_nonce` is as in AppendEntries.

    `memory_capacity_bytes` is the size of the largest store that fits in the memory of every voter, or 0 if unknown.
    `memory_node_id` is the voter that imposes it. `is_memory_full` means that the store has reached that size.

    `low_space_node_ids` lists the running members whose disk is nearly full. `supports_chunks` is always true, as
    0.11.0 expects. `received_index` is the last receipt of a quorum, as in the reply. `purged_index` is how far the
    leader's log is purged.
    """

    round: int
    commit_index: int
    time_ms: int
    low_space: bool = False
    boot_nonce: int = 0
    memory_capacity_bytes: int = 0
    memory_node_id: int = 0
    is_memory_full: bool = False
    low_space_node_ids: tuple[int, ...] = ()
    supports_chunks: bool = True
    received_index: int = 0
    purged_index: int = 0


class HeartbeatReply(NamedTuple):
    """Reply to the heartbeat of `round`. `low_space` means that the sender's disk is nearly full.

    (`match_index`, `match_term`) is the last entry that is known to match the leader's log; a committed entry always
    matches. `time_ms` echoes the heartbeat's time, so that the leader can measure the round trip; 0 if it is not
    echoed. `memory_capacity_bytes` is the size of the largest store that fits in the sender's memory; 0 if unknown.
    `supports_chunks` is as in Heartbeat.

    `received_index` is a receipt, or 0: the sender's log matches up to there, but is not durable that far. It serves
    only flow control. `disk_latency_ms` is the duration of the sender's last or pending write. `receiver_nonce` is as
    in AppendReply.
    """

    round: int
    match_index: int
    match_term: int
    counted: bool
    low_space: bool = False
    time_ms: int = 0
    memory_capacity_bytes: int = 0
    supports_chunks: bool = True
    received_index: int = 0
    disk_latency_ms: int = 0
    receiver_nonce: int = 0


class CompareLog(NamedTuple):
    """A follower's outline of its log, with which it requests the leader's outline. It retries with the same `id`.

    `term_starts` is packed (`term_starts.py`). `chain` is the hash chain at `index`, or empty if that entry is purged.
    """

    id: int
    commit_index: int
    term_starts: bytes
    last_index: int
    index: int  # type: ignore[assignment]  # a field, not tuple.index
    chain: bytes


class CompareLogReply(NamedTuple):
    """The leader's outline of its log. `chain` is its hash chain at the requested index, or empty if it has none."""

    id: int
    term_starts: bytes
    last_index: int
    chain: bytes


class SnapshotChunk(NamedTuple):
    """The chunk at `offset` of the snapshot whose last entry is (index, last_term, chain).

    `size_bytes` and `sha256` describe the whole file. `stamp_ms` and `configuration` are the cluster time and
    configuration payload at the snapshot's last entry. A chunk without data only prompts a reply.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    last_term: int
    chain: bytes
    size_bytes: int
    sha256: bytes
    stamp_ms: int
    configuration: bytes
    offset: int
    data: bytes


class SnapshotChunkReply(NamedTuple):
    """The receiver has the first `offset` bytes of the snapshot at (index, last_term).

    `installed`: its log now begins after the snapshot, or already had the snapshot's last entry.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    last_term: int
    offset: int
    installed: bool


class AskSnapshot(NamedTuple):
    """A follower that has no state requests a snapshot that includes `index`. It retries until it has the snapshot."""

    index: int  # type: ignore[assignment]  # a field, not tuple.index


OPERATOR_REQUEST = "operator"
STALLED_DISK = "disk"
SLOW_NETWORK = "network"
SLOW_CPU = "cpu"
UNREACHED_VOTER = "link"


class TimeoutNow(NamedTuple):
    """The leader transfers leadership to the receiver, which starts an election immediately."""

    cause: str = ""
    """One of the constants above, or empty for any other cause."""


class ForwardBatch(NamedTuple):
    """A batch of a kv-server, forwarded to the leader with its origin. `write_ids` is as in `local.Propose`."""

    origin: tuple[int, int, int]
    payload: bytes
    write_ids: tuple[str, ...] = ()


class ForwardRejected(NamedTuple):
    """The receiver of a ForwardBatch has rejected the batch of that origin. Reasons as in `local.ProposeRejected`."""

    origin: tuple[int, int, int]
    reason: str
    hint: int


class ForwardReadIndex(NamedTuple):
    """Request of a follower for a read index; `id` is (node, boot epoch, counter)."""

    id: tuple[int, int, int]
    counted: bool = False
    """Whether the request confirms the leader of its term for this read, as a counted HeartbeatReply would."""


UNKNOWN_TIME = -1


class ForwardReadReply(NamedTuple):
    """Reply to a ForwardReadIndex: the read index, or -1 if the sender is not the leader.

    A leader adds its current cluster time and commit index.
    """

    id: tuple[int, int, int]
    index: int  # type: ignore[assignment]  # a field, not tuple.index
    time_ms: int = UNKNOWN_TIME
    commit_index: int = 0


# ---------------------------------------------------------------- requests with a reply on the same connection


class GetNodeInfo(NamedTuple):
    """Request the receiver's identity. The reply echoes the nonce to show that it is not stale."""

    nonce: int


TOO_OLD = 0


class NodeInfo(NamedTuple):
    """Reply to GetNodeInfo: the node's identity, addresses and seeds, and whether it belongs to a cluster.

    Until the node belongs to a cluster, `cluster_id` is the cluster that it has promised to join and `leader_id` is
    that cluster's initialiser; both are 0 if it has made no promise. `initialised` means that it has the first entry,
    in its log or as a complete plan. `configuration` is its latest committed configuration (packed), and
    `configuration_index` is the index of that entry.
    """

    node_id: int
    cluster_id: int
    raft_addr: str
    client_addr: str
    seed_nodes: tuple[str, ...]
    initialised: bool
    leader_id: int
    nonce: int
    configuration: bytes = b""
    configuration_index: int = 0
    key: str = ""
    """The node's public key, in Z85."""
    feature_level: int = features.BASE
    """The highest feature level that the node's version supports. It is reported only during bootstrapping, like the
    following fields, which are as in `EtcdMember`. `unpack` sets it to `TOO_OLD` for a release before 0.11.0."""
    name: str = ""
    peer_urls: tuple[str, ...] = ()
    client_urls: tuple[str, ...] = ()
    conversion_offer: bytes = b""
    """Set by a node that has started on a data directory of etcd (`etcd/swap/offer.py`)."""
    latest_configuration: bytes = b""
    latest_configuration_index: int = 0
    """The last configuration in the log (packed), committed or not, and its index."""
    backup_id: int = 0
    """As in `Configuration`."""
    is_undecided: bool = False
    """Whether the node is restored and has not served yet. `leader_id` is then the node that it wants to serve."""

    @property
    def has_joined(self) -> bool:
        """Whether the sender is past its bootstrap phase. It then sends a configuration, even if that is empty."""
        return bool(self.configuration)

    @property
    def is_too_old(self) -> bool:
        """Whether the sender's release is older than any that may share a cluster with this one.

        Members of 0.11.0 and 0.12.0 send the same reply, so 0.11.0 is admitted too, although no upgrade from it is
        supported node by node. Whatever keeps it from doing silent harm must therefore stay.
        """
        return self.feature_level == TOO_OLD


class PrepareInit(NamedTuple):
    """Request a promise to join this cluster with this configuration (packed) and no other.

    The header names the cluster's initialiser as the sender, even if another member sends the request in its place.
    `wall_ms` is the initialiser's wall clock, which no decision depends on.
    """

    cluster_id: int
    configuration: bytes
    wall_ms: int


class PrepareInitReply(NamedTuple):
    """Reply to PrepareInit: the promise to join `cluster_id`, or the reason for the rejection."""

    promised: bool
    reason: str
    cluster_id: int


class Invite(NamedTuple):
    """A leader invites a new node to join the cluster with this packed configuration. The reply is PrepareInitReply.

    `kind` is the kind of member that the node will become. Only the receiver named in the header accepts it.
    """

    cluster_id: int
    configuration: bytes
    kind: str


# ---------------------------------------------------------------- members


class Join(NamedTuple):
    """Sent by a node that is not yet a member, or whose address has changed, until the configuration reflects it.

    `kind` is the kind of member that it will become. `replaces` lists the previous node IDs of its data directory, one
    of which may still be a member. It also replaces the member with its Raft address, and possibly the member with its
    client address (`node/consensus/membership/address_claims.py`).
    """

    kind: str
    raft_addr: str
    client_addr: str
    replaces: tuple[int, ...]
    key: str = ""
    """The sender's public key, in Z85."""
    feature_level: int = features.BASE
    """The highest feature level that the sender's version supports."""
    name: str = ""
    """The name and the URLs for the sender's `EtcdMember`."""
    peer_urls: tuple[str, ...] = ()
    client_urls: tuple[str, ...] = ()
    needs_reservation: bool = False
    """Whether the sender joins only because its address was reserved, so that removing the reservation cancels it."""
    shared_client_addr: str = ""
    """A node of 0.11.0 may send its client address here, and leave `client_addr` empty."""
    has_owner_responded: bool = False
    """Whether a member with the sender's client address has responded to the sender since its first Join."""
    keeps_owner: bool = False
    """Whether the sender does not claim the place of the member with its client address, because it lacks `join`."""


class LaterBoot(NamedTuple):
    """The sender has seen a later boot epoch of the receiver, which is therefore running on a stale data directory.

    It is also sent to a node that repeats the boot epoch of an earlier boot.
    """

    boot_epoch: int


class AskLeader(NamedTuple):
    """A request that only the leader can handle, such as a membership change. `id` is (node, boot epoch, counter)."""

    id: tuple[int, int, int]
    question: bytes


class LeaderReply(NamedTuple):
    """Reply to an AskLeader."""

    id: tuple[int, int, int]
    answer: bytes


class ReportRequest(NamedTuple):
    """Request the receiver's `status`, `diagnostics` or `usage` for an admin. `id` is (node, boot epoch, counter)."""

    id: tuple[int, int, int]
    report: str


class ReportReply(NamedTuple):
    """Reply to a ReportRequest: the packed map."""

    id: tuple[int, int, int]
    report: bytes


# ---------------------------------------------------------------- latencies


PADDING = bytes(9_000)
"""Larger than the payload of a jumbo frame."""


class Ping(NamedTuple):
    """Request a VoterState that echoes `state_time_ms`, which is on the sender's clock (`node/consensus/pings/`).

    `padding` tests whether large packets pass. After an urgent ping, the receiver sends its own pings more often.
    `time_ms` is always `UNKNOWN_TIME`, as 0.11.0 expects.
    """

    time_ms: int
    padding: bytes = b""
    state_time_ms: int = 0
    is_urgent: bool = False


class VoterState(NamedTuple):
    """Reply to a Ping.

    `is_healthy`: the sender has a leader, has caught up and persists entries. `disk_latency_ms` is the duration of its
    last completed write, or -1 if it writes nothing. `voter_ids` are the voters of its configuration, and `reached_ids`
    the voters that reply to its pings. A leader lists in `counted_ids` the healthy voters, if they form a quorum.

    As the leader, the sender would commit within `commit_ms`; NEVER if it cannot lead. `best_ms` and `worst_ms` are the
    response times of `voter_ids`. `disk_wait_ms` is the age of its oldest write that awaits the disk, and
    `write_wait_ms` of its oldest that awaits a commit. `backoff_ms` is for the next leader
    (`node/consensus/leadership/backoff.py`). `has_short_queue` is always true, as 0.11.0 expects.
    """

    time_ms: int
    is_healthy: bool
    disk_latency_ms: int
    voter_ids: tuple[int, ...]
    reached_ids: tuple[int, ...]
    counted_ids: tuple[int, ...]
    commit_ms: int = UNKNOWN_TIME
    best_ms: tuple[int, ...] = ()
    worst_ms: tuple[int, ...] = ()
    disk_wait_ms: int = 0
    write_wait_ms: int = 0
    backoff_ms: int = 0
    has_short_queue: bool = True

    @property
    def disk_ms(self) -> int:
        return max(self.disk_latency_ms, self.disk_wait_ms, 0)


class Unused29(NamedTuple):
    """Holds the position of a former message."""


class Unused30(NamedTuple):
    """Holds the position of a former message."""


class Unused32(NamedTuple):
    """Holds the position of a former message."""


Message = (
    RequestPreVote | PreVoteReply | RequestVote | VoteReply | AppendEntries | AppendReply | Heartbeat | HeartbeatReply
    | SnapshotChunk | SnapshotChunkReply | TimeoutNow | ForwardBatch | ForwardRejected | ForwardReadIndex
    | ForwardReadReply | GetNodeInfo | NodeInfo | PrepareInit | PrepareInitReply | AskSnapshot
    | Invite | Join | LaterBoot | AskLeader | LeaderReply | CompareLog | CompareLogReply
    | ReportRequest | ReportReply | Unused29 | Unused30 | Ping | Unused32 | VoterState
)  # fmt: skip
"""All messages. The position of a class is its kind on the wire, so add new classes only at the end."""

KINDS: tuple[type, ...] = get_args(Message)
"""Not `type[Message]`, because a loop over so large a union stalls mypy 2.5."""

CONTROL = 0
BULK = 1
PING = 2
CONNECTIONS = (CONTROL, BULK, PING)
"""The connections from one node to another (`node/transport/peers.py`)."""
_CONNECTION_BY_TYPE = {AppendEntries: BULK, SnapshotChunk: BULK, ForwardBatch: BULK}

_KIND_BY_TYPE: dict[type, int] = {cls: kind for kind, cls in enumerate(KINDS)}
_HEADER_FIELD_COUNT = 7
"""The version, the kind, and the header without its boot nonce."""
_MIN_NODE_INFO_FIELD_COUNT = _HEADER_FIELD_COUNT + NodeInfo._fields.index("is_undecided") + 1
"""Releases before 0.11.0 send fewer fields. No message states a running node's version."""
_INTEGER_LIMIT = 1 << 63
"""All integers are below this limit. MessagePack allows larger ones, which would overflow in sums and in the log."""


class _Schema(NamedTuple):
    """The fields of one kind of message by position, including the header."""

    message: type[Message]
    types: tuple[object, ...]
    defaults: tuple[object, ...]
    """`...` for a field without a default; it matches no type."""
    get_integers: Callable[[WireArray], tuple[int, ...]]
    array_validators: tuple[tuple[int, Callable[[WireArray], bool]], ...]
    """(position, validator) of each array field except entries."""


def _is_integer_triple(value: WireArray) -> bool:
    # Written out for speed, as in `_unpack_append_entries`: every follower runs this for every entry.
    return (
        len(value) == 3
        and type(value[0]) is type(value[1]) is type(value[2]) is int
        and 0 <= value[0] < _INTEGER_LIMIT
        and 0 <= value[1] < _INTEGER_LIMIT
        and 0 <= value[2] < _INTEGER_LIMIT
    )


def _is_string_array(value: WireArray) -> bool:
    return all(type(item) is str for item in value)


def _is_integer_array(value: WireArray) -> bool:
    return not [item for item in value if type(item) is not int or not 0 <= item < _INTEGER_LIMIT]


_ARRAY_VALIDATORS: dict[Any, Callable[[WireArray], bool]] = {
    tuple[int, int, int]: _is_integer_triple,
    tuple[str, ...]: _is_string_array,
    tuple[int, ...]: _is_integer_array,
}


def _build_schema(message: type[Message]) -> _Schema:
    type_hints = (int,) * _HEADER_FIELD_COUNT + tuple(get_type_hints(message).values())
    defaults = [message._field_defaults.get(name, ...) for name in message._fields]
    return _Schema(
        message,
        tuple(get_origin(hint) or hint for hint in type_hints),
        (...,) * _HEADER_FIELD_COUNT + tuple(defaults),
        itemgetter(*[position for position, hint in enumerate(type_hints) if hint is int]),
        tuple(
            (position, _ARRAY_VALIDATORS[hint]) for position, hint in enumerate(type_hints) if hint in _ARRAY_VALIDATORS
        ),
    )


_SCHEMAS = tuple(map(_build_schema, KINDS))


def connection_for(message: Message) -> int:
    """Return the connection on which a message travels."""
    if type(message) is Ping and message.padding:
        return PING
    return _CONNECTION_BY_TYPE.get(type(message), CONTROL)


def pack(header: Header, message: Message) -> bytes:
    """Pack a message into its frame."""
    return codec.pack(to_array(header, message))


def to_array(header: Header, message: Message) -> WireArray:
    """The content of a message's frame."""
    cluster_id, sender, receiver, term, boot_epoch, boot_nonce = header
    fields = (VERSION, _KIND_BY_TYPE[type(message)], cluster_id, sender, receiver, term, boot_epoch) + message  # noqa: RUF005 -- faster
    return fields + (None, boot_nonce) if boot_nonce else fields  # noqa: RUF005


def unpack(frame: codec.Buffer) -> tuple[Header, Message]:
    """Unpack a frame into (header, message). Raises `codec.Malformed` for a frame that no version could have sent."""
    fields = codec.unpack(frame)
    if type(fields) is not tuple or len(fields) < _HEADER_FIELD_COUNT:
        raise Malformed("a peer message must start with version, kind and a header of five fields")
    kind = fields[1]
    if fields[0] != VERSION or type(kind) is not int or not 0 <= kind < len(KINDS):
        raise Malformed("the peer message has an unknown version or kind")

    message_type, types, defaults, get_integer_fields, array_validators = _SCHEMAS[kind]
    boot_nonce = 0
    if fields[-2] is None and type(fields[-1]) is int:
        boot_nonce = fields[-1]
        fields = fields[:-2]
    field_count = len(fields)
    if field_count != len(types):
        fields = fields[: len(types)] + defaults[field_count:]

    if tuple(map(type, fields)) != types or max(get_integer_fields(fields)) >= _INTEGER_LIMIT:
        raise Malformed(f"a field of {message_type.__name__} is missing or of the wrong type")
    for position, array_validator in array_validators:
        if not array_validator(fields[position]):
            raise Malformed(f"an array in {message_type.__name__} has invalid items")

    header = new_tuple(Header, fields[2:_HEADER_FIELD_COUNT] + (boot_nonce,))  # noqa: RUF005 -- faster than `_make`
    if min(header) < 0 or header.term >= TERM_LIMIT:
        raise Malformed("a number in the header is out of range")

    if message_type is AppendEntries:
        return header, _unpack_append_entries(fields[_HEADER_FIELD_COUNT:], header.term)
    message = new_tuple(message_type, fields[_HEADER_FIELD_COUNT:])
    if message_type in _MESSAGES_WITH_PACKED_FIELDS:
        _check_packed_fields(message)
        if isinstance(message, NodeInfo) and field_count < _MIN_NODE_INFO_FIELD_COUNT:
            return header, message._replace(feature_level=TOO_OLD)
    return header, message


_MESSAGES_WITH_PACKED_FIELDS = frozenset(
    (NodeInfo, Invite, CompareLog, CompareLogReply, AskLeader, LeaderReply, ReportReply)
)


def _check_packed_fields(message: Message) -> None:
    if isinstance(message, NodeInfo) and message.latest_configuration_index:
        unpack_configuration(message.latest_configuration)

    if isinstance(message, NodeInfo | Invite) and message.configuration:
        unpack_configuration(message.configuration)
    elif isinstance(message, CompareLog | CompareLogReply):
        if unpack_term_starts(message.term_starts)[-1].index > message.last_index:
            raise Malformed("a term must not start after the end of the log")
        if any(type(field) is int and field < 0 for field in message):
            raise Malformed(f"a number in {type(message).__name__} is negative")
    elif isinstance(message, AskLeader):
        request = codec.unpack(message.question)
        expect(type(request) is tuple and len(request) > 0, "an AskLeader request must have a name and arguments")
    elif isinstance(message, LeaderReply):
        response = codec.unpack_with_maps(message.answer)
        if type(response) is not tuple or len(response) != 2 or type(response[0]) is not int:
            raise Malformed("a LeaderReply must have a code and a result")
    elif isinstance(message, ReportReply):
        expect(type(codec.unpack_with_maps(message.report)) is dict, "a report must be a map")


def _unpack_append_entries(message_fields: WireArray, term: int) -> AppendEntries:
    """The entries must follow `prev_index` without gaps. Their terms never decrease or exceed the sender's."""
    prev_index, prev_term, commit_index, time_ms, raw_entries, boot_nonce, offer_index, attempt = message_fields
    if prev_index < 0 or prev_term < 0:
        raise Malformed("prev_index and prev_term of an AppendEntries must not be negative")

    last_index = prev_index
    last_term = prev_term
    entries = []
    for fields in raw_entries:
        if type(fields) is not tuple or len(fields) != 7:
            raise Malformed("an entry must have seven fields")
        index, entry_term, kind, stamp_ms, wall_ms, origin, payload = fields
        if not (
            type(index) is type(entry_term) is type(kind) is type(stamp_ms) is type(wall_ms) is int
            and type(origin) is tuple
            and type(payload) is bytes
            and index == last_index + 1
            and last_term <= entry_term <= term
            and 0 <= kind < _INTEGER_LIMIT
            and 0 <= stamp_ms < _INTEGER_LIMIT
            and 0 <= wall_ms < _INTEGER_LIMIT
            and _is_integer_triple(origin)
        ):
            raise Malformed("an entry of an AppendEntries is malformed or out of order")

        if kind == KIND_CONFIGURATION:
            unpack_configuration(payload)
        last_index = index
        last_term = entry_term
        entries.append(new_tuple(Entry, fields))

    return new_tuple(
        AppendEntries, (prev_index, prev_term, commit_index, time_ms, tuple(entries), boot_nonce, offer_index, attempt)
    )
