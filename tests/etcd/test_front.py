"""Routes other than the key-value calls: probes, health, metrics, alarms, RangeStream and unsupported calls."""

import asyncio
import base64
import http.client
import json
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from urllib.parse import unquote

import pytest
from h2.settings import SettingCodes
from http2_client import REQUEST, Client
from ports import free_ports
from real_node import until

from danube_raft.errors import NoLeader, Overloaded, Unauthenticated, Uncertain
from danube_raft.grpc.exchange import Caller
from danube_raft.node.etcd import front, health
from danube_raft.node.handler import Credentials, pack_caller
from tests.etcd.gateway import ask, leader_of
from tests.etcd.test_guards import failure, play
from tests.etcd.test_port import Call, FakeLink, record, reply

HEALTHY = (200, '{"health":"true","reason":""}')
OK = (200, "ok\n")


def fetch(address, path, method="GET", body=None, headers=None):
    with closing(http.client.HTTPConnection(address, timeout=20)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()


def request(client, path, body=b"", end=True, **headers):
    return client.request(body, tuple((dict(REQUEST) | {":path": path} | headers).items()), end)


# ---------------------------------------------------------------- probes


@pytest.mark.process
def test_probes_of_a_healthy_node(address):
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
def test_a_node_without_a_quorum_is_alive_but_not_ready(cluster):
    address, *_ = cluster.addresses
    for node in cluster.nodes[1:]:
        cluster.kill(node)
    try:
        until(lambda: not leader_of(address), "the leader to be lost")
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
async def test_a_node_that_rejects_a_read_is_alive_and_a_silent_node_is_not(path, error, status):
    link = FakeLink()
    client = Client(front.EtcdRouter(link, has_keys=False).serve)
    number = request(client, path, **{":method": "GET"})
    play(SimpleNamespace(link=link), failure(error))
    client.step()
    assert client.response(number)[0][":status"] == status


async def test_a_json_stream_that_needs_a_leader_ends_without_one():
    served = front.EtcdRouter(FakeLink(), has_keys=False)
    client = Client(served.serve)
    number = request(client, "/v3/lease/keepalive", b'{"ID": 1}', **{"grpc-metadata-hasleader": "true"})
    served._fail_leader_calls()
    client.step()
    assert b"etcdserver: no leader" in client.response(number)[1]


@pytest.mark.process
def test_a_json_call_ends_at_its_deadline(address):
    held = ask(address, "lock/lock", name="ZGVhZGxpbmU=")
    status, text = fetch(address, "/v3beta/lock/lock", "POST", '{"name": "ZGVhZGxpbmU="}', {"Grpc-Timeout": "50m"})
    ask(address, "lock/unlock", key=held["key"])
    assert (status, json.loads(text)["message"]) == (504, "context deadline exceeded")


async def test_the_timer_of_a_deadline_ends_with_its_call():
    client = Client(front.EtcdRouter(FakeLink(), has_keys=False).serve)
    number = request(client, "/v3/kv/range", end=False, **{"grpc-timeout": "1H"})
    timer = client.server.streams[number].timer
    client.server.connection_lost()
    assert timer.cancelled()


@pytest.mark.process
@pytest.mark.parametrize(
    ("kind", "other", "error", "ready"),
    [("NOSPACE", "CORRUPT", "database space exceeded", 200), ("CORRUPT", "NOSPACE", "corrupt cluster", 503)],
)
def test_an_alarm_stops_writes_and_shows_in_the_probes_until_it_is_disarmed(address, kind, other, error, ready):
    alarm = {"memberID": str(2**64 - 1), "alarm": kind}

    def alarms(**fields):
        response = ask(address, "maintenance/alarm", **fields)
        assert "header" in response, response
        return response.get("alarms", [])

    try:
        assert alarms(action="ACTIVATE", **alarm) == alarms(action="ACTIVATE", **alarm) == [alarm]
        assert (alarms(), alarms(alarm=kind), alarms(alarm=other)) == ([alarm], [alarm], [])
        assert ask(address, "maintenance/status")["errors"] == [f"memberID:{2**64 - 1} alarm:{kind}"]
        assert error in ask(address, "kv/put", key="YWxhcm0=")["message"]
        assert fetch(address, "/health?serializable=true") == (
            503,
            f'{{"health":"false","reason":"ALARM {kind}"}}',
        )
        assert fetch(address, f"/health?exclude={kind}") == HEALTHY
        assert (fetch(address, "/readyz")[0], fetch(address, "/livez")) == (ready, OK)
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


async def test_a_health_watch_follows_the_leader():
    call = Call("/grpc.health.v1.Health/Watch")
    call.send(end=True)
    for has_leader in (True, False, False, True):
        call.front.leader_changed(has_leader)
    assert [each.status for each in call.answers()] == [health.SERVING, health.NOT_SERVING, health.SERVING]
    call.client.server.connection_lost()
    assert not call.front._health._watchers


async def test_health_knows_only_the_empty_service_name():
    known, unknown, watch = (Call(f"/grpc.health.v1.Health/{name}") for name in ("Check", "Check", "Watch"))
    known.send(end=True)
    for call in (unknown, watch):
        call.send(service="etcdserverpb.KV", end=True)
    assert [each.status for each in known.answers() + watch.answers()] == [
        health.SERVING,
        health.SERVICE_UNKNOWN,
    ]
    assert unknown.client.response(unknown.number)[2]["grpc-status"] == "5"


# ---------------------------------------------------------------- certificates and metrics


def port_for(user, is_admin=False, text=b"up 1\n"):
    """A client with this name in its certificate, at a port with authentication enabled."""
    link = FakeLink()
    link.config = replace(link.config, etcd_client_ca_file="ca.pem", etcd_certificates_admin=is_admin)
    served = front.EtcdRouter(link, has_keys=True, metrics=lambda done: done(text))
    client = Client(served.serve)
    client.server.caller = Caller(user, "host")
    return link, served, client


@pytest.mark.parametrize(("user", "is_admin"), [("app", False), ("*", False), ("app", True), ("", True)])
def test_a_certificate_names_a_user_unless_all_are_admins(user, is_admin):
    _, served, client = port_for(user, is_admin)
    exchange = SimpleNamespace(caller=client.server.caller, headers=SimpleNamespace(fields={}))
    assert served._callers.client(exchange).user == pack_caller(
        Credentials(is_admin, name=user.encode()).pack(), b"host"
    )


@pytest.mark.parametrize(
    ("user", "is_admin", "replies", "status"),
    [
        ("app", False, [reply({})], "200"),
        ("app", False, [failure(Unauthenticated), reply(), failure(Unauthenticated)], "403"),
        ("app", False, [failure(Unauthenticated), failure(NoLeader)], "503"),
    ],
)
async def test_metrics_are_for_the_clients_that_the_port_serves(user, is_admin, replies, status):
    link, _, client = port_for(user, is_admin)
    number = request(client, "/metrics", **{":method": "GET"})
    play(SimpleNamespace(link=link), *replies)
    client.step()
    headers, body, *_ = client.response(number)
    assert (headers[":status"], body == b"up 1\n") == (status, status == "200")


def test_metrics_may_be_unavailable():
    link, _, client = port_for(None, text=None)
    number = request(client, "/metrics", **{":method": "GET"})
    play(SimpleNamespace(link=link), reply({}))
    client.step()
    assert client.response(number)[0][":status"] == "503"


# ---------------------------------------------------------------- rejected calls


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", ".proto files"),
        ("/etcdserverpb.Cluster/MemberUpdate", "raft_advertise"),
        ("/etcdserverpb.KV/Other", "unknown method Other for service etcdserverpb.KV"),
        ("/other.Service/" + "é" * 5_000, "unknown service other.Service"),
    ],
    ids=lambda value: value[:30],
)
def test_an_unsupported_method_says_why_before_the_request_ends(path, text):
    client = Client(front.EtcdRouter(FakeLink(), has_keys=False).serve)
    _, _, trailers, ended = client.response(request(client, path, end=False, **{"content-type": "application/grpc"}))
    assert (trailers["grpc-status"], ended) == ("12", True)
    assert text in unquote(trailers["grpc-message"])


@pytest.mark.process
def test_an_unsupported_route_says_why(address):
    status, text = fetch(address, "/v3beta/maintenance/downgrade", "POST")
    assert (status, "feature levels" in text) == (501, True)


@pytest.mark.process
def test_a_member_that_cannot_be_added_says_why(address):
    absent = f"http://127.0.0.1:{free_ports(1)[0]}"
    for urls, text in (
        ([absent], "start the node first"),
        ([absent, absent], "one peer URL"),
        (["http://["], "given member URLs are invalid"),
        ([], "given member URLs are invalid"),
    ):
        assert text in fetch(address, "/v3/cluster/member/add", "POST", json.dumps({"peerURLs": urls}))[1]


# ---------------------------------------------------------------- RangeStream and Hash


async def call_node(address, path, **fields):
    """The responses to a gRPC call to a real node, and its status."""
    call = Call(path)
    h2 = type(call.client.h2)(call.client.h2.config)
    h2.initiate_connection()
    h2.send_headers(1, tuple((dict(REQUEST) | {":path": path}).items()))
    data = call.method.request(**fields).SerializeToString()
    h2.send_data(1, b"\0" + len(data).to_bytes(4, "big") + data, end_stream=True)
    reader, writer = await asyncio.open_connection(*address.split(":"))
    with closing(writer):
        while not call.client.response(1)[3]:
            writer.write(h2.data_to_send())
            received = await asyncio.wait_for(reader.read(1 << 16), 20)
            assert received
            for event in h2.receive_data(received):
                call.client.events.append(event)
                if size := getattr(event, "flow_controlled_length", 0):
                    h2.acknowledge_received_data(size, 1)
    return call.answers(), call.client.response(1)[2]["grpc-status"]


@pytest.mark.process
async def test_the_merged_responses_of_a_range_stream_equal_the_range(address):
    value = base64.b64encode(bytes(300_000)).decode()
    for number in range(10):
        put = ask(address, "kv/put", key=base64.b64encode(b"s/%d" % number).decode(), value=value)
    past = int(put["header"]["revision"]) - 2
    for options in (
        {}, {"limit": 7}, {"limit": 10}, {"limit": -1}, {"revision": past}, {"revision": past, "limit": 5}, {"keys_only": True},
        {"count_only": True}, {"range_end": b"", "key": b"s/1"}, {"key": b"s/x"}, {"revision": 1 << 40}, {"key": b""}, {"sort_order": 9},
    ):  # fmt: skip
        fields = {"key": b"s/", "range_end": b"s0"} | options
        whole, expected = await call_node(address, "/etcdserverpb.KV/Range", **fields)
        parts, status = await call_node(address, "/etcdserverpb.KV/RangeStream", **fields)
        assert options or len(parts) > 1
        assert not any(part.range_response.HasField("header") for part in parts[:-1])
        for part in parts[1:]:
            parts[0].MergeFrom(part)
        assert ([part.range_response for part in parts[:1]], status) == (whole, expected), options


@pytest.mark.parametrize("options", [{"sort_order": 2}, {"sort_order": 1, "sort_target": 3}, {"min_mod_revision": 1}])
async def test_a_range_stream_neither_sorts_nor_filters(options):
    call = Call("/etcdserverpb.KV/RangeStream")
    call.send(key=b"a", range_end=b"b", end=True, **options)
    assert (call.client.response(call.number)[2]["grpc-status"], call.link.asked) == ("12", [])


@pytest.mark.parametrize("cancels", [False, True])
async def test_a_range_stream_reads_no_page_until_the_client_has_taken_the_last(cancels):
    call = Call("/etcdserverpb.KV/RangeStream")
    call.client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
    call.send(key=b"a", range_end=b"b", end=True)
    page = reply((record("a", 1),), b"token", 1, 1, 3)
    play(call, page, page)
    assert len(call.link.asked) == 2
    if cancels:
        call.client.h2.reset_stream(call.number)
    call.client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1_000})
    call.client.step()
    assert (len(call.link.asked), call.client.server._abandoned_count) == (2 if cancels else 3, 0)


@pytest.mark.process
async def test_hash_follows_the_keys(address):
    async def current():
        (found,), _ = await call_node(address, "/etcdserverpb.Maintenance/Hash")
        return found.hash

    before = await current()
    assert await current() == before
    ask(address, "kv/put", key="aGFzaA==")
    assert await current() != before
