"""An edge delivers a prefix of the messages sent, and fails if libzmq has dropped a frame.

libzmq handles a frame above MAXMSGSIZE like a frame that it cannot allocate, so the tests use that option.
"""

import threading
from contextlib import ExitStack, closing

import pytest
import zmq

from danube_raft.config import Config
from danube_raft.errors import EdgeLost
from danube_raft.node.handler import CONSENSUS, SUPERVISOR, Handler
from danube_raft.node.transport.local_edge import LocalEdge, close_context, open_context
from danube_raft.node.transport.loop import Loop, drain
from danube_raft.wire import local
from tests.support.nodes.real_node import until

pytestmark = pytest.mark.timeout(120)

MAX_FRAME_BYTES = 1_000
OVERSIZED_MESSAGE = local.FailureReport(0, "x" * MAX_FRAME_BYTES)


@pytest.fixture
def connect(tmp_path_factory):
    """A function that returns the binding end and the connecting end of a new edge."""
    with ExitStack() as stack:
        context = stack.enter_context(open_context(io_threads=1))
        context.setsockopt(zmq.MAXMSGSIZE, MAX_FRAME_BYTES)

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


@pytest.mark.parametrize("receiver_state", ["polling", "busy"])
def test_no_message_is_delivered_after_a_dropped_frame(connect, receiver_state):
    """A busy receiver has not released the old connection when the new connection arrives."""
    binding_end, connecting_end = connect()
    with connecting_end.socket.get_monitor_socket(zmq.EVENT_CONNECTED) as monitor:
        connecting_end.send([OVERSIZED_MESSAGE])
        while not monitor.poll(1):
            assert receiver_state == "busy" or binding_end.receive() is None
        connecting_end.socket.disable_monitor()

    def exchange_frames():
        connecting_end.send([local.Durable(2)])
        messages = list(drain(binding_end))
        binding_end.send_keep_alive()
        return messages

    for _ in range(2):
        with pytest.raises(EdgeLost):
            until(exchange_frames, "the edge to fail")


def test_receive_rejects_every_frame_after_a_gap(connect):
    binding_end, connecting_end = connect()
    for frame_number in (2, 3):
        connecting_end.socket.send(local.pack(1, [local.Durable(2)], frame_number))
        with pytest.raises(EdgeLost):
            until(binding_end.receive, "the frame")


@pytest.mark.parametrize("is_binding", [True, False])
def test_keep_alive_reveals_a_dropped_frame_to_an_idle_process(connect, is_binding):
    binding_end, connecting_end = connect()
    _, supervisor_edge = connect()
    binding_end.send([OVERSIZED_MESSAGE])
    edges = {CONSENSUS: binding_end if is_binding else connecting_end}
    with pytest.raises(EdgeLost):
        Loop(Handler(), edges | {SUPERVISOR: supervisor_edge}, Config(progress_ms=50), keep_alive_edges=edges).run()


def test_context_closes_if_no_thread_can_start(monkeypatch):
    def fail_to_start(_thread):
        raise RuntimeError("can't start new thread")

    context = open_context()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail_to_start)
        close_context(context)
    assert context.closed
