"""Distinguishes a failed node from a busy cluster or a narrow link, without sending a payload again. No I/O.

A *probe* is two empty reads. The stale read shows that a node runs. The linearizable read shows that it reaches a
quorum and has applied what is committed. A *round* probes every endpoint at once.

- A node has *failed* if it does not complete a read that another node has completed. So no node fails while all are
  equally slow, or while the cluster has no quorum.
- Probes have their own connections, because they would otherwise wait behind a large request or response.
- One late call runs a round, and all calls of the client share its verdicts.
- A call first waits twice the grace (`pacing.py`), or a slow moment would double the connections of a fleet.

Durations are fractions of the call's attempt timeout. A round starts halfway through an attempt, so that its verdict
is ready when the attempt times out.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from danube_raft.client.core.session import ClientSession
from danube_raft.errors import Overloaded
from danube_raft.wire import client as wire
from danube_raft.wire.key_operations import EMPTY_RANGE_READ

PROBE_LINK_PREFIX = "probe/"
"""Precedes an address to name a second connection to it."""

ROUND_INTERVAL_FRACTION = 0.5
RESPONSE_TIME_FRACTION = 0.4
GRACE_FRACTION = 0.1
"""A node has the response time from the start of the round, and the grace period from the first node's response."""
GRACE_LATENCY_FACTOR = 4
"""The grace period grows with the fastest response, because a congested link also loses packets of the probes."""
JUDGE_INTERVAL_FRACTION = 0.05


class Probe(NamedTuple):
    """Send `body` on the connection `link_name` once that is established. A failure needs no report."""

    link_name: str
    body: bytes
    request_ids: tuple[int, ...]


class Verdicts:
    """What the rounds of one client have found."""

    def __init__(self) -> None:
        self.next_round_at = -math.inf
        self.replacement_by_index: dict[int, tuple[int, float]] = {}
        """For each failed endpoint: the endpoint that responded first, and when this verdict expires."""

    def find_replacement(self, index: int, now: float) -> int | None:
        """Return the endpoint to use instead of a failed endpoint, or None if that endpoint has not failed."""
        replacement_index, expires_at = self.replacement_by_index.get(index, (None, now))
        return replacement_index if now < expires_at else None


class ProbeRound:
    """One probe of each endpoint, and the responses."""

    def __init__(self, session: ClientSession, addresses: tuple[str, ...], now: float, timeout_ms: int) -> None:
        self.ends_at = now + timeout_ms
        self.probes: list[Probe] = []
        self._cluster_id, self._started_at, self._timeout_ms = session.cluster_id, now, timeout_ms
        self._grace_ms = 0.0
        self._response_times: dict[str, dict[int, float]] = {wire.STALE: {}, wire.LINEARIZABLE: {}}
        """By consistency level and endpoint index, in order of arrival."""
        self._read_by_request_id: dict[int, tuple[str, int]] = {}
        for index, address in enumerate(addresses):
            reads = {session.next_request_id(): (level, index) for level in self._response_times}
            self._read_by_request_id |= reads
            body = b"".join(
                wire.pack_operation(EMPTY_RANGE_READ, request_id, timeout_ms, level)
                for request_id, (level, _) in reads.items()
            )
            self.probes.append(Probe(PROBE_LINK_PREFIX + address, body, tuple(reads)))

    def receive(self, reply: wire.WireReply, now: float) -> None:
        """Process a reply, if it belongs to this round. A node whose read queue is full is busy, and has not failed."""
        read = self._read_by_request_id.pop(reply[wire.REPLY_REQUEST_ID], None)
        is_own_cluster = self._cluster_id in (0, reply[wire.REPLY_CLUSTER_ID])
        if read is not None and is_own_cluster and reply[wire.REPLY_STATUS] in (wire.STATUS_OK, Overloaded.code):
            level, index = read
            if not self._grace_ms:
                self._grace_ms = max(GRACE_FRACTION * self._timeout_ms, GRACE_LATENCY_FACTOR * (now - self._started_at))
            self._response_times[level][index] = now
            self.ends_at = max(self.ends_at, now + self._grace_ms)

    def judge(self, verdicts: Verdicts, now: float) -> None:
        """Replace the verdicts, unless it is too early. The caller has delivered all replies that have arrived."""
        if now < self._started_at + RESPONSE_TIME_FRACTION * self._timeout_ms:
            return
        replacements = {}
        for response_times in self._response_times.values():
            first_index, responded_at = next(iter(response_times.items()), (0, math.inf))
            if now >= responded_at + self._grace_ms:
                for index in range(len(self.probes)):
                    if index not in response_times:
                        replacements[index] = (first_index, now + self._timeout_ms)
        verdicts.replacement_by_index = replacements
