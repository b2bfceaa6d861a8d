"""The etcd port without third-party clients: cancellation, oversized input, and calls that require a leader."""

import asyncio
import base64
import http.client
import json
import sys

import pytest

from danube_raft.etcd.api import front, gateway, messages
from danube_raft.etcd.grpc.frames import ErrorCode
from danube_raft.kv.gc_tuning import gc_paused
from danube_raft.wire.watch_operations import WatchPollOp
from tests.etcd.api.fake_link import FakeLink, FakeNodeCall, call_with_watches, record, reply
from tests.etcd.api.gateway import fetch, post_json
from tests.support.etcd.http2_client import REQUEST, Client
from tests.support.nodes.real_node import until

pytestmark = pytest.mark.basic

CHANGE_COUNT = 400
"""With this test's values, four times the data that a watch may receive without returning credit."""


def count_keys(address, start, end):
    key, range_end = (base64.b64encode(bound).decode() for bound in (start, end))
    return int(post_json(address, "kv/range", key=key, range_end=range_end, count_only=True).get("count", 0))


@pytest.mark.process
@pytest.mark.first
def test_hashkv_and_defragment_responses_have_expected_fields(address):
    assert "hash" in post_json(address, "maintenance/hashkv", revision=1)
    connection = http.client.HTTPConnection(address)
    connection.request("POST", "/v3/maintenance/defragment")
    assert connection.getresponse().read() == b"{}"
    connection.close()


@pytest.mark.process
def test_disconnected_lock_waiter_leaves_queue(address):
    """Otherwise other waiters would be blocked until its lease expires."""
    first_response = post_json(address, "lock/lock", name="Tg==")
    waiter_connection = http.client.HTTPConnection(address)
    waiter_connection.request("POST", "/v3/lock/lock", json.dumps({"name": "Tg=="}))
    until(lambda: count_keys(address, b"N", b"O") == 2, "the second call to join the queue")
    waiter_connection.close()
    until(lambda: count_keys(address, b"N", b"O") == 1, "the second call to leave the queue")
    post_json(address, "lock/unlock", key=first_response["key"])
    assert count_keys(address, b"N", b"O") == 0


@pytest.mark.process
def test_unary_call_processes_only_first_message(address):
    connection = http.client.HTTPConnection(address)
    connection.request("POST", "/v3/kv/put", '{"key": "MQ=="} {"key": "Mg=="}')
    assert json.load(connection.getresponse())["header"]["revision"]
    connection.close()
    assert count_keys(address, b"1", b"3") == 1


@pytest.mark.process
def test_non_base64_key_is_rejected(address):
    """Otherwise a client that forgets to encode the key would write a different key."""
    for key in ("a b", "foo!", 7):
        connection = http.client.HTTPConnection(address)
        connection.request("POST", "/v3/kv/put", json.dumps({"key": key}))
        response = connection.getresponse()
        assert (response.status, json.load(response)["message"]) == (400, "key must be base64")
        connection.close()


@pytest.mark.process
@pytest.mark.parametrize(
    "conditions",
    [
        b'"compare": [{"key": "ZHVw", "version": 9}], "compare": []',
        b'"compare": [{"key": "ZHVw", "version": 9, "version": 0}]',
        b'"compare": [{"key": "ZHVw", "range_end": "AA==", "rangeEnd": "", "version": 0}]',
    ],
)
def test_repeated_field_is_rejected(address, conditions):
    body = b'{%b, "success": [{"request_put": {"key": "ZHVw"}}]}' % conditions
    status, response = fetch(address, "/v3/kv/txn", "POST", body)
    assert (status, "duplicate field" in response) == (400, True)
    assert count_keys(address, b"dup", b"duq") == 0


@pytest.mark.process
@pytest.mark.parametrize("text", [rb"\ud800", b"\xff"])
def test_invalid_unicode_is_rejected_in_any_name_or_value(address, text):
    for path, grpc_path in gateway.GRPC_METHOD_BY_PATH.items():
        field_names = [field.name.encode() for field in messages.METHODS[grpc_path].request.DESCRIPTOR.fields]
        bodies = [b'{"%b": 1}' % text, *(b'{"%b": "%b"}' % (name, text) for name in field_names)]
        for body in bodies:
            status, response = fetch(address, path, "POST", body)
            # A stream has sent its status before it reads the request.
            assert status == 400 or json.loads(response)["error"]["http_code"] == 400, (path, body)
            assert "invalid UTF-8 or an unpaired surrogate" in response, (path, body)


@pytest.mark.process
def test_base64_may_have_line_breaks(address):
    for size in range(56, 62):
        value = bytes(range(size))
        post_json(address, "kv/put", key="Yg==\r\n", value=base64.encodebytes(value).decode())
        (deleted,) = post_json(address, "kv/deleterange", key="Yg\n\n\n\n\n", prev_kv=True)["prev_kvs"]
        assert base64.b64decode(deleted["value"]) == value


@pytest.mark.process
def test_compaction_rejects_reads_only_below_its_revision(address):
    _, previous_revision, compaction_revision = (
        int(post_json(address, "kv/put", key="Yw==")["header"]["revision"]) for _ in range(3)
    )
    post_json(address, "kv/compaction", revision=compaction_revision)
    post_json(address, "kv/deleterange", key="Yw==")
    for revision, error in (
        (previous_revision, "etcdserver: mvcc: required revision has been compacted"),
        (compaction_revision, None),
    ):
        read = {"key": "Yw==", "revision": revision}
        steps = [{"request_txn": {"success": [{"request_range": read}]}}]
        assert post_json(address, "kv/range", **read).get("message") == error
        assert post_json(address, "kv/range", **read, range_end="ZA==").get("message") == error
        assert post_json(address, "kv/txn", success=steps).get("message") == error
        assert post_json(address, "kv/txn", failure=steps)["succeeded"]


@pytest.mark.process
@pytest.mark.parametrize("path", ["election/proclaim", "election/resign"])
def test_proclaim_and_resign_require_leader_field(address, path):
    assert post_json(address, path)["message"] == '"leader" field must be provided'


@pytest.mark.process
def test_head_request_gets_no_body(address):
    connection = http.client.HTTPConnection(address)
    for method, path, status in (
        ("HEAD", "/health", 200),
        ("HEAD", "/v3/watch", 501),
        ("GET", "/health", 200),
    ):
        connection.request(method, path)
        response = connection.getresponse()
        assert (response.status, response.read() == b"") == (status, method == "HEAD")
    connection.close()


@pytest.mark.process
def test_watch_with_prev_kv_does_not_exhaust_flow_control_credit(address):
    """The node charges credit for these events, so the credit must be returned."""
    base64_value = base64.b64encode(bytes(5_000)).decode()
    connection = http.client.HTTPConnection(address, timeout=20)
    first_response, *_ = [post_json(address, "kv/put", key="L3c=", value=base64_value) for _ in range(CHANGE_COUNT)]
    create = {"key": "L3c=", "prev_kv": True, "start_revision": first_response["header"]["revision"]}
    connection.request("POST", "/v3/watch", json.dumps({"create_request": create}))
    response, event_count = connection.getresponse(), 0
    while event_count < CHANGE_COUNT:
        event_count += len(json.loads(response.readline())["result"].get("events", ()))
    connection.close()


@pytest.mark.parametrize("leader_returns", [False, True])
def test_require_leader_watch_fails_only_after_grace_period(monkeypatch, leader_returns):
    monkeypatch.setattr(front, "LEADERLESS_GRACE_S", 0.01)
    headers = dict(REQUEST) | {":path": "/etcdserverpb.Watch/Watch", "hasleader": "true"}
    create = messages.WatchRequest(create_request={"key": b"a"}).SerializeToString()

    async def run():
        link = FakeLink()
        router = front.EtcdRouter(link, has_cluster_key=False)
        client = Client(router.serve)
        stream_id = client.request(b"\0" + len(create).to_bytes(4, "big") + create, tuple(headers.items()), end=False)
        router.leader_changed(0)
        if leader_returns:
            router.leader_changed(2)
        await asyncio.wait([asyncio.create_task(asyncio.Event().wait())], timeout=0.05)
        client.step()
        return link.one_way_requests, client.response(stream_id)[2].get("grpc-status"), client.resets()

    failed_outcome = [("watch_cancel", 1)], "14", {1: ErrorCode.NO_ERROR}
    assert asyncio.run(run()) == (([], None, {}) if leader_returns else failed_outcome)


@pytest.mark.parametrize(("path", "status"), [("/version", "200"), ("/v3/unknown", "404")])
def test_plain_http_response_waits_for_end_of_request_body(path, status):
    client = Client(front.EtcdRouter(FakeLink(), has_cluster_key=False).serve)
    stream_id = client.request(b"{", tuple((dict(REQUEST) | {":path": path}).items()), end=False)
    assert client.resets() == {}
    client.h2.send_data(stream_id, b"}", end_stream=True)
    client.step()
    assert (client.response(stream_id)[0][":status"], client.resets()) == (status, {})


async def test_malformed_watch_request_cancels_watches_of_its_stream():
    call = call_with_watches()
    call.send(b"\xff\xff")
    assert call.link.one_way_requests == [("watch_cancel", 1)]


async def test_lock_waits_for_change_of_its_predecessor():
    call = FakeNodeCall("/v3lockpb.Lock/Lock")
    call.send(name=b"l", lease=1, end=True)
    for result in ((True, ((9, 1, None),)), (record("l/1", 9), "l/2")):
        call.link.requests[-1][2](reply(*result, revision=9))
    assert call.link.requests[-1][:2] == ("watch_poll", WatchPollOp(b"l/2", after_revision=9, wait_ms=10_000))


async def test_compact_does_linearizable_read_before_checking_revision():
    call = FakeNodeCall("/etcdserverpb.KV/Compact")
    call.send(revision=9, end=True)
    # Any response before the read has the old revision.
    revision = 8
    while not call.client.response(call.stream_id)[3]:
        op, _, on_reply = call.link.requests[-1]
        revision = 9 if op == "range" else revision
        on_reply(
            (
                *reply()[:-1],
                revision,
                {"compaction_revision": 0, "leader_id": 1, "alarms": (), "admin": True},
            )
        )
        call.client.step()
    assert call.link.requests[-1][:2] == ("compact", (8, True))


async def test_completed_request_leaves_no_reference_cycle():
    """Otherwise the garbage collector would repeatedly scan all in-flight requests."""
    call = FakeNodeCall("/etcdserverpb.KV/Put")
    call.send(key=b"a", end=True)
    (stream,) = call.client.server.streams.values()
    with gc_paused():
        call.link.requests.pop()[2](reply(2, 1, None))
        assert len(call.take_responses()) == 1
        # Only the variable refers to the stream. Whether the call's argument also counts depends on the Python version.
        unshared = object()
        assert sys.getrefcount(stream) == sys.getrefcount(unshared)
