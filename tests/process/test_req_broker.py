"""Runs the broker of docs/build/req.md against a real node."""

import signal
import sys
import threading
import time
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest

from examples import req_client
from tests.support.nodes.real_node import WAIT_S, RealNode, send_signal, until
from tests.support.suite.doc_pages import ROOT, code_blocks

pytestmark = pytest.mark.process

TTL_S = 2


class Stopped(Exception):
    """Ends a thread of the broker, which otherwise runs until its process exits."""


@pytest.fixture
def node(tmp_path):
    with RealNode(tmp_path / "data") as node:
        yield node


@pytest.fixture
def client(node):
    with closing(req_client.Client([node.endpoint])) as client:
        yield client


@pytest.fixture
def guide(node, monkeypatch):
    """The names that the guide defines. Clearing `is_running` pauses the brokers before their next call."""
    is_running, is_over, threads = threading.Event(), threading.Event(), []
    is_running.set()

    class Client(req_client.Client):
        def call(self, *arguments, **options):
            is_running.wait()
            if is_over.is_set():
                raise Stopped
            return super().call(*arguments, **options)

    class Thread(threading.Thread):
        def start(self):
            threads.append(self)
            super().start()

        def run(self):
            with suppress(Stopped):
                super().run()

    monkeypatch.setitem(sys.modules, "req_client", req_client)
    monkeypatch.setattr(req_client, "POLL_MS", 200)
    (code,) = (block.code for block in code_blocks(ROOT / "docs/build/req.md") if "class Broker" in block.code)
    names = {"Client": Client, "endpoints": [node.endpoint], "curve": None}
    exec(code.replace("TTL_S = 10", f"TTL_S = {TTL_S}"), names)
    names["threading"] = SimpleNamespace(Thread=Thread)
    yield SimpleNamespace(**names, is_running=is_running)

    is_over.set()
    is_running.set()
    for thread in threads:
        thread.join(WAIT_S)


def start_owner(guide, client, name):
    """Move the topic to a new broker. Returns the broker and its fence."""
    broker = guide.Broker(name)
    broker.start()
    client.call(
        "txn", [], [["delete", "/assigned/b1/orders"]] * (name != "b1") + [["put", f"/assigned/{name}/orders", b""]]
    )
    return broker, until(lambda: broker.get_fence("orders"), "the broker to serve")


def test_broker_stops_within_its_lease_in_an_outage_and_resumes(guide, node, client, caplog):
    broker, _ = start_owner(guide, client, "b1")
    processes = node.processes()
    send_signal(processes, signal.SIGSTOP)
    try:
        expires_by = time.monotonic() + TTL_S
        until(lambda: time.monotonic() >= expires_by, "the end of the TTL")
        assert broker.get_fence("orders") is None
        old_lease = broker.lease
        until(lambda: "stay_registered starts again" in caplog.text, "the renewal to fail", req_client.RETRY_S / 2)
        until(lambda: time.monotonic() >= expires_by + TTL_S, "an outage of twice the TTL")
        assert broker.get_fence("orders") is None
    finally:
        send_signal(processes, signal.SIGCONT)

    until(lambda: (fence := broker.get_fence("orders")) and guide.save_cursor(client, fence, "orders", 1), "a write")
    assert broker.lease != old_lease


def test_write_of_paused_owner_is_rejected(guide, client):
    old_owner, old_fence = start_owner(guide, client, "b1")
    guide.is_running.clear()
    until(lambda: client.call("get", "/brokers/b1") == [None], "the lease to expire")
    assert old_owner.get_fence("orders") is None
    assert not guide.save_cursor(client, old_fence, "orders", 1)
    assert client.call("get", "/cursors/orders") == [None]
    guide.is_running.set()


def test_write_of_previous_owner_is_rejected_even_if_the_topic_returns(guide, client):
    old_owner, old_fence = start_owner(guide, client, "b1")
    new_owner, _ = start_owner(guide, client, "b2")
    until(lambda: (fence := new_owner.get_fence("orders")) and guide.save_cursor(client, fence, "orders", 2), "a write")
    assert not guide.save_cursor(client, old_fence, "orders", 1)
    until(lambda: not old_owner.assignments, "the watch to report the move")

    client.call("txn", [], [["delete", "/assigned/b2/orders"], ["put", "/assigned/b1/orders", b""]])
    assert not guide.save_cursor(client, old_fence, "orders", 1)
    assert client.read("/cursors/")[0] == {"/cursors/orders": b"2"}
