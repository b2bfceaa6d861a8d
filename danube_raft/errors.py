"""The exception hierarchy of danube-raft.

    DanubeRaftError
    ├── Rejected            the request was not applied
    │   ├── InvalidArgument, KeyEmpty, RequestTooLarge, TooManyOperations, DuplicateKey
    │   ├── Compacted, FutureRevision
    │   ├── LeaseNotFound, LeaseExists, ConditionFailed
    │   ├── NotLeader, NoLeader, Overloaded, Timeout, NoConnection, LearnerNotReady, NoSpace
    │   ├── MemberNotFound, MemberExists, MembersChanging, ClusterIdMismatch
    │   └── PermissionDenied, Unauthenticated, ProtocolVersion
    ├── Uncertain           the write may have been applied; a retry is safe only with the same session and serial
    │   ├── StaleSerial     the session no longer has the result, so a retry cannot reveal it
    │   └── Incomplete      a bulk write stopped early; the error lists which items were applied
    └── Fatal               the node or its data is unusable
        ├── Corrupt
        │   └── HistoryConflict
        ├── StateLost, RaftStateLost, OutOfMemory
        ├── RemovedFromCluster
        │   └── ClusterReplaced
        ├── DiskFailed
        │   └── DiskFull
        ├── ConfigInvalid
        │   └── DataDirCopied
        └── PortInUse, DataDirInUse, NewerFormat, EdgeLost, CrashLoop

On the wire, an error consists of a stable code, a message that states the problem and the remedy, and details. Codes
below 100 are `Rejected`, codes from 100 to 149 are `Uncertain`, and codes from 150 are `Fatal`. Low-level exceptions
are mapped to these classes once, where they occur. A violated invariant raises `AssertionError`, which is never caught.
"""

from __future__ import annotations

from typing import Any, ClassVar


class DanubeRaftError(Exception):
    """Base class of all danube-raft errors."""

    code: ClassVar[int] = 0
    """The stable error code in the client protocol."""
    remedy: str = ""
    """The advice with which the message of a `Fatal` ends, if the error names it separately."""

    def __init__(self, message: str = "", details: Any = None) -> None:
        super().__init__(message)
        self.message = message
        """A human-readable description of the error."""
        self.details = details
        """Machine-readable data whose meaning depends on the error class, or None."""


class Rejected(DanubeRaftError):
    """The request was not applied."""

    code = 1


class InvalidArgument(Rejected):
    """The request is invalid. Retrying it will not help."""

    code = 2


class KeyEmpty(Rejected):
    """The operation requires a non-empty key or prefix."""

    code = 3


class RequestTooLarge(Rejected):
    """A key, a value or the whole request exceeds its size limit, or a mirror or listing exceeds `max_bytes`."""

    code = 4


class TooManyOperations(Rejected):
    """A transaction has too many operations."""

    code = 5


class DuplicateKey(Rejected):
    """A transaction writes the same key twice."""

    code = 6


class Compacted(Rejected):
    """The requested revision has been compacted. `details` is the compaction revision."""

    code = 7


class FutureRevision(Rejected):
    """The requested revision does not exist yet. `details` is the current revision."""

    code = 8


class LeaseNotFound(Rejected):
    """The lease has expired, was revoked or never existed. Also raised when a lease or lock is lost."""

    code = 9


class LeaseExists(Rejected):
    """A lease with the requested ID already exists."""

    code = 10


class NotLeader(Rejected):
    """The node is not the leader. `details` is the leader's node ID, or None."""

    code = 11


class NoLeader(Rejected):
    """The cluster had no leader, or its leader was changing, until the request timed out."""

    code = 12


class Overloaded(Rejected):
    """A queue is full. Retry after a short delay."""

    code = 13


class Timeout(Rejected, TimeoutError):
    """A read or a wait timed out, or a write timed out before it left the node that had accepted it.

    It is also a `TimeoutError`, and therefore an `OSError`. A write that may have been applied raises `Uncertain`.
    """

    code = 14


class LearnerNotReady(Rejected):
    """The learner cannot be promoted yet, because its log lags too far behind the leader's."""

    code = 15


class MemberNotFound(Rejected):
    """No member has the given ID."""

    code = 16


class MemberExists(Rejected):
    """A member with the given ID or address already exists."""

    code = 17


class MembersChanging(Rejected):
    """Another membership change is in progress."""

    code = 25


class ClusterIdMismatch(Rejected):
    """The request is for another cluster, or the endpoints belong to two clusters that both have a leader."""

    code = 18


class PermissionDenied(Rejected):
    """The user does not have permission for the operation."""

    code = 19


class Unauthenticated(Rejected):
    """Authentication failed: the user is unknown, or the access key is missing or was not accepted."""

    code = 20


class NoSpace(Rejected):
    """The store, the disk or the memory is full. Deletes and compactions are still accepted."""

    code = 21


class ProtocolVersion(Rejected):
    """The node does not support the protocol version or the operation of the request."""

    code = 22


class NoConnection(Rejected):
    """No endpoint was reachable, so the request was not sent. Only the client raises this error."""

    code = 24


class Uncertain(DanubeRaftError):
    """The outcome of a write or membership change is unknown. It may have been applied, or may still be applied."""

    code = 100


class StaleSerial(Uncertain):
    """The write may have been applied, but its session no longer has the result. A retry cannot reveal the outcome."""

    code = 101


class Fatal(DanubeRaftError):
    """The node or its data is unusable."""

    code = 150
    exit_code: ClassVar[int] = 1
    """The exit code of a node that stops with this error."""

    def __init__(self, message: str = "", details: Any = None, *, remedy: str = "") -> None:
        super().__init__(f"{message}; {remedy}" if remedy else message, details)
        self.remedy = remedy


class Corrupt(Fatal):
    """Stored data is corrupt."""

    code = 151
    exit_code = 11


class HistoryConflict(Corrupt):
    """The node's log belongs to a different history from the leader's, because other nodes have lost data."""

    code = 162

    @classmethod
    def at(cls, index: int, leader_id: int = 0) -> HistoryConflict:
        """Create the error for a conflicting log entry. For internal use."""
        leader = f"the leader (node {leader_id})" if leader_id else "the leader"
        return cls(
            f"log conflict: entry {index} of this node belongs to another history, and conflicts with the log of "
            f"{leader}. A node has lost data, for example because its VM or volume was reverted, and the cluster has "
            "continued without it. This node may have the only copy of acknowledged writes, so it is exiting with "
            "its data unchanged. "
            'Keep its data directory, and see "Conflicting histories" in docs/operate/recover.md'
        )


class DiskFailed(Fatal):
    """A disk write failed, so the state on disk is unknown."""

    code = 152
    exit_code = 12


class DiskFull(DiskFailed):
    """The disk filled up during a write, so the state on disk is unknown."""

    code = 158


class StateLost(Fatal):
    """The node's state has diverged or is corrupt. The node restarts without it, and recovers it from the leader."""

    code = 159


class RaftStateLost(Fatal):
    """The disk has lost votes or acknowledged entries, so the node must not reuse its node ID."""

    code = 160


PromisesLost = RaftStateLost
"""An alias that the API reference lists."""


class RemovedFromCluster(Fatal):
    """The node is no longer a member of its cluster."""

    code = 161
    exit_code = 17


class ClusterReplaced(RemovedFromCluster):
    """`danube-raft node recover` has replaced the node's cluster with a new cluster."""

    code = 166


class OutOfMemory(Fatal):
    """A process of the node ran out of memory."""

    code = 163
    exit_code = 18


class ConfigInvalid(Fatal):
    """A setting is unknown or has an invalid value."""

    code = 153
    exit_code = 2


class DataDirCopied(ConfigInvalid):
    """The node runs on a copy of a data directory, and another node is the member with its ID."""

    code = 165

    @classmethod
    def of(cls, node_id: int, address: str) -> DataDirCopied:
        """Create the error for a copy of the node at `address`. For internal use."""
        return cls(
            f"this node and the member at {address} run on copies of one data directory, as node {node_id}. "
            "The member keeps its ID, so this node is exiting. To add this host to the cluster, start it with an empty "
            "data directory. To use the copy as a separate cluster, remove the members from its seed nodes, and run "
            "`danube-raft node recover` on it"
        )


class PortInUse(Fatal):
    """A listen address is in use or does not exist."""

    code = 154
    exit_code = 15


class DataDirInUse(Fatal):
    """Another node is using the data directory."""

    code = 155
    exit_code = 10


class NewerFormat(Fatal):
    """The data was written by a newer release, in a format that this release cannot read."""

    code = 156
    exit_code = 14


class EdgeLost(Fatal):
    """A process of a node has lost its connection to another, usually because that one has exited."""

    code = 167


class CrashLoop(Fatal):
    """The node's processes are crashing repeatedly."""

    code = 157
    exit_code = 13


def _classes_by_code(base_class: type[DanubeRaftError]) -> dict[int, type[DanubeRaftError]]:
    classes = {base_class.code: base_class}
    for subclass in base_class.__subclasses__():
        classes.update(_classes_by_code(subclass))
    return classes


BY_CODE: dict[int, type[DanubeRaftError]] = _classes_by_code(DanubeRaftError)
"""Error class by wire code."""


def code_name(error_class: type[BaseException]) -> str:
    """Return the textual error code for JSON output and metric labels: the name under which the class was released."""
    return "PromisesLost" if error_class is RaftStateLost else error_class.__name__


def from_wire(code: int, message: str, details: Any = None) -> DanubeRaftError:
    """Build the error for a wire response. An unknown code maps to `Rejected`, `Uncertain` or `Fatal` by its range."""
    error_class = BY_CODE.get(code)
    if error_class is not None:
        return error_class(message, details)
    if code < Uncertain.code:
        return Rejected(message, details)
    if code < Fatal.code:
        return Uncertain(message, details)
    return Fatal(message, details)


class ConditionFailed(Rejected):
    """A condition of `update` did not hold. Only the client raises this error, so it has no wire code of its own."""


class Incomplete(Uncertain):
    """`put_many` or `txn_many` stopped before the end of its input.

    The call took `attempted + len(unsent)` items from its input. The first `attempted` items were applied, except for
    those in `failures` and those that `on_error` has handled. `__cause__` is the exception that stopped the call. Only
    the client raises this error, so it has no wire code of its own.
    """

    attempted: int
    """The number of input items that were attempted."""
    failures: list[tuple[int, Any, DanubeRaftError]]
    """The `(index, item, error)` of each failed item, in input order.

    An item that was in flight fails as `Uncertain`.
    """
    results: list[tuple[int, Any, Any]]
    """The `(index, item, result)` of each applied item that was not yet reported to `on_result`, in input order."""
    unsent: list[Any]
    """The items that were taken from the input but not attempted, in input order."""
