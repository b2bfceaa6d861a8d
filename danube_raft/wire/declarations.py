"""How an operation is declared: its kind, its arguments with their checks, its result, and which rights it needs.

`operations.py` declares the operations of the client protocol with this, `transactions.py` the steps of a transaction.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from danube_raft.wire import arguments, permissions

WRITE = "write"
READ = "read"
WATCH = "watch"
ADMIN = "admin"
INTERNAL = "internal"
"""Kinds of operations. A WRITE goes through the log. INTERNAL is a write that only a kv-server makes."""

REQUIRED: Any = object()


class Argument(NamedTuple):
    """One argument: its name, its check, its default (without one it is required)."""

    name: str
    check: arguments.Check
    default: Any = REQUIRED


class Operation:
    """One operation: its kind, its arguments in order, a description of its result, and which rights it needs.

    `needs` has no default, so that no operation is declared without a decision about rights. `repeatable`: a write that
    does no harm when it is applied twice, so clients send it without a serial. `added`: so many of the last arguments are unknown to nodes
    of an earlier feature level, and a command leaves them out where it has their defaults.
    """

    __slots__ = (
        "added",
        "arguments",
        "checks",
        "defaults",
        "kind",
        "needs",
        "repeatable",
        "required",
        "result",
    )

    def __init__(
        self,
        kind: str,
        arguments: tuple[Argument, ...],
        result: str,
        needs: permissions.Needs,
        repeatable: bool = False,
        added: int = 0,
    ) -> None:
        self.kind = kind
        self.arguments = arguments
        self.result = result
        self.needs = needs
        self.repeatable = repeatable
        self.added = added
        self.checks = [tuple(argument) for argument in arguments]
        """The arguments for the checks of each request. Python unpacks plain tuples several times as fast, and a default needs no check."""
        self.defaults = tuple(argument.default for argument in arguments)
        self.required = self.defaults.count(REQUIRED)
        """Number of required arguments; they come first."""


KEY = Argument("key", arguments.key)
VALUE = Argument("value", arguments.binary)
PREV = Argument("prev", arguments.flag, False)
KEYS_ONLY = Argument("keys_only", arguments.flag, False)
LIMIT = Argument("limit", arguments.optional_positive, None)
WATCHABLE = Argument("watchable", arguments.flag, False)
"""Treat a past revision as compacted unless a watch can start at it. etcd's reads and watches share one compaction revision."""
START = Argument("start", arguments.optional(arguments.bound), None)
END = Argument("end", arguments.optional(arguments.bound), None)
LEASE = Argument("lease", arguments.lease_or_none, 0)
"""0: none."""
