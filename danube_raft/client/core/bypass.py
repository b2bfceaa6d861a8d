"""Decides when a lease renewal uses the second link to its endpoint. No I/O.

An endpoint has up to two links. The name of the first is the endpoint. The second, the *bypass*, has the prefix
`BYPASS_LINK_PREFIX` in its name, and carries only canaries (`Call.next_canaries`) and these renewals:

- a renewal that would wait behind a backlog of the client's own requests;
- a renewal whose attempts get no reply. It can replace the bypass, and still get a late reply on the first link.

Other renewals stay on the first link, where their timeouts reveal a dead connection to the calls that wait for a lock.
Without DNS or a free descriptor, only the existing connections work, so the first link is also the fallback.
"""

from __future__ import annotations

from typing import NamedTuple

from danube_raft.client.core.call import TIMEOUT_MS, Call
from danube_raft.client.core.link import BYPASS_LINK_PREFIX

MAX_LIGHT_CALLS = 16
MAX_LIGHT_WRITE_BYTES = 64 << 10


def is_backlog(call_count: int, write_bytes: int) -> bool:
    """Whether so many calls or bytes are in flight that a new request may wait long behind them."""
    return call_count > MAX_LIGHT_CALLS or write_bytes > MAX_LIGHT_WRITE_BYTES


class Bypass(NamedTuple):
    """The link to use. For `min_active_at`, see `Attempt`."""

    link_name: str
    min_active_at: float


class BypassPolicy:
    """The choice of a link for the attempts and hedges of one renewal."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._failed_link_names: set[str] = set()
        """The bypasses that have failed, and that no attempt has avoided since."""

    def take_bypass(self, endpoint: str, min_active_at: float, has_backlog: bool, now: float) -> Bypass | None:
        """Return the bypass for the next attempt or hedge, or None to use the first link. Call it once for each."""
        gets_no_reply = self._call.has_timed_out_twice_without_reply
        if not gets_no_reply and not has_backlog:
            return None

        link_name = BYPASS_LINK_PREFIX + endpoint
        if link_name in self._failed_link_names:
            # A failure counts for one attempt, so the two connections take turns.
            self._failed_link_names.remove(link_name)
            return None

        if gets_no_reply:
            # Whatever has swallowed the earlier attempts may also have killed a bypass that has been idle.
            return Bypass(link_name, now - TIMEOUT_MS)
        return Bypass(link_name, min_active_at)

    def record_failure(self, link_name: str) -> None:
        """Record that the link of an attempt was refused or lost, or was not established in time."""
        if link_name.startswith(BYPASS_LINK_PREFIX):
            self._failed_link_names.add(link_name)
