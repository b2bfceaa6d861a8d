"""The reads of audit records (`kv/audit.py`). `declarations.py` describes how an operation is declared."""

from typing import Annotated, Final, Literal, NamedTuple, TypeAlias

from danube_raft.wire import arguments, permissions
from danube_raft.wire.codec import WireArray
from danube_raft.wire.declarations import READ, NonNegativeArg, Operation

Cause: TypeAlias = Literal["request", "expiry", "revocation"]
CAUSES: Final[tuple[Cause, ...]] = ("request", "expiry", "revocation")
"""Why a revision exists. Snapshots store the position in this tuple."""
REQUEST = CAUSES.index("request")
EXPIRY = CAUSES.index("expiry")
REVOCATION = CAUSES.index("revocation")


class AuditRow(NamedTuple):
    """The audit record of one revision. `user` and `host` are None unless the reader is an admin."""

    revision: int
    time_ms: int
    cause: Cause
    user: str | None
    host: str | None


class AuditResult(NamedTuple):
    """An `AuditRow` for each revision that has a record, in the order of the request."""

    rows: tuple[WireArray, ...]


class AuditOp(Operation[AuditResult], name="audit", kind=READ, requires=permissions.ANY_USER):
    """Read audit records. Result: [revision, time_ms, cause, user or nil, host or nil] of each known revision."""

    revisions: Annotated[tuple[int, ...], arguments.check_revisions]


class RevisionsBeforeResult(NamedTuple):
    """The revisions that may have been current just before a time. They differ only if the clock went back past it."""

    earliest: int | None
    latest: int | None


class RevisionsBeforeOp(
    Operation[RevisionsBeforeResult], name="revisions_before", kind=READ, requires=permissions.ANY_USER
):
    """Find the revision that was current just before a time. Result: earliest match or nil, latest match or nil."""

    time_ms: NonNegativeArg
