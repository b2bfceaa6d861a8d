"""A session never observes an older revision than it has already seen. These are the monotonic reads and
read-your-writes guarantees of Terry et al., "Session Guarantees for Weakly Consistent Replicated Data", 1994.

The revision of a session read or linearizable read is at least the highest revision that the application had seen when
it sent the request. That includes the responses to all writes and reads, at any consistency level or past revision, and
the events of the session's watches.
"""

from danube_raft.wire.client import LINEARIZABLE, SESSION
from tests.simulator.checks.facts import OperationCompleted, Violation
from tests.simulator.history import OK


class SessionReads:
    fact_types = (OperationCompleted,)

    def __init__(self, _view):
        self.read_count = 0

    def observe(self, fact):
        """The revision of the response is not below any revision seen before the request."""
        read = fact.operation
        if (
            read.outcome != OK
            or read.consistency not in (None, SESSION, LINEARIZABLE)
            or not _is_read_of_latest_revision(read)
        ):
            return
        self.read_count += 1
        read_revision = read.result[2] if read.kind == "range" else read.revision
        if read_revision < read.seen_revision:
            raise Violation(f"a client that has seen revision {read.seen_revision} read an older revision: {read}")


def _is_read_of_latest_revision(read):
    """Whether the node chose the read's revision. It does not for a past listing, or for a page after the first."""
    return read.kind == "get" or (read.kind == "range" and read.requested_revision is None)
