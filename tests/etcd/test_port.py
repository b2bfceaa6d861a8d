"""The etcd port without third-party clients: cancellation, oversized input, and calls that require a leader."""

import asyncio
import base64
import http.client
import json
import sys

import pytest
from http2_client import REQUEST, Client
from ports import free_ports
from real_node import until

from danube_raft.config import Config
from danube_raft.grpc.frames import ErrorCode
from danube_raft.kv.gc_tuning import gc_paused
from danube_raft.node.etcd import front, messages
from danube_raft.node.transport.node_link import NodeLink
from danube_raft.wire.watch_operations import WatchPollOp
from tests.etcd.gateway import ask

CHANGES = 400
"""With this test's values, four times the data that a watch may receive without returning credit."""


def count(address):
    return int(ask(address, "kv/range", key="AA==", range_end="AA==", count_only=True).get("count", 0))


@pytest.mark.process
def test_maintenance_answers_have_the_fields_that_scripts_expect(address):
    assert "hash" in ask(address, "maintenance/hashkv", revision=1)
    connection = http.client.HTTPConnection(address)
    connection.request("POST", "/v3/maintenance/defragment")
    assert connection.getresponse().read() == b"{}"
    connection.close()


@pytest.mark.process
def test_who_gives_up_waiting_for_a_lock_leaves_the_queue(address):
    """Otherwise other waiters would be blocked until its lease expires."""
    first = ask(address, "lock/lock", name="Tg==")
    waiting = http.client.HTTPConnection(address)
    waiting.request("POST", "/v3/lock/lock", json.dumps({"name": "Tg=="}))
    until(lambda: count(address) == 2, "the second one to wait")
    waiting.close()
    until(lambda: count(address) == 1, "it to leave")
    ask(address, "lock/unlock", key=first["key"])
    assert count(address) == 0


@pytest.mark.process
def test_a_call_with_one_answer_takes_one_message(address):
    connection = http.client.HTTPConnection(address)
    connection.request("POST", "/v3/kv/put", '{"key": "MQ=="} {"key": "Mg=="}')
    assert json.load(connection.getresponse())["header"]["revision"]
    connection.close()
    assert count(address) == 1


@pytest.mark.process
def test_a_key_that_is_no_base64_is_refused(address):
    """Otherwise a client that forgets to encode the key would write a different key."""
    for key in ("a b", "foo!", 7):
        connection = http.client.HTTPConnection(address)
        connection.request("POST", "/v3/kv/put", json.dumps({"key": key}))
        answer = connection.getresponse()
        assert (answer.status, json.load(answer)["message"]) == (400, "key must be base64")
        connection.close()


@pytest.mark.process
def test_a_compaction_ends_the_reads_below_its_revision_but_not_at_it(address):
    _, before, kept = (int(ask(address, "kv/put", key="Yw==")["header"]["revision"]) for _ in range(3))
    ask(address, "kv/compaction", revision=kept)
    ask(address, "kv/deleterange", key="Yw==")
    for revision, error in ((before, "etcdserver: mvcc: required revision has been compacted"), (kept, None)):
        read = {"key": "Yw==", "revision": revision}
        steps = [{"request_txn": {"success": [{"request_range": read}]}}]
        assert ask(address, "kv/range", **read).get("message") == error
        assert ask(address, "kv/range", **read, range_end="ZA==").get("message") == error
        assert ask(address, "kv/txn", success=steps).get("message") == error
        assert ask(address, "kv/txn", failure=steps)["succeeded"]


@pytest.mark.process
@pytest.mark.parametrize("path", ["election/proclaim", "election/resign"])
def test_a_request_of_a_leader_must_name_it(address, path):
    assert ask(address, path)["message"] == '"leader" field must be provided'


@pytest.mark.process
def test_a_health_check_may_ask_for_the_headers_only(address):
    connection = http.client.HTTPConnection(address)
    for method, path, status in (
        ("HEAD", "/health", 200),
        ("HEAD", "/v3/watch", 501),
        ("GET", "/health", 200),
    ):
        connection.request(method, path)
        answer = connection.getresponse()
        assert (answer.status, answer.read() == b"") == (status, method == "HEAD")
    connection.close()


@pytest.mark.process
def test_a_watch_with_the_records_before_gets_any_number_of_changes(address):
    """The node charges credit for these events, so the credit must be returned."""
    text64 = base64.b64encode(bytes(5_000)).decode()
    watching = http.client.HTTPConnection(address, timeout=20)
    first, *_ = [ask(address, "kv/put", key="L3c=", value=text64) for _ in range(CHANGES)]
    create = {"key": "L3c=", "prev_kv": True, "start_revision": first["header"]["revision"]}
    watching.request("POST", "/v3/watch", json.dumps({"create_request": create}))
    answer, seen = watching.getresponse(), 0
    while seen < CHANGES:
        seen += len(json.loads(answer.readline())["result"].get("events", ()))
    watching.close()


class FakeLink:
    """A fake node at which a watch is opened and closed."""

    watches = cluster_id = node_id = term = revision = 1
    config = Config(etcd_listen="127.0.0.1:2379")

    def __init__(self):
        self.told = []
        self.frames = []
        self.asked = []

    def link_for_watch(self):
        return self

    def watch(self, user, op, arguments, frame):
        self.frames.append(frame)
        return len(self.frames)

    def request(self, user, op, arguments, done, *options, **named):
        self.asked.append((op, arguments, done))
        return len(self.asked)

    def send_one_way(self, user, op, *arguments):
        self.told.append((op, *arguments))

    def remove_watch(self, number):
        pass


@pytest.mark.parametrize("returns", [False, True])
def test_a_watch_that_needs_a_leader_ends_without_one_but_not_in_an_election(monkeypatch, returns):
    monkeypatch.setattr(front, "LEADERLESS_S", 0.01)
    headers = dict(REQUEST) | {":path": "/etcdserverpb.Watch/Watch", "hasleader": "true"}
    create = messages.WatchRequest(create_request={"key": b"a"}).SerializeToString()

    async def run():
        link = FakeLink()
        served = front.EtcdRouter(link, has_keys=False)
        client = Client(served.serve)
        number = client.request(b"\0" + len(create).to_bytes(4, "big") + create, tuple(headers.items()), end=False)
        served.leader_changed(False)
        if returns:
            served.leader_changed(True)
        await asyncio.wait([asyncio.create_task(asyncio.Event().wait())], timeout=0.05)
        client.step()
        return link.told, client.response(number)[2].get("grpc-status"), client.resets()

    ended = [("watch_cancel", 1)], "14", {1: ErrorCode.NO_ERROR}
    assert asyncio.run(run()) == (([], None, {}) if returns else ended)


@pytest.mark.parametrize(("path", "status"), [("/version", "200"), ("/v3/unknown", "404")])
def test_a_plain_request_is_answered_when_it_is_complete(path, status):
    client = Client(front.EtcdRouter(FakeLink(), has_keys=False).serve)
    number = client.request(b"{", tuple((dict(REQUEST) | {":path": path}).items()), end=False)
    assert client.resets() == {}
    client.h2.send_data(number, b"}", end_stream=True)
    client.step()
    assert (client.response(number)[0][":status"], client.resets()) == (status, {})


def reply(*result):
    return (1, 1, 0, 1, 1, 1, 1, *result)


def record(key, revision, value=b""):
    return (key, value, revision, revision, 1, 0, 0)


class Call:
    """A gRPC call to a port whose node is simulated by the test."""

    def __init__(self, path):
        self.link = FakeLink()
        self.front = front.EtcdRouter(self.link, has_keys=False)
        self.client = Client(self.front.serve)
        self.method = messages.METHODS[path]
        self.number = self.client.request(headers=tuple((dict(REQUEST) | {":path": path}).items()), end=False)
        self._taken = 0

    def send(self, data=None, end=False, **fields):
        data = self.method.request(**fields).SerializeToString() if data is None else data
        self.client.h2.send_data(self.number, b"\0" + len(data).to_bytes(4, "big") + data, end_stream=end)
        self.client.step()

    def answers(self):
        """The responses since the previous call of this method."""
        self.client.step()
        body, found = self.client.response(self.number)[1], []
        while self._taken < len(body):
            start = self._taken + 5
            self._taken = start + int.from_bytes(body[start - 4 : start], "big")
            found.append(self.method.response.FromString(body[start : self._taken]))
        return found


def watching(count=1, **fields):
    call = Call("/etcdserverpb.Watch/Watch")
    for place in range(count):
        call.send(create_request={"key": b"a", "range_end": b"b", **fields})
        call.link.frames[place](reply(1, 5))
    assert [answer.created for answer in call.answers()] == [True] * count
    return call


async def test_watches_end_with_their_call_also_if_the_port_ends_it():
    call = watching()
    call.send(b"\xff\xff")
    assert call.link.told == [("watch_cancel", 1)]


async def test_a_lock_is_not_granted_while_an_older_place_is_on_a_later_page():
    call = Call("/v3lockpb.Lock/Lock")
    call.send(name=b"l", lease=1, end=True)
    for result in (
        (True, ((9, 1, None),)),
        ((record("l/1", 9),), b"token", 9, 1),
        ((record("l/2", 3),), None, 9, 1),
    ):
        call.link.asked[-1][2](reply(*result))
    assert call.link.asked[-1][:2] == ("watch_poll", WatchPollOp(b"l/2", after_revision=9, wait_ms=10_000))


async def test_a_node_that_lags_catches_up_before_it_calls_a_compaction_too_early():
    call = Call("/etcdserverpb.KV/Compact")
    call.send(revision=9, end=True)
    # Any response before the read has the old revision.
    revision = 8
    while not call.client.response(call.number)[3]:
        op, _, done = call.link.asked[-1]
        revision = 9 if op == "range" else revision
        done(
            (
                *reply()[:-1],
                revision,
                {"compaction_revision": 0, "alarms": (), "feature_level": 3, "admin": True},
            )
        )
        call.client.step()
    assert call.link.asked[-1][:2] == ("compact", (8, True))


async def test_a_request_leaves_no_garbage():
    """Otherwise the garbage collector would repeatedly scan all in-flight requests."""
    call = Call("/etcdserverpb.KV/Put")
    call.send(key=b"a", end=True)
    (stream,) = call.client.server.streams.values()
    with gc_paused():
        call.link.asked.pop()[2](reply(2, 1, None))
        assert len(call.answers()) == 1
        # Only the variable refers to the stream. Whether the call's argument also counts depends on the Python version.
        unshared = object()
        assert sys.getrefcount(stream) == sys.getrefcount(unshared)


async def test_silent_watches_are_kept_alive(monkeypatch):
    """The node closes them after 30 seconds. By the time they restarted, their revision could be compacted."""
    link = NodeLink(Config(), f"tcp://127.0.0.1:{free_ports(1)[0]}", None)
    try:
        number = link.watch(b"", "watch", ("a",), print)
        told = []
        monkeypatch.setattr(link, "send_one_way", lambda *request: told.append(request))
        link._sweep_handle.cancel()
        link._sweep()
        assert told == [(b"", "watch_credit", number, 0)]
    finally:
        link.close()
