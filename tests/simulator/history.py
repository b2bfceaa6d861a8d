"""The history of client requests and responses, which is the input of every black-box check.

Times are in virtual microseconds. An `uncertain` or unfinished operation may have taken effect once, at any time after
its invocation, or never. A `rejected` operation has definitely not taken effect.

A watch's record covers its whole lifetime, across all nodes that served it.
"""

from tests.simulator.describe import describe

OK = "ok"
REJECTED = "rejected"
UNCERTAIN = "uncertain"
PENDING = "pending"


class Operation:
    __slots__ = (
        "answered", "args", "attempts", "client", "error", "invoked", "kind", "level", "node", "outcome", "result", "returned", "revision",
        "seen_before", "serial",
    )  # fmt: skip

    def __init__(self, client, kind, args, level=None, invoked=0):
        self.client = client
        self.kind = kind
        self.args = args
        self.level = level
        self.invoked = invoked
        self.returned = 0
        self.node = self.answered = 0
        """Which node gave the answer, and when."""
        self.attempts = 0
        """How often it was sent."""
        self.outcome = PENDING
        self.result = ()
        self.revision = 0
        """The store revision in the reply."""
        self.seen_before = 0
        """The highest revision that its client's program had been shown when it began."""
        self.serial = 0
        """The write's serial in its client's session."""
        self.error = ""

    @property
    def key(self):
        return str(self.args[0])

    @property
    def steps(self):
        """Of a transaction: the steps that it took; those of both branches if that is not known."""
        if self.kind != "txn":
            return ()
        _, then, otherwise = self.args
        if self.outcome != OK:
            return (*then, *otherwise)
        return tuple(then if self.result[0] else otherwise)

    @property
    def ttl_ms(self):
        """The TTL that it grants, if it is a write that grants one."""
        place = {"put_with_ttl": 2, "compare_and_swap": 3}.get(self.kind, len(self.args))
        return self.args[place] if place < len(self.args) else None

    @property
    def past(self):
        """The revision that a read asks for by number."""
        place = {"get": 1, "range": 3}.get(self.kind, len(self.args))
        return self.args[place] if place < len(self.args) else None

    def end(self, outcome, returned, result=(), revision=0):
        assert self.outcome == PENDING, "an operation ends once"
        self.outcome, self.returned, self.result, self.revision = outcome, returned, result, revision
        return self

    def __repr__(self):
        level = "" if self.level is None else f" {self.level}"
        ended = f"…{self.returned / 1e6:.6f}" if self.returned else "…"
        return (
            f"client {self.client} {self.invoked / 1e6:.6f}{ended} {self.kind}{level} {describe(self.args)} -> "
            f"{self.outcome} {describe(self.result)} {self.error}@{self.revision}"
        )


class WatchLog:
    __slots__ = (
        "changes",
        "closed",
        "compacted",
        "error",
        "marks",
        "options",
        "revision",
        "start",
        "watcher",
    )

    def __init__(self, watcher, options, start):
        self.watcher = watcher
        self.options = options
        self.start = start
        """The first revision that it asked for."""
        self.revision = start - 1
        """What it says of itself: all events up to here were handed out."""
        self.changes = []
        """(revision, its events)"""
        self.marks = []
        """(number of changes handed out before, revision): each progress that was told."""
        self.closed = False
        self.error = ""
        self.compacted = 0
        """The revision that it ended with as compacted."""

    @property
    def open(self):
        return not self.closed and not self.error

    def __repr__(self):
        ended = self.error or ("closed" if self.closed else "open")
        return (
            f"watch of client {self.watcher} {self.options} from {self.start}: {len(self.changes)} revisions handed "
            f"out, told up to {self.revision}, {ended}"
        )
