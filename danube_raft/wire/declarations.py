"""The types that declare an operation: its kind, arguments, validators, result and required permissions.

`operations.py` uses them for the operations of the client protocol, and `transactions.py` for transaction steps.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from danube_raft.wire import arguments, permissions

WRITE = "write"
READ = "read"
WATCH = "watch"
ADMIN = "admin"
INTERNAL = "internal"
"""Kinds of operations. A WRITE goes through the log. INTERNAL is a write that only a kv-server proposes."""

REQUIRED: Any = object()


class Argument(NamedTuple):
    """An argument's name, validator and default. An argument without a default is required."""

    name: str
    check: arguments.Validator
    default: Any = REQUIRED


class Operation:
    """An operation's kind, its arguments in order, a description of its result, and the permissions that it needs.

    `needs` has no default, so that no operation is declared without a decision about permissions. `repeatable` marks a
    write that is safe to apply twice, which clients send without a serial. `added` is the number of trailing arguments
    that nodes at an earlier feature level do not support; a command omits them if they have their default values.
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
        """The arguments as plain tuples, which unpack several times faster when a request is validated."""
        self.defaults = tuple(argument.default for argument in arguments)
        self.required = self.defaults.count(REQUIRED)
        """Number of required arguments; they come first."""


KEY = Argument("key", arguments.check_key)
VALUE = Argument("value", arguments.check_bytes)
PREV = Argument("prev", arguments.check_bool, False)
KEYS_ONLY = Argument("keys_only", arguments.check_bool, False)
LIMIT = Argument("limit", arguments.check_optional_positive, None)
WATCHABLE = Argument("watchable", arguments.check_bool, False)
"""Treat a past revision as compacted unless a watch can start at it. etcd's reads and watches share one compaction revision."""
START = Argument("start", arguments.optional(arguments.check_bound), None)
END = Argument("end", arguments.optional(arguments.check_bound), None)
LEASE = Argument("lease", arguments.check_lease_id_or_zero, 0)
"""0 means no lease."""
