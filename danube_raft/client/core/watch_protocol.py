"""The watch state machine, without sockets: frames go in, and complete revisions come out.

`next_revision` fully describes the position of a watch: every earlier revision has arrived completely, and every
subscription starts there. Duplicate events after a reconnect or restart are recognized by their revision and dropped. A
revision that spans several frames is buffered until it is complete, and is dropped if the connection is lost first.

Flow control is credit-based. The node may send only as many bytes as it has credit for, and regains credit when the
caller consumes a revision, so a slow reader slows only its own watch. Every PROGRESS_INTERVAL_MS the client requests a
progress mark, which also keeps the watch alive on the node. If the node does not reply within PROGRESS_TIMEOUT_MS, the
watch fails over. While heartbeats show that the node is current, an idle watch only keeps itself alive.
`now` is monotonic milliseconds.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypedDict

from danube_raft import errors
from danube_raft.client.core.call import ATTEMPT_TIMEOUT_MS, MAX_AUTH_FAILURES, decode_error
from danube_raft.client.core.cluster import STRANGER_HINT
from danube_raft.client.core.retry_policy import NODE_SPECIFIC_ERRORS, RETRYABLE_ERRORS
from danube_raft.client.core.session import ClientSession
from danube_raft.client.value import Codec
from danube_raft.wire import client as wire
from danube_raft.wire.byte_key import to_plain_string
from danube_raft.wire.declarations import EmptyResult, Operation
from danube_raft.wire.key_operations import EMPTY_RANGE_READ
from danube_raft.wire.limits import MIN_WATCH_IDLE_TIMEOUT_MS, WATCH_CREDIT_BYTES
from danube_raft.wire.records import EVENT_RECORD, KEY, MOD_REVISION, WireEvent
from danube_raft.wire.watch_operations import (
    MAX_HEARTBEAT_INTERVAL_MS,
    WatchCancelOp,
    WatchCreditOp,
    WatchHeartbeatOp,
    WatchKeyOp,
    WatchOp,
    WatchProgressOp,
)

PROGRESS_INTERVAL_MS = 5_000
"""Interval of the requests for a progress mark."""
KEEP_ALIVE_INTERVAL_MS = MIN_WATCH_IDLE_TIMEOUT_MS - 4_000
FAST_PROGRESS_POLL_INTERVAL_MS = 20
"""Interval of those requests while the caller is waiting for a progress mark."""
PROGRESS_TIMEOUT_MS = 3_000
"""A node that does not reply to a progress request within this time is considered unresponsive."""
MAX_TRANSFER_TIMEOUT_MS = 60_000
"""A large event can take longer than that to arrive, and a new subscription would start its transfer again. So the
timeout doubles up to this limit whenever it passes although the node has announced more revisions."""
AUTH_GRACE_PERIOD_MS = 30_000
"""A watch that has worked outlasts failed handshakes for this long, because a node may briefly run with a wrong key."""
RESUME_BACKOFF_MIN_MS = 20
MAX_RESUME_BACKOFF_MS = 1_000
"""Bounds of the exponential backoff before the watch tries the next endpoint. The minimum also gives
ZeroMQ's threads time to release the descriptors of the previous link."""


class WatchedRevision(NamedTuple):
    """The undecoded events of one revision, and the credit in bytes that the node regains when they are consumed."""

    revision: int
    raw_events: list[WireEvent]
    credit: int


class _SharedWatchArguments(TypedDict):
    """The arguments that `WatchOp` and `WatchKeyOp` have in common."""

    from_revision: int
    credit_bytes: int
    prev: bool
    keys_only: bool
    puts: bool
    deletes: bool
    latest: bool


class WatchOptions(NamedTuple):
    """The prefixes of a watch, and which events it gets."""

    prefixes: tuple[str | bytes, ...]
    prev: bool = False
    keys_only: bool = False
    puts: bool = True
    deletes: bool = True
    latest: bool = False
    credit_bytes: int = WATCH_CREDIT_BYTES
    """How many bytes the node may send ahead of the consumer."""
    exact: bool = False
    """Whether the only prefix is a whole key."""
    consistency: wire.Consistency | None = None
    """The consistency level of the watch's requests. With `stale`, a node without a leader serves the watch."""

    @staticmethod
    def create(
        prefixes: str | bytes | Sequence[str | bytes],
        from_revision: int | None,
        prev: bool,
        keys_only: bool,
        puts: bool,
        deletes: bool,
        latest: bool = False,
        exact: bool = False,
        consistency: wire.Consistency | None = None,
    ) -> WatchOptions:
        """The options for one prefix or several. Raises InvalidArgument or RequestTooLarge."""
        prefix_list: Sequence[str | bytes] = (prefixes,) if isinstance(prefixes, (str, bytes)) else prefixes
        if not isinstance(prefix_list, Sequence):
            raise errors.InvalidArgument(
                f"prefixes must be a string or a sequence of strings, not {type(prefixes).__name__}"
            )
        if exact and len(prefix_list) != 1:
            raise errors.InvalidArgument("a watch with exact=True takes exactly one key")

        plain_prefixes = tuple(map(to_plain_string, prefix_list))
        options = WatchOptions(
            plain_prefixes, prev, keys_only, puts, deletes, latest, WATCH_CREDIT_BYTES, exact, consistency
        )
        op = options.to_operation(1 if from_revision is None else from_revision)
        wire.validate_before_sending(op.declaration.name, op.to_wire(), consistency=consistency)
        if not puts and not deletes:
            raise errors.InvalidArgument("a watch with puts=False and deletes=False would deliver no events")
        return options

    def to_operation(self, from_revision: int) -> WatchOp | WatchKeyOp:
        """Return the operation that subscribes to the events from a revision on."""
        options = _SharedWatchArguments(
            from_revision=from_revision,
            credit_bytes=self.credit_bytes,
            prev=self.prev,
            keys_only=self.keys_only,
            puts=self.puts,
            deletes=self.deletes,
            latest=self.latest,
        )
        return WatchKeyOp(key=self.prefixes[0], **options) if self.exact else WatchOp(prefixes=self.prefixes, **options)


class WatchProtocol:
    """The state of one watch."""

    def __init__(
        self,
        session: ClientSession,
        codec: Codec,
        options: WatchOptions,
        from_revision: int,
        cluster_id: int,
        now: float,
        endpoint_count: int = 1,
    ) -> None:
        """`endpoint_count` is the number of endpoints. The watch fails if all of them belong to another cluster."""
        self.ready_revisions: deque[WatchedRevision] = deque()
        self.error: errors.DanubeRaftError | None = None
        self.next_revision = from_revision
        self.connected = False
        self.has_node_replied = False
        """Whether the node has replied since the watch connected."""
        self.has_worked = False
        """Whether any node has ever served the watch."""
        self.retry_at = now
        self.codec = codec
        self.allows_lag = options.consistency == wire.STALE
        self.slack_ms = 0
        """Set by the owner (`pacing.py`)."""
        self.random = session.random

        self._session = session
        self._options = options
        self.cluster_id = cluster_id
        self._endpoint_count = endpoint_count

        self._disconnect_count = 0
        """The number of lost connections since a node of the watch's cluster last replied."""
        self._auth_failure_count = 0
        """The number of authentication failures since that reply."""
        self._auth_grace_ends_at = now

        self._watch_id = 0
        self._control_request_ids: deque[int] = deque(maxlen=8)
        self._incomplete_revision_events: dict[str | bytes, WireEvent] = {}
        """The events of a revision that is not complete yet, by key."""
        self._partial_revision = 0
        self._unacked_consumed_bytes = 0

        self._next_progress_at = now
        self._last_progress_at = now
        self._keep_alive_at = now
        self._reply_deadline = now
        self._transfer_timeout_ms = PROGRESS_TIMEOUT_MS
        self._is_awaiting_events = False
        """Whether the last frame of this subscription was a mark below the node's revision."""
        self._backoff_ms = RESUME_BACKOFF_MIN_MS

    # ---------------------------------------------------------------- out

    def subscribe(self, now: float) -> bytes:
        """The request for all events from `next_revision` on, for a node that is connected."""
        self._watch_id = self._session.next_request_id()
        self._control_request_ids.clear()
        self._incomplete_revision_events = {}
        self._unacked_consumed_bytes = 0
        self.connected = True

        self._next_progress_at = now + PROGRESS_INTERVAL_MS + self.slack_ms
        self._last_progress_at = now
        self._keep_alive_at = now + KEEP_ALIVE_INTERVAL_MS
        # There may be no events. The reply to the progress request then shows that the node is alive.
        self._reply_deadline = now + PROGRESS_TIMEOUT_MS

        subscription = self._pack(self._options.to_operation(self.next_revision), self._watch_id)
        return subscription + self._build_progress_request()

    def due_requests(self, now: float, is_node_current: Callable[[float], bool] = lambda _: False) -> bytes | None:
        """The requests that are due now: credit and keep-alive. None: there are none."""
        if now >= self._next_progress_at:
            is_idle = not self._unacked_consumed_bytes and self._reply_deadline > self._next_progress_at
            self._next_progress_at = now + PROGRESS_INTERVAL_MS + self.slack_ms
            if is_idle and self._next_progress_at <= self._keep_alive_at and is_node_current(now):
                self._reply_deadline = self._next_progress_at + PROGRESS_TIMEOUT_MS
                return None

            self._last_progress_at = now
            self._keep_alive_at = now + KEEP_ALIVE_INTERVAL_MS
            self._reply_deadline = min(self._reply_deadline, now + PROGRESS_TIMEOUT_MS)
            if self.slack_ms and not self._unacked_consumed_bytes:
                # A node that announces its interval takes the progress request as a keep-alive.
                return self._build_progress_request()
            return self._build_flow_control_request() + self._build_progress_request()

        if self._unacked_consumed_bytes >= self._options.credit_bytes // 2:
            return self._build_flow_control_request()
        return None

    def expedite_progress_request(self) -> None:
        """Request the next progress mark early, because the caller is waiting for it."""
        self._next_progress_at = min(self._next_progress_at, self._last_progress_at + FAST_PROGRESS_POLL_INTERVAL_MS)
        self._keep_alive_at = self._last_progress_at

    @property
    def check_timeout_ms(self) -> int:
        """How long a node may take for a check."""
        return ATTEMPT_TIMEOUT_MS + self.slack_ms

    def build_check(self) -> tuple[int, bytes]:
        """Return the ID and the body of a read that a lagging node cannot complete (`watch_check.py`)."""
        request_id = self._session.next_request_id()
        return request_id, wire.pack_operation(EMPTY_RANGE_READ, request_id, self.check_timeout_ms, wire.LINEARIZABLE)

    def build_heartbeat_request(self) -> tuple[int, bytes]:
        """Return the ID and the body of a request for heartbeats."""
        request_id = self._session.next_request_id()
        return request_id, wire.pack_operation(WatchHeartbeatOp(), request_id, MAX_HEARTBEAT_INTERVAL_MS)

    def build_hedged_check(self) -> bytes:
        """Return a check for another node. If that node has compacted, the error has its compaction revision."""
        op = EMPTY_RANGE_READ._replace(revision=1)
        return wire.pack_operation(op, self._session.next_request_id(), self.check_timeout_ms, wire.LINEARIZABLE)

    def cancel(self) -> bytes:
        """Return the request that cancels the subscription."""
        return self._pack(WatchCancelOp(watch=self._watch_id), self._session.next_request_id())

    def on_disconnect(self, now: float, auth_failure: str = "") -> None:
        """Record that the connection or the subscription was lost. Subscribe again at `retry_at`, at another endpoint.

        `auth_failure` is the reason for an authentication failure. The watch fails if authentication fails on all
        endpoints.
        """
        if self._is_awaiting_events and self.has_timed_out(now):
            self._transfer_timeout_ms = min(2 * self._transfer_timeout_ms, MAX_TRANSFER_TIMEOUT_MS)
        self.connected = False
        self.has_node_replied = False
        self._is_awaiting_events = False
        self._disconnect_count += 1

        if auth_failure:
            if self.has_worked and not self._auth_failure_count:
                self._auth_grace_ends_at = now + AUTH_GRACE_PERIOD_MS
            self._auth_failure_count += 1
            if self._auth_failure_count >= MAX_AUTH_FAILURES * self._endpoint_count and now >= self._auth_grace_ends_at:
                self.error = errors.Unauthenticated(auth_failure)

        self._back_off(now)

    def on_new_key(self, now: float) -> None:
        """Withdraw the error Unauthenticated, because the key file has another access key. Subscribe again with it."""
        self.error = None
        self.on_disconnect(now)

    def on_socket_shortage(self, now: float) -> None:
        """Record that the process could not open a connection, which says nothing about a node. Retry at `retry_at`."""
        self.has_node_replied = False
        # Watches that retry together could each take a part of the descriptors that one of them needs.
        self._back_off(now + self.random.uniform(0, self._backoff_ms / 2))

    def _back_off(self, now: float) -> None:
        self.retry_at = now + self._backoff_ms
        self._backoff_ms = min(2 * self._backoff_ms, MAX_RESUME_BACKOFF_MS)

    def begin_move(self, now: float) -> None:
        """Drop a subscription that has not failed. Subscribe again at `retry_at`."""
        self.connected = False
        self.retry_at = now + RESUME_BACKOFF_MIN_MS

    def rewind(self, revision: int) -> None:
        """Drop the subscription and all buffered events. The next subscription starts after `revision`."""
        self.connected = False
        self.has_node_replied = False
        self.ready_revisions.clear()
        self.next_revision = revision + 1

    def next_timer_at(self) -> float:
        """The time at which `due_requests` or `has_timed_out` may change."""
        return min(self._next_progress_at, self._reply_deadline + self._extra_reply_time_ms)

    @property
    def _extra_reply_time_ms(self) -> int:
        if self._is_awaiting_events:
            return self.slack_ms + self._transfer_timeout_ms - PROGRESS_TIMEOUT_MS
        return self.slack_ms

    def has_timed_out(self, now: float) -> bool:
        """Whether the node has not replied in time."""
        return now >= self._reply_deadline + self._extra_reply_time_ms

    # ---------------------------------------------------------------- in

    def receive(self, reply: wire.WireReply, size_bytes: int, now: float) -> int:
        """Process one reply. `size_bytes` of its body are not counted as credit yet; returns how many remain.

        Only events use credit. They count for the whole body, together with the replies before them.
        """
        request_id = reply[wire.REPLY_REQUEST_ID]
        if request_id != self._watch_id and request_id not in self._control_request_ids:
            return size_bytes
        cluster_id = reply[wire.REPLY_CLUSTER_ID]
        if self.cluster_id and cluster_id != self.cluster_id:
            self._on_wrong_cluster(cluster_id, now)
            return size_bytes
        if reply[wire.REPLY_STATUS] != wire.STATUS_OK:
            self._on_error_reply(request_id, decode_error(reply), now)
            return size_bytes

        self._disconnect_count = 0
        self._auth_failure_count = 0
        self.has_worked = True
        self.has_node_replied = self.connected
        self._reply_deadline = max(self._reply_deadline, max(self._next_progress_at, now) + PROGRESS_TIMEOUT_MS)
        self._backoff_ms = RESUME_BACKOFF_MIN_MS
        if request_id != self._watch_id or self.error is not None:
            return size_bytes

        self.cluster_id = cluster_id
        frame = wire.read_watch_frame(reply[wire.REPLY_RESULT :])
        self._is_awaiting_events = isinstance(frame, wire.ProgressFrame) and frame.revision < reply[wire.REPLY_REVISION]
        if isinstance(frame, wire.EventsFrame):
            self._transfer_timeout_ms = PROGRESS_TIMEOUT_MS
            self._on_events(frame, size_bytes)
            return 0
        if self._partial_revision <= frame.revision:
            # The rest of the buffered revision had no events for this watch.
            self._complete_revision()
        self._advance_past_revision(frame.revision)
        return size_bytes

    def pop_revision(self) -> WatchedRevision:
        """Remove and return the next complete revision. `ready_revisions` must not be empty."""
        revision_events = self.ready_revisions.popleft()
        self._unacked_consumed_bytes += revision_events.credit
        return revision_events

    # ---------------------------------------------------------------- internals

    def _pack(self, op: Operation[EmptyResult], request_id: int) -> bytes:
        return wire.pack_operation(op, request_id, consistency=self._options.consistency)

    def _build_progress_request(self) -> bytes:
        request_id = self._session.next_request_id()
        self._control_request_ids.append(request_id)
        return self._pack(WatchProgressOp(watch=self._watch_id), request_id)

    def _build_flow_control_request(self) -> bytes:
        request_id = self._session.next_request_id()
        self._control_request_ids.append(request_id)
        credit_bytes = self._unacked_consumed_bytes
        self._unacked_consumed_bytes = 0
        return self._pack(WatchCreditOp(watch=self._watch_id, credit_bytes=credit_bytes), request_id)

    def _on_wrong_cluster(self, cluster_id: int, now: float) -> None:
        """Disconnect from a node of another cluster. The watch fails once all endpoints have been tried."""
        if self.connected:
            self.on_disconnect(now)
        if self._disconnect_count > self._endpoint_count or self._session.cluster_id not in (0, self.cluster_id):
            self.error = errors.ClusterIdMismatch(
                f"the watch of cluster {self.cluster_id} reached cluster {cluster_id}, where its revisions are not "
                f"valid. After a recovery, list and watch again. {STRANGER_HINT}"
            )

    def _on_error_reply(self, request_id: int, error: errors.DanubeRaftError, now: float) -> None:
        is_node_specific = isinstance(error, NODE_SPECIFIC_ERRORS) and self._disconnect_count + 1 < self._endpoint_count
        if request_id != self._watch_id or is_node_specific or isinstance(error, (*RETRYABLE_ERRORS, errors.Fatal)):
            # A node that has dropped the watch rejects the next progress request.
            if self.connected:
                self.on_disconnect(now)
        elif self.error is None:
            self.error = error

    def _on_events(self, frame: wire.EventsFrame, size_bytes: int) -> None:
        old_ready_revision_count = len(self.ready_revisions)
        for event in frame.events:
            record = event[EVENT_RECORD]
            revision = record[MOD_REVISION]
            if revision < self.next_revision:
                continue
            if revision != self._partial_revision:
                self._complete_revision()
                self._partial_revision = revision
            # A key changes only once in a revision. So a second event of a key is a duplicate.
            self._incomplete_revision_events[record[KEY]] = event

        if frame.has_more:
            self._advance_past_revision(frame.revision - 1)
        else:
            self._complete_revision()
            self._advance_past_revision(frame.revision)

        if len(self.ready_revisions) > old_ready_revision_count and not frame.has_more:
            self.ready_revisions[-1] = self.ready_revisions[-1]._replace(credit=size_bytes)
        else:
            # The caller cannot consume a partial revision, so return the credit now, or the node could not send the
            # rest.
            self._unacked_consumed_bytes += size_bytes

    def _complete_revision(self) -> None:
        if self._incomplete_revision_events:
            raw_events = list(self._incomplete_revision_events.values())
            self.ready_revisions.append(WatchedRevision(self._partial_revision, raw_events, 0))
            self._incomplete_revision_events = {}

    def _advance_past_revision(self, revision: int) -> None:
        if revision >= self.next_revision:
            self.next_revision = revision + 1
            self._session.observe(self.cluster_id, revision)
