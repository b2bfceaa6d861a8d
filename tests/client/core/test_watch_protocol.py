"""The watch logic without sockets: whole revisions, deduplication, resume position, credit and liveness."""

import pytest

from danube_raft import errors
from danube_raft.client.core.session import ClientSession
from danube_raft.client.core.watch_protocol import (
    PROGRESS_INTERVAL_MS,
    PROGRESS_TIMEOUT_MS,
    RESUME_BACKOFF_MIN_MS,
    WatchOptions,
    WatchProtocol,
)
from danube_raft.wire import client as wire
from danube_raft.wire import codec
from danube_raft.wire.limits import WATCH_CREDIT_BYTES
from tests.support.client.fake_node import delete_event, put_event


class WatchDriver:
    """Drives a subscribed `WatchProtocol` with a simulated clock."""

    def __init__(self, from_revision=5, cluster_id=9):
        self.session = ClientSession()
        self.protocol = WatchProtocol(self.session, WatchOptions(("/a",)), from_revision, cluster_id, 0.0)
        self.cluster_id = cluster_id or 9
        self.now = 0.0
        self.watch_id = 0
        self.requests = []
        self.subscribe()

    def subscribe(self):
        """Subscribe, and return the watch request."""
        self.record_requests(self.protocol.subscribe(self.now))
        request = next(request for request in reversed(self.requests) if request[wire.OP] == "watch")
        self.watch_id = request[wire.REQUEST_ID]
        return request

    def record_requests(self, body):
        """Decode, record and return the requests in a body."""
        requests = [wire.check(raw) for raw in codec.unpack_stream(body or b"")]
        self.requests += requests
        return requests

    def frame(self, *result, size=100, status=0, request_id=None):
        """Deliver a reply."""
        header = (wire.VERSION, request_id or self.watch_id, status, self.cluster_id, 1, 1, 99)
        self.protocol.receive((*header, *result), size, self.now)

    def events(self, *events, last, more=False, size=100):
        """Deliver a frame of events."""
        self.frame(wire.FRAME_EVENTS, events, last, more, size=size)

    def pop_revisions(self):
        """Consume all complete revisions, and return each with its keys."""
        revisions = []
        while self.protocol.ready_revisions:
            changes = self.protocol.ready_revisions.popleft()
            revisions.append((changes.revision, [record[0] for _, record, *_ in changes.raw_events]))
        return revisions


def test_timeout_grows_until_an_announced_event_arrives():
    driver = WatchDriver()

    def time_out_after_mark(revision):
        """Returns how long the progress request after the mark was unanswered."""
        driver.frame(wire.FRAME_PROGRESS, revision)
        requested_at = driver.now + PROGRESS_INTERVAL_MS
        while not driver.protocol.has_timed_out(driver.now):
            driver.protocol.due_requests(driver.now)
            driver.now = driver.protocol.next_timer_at()
        driver.protocol.on_disconnect(driver.now)
        driver.subscribe()
        return driver.now - requested_at

    assert [time_out_after_mark(4) for _ in range(3)] == [3_000, 6_000, 12_000]
    driver.events(put_event("/a/0", b"0", 5), last=5)
    assert [time_out_after_mark(revision) for revision in (5, 99, 99)] == [3_000, 3_000, 3_000]


def test_revision_split_across_frames_is_delivered_whole():
    driver = WatchDriver()
    driver.events(put_event("/a/0", b"0", 5), put_event("/a/1", b"1", 6), last=6, more=True)
    assert driver.pop_revisions() == [(5, ["/a/0"])]
    assert driver.protocol.next_revision == 6
    driver.events(delete_event("/a/2", 6), last=6, more=True)
    assert driver.pop_revisions() == []
    driver.events(put_event("/a/3", b"3", 6), put_event("/a/4", b"4", 8), last=8)
    assert driver.pop_revisions() == [(6, ["/a/1", "/a/2", "/a/3"]), (8, ["/a/4"])]
    assert driver.protocol.next_revision == 9


def test_progress_notification_flushes_buffered_events_of_revision():
    driver = WatchDriver()
    driver.events(put_event("/a/1", b"1", 6), last=6, more=True)
    driver.frame(wire.FRAME_PROGRESS, 5)
    assert driver.pop_revisions() == []
    driver.frame(wire.FRAME_PROGRESS, 7)
    driver.protocol.on_disconnect(driver.now)
    assert driver.pop_revisions() == [(6, ["/a/1"])]
    assert driver.subscribe()[wire.ARGS + 1] == 8


def test_duplicate_events_are_dropped():
    driver = WatchDriver()
    for _ in range(3):
        driver.events(put_event("/a/0", b"0", 5), put_event("/a/1", b"1", 6), last=6)
    driver.events(put_event("/a/old", b"0", 3), last=3)
    assert driver.pop_revisions() == [(5, ["/a/0"]), (6, ["/a/1"])]
    for _ in range(2):
        driver.events(put_event("/a/2", b"2", 7), last=7, more=True)
    driver.events(put_event("/a/3", b"3", 7), last=7)
    assert driver.pop_revisions() == [(7, ["/a/2", "/a/3"])]


def test_watch_resumes_after_last_complete_revision():
    driver = WatchDriver()
    driver.events(put_event("/a/0", b"0", 5), last=5)
    driver.events(put_event("/a/1", b"1", 6), last=6, more=True)
    driver.protocol.on_disconnect(driver.now)
    request = driver.subscribe()
    assert request[wire.ARGS + 1] == 6
    driver.events(put_event("/a/1", b"1", 6), put_event("/a/2", b"2", 6), last=6)
    assert driver.pop_revisions() == [(5, ["/a/0"]), (6, ["/a/1", "/a/2"])]


def test_frames_of_an_earlier_subscription_are_ignored():
    driver = WatchDriver()
    old_watch_id = driver.watch_id
    driver.protocol.on_disconnect(driver.now)
    driver.subscribe()
    driver.frame(wire.FRAME_EVENTS, (put_event("/a/1", b"1", 9),), 9, False, request_id=old_watch_id)
    assert driver.protocol.next_revision == 5


def test_progress_notification_advances_watch_resume_revision():
    driver = WatchDriver()
    driver.frame(wire.FRAME_PROGRESS, 4)
    assert driver.protocol.next_revision == 5
    driver.frame(wire.FRAME_PROGRESS, 40)
    driver.protocol.on_disconnect(driver.now)
    assert driver.subscribe()[wire.ARGS + 1] == 41
    assert driver.session.token == (9, 40)


def test_flow_control_credit_returns_only_after_revision_is_consumed():
    driver = WatchDriver()
    driver.events(put_event("/a/0", b"0", 5), last=5, size=WATCH_CREDIT_BYTES)
    assert driver.protocol.due_requests(driver.now) is None
    driver.pop_revisions()
    (credit,) = driver.record_requests(driver.protocol.due_requests(driver.now))
    assert credit[wire.OP] == "watch_credit"
    assert credit[wire.ARGS :] == (driver.watch_id, WATCH_CREDIT_BYTES)
    assert driver.protocol.due_requests(driver.now) is None


def test_incomplete_revision_refills_flow_control_window_immediately():
    driver = WatchDriver()
    driver.events(put_event("/a/0", b"0", 5), last=5, more=True, size=WATCH_CREDIT_BYTES)
    assert driver.record_requests(driver.protocol.due_requests(driver.now))[0][wire.ARGS + 1] == WATCH_CREDIT_BYTES


def test_frames_that_end_inside_revisions_return_no_credit_to_idle_reader():
    driver = WatchDriver()
    for revision in (6, 7):
        events = put_event("/a/1", b"1", revision - 1), put_event("/a/0", b"0", revision)
        driver.events(*events, last=revision, more=True, size=WATCH_CREDIT_BYTES // 2)
    assert driver.protocol.due_requests(driver.now) is None
    assert [revision for revision, _ in driver.pop_revisions()] == [5, 6]
    (credit,) = driver.record_requests(driver.protocol.due_requests(driver.now))
    assert credit[wire.ARGS :] == (driver.watch_id, WATCH_CREDIT_BYTES)


def test_unread_revisions_keep_their_credit_in_next_subscription():
    driver = WatchDriver()
    driver.events(put_event("/a/0", b"0", 5), last=5, size=WATCH_CREDIT_BYTES - 7)
    driver.protocol.on_disconnect(driver.now)
    assert driver.subscribe()[wire.ARGS + 2] == 7
    driver.pop_revisions()
    (credit,) = driver.record_requests(driver.protocol.due_requests(driver.now))
    assert credit[wire.ARGS :] == (driver.watch_id, WATCH_CREDIT_BYTES - 7)


def reopen_after_timeout(driver):
    """Return the credit of the new subscription."""
    driver.now += PROGRESS_INTERVAL_MS + PROGRESS_TIMEOUT_MS
    driver.protocol.on_disconnect(driver.now)
    return driver.subscribe()[wire.ARGS + 2]


def test_credit_follows_the_first_mark_after_a_timeout():
    driver = WatchDriver()
    driver.events(put_event("/a/0", b"0", 5), last=5, size=7)
    assert reopen_after_timeout(driver) == 0
    assert driver.protocol.due_requests(driver.now) is None

    driver.frame(wire.FRAME_PROGRESS, 5)
    (credit,) = driver.record_requests(driver.protocol.due_requests(driver.now))
    assert credit[wire.ARGS :] == (driver.watch_id, WATCH_CREDIT_BYTES - 7)


def test_node_that_sends_no_marks_gets_credit_in_every_second_subscription():
    driver = WatchDriver()
    assert [reopen_after_timeout(driver) for _ in range(4)] == [0, WATCH_CREDIT_BYTES] * 2


def test_watch_times_out_if_periodic_progress_request_is_unanswered():
    driver = WatchDriver()
    driver.frame(wire.FRAME_PROGRESS, 4)
    driver.now = driver.protocol.next_timer_at()
    assert driver.now == PROGRESS_INTERVAL_MS
    assert [request[wire.OP] for request in driver.record_requests(driver.protocol.due_requests(driver.now))] == [
        "watch_credit",
        "watch_progress",
    ]
    driver.now += PROGRESS_TIMEOUT_MS - 1
    assert not driver.protocol.has_timed_out(driver.now)
    driver.now += 1
    assert driver.protocol.has_timed_out(driver.now)
    driver.frame(wire.FRAME_PROGRESS, 4)
    assert not driver.protocol.has_timed_out(driver.now)


def test_unanswered_subscription_times_out():
    driver = WatchDriver()
    assert not driver.protocol.has_timed_out(PROGRESS_TIMEOUT_MS - 1)
    assert driver.protocol.has_timed_out(PROGRESS_TIMEOUT_MS)


def test_rejected_progress_request_resubscribes_watch():
    driver = WatchDriver()
    request = driver.record_requests(driver.protocol.due_requests(PROGRESS_INTERVAL_MS))[-1]
    assert request[wire.OP] == "watch_progress"
    driver.frame("no such watch", None, status=errors.InvalidArgument.code, request_id=request[wire.REQUEST_ID])
    assert not driver.protocol.connected
    assert driver.protocol.error is None


@pytest.mark.parametrize("error_class", [errors.Overloaded, errors.NoLeader, errors.Timeout, errors.Corrupt])
def test_transient_error_triggers_resubscription(error_class):
    driver = WatchDriver()
    driver.frame("text", None, status=error_class.code)
    assert not driver.protocol.connected
    assert driver.protocol.retry_at == RESUME_BACKOFF_MIN_MS
    assert driver.protocol.error is None


def test_watch_delivers_buffered_events_before_compacted_error():
    driver = WatchDriver()
    driver.events(put_event("/a/0", b"0", 5), last=5)
    driver.frame("compacted", 30, status=errors.Compacted.code)
    assert driver.pop_revisions() == [(5, ["/a/0"])]
    assert isinstance(driver.protocol.error, errors.Compacted)
    assert driver.protocol.error.details == 30


def test_watch_fails_on_cluster_id_mismatch_but_keeps_earlier_events():
    driver = WatchDriver()
    driver.events(put_event("/a/0", b"0", 5), last=5)
    driver.cluster_id = 10
    driver.events(put_event("/a/1", b"1", 6), last=6)
    assert not driver.protocol.connected
    assert driver.protocol.error is None, "another endpoint may belong to the watch's cluster"
    driver.subscribe()
    driver.events(put_event("/a/1", b"1", 6), last=6)
    assert isinstance(driver.protocol.error, errors.ClusterIdMismatch)
    assert driver.pop_revisions() == [(5, ["/a/0"])]


def test_reconnect_backoff_doubles_and_resets_on_reply():
    driver = WatchDriver()
    backoffs = []
    for _ in range(3):
        driver.protocol.on_disconnect(driver.now)
        backoffs.append(driver.protocol.retry_at - driver.now)
        driver.subscribe()
    driver.frame(wire.FRAME_PROGRESS, 4)
    driver.protocol.on_disconnect(driver.now)
    assert [*backoffs, driver.protocol.retry_at - driver.now] == [20, 40, 80, 20]


def test_too_many_watch_prefixes_are_rejected_before_sending():
    with pytest.raises(errors.InvalidArgument):
        WatchOptions.create(("/",) * 65, 1, prev=False, keys_only=False, puts=True, deletes=True)
