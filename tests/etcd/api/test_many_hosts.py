"""The link to the node keeps up while thousands of client hosts have input."""

import os
import random
import selectors
from collections import defaultdict
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from danube_raft.etcd.api.flow import bounded_selector
from danube_raft.etcd.api.flow.pending_request import PendingRequest
from danube_raft.etcd.api.flow.send_queue import SendQueue, pack_frame
from danube_raft.node.handler import FromClient, pack_caller
from danube_raft.node.transport.client_port import split_by_caller
from danube_raft.wire import codec
from danube_raft.wire.client import REQUEST_ID, pack_request
from danube_raft.wire.limits import GUARANTEED_REQUESTS_PER_FRAME


@pytest.mark.parametrize("host_count", [1, 7, 3_000])
def test_hosts_share_frames_and_requests_keep_their_caller_and_order(host_count):
    rng, queue, sent, received = random.Random(host_count), SendQueue(), defaultdict(list), defaultdict(list)
    users = [b"", *(pack_caller(rng.randbytes(9), b"%d" % host) for host in range(host_count))]
    for request_id in range(3 * GUARANTEED_REQUESTS_PER_FRAME):
        user, packed = rng.choice(users), pack_request("get", request_id, "k" * rng.randint(1, 500))
        fields = codec.unpack(packed)
        queue.add(PendingRequest(fields[REQUEST_ID], user, fields, packed, len(packed)))
        sent[user].append(request_id)
    for _ in range(3):
        frame = queue.select_frame()
        caller, body = pack_frame(frame)
        queue.remove_frame(frame)
        for message in split_by_caller(FromClient((b"link", caller, b""), body, "key", 5)):
            assert (message.envelope[0], message.public_key, message.descriptor) == (b"link", "key", 5)
            request_ids = [fields[REQUEST_ID] for fields in codec.unpack_stream(message.body)]
            received[b"".join(message.envelope[1:])] += request_ids
    assert received == sent
    assert not queue.requests_by_user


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
