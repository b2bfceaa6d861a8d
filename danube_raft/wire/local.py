"""The messages between the processes of one node.

A frame is `[boot epoch, [kind, field…], …]` in MessagePack, with one or more messages, since most of the cost is per
frame. The receiving edge drops frames of another boot epoch: they were sent before a restart. Edges never lose a
message and keep the order (`node/transport/local_edge.py`).

The edges have no limit of their own. Settings limit what is under way, to 64 MiB each. If too many commands wait, the kv-server
refuses more. If too many writes are not durable yet, a leader refuses batches, and a follower ignores entries, which the leader
sends again. If too many entries are not applied yet, consensus hands over no more.

Only processes of the same node, all of one version, can reach the sockets. So the receiver trusts the content, and
requires exactly the fields that are declared here.

`seq` of a Propose counts the batches of one kv-server boot. `seq` of a Write counts the writes of one consensus boot.

Snapshots: the kv-server writes and loads them. The log-writer receives them from peers, reads chunks of them, and
purges the log. Consensus decides which snapshot is loaded, sent or installed, and how far the log is purged.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, get_args

from danube_raft.wire import codec
from danube_raft.wire.entry import Entry, HardState

# ---------------------------------------------------------------- kv-server → consensus


class Propose(NamedTuple):
    """A batch of commands: requests back to back.

    The kv-server repeats it with the same seq until it is applied or fenced.
    """

    seq: int
    payload: bytes


class ReadIndex(NamedTuple):
    """Request the index that must be applied before a linearizable read. Every retry has a new `id`."""

    id: int


class Applied(NamedTuple):
    """The state machine has applied everything up to `index`. Returns the credit of those entries to consensus.

    `feature_level` is that of the cluster, as of this entry.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    feature_level: int = 1


class StatusRequest(NamedTuple):
    """Request the part of `status` that consensus knows, or that of `diagnostics`."""

    id: int
    diagnostics: bool = False


class HandOver(NamedTuple):
    """The node stops: if it leads, transfer leadership to another one. The reply is HandingOver."""


class LeaderRequest(NamedTuple):
    """A question for the leader's consensus: a name and its arguments. The reply is LeaderResult."""

    id: int
    question: tuple[Any, ...]


class SnapshotsFound(NamedTuple):
    """The first message of a kv-server: (index, term) of the snapshots that it may load, the newest first.

    If the chosen snapshot turns out to be damaged, the kv-server sends this again with the others. `newer` is the
    name of the newest snapshot that only a later version can read; `unreadable` is the name of the newest one that
    the disk could not read. Both are empty if there is none.
    """

    points: tuple[tuple[int, int], ...]
    newer: str = ""
    unreadable: str = ""


class GetChain(NamedTuple):
    """Request term and chain hash of the log entry at `index`, which is applied and not purged.

    Consensus forwards it to the log-writer, and the log-writer's Chain to the kv-server.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index


class SnapshotDone(NamedTuple):
    """A snapshot of this node that ends with (index, term, chain) is complete and durable.

    Also sent after a snapshot was loaded. `size_bytes` and `sha256` are those of its file; `stamp_ms` and
    `configuration` are cluster time and configuration payload at its end.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    chain: bytes
    size_bytes: int
    sha256: bytes
    stamp_ms: int
    configuration: bytes


class SnapshotUnusable(NamedTuple):
    """Reply to CheckSnapshot: do not send this snapshot. It is deleted, or the disk cannot read it."""

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int


# ---------------------------------------------------------------- consensus → kv-server


class Committed(NamedTuple):
    """Committed entries in index order, with no-ops and configurations. Sent at monotonic `at_ms` (0: unknown)."""

    entries: tuple[Entry, ...]
    at_ms: int = 0


class ProposeRejected(NamedTuple):
    """Batch `seq` was rejected. `reason` is no-leader, not-leader, overloaded or transferring.

    `hint` is the id of the leader, or of the next one during a transfer; 0: unknown. `by_other_node`: another node
    rejected the batch, so another copy of it may still be under way.
    """

    seq: int
    reason: str
    hint: int
    by_other_node: bool = False


class HandingOver(NamedTuple):
    """Reply to HandOver. `begun`: a transfer has begun. If not, this node does not lead, or no other one can."""

    begun: bool


class ReadReady(NamedTuple):
    """Read `id` may be served when `index` is applied. Index -1: no leader could be confirmed."""

    id: int
    index: int  # type: ignore[assignment]  # a field, not tuple.index


class Role(NamedTuple):
    """Role, term and leader (0: none) of this node, and cluster time: `time_base_ms` as of monotonic `time_at_ms`.

    `is_member`: whether the cluster has this node as a member. Until then it forwards nothing.
    """

    role: str
    term: int
    leader_id: int
    time_base_ms: int
    time_at_ms: int
    commit_index: int
    is_member: bool = True


class Space(NamedTuple):
    """`low`: the disk of this node is nearly full, or that of a leader that can hand leadership to no other node.

    `read_only_index` ≥ 0: this node takes no writes at all; its log is committed up to that index.
    """

    low: bool
    read_only_index: int = -1


class StatusReply(NamedTuple):
    """Reply to a StatusRequest, as a plain map."""

    id: int
    status: dict[str, Any]


class LeaderResult(NamedTuple):
    """Reply to a LeaderRequest: (0, result), or code and message of an error."""

    id: int
    answer: tuple[int, Any]


class LoadSnapshot(NamedTuple):
    """Which of the found snapshots to load; its last entry is in this log. Index 0: begin with an empty state.

    The kv-server replies with its first Applied, or with SnapshotsFound again.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int


class SnapshotInstalled(NamedTuple):
    """Load the leader's snapshot at (index, term), which is verified and durable, and after which this log continues.

    The committed entries after it follow.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int


class WantSnapshot(NamedTuple):
    """Request a new snapshot that reaches `index`, for a follower without a state."""

    index: int  # type: ignore[assignment]  # a field, not tuple.index


class CheckSnapshot(NamedTuple):
    """Request that the snapshot at (index, term) is read and proven: a peer rejected it, or the disk could not read it.

    The reply is SnapshotUnusable; there is none if the snapshot is undamaged.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int


# ---------------------------------------------------------------- consensus → log-writer


class Write(NamedTuple):
    """One atomic write to the log.

    Cut the log from `truncate_from` on (0: no cut), append `entries`, and save `hard_state` if it is given.
    """

    seq: int
    truncate_from: int
    entries: tuple[Entry, ...]
    hard_state: HardState | None


class CommitIndex(NamedTuple):
    """Everything up to `index` is committed. Sent from time to time, for the durable mark."""

    index: int  # type: ignore[assignment]  # a field, not tuple.index


class ReadLog(NamedTuple):
    """Request the entries from `first` to at most `last`.

    The reply is LogChunk, with at most `max_bytes`, but at least one entry.
    """

    first: int
    last: int
    max_bytes: int


class Purge(NamedTuple):
    """Delete the log up to and including `index`.

    `stamp_ms` is a cluster time that was reached by then (later entries hold later ones), `configuration` the payload
    in force there. The log-writer saves both.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    stamp_ms: int
    configuration: bytes


class InstallPoint(NamedTuple):
    """Begin the log after the installed snapshot at (index, term, chain), in one synced write.

    `stamp_ms` and `configuration` are cluster time and configuration payload at the end of the snapshot.
    """

    seq: int
    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    chain: bytes
    stamp_ms: int
    configuration: bytes


class ReadChunk(NamedTuple):
    """Request one chunk of this node's snapshot at (index, term).

    The reply is Chunk, with at most `max_bytes` from `offset` on.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    offset: int
    max_bytes: int


class StageChunk(NamedTuple):
    """Write one chunk of the leader's snapshot that ends with (index, term, chain). The reply is Staged.

    `size_bytes` and `sha256` are those of the whole file. After the last chunk, Staged is sent only when the file is
    proven, durable and has its name.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    chain: bytes
    size_bytes: int
    sha256: bytes
    offset: int
    data: bytes


# ---------------------------------------------------------------- log-writer → consensus


class Recovered(NamedTuple):
    """What the log held when it was opened.

    `runs` are (first index, term) of each stretch of one term. `configurations` are (index, payload) of the
    configuration entries. (`purged_index`, `purged_term`) is the last purged entry. Everything up to `commit_index` was
    committed.
    """

    hard_state: HardState
    purged_index: int
    purged_term: int
    last_index: int
    last_stamp_ms: int
    runs: tuple[tuple[int, int], ...]
    configurations: tuple[tuple[int, bytes], ...]
    pid: int
    commit_index: int = 0


class Durable(NamedTuple):
    """All writes up to `seq` are on disk."""

    seq: int


class FreeSpace(NamedTuple):
    """Free space of the disk, measured from time to time. `syncs`: number, total ms and longest ms of those since the last one."""

    free_bytes: int
    syncs: tuple[int, float, float] = (0, 0.0, 0.0)


class LogChunk(NamedTuple):
    """Reply to ReadLog: entries from its `first` on. Empty: the log does not hold `first`, or has purged it."""

    first: int
    entries: tuple[Entry, ...]


class Chain(NamedTuple):
    """Reply to GetChain: term and chain hash of the entry at `index`."""

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    chain: bytes


class Chunk(NamedTuple):
    """Reply to ReadChunk. Empty: the snapshot was deleted or cannot be read."""

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    offset: int
    data: bytes


class Staged(NamedTuple):
    """Reply to StageChunk: the first `offset` bytes of the snapshot at (index, term) have arrived.

    `complete`: the file is proven and durable. After a chunk that was not the next one, or if the file proves
    damaged, `offset` is where consensus has to continue.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    offset: int
    complete: bool


# ---------------------------------------------------------------- all → supervisor, supervisor → all


class Ready(NamedTuple):
    """The process serves now. `name` is its name."""

    name: str
    pid: int


class ProgressReport(NamedTuple):
    """Sent every `progress_ms`, and while something takes long. `turns`: number of turns of the loop so far.

    `doing`: what takes long, and how far it is, as text for people.
    """

    turns: int
    doing: str = ""


class StatusReport(NamedTuple):
    """What a process reports about itself, for the metrics."""

    status: dict[str, Any]


class FailureReport(NamedTuple):
    """The process ends with this error: wire code and one line of text."""

    code: int
    message: str


class SupervisorReport(NamedTuple):
    """For the kv-server: the part of `diagnostics` that only the supervisor knows."""

    status: dict[str, Any]


class MetricsRequest(NamedTuple):
    """From the etcd process: request the node's metrics. The reply is MetricsReply."""


class MetricsReply(NamedTuple):
    """The node's metrics in the Prometheus text format."""

    text: bytes


class Stop(NamedTuple):
    """End in order."""


Message = (
    Propose | ReadIndex | Applied | SnapshotDone | WantSnapshot | StatusRequest | Committed | ProposeRejected
    | ReadReady | Role | SnapshotInstalled | StatusReply | Write | ReadLog | Purge
    | InstallPoint | Recovered | Durable | LogChunk | Ready | ProgressReport | StatusReport | FailureReport | Stop
    | CheckSnapshot | SnapshotUnusable | SnapshotsFound | GetChain | LoadSnapshot | ReadChunk | StageChunk | Chain | Chunk | Staged | Space | FreeSpace
    | LeaderRequest | LeaderResult | HandOver | HandingOver | CommitIndex | SupervisorReport | MetricsRequest | MetricsReply
)  # fmt: skip
"""All messages. The position of a class is its kind on the wire."""

KINDS: tuple[type[Message], ...] = get_args(Message)

_KIND_OF: dict[type, int] = {cls: kind for kind, cls in enumerate(KINDS)}


_entry = partial(tuple.__new__, Entry)
"""Makes an Entry of its seven fields, without the checks that a node needs only for what other nodes send."""


def _entries(raw: tuple[Any, ...]) -> tuple[Entry, ...]:
    return tuple(map(_entry, raw))


_REBUILD: dict[type, Callable[..., Message]] = {
    Committed: lambda entries, *rest: Committed(_entries(entries), *rest),
    LogChunk: lambda first, entries: LogChunk(first, _entries(entries)),
    Write: lambda seq, truncate_from, entries, hard_state: Write(
        seq, truncate_from, _entries(entries), None if hard_state is None else HardState(*hard_state)
    ),
    Recovered: lambda hard_state, *rest: Recovered(HardState(*hard_state), *rest),
}
_MAKERS: list[Callable[..., Message]] = [_REBUILD.get(cls, cls) for cls in KINDS]


def pack(boot_epoch: int, messages: Sequence[Message]) -> bytes:
    """Pack messages into one frame."""
    return codec.pack((boot_epoch, *[(_KIND_OF[type(message)], *message) for message in messages]))


def unpack(frame: bytes) -> tuple[int, list[Message]]:
    """Unpack a frame into the boot epoch of its sender, and its messages."""
    boot_epoch, *messages = codec.unpack_with_maps(frame)
    return boot_epoch, [_MAKERS[kind](*fields) for kind, *fields in messages]
