"""The retry and outcome logic of a single request, tested without sockets and with time as an argument."""

import pytest

from danube_raft import errors
from danube_raft.client.core.call import ATTEMPT_TIMEOUT_MS, TIMEOUT_MS, Attempt, Call
from danube_raft.client.core.endpoints import MAX_RETRY_BACKOFF_MS, RETRY_BACKOFF_MIN_MS, Endpoints
from danube_raft.client.core.session import ClientSession
from danube_raft.client.core.time_limits import BACKOFF_MIN_MS, MAX_ATTEMPT_TIMEOUT_MS
from danube_raft.wire import client as wire
from danube_raft.wire import codec
from danube_raft.wire.limits import (
    DEFAULT_MAX_REQUEST_BYTES,
    MAX_REQUEST_BYTES,
    MAX_REQUEST_DURATION_MS,
    SESSION_SERIAL_WINDOW,
    WRITE_RETRY_WINDOW_MS,
)


@pytest.fixture(autouse=True)
def short_attempt_timeout():
    """Override the fixture to keep the default timeout, because these tests use a simulated clock."""


class CallDriver:
    """Drives one call with a simulated clock."""

    def __init__(self, op="put", *args, addresses="a:1,b:2,c:3", **settings):
        self.session = settings.pop("session", None) or ClientSession(client_id=5)
        self.endpoints = Endpoints.parse(addresses)
        self.now = 0.0
        self.call = Call(self.session, self.endpoints, op, args or ("/k", b"v"), now=0.0, **settings)
        self.attempts = []

    def send(self):
        """Send the next attempt, and return its decoded request."""
        attempt = self.call.next_attempt(self.now)
        assert isinstance(attempt, Attempt)
        request = wire.check(codec.unpack(attempt.body))
        self.attempts.append((attempt.endpoint, request))
        self.call.on_sent(self.now)
        return request

    def reply(self, request, status=0, *result, cluster=9, revision=4):
        """Deliver a reply to a request."""
        fields = (wire.VERSION, request[wire.REQUEST_ID], status, cluster, 1, 1, revision, *result)
        self.call.receive(fields, self.now)

    def report_limits(self, **status):
        """Reply to the query that is due. A limit that is omitted has its default."""
        query = self.send()
        assert query[wire.OP] == "status"
        self.reply(query, 0, status)

    def reject(self, request, error):
        """Deliver an error reply to a request."""
        self.reply(request, error.code, error.message, error.details)

    def wait(self):
        """Advance the clock to the call's next timer."""
        self.now = self.call.wait_until

    def run_until_error(self):
        """Drop all further attempts, and return the error with which the call fails."""
        for _ in range(1000):
            self.wait()
            try:
                if self.call.next_attempt(self.now) is not None:
                    self.call.on_sent(self.now)
            except errors.DanubeRaftError as error:
                return error
        raise AssertionError("the call does not end")


def test_timeout_fails_over_with_same_serial():
    driver = CallDriver()
    driver.send()
    assert driver.call.wait_until == ATTEMPT_TIMEOUT_MS
    driver.wait()
    driver.send()
    driver.wait()
    driver.send()
    assert [endpoint for endpoint, _ in driver.attempts] == ["a:1", "b:2", "c:3"]
    assert {
        (request[wire.CLIENT_ID], request[wire.SERIAL], request[wire.LOW_WATER]) for _, request in driver.attempts
    } == {(5, 1, 1)}
    assert len({request[wire.REQUEST_ID] for _, request in driver.attempts}) == 3


def test_lock_attempt_timeout_is_capped_at_max_request_duration():
    driver = CallDriver("lock", "/l", 1, 3_600_000)
    driver.send()
    assert driver.call.wait_until == ATTEMPT_TIMEOUT_MS + MAX_REQUEST_DURATION_MS


def test_lock_retry_sends_remaining_wait_time():
    """Otherwise the next node would respond after the deadline, and the caller would get an error."""
    driver = CallDriver("lock", "/l", 1, 20_000)
    assert driver.send()[-3] == 20_000
    driver.now = 15_000
    driver.call.on_unreachable("a:1", driver.now)
    retry = driver.send()
    assert retry[-3] == 5_000
    assert driver.call.wait_until == 20_000 + ATTEMPT_TIMEOUT_MS


def test_late_success_of_earlier_attempt_completes_call():
    driver = CallDriver()
    first = driver.send()
    driver.wait()
    driver.send()
    driver.reply(first, 0, 4, 1, None)
    assert driver.call.result == (4, 1, None)
    assert driver.endpoints.preferred_index == 1, "the client does not return to the slow node"


def test_reply_to_other_request_is_ignored():
    driver = CallDriver()
    request = driver.send()
    unrelated_request = (wire.VERSION, wire.OP, request[wire.REQUEST_ID] + 100)
    driver.reply(unrelated_request, 0, 4, 1, None)
    assert driver.call.result is None


def test_low_water_mark_is_serial_of_oldest_write_in_flight():
    session = ClientSession(client_id=5)
    first, second = CallDriver(session=session), CallDriver(session=session)
    assert first.send()[wire.LOW_WATER] == 1
    assert second.send()[wire.LOW_WATER] == 1
    first.call.close()
    second.wait()
    assert second.send()[wire.LOW_WATER] == 2
    second.call.close()
    assert CallDriver(session=session).send()[wire.SERIAL : wire.LOW_WATER + 1] == (3, 3)


def test_writes_start_only_within_serial_window():
    """The window starts at the lowest serial in flight, regardless of how many writes are in flight."""
    session = ClientSession()
    assert session.begin_write() == 1
    for serial in range(2, SESSION_SERIAL_WINDOW + 1):
        assert session.has_free_serial
        assert session.begin_write() == serial
        assert session.end_write(serial) == 0
    assert not session.has_free_serial
    with pytest.raises(AssertionError):
        session.begin_write()
    assert session.end_write(1) == SESSION_SERIAL_WINDOW
    assert session.begin_write() == session.low_water == SESSION_SERIAL_WINDOW + 1


def test_write_serials_are_freed_only_when_all_older_writes_complete():
    session = ClientSession()
    assert [session.begin_write() for _ in range(6)] == [1, 2, 3, 4, 5, 6]
    assert [session.end_write(serial) for serial in (2, 3, 5, 1, 6, 4)] == [0, 0, 0, 3, 0, 3]


def test_reads_send_no_deduplication_fields_and_consume_no_serial():
    session = ClientSession(client_id=5)
    read = CallDriver("get", "/k", session=session).send()
    assert read[wire.CLIENT_ID : wire.LOW_WATER + 1] == (None, None, None)
    assert CallDriver(session=session).send()[wire.SERIAL] == 1


@pytest.mark.parametrize("error", [errors.Overloaded("full"), errors.NotLeader("", 7), errors.NoLeader()])
def test_retryable_rejection_backs_off_exponentially(error):
    driver = CallDriver()
    backoffs = []
    for _ in range(4):
        driver.reject(driver.send(), error)
        backoffs.append(driver.call.wait_until - driver.now)
        assert driver.call.next_attempt(driver.now) is None
        driver.wait()
    for number, backoff_ms in enumerate(backoffs):
        assert BACKOFF_MIN_MS << number >= backoff_ms >= (BACKOFF_MIN_MS << number) / 2
    driver.reply(driver.send(), 0, 4, 1, None)
    assert driver.call.result is not None


def test_write_with_only_rejections_raises_last_rejection():
    driver = CallDriver(timeout_ms=300)
    while driver.now < 300:
        if driver.call.next_attempt(driver.now) is None:
            driver.wait()
            continue
        driver.call.on_sent(driver.now)
        request = (0, 0, driver.call._current_request_id)
        driver.reject(request, errors.Overloaded("the queue is full"))
        driver.wait()
    with pytest.raises(errors.Overloaded, match="the queue is full"):
        driver.call.next_attempt(driver.now)


def test_write_with_unanswered_attempt_is_uncertain():
    driver = CallDriver(timeout_ms=2 * ATTEMPT_TIMEOUT_MS)
    driver.send()
    driver.wait()
    driver.reject(driver.send(), errors.NoLeader())
    error = driver.run_until_error()
    assert isinstance(error, errors.Uncertain)
    assert error.details == {"client_id": 5, "serial": 1}


def test_late_rejection_applies_only_to_its_own_attempt():
    driver = CallDriver(timeout_ms=ATTEMPT_TIMEOUT_MS + 100)
    first = driver.send()
    driver.wait()
    second = driver.send()
    driver.reject(first, errors.Timeout("never left the node"))
    assert driver.call.next_attempt(driver.now) is None
    assert driver.call.wait_until == ATTEMPT_TIMEOUT_MS + 100, "the attempt in flight is not affected"
    driver.reject(second, errors.Overloaded())
    driver.now = driver.call.wait_until = ATTEMPT_TIMEOUT_MS + 100
    with pytest.raises(errors.Overloaded):
        driver.call.next_attempt(driver.now)


@pytest.mark.parametrize("error", [errors.InvalidArgument("bad"), errors.Compacted("gone", 7), errors.LeaseNotFound()])
def test_deterministic_rejection_is_raised_without_retry(error):
    driver = CallDriver()
    driver.send()
    driver.wait()
    request = driver.send()
    with pytest.raises(type(error)) as caught:
        driver.reject(request, error)
    assert caught.value.details == error.details


def test_node_specific_rejection_leaves_write_uncertain():
    driver = CallDriver(timeout_ms=1_500)
    driver.send()
    driver.wait()
    driver.reject(driver.send(), errors.NoSpace())
    assert isinstance(driver.run_until_error(), errors.Uncertain)


def test_protocol_version_error_leaves_write_uncertain():
    """Another node may have applied the write."""
    driver = CallDriver("put", "/a", b"v", timeout_ms=1_500)
    driver.send()
    driver.wait()
    driver.reject(driver.send(), errors.ProtocolVersion("unknown argument"))
    assert isinstance(driver.run_until_error(), errors.Uncertain)


@pytest.mark.parametrize(
    "error",
    [errors.NoSpace("the disk is full"), errors.PermissionDenied(), errors.ProtocolVersion()],
)
def test_node_specific_rejection_is_raised_after_trying_all_nodes(error):
    driver = CallDriver()
    for _ in range(2):
        driver.reject(driver.send(), error)
        assert driver.call.wait_until == 0, "the request fails over immediately"
    last = driver.send()
    with pytest.raises(type(error)):
        driver.reject(last, error)
    assert [endpoint for endpoint, _ in driver.attempts] == ["a:1", "b:2", "c:3"]
    assert {request[wire.SERIAL] for _, request in driver.attempts} == {1}


@pytest.mark.parametrize("lagging_error", [errors.ProtocolVersion(), errors.NoLeader(), None])
def test_auth_enable_timeout_names_member_with_unconfirmed_feature_level(lagging_error):
    """The awaited member is one of the endpoints. It rejects the request for its own reason, or does not respond."""
    driver = CallDriver("user_remove", "any write", addresses="a:1,b:2")
    while driver.now < TIMEOUT_MS:
        request = driver.send()
        if driver.attempts[-1][0] == "a:1":
            driver.reject(request, errors.Timeout("waiting for b:2", wire.UNCONFIRMED_FEATURE_LEVEL))
        elif lagging_error:
            driver.reject(request, lagging_error)
        driver.wait()
    error = driver.run_until_error()
    assert type(error) is (errors.Timeout if lagging_error else errors.Uncertain)
    assert "waiting for b:2" in error.message


def test_future_revision_read_fails_over():
    driver = CallDriver("get", "/k", 12)
    driver.reject(driver.send(), errors.FutureRevision("the store is at revision 9", 9))
    driver.reply(driver.send(), 0, None, revision=12)
    assert driver.call.result == (None,)


def test_next_request_avoids_node_that_rejected_previous_request():
    """If the rejection leaves no time for a retry, every request that starts at this node would fail."""
    driver = CallDriver("get", "/k", timeout_ms=500)
    request = driver.send()
    driver.now = 499
    driver.reject(request, errors.Timeout("revision 5 did not reach this node in time"))
    next_call = Call(driver.session, driver.endpoints, "get", ("/k",), now=driver.now, timeout_ms=500)
    attempt = next_call.next_attempt(driver.now)
    assert attempt is not None
    assert attempt.endpoint == "b:2"


def test_uncertain_reply_is_retried_with_same_serial():
    driver = CallDriver()
    driver.reject(driver.send(), errors.Uncertain())
    driver.wait()
    driver.reply(driver.send(), 0, 4, 1, None)
    assert [request[wire.SERIAL] for _, request in driver.attempts] == [1, 1]


def test_delete_prefix_deadline_extends_on_progress():
    """The duration depends on the number of keys, which the caller need not know."""
    driver = CallDriver("delete_prefix", "/many/")
    for round_number in range(100):
        request = driver.send()
        assert request[wire.TIMEOUT_MS] == 2_000
        driver.now += 2_000
        driver.reject(request, errors.Uncertain("not yet", 1_000 * (round_number + 1)))
        driver.now = driver.call.wait_until
    assert driver.now > WRITE_RETRY_WINDOW_MS
    last = driver.send()
    driver.reject(last, errors.Uncertain("not yet", 100_000))
    driver.now += TIMEOUT_MS
    with pytest.raises(errors.Uncertain):
        driver.call.next_attempt(driver.now)


def test_stale_serial_fails_immediately_as_uncertain():
    """The write may have been applied, so it is not Rejected. A retry would get the same reply."""
    driver = CallDriver()
    with pytest.raises(errors.StaleSerial) as caught:
        driver.reject(driver.send(), errors.StaleSerial("forgotten"))
    assert isinstance(caught.value, errors.Uncertain)


def test_write_is_not_retried_beyond_session_retention():
    driver = CallDriver(timeout_ms=2 * WRITE_RETRY_WINDOW_MS)
    error = driver.run_until_error()
    assert isinstance(error, errors.Uncertain)
    assert WRITE_RETRY_WINDOW_MS < driver.now <= WRITE_RETRY_WINDOW_MS + MAX_ATTEMPT_TIMEOUT_MS


def test_disconnect_fails_over_immediately_with_same_serial():
    driver = CallDriver()
    driver.send()
    driver.call.on_unreachable("b:2", driver.now)
    assert driver.call.next_attempt(driver.now) is None, "another connection does not matter"
    driver.call.on_unreachable("a:1", driver.now)
    driver.send()
    assert [(endpoint, request[wire.SERIAL]) for endpoint, request in driver.attempts] == [("a:1", 1), ("b:2", 1)]
    assert isinstance(driver.run_until_error(), errors.Uncertain)


def test_disconnect_does_not_shorten_retry_backoff():
    driver = CallDriver(addresses="a:1")
    driver.reject(driver.send(), errors.Overloaded("full"))
    driver.call.on_unreachable("a:1", driver.now)
    assert driver.call.next_attempt(driver.now) is None


def test_down_endpoint_is_skipped_by_other_requests():
    driver = CallDriver()
    driver.send()
    driver.call.on_unreachable("a:1", driver.now)
    next_call = Call(driver.session, driver.endpoints, "get", ("/k",), now=0.0)
    attempt = next_call.next_attempt(0.0)
    assert attempt is not None
    assert attempt.endpoint == "b:2"


def test_down_endpoint_is_retried_by_one_request_with_backoff():
    endpoints = Endpoints.parse("a:1")
    endpoints.mark_down(0, 0.0)
    now, backoffs = 0.0, []
    for _ in range(6):
        assert endpoints.next_available_index(0, now) is None
        backoffs.append(endpoints.retry_at - now)
        now = endpoints.retry_at
        assert endpoints.next_available_index(0, now) == 0
    assert backoffs == [RETRY_BACKOFF_MIN_MS, 40, 80, 160, MAX_RETRY_BACKOFF_MS, MAX_RETRY_BACKOFF_MS]
    endpoints.mark_up(0)
    assert [endpoints.next_available_index(0, now) for _ in range(3)] == [0, 0, 0]


def test_single_attempt_call_uses_full_timeout_and_is_not_retried():
    driver = CallDriver("get", "/k", addresses="a:1", timeout_ms=3_000, single_attempt=True)
    assert driver.send()[wire.TIMEOUT_MS] == driver.call.wait_until == 3_000
    driver.call.on_unreachable("a:1", driver.now)
    with pytest.raises(errors.Timeout):
        driver.call.next_attempt(driver.now)


def test_unsent_request_raises_no_connection():
    driver = CallDriver()
    tried_endpoints = []
    while driver.now < TIMEOUT_MS:
        attempt = driver.call.next_attempt(driver.now)
        if attempt is None:
            driver.wait()
            continue
        tried_endpoints.append(attempt.endpoint)
        driver.now = attempt.connect_deadline
        driver.call.on_unreachable(attempt.endpoint, driver.now)
    with pytest.raises(errors.NoConnection):
        driver.call.next_attempt(driver.now)
    assert tried_endpoints[:4] == ["a:1", "b:2", "c:3", "a:1"]


def test_unanswered_read_raises_timeout():
    assert isinstance(CallDriver("get", "/k").run_until_error(), errors.Timeout)


def test_reads_carry_highest_seen_revision():
    session = ClientSession()
    assert CallDriver("get", "/k", session=session).send()[wire.MIN_REVISION] is None
    session.observe(9, 10)
    session.observe(9, 8)
    assert CallDriver("get", "/k", session=session).send()[wire.MIN_REVISION] == (9, 10)


def test_read_reply_advances_session_token():
    driver = CallDriver("get", "/k")
    driver.reply(driver.send(), 0, None, revision=12)
    assert driver.session.token == (9, 12)


def test_lock_retry_sends_revision_of_error_reply_as_min_revision():
    session = ClientSession()
    session.observe(9, 10)
    driver = CallDriver("lock", "/l", 1, 0, session=session)
    driver.reply(driver.send(), errors.Timeout.code, "", None, revision=15)
    driver.wait()
    assert driver.send()[wire.MIN_REVISION] == (9, 15)


def test_cluster_id_mismatch_makes_client_rediscover_cluster():
    session = ClientSession()
    session.observe(9, 10)
    driver = CallDriver("get", "/k", session=session)
    driver.endpoints.is_cluster_selected = True
    with pytest.raises(errors.ClusterIdMismatch):
        driver.reject(driver.send(), errors.ClusterIdMismatch())
    assert not driver.endpoints.is_cluster_selected
    assert session.token == (9, 10)


def test_success_reply_from_other_cluster_raises_error():
    """The request was sent before the client had selected its cluster."""
    session = ClientSession()
    read, write = CallDriver("get", "/k", session=session), CallDriver(session=session)
    requests = read.send(), write.send()
    session.observe(9, 10)
    with pytest.raises(errors.ClusterIdMismatch):
        read.reply(requests[0], 0, None, cluster=11, revision=3)
    with pytest.raises(errors.Uncertain):
        write.reply(requests[1], 0, 4, 1, None, cluster=11, revision=12)
    assert session.token == (9, 10)


def test_write_in_flight_is_not_retried_in_other_cluster():
    session = ClientSession()
    session.observe(9, 10)
    read, write = CallDriver("get", "/k", session=session), CallDriver(session=session)
    read.send(), write.send()
    session.select_cluster(11)
    assert session.token == (11, 0)
    write.wait()
    with pytest.raises(errors.Uncertain, match="was for cluster 9, but the client has switched to cluster 11"):
        write.call.next_attempt(write.now)
    with pytest.raises(errors.ClusterIdMismatch):
        read.call.next_attempt(write.now)


def test_fatal_node_error_is_raised_after_trying_each_endpoint_once():
    driver = CallDriver("get", "/k", addresses="a:1,b:2")
    driver.reject(driver.send(), errors.Corrupt("the odd replica"))
    request = driver.send()
    assert [endpoint for endpoint, _ in driver.attempts] == ["a:1", "b:2"]
    with pytest.raises(errors.Corrupt):
        driver.reject(request, errors.Corrupt("so is this one"))


def test_responding_endpoint_becomes_preferred():
    driver = CallDriver()
    driver.send()
    driver.wait()
    driver.reply(driver.send(), 0, 4, 1, None)
    next_call = Call(driver.session, driver.endpoints, "get", ("/k",), now=0.0)
    attempt = next_call.next_attempt(0.0)
    assert attempt is not None
    assert attempt.endpoint == "b:2"


def test_short_timeout_leaves_time_for_second_endpoint():
    """The first endpoint may be frozen."""
    driver = CallDriver(timeout_ms=500)
    driver.send()
    driver.wait()
    driver.reply(driver.send(), 0, 4, 1, None)
    assert driver.call.result is not None
    assert (driver.now, driver.attempts[1][0]) == (250, "b:2")
    single_endpoint = CallDriver(timeout_ms=500, addresses="a:1")
    single_endpoint.send()
    assert single_endpoint.call.wait_until == 500, "a single endpoint gets the whole timeout"


def test_unresponsive_endpoint_is_not_tried_first_again():
    """Otherwise every request would start at a frozen node."""
    driver = CallDriver("get", "/k", timeout_ms=500)
    driver.send()
    driver.wait()
    driver.send()
    next_call = Call(driver.session, driver.endpoints, "get", ("/k",), now=driver.now, timeout_ms=500)
    attempt = next_call.next_attempt(driver.now)
    assert attempt is not None
    assert attempt.endpoint == "b:2"


def test_requests_with_short_timeout_rotate_past_unreachable_hosts():
    """Each connect timeout uses up a whole request, so each request must start at the next host."""
    endpoints = Endpoints.parse("a:1,b:2,c:3")
    for now, address in ((0.0, "a:1"), (1_000.0, "b:2"), (2_000.0, "c:3")):
        attempt = Call(ClientSession(), endpoints, "get", ("/k",), now, timeout_ms=100).next_attempt(now)
        assert attempt is not None
        assert attempt.endpoint == address
        endpoints.mark_down(endpoints.addresses.index(address), attempt.connect_deadline)


def test_each_attempt_sends_remaining_timeout_to_node():
    """A write carries slightly less, so that the client can still learn that it was not applied."""
    driver = CallDriver(timeout_ms=3_000)
    assert driver.send()[wire.TIMEOUT_MS] == 2_950
    driver.wait()
    assert driver.send()[wire.TIMEOUT_MS] == 2_950 - ATTEMPT_TIMEOUT_MS
    assert CallDriver(timeout_ms=20).send()[wire.TIMEOUT_MS] == 18
    assert CallDriver("get", "/k").send()[wire.TIMEOUT_MS] == ATTEMPT_TIMEOUT_MS


@pytest.mark.parametrize(
    ("op", "args", "error_class"),
    [
        ("put", ("", b"v"), errors.KeyEmpty),
        ("put", (7, b"v"), errors.InvalidArgument),
        ("put", ("/" + "k" * 5000, b"v"), errors.RequestTooLarge),
        ("get", ("/k", -1), errors.InvalidArgument),
    ],
)
def test_invalid_request_is_rejected_without_using_serial(op, args, error_class):
    session = ClientSession()
    with pytest.raises(error_class):
        CallDriver(op, *args, session=session)
    assert session.begin_write() == 1


LARGE_PUT = "put", "/k", bytes(DEFAULT_MAX_REQUEST_BYTES)
MANY_STEPS = (("get", "/k"),) * 129


@pytest.mark.parametrize(
    ("request_fields", "error_class", "message"),
    [
        (LARGE_PUT, errors.RequestTooLarge, "max_request_bytes is 1572864"),
        (("read_txn", (), MANY_STEPS), errors.TooManyOperations, "max_txn_ops is 128"),
        (("txn", (), (("txn", (), (), MANY_STEPS),)), errors.TooManyOperations, "max_txn_ops is 128"),
    ],
)
def test_large_request_is_not_sent_to_nodes_with_default_limits(request_fields, error_class, message):
    driver = CallDriver(*request_fields, addresses="a:1,b:2")
    driver.report_limits()
    with pytest.raises(error_class, match=message):
        driver.report_limits()
    assert driver.now == 0


@pytest.mark.parametrize("op", ["txn", "read_txn"])
def test_oversized_transaction_is_never_sent(op):
    with pytest.raises(errors.TooManyOperations, match="limit of 10000 operations"):
        CallDriver(op, (), (("txn", (), MANY_STEPS[:99]),) * 100, MANY_STEPS[:1])


def test_large_request_finds_the_node_with_raised_limits():
    driver = CallDriver(*LARGE_PUT)
    driver.report_limits()
    driver.report_limits(max_request_bytes=MAX_REQUEST_BYTES)
    put = driver.send()
    assert (put[wire.OP], [endpoint for endpoint, _ in driver.attempts]) == ("put", ["a:1", "b:2", "b:2"])
    assert driver.call.wait_until == TIMEOUT_MS / 2
    driver.reply(put, 0, 7)
    assert (driver.call.result, driver.call.has_other_unsettled_attempt) == ((7,), False)


def test_unanswered_limit_queries_do_not_make_a_write_uncertain():
    assert isinstance(CallDriver(*LARGE_PUT).run_until_error(), errors.Timeout)


def test_lower_limit_of_another_node_leaves_large_write_uncertain():
    driver = CallDriver(*LARGE_PUT, addresses="a:1,b:2")
    driver.report_limits(max_request_bytes=MAX_REQUEST_BYTES)
    driver.send()
    driver.call.on_unreachable("a:1", driver.now)
    driver.report_limits()
    assert isinstance(driver.run_until_error(), errors.Uncertain)


def test_oversized_request_is_rejected_before_sending():
    driver = CallDriver("put", "/k", bytes(MAX_REQUEST_BYTES))
    with pytest.raises(errors.RequestTooLarge):
        driver.call.next_attempt(0.0)


def test_oversized_retry_leaves_write_uncertain(monkeypatch):
    """The request ID of the retry needs one more byte. The first attempt may have been applied."""
    monkeypatch.setattr("danube_raft.wire.limits.MAX_REQUEST_BYTES", DEFAULT_MAX_REQUEST_BYTES)
    session = ClientSession(client_id=5)
    while session.next_request_id() < 125:
        pass
    overhead_bytes = len(codec.pack(CallDriver("put", "/k", b"v" * 70_000, False, session=session).send())) - 70_000
    driver = CallDriver("put", "/k", b"v" * (DEFAULT_MAX_REQUEST_BYTES - overhead_bytes), False, session=session)
    assert len(codec.pack(driver.send())) == DEFAULT_MAX_REQUEST_BYTES
    assert isinstance(driver.run_until_error(), errors.Uncertain)


@pytest.mark.parametrize("text", ["", "host", "host:", "host:0", ":7750", "host:70000", "a:1,b"])
def test_malformed_endpoint_raises_invalid_argument(text):
    with pytest.raises(errors.InvalidArgument, match="endpoint"):
        Endpoints.parse(text)


def run_with_rejected_key(driver):
    """Drive a request to its error: the first endpoint is down, and the second endpoint rejects the access key."""
    while True:
        attempt = driver.call.next_attempt(driver.now)
        if attempt is None:
            driver.now = driver.call.wait_until
        else:
            driver.call.on_unreachable(
                attempt.endpoint, driver.now, "b:2 needs a key" if attempt.endpoint == "b:2" else ""
            )


@pytest.mark.parametrize("has_responded", [False, True])
def test_rejected_access_key_fails_fast_unless_it_worked_before(has_responded):
    """If an endpoint has responded before, the request waits for the endpoint that is down."""
    driver = CallDriver(addresses="a:1,b:2")
    driver.endpoints.has_responded = has_responded
    with pytest.raises(errors.Unauthenticated, match="b:2 needs a key"):
        run_with_rejected_key(driver)
    assert (driver.now >= TIMEOUT_MS) == has_responded


# ---------------------------------------------------------------- the leader


def endpoints_with_leader(leader_index):
    endpoints = Endpoints(("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"))
    endpoints.leader_index = leader_index
    return endpoints


def route_request(endpoints, op, now, is_idle=True):
    """Return the index of the endpoint that a request goes to, and deliver a reply 2 ms later."""
    call = Call(ClientSession(), endpoints, op, ("/k", b"v") if op == "put" else ("/k",), now, is_idle=is_idle)
    attempt = call.next_attempt(now)
    call.on_sent(now)
    call.receive((1, attempt.request_id, 0, 77, 1, 1, 5, 5, 1, None), now + 2)
    assert call.result is not None
    return endpoints.addresses.index(attempt.endpoint)


def test_idle_client_routes_writes_to_leader_and_reads_to_preferred_node():
    """A read right after the write goes to the leader, too: the other nodes may not have the write yet."""
    endpoints = endpoints_with_leader(1)
    routes = [
        (now, op, route_request(endpoints, op, now)) for now, op in [(0, "get"), (0, "put"), (5, "get"), (40, "get")]
    ]
    assert routes == [(0, "get", 0), (0, "put", 1), (5, "get", 1), (40, "get", 0)]


def test_member_discovery_queries_preferred_endpoint():
    """The preferred node may be partitioned, which a recent write to the leader does not reveal."""
    endpoints = endpoints_with_leader(1)
    assert route_request(endpoints, "put", 0) == 1
    call = Call(ClientSession(), endpoints, "members", (), 5.0)
    assert call.next_attempt(5.0).endpoint == endpoints.addresses[0]


def test_client_under_load_writes_to_preferred_endpoint_instead_of_leader():
    endpoints = endpoints_with_leader(1)
    assert route_request(endpoints, "put", 0, is_idle=False) == 0
    endpoints.record_success(0, 0, True, 30, 0)
    assert route_request(endpoints, "put", 0) == 0, "the last write took 30 ms"
    assert route_request(endpoints, "put", 0) == 1, "the last write took 2 ms"


def test_unresponsive_leader_is_not_tried_first_again():
    endpoints = endpoints_with_leader(1)
    call = Call(ClientSession(), endpoints, "put", ("/k", b"v"), 0.0, is_idle=True)
    assert call.next_attempt(0.0).endpoint == endpoints.addresses[1]
    call.on_sent(0.0)
    assert call.next_attempt(call.wait_until).endpoint == endpoints.addresses[2]
    assert route_request(endpoints, "put", 2_000) == 0


def test_write_keeps_its_min_revision_while_an_attempt_is_unsettled():
    driver = CallDriver()
    driver.session.observe(9, 10)
    driver.reply(driver.send(), errors.Timeout.code, "too old", "horizon", revision=15)
    driver.wait()
    assert driver.send()[wire.MIN_REVISION] == (9, 15)
    driver.session.observe(9, 20)
    driver.wait()
    retry = driver.send()
    assert retry[wire.MIN_REVISION] == (9, 15)
    driver.reply(retry, errors.Timeout.code, "too old", "horizon", revision=25)
    assert isinstance(driver.run_until_error(), errors.Uncertain)


def start_linearizable_read(consistency=wire.LINEARIZABLE):
    driver = CallDriver("get", "/k", timeout_ms=2_000, consistency=consistency)
    return driver, driver.send()


def test_read_waits_at_its_node_as_long_as_a_write():
    _, read = start_linearizable_read()
    write = CallDriver(timeout_ms=2_000).send()
    assert read[wire.TIMEOUT_MS] == write[wire.TIMEOUT_MS] > 1_900


def test_first_node_completes_read_while_retry_waits_at_frozen_leader():
    driver, first = start_linearizable_read()
    driver.wait()
    driver.send()
    driver.now = 1_500
    driver.reply(first, 0, None)
    assert driver.call.result == (None,)


@pytest.mark.parametrize("hint", ["", f". {wire.STALE_READ_HINT}"], ids=["without hint", "with hint"])
def test_late_rejection_becomes_the_error_and_names_stale_once(hint):
    driver, first = start_linearizable_read()
    driver.wait()
    driver.send()
    driver.now = 1_950
    driver.reject(first, errors.NoLeader(f"no leader{hint}"))
    error = driver.run_until_error()
    assert type(error) is errors.NoLeader
    assert error.message == f"no leader. {wire.STALE_READ_HINT}"


@pytest.mark.parametrize("consistency", [wire.LINEARIZABLE, wire.SESSION, wire.STALE])
def test_only_unanswered_linearizable_read_names_stale(consistency):
    driver, _ = start_linearizable_read(consistency)
    driver.endpoints.has_responded = True
    assert (wire.STALE_READ_HINT in driver.run_until_error().message) == (consistency == wire.LINEARIZABLE)
