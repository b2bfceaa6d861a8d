"""Finds out whether the node knows a leader, for the calls that need one.

A poll that fails proves nothing: this process may have been paused beyond its deadline. So a short request follows. If that fails as well,
the node does not serve, and this port has no leader either.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from danube_raft.node.transport.node_link import NodeLink, Reply
from danube_raft.wire.client import R_RESULT, R_STATUS

POLL_MS = 10_000
CHECK_MS = 1_000
AGAIN_S = 0.1


class LeaderPoll:
    """Calls `changed` with whether there is a leader, each time that this may have changed."""

    def __init__(self, link: NodeLink, changed: Callable[[bool], None]) -> None:
        self._link = link
        self._changed = changed

    def check(self) -> None:
        """Ask the node for its leader now, and follow its changes from then on."""
        self._link.ask(b"", "leadership_poll", (0, 0, 0), self._checked, timeout_ms=CHECK_MS)

    def _checked(self, reply: Reply) -> None:
        if reply[R_STATUS]:
            self._changed(False)
            asyncio.get_running_loop().call_later(AGAIN_S, self.check)
        else:
            self._polled(reply)

    def _polled(self, reply: Reply) -> None:
        if reply[R_STATUS]:
            self.check()
            return
        leader, term, _ = reply[R_RESULT:]
        self._changed(leader != 0)
        self._link.ask(b"", "leadership_poll", (term, leader, POLL_MS), self._polled, timeout_ms=2 * POLL_MS)
