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
from fake_node import put_event
from fake_resolver import FakeResolver, has_ipv6
from real_node import until
from skip_policy import NO_IPV6

from danube_raft import errors
from danube_raft.client.core.keyring import Keyring
from danube_raft.client.core.link import Link, now_ms, open_context
from danube_raft.net import resolve
from danube_raft.wire import client as wire

LIMIT_MS = 10_000
DEAD = "127.0.0.2"
"""Nobody listens there."""


@pytest.fixture
def names(monkeypatch):
    return FakeResolver(monkeypatch)


def port(node):
    return int(node.endpoint.rpartition(":")[2])


@pytest.mark.parametrize("addresses", [["127.0.0.1"], [DEAD, "127.0.0.1"], ["::1", "127.0.0.1"], ["127.0.0.1", "::1"]])
def test_of_several_addresses_the_one_with_a_node_is_used(node, make, names, addresses):
    """As behind a headless service of Kubernetes, and with two protocols of which one does not work."""
    names.addresses["db"] = addresses
    with make(f"db:{port(node)}") as store:
        store.put("/a", 1)
        with store.watch("/a", from_revision=1) as watch:
            while not node.requests_for("watch"):
                assert watch.changes(20) == []
            node.send_frame(wire.FRAME_EVENTS, (put_event("/a", b"1", 2),), 2, False)
            assert [event.key for event in watch.changes(LIMIT_MS)] == ["/a"]


def test_a_stopped_node_is_passed_over(node, make, names):
    """The operating system still accepts connections for it."""
    names.addresses["db"] = [DEAD, "127.0.0.1"]
    with socket.create_server((DEAD, port(node))), make(f"db:{port(node)}") as store:
        assert store.put("/a", 1).version == 1


def test_a_name_may_have_only_an_ipv6_address(node, make, names):
    if not has_ipv6():
        pytest.skip(NO_IPV6)

    def listen():
        node._socket.setsockopt(zmq.IPV6, 1)
        node._socket.bind(f"tcp://[::1]:{port(node)}")

    node.run_on_thread(listen)
    names.addresses["db"] = ["::1"]
    with make(f"db:{port(node)}") as store:
        assert store.put("/a", 1).version == 1


def test_a_node_that_returns_with_another_address_is_found(node, make, names):
    names.addresses["db"] = [DEAD]
    with make(f"db:{port(node)}", timeout_ms=LIMIT_MS) as store:
        moving = threading.Timer(0.1, names.addresses.update, ({"db": ["127.0.0.1"]},))
        moving.start()
        assert store.put("/a", 1).version == 1
        moving.join()


def test_a_name_server_that_does_not_answer_delays_nobody(node, make, names, monkeypatch):
    names.blocked["lost"] = answers = threading.Event()
    began = time.monotonic()
    with make(f"lost:1,{node.endpoint}") as store:
        assert store.put("/a", 1).version == 1
    assert time.monotonic() - began < 5, "the store is closed, and has not waited for the name"
    answers.set()


def test_a_watch_connects_although_every_lookup_is_slow(node, make, names):
    """As over a VPN, and with a node on another continent."""
    names.addresses["db"], names.blocked["db"], names.block_s = ["127.0.0.1"], threading.Event(), 0.3
    with make(f"db:{port(node)}") as store, store.watch("/a", from_revision=1) as watch:
        watch.changes(2_000)
        assert node.requests_for("watch")


def test_a_store_knows_its_cluster_and_keeps_its_connection_however_far_the_nodes_are(node, make, names, monkeypatch):
    monkeypatch.setattr("danube_raft.client.core.endpoints.CONNECT_TIMEOUT_MS", 20)
    names.block_s = 0.05
    for name in ("far1", "far2", "far3"):
        names.addresses[name], names.blocked[name] = ["127.0.0.1"], threading.Event()
    with make(",".join(f"{name}:{port(node)}" for name in names.addresses)) as store:
        store.put("/a", 1)
        assert node.requests_for("leadership_poll")
        store.put("/a", 2)
        before = len(names.lookups)
        for _ in range(5):
            store.put("/a", 3)
        assert len(names.lookups) == before


def test_a_name_that_is_found_too_late_is_no_refusal(names):
    with open_context() as context:
        link = Link(context, "127.0.0.1.:1", Keyring(key_file=""))
        assert link.monitor.poll(LIMIT_MS)
        assert link.prepare_diagnosis() is None
        link.close()


def test_attempts_that_end_before_the_name_is_known_leave_nothing_open(names):
    """A watch tries again several times a second while a name server is slow."""
    names.blocked["slow"] = answers = threading.Event()
    context, process = open_context(), psutil.Process()
    Link(context, "127.0.0.1:1", Keyring(key_file="")).close()
    before = process.num_fds()
    for _ in range(50):
        Link(context, "slow:1", Keyring(key_file="")).close()
    answers.set()
    until(lambda: process.num_fds() <= before + 5, "the sockets to be released")
    context.term()


def test_a_link_local_address_keeps_its_interface(names):
    """As that of a neighbour in `.local`."""
    names.addresses["neighbour.local"] = ["fe80::1%1"]
    assert resolve("neighbour.local:7750") == "[fe80::1%1]:7750"


def test_a_link_learns_its_address_although_there_was_no_descriptor_left(names):
    """Otherwise an asynchronous store would wait for this endpoint for ever."""
    names.addresses["db"] = ["127.0.0.1", DEAD]
    with open_context() as context:
        context.set(zmq.MAX_SOCKETS, 4)
        last = context.socket(zmq.PAIR)
        link = Link(context, "db:1", Keyring(key_file=""))
        assert not link.wait_connected(now_ms() + 100)
        assert not link.is_lost
        last.close()
        until(lambda: link.is_lost, "the end of the search")
        link.close()


def test_no_descriptor_for_a_selector_ends_the_search(names, monkeypatch):
    names.addresses["db"] = ["127.0.0.1", DEAD]
    monkeypatch.setattr(selectors, "DefaultSelector", Mock(side_effect=OSError(errno.EMFILE, "too many")))
    assert resolve("db:1") == ""


def test_a_search_without_a_thread_leaves_nothing_open(names, monkeypatch):
    names.addresses["db"] = ["127.0.0.1"]
    context, process = open_context(), psutil.Process()
    Link(context, "127.0.0.1:1", Keyring(key_file="")).close()
    before = process.num_fds()
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
    for _ in range(50):
        with pytest.raises(errors.Overloaded, match="can't start new thread"):
            Link(context, "db:1", Keyring(key_file=""))
    until(lambda: process.num_fds() <= before + 5, "the sockets to be released")
    context.term()


def test_an_error_names_the_host_name_that_cannot_be_resolved(make, names):
    with (
        make("10.0.0.256:1,no-such-host:1", timeout_ms=300) as store,
        pytest.raises(errors.NoConnection, match=r"cannot resolve .*'no-such-host' \(.+\): check the spelling"),
    ):
        store.get("/a")
