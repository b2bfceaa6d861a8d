"""Endpoint selection: which node a request tries first, and which nodes are down. No I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence

from danube_raft.client.core.hedging import Hedging
from danube_raft.client.core.pacing import Pacing
from danube_raft.client.core.retry_budget import RetryBudget
from danube_raft.client.core.silence import Silence
from danube_raft.errors import InvalidArgument
from danube_raft.net import is_unix_endpoint
from danube_raft.wire.address import split_host_port
from danube_raft.wire.byte_key import to_plain_string

CONNECT_TIMEOUT_MS = 200
"""If a connection is neither established nor refused within this time, the request tries the next endpoint."""
RETRY_BACKOFF_MIN_MS = 20
MAX_RETRY_BACKOFF_MS = 200
"""Bounds of the exponential backoff before an unreachable endpoint is retried."""

MAX_IDLE_WRITE_LATENCY_MS = 20
"""A slower write indicates a busy cluster. Writes then use the preferred endpoint, like reads, to spread the load."""
READ_FROM_LEADER_WINDOW_MS = 20
"""For this long after a write at the leader, the other nodes may not have applied it."""

QUOTES_AND_WHITESPACE = " \t\r\n'\""
"""Characters to strip from an environment variable's value, because `docker --env-file` keeps quotes."""
MEMBER_DISCOVERY_INTERVAL_MS = 10_000
"""Interval at which an active client discovers new members, and leaves a preferred node that has no leader."""
DISCOVERY_DELAY_MS = 20_000
"""While the preferred node is known to be up to date, that interval grows by up to this time."""
DISCOVERY_SLACK_FACTOR = 25
"""It grows by up to this multiple of the slack (`pacing.py`) instead, if that is longer."""
MAX_REVISION_AGE_MS = 60_000
"""A write first reads the current revision if no quorum has confirmed the client's revision for this long. An older
revision may be behind the horizon (`kv/expired_sessions.py`), and an attempt without a response would commit the write
to it."""


class Endpoints:
    """Addresses `host:port` in the order of preference, and which of them are down.

    All requests of a client share this object. An unreachable endpoint is marked *down*. After a backoff, a single
    request retries it, and other requests use it only after it has responded. This prevents hundreds of requests from
    constantly reconnecting to a dead cluster.
    """

    def __init__(self, addresses: tuple[str, ...]) -> None:
        if not addresses:
            raise InvalidArgument("no endpoint given: expected host:port,host:port")
        for address in addresses:
            if not isinstance(address, str) or not (_is_address(address) or is_unix_endpoint(address)):
                scheme_hint = ", without a URL scheme" if "://" in str(address) else ""
                raise InvalidArgument(
                    f"endpoint {address!r}: expected host:port with a port from 1 to 65535{scheme_hint}"
                )

        self.addresses = tuple(map(to_plain_string, addresses))
        """The configured endpoints, followed by those of discovered members."""
        self.configured_endpoint_count = len(addresses)
        self.preferred_index = 0
        """Index of the preferred endpoint, which changes when another endpoint serves a request in its place."""
        self.leader_index: int | None = None
        """Index of the leader's endpoint at the last discovery. In an idle cluster, writes are fastest there."""
        self.index_by_node_id: dict[int, int] = {}
        """The index of an endpoint that has responded, by node ID."""

        self._last_write_latency_ms = 0.0
        """How long the last write took."""
        self._last_request_latency_ms = 0.0
        self._read_from_leader_until = 0.0

        self.has_responded = False
        """Whether any endpoint has ever responded."""
        self.is_cluster_selected = len(addresses) == 1
        """Whether the cluster has been selected (`cluster.py`). With a single endpoint, there is nothing to select."""
        self.cluster_discovered_at = -math.inf
        """When the last cluster discovery finished, with or without a result."""
        self.cluster_conflict_message: str | None = None
        """The error message of that discovery, if it found no cluster that the client may use."""
        self.connect_timeout_ms: float = CONNECT_TIMEOUT_MS
        """How long a connection may take before the request tries the next endpoint."""
        self._retry_state_by_index: dict[int, tuple[float, int]] = {}
        """By endpoint index: the time of the next retry, and the backoff after it."""

        self._next_member_discovery_at = 0.0
        """0 until the first request."""
        self._discovery_deadline = 0.0
        """The latest time to which the next discovery may be postponed."""
        self._revision_confirmed_at: float | None = None
        """The time of the last write, or else of the first request. Infinite from a refresh until a write succeeds."""

        self.hedging = Hedging()
        self.pacing = Pacing()
        self.retry_budget = RetryBudget()
        self.silence = Silence()
        self.up_to_date_at_by_address: dict[str, float] = {}
        """For each node that has served a watch: the latest time at which it is known not to have lagged."""

    def needs_preparation(self, is_write: bool, now: float) -> bool:
        """Whether a request may have to update the client's revision, members or cluster first."""
        return (
            (self.is_revision_old(now) and is_write)
            or now >= self._next_member_discovery_at
            or not self.is_cluster_selected
        )

    def is_discovery_due(self, now: float) -> bool:
        """Whether member discovery is due. A new client first waits for a full interval."""
        is_due = 0 < self._next_member_discovery_at <= now and self.pacing.outage is None
        if is_due or not self._next_member_discovery_at:
            due_at = now + MEMBER_DISCOVERY_INTERVAL_MS
            self._next_member_discovery_at = due_at
            max_delay_ms = max(DISCOVERY_DELAY_MS, DISCOVERY_SLACK_FACTOR * self.pacing.slack_ms(now))
            self._discovery_deadline = due_at + max_delay_ms
        return is_due

    def record_up_to_date(self, address: str, up_to_date_at: float) -> None:
        """Record a heartbeat, check or write. Only at the preferred node does it show that session reads are recent."""
        self.up_to_date_at_by_address[address] = max(self.up_to_date_at_by_address[address], up_to_date_at)
        if address == self.addresses[self.preferred_index]:
            due_at = up_to_date_at + MEMBER_DISCOVERY_INTERVAL_MS + self.pacing.grace_ms(up_to_date_at)
            self._next_member_discovery_at = max(self._next_member_discovery_at, min(due_at, self._discovery_deadline))

    def is_revision_old(self, now: float) -> bool:
        """Whether a write must refresh the client's revision first. The first call only starts the timer."""
        if self._revision_confirmed_at is None:
            self._revision_confirmed_at = now
        return now - self._revision_confirmed_at > MAX_REVISION_AGE_MS

    def record_refresh(self) -> None:
        """Allow no further refresh until a write succeeds, because refreshes may take the time that writes need."""
        self._revision_confirmed_at = math.inf

    def preparation_timeout_ms(self, is_write: bool, timeout_ms: float) -> float:
        """The time for updating the revision and members: half of what the request is not expected to need."""
        return (timeout_ms - self.estimate_latency_ms(is_write)) / 2

    def estimate_latency_ms(self, is_write: bool) -> float:
        """How long a request is expected to take."""
        return max(self._last_request_latency_ms, self._last_write_latency_ms if is_write else 0)

    def add_members(self, addresses: Sequence[str]) -> None:
        """Add the endpoints of discovered members. A new member reuses the index of a removed member.

        A client of a Unix socket stays there, because it has no credentials for the other members.
        """
        if is_unix_endpoint(self.addresses[0]):
            return

        known_addresses = list(self.addresses)
        free_indexes = [
            index
            for index in range(self.configured_endpoint_count, len(known_addresses))
            if known_addresses[index] not in addresses
        ]

        for address in addresses:
            if address in known_addresses or not _is_address(address):
                continue
            if free_indexes:
                free_index = free_indexes.pop(0)
                known_addresses[free_index] = address
                self._retry_state_by_index.pop(free_index, None)
            else:
                known_addresses.append(address)
        self.addresses = tuple(known_addresses)

    @staticmethod
    def parse(endpoints: str | Sequence[str]) -> Endpoints:
        """Parse `host:port,host:port` or a sequence of `host:port`, or one `unix:/PATH`. Raises InvalidArgument."""
        if isinstance(endpoints, str):
            if is_unix_endpoint(endpoints):
                return Endpoints((endpoints,))
            parts = [part.strip(QUOTES_AND_WHITESPACE) for part in endpoints.split(",")]
            return Endpoints(tuple(part for part in parts if part))
        if not isinstance(endpoints, Sequence) or isinstance(endpoints, bytes | bytearray | memoryview):
            raise InvalidArgument(
                f"endpoints must be host:port,host:port or a sequence of host:port, not {type(endpoints).__name__}"
            )
        return Endpoints(tuple(endpoints))

    def select_initial_index(self, is_write: bool, is_idle: bool, now: float) -> int:
        """Return the index of the endpoint to try first. `is_idle` means no other request in flight, and no watch.

        A watch sees a write sooner if both use the same node.
        """
        if is_write:
            is_leader_faster = is_idle and self._last_write_latency_ms < MAX_IDLE_WRITE_LATENCY_MS
        else:
            is_leader_faster = now < self._read_from_leader_until
        if is_leader_faster and self.leader_index is not None:
            return self.leader_index
        return self.preferred_index

    def reserve_hedge(self, slow_index: int, now: float) -> int | None:
        """Return the endpoint for the hedge of a request that waits at `slow_index`, or None if it must not be sent."""
        is_in_use = slow_index in (self.preferred_index, self.leader_index)
        endpoint_count = len(self.addresses)
        if not self.hedging.try_spend(now, is_paced=is_in_use):
            return None
        if not is_in_use:
            return self.preferred_index
        # An endpoint that is marked down takes its turn too, because nothing else would notice its recovery.
        offset = 1 + (self.hedging.hedge_count - 1) % (endpoint_count - 1)
        return (slow_index + offset) % endpoint_count

    def record_success(self, index: int, initial_index: int, is_write: bool, latency_ms: float, now: float) -> None:
        """Record that the endpoint at `index` served a request that had started at `initial_index`.

        A late response from an endpoint that the client has left does not move the client back.
        """
        self._last_request_latency_ms = latency_ms
        if is_write:
            self._last_write_latency_ms = latency_ms
            self._revision_confirmed_at = now
            if self.addresses[index] in self.up_to_date_at_by_address:
                self.record_up_to_date(self.addresses[index], now - latency_ms)

        if index != initial_index:
            self.deprioritize(initial_index)
            self.preferred_index = index
        elif is_write and index == self.leader_index:
            self._read_from_leader_until = now + READ_FROM_LEADER_WINDOW_MS

    def next_available_index(self, index: int, now: float) -> int | None:
        """Return the first endpoint from `index` on that is not down, or None to wait until `retry_at`."""
        if not self._retry_state_by_index:
            return index
        for offset in range(len(self.addresses)):
            candidate_index = (index + offset) % len(self.addresses)
            retry_at, backoff_ms = self._retry_state_by_index.get(candidate_index, (0.0, 0))
            if now < retry_at:
                continue
            if backoff_ms:
                # This request retries an endpoint that is down, so the other requests wait for another backoff.
                next_backoff_ms = min(2 * backoff_ms, MAX_RETRY_BACKOFF_MS)
                self._retry_state_by_index[candidate_index] = (now + backoff_ms, next_backoff_ms)
            return candidate_index
        return None

    @property
    def retry_at(self) -> float:
        """When an endpoint that is down may be tried again."""
        return min((retry_at for retry_at, _ in self._retry_state_by_index.copy().values()), default=0.0)

    def mark_down(self, index: int, now: float) -> None:
        """Mark an endpoint as down. New requests start at the next endpoint."""
        self._retry_state_by_index.setdefault(index, (now + RETRY_BACKOFF_MIN_MS, 2 * RETRY_BACKOFF_MIN_MS))
        self.deprioritize(index)

    def deprioritize(self, index: int) -> None:
        """Record that an endpoint timed out or cannot serve now. New requests start at the next endpoint."""
        if index == self.leader_index:
            self.leader_index = None
        if index == self.preferred_index:
            self.preferred_index = (index + 1) % len(self.addresses)

    def mark_up(self, index: int) -> None:
        """Record that an endpoint has responded."""
        self.has_responded = True
        if self.pacing.failed_at_by_index or self.pacing.outage:
            self.pacing.end_outage()
        if self._retry_state_by_index:
            self._retry_state_by_index.pop(index, None)


def _is_address(address: str) -> bool:
    host, port = split_host_port(address)
    if not host or not address.isascii() or any(char in host for char in ",/ "):
        return False
    return port.isdecimal() and len(port) <= 5 and 1 <= int(port) <= 65535
