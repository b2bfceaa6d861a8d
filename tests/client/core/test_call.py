"""The retry and outcome logic of a single request, tested without sockets and with time as an argument."""

import pytest

from danube_raft import errors
from danube_raft.client.core.call import ATTEMPT_TIMEOUT_MS, BACKOFF_MIN_MS, TIMEOUT_MS, Attempt, Call
from danube_raft.client.core.endpoints import RETRY_MAX_MS, RETRY_MIN_MS, Endpoints
from danube_raft.client.core.session import ClientSession
from danube_raft.wire import client as wire
from danube_raft.wire import codec, level_1
from danube_raft.wire.limits import REQUEST_BYTES, REQUEST_MS, SESSION_SERIALS, WRITE_RETRY_MS


@pytest.fixture(autouse=True)
def impatient():
    """Real values here: time is only a number."""


class Dialogue:
    """A call and its clock."""

    def __init__(self, op="put", *args, names="a:1,b:2,c:3", **settings):
        self.session = settings.pop("session", None) or ClientSession(client_id=5)
        self.endpoints = Endpoints.parse(names)
        self.now = 0.0
        self.call = Call(self.session, self.endpoints, op, args or ("/k", b"v"), now=0.0, **settings)
        self.sends = []

    def send(self):
        """The request that goes out now."""
        send = self.call.next_attempt(self.now)
        assert isinstance(send, Attempt)
        request = wire.check(codec.unpack(send.body))
        self.sends.append((send.endpoint, request))
        self.call.on_sent(self.now)
        return request

    def reply(self, request, status=0, *result, cluster=9, revision=4):
        """An answer to a request."""
        fields = (wire.VERSION, request[wire.REQUEST_ID], status, cluster, 1, 1, revision, *result)
        self.call.receive(fields, self.now)

    def refuse(self, request, error):
        """An error as answer."""
        self.reply(request, error.code, error.message, error.details)

    def wait(self):
        """Time goes on to what is waited for."""
        self.now = self.call.wait_until

    def outcome(self):
        """Let everything be lost until the call gives up."""
        for _ in range(1000):
            self.wait()
            try:
                if self.call.next_attempt(self.now) is not None:
                    self.call.on_sent(self.now)
            except errors.DanubeRaftError as error:
                return error
        raise AssertionError("the call does not end")


def test_a_lost_answer_leads_to_the_next_endpoint_with_the_same_serial():
    talk = Dialogue()
    talk.send()
    assert talk.call.wait_until == ATTEMPT_TIMEOUT_MS
    talk.wait()
    talk.send()
    talk.wait()
    talk.send()
    assert [endpoint for endpoint, _ in talk.sends] == ["a:1", "b:2", "c:3"]
    assert {(r[wire.CLIENT_ID], r[wire.SERIAL], r[wire.LOW_WATER]) for _, r in talk.sends} == {(5, 1, 1)}
    assert len({r[wire.REQUEST_ID] for _, r in talk.sends}) == 3


def test_a_silent_node_does_not_keep_a_request_for_a_lock_for_longer_than_a_node_would():
    talk = Dialogue("lock", "/l", 1, 3_600_000)
    talk.send()
    assert talk.call.wait_until == ATTEMPT_TIMEOUT_MS + REQUEST_MS


def test_after_a_lost_connection_a_lock_is_waited_for_as_long_as_was_left():
    """Otherwise the next node would answer after the deadline, and the caller would get an error."""
    talk = Dialogue("lock", "/l", 1, 20_000)
    assert talk.send()[-3] == 20_000
    talk.now = 15_000
    talk.call.on_unreachable("a:1", talk.now)
    again = talk.send()
    assert again[-3] == 5_000
    assert talk.call.wait_until == 20_000 + ATTEMPT_TIMEOUT_MS


def test_a_late_answer_counts_whichever_attempt_it_belongs_to():
    talk = Dialogue()
    first = talk.send()
    talk.wait()
    talk.send()
    talk.reply(first, 0, 4, 1, None)
    assert talk.call.result == (4, 1, None)
    assert talk.endpoints.preferred_index == 0


def test_answers_to_other_requests_change_nothing():
    talk = Dialogue()
    request = talk.send()
    stranger = (wire.VERSION, wire.OP, request[wire.REQUEST_ID] + 100)
    talk.reply(stranger, 0, 4, 1, None)
    assert talk.call.result is None


def test_low_water_is_the_oldest_write_in_flight():
    session = ClientSession(client_id=5)
    one, two = Dialogue(session=session), Dialogue(session=session)
    assert one.send()[wire.LOW_WATER] == 1
    assert two.send()[wire.LOW_WATER] == 1
    one.call.close()
    two.wait()
    assert two.send()[wire.LOW_WATER] == 2
    two.call.close()
    assert Dialogue(session=session).send()[wire.SERIAL : wire.LOW_WATER + 1] == (3, 3)


def test_writes_begin_only_within_the_distance_that_nodes_accept():
    """Above the lowest one in flight, however few are in flight beside it."""
    session = ClientSession()
    assert session.begin_write() == 1
    for serial in range(2, SESSION_SERIALS + 1):
        assert session.can_write
        assert session.begin_write() == serial
        assert session.end_write(serial) == 0
    assert not session.can_write
    with pytest.raises(AssertionError):
        session.begin_write()
    assert session.end_write(1) == SESSION_SERIALS
    assert session.begin_write() == session.low_water == SESSION_SERIALS + 1


def test_the_end_of_the_lowest_write_frees_its_place_and_those_of_the_ended_ones_after_it():
    session = ClientSession()
    assert [session.begin_write() for _ in range(6)] == [1, 2, 3, 4, 5, 6]
    assert [session.end_write(serial) for serial in (2, 3, 5, 1, 6, 4)] == [0, 0, 0, 3, 0, 3]


def test_reads_carry_no_serial_and_move_no_low_water():
    session = ClientSession(client_id=5)
    read = Dialogue("get", "/k", session=session).send()
    assert read[wire.CLIENT_ID : wire.LOW_WATER + 1] == (None, None, None)
    assert Dialogue(session=session).send()[wire.SERIAL] == 1


@pytest.mark.parametrize("error", [errors.Overloaded("full"), errors.NotLeader("", 7), errors.NoLeader()])
def test_a_refusal_that_may_pass_is_retried_after_a_pause_that_grows(error):
    talk = Dialogue()
    pauses = []
    for _ in range(4):
        talk.refuse(talk.send(), error)
        pauses.append(talk.call.wait_until - talk.now)
        assert talk.call.next_attempt(talk.now) is None
        talk.wait()
    for number, pause in enumerate(pauses):
        assert BACKOFF_MIN_MS << number >= pause >= (BACKOFF_MIN_MS << number) / 2
    talk.reply(talk.send(), 0, 4, 1, None)
    assert talk.call.result is not None


def test_a_write_that_was_only_refused_ends_with_that_refusal():
    talk = Dialogue(timeout_ms=300)
    while talk.now < 300:
        if talk.call.next_attempt(talk.now) is None:
            talk.wait()
            continue
        talk.call.on_sent(talk.now)
        request = (0, 0, talk.call._current_request_id)
        talk.refuse(request, errors.Overloaded("the queue is full"))
        talk.wait()
    with pytest.raises(errors.Overloaded, match="the queue is full"):
        talk.call.next_attempt(talk.now)


def test_a_write_with_one_unanswered_attempt_ends_uncertain_whatever_the_others_said():
    talk = Dialogue(timeout_ms=2 * ATTEMPT_TIMEOUT_MS)
    talk.send()
    talk.wait()
    talk.refuse(talk.send(), errors.NoLeader())
    error = talk.outcome()
    assert isinstance(error, errors.Uncertain)
    assert error.details == {"client_id": 5, "serial": 1}


def test_a_late_refusal_settles_its_own_attempt():
    talk = Dialogue(timeout_ms=ATTEMPT_TIMEOUT_MS + 100)
    first = talk.send()
    talk.wait()
    second = talk.send()
    talk.refuse(first, errors.Timeout("never left the node"))
    assert talk.call.next_attempt(talk.now) is None
    assert talk.call.wait_until == ATTEMPT_TIMEOUT_MS + 100, "the attempt under way is not disturbed"
    talk.refuse(second, errors.Overloaded())
    talk.now = talk.call.wait_until = ATTEMPT_TIMEOUT_MS + 100
    with pytest.raises(errors.Overloaded):
        talk.call.next_attempt(talk.now)


@pytest.mark.parametrize("error", [errors.InvalidArgument("bad"), errors.Compacted("gone", 7), errors.LeaseNotFound()])
def test_a_refusal_of_the_command_itself_is_final_at_once(error):
    talk = Dialogue()
    talk.send()
    talk.wait()
    request = talk.send()
    with pytest.raises(type(error)) as caught:
        talk.refuse(request, error)
    assert caught.value.details == error.details


def test_a_refusal_by_one_node_is_not_final_while_another_may_have_taken_the_write():
    talk = Dialogue(timeout_ms=1_500)
    talk.send()
    talk.wait()
    talk.refuse(talk.send(), errors.NoSpace())
    assert isinstance(talk.outcome(), errors.Uncertain)


@pytest.mark.parametrize(
    ("op", "arguments"),
    [
        ("put", ("/users/1", b"v")),
        ("put", (b"\xff", b"v")),
        ("txn", ((), (("delete", "/a"), ("delete", "/a")), ())),
    ],
)
def test_a_node_that_does_not_know_the_new_feature_level_yet_settles_no_other_attempt(op, arguments):
    """Another node may have applied the write."""
    talk = Dialogue(op, *arguments, timeout_ms=1_500)
    talk.send()
    talk.wait()
    request = talk.send()
    with pytest.raises(errors.Rejected) as refusal:
        level_1.check(request)
    talk.refuse(request, refusal.value)
    assert isinstance(talk.outcome(), errors.Uncertain)


@pytest.mark.parametrize(
    "error",
    [errors.NoSpace("the disk is full"), errors.PermissionDenied(), errors.ProtocolVersion()],
)
def test_a_refusal_that_may_hold_for_one_node_only_is_final_when_every_node_refuses(error):
    talk = Dialogue()
    for _ in range(2):
        talk.refuse(talk.send(), error)
        assert talk.call.wait_until == 0, "the next one gets the request at once"
    last = talk.send()
    with pytest.raises(type(error)):
        talk.refuse(last, error)
    assert [endpoint for endpoint, _ in talk.sends] == ["a:1", "b:2", "c:3"]
    assert {request[wire.SERIAL] for _, request in talk.sends} == {1}


@pytest.mark.parametrize("lagging", [errors.ProtocolVersion(), errors.NoLeader(), None])
def test_auth_enable_reports_the_awaited_member_at_the_deadline(lagging):
    """The awaited member is one of the endpoints. It rejects the request for its own reason, or does not respond."""
    talk = Dialogue("user_remove", "any write", names="a:1,b:2")
    while talk.now < TIMEOUT_MS:
        request = talk.send()
        if talk.sends[-1][0] == "a:1":
            talk.refuse(request, errors.Timeout("waiting for b:2", wire.UNCONFIRMED_LEVEL))
        elif lagging:
            talk.refuse(request, lagging)
        talk.wait()
    error = talk.outcome()
    assert type(error) is (errors.Timeout if lagging else errors.Uncertain)
    assert "waiting for b:2" in error.message


def test_a_revision_that_one_node_does_not_have_yet_is_read_at_the_next():
    talk = Dialogue("get", "/k", 12)
    talk.refuse(talk.send(), errors.FutureRevision("the store is at revision 9", 9))
    talk.reply(talk.send(), 0, None, revision=12)
    assert talk.call.result == (None,)


def test_a_node_that_cannot_serve_is_not_asked_first_again():
    """Its refusal may come when the deadline leaves no time for another attempt. Then every request would fail."""
    talk = Dialogue("get", "/k", timeout_ms=500)
    request = talk.send()
    talk.now = 499
    talk.refuse(request, errors.Timeout("revision 5 did not reach this node in time"))
    follower = Call(talk.session, talk.endpoints, "get", ("/k",), now=talk.now, timeout_ms=500)
    send = follower.next_attempt(talk.now)
    assert send is not None
    assert send.endpoint == "b:2"


def test_uncertain_from_a_node_is_asked_again_with_the_same_serial():
    talk = Dialogue()
    talk.refuse(talk.send(), errors.Uncertain())
    talk.wait()
    talk.reply(talk.send(), 0, 4, 1, None)
    assert [r[wire.SERIAL] for _, r in talk.sends] == [1, 1]


def test_a_large_delete_goes_on_as_long_as_more_keys_are_gone_each_time():
    """How long it takes depends on the data, which the caller need not know."""
    talk = Dialogue("delete_prefix", "/many/")
    for removed in range(100):
        request = talk.send()
        assert request[wire.TIMEOUT_MS] == 2_000
        talk.now += 2_000
        talk.refuse(request, errors.Uncertain("not yet", 1_000 * (removed + 1)))
        talk.now = talk.call.wait_until
    assert talk.now > WRITE_RETRY_MS
    last = talk.send()
    talk.refuse(last, errors.Uncertain("not yet", 100_000))
    talk.now += TIMEOUT_MS
    with pytest.raises(errors.Uncertain):
        talk.call.next_attempt(talk.now)


def test_a_write_whose_session_has_forgotten_it_ends_as_uncertain_at_once():
    """It may have been applied, so it must not count as refused. Another attempt would get the same answer."""
    talk = Dialogue()
    with pytest.raises(errors.StaleSerial) as caught:
        talk.refuse(talk.send(), errors.StaleSerial("forgotten"))
    assert isinstance(caught.value, errors.Uncertain)


def test_a_write_is_not_repeated_when_it_is_older_than_its_session_may_remember():
    talk = Dialogue(timeout_ms=2 * WRITE_RETRY_MS)
    error = talk.outcome()
    assert isinstance(error, errors.Uncertain)
    assert WRITE_RETRY_MS < talk.now <= WRITE_RETRY_MS + ATTEMPT_TIMEOUT_MS


def test_a_lost_connection_leads_to_the_next_endpoint_at_once_with_the_same_serial():
    talk = Dialogue()
    talk.send()
    talk.call.on_unreachable("b:2", talk.now)
    assert talk.call.next_attempt(talk.now) is None, "another connection does not matter"
    talk.call.on_unreachable("a:1", talk.now)
    talk.send()
    assert [(endpoint, request[wire.SERIAL]) for endpoint, request in talk.sends] == [("a:1", 1), ("b:2", 1)]
    assert isinstance(talk.outcome(), errors.Uncertain)


def test_a_connection_that_is_lost_after_a_refusal_does_not_cut_the_pause_short():
    talk = Dialogue(names="a:1")
    talk.refuse(talk.send(), errors.Overloaded("full"))
    talk.call.on_unreachable("a:1", talk.now)
    assert talk.call.next_attempt(talk.now) is None


def test_an_endpoint_that_is_down_is_known_to_all_requests_of_the_store():
    talk = Dialogue()
    talk.send()
    talk.call.on_unreachable("a:1", talk.now)
    following = Call(talk.session, talk.endpoints, "get", ("/k",), now=0.0)
    send = following.next_attempt(0.0)
    assert send is not None
    assert send.endpoint == "b:2"


def test_one_request_at_a_time_tries_a_dead_cluster_again_and_the_others_follow_its_success():
    endpoints = Endpoints.parse("a:1")
    endpoints.mark_down(0, 0.0)
    now, pauses = 0.0, []
    for _ in range(6):
        assert endpoints.next_available(0, now) is None
        pauses.append(endpoints.retry_at - now)
        now = endpoints.retry_at
        assert endpoints.next_available(0, now) == 0
    assert pauses == [RETRY_MIN_MS, 40, 80, 160, RETRY_MAX_MS, RETRY_MAX_MS]
    endpoints.mark_up(0)
    assert [endpoints.next_available(0, now) for _ in range(3)] == [0, 0, 0]


def test_a_request_with_one_attempt_has_all_the_time_for_it_and_ends_with_its_connection():
    talk = Dialogue("get", "/k", names="a:1", timeout_ms=3_000, single_attempt=True)
    assert talk.send()[wire.TIMEOUT_MS] == talk.call.wait_until == 3_000
    talk.call.on_unreachable("a:1", talk.now)
    with pytest.raises(errors.Timeout):
        talk.call.next_attempt(talk.now)


def test_nothing_ever_sent_is_no_connection():
    talk = Dialogue()
    tried = []
    while talk.now < TIMEOUT_MS:
        send = talk.call.next_attempt(talk.now)
        if send is None:
            talk.wait()
            continue
        tried.append(send.endpoint)
        talk.now = send.connect_deadline
        talk.call.on_unreachable(send.endpoint, talk.now)
    with pytest.raises(errors.NoConnection):
        talk.call.next_attempt(talk.now)
    assert tried[:4] == ["a:1", "b:2", "c:3", "a:1"]


def test_a_read_without_an_answer_is_a_timeout_and_surely_not_uncertain():
    assert isinstance(Dialogue("get", "/k").outcome(), errors.Timeout)


def test_the_token_goes_with_reads_and_only_grows():
    session = ClientSession()
    assert Dialogue("get", "/k", session=session).send()[wire.MIN_REVISION] is None
    session.observe(9, 10)
    session.observe(9, 8)
    assert Dialogue("get", "/k", session=session).send()[wire.MIN_REVISION] == (9, 10)


def test_what_a_read_has_shown_is_the_least_that_the_next_one_sees():
    talk = Dialogue("get", "/k")
    talk.reply(talk.send(), 0, None, revision=12)
    assert talk.session.token == (9, 12)


def test_a_lock_that_is_older_than_the_last_delete_is_sent_again_with_what_the_refusal_shows():
    session = ClientSession()
    session.observe(9, 10)
    talk = Dialogue("lock", "/l", 1, 0, session=session)
    talk.reply(talk.send(), errors.Timeout.code, "", None, revision=15)
    talk.wait()
    assert talk.send()[wire.MIN_REVISION] == (9, 15)


def test_a_refusal_by_another_cluster_makes_the_store_check_its_endpoints():
    session = ClientSession()
    session.observe(9, 10)
    talk = Dialogue("get", "/k", session=session)
    talk.endpoints.is_cluster_selected = True
    with pytest.raises(errors.ClusterIdMismatch):
        talk.refuse(talk.send(), errors.ClusterIdMismatch())
    assert not talk.endpoints.is_cluster_selected
    assert session.token == (9, 10)


def test_an_answer_from_another_cluster_is_no_result():
    """The request was sent before the store knew its cluster."""
    session = ClientSession()
    read, write = Dialogue("get", "/k", session=session), Dialogue(session=session)
    requests = read.send(), write.send()
    session.observe(9, 10)
    with pytest.raises(errors.ClusterIdMismatch):
        read.reply(requests[0], 0, None, cluster=11, revision=3)
    with pytest.raises(errors.Uncertain):
        write.reply(requests[1], 0, 4, 1, None, cluster=11, revision=12)
    assert session.token == (9, 10)


def test_a_write_in_flight_is_never_repeated_in_another_cluster():
    session = ClientSession()
    session.observe(9, 10)
    read, write = Dialogue("get", "/k", session=session), Dialogue(session=session)
    read.send(), write.send()
    session.select_cluster(11)
    assert session.token == (11, 0)
    write.wait()
    with pytest.raises(errors.Uncertain, match="was for cluster 9, but the client has switched to cluster 11"):
        write.call.next_attempt(write.now)
    with pytest.raises(errors.ClusterIdMismatch):
        read.call.next_attempt(write.now)


def test_a_node_that_cannot_be_used_is_passed_over_once():
    talk = Dialogue("get", "/k", names="a:1,b:2")
    talk.refuse(talk.send(), errors.Corrupt("the odd replica"))
    request = talk.send()
    assert [endpoint for endpoint, _ in talk.sends] == ["a:1", "b:2"]
    with pytest.raises(errors.Corrupt):
        talk.refuse(request, errors.Corrupt("so is this one"))


def test_the_endpoint_that_answered_is_asked_first_next_time():
    talk = Dialogue()
    talk.send()
    talk.wait()
    talk.reply(talk.send(), 0, 4, 1, None)
    following = Call(talk.session, talk.endpoints, "get", ("/k",), now=0.0)
    send = following.next_attempt(0.0)
    assert send is not None
    assert send.endpoint == "b:2"


def test_a_short_timeout_leaves_time_for_a_second_endpoint():
    """The first one may be frozen."""
    talk = Dialogue(timeout_ms=500)
    talk.send()
    talk.wait()
    talk.reply(talk.send(), 0, 4, 1, None)
    assert talk.call.result is not None
    assert (talk.now, talk.sends[1][0]) == (250, "b:2")
    alone = Dialogue(timeout_ms=500, names="a:1")
    alone.send()
    assert alone.call.wait_until == 500, "another attempt there would only be in the way"


def test_an_endpoint_that_is_silent_is_not_asked_first_again():
    """Every request would begin with a node that is stuck."""
    talk = Dialogue("get", "/k", timeout_ms=500)
    talk.send()
    talk.wait()
    talk.send()
    follower = Call(talk.session, talk.endpoints, "get", ("/k",), now=talk.now, timeout_ms=500)
    send = follower.next_attempt(talk.now)
    assert send is not None
    assert send.endpoint == "b:2"


def test_hosts_that_are_off_do_not_use_up_the_time_of_every_request():
    """Each takes a while to prove unreachable. Requests with little time get one host further each time."""
    endpoints = Endpoints.parse("a:1,b:2,c:3")
    for now, name in ((0.0, "a:1"), (1_000.0, "b:2"), (2_000.0, "c:3")):
        send = Call(ClientSession(), endpoints, "get", ("/k",), now, timeout_ms=100).next_attempt(now)
        assert send is not None
        assert send.endpoint == name
        endpoints.mark_down(endpoints.addresses.index(name), send.connect_deadline)


def test_the_deadline_that_a_node_is_told_is_what_is_left():
    """For a write a little less: its client must still learn that it was not applied."""
    talk = Dialogue(timeout_ms=3_000)
    assert talk.send()[wire.TIMEOUT_MS] == 2_950
    talk.wait()
    assert talk.send()[wire.TIMEOUT_MS] == 2_950 - ATTEMPT_TIMEOUT_MS
    assert Dialogue(timeout_ms=20).send()[wire.TIMEOUT_MS] == 18
    assert Dialogue("get", "/k").send()[wire.TIMEOUT_MS] == ATTEMPT_TIMEOUT_MS


@pytest.mark.parametrize(
    ("op", "args", "kind"),
    [
        ("put", ("", b"v"), errors.KeyEmpty),
        ("put", (7, b"v"), errors.InvalidArgument),
        ("put", ("/" + "k" * 5000, b"v"), errors.RequestTooLarge),
        ("get", ("/k", -1), errors.InvalidArgument),
    ],
)
def test_what_a_node_would_refuse_anyway_is_refused_before_it_is_sent(op, args, kind):
    session = ClientSession()
    with pytest.raises(kind):
        Dialogue(op, *args, session=session)
    assert session.begin_write() == 1


def test_a_request_over_the_limit_is_refused_before_it_is_sent():
    talk = Dialogue("put", "/k", b"v" * REQUEST_BYTES)
    with pytest.raises(errors.RequestTooLarge):
        talk.call.next_attempt(0.0)


def test_a_retry_that_has_grown_over_the_limit_does_not_deny_the_first_attempt():
    """The second attempt is longer by one byte, that of its request id.

    The write may have been applied, so it must not count as refused.
    """
    session = ClientSession(client_id=5)
    while session.next_request_id() < 125:
        pass
    around = len(codec.pack(Dialogue("put", "/k", b"v" * 70_000, False, session=session).send())) - 70_000
    talk = Dialogue("put", "/k", b"v" * (REQUEST_BYTES - around), False, session=session)
    assert len(codec.pack(talk.send())) == REQUEST_BYTES
    assert isinstance(talk.outcome(), errors.Uncertain)


@pytest.mark.parametrize("text", ["", "host", "host:", "host:0", ":7750", "host:70000", "a:1,b"])
def test_bad_endpoints_are_named(text):
    with pytest.raises(errors.InvalidArgument, match="endpoint"):
        Endpoints.parse(text)


def refused(talk):
    """Drive a request to its error: the first endpoint is down, and the second one refuses the key."""
    while True:
        send = talk.call.next_attempt(talk.now)
        if send is None:
            talk.now = talk.call.wait_until
        else:
            talk.call.on_unreachable(send.endpoint, talk.now, "b:2 needs a key" if send.endpoint == "b:2" else "")


@pytest.mark.parametrize("answered", [False, True])
def test_a_refused_key_ends_a_request_unless_an_endpoint_may_come_back(answered):
    """If the store has never had an answer, there is no reason to wait for one."""
    talk = Dialogue(names="a:1,b:2")
    talk.endpoints.has_responded = answered
    with pytest.raises(errors.Unauthenticated, match="b:2 needs a key"):
        refused(talk)
    assert (talk.now >= TIMEOUT_MS) == answered


# ---------------------------------------------------------------- the leader


def endpoints_with_leader(place):
    endpoints = Endpoints(("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"))
    endpoints.leader_index = place
    return endpoints


def sent_to(endpoints, op, now, is_quiet=True):
    """Where a request goes. It is answered 2 ms later."""
    call = Call(ClientSession(), endpoints, op, ("/k", b"v") if op == "put" else ("/k",), now, is_idle=is_quiet)
    attempt = call.next_attempt(now)
    call.on_sent(now)
    call.receive((1, attempt.request_id, 0, 77, 1, 1, 5, 5, 1, None), now + 2)
    assert call.result is not None
    return endpoints.addresses.index(attempt.endpoint)


def test_a_quiet_client_writes_at_the_leader_and_reads_at_its_own_node():
    """A read right after the write goes to the leader, too: the other nodes may not have the write yet."""
    endpoints = endpoints_with_leader(1)
    sent = [(now, op, sent_to(endpoints, op, now)) for now, op in [(0, "get"), (0, "put"), (5, "get"), (40, "get")]]
    assert sent == [(0, "get", 0), (0, "put", 1), (5, "get", 1), (40, "get", 0)]


def test_the_search_for_members_always_asks_the_node_that_reads_go_to():
    """It may have been cut off. A write at the leader a moment ago says nothing about that."""
    endpoints = endpoints_with_leader(1)
    assert sent_to(endpoints, "put", 0) == 1
    call = Call(ClientSession(), endpoints, "members", (), 5.0)
    assert call.next_attempt(5.0).endpoint == endpoints.addresses[0]


def test_a_client_that_is_not_quiet_leaves_the_leader_its_time():
    endpoints = endpoints_with_leader(1)
    assert sent_to(endpoints, "put", 0, is_quiet=False) == 0
    endpoints.record_success(0, False, True, 30, 0)
    assert sent_to(endpoints, "put", 0) == 0, "the last write took 30 ms"
    assert sent_to(endpoints, "put", 0) == 1, "and this one 2 ms"


def test_a_leader_that_does_not_answer_gets_no_more_writes_first():
    endpoints = endpoints_with_leader(1)
    call = Call(ClientSession(), endpoints, "put", ("/k", b"v"), 0.0, is_idle=True)
    assert call.next_attempt(0.0).endpoint == endpoints.addresses[1]
    call.on_sent(0.0)
    assert call.next_attempt(call.wait_until).endpoint == endpoints.addresses[2]
    assert sent_to(endpoints, "put", 2_000) == 0
