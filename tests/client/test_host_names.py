"""Endpoints with host names: which addresses a store uses, and the error if a name does not resolve."""

import errno
import selectors
import socket
import threading
import time
from unittest.mock import Mock

import psutil
import pytest
import zmq

from danube_raft import errors, net
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.link import Link, now_ms, open_context
from danube_raft.net import resolve
from danube_raft.wire import client as wire
from tests.support.client.fake_node import put_event
from tests.support.host.fake_resolver import FakeResolver, has_ipv6
from tests.support.nodes.real_node import until
from tests.support.suite.skip_policy import NO_IPV6

LIMIT_MS = 10_000
DEAD_HOST = "127.0.0.2"
"""An address on which no node listens."""


@pytest.fixture
def fake_dns(monkeypatch):
    return FakeResolver(monkeypatch)


def node_port(node):
    return int(node.endpoint.rpartition(":")[2])


@pytest.mark.parametrize(
    "addresses", [["127.0.0.1"], [DEAD_HOST, "127.0.0.1"], ["::1", "127.0.0.1"], ["127.0.0.1", "::1"]]
)
def test_host_name_resolves_to_address_where_node_listens(node, open_store, fake_dns, addresses):
    """A Kubernetes headless service has several addresses, and a dual-stack host may serve only one protocol."""
    fake_dns.addresses["db"] = addresses
    with open_store(f"db:{node_port(node)}") as store:
        store.put("/a", 1)
        with store.watch("/a", from_revision=1) as watch:
            while not node.requests_for("watch"):
                assert watch.changes(20) == []
            node.send_frame(wire.FRAME_EVENTS, (put_event("/a", b"1", 2),), 2, False)
            assert [event.key for event in watch.changes(LIMIT_MS)] == ["/a"]


def test_address_of_frozen_node_is_skipped(node, open_store, fake_dns):
    """The operating system still accepts connections for a frozen node."""
    fake_dns.addresses["db"] = [DEAD_HOST, "127.0.0.1"]
    with socket.create_server((DEAD_HOST, node_port(node))), open_store(f"db:{node_port(node)}") as store:
        assert store.put("/a", 1).version == 1


def test_ipv6_only_host_name_connects(node, open_store, fake_dns):
    if not has_ipv6():
        pytest.skip(NO_IPV6)

    def listen():
        node._socket.setsockopt(zmq.IPV6, 1)
        node._socket.bind(f"tcp://[::1]:{node_port(node)}")

    node.run_on_thread(listen)
    fake_dns.addresses["db"] = ["::1"]
    with open_store(f"db:{node_port(node)}") as store:
        assert store.put("/a", 1).version == 1


def test_store_follows_changed_dns_address(node, open_store, fake_dns):
    fake_dns.addresses["db"] = [DEAD_HOST]
    with open_store(f"db:{node_port(node)}", timeout_ms=LIMIT_MS) as store:
        address_change = threading.Timer(0.1, fake_dns.addresses.update, ({"db": ["127.0.0.1"]},))
        address_change.start()
        assert store.put("/a", 1).version == 1
        address_change.join()


def test_unresponsive_dns_does_not_delay_other_endpoints(node, open_store, fake_dns, monkeypatch):
    fake_dns.blocked["lost"] = dns_reply = threading.Event()
    started_at = time.monotonic()
    with open_store(f"lost:1,{node.endpoint}") as store:
        assert store.put("/a", 1).version == 1
    assert time.monotonic() - started_at < 5, "closing the store does not wait for DNS"
    dns_reply.set()


@pytest.mark.slow
def test_watch_connects_despite_slow_dns(node, open_store, fake_dns):
    """A VPN or a distant DNS server makes every lookup slow."""
    fake_dns.addresses["db"], fake_dns.blocked["db"], fake_dns.block_s = ["127.0.0.1"], threading.Event(), 0.3
    with open_store(f"db:{node_port(node)}") as store, store.watch("/a", from_revision=1) as watch:
        watch.changes(2_000)
        assert node.requests_for("watch")


@pytest.mark.usefixtures("long_attempt_timeout")
def test_client_discovers_cluster_and_reuses_connections_despite_slow_dns(node, open_store, fake_dns, monkeypatch):
    monkeypatch.setattr("danube_raft.client.core.endpoints.CONNECT_TIMEOUT_MS", 20)
    fake_dns.block_s = 0.05
    for name in ("far1", "far2", "far3"):
        fake_dns.addresses[name], fake_dns.blocked[name] = ["127.0.0.1"], threading.Event()
    with open_store(",".join(f"{name}:{node_port(node)}" for name in fake_dns.addresses)) as store:
        store.put("/a", 1)
        assert node.requests_for("leadership_poll")
        store.put("/a", 2)
        baseline = len(fake_dns.lookups)
        for _ in range(5):
            store.put("/a", 3)
        assert len(fake_dns.lookups) == baseline


def block_lookups(fake_dns, node):
    """Return three names of the node, whose lookups wait for the returned event."""
    names, dns_reply = ("slow1", "slow2", "slow3"), threading.Event()
    fake_dns.addresses |= {name: ["127.0.0.1"] for name in names}
    fake_dns.blocked |= dict.fromkeys(names, dns_reply)
    return [f"{name}:{node_port(node)}" for name in names], dns_reply


@pytest.mark.slow
@pytest.mark.parametrize("is_result_recent", [True, False])
def test_lookup_that_outlasts_a_call_serves_later_calls(node, open_store, fake_dns, monkeypatch, is_result_recent):
    monkeypatch.setattr(net, "SLOW_LOOKUP_S", 0)
    monkeypatch.setattr(net, "MAX_SLOW_RESULT_AGE_S", 600 * is_result_recent)
    endpoints, first_reply = block_lookups(fake_dns, node)
    with open_store(endpoints, timeout_ms=500) as store:
        with pytest.raises(errors.NoConnection, match=r"'slow1' \(the DNS server is not responding\)"):
            store.put("/a", 1)
        assert len(set(fake_dns.lookups)) == len(fake_dns.lookups)
        _, second_reply = block_lookups(fake_dns, node)
        first_reply.set()
        until(lambda: not net._running_lookups, "the lookups")
        getattr(store, "_inner", store)._timeout_ms = LIMIT_MS
        assert store.put("/a", 1).version == 1
        if is_result_recent:
            with store.watch("/a", from_revision=1) as watch:
                until(lambda: watch.changes(20) or node.requests_for("watch"), "the watch's own connection")
    second_reply.set()


def test_reused_result_of_slow_lookup_follows_changed_address(node, open_store, fake_dns, monkeypatch):
    monkeypatch.setattr(net, "SLOW_LOOKUP_S", 0)
    fake_dns.addresses["db"] = [DEAD_HOST]
    net.lookup(f"db:{node_port(node)}")
    fake_dns.addresses["db"] = ["127.0.0.1"]
    with open_store(f"db:{node_port(node)}", timeout_ms=LIMIT_MS) as store:
        assert store.put("/a", 1).version == 1


def test_client_needs_no_lookup_after_the_wait_for_dns(node, open_store, fake_dns, monkeypatch):
    """A command sends only one request, so it waits for DNS first."""
    monkeypatch.setattr(net, "SLOW_LOOKUP_S", 0)
    (slow_endpoint, hung_endpoint, _), dns_reply = block_lookups(fake_dns, node)
    del fake_dns.blocked["slow1"]
    net.wait_for_dns(["no-such-host:1", hung_endpoint, slow_endpoint], LIMIT_MS / 1000)
    fake_dns.blocked["slow1"] = dns_reply
    with open_store(slow_endpoint, timeout_ms=LIMIT_MS) as store:
        assert store.put("/a", 1).version == 1
    dns_reply.set()


def test_late_dns_result_is_not_mistaken_for_handshake_failure(fake_dns):
    with open_context() as context:
        link = Link(context, "127.0.0.1.:1", Keyring(key_file=""))
        assert link.monitor.poll(LIMIT_MS)
        assert link.prepare_diagnosis() is None
        link.close()


def test_connections_closed_during_dns_lookup_leak_no_descriptors(fake_dns):
    """A watch retries several times a second while DNS is slow."""
    fake_dns.blocked["slow"] = dns_reply = threading.Event()
    context, process = open_context(), psutil.Process()
    Link(context, "127.0.0.1:1", Keyring(key_file="")).close()
    baseline = process.num_fds()
    for _ in range(50):
        Link(context, "slow:1", Keyring(key_file="")).close()
    dns_reply.set()
    until(lambda: process.num_fds() <= baseline + 5, "the sockets to be released")
    context.term()


def test_resolved_link_local_ipv6_address_keeps_its_scope_id(fake_dns):
    """Names in `.local` resolve to such addresses."""
    fake_dns.addresses["neighbour.local"] = ["fe80::1%1"]
    assert resolve("neighbour.local:7750") == "[fe80::1%1]:7750"


def test_dns_resolution_completes_once_sockets_are_available_again(fake_dns):
    """Otherwise an asyncio store would wait for this endpoint forever."""
    fake_dns.addresses["db"] = ["127.0.0.1", DEAD_HOST]
    with open_context() as context:
        context.set(zmq.MAX_SOCKETS, 4)
        last_socket = context.socket(zmq.PAIR)
        link = Link(context, "db:1", Keyring(key_file=""))
        assert not link.wait_connected(now_ms() + 100)
        assert not link.is_lost
        last_socket.close()
        until(lambda: link.is_lost, "the end of name resolution")
        link.close()


def test_dns_resolution_fails_when_file_descriptors_are_exhausted(fake_dns, monkeypatch):
    fake_dns.addresses["db"] = ["127.0.0.1", DEAD_HOST]
    monkeypatch.setattr(selectors, "DefaultSelector", Mock(side_effect=OSError(errno.EMFILE, "too many")))
    assert resolve("db:1") == ""


def test_resolver_thread_failure_leaks_no_descriptors(fake_dns, monkeypatch):
    fake_dns.addresses["db"] = ["127.0.0.1"]
    context, process = open_context(), psutil.Process()
    Link(context, "127.0.0.1:1", Keyring(key_file="")).close()
    baseline = process.num_fds()
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
    for _ in range(50):
        with pytest.raises(errors.Overloaded, match="can't start new thread"):
            Link(context, "db:1", Keyring(key_file=""))
    until(lambda: process.num_fds() <= baseline + 5, "the sockets to be released")
    context.term()


@pytest.mark.slow
def test_no_connection_error_names_unresolvable_host(open_store, fake_dns):
    with (
        open_store("10.0.0.256:1,no-such-host:1", timeout_ms=1_000) as store,
        pytest.raises(errors.NoConnection, match=r"cannot resolve .*'no-such-host' \(.+\): check the spelling"),
    ):
        store.get("/a")
