"""Detects that the node of a watch lags, and finds a node that does not.

Silence may mean that no key has changed, and progress marks only show what the node has applied. A watch therefore
sends a periodic *check* on its own connection: an empty linearizable read, which a node completes only if it reaches
the leader and has applied everything committed.

- A late check is hedged at another node, on a new connection. The watch moves there only if that node responds first,
  so it stays in place while the cluster has no quorum.
- The watches of a client share the checks of a node. As long as one watch gets its responses, the others send none.
- The owner delivers all replies on the watch's connection before `advance`, so that a slow consumer is not mistaken for
  a slow node.
"""

from __future__ import annotations

import math
from contextlib import suppress

from danube_raft.client.core.call import ATTEMPT_TIMEOUT_MS
from danube_raft.client.core.endpoints import MEMBER_DISCOVERY_INTERVAL_MS, Endpoints
from danube_raft.client.core.link import Connect, Link
from danube_raft.client.core.watch_protocol import MAX_TRANSFER_TIMEOUT_MS, WatchProtocol
from danube_raft.errors import Rejected
from danube_raft.wire import client as wire
from danube_raft.wire import codec

CHECK_INTERVAL_MS = 400
SHARED_CHECK_VALIDITY_MS = 550
"""How long a watch relies on another watch's check. The next check normally completes within this time."""
CHECK_SPACING_MS = 4
"""The watches of a client wake at least this far apart, which bounds the idle cost of very many watches."""
HEDGE_DELAY_MIN_MS = 150
MOVE_BACKOFF_FACTOR = 4
"""Each move multiplies the hedge delay, because a check may be late behind a large event that must arrive somewhere."""
HEDGE_POLL_INTERVAL_MS = 20
"""A watch waits on its own connection, and polls the connection of a hedge."""


class WatchCheck:
    """The checks of one watch."""

    def __init__(self, connect: Connect, protocol: WatchProtocol, endpoints: Endpoints) -> None:
        self.wake_at = math.inf
        """When to call `advance`."""
        self.request_id = 0
        """The ID of the check in flight, or 0. Its retries have the same ID."""
        self._open_link = connect
        self._protocol = protocol
        self._endpoints = endpoints
        self._body = b""
        self._sent_at = self._hedge_at = 0.0
        self._completed_request_id = 0
        self._hedge_delay_ms: float = HEDGE_DELAY_MIN_MS
        self._hedge_count = 0
        self._hedge_link: Link | None = None
        self._is_hedge_sent = False

    def restart(self, now: float) -> None:
        """Abandon the check in flight, and schedule the next check."""
        self.close_hedge()
        self.request_id = 0
        if not self._protocol.allows_lag:
            self.wake_at = now + CHECK_INTERVAL_MS

    def close_hedge(self) -> None:
        """Close the connection of the hedge, if there is one."""
        link, self._hedge_link = self._hedge_link, None
        if link is not None:
            link.close()

    def on_reply(self, reply: wire.WireReply, endpoint: str, now: float) -> None:
        """Process the reply of the watch's own node. A rejection counts as no response."""
        if self._is_success(reply):
            self._hedge_delay_ms = min(max(2 * (now - self._sent_at), HEDGE_DELAY_MIN_MS), ATTEMPT_TIMEOUT_MS)
            self._completed_request_id = self.request_id
            self._endpoints.last_watch_checks[endpoint] = (now, self.request_id)
            self.restart(now)

    def advance(self, link: Link, now: float) -> Link | None:
        """Send what is due. Returns the link to a node that has responded first, which the caller then owns."""
        if not self.request_id:
            self._start_or_postpone(link, now)
            return None
        if self._poll_hedge():
            self._hedge_delay_ms = min(MOVE_BACKOFF_FACTOR * self._hedge_delay_ms, MAX_TRANSFER_TIMEOUT_MS)
            faster_link, self._hedge_link = self._hedge_link, None
            return faster_link
        if now >= self._hedge_at:
            self._start_hedge(link, now)
        self.wake_at = self._hedge_at if self._hedge_link is None else now + HEDGE_POLL_INTERVAL_MS
        return None

    def _start_or_postpone(self, link: Link, now: float) -> None:
        endpoints = self._endpoints
        if len(endpoints.addresses) == 1:
            self.wake_at = now + MEMBER_DISCOVERY_INTERVAL_MS
            return
        checked_at, request_id = endpoints.last_watch_checks.get(link.endpoint, (-math.inf, 0))
        valid_until = checked_at + SHARED_CHECK_VALIDITY_MS
        if request_id != self._completed_request_id and now < valid_until:
            self.wake_at = endpoints.last_watch_wake_at = max(
                valid_until, endpoints.last_watch_wake_at + CHECK_SPACING_MS
            )
            return
        self.request_id, self._body = self._protocol.build_check()
        self._sent_at = now
        self.wake_at = self._hedge_at = now + self._hedge_delay_ms
        link.send(self._body)

    def _start_hedge(self, link: Link, now: float) -> None:
        self.close_hedge()
        self._hedge_at, self._is_hedge_sent = now + ATTEMPT_TIMEOUT_MS, False
        # The node may have rejected the check.
        link.send(self._body)
        if other_addresses := [address for address in self._endpoints.addresses if address != link.endpoint]:
            with suppress(Rejected):  # the process cannot open another socket
                self._hedge_link = self._open_link(other_addresses[self._hedge_count % len(other_addresses)])
            self._hedge_count += 1

    def _poll_hedge(self) -> bool:
        """Send the hedge once it has a connection, and return whether it has succeeded."""
        link = self._hedge_link
        if link is None:
            return False
        if link.is_lost:
            self.close_hedge()
        elif not self._is_hedge_sent:
            self._is_hedge_sent = link.is_connected and link.send(self._protocol.build_hedged_check())
        elif (body := link.receive()) is not None:
            with suppress(codec.Malformed):
                if any(map(self._is_success, wire.unpack_replies(body))):
                    return True
            self.close_hedge()
        return False

    def _is_success(self, reply: wire.WireReply) -> bool:
        return reply[wire.REPLY_STATUS] == wire.STATUS_OK and reply[wire.REPLY_CLUSTER_ID] == self._protocol.cluster_id
