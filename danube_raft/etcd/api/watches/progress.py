"""Progress responses of a Watch call: on request for all its watches, and periodically for idle watches that opted in.

A client resumes after the revision R of a progress response. So a response is sent only if, for each watch that it
covers:

    start revision ≤ R,   every event that was sent ≤ R,   every event that was not sent > R

Otherwise there is no response, as in etcd, which is also silent while a watch has not caught up with the store.

One request, `watch_positions`, returns the positions of many watches. Its response follows their frames on the same
connection, and needs no leader.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from danube_raft.etcd.api.watches.range_watch import RangeWatch, WatchOwner
from danube_raft.wire.client import REPLY_RESULT, REPLY_REVISION, REPLY_STATUS, WireReply
from danube_raft.wire.limits import MAX_WATCH_POSITIONS
from danube_raft.wire.watch_operations import WatchPositionsOp

MAX_WAITING_PROGRESS_REQUESTS: Final = 1_000
"""Progress requests of one call that wait for a query. Further requests share their responses."""
MAX_BATCHES_IN_FLIGHT: Final = 20
"""Requests of one query that the node has at a time, because the requests of other clients wait behind them."""
MAX_QUERY_ATTEMPTS: Final = 5
"""Queries for one progress request. A query is repeated if an event or a new watch has overtaken its result."""


class _WatchProgressQuery:
    """Fetches the positions of watches.

    `on_synced` gets those of each response that have caught up, with the store's revision.
    """

    def __init__(self, on_synced: Callable[[list[RangeWatch], int], None], on_done: Callable[[], None]) -> None:
        self._on_synced = on_synced
        self._on_done = on_done
        self._in_flight_count = 0
        self._max_in_flight_count = 0
        self.unsent_batches: deque[tuple[bytes, list[RangeWatch]]] = deque()

    @property
    def is_running(self) -> bool:
        """Whether a response is outstanding."""
        return self._in_flight_count > 0

    def start(self, watches: Iterable[RangeWatch], attempt: int = 1) -> None:
        """Query the node. If it has none of the watches, nothing is called."""
        # An event between two batches spoils the query, so a repetition sends more of them at once.
        self._max_in_flight_count = attempt * MAX_BATCHES_IN_FLIGHT
        watches_by_user: defaultdict[bytes, list[RangeWatch]] = defaultdict(list)
        for watch in watches:
            if watch.node_watch_id:
                watches_by_user[watch.user].append(watch)

        for user, user_watches in watches_by_user.items():
            for start_index in range(0, len(user_watches), MAX_WATCH_POSITIONS):
                self.unsent_batches.append((user, user_watches[start_index : start_index + MAX_WATCH_POSITIONS]))
        self._send_batches()

    def _send_batches(self) -> None:
        while self.unsent_batches and self._in_flight_count < self._max_in_flight_count:
            user, batch = self.unsent_batches.popleft()
            query = WatchPositionsOp(watches=tuple([watch.node_watch_id for watch in batch]))
            self._in_flight_count += 1
            batch[0].link.request(user, query.declaration.name, query, partial(self._receive, batch, query))

    def _receive(self, batch: list[RangeWatch], query: WatchPositionsOp, reply: WireReply) -> None:
        self._in_flight_count -= 1
        if not reply[REPLY_STATUS]:
            revision = reply[REPLY_REVISION]
            positions = zip(batch, query.watches, query.read_result(reply[REPLY_RESULT:]).revisions, strict=True)
            synced_watches = [
                watch
                for watch, node_watch_id, position in positions
                if position == revision and watch.node_watch_id == node_watch_id
            ]
            self._on_synced(synced_watches, revision)
        self._send_batches()
        if not self._in_flight_count:
            self._on_done()


class ProgressNotifier:
    """Sends the progress responses of one call."""

    def __init__(self, stream: WatchOwner) -> None:
        self._stream = stream
        self._on_demand_query = _WatchProgressQuery(self._record_synced_watches, self._respond)
        self._waiting_request_count = 0
        """The requests that wait for the next query, because a response is never older than its request."""
        self._active_request_count = 0
        """The requests that the running query serves."""
        self._query_attempts = 0
        self._queried_watches: list[RangeWatch] = []
        self._synced_revisions: dict[RangeWatch, int] = {}
        """The results of the running query."""

        self._periodic_query = _WatchProgressQuery(self._notify, self.notify_if_due)
        self._subscribed_watches: dict[RangeWatch, None] = {}
        """An ordered set."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_notification_due = False

    def close(self) -> None:
        """Send no further query or notification."""
        self._on_demand_query.unsent_batches.clear()
        self._periodic_query.unsent_batches.clear()
        self._subscribed_watches.clear()
        self._stop_timer()

    # ---------------------------------------------------------------- on request

    def request(self) -> None:
        """Serve a progress request."""
        self._waiting_request_count = min(self._waiting_request_count + 1, MAX_WAITING_PROGRESS_REQUESTS)
        if not self._on_demand_query.is_running:
            self._serve_waiting_requests()

    def _serve_waiting_requests(self) -> None:
        self._active_request_count = self._waiting_request_count
        self._waiting_request_count = 0
        self._query_attempts = 0
        if self._active_request_count:
            self._query_watch_progress()

    def _query_watch_progress(self) -> None:
        self._query_attempts += 1
        # A new watch whose start is still queued counts as created after this request.
        self._queried_watches = [
            watch
            for watch in self._stream.watches_by_id.values()
            if watch.node_watch_id or watch.was_create_response_sent
        ]
        self._on_demand_query.start(self._queried_watches, self._query_attempts)

    def _record_synced_watches(self, watches: list[RangeWatch], revision: int) -> None:
        self._synced_revisions.update(dict.fromkeys(watches, revision))

    def _respond(self) -> None:
        watches_by_id = self._stream.watches_by_id
        synced_revisions = self._synced_revisions
        queried_watches = [watch for watch in self._queried_watches if watches_by_id.get(watch.id) is watch]
        self._queried_watches = []
        self._synced_revisions = {}

        have_all_caught_up = queried_watches and all(
            watch in synced_revisions and synced_revisions[watch] >= watch.start_revision for watch in queried_watches
        )
        if have_all_caught_up and not self._stream.compacted_ids:
            revision = min(synced_revisions[watch] for watch in queried_watches)
            # Clients apply the response to every watch whose `created` they have received.
            can_all_report = all(
                watch in synced_revisions and watch.can_report_progress(revision)
                for watch in watches_by_id.values()
                if watch.was_create_response_sent
            )
            if can_all_report:
                for _ in range(self._active_request_count):
                    self._stream.send(revision)
                for watch in queried_watches:
                    watch.min_progress_revision = max(watch.min_progress_revision, revision)
                    watch.resume_revision = revision + 1
            elif self._query_attempts < MAX_QUERY_ATTEMPTS:
                self._query_watch_progress()

        if not self._on_demand_query.is_running:
            self._serve_waiting_requests()

    # ---------------------------------------------------------------- periodically

    def subscribe(self, watch: RangeWatch) -> None:
        """Notify this watch after each interval in which it had no events."""
        self._subscribed_watches[watch] = None
        if self._timer is None:
            self._schedule_next_tick(asyncio.get_running_loop().time())

    def unsubscribe(self, watch: RangeWatch) -> None:
        """Stop the notifications of this watch, if it has any."""
        self._subscribed_watches.pop(watch, None)
        if not self._subscribed_watches:
            self._stop_timer()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._is_notification_due = False

    def _schedule_next_tick(self, last_due_at: float) -> None:
        """Set the timer to the next multiple of the interval after `last_due_at`, so that delays do not add up."""
        loop = asyncio.get_running_loop()
        interval_s = self._stream.client.link.config.etcd_progress_ms / 1_000
        missed_intervals = max(loop.time() - last_due_at, 0) // interval_s
        due_at = last_due_at + (missed_intervals + 1) * interval_s
        self._timer = loop.call_at(due_at, self._tick, due_at)

    def _tick(self, due_at: float) -> None:
        self._schedule_next_tick(due_at)
        self._is_notification_due = True
        self.notify_if_due()

    def notify_if_due(self) -> None:
        """Start the notifications of an interval.

        They wait for the previous ones to be sent, so they never pile up for a slow client.
        """
        if not self._is_notification_due or self._stream.has_unread_responses or self._periodic_query.is_running:
            return
        self._is_notification_due = False
        self._periodic_query.start([watch for watch in self._subscribed_watches if watch.is_idle])
        for watch in self._subscribed_watches:
            watch.is_idle = True

    def _notify(self, watches: list[RangeWatch], revision: int) -> None:
        for watch in watches:
            if watch in self._subscribed_watches and watch.can_report_progress(revision):
                watch.min_progress_revision = revision
                watch.resume_revision = revision + 1
                self._stream.write(revision, watch.encoded_id)
