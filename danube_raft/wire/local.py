"""The messages between the processes of one node.

A frame is `[boot epoch, frame number, [kind, field…], …]` in MessagePack. It carries any number of messages, because
most of the cost is per frame. The receiving edge drops frames with a different boot epoch, which were sent before a
restart. Edges deliver messages in order and without gaps (`node/transport/local_edge.py`).

A frame without messages is valid: edges send one periodically as a keep-alive, to detect a lost connection.

The edges are unbounded. Instead, settings limit the data in flight at each stage to 64 MiB. If too many commands are
waiting, the kv-server rejects new commands. If too many writes are not yet durable, a leader rejects batches, and a
follower ignores entries, which the leader resends. If too many entries are not yet applied, consensus stops delivering
entries.

Only processes of the same node, which all run the same version, can reach the sockets. The receiver therefore trusts
the content, and requires exactly the fields declared here.

`seq` of a Propose counts the proposals of one kv-server boot. `seq` of a Write counts the writes of one consensus boot.

Snapshots: the kv-server writes and loads them. The log-writer receives them from peers, reads chunks of them, and
purges the log. Consensus decides which snapshot is loaded, sent or installed, and how far the log is purged.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, get_args

from danube_raft.wire import codec, features
from danube_raft.wire.codec import WireArray
from danube_raft.wire.entry import Entry, HardState
from danube_raft.wire.peer import UNKNOWN_TIME
from danube_raft.wire.status import SupervisorDiagnostics

# ---------------------------------------------------------------- kv-server → consensus


class Propose(NamedTuple):
    """A batch of commands, or an empty batch that reveals lost batches (`kv_server/data/batch_queue.py`).

    `write_ids` identifies each command by its session and serial, or is empty. It allows consensus to replace the
    payload with an empty batch if all commands are duplicates.
    """

    seq: int
    payload: bytes
    write_ids: tuple[str, ...] = ()


class ReadIndex(NamedTuple):
    """Request the index that must be applied before a linearizable read. Every retry has a new `id`."""

    id: int


class Applied(NamedTuple):
    """The state machine has applied all entries up to `index`. This returns their flow-control credit to consensus.

    `feature_level` is the cluster's feature level as of that entry.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    feature_level: int = features.BASE
    has_watches: bool = False


class MemoryCapacity(NamedTuple):
    """The size of the largest store that fits in this node's memory (0: unknown), and the store's current size."""

    capacity_bytes: int
    state_bytes: int


class StatusRequest(NamedTuple):
    """Request the consensus process's part of `status`, or of `diagnostics`."""

    id: int
    diagnostics: bool = False
    brief: bool = False


class TransferLeadership(NamedTuple):
    """The node is shutting down and should transfer leadership if it is the leader.

    The reply is TransferLeadershipReply.
    """


class LeaderRequest(NamedTuple):
    """A request for the leader's consensus process: an operation name and its arguments. The reply is LeaderResult."""

    id: int
    request: WireArray


class FetchReport(NamedTuple):
    """Request a member's `status`, `diagnostics` or `usage`. The reply is PackedReport."""

    id: int
    node_id: int
    report: str


class PackedReport(NamedTuple):
    """A packed report, on its way to the kv-server that requested it. `id` is (node, boot epoch, counter)."""

    id: tuple[int, int, int]
    report: bytes


class SnapshotsFound(NamedTuple):
    """A kv-server's first message: (index, term) of the snapshots that it can load, newest first.

    If the chosen snapshot turns out to be corrupt, the kv-server sends this again with the remaining snapshots.
    `newer_format_name` names the newest snapshot that only a newer version can read, and `unreadable_name` the newest
    snapshot that failed with a disk error. Each is empty if there is no such snapshot.

    `diverged_index` is the index of a digest that found this node's state diverged, or 0. The node must then load a
    snapshot from the leader that reaches this index, and `points` is empty.
    """

    points: tuple[tuple[int, int], ...]
    newer_format_name: str = ""
    unreadable_name: str = ""
    diverged_index: int = 0


class GetChain(NamedTuple):
    """Request term and chain hash of the log entry at `index`, which is applied and not purged.

    Consensus forwards it to the log-writer once that entry is durable, and the log-writer's Chain to the kv-server.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index


class SnapshotDone(NamedTuple):
    """A local snapshot whose last entry is (index, term, chain) is complete and durable.

    Also sent after a snapshot is loaded. `size_bytes` and `sha256` describe its file. `stamp_ms` and `configuration`
    are the cluster time and configuration payload at its last entry. `is_early`: it was taken only to shorten a start.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    chain: bytes
    size_bytes: int
    sha256: bytes
    stamp_ms: int
    configuration: bytes
    is_early: bool = False


class SnapshotUnusable(NamedTuple):
    """Reply to CheckSnapshot: do not send this snapshot, because it has been deleted or is unreadable."""

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int


# ---------------------------------------------------------------- consensus → kv-server


UNKNOWN_ROUND_TRIP_MS = 1_000
"""Makes the proposal window assume long round trips while none is measured."""


class Committed(NamedTuple):
    """Committed entries in index order, with no-ops and configurations. Sent at monotonic `at_ms` (0: unknown).

    `disk_latency_ms` is the duration of the last log write on this node, or on a slower one that the quorum needs.
    `foreign_lag_ms` is how late the writes of other nodes make this follower's log (`node/consensus/follower_lag.py`).
    `round_trip_ms` is the time to the farthest voter and back, without a backlog.
    `fair_bytes_per_s` is one member's share of what the cluster commits (`node/consensus/member_share.py`).
    """

    entries: tuple[Entry, ...]
    at_ms: int = 0
    disk_latency_ms: int = 0
    foreign_lag_ms: int = 0
    round_trip_ms: int = UNKNOWN_ROUND_TRIP_MS
    fair_bytes_per_s: int = 0


class Received(NamedTuple):
    """A quorum has received batch `seq`, but has yet to persist it. This serves only flow control."""

    seq: int


class ProposeRejected(NamedTuple):
    """Batch `seq` was rejected. `reason` is no-leader, not-leader, overloaded or transferring.

    `leader_hint` is the ID of the leader, or of the target of a leadership transfer, or 0 if unknown. `by_other_node`
    means that another node rejected the batch, so a duplicate of it may still be in flight.
    """

    seq: int
    reason: str
    leader_hint: int
    by_other_node: bool = False


class TransferLeadershipReply(NamedTuple):
    """Reply to TransferLeadership. `started` is false if this node is not the leader or has no possible successor."""

    started: bool


class ReadReady(NamedTuple):
    """Read `id` may be served when `index` is applied. Index -1: no leader could be confirmed.

    `time_ms` and `commit_index` are the leader's, as in `peer.ForwardReadReply`.
    """

    id: int
    index: int  # type: ignore[assignment]  # a field, not tuple.index
    time_ms: int = UNKNOWN_TIME
    commit_index: int = 0


class Role(NamedTuple):
    """This node's role, term and leader (0: none), and the cluster time `time_base_ms` at monotonic `time_at_ms`.

    `is_member` is true once this node is a member of the cluster. Until then it forwards nothing.
    """

    role: str
    term: int
    leader_id: int
    time_base_ms: int
    time_at_ms: int
    commit_index: int
    is_member: bool = True


class Faults(NamedTuple):
    """The faults that the sender has detected, each as its row in `FAULTS` (`node/condition.py`) and its details.

    Sent after a change, also from each process to the supervisor. While `is_draining`, the node reports that its disk
    blocks it, but still serves (`consensus/faults/disk_stall.py`).
    """

    active: tuple[tuple[int, tuple[object, ...]], ...] = ()
    is_draining: bool = False


class SpaceStatus(NamedTuple):
    """The status of the disk space and of the memory.

    `leader_low_space` means that another node leads, its disk is nearly full, and it cannot transfer leadership. If
    `read_only_index` ≥ 0, this node accepts no writes, and its log is committed up to that index. `free_bytes` is
    this node's free disk space, and `spare_bytes` the part of it above the reserve; both are -1 while space is ample.
    The other fields are those of `peer.Heartbeat`.
    """

    leader_low_space: bool = False
    read_only_index: int = -1
    memory_capacity_bytes: int = 0
    memory_node_id: int = 0
    is_memory_full: bool = False
    free_bytes: int = -1
    spare_bytes: int = -1


class StatusReply(NamedTuple):
    """Reply to a StatusRequest: a ConsensusStatus or ConsensusDiagnostics."""

    id: int
    status: Mapping[str, object]


class BuildReport(NamedTuple):
    """A member has requested a report of this node. The reply is PackedReport."""

    id: tuple[int, int, int]
    report: str
    consensus_part: Mapping[str, object]


class LeaderResult(NamedTuple):
    """Reply to a LeaderRequest: (0, result), or code and message of an error."""

    id: int
    response: tuple[int, Any]


class LoadSnapshot(NamedTuple):
    """The snapshot to load, chosen because its last entry is in this log. Index 0 means start with an empty state.

    The kv-server replies with its first Applied, or with SnapshotsFound again.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int


class SnapshotInstalled(NamedTuple):
    """Load the leader's snapshot at (index, term), which is verified and durable. The log now continues after it.

    The committed entries after it follow.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int


class RequestSnapshot(NamedTuple):
    """Request a new snapshot that includes `index`, for a follower that has no state."""

    index: int  # type: ignore[assignment]  # a field, not tuple.index


class CheckSnapshot(NamedTuple):
    """Request verification of the snapshot at (index, term), because a peer rejected it or a read failed.

    The reply is SnapshotUnusable. There is no reply if the snapshot is intact.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int


# ---------------------------------------------------------------- consensus → log-writer


class Write(NamedTuple):
    """One atomic write to the log.

    Delete the entries from `truncate_from` on (0: none), append `entries`, and save `hard_state` if it is given.
    """

    seq: int
    truncate_from: int
    entries: tuple[Entry, ...]
    hard_state: HardState | None


class CommitIndex(NamedTuple):
    """All entries up to `index` are committed. Sent periodically, for the durable mark."""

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

    `stamp_ms` is a cluster time that had been reached at that entry (later entries hold later times). `configuration`
    is the configuration payload in effect there. The log-writer saves both.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    stamp_ms: int
    configuration: bytes


class InstallPoint(NamedTuple):
    """Make the log start after the installed snapshot at (index, term, chain), in one fsynced write.

    `stamp_ms` and `configuration` are cluster time and configuration payload at the end of the snapshot.
    `term_starts` are the leader's (packed), or empty if it has sent none.
    """

    seq: int
    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    chain: bytes
    stamp_ms: int
    configuration: bytes
    term_starts: bytes = b""


class GetOutline(NamedTuple):
    """Request the outline of the log, with its hash chain at `index`. The reply is Outline.

    `follower_id` is the follower that is waiting for the outline, or 0 for this node's own history check.
    """

    follower_id: int
    id: int
    index: int  # type: ignore[assignment]  # a field, not tuple.index


class ReadChunk(NamedTuple):
    """Request one chunk of this node's snapshot at (index, term).

    The reply is Chunk, with at most `max_bytes` from `offset` on.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    offset: int
    max_bytes: int


class StageChunk(NamedTuple):
    """Write one chunk of the leader's snapshot whose last entry is (index, term, chain). The reply is ChunkStaged.

    `size_bytes` and `sha256` describe the whole file. After the last chunk, ChunkStaged is sent only once the file is
    verified, durable and renamed.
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
    """Summary of the log at the time that it was opened.

    `runs` has (first index, term) for each run of entries with the same term. `configurations` has (index, payload) for
    each configuration entry. (`purged_index`, `purged_term`) is the last purged entry. All entries up to `commit_index`
    were committed. `chain` is the hash chain at `last_index`, and `term_starts` is packed.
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
    chain: bytes = b""
    term_starts: bytes = b""


class Durable(NamedTuple):
    """All writes up to `seq` are on disk, where the log now ends at `last_index` with the hash chain `chain`.

    `term_starts` is packed, or empty if the term starts have not changed since the last report.
    """

    seq: int
    last_index: int = 0
    chain: bytes = b""
    term_starts: bytes = b""


class FreeSpace(NamedTuple):
    """Periodic free space report. `syncs` is (count, total ms, longest ms) of fsyncs since the last report."""

    free_bytes: int
    syncs: tuple[int, float, float] = (0, 0.0, 0.0)


FILE_CHECK_INTERVAL_MS = 1_000


class DiskTest(NamedTuple):
    """Consensus requests an fsync to test an idle disk. The log-writer returns the message when that has completed."""


class FileCheck(NamedTuple):
    """The result of the periodic check of the store's files, which consensus passes on to the kv-server.

    Once `lost_file` names a file that was removed or replaced, the log-writer acknowledges no further write.
    """

    lost_file: str = ""


class LogChunk(NamedTuple):
    """Reply to ReadLog: entries from its `first` on. Empty: the log does not hold `first`, or has purged it."""

    first: int
    entries: tuple[Entry, ...]


class Chain(NamedTuple):
    """Reply to GetChain: term and chain hash of the entry at `index`."""

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    chain: bytes


class Outline(NamedTuple):
    """Reply to GetOutline. `term_starts` is packed. `chain` is empty if the log does not contain `index`."""

    follower_id: int
    id: int
    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term_starts: bytes
    last_index: int
    chain: bytes


class Chunk(NamedTuple):
    """Reply to ReadChunk. Empty: the snapshot was deleted or cannot be read."""

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    offset: int
    data: bytes


class ChunkStaged(NamedTuple):
    """Reply to StageChunk: the first `offset` bytes of the snapshot at (index, term) have arrived.

    `complete` means that the file is verified and durable. After an out-of-order chunk, or if the file turns out to be
    corrupt, `offset` is where consensus must resume.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    offset: int
    complete: bool


# ---------------------------------------------------------------- all → supervisor, supervisor → all


class Ready(NamedTuple):
    """The process `name` is ready to serve."""

    name: str
    pid: int


class ProgressReport(NamedTuple):
    """Sent every `progress_ms`, and during long operations. `iterations` counts event-loop iterations.

    `activity` is a human-readable description of the long operation and its progress.
    """

    iterations: int
    activity: str = ""


class StatusReport(NamedTuple):
    """What a process reports about itself, for the metrics. `status.py` declares the report of each process."""

    status: Mapping[str, object]


class FailureReport(NamedTuple):
    """The process is exiting with this error: its wire code and a one-line message."""

    code: int
    message: str
    remedy: str = ""


class SupervisorReport(NamedTuple):
    """For the kv-server: the part of `diagnostics` that only the supervisor can provide."""

    status: SupervisorDiagnostics


class KeyRecipients(NamedTuple):
    """From consensus: the addresses at which a node may be waiting for the cluster key (`node/key_delivery/`)."""

    addresses: tuple[str, ...]
    sibling_addresses: tuple[str, ...] = ()
    """Seeds that may receive the key only if they were restored from `backup_id`."""
    backup_id: int = 0
    origin_tag: int = 0
    """The tag by which a restored node that serves recognizes a second restore at a seed; otherwise 0."""


class MetricsRequest(NamedTuple):
    """From the etcd process: request the node's metrics. The reply is MetricsReply."""


class MetricsReply(NamedTuple):
    """The node's metrics in the Prometheus text format."""

    text: bytes


class Stop(NamedTuple):
    """Shut down gracefully."""


class Unused47(NamedTuple):
    """Holds the position of a former message."""


class Unused48(NamedTuple):
    """Holds the position of a former message."""


Message = (
    Propose | ReadIndex | Applied | SnapshotDone | RequestSnapshot | StatusRequest | Committed | ProposeRejected
    | ReadReady | Role | SnapshotInstalled | StatusReply | Write | ReadLog | Purge | InstallPoint | Recovered | Durable
    | LogChunk | Ready | ProgressReport | StatusReport | FailureReport | Stop | CheckSnapshot | SnapshotUnusable
    | SnapshotsFound | GetChain | LoadSnapshot | ReadChunk | StageChunk | Chain | Chunk | ChunkStaged | SpaceStatus
    | FreeSpace | FileCheck | LeaderRequest | LeaderResult | TransferLeadership | TransferLeadershipReply | CommitIndex
    | SupervisorReport | MetricsRequest | MetricsReply | GetOutline | Outline | Unused47 | Unused48
    | FetchReport | PackedReport | BuildReport | MemoryCapacity | KeyRecipients | DiskTest | Faults | Received
)  # fmt: skip
"""All messages. The position of a class is its kind on the wire."""

KINDS: tuple[type, ...] = get_args(Message)
"""Not `type[Message]`: a loop over so large a union stalls mypy 2.5, in every application that imports the package."""

_TYPE_CODE_BY_CLASS: dict[type, int] = {cls: kind for kind, cls in enumerate(KINDS)}


_build_entry = partial(tuple.__new__, Entry)
"""Builds an Entry from its seven fields, skipping the validation that is needed only for messages from peers."""


def _build_entries(raw_entries: WireArray) -> tuple[Entry, ...]:
    return tuple(map(_build_entry, raw_entries))


_BUILDERS_FOR_NESTED_FIELDS: dict[type, Callable[..., Message]] = {
    Committed: lambda entries, *rest: codec.new_tuple(Committed, (tuple(map(_build_entry, entries)), *rest)),
    LogChunk: lambda first, entries: LogChunk(first, _build_entries(entries)),
    Write: lambda seq, truncate_from, entries, hard_state: Write(
        seq, truncate_from, _build_entries(entries), None if hard_state is None else HardState(*hard_state)
    ),
    Recovered: lambda hard_state, *rest: Recovered(HardState(*hard_state), *rest),
}
_MESSAGE_BUILDERS: list[Callable[..., Message]] = [_BUILDERS_FOR_NESTED_FIELDS.get(cls, cls) for cls in KINDS]


def pack(boot_epoch: int, messages: Sequence[Message], frame_number: int = 0) -> memoryview:
    """Pack messages into one frame."""
    items: list[object] = [boot_epoch, frame_number]
    for message in messages:
        items.append((_TYPE_CODE_BY_CLASS[type(message)],) + message)  # noqa: PERF401, RUF005 -- faster for few messages
    return codec.pack_view(items)


def unpack(frame: codec.Buffer) -> tuple[int, list[Message], int]:
    """Unpack a frame into the boot epoch of its sender, its messages and its frame number."""
    boot_epoch, frame_number, *arrays = codec.unpack_with_maps(frame)
    messages = []
    for array in arrays:
        messages.append(_MESSAGE_BUILDERS[array[0]](*array[1:]))  # noqa: PERF401 -- faster for few messages
    return boot_epoch, messages, frame_number
