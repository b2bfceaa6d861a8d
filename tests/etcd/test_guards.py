"""Isolation between clients: no client can take another's lock, impersonate it, or exhaust the port's memory."""

import http.client
import json

import pytest
from h2.settings import SettingCodes
from real_node import until

from danube_raft.errors import Compacted, LeaseNotFound, NoLeader, PermissionDenied
from danube_raft.grpc.call import Status
from danube_raft.node.etcd import election, kv, lease, messages, pages, txn
from danube_raft.node.etcd.records import EtcdError
from danube_raft.node.etcd.watches import range_watch
from danube_raft.wire.operations import OPERATIONS
from tests.etcd.gateway import ask
from tests.etcd.test_port import Call, record, reply, watching


def failure(error):
    return (1, 1, error.code, 1, 1, 1, 1, "failed", None)


def play(call, *replies):
    """Reply to the requests of a call in order."""
    for each in replies:
        call.link.asked[-1][2](each)


def set_window(call, size):
    call.client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: size})
    call.client.step()


@pytest.mark.process
@pytest.mark.parametrize("path", ["lock/lock", "election/campaign"])
@pytest.mark.parametrize("leaving", [0, 1])
def test_a_call_that_gives_up_leaves_the_place_to_another_call_with_its_lease(address, path, leaving):
    holder, shared = (ask(address, "lease/grant", TTL=60)["ID"] for _ in range(2))
    ask(address, path, name="Tg==", lease=holder)
    calls = [http.client.HTTPConnection(address, timeout=5) for _ in range(2)]

    def versions():
        return sum(int(each["version"]) for each in ask(address, "kv/range", key="Tg==", range_end="Tw==")["kvs"])

    try:
        for number, call in enumerate(calls):
            call.request("POST", f"/v3/{path}", json.dumps({"name": "Tg==", "lease": shared}))
            until(lambda number=number: versions() == 2 + number, "the call to wait", 5)
        calls[leaving].close()
        # The port sees the closed connection before it responds to this request.
        ask(address, "kv/range", key="Tg==")
        ask(address, "lease/revoke", ID=holder)
        assert calls[1 - leaving].getresponse().status == 200
        assert versions() == 2
    finally:
        for call, each in zip(calls, (holder, shared), strict=True):
            call.close()
            ask(address, "lease/revoke", ID=each)


@pytest.mark.parametrize("path", ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"])
async def test_a_second_call_that_fails_does_not_free_the_lock(path):
    call = Call(path)
    call.send(name=b"l", lease=1, end=True)
    play(call, reply(False, ((9, 2, None),)), failure(NoLeader))
    assert [op for op, *_ in call.link.asked] == ["txn", "range"]


@pytest.mark.process
@pytest.mark.parametrize(
    ("path", "body"), [("/v3/kv/put", '{"key": "bw=="}'), ("/etcdserverpb.KV/Put", b"\0\0\0\0\3\n\1o")]
)
def test_a_web_page_is_refused(address, path, body):
    connection = http.client.HTTPConnection(address, timeout=5)
    connection.request("POST", path, body, {"Origin": "null", "Content-Type": "text/plain"})
    status = connection.getresponse().status
    connection.close()
    assert (status, ask(address, "kv/range", key="bw==").get("kvs")) == (403, None)


async def test_renewals_that_wait_have_a_limit(monkeypatch):
    monkeypatch.setattr(lease, "RENEWALS_MAX", 2, raising=False)
    call = Call("/etcdserverpb.Lease/LeaseKeepAlive")
    for _ in range(3):
        call.send(ID=1)
        play(call, reply((5_000,)))
    assert len(call.answers()) == 3
    for number in (1, 1, 2):
        call.send(ID=number)
    assert call.client.response(call.number)[2].get("grpc-status") == "8"


async def test_a_stalled_watcher_gets_no_credit_for_the_parts_of_a_revision(monkeypatch):
    monkeypatch.setattr(range_watch, "CREDIT_BYTES", 1)
    call = watching()
    set_window(call, 0)
    for revision, more in ((6, False), (7, True)):
        call.link.frames[0](reply(0, ((0, record("a", revision), None),), revision, more))
    assert call.link.told == []
    set_window(call, 10_000)
    assert [op for op, *_ in call.link.told] == ["watch_credit"]


async def test_whole_revisions_do_not_wait_for_the_rest_of_a_later_one():
    """Every frame may end within a revision."""
    call = watching()
    for revision in (6, 7):
        events = (0, record("a2", revision), None), (0, record("a1", revision + 1), None)
        call.link.frames[0](reply(0, events, revision + 1, True))
    assert [[event.kv.mod_revision for event in answer.events] for answer in call.answers()] == [[6], [7, 7]]


def test_ranges_share_one_budget_in_which_keys_count(monkeypatch):
    monkeypatch.setattr(pages, "MAX_HELD_BYTES", 3_000)
    page = reply((record("a" * 2_000, 2),), b"token", 2, 1, 1)

    def begun():
        plan = kv.read_range(messages.METHODS["/etcdserverpb.KV/Range"].request(key=b"a", range_end=b"b"))
        next(plan)
        return plan

    first = begun()
    first.send(page)
    with pytest.raises(EtcdError, match="too many requests"):
        begun().send(page)
    with pytest.raises(StopIteration):
        begun().send(reply((record("a" * 2_000, 2),), None, 2, 1, 1))
    with pytest.raises(EtcdError, match="too large") as refusal:
        first.send(page)
    assert refusal.value.status == Status.RESOURCE_EXHAUSTED
    begun().send(page)


@pytest.mark.parametrize("path", ["/v3electionpb.Election/Leader", "/v3electionpb.Election/Observe"])
async def test_the_queue_of_an_election_counts_in_that_budget(path):
    """A name may be a prefix of very many keys."""
    call = Call(path)
    call.send(name=b"e")
    play(call, reply((record("e/" + "a" * 2_000, 2),), b"token", 2, 1))
    assert pages.PageBudget._total_bytes > 2_000
    play(call, failure(NoLeader))
    assert pages.PageBudget._total_bytes == 0


@pytest.mark.parametrize(
    "fields",
    [
        {"compare": [{"key": b"a", "target": 99}]},
        {"compare": [{"key": b"a", "result": -1}]},
        {"success": [{"request_range": {"key": b"a", "sort_target": 99}}]},
    ],
)
def test_a_transaction_with_an_unknown_choice_is_invalid(fields):
    with pytest.raises(EtcdError) as refusal:
        next(txn.txn(messages.METHODS["/etcdserverpb.KV/Txn"].request(**fields)))
    assert refusal.value.status == Status.INVALID_ARGUMENT


async def test_an_observer_learns_the_leader_from_one_read():
    """A second read could fail, and would need another permission."""
    call = Call("/v3electionpb.Election/Observe")
    call.send(name=b"e")
    play(call, reply((record("e/1", 9),), None, 9, 1))
    assert [answer.kv.key for answer in call.answers()] == [b"e/1"]


async def test_an_observer_reads_the_queue_again_only_when_the_leader_has_gone():
    """With an empty name, the queue is the whole store, and every write changes it."""
    call = Call("/v3electionpb.Election/Observe")
    call.send(name=b"e")
    play(call, reply((record("e/1", 9), record("e/2", 10)), None, 10, 2), reply((), 11, False))
    play(call, reply(((1, record("e/1", 12), None),), 12, False), reply((record("e/2", 10),), None, 12, 1))
    assert [op for op, *_ in call.link.asked] == ["range", "watch_poll", "watch_poll", "range", "watch_poll"]
    assert [arguments[:2] for _, arguments, _ in call.link.asked[1:3]] == [(b"e/1", 10), (b"e/1", 11)]
    assert [answer.kv.key for answer in call.answers()] == [b"e/1", b"e/2"]


async def test_an_observer_gets_every_value_of_the_leader_once_and_none_of_another():
    call = Call("/v3electionpb.Election/Observe")
    call.send(name=b"e")
    changes = record("e/1", 10, b"b"), record("e/1f", 11, b"other"), record("e/1", 12, b"c")
    play(call, reply((record("e/1", 9, b"a"),), None, 9, 1))
    play(call, reply([(0, change, None) for change in changes], 12, False))
    play(call, failure(Compacted), reply((changes[2],), None, 20, 1))
    assert [(answer.kv.value, answer.header.revision) for answer in call.answers()] == [
        (b"a", 9), (b"b", 10), (b"c", 12)
    ]  # fmt: skip


async def test_a_lock_is_freed_whose_client_leaves_during_the_last_read():
    call = Call("/v3lockpb.Lock/Lock")
    call.send(name=b"l", lease=1, end=True)
    play(call, reply(True, ((9, 1, None),)))
    call.client.server.connection_lost()
    play(call, reply((record("l/1", 9),), None, 9, 1))
    assert call.link.asked[-1][:2] == ("txn", ((("mod_revision", b"l/1", 9),), (("delete", b"l/1"),), ()))


@pytest.mark.parametrize("rest", [b"\0", b"\1\0\0\0\0", b"\0\0\0\0\1\xff"])
async def test_a_write_that_has_begun_is_not_refused_for_what_follows_it(rest):
    call = Call("/etcdserverpb.KV/Put")
    call.client.h2.send_data(call.number, b"\0\0\0\0\3\n\1a" + rest, end_stream=True)
    call.client.step()
    play(call, reply(2, 1, None))
    assert (len(call.answers()), call.client.response(call.number)[2]) == (1, {"grpc-status": "0"})


@pytest.mark.process
def test_a_put_in_json_is_not_refused_for_what_follows_it(address):
    connection = http.client.HTTPConnection(address, timeout=5)
    connection.request("POST", "/v3/kv/put", '{"key": "eg==", "value": "MQ=="}}')
    status = connection.getresponse().status
    connection.close()
    assert (status, ask(address, "kv/range", key="eg==")["count"]) == (200, "1")


@pytest.mark.parametrize("first", [reply(1, 5), failure(PermissionDenied)])
async def test_requests_for_watches_are_answered_in_their_order(first):
    call = Call("/etcdserverpb.Watch/Watch")
    for create in ({"key": b"a"}, {"key": b"b", "range_end": b"a"}, {"key": b"c"}):
        call.send(create_request=create)
    call.link.frames[0](first)
    call.link.frames[1](reply(1, 5))
    if call.link.asked:
        play(call, reply())
        call.link.frames[2](first)
    answers = call.answers()
    assert [answer.created for answer in answers] == [True] * 3
    assert ["empty" in answer.cancel_reason for answer in answers] == [False, True, False]


def test_leader_reads_only_below_the_name():
    plan = election.get_leader(messages.METHODS["/v3electionpb.Election/Leader"].request(name=b"e"))
    next(plan)
    with pytest.raises(StopIteration):
        plan.send(reply((record("e/1", 9),), None, 9, 1))


@pytest.mark.parametrize(("method", "number"), [("TimeToLive", 0), ("TimeToLive", 7), ("KeepAlive", 0)])
async def test_no_right_is_needed_to_learn_that_a_lease_is_gone(method, number):
    call = Call(f"/etcdserverpb.Lease/Lease{method}")
    call.send(ID=number)
    if number:
        play(call, failure(LeaseNotFound))
    op, arguments, _ = call.link.asked[-1]
    assert OPERATIONS[op].parse(arguments).required_permissions() == ()


@pytest.mark.process
def test_the_lease_with_the_highest_id_is_listed(address):
    highest = ask(address, "lease/grant", TTL=60, ID=str(2**63 - 1))["ID"]
    assert {"ID": highest} in ask(address, "lease/leases").get("leases", ())
