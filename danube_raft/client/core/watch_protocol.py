"""The watch state machine, without sockets: frames go in, and complete revisions come out.

`next_revision` fully describes the position of a watch: every earlier revision has arrived completely, and every
subscription starts there. Duplicate events after a reconnect or restart are recognized by their revision and dropped. A
revision that spans several frames is buffered until it is complete, and is dropped if the connection is lost first.

Flow control is credit-based. The node may send only as many bytes as it has credit for, and regains a frame's credit
when the caller has removed its revisions from `ready_revisions`, so a slow reader slows only its own watch.

Every PROGRESS_INTERVAL_MS the client requests a progress mark, which also keeps the watch alive on the node. If the
node does not reply within PROGRESS_TIMEOUT_MS, the watch fails over. While heartbeats show that the node is current, an
idle watch only keeps itself alive. `now` is monotonic milliseconds.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypedDict

from danube_raft import errors
from danube_raft.client.core.call import MAX_AUTH_FAILURES, decode_error
from danube_raft.client.core.cluster import STRANGER_HINT
from danube_raft.client.core.retry_policy import NODE_SPECIFIC_ERRORS, RETRYABLE_ERRORS
from danube_raft.client.core.session import ClientSession
from danube_raft.wire import client as wire
from danube_raft.wire.byte_key import to_plain_string
from danube_raft.wire.declarations import EmptyResult, Operation
from danube_raft.wire.limits import MIN_WATCH_IDLE_TIMEOUT_MS, WATCH_CREDIT_BYTES
from danube_raft.wire.records import EVENT_RECORD, KEY, MOD_REVISION, WireEvent
from danube_raft.wire.watch_operations import (
    WatchCancelOp,
    WatchCreditOp,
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
    """The undecoded events of one revision."""

    revision: int
    raw_events: list[WireEvent]
    offset_bytes: int
    """What the watch had received before the frame that completed this revision."""


class WatchPosition(NamedTuple):
    """The first revision of a watch, and the cluster that it belongs to, or 0 for any."""

    revision: int
    cluster_id: int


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
    is_for_lock: bool = False
    """Whether the watch reports the loss of a lock, which must not wait behind the events of other watches."""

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
        options: WatchOptions,
        from_revision: int,
        cluster_id: int,
        now: float,
        endpoint_count: int = 1,
    ) -> None:
        """`endpoint_count` is the number of endpoints. The watch fails if all of them belong to another cluster."""
        self.ready_revisions: deque[WatchedRevision] = deque()
        """The complete revisions. Another thread may remove them from the left."""
        self.error: errors.DanubeRaftError | None = None
        self.next_revision = from_revision
        self.connected = False
        self.has_node_replied = False
        """Whether the node has replied since the watch connected."""
        self.has_worked = False
        """Whether any node has ever served the watch."""
        self.retry_at = now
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

        self.watch_id = 0
        self.control_id = 0
        """The ID of all requests for credit and progress in this subscription. Only an error responds with it."""
        self._incomplete_revision_events: dict[str | bytes, WireEvent] = {}
        """The events of a revision that is not complete yet, by key."""
        self._partial_revision = 0
        self.received_bytes = 0
        """The size of all frames with events."""
        self._returned_bytes = 0
        """How much of that the node has regained as credit."""

        self._next_progress_at = now
        self._last_progress_at = now
        self._keep_alive_at = now
        self._reply_deadline = now
        self._transfer_timeout_ms = PROGRESS_TIMEOUT_MS
        self._is_awaiting_events = False
        """Whether the last frame of this subscription was a mark below the node's revision."""
        self._opens_without_credit = False
        """Set after a timeout. The opening mark shares a message with the backlog, which may be too slow to arrive."""
        self._withheld_bytes = 0
        """The credit that the node then gets after its mark."""
        self._backoff_ms = RESUME_BACKOFF_MIN_MS

    # ---------------------------------------------------------------- out

    def subscribe(self, now: float) -> bytes:
        """The request for all events from `next_revision` on, for a node that is connected."""
        self.watch_id = self._session.next_request_id()
        self.control_id = self._session.next_request_id()
        self._incomplete_revision_events = {}
        self.connected = True

        self._next_progress_at = now + PROGRESS_INTERVAL_MS + self.slack_ms
        self._last_progress_at = now
        self._keep_alive_at = now + KEEP_ALIVE_INTERVAL_MS
        # Even if there are no events, the node opens the stream with a progress mark.
        self._reply_deadline = now + PROGRESS_TIMEOUT_MS

        # Unread revisions keep their credit, or each subscription would let the queue grow.
        self._returned_bytes = self._consumed_bytes
        credit_bytes = max(0, self._options.credit_bytes - (self.received_bytes - self._returned_bytes))
        self._withheld_bytes = credit_bytes if self._opens_without_credit else 0
        options = self._options._replace(credit_bytes=credit_bytes - self._withheld_bytes)
        return self._pack(options.to_operation(self.next_revision), self.watch_id)

    def due_requests(self, now: float, is_node_current: Callable[[float], bool] = lambda _: False) -> bytes | None:
        """The requests that are due now: credit and keep-alive. None: there are none."""
        if now >= self._next_progress_at:
            has_credit = self._consumed_bytes > self._returned_bytes
            is_idle = not has_credit and self._reply_deadline > self._next_progress_at
            self._next_progress_at = now + PROGRESS_INTERVAL_MS + self.slack_ms
            if is_idle and self._next_progress_at <= self._keep_alive_at and is_node_current(now):
                self._reply_deadline = self._next_progress_at + PROGRESS_TIMEOUT_MS
                return None

            self._last_progress_at = now
            self._keep_alive_at = now + KEEP_ALIVE_INTERVAL_MS
            self._reply_deadline = min(self._reply_deadline, now + PROGRESS_TIMEOUT_MS)
            if self.slack_ms and not has_credit:
                # A node that announces its interval takes the progress request as a keep-alive.
                return self._build_progress_request()
            return self._build_flow_control_request() + self._build_progress_request()

        return self._build_flow_control_request() if self.is_credit_due else None

    @property
    def is_credit_due(self) -> bool:
        """Whether the node should regain credit now. Any thread may read this."""
        return self.connected and self._consumed_bytes - self._returned_bytes >= self._options.credit_bytes // 2

    def expedite_progress_request(self) -> None:
        """Request the next progress mark early, because the caller is waiting for it."""
        self._next_progress_at = min(self._next_progress_at, self._last_progress_at + FAST_PROGRESS_POLL_INTERVAL_MS)
        self._keep_alive_at = self._last_progress_at

    def cancel(self) -> bytes:
        """Return the request that cancels the subscription."""
        return self._pack(WatchCancelOp(watch=self.watch_id), self._session.next_request_id())

    def on_disconnect(self, now: float, auth_failure: str = "") -> None:
        """Record that the connection or the subscription was lost. Subscribe again at `retry_at`, at another endpoint.

        `auth_failure` is the reason for an authentication failure. The watch fails if authentication fails on all
        endpoints.
        """
        if self.connected and self.has_timed_out(now):
            # A node without a leader sends no mark, but may have events. So never wait for a mark twice in a row.
            was_waiting_for_mark = self._withheld_bytes > 0
            self._opens_without_credit = not was_waiting_for_mark
            if self._is_awaiting_events:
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

    def on_socket_shortage(self, now: float) -> None:
        """Record that the process could not open a connection, which says nothing about a node. Retry at `retry_at`."""
        self.connected = False
        self.has_node_replied = False
        # Watches that retry together could each take a part of the descriptors that one of them needs.
        self._back_off(now + self.random.uniform(0, self._backoff_ms / 2))

    def _back_off(self, now: float) -> None:
        self.retry_at = now + self._backoff_ms
        self._backoff_ms = min(2 * self._backoff_ms, MAX_RESUME_BACKOFF_MS)

    def begin_move(self, now: float) -> None:
        """Drop a subscription that has not failed. Subscribe again at `retry_at`."""
        self.connected = False
        self.retry_at = now

    def extend_reply_deadline(self, delayed_until: float) -> None:
        """Count the timeout from the time until which something else than the node has delayed the reply."""
        self._reply_deadline = max(self._reply_deadline, delayed_until + PROGRESS_TIMEOUT_MS)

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

    def receive(
        self, reply: wire.WireReply, size_bytes: int, now: float, find_new_key: Callable[[], bool] = lambda: False
    ) -> None:
        """Process one reply. `find_new_key` returns whether a new connection would have another access key."""
        request_id = reply[wire.REPLY_REQUEST_ID]
        if request_id not in (self.watch_id, self.control_id):
            return
        cluster_id = reply[wire.REPLY_CLUSTER_ID]
        if self.cluster_id and cluster_id != self.cluster_id:
            self._on_wrong_cluster(cluster_id, now)
            return
        if reply[wire.REPLY_STATUS] != wire.STATUS_OK:
            self._on_error_reply(request_id, decode_error(reply), now, find_new_key)
            return

        self._disconnect_count = 0
        self._auth_failure_count = 0
        self.has_worked = True
        self.has_node_replied = self.connected
        self._reply_deadline = max(self._reply_deadline, max(self._next_progress_at, now) + PROGRESS_TIMEOUT_MS)
        self._backoff_ms = RESUME_BACKOFF_MIN_MS
        if request_id != self.watch_id or self.error is not None:
            return

        self.cluster_id = cluster_id
        frame = wire.read_watch_frame(reply[wire.REPLY_RESULT :])
        self._is_awaiting_events = isinstance(frame, wire.ProgressFrame) and frame.revision < reply[wire.REPLY_REVISION]
        if not self._is_awaiting_events:
            self._opens_without_credit = False

        # The mark has arrived, so the withheld credit is due like that of consumed events.
        self._returned_bytes -= self._withheld_bytes
        self._withheld_bytes = 0

        if isinstance(frame, wire.EventsFrame):
            self._transfer_timeout_ms = PROGRESS_TIMEOUT_MS
            self._on_events(frame)
            self.received_bytes += size_bytes
            return
        if self._partial_revision <= frame.revision:
            # The rest of the buffered revision had no events for this watch.
            self._complete_revision()
        self._advance_past_revision(frame.revision)

    # ---------------------------------------------------------------- internals

    def _pack(self, op: Operation[EmptyResult], request_id: int) -> bytes:
        return wire.pack_operation(op, request_id, consistency=self._options.consistency)

    @property
    def _consumed_bytes(self) -> int:
        """The caller cannot consume a partial revision, so that counts at once, or the node could not send the rest."""
        try:
            return self.ready_revisions[0].offset_bytes
        except IndexError:
            return self.received_bytes

    def _build_progress_request(self) -> bytes:
        return self._pack(WatchProgressOp(watch=self.watch_id), self.control_id)

    def _build_flow_control_request(self) -> bytes:
        credit_bytes = self._consumed_bytes - self._returned_bytes
        self._returned_bytes += credit_bytes
        return self._pack(WatchCreditOp(watch=self.watch_id, credit_bytes=credit_bytes), self.control_id)

    def _on_wrong_cluster(self, cluster_id: int, now: float) -> None:
        """Disconnect from a node of another cluster. The watch fails once all endpoints have been tried."""
        if self.connected:
            self.on_disconnect(now)
        if self._disconnect_count > self._endpoint_count or self._session.cluster_id not in (0, self.cluster_id):
            self.error = errors.ClusterIdMismatch(
                f"the watch of cluster {self.cluster_id} reached cluster {cluster_id}, where its revisions are not "
                f"valid. After a recovery, list and watch again. {STRANGER_HINT}"
            )

    def _on_error_reply(
        self, request_id: int, error: errors.DanubeRaftError, now: float, find_new_key: Callable[[], bool]
    ) -> None:
        is_node_specific = isinstance(error, NODE_SPECIFIC_ERRORS) and self._disconnect_count + 1 < self._endpoint_count
        has_new_key = isinstance(error, errors.Unauthenticated) and find_new_key()
        is_transient = is_node_specific or has_new_key or isinstance(error, (*RETRYABLE_ERRORS, errors.Fatal))
        if request_id != self.watch_id or is_transient:
            # A node that has dropped the watch rejects the next progress request.
            if self.connected:
                self.on_disconnect(now)
        elif self.error is None:
            self.error = error

    def _on_events(self, frame: wire.EventsFrame) -> None:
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

    def _complete_revision(self) -> None:
        if self._incomplete_revision_events:
            raw_events = list(self._incomplete_revision_events.values())
            self.ready_revisions.append(WatchedRevision(self._partial_revision, raw_events, self.received_bytes))
            self._incomplete_revision_events = {}

    def _advance_past_revision(self, revision: int) -> None:
        if revision >= self.next_revision:
            self.next_revision = revision + 1
            self._session.observe(self.cluster_id, revision)
