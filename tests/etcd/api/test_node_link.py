"""The etcd port's queue to its node: what a node gets after an outage."""

import asyncio
import errno
import random
from time import monotonic

import pytest
import zmq.asyncio

from danube_raft.config import Config
from danube_raft.errors import Overloaded, Uncertain
from danube_raft.etcd.api.flow import node_link, node_socket
from danube_raft.etcd.api.flow.reply_decoder import ReplyDecoder
from danube_raft.node.handler import FromClient
from danube_raft.node.transport.client_port import split_by_caller
from danube_raft.wire import codec
from danube_raft.wire.client import (
    ARGS,
    FRAME_EVENTS,
    FRAME_PROGRESS,
    REPLY_RESULT,
    REPLY_STATUS,
    REQUEST_ID,
    TIMEOUT_MS,
    VERSION,
)
from danube_raft.wire.watch_operations import WINDOW_MARKER_ID
from tests.support.nodes.real_node import until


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

    def put(self, key, value=b"", timeout_ms=30_000, user=b"user"):
        return self.link.request(user, "put", (key, value), self.replies.put_nowait, timeout_ms=timeout_ms)

    async def reply(self):
        return await asyncio.wait_for(self.replies.get(), 20)

    async def start(self, count):
        """Listen, and return the first requests that arrive."""
        self._socket.bind(self._address)
        return await self.receive(count)

    async def receive(self, count):
        received = []
        while len(received) < count:
            *self._envelope, body = await asyncio.wait_for(self._socket.recv_multipart(), 20)
            for message in split_by_caller(FromClient(self._envelope, body)):
                received += codec.unpack_stream(message.body)
        return received

    async def respond(self, result):
        """Wait for a frame with one request, and respond to it."""
        *envelope, body = await asyncio.wait_for(self._socket.recv_multipart(), 20)
        (request,) = codec.unpack_stream(body)
        await self._socket.send_multipart([*envelope, pack_reply(request[REQUEST_ID], 1, result)])

    async def respond_with_status(self, request, status):
        """Respond to a request that `start` or `receive` has returned."""
        reply = (VERSION, request[REQUEST_ID], status, 7, 1, 2, 1, "", None)
        await self._socket.send_multipart([*self._envelope, codec.pack(reply)])


@pytest.fixture
def address(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(node_link, "TIMEOUT_SWEEP_INTERVAL_S", 0.01)
    monkeypatch.setattr(node_socket, "REOPEN_INTERVAL_S", 0.01)
    monkeypatch.setattr(node_link, "REPLY_GRACE_MS", 0)
    return f"ipc://{tmp_path_factory.mktemp('link')}/s"


async def test_request_timed_out_in_queue_is_never_sent(address):
    with AbsentNode(address) as node:
        node.put("late", timeout_ms=20)
        node.put("wanted")
        node.put("timer", timeout_ms=20)
        for _ in range(2):
            assert await node.reply() == node_link.CONNECTION_LOST_REPLY
        (request,) = await node.start(1)
        assert request[ARGS] == "wanted"
        assert request[TIMEOUT_MS] <= 30_000 - 19, "it was queued for at least as long as the request after it"


async def test_expired_request_is_not_sent_even_within_reply_grace_period(address, monkeypatch):
    monkeypatch.setattr(node_link, "REPLY_GRACE_MS", 60_000)
    with AbsentNode(address) as node:
        node.put("late", timeout_ms=1_000)
        node.put("wanted")
        node.link._send_batch()
        monkeypatch.setattr(node_link, "monotonic", lambda: monotonic() + 2)
        assert [request[ARGS] for request in await node.start(1)] == ["wanted"]


async def test_requests_arrive_in_order_after_socket_send_queue_fills_up(address, monkeypatch):
    monkeypatch.setattr(node_link, "GUARANTEED_REQUESTS_PER_FRAME", 1)
    with AbsentNode(address) as node:
        keys = list(range(20 * node_socket.SOCKET_QUEUE_FRAMES))
        for key in keys:
            node.put(key, bytes(10_000))
        assert [request[ARGS] for request in await node.start(len(keys))] == keys


async def test_requests_for_a_node_that_stops_reading_wait_where_they_can_be_cancelled(address):
    with AbsentNode(address) as node:
        node.put("first")
        await node.start(1)
        count = 2 * node_socket.SOCKET_QUEUE_FRAMES
        for _ in range(count):
            request_id = node.put("large", bytes(500_000))
            node.link._send_batch(node.link._writes)
        node.link.cancel(request_id)
        node.put("last")
        assert (await node.receive(count))[count - 1][ARGS] == "last"


async def test_write_with_unknown_outcome_is_not_sent_again(address):
    with AbsentNode(address) as node:
        node.put("once")
        await node.respond_with_status(*await node.start(1), Uncertain.code)
        assert (await node.reply())[REPLY_STATUS] == Uncertain.code


async def test_cancelled_request_is_never_sent(address):
    with AbsentNode(address) as node:
        node.link.cancel(node.put("held"))
        request_id = node.put("queued")
        node.link._send_batch()
        node.link.cancel(request_id)
        request_id = node.put("rejected")
        (request,) = await node.start(1)
        node.link.cancel(request_id)
        await node.respond_with_status(request, Overloaded.code)
        assert [(await node.reply())[REPLY_STATUS] for _ in range(3)] == [Uncertain.code] * 2 + [Overloaded.code]
        assert (request[ARGS], node.link._unsent) == ("rejected", {})


@pytest.fixture
def frame_limit(monkeypatch):
    """libzmq handles a frame above MAXMSGSIZE like a frame that it cannot allocate."""
    context = zmq.Context()
    context.setsockopt(zmq.MAXMSGSIZE, 1_000)
    monkeypatch.setattr(node_socket, "open_context", lambda **_: context)


@pytest.mark.usefixtures("frame_limit")
async def test_link_retries_if_it_cannot_open_a_new_socket(address, monkeypatch):
    def fail_to_open():
        until(lambda: not node.link._socket.is_writable(), "libzmq to release the closed connection")
        raise zmq.ZMQError(errno.EMFILE)

    with AbsentNode(address) as node:
        await node.start(0)
        with monkeypatch.context() as patch:
            patch.setattr(node.link._socket, "_open_socket", fail_to_open)
            node.put("large")
            await node.respond(bytes(2_000))
            assert await node.reply() == node_link.CONNECTION_LOST_REPLY
        node.put("queued until the retry")
        assert await node.reply() == node_link.CONNECTION_LOST_REPLY
        node.put("small")
        await node.respond(b"result")
        assert (await node.reply())[REPLY_RESULT] == b"result"


@pytest.mark.usefixtures("frame_limit")
async def test_link_reconnects_after_libzmq_drops_a_response(address):
    with AbsentNode(address) as node:
        await node.start(0)
        for _ in range(3):
            node.put("large")
            await node.respond(bytes(2_000))
            assert await node.reply() == node_link.CONNECTION_LOST_REPLY
            node.put("small")
            await node.respond(b"result")
            assert (await node.reply())[REPLY_RESULT] == b"result"


REQUEST_IDS = (0, 1, 127, 128, 255, 256, 65_535, 65_536, 2**32 - 1, 2**32, 2**63)


def pack_reply(number, revision, *result):
    return codec.pack((VERSION, number, 0, 7, 1, 2, revision, *result))


def event_frame(value):
    return FRAME_EVENTS, ((0, ("key", value, 5, 5, 1, 0, 0), None),), 5, False


@pytest.mark.parametrize("seed", range(5))
def test_optimized_reply_decoder_matches_generic_decoder(seed):
    rng = random.Random(seed)
    results = [
        event_frame(b""),
        event_frame(b"a"),
        event_frame(b"b"),
        event_frame(pack_reply(1, 5)),
        event_frame(bytes(70_000)),
    ]
    results += [(), (FRAME_PROGRESS, 5), (FRAME_PROGRESS, 5, 0), ({"role": "leader"},)]
    decoder = ReplyDecoder(rng.sample(REQUEST_IDS, 8), lambda _: False)
    for _ in range(100):
        parts = []
        for _ in range(rng.randrange(8)):
            revision, result = rng.choice((5, 300)), rng.choice(results)
            parts += [pack_reply(rng.choice(REQUEST_IDS), revision, *result) for _ in range(rng.randint(1, 4))]
        body = b"".join(parts)
        assert list(decoder.decode(body)) == list(codec.unpack_stream(body))


@pytest.mark.parametrize("count", [30, 300])
@pytest.mark.parametrize("is_one_host", [True, False])
def test_shared_watch_frame_is_decoded_once(count, is_one_host):
    frames = [pack_reply(number, 5, *event_frame(value)) for value in (b"a", b"b") for number in range(count)]
    decoder = ReplyDecoder(range(count), lambda _: False)
    received = [reply for body in ([b"".join(frames)] if is_one_host else frames) for reply in decoder.decode(body)]
    assert len(received) == 2 * count
    assert len({id(reply[REPLY_RESULT + 1]) for reply in received}) == 2


async def test_window_marker_returns_to_the_node(address):
    with AbsentNode(address) as node:
        node.put("k")
        await node.start(1)
        await node._socket.send_multipart([*node._envelope, pack_reply(WINDOW_MARKER_ID, 1, 3)])
        ((_, op, *_, watch_id, lane_number),) = await node.receive(1)
    assert (op, watch_id, lane_number) == ("watch_credit", WINDOW_MARKER_ID, 3)
