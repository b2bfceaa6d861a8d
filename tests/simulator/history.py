"""The history of client requests and responses, which is the input of every black-box check.

Times are in virtual microseconds. An `uncertain` or unfinished operation may have taken effect once, at any time after
its invocation, or never. A `rejected` operation has definitely not taken effect.

A watch's record covers its whole lifetime, across all nodes that served it.
"""

from tests.simulator.trace_format import describe

OK = "ok"
REJECTED = "rejected"
UNCERTAIN = "uncertain"
PENDING = "pending"


class Operation:
    __slots__ = (
        "args",
        "attempts",
        "client",
        "consistency",
        "error",
        "invoked_at",
        "kind",
        "node_id",
        "outcome",
        "responded_at",
        "result",
        "returned_at",
        "revision",
        "seen_revision",
        "serial",
    )  # fmt: skip

    def __init__(self, client, kind, args, consistency=None, invoked_at=0):
        self.client = client
        self.kind = kind
        self.args = args
        self.consistency = consistency
        self.invoked_at = invoked_at
        self.returned_at = 0
        self.node_id = self.responded_at = 0
        """The node that sent the response, and the time at which it did."""
        self.attempts = 0
        """The number of times that the request was sent."""
        self.outcome = PENDING
        self.result = ()
        self.revision = 0
        """The store revision in the reply."""
        self.seen_revision = 0
        """The highest revision that the client's application had seen when the operation was invoked."""
        self.serial = 0
        """The write's serial in its client's session."""
        self.error = ""

    @property
    def key(self):
        return str(self.args[0])

    @property
    def steps(self):
        """The steps that a transaction executed, or the steps of both branches if its outcome is unknown."""
        if self.kind != "txn":
            return ()
        _, then_steps, else_steps = self.args
        if self.outcome != OK:
            return (*then_steps, *else_steps)
        return tuple(then_steps if self.result[0] else else_steps)

    @property
    def ttl_ms(self):
        """The TTL that the operation grants, or None."""
        argument_index = {"put_with_ttl": 2, "compare_and_swap": 3}.get(self.kind, len(self.args))
        return self.args[argument_index] if argument_index < len(self.args) else None

    @property
    def requested_revision(self):
        """The past revision that a read requests, or None."""
        argument_index = {"get": 1, "range": 3}.get(self.kind, len(self.args))
        return self.args[argument_index] if argument_index < len(self.args) else None

    def complete(self, outcome, returned_at, result=(), revision=0):
        assert self.outcome == PENDING, "the operation has already completed"
        self.outcome, self.returned_at, self.result, self.revision = outcome, returned_at, result, revision
        return self

    def __repr__(self):
        consistency = "" if self.consistency is None else f" {self.consistency}"
        return_time_text = f"…{self.returned_at / 1e6:.6f}" if self.returned_at else "…"
        return (
            f"client {self.client} {self.invoked_at / 1e6:.6f}{return_time_text} {self.kind}{consistency} "
            f"{describe(self.args)} -> "
            f"{self.outcome} {describe(self.result)} {self.error}@{self.revision}"
        )


class WatchHistory:
    __slots__ = (
        "changes",
        "closed",
        "compaction_revision",
        "error",
        "options",
        "progress_marks",
        "revision",
        "start_revision",
        "watcher_id",
    )

    def __init__(self, watcher_id, options, start_revision):
        self.watcher_id = watcher_id
        self.options = options
        self.start_revision = start_revision
        """The first revision that the watch requested."""
        self.revision = start_revision - 1
        """The revision up to which the watch claims to have delivered all events."""
        self.changes = []
        """(revision, events) of each delivered revision."""
        self.progress_marks = []
        """(number of revisions delivered before, revision) of each progress mark."""
        self.closed = False
        self.error = ""
        self.compaction_revision = 0
        """The revision in the `Compacted` error that closed the watch, or 0."""

    @property
    def is_open(self):
        return not self.closed and not self.error

    def __repr__(self):
        status_text = self.error or ("closed" if self.closed else "open")
        return (
            f"watch of client {self.watcher_id} {self.options} from {self.start_revision}: "
            f"{len(self.changes)} revisions "
            f"delivered, complete up to {self.revision}, {status_text}"
        )
