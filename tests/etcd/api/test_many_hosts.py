"""The link to the node keeps up while thousands of client hosts have input."""

import asyncio
import os
import random
import selectors
from contextlib import ExitStack, closing
from unittest.mock import Mock

import pytest

from danube_raft.config import Config
from danube_raft.etcd.api.flow import bounded_selector, node_link
from danube_raft.node.handler import FromClient, pack_caller
from danube_raft.node.transport.client_port import split_by_caller
from danube_raft.wire import codec
from danube_raft.wire.client import REQUEST_ID
from danube_raft.wire.limits import GUARANTEED_REQUESTS_PER_FRAME
from tests.etcd.api.event_loop import next_iteration


@pytest.mark.parametrize("host_count", [1, 7, 3_000])
async def test_hosts_share_frames_and_requests_keep_their_caller_and_order(monkeypatch, host_count):
    rng, socket, sent, received = random.Random(host_count), Mock(is_closed=False, is_blocked=False), {}, {}
    monkeypatch.setattr(node_link, "NodeSocket", lambda *_: socket)
    link = node_link.NodeLink(Config(), "", None)
    users = [b"", *(pack_caller(rng.randbytes(9), b"%d" % host) for host in range(host_count))]
    for _ in range(3 * GUARANTEED_REQUESTS_PER_FRAME):
        user = rng.choice(users)
        sent.setdefault(user, []).append(link.request(user, "get", ("k" * rng.randint(1, 500),), print))
    await next_iteration()
    link.close()
    assert socket.send.call_count == 3
    for (caller, body), _ in socket.send.call_args_list:
        for message in split_by_caller(FromClient((b"link", caller, b""), body, "key", 5)):
            assert (message.envelope[0], message.public_key, message.descriptor) == (b"link", "key", 5)
            request_ids = [fields[REQUEST_ID] for fields in codec.unpack_stream(message.body)]
            received.setdefault(b"".join(message.envelope[1:]), []).extend(request_ids)
    assert received == sent


def test_output_of_an_iteration_is_sent_after_all_its_sockets():
    selector, order = bounded_selector.BoundedSelector(), []
    with closing(asyncio.SelectorEventLoop(selector)) as loop, ExitStack() as stack:
        idle, *ready = os.eventfd(0), os.eventfd(1), os.eventfd(1)
        for descriptor in (idle, *ready):
            stack.callback(os.close, descriptor)

        def read(descriptor):
            os.eventfd_read(descriptor)
            order.append("read")
            loop.call_soon(loop.stop)
            loop.call_soon(order.append, "next iteration")
            selector.call_at_iteration_end(lambda: order.append("sent"))

        def listen():
            selector.attach(idle)
            selector.call_at_iteration_end(lambda: order.append("without a socket"))
            for descriptor in ready:
                loop.add_reader(descriptor, read, descriptor)

        loop.call_soon(listen)
        loop.run_forever()
    assert order == ["without a socket", "read", "read", "sent", "sent", "next iteration", "next iteration"]


def test_ready_sockets_take_turns_with_the_link(monkeypatch):
    monkeypatch.setattr(bounded_selector, "MAX_SOCKETS_PER_ITERATION", 4)
    with bounded_selector.BoundedSelector() as selector, ExitStack() as stack:
        selector.on_backlog = Mock()
        for _ in range(12):
            stack.callback(os.close, descriptor := os.eventfd(1))
            selector.register(descriptor, selectors.EVENT_READ)
        iterations = [selector.select(0)]
        selector.unregister(descriptor)
        iterations += [selector.select(0), selector.select(0)]
        assert list(map(len, iterations)) == [4, 4, 3]
        assert {key.fd for events in iterations for key, _ in events} == set(selector.get_map())
        assert selector.on_backlog.call_count == 3
