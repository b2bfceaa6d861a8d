"""Every error of danube-raft, in one tree.

    DanubeRaftError
    ├── Rejected            not applied
    │   ├── InvalidArgument, KeyEmpty, RequestTooLarge, TooManyOperations, DuplicateKey
    │   ├── Compacted, FutureRevision
    │   ├── LeaseNotFound, LeaseExists
    │   ├── NotLeader, NoLeader, Overloaded, Timeout, NoConnection, LearnerNotReady, NoSpace
    │   ├── MemberNotFound, MemberExists, ClusterIdMismatch
    │   └── PermissionDenied, Unauthenticated, ProtocolVersion
    ├── Uncertain           may have been applied: repeat it with the same session and serial
    │   ├── StaleSerial     the session has forgotten the result: repeating it is of no use
    │   └── Incomplete      a bulk write stopped early: it lists which items were applied
    └── Fatal               this node or this data cannot be used
        ├── Corrupt, DiskFailed (DiskFull), StateLost
        └── ConfigInvalid, PortInUse, DataDirInUse, NewerFormat, CrashLoop

The first two kinds travel on the wire as a stable code (below 100: Rejected; 100 to 149: Uncertain; from 150:
Fatal), a message that names the problem and what to do, and details. Low-level errors are mapped to these once,
where they arise. A broken invariant is an AssertionError, which is never caught.
"""

from __future__ import annotations

from typing import Any, ClassVar


class DanubeRaftError(Exception):
    """Base of all errors. `code` is the stable number on the wire; `details` is a plain value for programs."""

    code: ClassVar[int] = 0

    def __init__(self, message: str = "", details: Any = None) -> None:
        super().__init__(message)
        self.message = message
        self.details = details


class Rejected(DanubeRaftError):
    """The request was not applied."""

    code = 1


class InvalidArgument(Rejected):
    """The request itself is wrong: repeating it is of no use."""

    code = 2


class KeyEmpty(Rejected):
    """A key or prefix must not be empty here."""

    code = 3


class RequestTooLarge(Rejected):
    """A key, a value or the whole request is over its limit."""

    code = 4


class TooManyOperations(Rejected):
    """A transaction has too many operations."""

    code = 5


class DuplicateKey(Rejected):
    """A transaction writes the same key twice."""

    code = 6


class Compacted(Rejected):
    """The history no longer has the requested revision. `details` is the compaction revision."""

    code = 7


class FutureRevision(Rejected):
    """The requested revision does not exist yet. `details` is the current revision."""

    code = 8


class LeaseNotFound(Rejected):
    """The lease does not exist, or has ended."""

    code = 9


class LeaseExists(Rejected):
    """A lease with that id exists already."""

    code = 10


class NotLeader(Rejected):
    """This node is not the leader. `details` is the leader's node id, or None."""

    code = 11


class NoLeader(Rejected):
    """The cluster had no leader until the deadline."""

    code = 12


class Overloaded(Rejected):
    """A queue is full. Try again after a short pause."""

    code = 13


class Timeout(Rejected):
    """The deadline has passed. A read has no reply, or a write never left the node that had accepted it."""

    code = 14


class LearnerNotReady(Rejected):
    """The learner cannot be promoted yet: its log lags too far behind the leader's."""

    code = 15


class MemberNotFound(Rejected):
    """No member has that id."""

    code = 16


class MemberExists(Rejected):
    """A member with that id or address exists already."""

    code = 17


class MembersChanging(Rejected):
    """Another change of the members is under way."""

    code = 25


class ClusterIdMismatch(Rejected):
    """The request is for another cluster, or the endpoints belong to two clusters that both have a leader."""

    code = 18


class PermissionDenied(Rejected):
    """The user has no right to do this."""

    code = 19


class Unauthenticated(Rejected):
    """The user is unknown."""

    code = 20


class NoSpace(Rejected):
    """The store or the disk is full. Deletes and compactions are still accepted."""

    code = 21


class ProtocolVersion(Rejected):
    """This node does not know the protocol version or the operation of the message."""

    code = 22


class NoConnection(Rejected):
    """No endpoint could be reached, so nothing was sent. Only clients raise this."""

    code = 24


class Uncertain(DanubeRaftError):
    """The write or change of the members was sent, but has no result: it may have been applied, or may be soon."""

    code = 100


class StaleSerial(Uncertain):
    """The write may have been applied: its session has forgotten the result. Repeating the write does not show it."""

    code = 101


class Fatal(DanubeRaftError):
    """This node or its data cannot be used. A node that stops with this error returns `exit_code`."""

    code = 150
    exit_code: ClassVar[int] = 1


class Corrupt(Fatal):
    """Stored data is damaged."""

    code = 151
    exit_code = 11


class DiskFailed(Fatal):
    """A write to the disk has failed, so what is on the disk is unknown."""

    code = 152
    exit_code = 12


class DiskFull(DiskFailed):
    """The disk was full during a write, so what is on the disk is unknown."""

    code = 158


class StateLost(Fatal):
    """The state of this node is wrong or damaged. It starts again without it, and the leader sends its own."""

    code = 159


class PromisesLost(Fatal):
    """The disk has lost votes or acknowledged entries of this node, so it must not use its node id again."""

    code = 160


class RemovedFromCluster(Fatal):
    """This node is no member of its cluster any more."""

    code = 161
    exit_code = 17


class ConfigInvalid(Fatal):
    """A setting is unknown or has a bad value."""

    code = 153
    exit_code = 2


class PortInUse(Fatal):
    """A listen address is in use or does not exist."""

    code = 154
    exit_code = 15


class DataDirInUse(Fatal):
    """Another node runs on the data directory."""

    code = 155
    exit_code = 10


class NewerFormat(Fatal):
    """A newer version wrote the data, and this one cannot read it."""

    code = 156
    exit_code = 14


class CrashLoop(Fatal):
    """The processes of the node die again and again."""

    code = 157
    exit_code = 13


def _tree(root: type[DanubeRaftError]) -> dict[int, type[DanubeRaftError]]:
    found = {root.code: root}
    for child in root.__subclasses__():
        found.update(_tree(child))
    return found


BY_CODE: dict[int, type[DanubeRaftError]] = _tree(DanubeRaftError)
"""Error class by wire code."""


def from_wire(code: int, message: str, details: Any = None) -> DanubeRaftError:
    """The error of a reply. The range of an unknown code still shows its kind."""
    kind = BY_CODE.get(code)
    if kind is None:
        kind = Rejected if code < Uncertain.code else Uncertain if code < Fatal.code else Fatal
    return kind(message, details)


class Incomplete(Uncertain):
    """`put_many` or `txn_many` stopped before the end of its input. Only clients raise this, so it has no wire code of its own.

    The first `attempted` items were applied, except for those in `failures`. Later items were not sent. `__cause__` is the error that
    stopped the call.
    """

    attempted: int
    failures: list[tuple[int, Any, DanubeRaftError]]
    """(position in the input, item, error) of each failed item, in input order."""

    @classmethod
    def of(
        cls, attempted: int, failures: list[tuple[int, Any, DanubeRaftError]], cause: DanubeRaftError
    ) -> Incomplete:
        """Create the error with its message."""
        failed = (
            f", of which {len(failures)} failed (the first at index {failures[0][0]})" if failures else ""
        )
        error = cls(
            f"the bulk write stopped after {attempted} item{'s' * (attempted != 1)}{failed}: {cause.message}"
        )
        error.attempted, error.failures = attempted, failures
        return error
