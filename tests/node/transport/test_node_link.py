"""The etcd port's queue to its node: its limits, and what a node gets after an outage."""

import asyncio
from time import monotonic

import pytest
import zmq.asyncio

from danube_raft.config import Config
from danube_raft.node.transport import node_link
from danube_raft.wire import codec
from danube_raft.wire.client import ARGS, TIMEOUT_MS


class AbsentNode:
    """A link whose node listens only after `start`."""

    def __init__(self, address):
        self._address = address
        self.context = zmq.asyncio.Context()
        self._socket = self.context.socket(zmq.ROUTER)
        self._socket.rcvhwm = 1
        self.link = node_link.NodeLink(Config(), address, None)
        self.replies = asyncio.Queue()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.link.close()
        self.context.destroy(linger=0)

    def ask(self, key, value=b"", timeout_ms=30_000, user=b"user"):
        self.link.ask(user, "put", (key, value), self.replies.put_nowait, timeout_ms=timeout_ms)

    async def reply(self):
        return await asyncio.wait_for(self.replies.get(), 20)

    async def start(self, count):
        """Listen, and return the first requests that arrive."""
        self._socket.bind(self._address)
        found = []
        while len(found) < count:
            found += codec.unpack_stream((await asyncio.wait_for(self._socket.recv_multipart(), 20))[-1])
        return found


@pytest.fixture
def address(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(node_link, "SWEEP_S", 0.01)
    monkeypatch.setattr(node_link, "LATE_MS", 0)
    return f"ipc://{tmp_path_factory.mktemp('link')}/s"


async def test_a_request_that_timed_out_in_the_queue_is_never_sent(address):
    with AbsentNode(address) as node:
        node.ask("late", timeout_ms=20)
        node.ask("wanted")
        assert await node.reply() == node_link.LOST
        (request,) = await node.start(1)
        assert request[ARGS] == "wanted"
        assert request[TIMEOUT_MS] <= 30_000 - 19


async def test_a_request_is_not_sent_between_its_deadline_and_its_reply(address, monkeypatch):
    monkeypatch.setattr(node_link, "LATE_MS", 60_000)
    with AbsentNode(address) as node:
        node.ask("late", timeout_ms=1_000)
        node.ask("wanted")
        node.link._send_batch()
        monkeypatch.setattr(node_link, "monotonic", lambda: monotonic() + 2)
        assert [request[ARGS] for request in await node.start(1)] == ["wanted"]


@pytest.mark.parametrize(("limit", "value"), [("WAITING_MAX", 2), ("QUEUE_BYTES", 2_000)])
async def test_a_full_queue_rejects_clients_but_not_the_process(address, monkeypatch, limit, value):
    monkeypatch.setattr(node_link, limit, value)
    with AbsentNode(address) as node:
        for key in "abc":
            node.ask(key, bytes(1_000))
        node.ask("own", user=b"")
        assert await node.reply() == node_link.FULL
        assert sorted(request[ARGS] for request in await node.start(3)) == ["a", "b", "own"]
        assert node.link._queued_bytes == 0


async def test_more_frames_than_the_socket_holds_all_arrive_in_order(address, monkeypatch):
    monkeypatch.setattr(node_link, "FRAME_REQUESTS", 1)
    with AbsentNode(address) as node:
        keys = list(range(20 * node_link.SOCKET_FRAMES))
        for key in keys:
            node.ask(key, bytes(10_000))
        assert [request[ARGS] for request in await node.start(len(keys))] == keys
