"""`Output`: the actions that the core requires of its caller, as returned by `Core.take_output`.

Rules for the caller:

- Pass `write` to the log-writer first. An output with anything to persist has exactly one write, with the next seq.
- Send `messages` immediately. The core holds back every message that depends on a write that is not yet durable.
- Pass `committed` to the state machine in order. Each index appears once per boot.
- Respond to each request in `log_reads` exactly once, through `Core.on_log_chunk`.
- Never drop an output, because the core does not repeat it.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

from danube_raft.wire import local, peer
from danube_raft.wire.entry import Configuration, Entry

ReadId = tuple[int, int, int]
"""(node ID, boot epoch, counter), indexed like `Entry.origin`.

Each retry has a new ID, because a reply to an earlier attempt may be stale.
"""


class RandomSource(Protocol):
    """The source of the core's random numbers, such as `random.Random`."""

    def randrange(self, start: int, stop: int) -> int:
        """An integer ≥ `start` and < `stop`."""


class PeerMessage(NamedTuple):
    """One message to one peer. `term` goes into its header."""

    receiver: int
    term: int
    message: peer.Message


class Rejection(NamedTuple):
    """The reason why a proposal, a leadership transfer or a membership change was rejected.

    `reason` is not-leader, no-leader or transferring; also overloaded for a proposal, unfit for a transfer, and the
    reasons in `membership_change.py` for a membership change. `hint` is the node ID of the leader or of the transfer's
    target, or 0.
    """

    reason: str
    hint: int


class Output(NamedTuple):
    """The accumulated effects of one or more inputs."""

    write: local.Write | None
    messages: tuple[PeerMessage, ...]
    committed: tuple[Entry, ...]
    log_reads: tuple[local.ReadLog, ...]
    read_results: tuple[tuple[ReadId, int], ...]
    role: local.Role | None
    configuration: Configuration | None
    """The active configuration, if it has changed since the last output."""
    lost_acks: tuple[tuple[int, int], ...]
    """On a leader, (node, index) for each member that has lost entries which it had acknowledged up to that index."""
