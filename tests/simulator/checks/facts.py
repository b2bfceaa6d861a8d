"""The input of the checks: every event of a run that an invariant refers to, as plain values.

A fact is reported at the moment it becomes true, before any of its consequences. Facts describe disk operations and
messages between processes, nodes and clients; no check inspects the internals of a handler. A test can therefore
construct the same stream by hand, with a violation in it.
"""

from typing import Any, NamedTuple

from danube_raft.client.record import Event
from danube_raft.wire import local, peer
from danube_raft.wire.entry import Entry
from tests.simulator.history import Operation, WatchHistory


class NodeBooted(NamedTuple):
    """The node starts with a new boot epoch. Its only state is what is on its disk."""

    node: int
    boot_epoch: int


class DiskInherited(NamedTuple):
    """A new node starts with the disk of `predecessor`, which may have lost votes or acknowledged entries.

    `terms` are the terms of its log entries after `purged_index`.
    """

    node: int
    predecessor: int
    purged_index: int
    terms: tuple[int, ...]


class WriteIssued(NamedTuple):
    """Consensus sent `write` to the log-writer. From now on, its in-memory log includes the write."""

    node: int
    write: local.Write


class WriteSynced(NamedTuple):
    """`write` became durable, whether or not it was acknowledged."""

    node: int
    write: local.Write


class LogStartMoved(NamedTuple):
    """The log on the node's disk now starts after `index`. It was purged up to there or, if `installed`, a snapshot at
    (index, term) was installed.
    """

    node: int
    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    installed: bool


class PurgeIssued(NamedTuple):
    """Consensus requested a purge of the log up to `last_index`.

    `snapshots` has (index, term) of each snapshot that is readable now or was silently corrupted, newest last.
    """

    node: int
    last_index: int
    snapshots: tuple[tuple[int, int], ...]


class SnapshotReported(NamedTuple):
    """The kv-server reported that it has taken or loaded a snapshot."""

    node: int
    snapshot: local.SnapshotDone


class SnapshotLoadRequested(NamedTuple):
    """Consensus instructed the kv-server to load the snapshot at (index, term), or no snapshot if the index is 0. If
    `installed`, the snapshot is from the leader and replaces the current state.
    """

    node: int
    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    installed: bool


class SnapshotLoaded(NamedTuple):
    """The state machine was loaded from a snapshot that covers the entries up to `last_index` and has this digest."""

    node: int
    last_index: int
    digest: str


class RoleReported(NamedTuple):
    """Consensus reported its role, term, leader and commit index to the kv-server."""

    node: int
    role: local.Role


class EntriesDelivered(NamedTuple):
    """Consensus delivered committed entries to the kv-server."""

    node: int
    entries: tuple[Entry, ...]


class EntriesApplied(NamedTuple):
    """The kv-server has applied everything up to `last_index`."""

    node: int
    last_index: int


class ReadIndexRequested(NamedTuple):
    """The kv-server requested a read index for a linearizable read. `read_id` is unique within a boot."""

    node: int
    read_id: int


class ReadIndexReturned(NamedTuple):
    """Consensus returned the read index `last_index`, or -1 if it could not be confirmed."""

    node: int
    read_id: int
    last_index: int


class MessageSent(NamedTuple):
    """A message to a peer left the node."""

    header: peer.Header
    message: peer.Message


class MessageNotSent(NamedTuple):
    """A message to a peer could not be sent, because no link accepted it."""

    header: peer.Header
    message: peer.Message


class MessageReceived(NamedTuple):
    """The consensus process of `node` receives a peer message at virtual time `received_at`."""

    node: int
    received_at: int
    header: peer.Header
    message: peer.Message


class StateExposed(NamedTuple):
    """A node sends a response or an event to a client, from its state after the entry (last_index, term)."""

    node: int
    last_index: int
    term: int


class OperationCompleted(NamedTuple):
    operation: Operation


class AlarmActivated(NamedTuple):
    """The operator activates the alarm `nospace`."""


class QuotaLowered(NamedTuple):
    """The admin requests a quota that the store may reach."""


class LowSpaceDetected(NamedTuple):
    """The node detected that its disk is nearly full."""

    node: int


class StartedReadOnly(NamedTuple):
    """The node starts read-only on a full disk."""

    node: int


class SnapshotRequested(NamedTuple):
    """The node could not load any snapshot, and requests one from the leader."""

    node: int


class StateDiscarded(NamedTuple):
    """The kv-server has concluded that its state diverged, and has exited."""

    node: int


class WatchSubscribed(NamedTuple):
    """A watch subscribes, or resubscribes, to all events from `revision` on. It receives no more frames from its
    previous subscription.
    """

    watch: WatchHistory
    revision: int


class WatchFrameReceived(NamedTuple):
    """A watch received a frame of its subscription. `result` has the reply's fields as the node sent them."""

    watch: WatchHistory
    result: tuple[Any, ...]


class WatchEventsDelivered(NamedTuple):
    """A watch delivers all events of a revision. `watch` has its state from before the delivery."""

    watch: WatchHistory
    revision: int
    events: tuple[Event, ...]


class WatchProgressReported(NamedTuple):
    """A watch reports that it has delivered all events up to `revision`."""

    watch: WatchHistory
    revision: int


Fact = (
    NodeBooted
    | DiskInherited
    | WriteIssued
    | WriteSynced
    | LogStartMoved
    | PurgeIssued
    | SnapshotReported
    | SnapshotLoadRequested
    | SnapshotLoaded
    | RoleReported
    | EntriesDelivered
    | EntriesApplied
    | ReadIndexRequested
    | ReadIndexReturned
    | MessageSent
    | MessageNotSent
    | MessageReceived
    | OperationCompleted
    | WatchEventsDelivered
    | WatchProgressReported
    | LowSpaceDetected
    | StartedReadOnly
    | SnapshotRequested
    | StateDiscarded
    | WatchSubscribed
    | WatchFrameReceived
)


class Violation(AssertionError):
    """An invariant does not hold."""
