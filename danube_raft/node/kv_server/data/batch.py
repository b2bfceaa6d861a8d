"""The commands that share a log entry, and what waits for them. `batch_queue.py` describes the life of a batch."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Final, NamedTuple

from danube_raft.config import NEVER
from danube_raft.kv.results import Result
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.wire.commands import NO_SENDER, SERIAL, SESSION, BatchItem, Command, pack_batch

BYTES_PER_WORK: Final = 16
"""A unit of work (`kv/work.py`) costs as much as this many bytes of a write."""

OnApplied = Callable[[], None]
"""Callback for a command that this node proposed on its own behalf, called when the command is applied."""


class ResultWaiter(NamedTuple):
    """Like `OnApplied`, for a callback that needs the command's result."""

    on_result: Callable[[Result], None]


class Batch:
    """Commands that share a log entry, with their request sizes and waiters. A waiter is None after its response."""

    __slots__ = (
        "apply_ns",
        "arrived_at",
        "commands",
        "cost_by_user",
        "deadline",
        "expiry",
        "held_count",
        "held_until",
        "is_renewals",
        "is_shared",
        "items",
        "load_bytes",
        "load_work",
        "may_be_duplicate",
        "position",
        "proposed_at",
        "request_sizes",
        "senders",
        "size",
        "start",
        "timeout_ms",
        "waiters",
        "work",
    )  # fmt: skip

    def __init__(self, *, is_shared: bool = True, is_renewals: bool = False) -> None:
        self.is_shared = is_shared
        """False if it has only the writes of one heavy user (`write_turns.py`)."""
        self.is_renewals = is_renewals
        """Whether it has only renewals, which pass the queue and the windows."""
        self.start = 0
        self.position = 0
        """The queue is sorted by this. It is negative for renewals, and once the batch has been proposed."""
        self.cost_by_user: dict[Hashable, int] = {}
        """What `WriteTurns` has charged."""

        self.commands: list[Command] = []
        self.senders: list[bytes] = []
        self.items: list[BatchItem] = []
        """What the payload contains: the commands, and each sender that differs from its predecessor."""
        self.request_sizes: list[int] = []
        self.waiters: list[ClientRequest | OnApplied | ResultWaiter | None] = []
        self.size = 0
        self.work = 0
        """The estimated work of its commands, including those that were removed."""
        self.deadline = NEVER
        self.expiry = (NEVER, 0)
        """When a request or the whole batch may expire next, and a unique number."""
        self.held_count = 0
        self.held_until = NEVER
        """The batch stays open until this time, unless it has more than `held_count` commands."""
        self.arrived_at = 0
        """Arrival time of the requests, taken at the end of the event-loop iteration that closed the batch."""
        self.proposed_at = NEVER
        """NEVER while the batch is queued."""
        self.timeout_ms = 0
        """The shortest timeout of its requests, when it was proposed."""
        self.load_bytes = 0
        self.load_work = 0
        """The bytes and the work in flight when it was proposed, including its own."""
        self.apply_ns = 0
        """How long it has taken to apply, if it has work."""
        self.may_be_duplicate = True

    @property
    def cost(self) -> int:
        """The size and the work together, in bytes."""
        return self.size + BYTES_PER_WORK * self.work

    def pack(self) -> bytes:
        """Build `items`, and return the payload."""
        items: list[BatchItem] = []
        previous_sender = NO_SENDER
        for position, sender in enumerate(self.senders):
            if sender != previous_sender:
                items.append(sender)
                previous_sender = sender
            items.append(self.commands[position])
        self.items = items
        return pack_batch(items)

    def list_requests(self) -> list[tuple[int, ClientRequest]]:
        """Return the client requests that have no response yet, with their positions."""
        return [(position, each) for position, each in enumerate(self.waiters) if isinstance(each, ClientRequest)]

    def list_write_ids(self) -> tuple[str, ...]:
        """Return `Propose.write_ids`."""
        commands = self.commands
        if not self.may_be_duplicate or not all(command[SERIAL] for command in commands):
            return ()
        return tuple([f"{command[SESSION]}/{command[SERIAL]}" for command in commands])
