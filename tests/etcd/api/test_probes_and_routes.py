"""Routes other than the key-value calls: probes, health, metrics, alarms, RangeStream and unsupported calls."""

import asyncio
import base64
import json
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from urllib.parse import unquote

import pytest
from h2.events import StreamEnded
from h2.settings import SettingCodes

from danube_raft.errors import NoLeader, Overloaded, Unauthenticated, Uncertain
from danube_raft.etcd.api import front, health
from danube_raft.etcd.grpc.exchange import Caller
from danube_raft.node.handler import Credentials, pack_caller
from tests.etcd.api.fake_link import FakeLink, FakeNodeCall, error_reply, record, reply, send_replies
from tests.etcd.api.gateway import fetch, post_json, reported_leader
from tests.support.etcd.http2_client import REQUEST, Client
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import until

HEALTHY = (200, '{"health":"true","reason":""}')
OK = (200, "ok\n")


def send_request(client, path, body=b"", end=True, **headers):
    return client.request(body, tuple((dict(REQUEST) | {":path": path} | headers).items()), end)


# ---------------------------------------------------------------- probes


@pytest.mark.process
def test_probes_pass_on_healthy_node(address):
    assert fetch(address, "/health") == HEALTHY
    for path in (
        "/livez",
        "/readyz",
        "/livez/serializable_read",
        "/readyz/non_learner",
        "/readyz?exclude=unknown",
    ):
        assert fetch(address, path) == OK
    assert fetch(address, "/readyz?verbose&exclude=non_learner&exclude=data_corruption") == (
        200,
        "[+]serializable_read ok\n[+]linearizable_read ok\nok\n",
    )
    assert fetch(address, "/livez/linearizable_read")[0] == 404
    assert fetch(address, "/health", "POST") == (405, "Method Not Allowed\n")


@pytest.mark.process
def test_node_without_quorum_is_live_but_not_ready(cluster):
    address, *_ = cluster.addresses
    for node in cluster.nodes[1:]:
        cluster.kill(node)
    try:
        until(lambda: not reported_leader(address), "the leader to be lost")
        until(lambda: "RAFT NO LEADER" in fetch(address, "/health")[1], "the port to notice")
        assert fetch(address, "/health?serializable=true") == HEALTHY
        assert fetch(address, "/livez") == fetch(address, "/readyz?exclude=linearizable_read") == OK
        status, text = fetch(address, "/readyz")
        assert (status, "[-]linearizable_read failed: " in text) == (503, True)
        for path in ("/v3/kv/range", "/v3/watch"):
            status, text = fetch(address, path, "POST", "{}", {"Grpc-Metadata-hasleader": "true"})
            assert (status, json.loads(text)["message"]) == (503, "etcdserver: no leader")
    finally:
        cluster.start(*cluster.nodes[1:])


@pytest.mark.parametrize(
    ("path", "error", "status"),
    [
        ("/livez", NoLeader, "200"),
        ("/livez", Overloaded, "200"),
        ("/livez", Uncertain, "503"),
        ("/readyz/serializable_read", NoLeader, "503"),
    ],
)
async def test_livez_passes_if_node_rejects_read_and_fails_if_it_times_out(path, error, status):
    link = FakeLink()
    client = Client(front.EtcdRouter(link, has_cluster_key=False).serve)
    stream_id = send_request(client, path, **{":method": "GET"})
    send_replies(SimpleNamespace(link=link), error_reply(error))
    client.step()
    assert client.response(stream_id)[0][":status"] == status


async def test_json_stream_requiring_leader_fails_on_leader_loss():
    router = front.EtcdRouter(FakeLink(), has_cluster_key=False)
    client = Client(router.serve)
    stream_id = send_request(client, "/v3/lease/keepalive", b'{"ID": 1}', **{"grpc-metadata-hasleader": "true"})
    router._fail_calls_needing_leader()
    client.step()
    assert b"etcdserver: no leader" in client.response(stream_id)[1]


@pytest.mark.process
def test_json_call_fails_at_its_deadline(address):
    lock_response = post_json(address, "lock/lock", name="ZGVhZGxpbmU=")
    status, text = fetch(address, "/v3beta/lock/lock", "POST", '{"name": "ZGVhZGxpbmU="}', {"Grpc-Timeout": "50m"})
    post_json(address, "lock/unlock", key=lock_response["key"])
    assert (status, json.loads(text)["message"]) == (504, "context deadline exceeded")


async def test_deadline_timer_is_cancelled_when_call_closes():
    client = Client(front.EtcdRouter(FakeLink(), has_cluster_key=False).serve)
    stream_id = send_request(client, "/v3/kv/range", end=False, **{"grpc-timeout": "1H"})
    timer = client.server.streams[stream_id].deadline_timer
    client.server.connection_lost()
    assert timer.cancelled()


@pytest.mark.process
@pytest.mark.parametrize(
    ("kind", "other_kind", "error", "readyz_status"),
    [("NOSPACE", "CORRUPT", "database space exceeded", 200), ("CORRUPT", "NOSPACE", "corrupt cluster", 503)],
)
def test_alarm_blocks_writes_and_fails_probes_until_disarmed(address, kind, other_kind, error, readyz_status):
    alarm = {"memberID": str(2**64 - 1), "alarm": kind}

    def alarms(**fields):
        response = post_json(address, "maintenance/alarm", **fields)
        assert "header" in response, response
        return response.get("alarms", [])

    try:
        assert alarms(action="ACTIVATE", **alarm) == alarms(action="ACTIVATE", **alarm) == [alarm]
        assert (alarms(), alarms(alarm=kind), alarms(alarm=other_kind)) == ([alarm], [alarm], [])
        assert post_json(address, "maintenance/status")["errors"] == [f"memberID:{2**64 - 1} alarm:{kind}"]
        assert error in post_json(address, "kv/put", key="YWxhcm0=")["message"]
        assert fetch(address, "/health?serializable=true") == (
            503,
            f'{{"health":"false","reason":"ALARM {kind}"}}',
        )
        assert fetch(address, f"/health?exclude={kind}") == HEALTHY
        assert (fetch(address, "/readyz")[0], fetch(address, "/livez")) == (readyz_status, OK)
    finally:
        disarmed = alarms(action="DEACTIVATE", **alarm)
    assert (disarmed, alarms(action="DEACTIVATE", **alarm), alarms(action="ACTIVATE"), alarms()) == (
        [alarm],
        [],
        [],
        [],
    )
    assert fetch(address, "/health") == HEALTHY


# ---------------------------------------------------------------- gRPC's health service


async def test_health_watch_reports_leader_loss_and_return():
    call = FakeNodeCall("/grpc.health.v1.Health/Watch")
    call.send(end=True)
    for leader_id in (2, 0, 0, 2):
        call.router.leader_changed(leader_id)
    assert [each.status for each in call.take_responses()] == [health.SERVING, health.NOT_SERVING, health.SERVING]
    call.client.server.connection_lost()
    assert not call.router._health_service._watchers


async def test_grpc_health_accepts_only_empty_service_name():
    known_check, unknown_check, watch = (
        FakeNodeCall(f"/grpc.health.v1.Health/{name}") for name in ("Check", "Check", "Watch")
    )
    known_check.send(end=True)
    for call in (unknown_check, watch):
        call.send(service="etcdserverpb.KV", end=True)
    assert [each.status for each in known_check.take_responses() + watch.take_responses()] == [
        health.SERVING,
        health.SERVICE_UNKNOWN,
    ]
    assert unknown_check.client.response(unknown_check.stream_id)[2]["grpc-status"] == "5"


# ---------------------------------------------------------------- certificates and metrics


def client_with_certificate(user, is_admin=False, text=b"up 1\n"):
    """A client with this name in its certificate, at a port with authentication enabled."""
    link = FakeLink()
    link.config = replace(link.config, etcd_client_ca_file="ca.pem", etcd_certificates_admin=is_admin)
    router = front.EtcdRouter(link, has_cluster_key=True, metrics=lambda on_metrics: on_metrics(text))
    client = Client(router.serve)
    client.server.caller = Caller(user, "host")
    return link, router, client


@pytest.mark.parametrize(("user", "is_admin"), [("app", False), ("*", False), ("app", True), ("", True)])
def test_setting_decides_whether_client_certificate_grants_admin(user, is_admin):
    _, router, client = client_with_certificate(user, is_admin)
    assert router._callers.client_for_request(client.server.caller, SimpleNamespace(fields={})).user == pack_caller(
        Credentials(is_admin, name=user.encode()).pack(), b"host"
    )


@pytest.mark.parametrize(
    ("user", "is_admin", "replies", "status"),
    [
        ("app", False, [reply({})], "200"),
        ("app", False, [error_reply(Unauthenticated), reply(), error_reply(Unauthenticated)], "403"),
        ("app", False, [error_reply(Unauthenticated), error_reply(NoLeader)], "503"),
    ],
)
async def test_metrics_require_authenticated_client(user, is_admin, replies, status):
    link, _, client = client_with_certificate(user, is_admin)
    stream_id = send_request(client, "/metrics", **{":method": "GET"})
    send_replies(SimpleNamespace(link=link), *replies)
    client.step()
    headers, body, *_ = client.response(stream_id)
    assert (headers[":status"], body == b"up 1\n") == (status, status == "200")


def test_unavailable_metrics_return_503():
    link, _, client = client_with_certificate(None, text=None)
    stream_id = send_request(client, "/metrics", **{":method": "GET"})
    send_replies(SimpleNamespace(link=link), reply({}))
    client.step()
    assert client.response(stream_id)[0][":status"] == "503"


# ---------------------------------------------------------------- rejected calls


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", ".proto files"),
        ("/etcdserverpb.Maintenance/Downgrade", "feature levels"),
        ("/etcdserverpb.KV/Other", "unknown method Other for service etcdserverpb.KV"),
        ("/other.Service/" + "é" * 5_000, "unknown service other.Service"),
    ],
    ids=lambda value: value[:30],
)
def test_unsupported_method_fails_early_with_reason(path, text):
    client = Client(front.EtcdRouter(FakeLink(), has_cluster_key=False).serve)
    _, _, trailers, has_ended = client.response(
        send_request(client, path, end=False, **{"content-type": "application/grpc"})
    )
    assert (trailers["grpc-status"], has_ended) == ("12", True)
    assert text in unquote(trailers["grpc-message"])


@pytest.mark.process
def test_unsupported_route_returns_501_with_reason(address):
    status, text = fetch(address, "/v3beta/maintenance/downgrade", "POST")
    assert (status, "feature levels" in text) == (501, True)


@pytest.mark.process
def test_invalid_member_add_fails_with_reason(address):
    absent_url = f"http://127.0.0.1:{free_ports(1)[0]}"
    for urls, text in (
        ([absent_url, f"{absent_url}/path"], "given member URLs are invalid"),
        (["http://0.0.0.0:1"], "given member URLs are invalid"),
        (["unix://host:1"], "given member URLs are invalid"),
        ([absent_url] * 1_000, "given member URLs are invalid"),
        (["http://["], "given member URLs are invalid"),
        ([], "given member URLs are invalid"),
    ):
        assert text in fetch(address, "/v3/cluster/member/add", "POST", json.dumps({"peerURLs": urls}))[1]


# ---------------------------------------------------------------- RangeStream and Hash


async def call_node(address, path, **fields):
    """The responses to a gRPC call to a real node, and its status."""
    call = FakeNodeCall(path)
    h2 = type(call.client.h2)(call.client.h2.config)
    h2.initiate_connection()
    h2.send_headers(1, tuple((dict(REQUEST) | {":path": path}).items()))
    data = call.method.request(**fields).SerializeToString()
    h2.send_data(1, b"\0" + len(data).to_bytes(4, "big") + data, end_stream=True)
    reader, writer = await asyncio.open_connection(*address.split(":"))
    with closing(writer):
        while not any(isinstance(event, StreamEnded) for event in call.client.events):
            writer.write(h2.data_to_send())
            received = await asyncio.wait_for(reader.read(1 << 16), 20)
            assert received
            for event in h2.receive_data(received):
                call.client.events.append(event)
                if size := getattr(event, "flow_controlled_length", 0):
                    h2.acknowledge_received_data(size, 1)
    return call.take_responses(), call.client.response(1)[2]["grpc-status"]


@pytest.mark.process
async def test_merged_range_stream_chunks_equal_unary_range_response(address):
    value = base64.b64encode(bytes(300_000)).decode()
    for key_index in range(10):
        put = post_json(address, "kv/put", key=base64.b64encode(b"s/%d" % key_index).decode(), value=value)
    past_revision = int(put["header"]["revision"]) - 2
    for options in (
        {}, {"limit": 7}, {"limit": 10}, {"limit": -1}, {"revision": past_revision},
        {"revision": past_revision, "limit": 5}, {"keys_only": True}, {"count_only": True},
        {"range_end": b"", "key": b"s/1"}, {"key": b"s/x"}, {"revision": 1 << 40}, {"key": b""}, {"sort_order": 9},
    ):  # fmt: skip
        fields = {"key": b"s/", "range_end": b"s0"} | options
        range_responses, expected = await call_node(address, "/etcdserverpb.KV/Range", **fields)
        parts, status = await call_node(address, "/etcdserverpb.KV/RangeStream", **fields)
        assert options or len(parts) > 1
        assert not any(part.range_response.HasField("header") for part in parts[:-1])
        for part in parts[1:]:
            parts[0].MergeFrom(part)
        assert ([part.range_response for part in parts[:1]], status) == (range_responses, expected), options


@pytest.mark.parametrize("options", [{"sort_order": 2}, {"sort_order": 1, "sort_target": 3}, {"min_mod_revision": 1}])
async def test_range_stream_rejects_sorting_and_filters(options):
    call = FakeNodeCall("/etcdserverpb.KV/RangeStream")
    call.send(key=b"a", range_end=b"b", end=True, **options)
    assert (call.client.response(call.stream_id)[2]["grpc-status"], call.link.requests) == ("12", [])


@pytest.mark.parametrize("cancels", [False, True])
async def test_range_stream_reads_next_page_only_after_sending(cancels):
    call = FakeNodeCall("/etcdserverpb.KV/RangeStream")
    call.client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
    call.send(key=b"a", range_end=b"b", end=True)
    page = reply((record("a", 1),), b"token", 1, 1, 3)
    send_replies(call, page, page)
    assert len(call.link.requests) == 2
    if cancels:
        call.client.h2.reset_stream(call.stream_id)
    call.client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1_000})
    call.client.step()
    assert (len(call.link.requests), call.client.server.cancelled_but_running_count) == (2 if cancels else 3, 0)


@pytest.mark.process
async def test_maintenance_hash_changes_only_when_keys_change(address):
    async def current_hash():
        (response,), _ = await call_node(address, "/etcdserverpb.Maintenance/Hash")
        return response.hash

    initial_hash = await current_hash()
    assert await current_hash() == initial_hash
    post_json(address, "kv/put", key="aGFzaA==")
    assert await current_hash() != initial_hash
