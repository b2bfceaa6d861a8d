"""An edge delivers a prefix of the messages sent, and fails if libzmq has dropped a frame.

libzmq handles a frame above MAXMSGSIZE like a frame that it cannot allocate, so the tests use that option.
"""

import threading
from contextlib import ExitStack, closing

import pytest
import zmq
from real_node import until

from danube_raft.config import Config
from danube_raft.errors import Fatal
from danube_raft.node.handler import CONSENSUS, SUPERVISOR, Handler
from danube_raft.node.transport.local_edge import CONNECTION_LOST_MESSAGE, LocalEdge, close_context, open_context
from danube_raft.node.transport.loop import Loop, drain
from danube_raft.wire import local

FRAME_MAX_BYTES = 1_000
OVERSIZED_MESSAGE = local.FailureReport(0, "x" * FRAME_MAX_BYTES)


@pytest.fixture
def connect(tmp_path_factory):
    """A function that returns the binding end and the connecting end of a new edge."""
    with ExitStack() as stack:
        context = stack.enter_context(open_context(io_threads=1))
        context.setsockopt(zmq.MAXMSGSIZE, FRAME_MAX_BYTES)

        def connect_edge():
            address = f"ipc://{tmp_path_factory.mktemp('edge')}/s"
            binding_end, connecting_end = (
                stack.enter_context(closing(LocalEdge(context, address, bind, 1, linger_ms=0)))
                for bind in (True, False)
            )
            connecting_end.send([local.Durable(1)])
            assert until(binding_end.receive, "the first frame") == [local.Durable(1)]
            return binding_end, connecting_end

        yield connect_edge


def test_no_message_is_delivered_after_a_dropped_frame(connect):
    binding_end, connecting_end = connect()
    connecting_end.send([OVERSIZED_MESSAGE])

    def send_and_receive():
        connecting_end.send([local.Durable(2)])
        return list(drain(binding_end))

    for _ in range(2):
        with pytest.raises(Fatal, match=CONNECTION_LOST_MESSAGE):
            until(send_and_receive, "a frame after the gap")


@pytest.mark.timeout(60)
def test_keep_alive_reveals_a_dropped_frame_to_an_idle_process(connect):
    binding_end, connecting_end = connect()
    _, supervisor_edge = connect()
    binding_end.send([OVERSIZED_MESSAGE])
    endpoints = {CONSENSUS: connecting_end, SUPERVISOR: supervisor_edge}
    with pytest.raises(Fatal, match=CONNECTION_LOST_MESSAGE):
        Loop(Handler(), endpoints, Config(progress_ms=50), keep_alive_edge=CONSENSUS).run()


def test_context_closes_if_no_thread_can_start(monkeypatch):
    def fail_to_start(_thread):
        raise RuntimeError("can't start new thread")

    context = open_context()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail_to_start)
        close_context(context)
    assert context.closed
