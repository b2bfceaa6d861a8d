"""A simulated watcher. It runs the real logic of `client/core/watch_protocol.py` over simulated connections.

It replaces the socket code of `client/aio/watch_stream.py`: it connects, subscribes, drains frames and grants
credit. It detects a dead node by disconnect or timeout, and resumes at the next endpoint from the first missing
revision. The seed determines its behavior as an application:

- It starts at the current revision, after a listing, or in the past. After `Compacted`, it lists again.
- Sometimes it stops reading for a while, which suspends the whole watch, as in a busy thread.
- Sometimes it closes the watch, with or without notifying the node, and opens another at the same position.

It records what it received in `watches`, and checks nothing itself.
"""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from danube_raft import errors
from danube_raft.client.core.endpoints import CONNECT_TIMEOUT_MS
from danube_raft.client.core.watch_protocol import WatchOptions, WatchProtocol
from danube_raft.client.record import Event
from danube_raft.client.value import RAW
from danube_raft.wire import client as wire
from danube_raft.wire import codec
from danube_raft.wire.limits import WATCH_CREDIT_BYTES
from tests.simulator.checks.facts import (
    Fact,
    WatchEventsDelivered,
    WatchFrameReceived,
    WatchProgressReported,
    WatchSubscribed,
)
from tests.simulator.connections import Connections
from tests.simulator.history import OK, WatchHistory
from tests.simulator.schedule import MS, SECOND, Schedule
from tests.simulator.trace import Trace

START_AT_CURRENT_REVISION = "present"
START_AFTER_LISTING = "listing"
START_AT_PAST_REVISION = "past"

START_REQUEST_TIMEOUT_MS = 5_000
"""The timeout of the request that determines a watch's start revision."""


class WatcherProfile(NamedTuple):
    """The behaviour of a watching application. The chances apply to each delivered revision."""

    options: WatchOptions
    start_mode: str
    """`START_AT_CURRENT_REVISION`, `START_AT_PAST_REVISION`, or `START_AFTER_LISTING` (of the first prefix)."""
    pause_chance: float
    pause_max_s: float
    reopen_chance: float


_WATCH_PREFIX_SETS = (("/k/0",), ("/k/",), ("/k/",), ("",), ("",), ("/ttl/", "/counters/"), ("/k/0", "/ttl/", "/k/"))


def choose_watcher_profile(rng):
    prefixes = rng.choice(_WATCH_PREFIX_SETS)
    include_puts, include_deletes = rng.choice((*3 * ((True, True),), (True, False), (False, True)))
    options = WatchOptions(
        prefixes,
        prev=rng.random() < 0.4,
        keys_only=rng.random() < 0.2,
        puts=include_puts,
        deletes=include_deletes,
        credit_bytes=rng.choice((400, 4_000, WATCH_CREDIT_BYTES)),
    )
    start_modes = (
        (START_AT_CURRENT_REVISION, START_AT_PAST_REVISION, START_AFTER_LISTING)
        if len(prefixes) == 1
        else (START_AT_CURRENT_REVISION, START_AT_PAST_REVISION)
    )
    return WatcherProfile(
        options,
        rng.choice(start_modes),
        pause_chance=rng.choice((0.0, 0.02, 0.1)),
        pause_max_s=rng.choice((0.3, 3.0, 8.0)),
        reopen_chance=rng.choice((0.0, 0.02, 0.1)),
    )


class WatcherEnvironment(NamedTuple):
    schedule: Schedule
    trace: Trace
    connections: Connections
    report_fact: Callable[[Fact], None]


class Watcher:
    """An application with one watch at a time.

    It shares the partitions of `client_host`, and requests its start revision through `client`.
    """

    def __init__(self, client, client_host, endpoints, profile, env, rng):
        self.client = client
        self.watches = []
        self.counts = Counter()
        self._client_host = client_host
        self._endpoints = endpoints
        self._endpoint_index = rng.randrange(len(endpoints))
        self._profile = profile
        self._env = env
        self._rng = rng
        self._stream = None
        self._connection = None
        self._connect_deadline_ms = 0.0
        self._serving_node_id = 0
        self._watch_id = 0
        """The request ID of the current subscription."""
        self._timer_generation = 0
        self._paused = False
        self._have_faults_ended = False

    def start(self):
        """Open the first watch, according to the profile's start mode."""
        if self._profile.start_mode == START_AT_PAST_REVISION:
            self._open_watch(1)
        else:
            self._request_start_revision(self._profile.start_mode)

    def heal(self):
        """Stop pausing and reopening the watch."""
        self._have_faults_ended = True
        if self._paused:
            self._resume(self._timer_generation)

    # ---------------------------------------------------------------- start revision

    def _request_start_revision(self, start_mode):
        if start_mode == START_AFTER_LISTING:
            limit = self._rng.choice((None, 1, 3))
            self.client.list_prefix(self._profile.options.prefixes[0], limit, None, START_REQUEST_TIMEOUT_MS)
        else:
            self.client.invoke("get", ("/",), None, START_REQUEST_TIMEOUT_MS)

    def on_complete(self, operation):
        """Open the watch after the revision that the completed request returned, or retry a failed request."""
        if operation.outcome != OK:
            start_mode = START_AFTER_LISTING if operation.kind == "range" else START_AT_CURRENT_REVISION
            self._env.schedule.after(100 * MS, self._request_start_revision, start_mode)
        elif operation.kind == "range":
            if not self.client.list_next_page(START_REQUEST_TIMEOUT_MS):
                self._open_watch(operation.result[2] + 1)
        else:
            self._open_watch(operation.revision + 1)

    def _open_watch(self, revision):
        self.watches.append(WatchHistory(self.client.number, self._profile.options, revision))
        session = self.client.application.session
        cluster_id = 0 if session.token is None else session.token[0]
        self._stream = WatchProtocol(session, self._profile.options, revision, cluster_id, self._now_ms())
        self._env.trace.add(self._env.schedule.now, "watch", self.client.number, revision)
        self._process_watch_until_blocked()

    # ---------------------------------------------------------------- one watch

    def _now_ms(self):
        return self._env.schedule.now / MS

    def _on_connection_event(self):
        if not self._paused:
            self._process_watch_until_blocked()

    def _on_timer(self, timer_generation):
        if timer_generation == self._timer_generation and not self._paused:
            self._process_watch_until_blocked()

    def _schedule_wakeup(self, wake_at_ms):
        schedule = self._env.schedule
        self._timer_generation += 1
        schedule.at(max(round(wake_at_ms * MS) + 1, schedule.now), self._on_timer, self._timer_generation)

    def _process_watch_until_blocked(self):
        while (stream := self._stream) is not None and not self._paused:
            if stream.ready_revisions:
                self._deliver_revision(stream)
            elif stream.error is not None:
                self._on_watch_error(stream.error)
            else:
                self._record_progress(stream)
                if not (self._poll_connection(stream) if stream.connected else self._connect(stream)):
                    return

    def _deliver_revision(self, stream):
        revision_changes = stream.ready_revisions.popleft()
        self._send_flow_control_requests(stream)
        watch, events = self.watches[-1], tuple([Event.of(fields, RAW) for fields in revision_changes.raw_events])
        self._env.report_fact(WatchEventsDelivered(watch, revision_changes.revision, events))
        self._env.trace.add(
            self._env.schedule.now, "events", self.client.number, revision_changes.revision, len(events)
        )
        watch.changes.append((revision_changes.revision, events))
        watch.revision = revision_changes.revision
        self.client.application.observe_revision(revision_changes.revision)
        self.counts["watch_events"] += len(events)
        if not self._have_faults_ended:
            self._maybe_pause_or_reopen()

    def _maybe_pause_or_reopen(self):
        profile, schedule = self._profile, self._env.schedule
        if self._rng.random() < profile.pause_chance:
            self.counts["watch_pauses"] += 1
            self._paused = True
            self._timer_generation += 1
            pause_us = round(self._rng.uniform(0, profile.pause_max_s) * SECOND)
            schedule.after(pause_us, self._resume, self._timer_generation)
        elif self._rng.random() < profile.reopen_chance:
            self.counts["watches_reopened"] += 1
            self._close()
            schedule.after(self._rng.randrange(SECOND), self._open_watch, self.watches[-1].revision + 1)

    def _resume(self, timer_generation):
        if self._paused and timer_generation == self._timer_generation:
            self._paused = False
            self._process_watch_until_blocked()

    def _close(self):
        connection, stream = self._connection, self._stream
        self.watches[-1].closed = True
        if connection is not None and stream.connected and self._rng.random() < 0.5:
            connection.send(stream.cancel())
        self._drop_connection()
        self._stream = None

    def _on_watch_error(self, error):
        watch = self.watches[-1]
        watch.error = f"{type(error).__name__}: {error.message}"
        if isinstance(error, errors.Compacted):
            watch.compaction_revision = int(error.details)
            self.counts["watches_compacted"] += 1
        self._drop_connection()
        self._stream = None
        # Several prefixes cannot be listed in one request, so such a watch restarts at the current revision.
        self._request_start_revision(
            START_AFTER_LISTING if len(self._profile.options.prefixes) == 1 else START_AT_CURRENT_REVISION
        )

    def _record_progress(self, stream):
        """Record the watch's progress. All received events have been delivered at this point."""
        watch, revision = self.watches[-1], stream.next_revision - 1
        if revision > watch.revision:
            self._env.report_fact(WatchProgressReported(watch, revision))
            watch.progress_marks.append((len(watch.changes), revision))
            watch.revision = revision
            self.client.application.observe_revision(revision)
            self.counts["watch_marks"] += 1

    # ---------------------------------------------------------------- the connection

    def _drop_connection(self):
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _connect(self, stream):
        """Take one step towards a subscription at the next endpoint. Returns False if the watcher must wait."""
        connection, now = self._connection, self._now_ms()
        if connection is None or self._connect_deadline_ms == 0:
            self._drop_connection()
            if now < stream.retry_at:
                self._schedule_wakeup(stream.retry_at)
                return False
            endpoint = self._endpoints[self._endpoint_index]
            self._endpoint_index = (self._endpoint_index + 1) % len(self._endpoints)
            self._connection = self._env.connections.open(self._client_host, endpoint, self._on_connection_event)
            self._connect_deadline_ms = now + CONNECT_TIMEOUT_MS
        elif connection.connected:
            self._connect_deadline_ms = 0
            body = stream.subscribe(now)
            if connection.send(body):
                self._on_subscribed(connection, body)
            else:
                stream.on_disconnect(now)
        elif now >= self._connect_deadline_ms:
            self._connect_deadline_ms = 0
            stream.on_disconnect(now)
        else:
            self._schedule_wakeup(self._connect_deadline_ms)
            return False
        return True

    def _on_subscribed(self, connection, body):
        request = next(codec.unpack_stream(body))
        self._watch_id = request[wire.REQUEST_ID]
        self._env.report_fact(WatchSubscribed(self.watches[-1], request[wire.ARGS + 1]))
        if self._serving_node_id not in (0, connection.node_id) and self.watches[-1].changes:
            self.counts["watches_resumed_elsewhere"] += 1
        self._serving_node_id = connection.node_id

    def _poll_connection(self, stream):
        """Receive frames, send due messages and detect a dead node. Returns False if the watcher must wait."""
        connection = self._connection
        is_lost = connection.lost
        self._drain_inbox(stream, connection)
        now = self._now_ms()
        if stream.connected and (is_lost or stream.has_timed_out(now) or not self._send_flow_control_requests(stream)):
            self.counts["watches_timed_out"] += not is_lost and stream.has_timed_out(now)
            stream.on_disconnect(now)
        if stream.ready_revisions or stream.error is not None or not stream.connected:
            return True
        self._record_progress(stream)
        self._schedule_wakeup(stream.next_timer_at())
        return False

    def _drain_inbox(self, stream, connection):
        """Receive messages one at a time, until a revision is ready for delivery."""
        while not stream.ready_revisions and stream.connected and stream.error is None:
            if not connection.inbox:
                return
            body = connection.inbox.popleft()
            try:
                for reply, size_bytes in zip(wire.unpack_replies(body), codec.measure_stream(body), strict=True):
                    if reply[wire.REPLY_REQUEST_ID] == self._watch_id and reply[wire.REPLY_STATUS] == wire.STATUS_OK:
                        self._env.report_fact(WatchFrameReceived(self.watches[-1], reply[wire.REPLY_RESULT :]))
                    stream.receive(reply, size_bytes, self._now_ms())
            except codec.Malformed:
                stream.on_disconnect(self._now_ms())

    def _send_flow_control_requests(self, stream):
        connection = self._connection
        if connection is None or not stream.connected:
            return True
        body = stream.due_requests(self._now_ms())
        return body is None or connection.send(body)
