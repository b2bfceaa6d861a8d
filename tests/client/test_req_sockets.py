"""How examples/req_client.py uses its sockets, against fake nodes."""

import gc
import signal
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import psutil
import pytest
import zmq

from danube_raft import errors
from danube_raft.testing.proxy import Proxy
from danube_raft.wire import client as wire
from danube_raft.wire import codec
from examples import req_client
from examples.req_client import Client
from tests.support.client.fake_node import DISCONNECT, DROP, HOLD, TIMEOUT_S, reject_with
from tests.support.host.fake_resolver import has_ipv6
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import run_command, until
from tests.support.suite.paused_collector import paused_collector


@pytest.fixture
def patient_attempts(monkeypatch):
    """No attempt times out, however busy the machine is. Each still counts as short."""
    monkeypatch.setattr(req_client, "ATTEMPT_MS", 600_000)
    monkeypatch.setattr(req_client, "MAX_SHORT_ATTEMPT_MS", 1_000_000)


def test_retries_reuse_one_connection_per_node(node, other_node, patient_attempts):
    node.script += [reject_with(errors.NoLeader("election"))] * 3
    other_node.script += [reject_with(errors.NoLeader("election"))] * 3
    with closing(Client([node.endpoint, other_node.endpoint])) as client:
        assert client.call("put", "/a", b"1")[1] == 1
        assert list(client._nodes._idle_connections) == [node.endpoint]
    assert (len(node.connections), len(other_node.connections)) == (1, 1)


@pytest.mark.slow
@pytest.mark.parametrize("step", [DROP, DISCONNECT], ids=["frozen", "restarted"])
@pytest.mark.parametrize("value_bytes", [1, 20_000])
def test_write_leaves_a_failed_node_with_the_same_serial(node, other_node, step, value_bytes):
    node.script.append(step)
    with closing(Client([node.endpoint, other_node.endpoint])) as client:
        assert client.call("put", "/a", bytes(value_bytes))[1] == 1
    assert node.requests_for("put")[0][wire.CLIENT_ID :] == other_node.requests_for("put")[0][wire.CLIENT_ID :]


@pytest.mark.slow
@pytest.mark.parametrize("op", ["put", "get"])
def test_large_message_passes_a_narrow_link(node, op):
    value = bytes(300_000)
    with closing(Client([node.endpoint])) as client:
        client.call("put", "/a", value)
    with Proxy(node.endpoint, bytes_per_s=150_000) as proxy, closing(Client([proxy.endpoint])) as client:
        if op == "put":
            assert client.call("put", "/a", value)[1] == 2
        else:
            assert client.call("get", "/a")[0][1] == value
    assert len(node.requests) <= 4


@pytest.mark.slow
def test_large_response_outlasts_the_time_for_retries(node, monkeypatch):
    monkeypatch.setattr(req_client, "RETRY_S", 2)
    value = bytes(300_000)
    with closing(Client([node.endpoint])) as client:
        client.call("put", "/a", value)
    with Proxy(node.endpoint, bytes_per_s=75_000) as proxy, closing(Client([proxy.endpoint])) as client:
        assert client.call("get", "/a")[0][1] == value


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_killed_node_costs_no_timeout(node, other_node, patient_attempts, host):
    endpoints = [each.endpoint.replace("127.0.0.1", host) for each in (node, other_node)]
    with closing(Client(endpoints)) as connected_client, closing(Client(["a..invalid:1", *endpoints])) as new_client:
        connected_client.call("get", "/a")
        node.close_port()
        for client in (connected_client, new_client):
            client.call("put", "/a", b"1")
    assert len(other_node.requests) == 2


@pytest.mark.parametrize("host", ["127.0.0.2:0;127.0.0.1", "[127.0.0.1]", "[localhost]"])
def test_other_endpoint_forms_of_zeromq_work_and_fail_over(node, other_node, patient_attempts, host):
    if host.startswith("[") and not has_ipv6():
        host = "127.0.0.1"
    node.script.append(DISCONNECT)
    with closing(Client([each.endpoint.replace("127.0.0.1", host) for each in (node, other_node)])) as client:
        assert client.call("put", "/a", b"1")[1] == 1
    assert (len(node.requests), len(other_node.requests)) == (1, 1)


@pytest.mark.parametrize("interface", ["lo", "1"])
def test_link_local_address_keeps_its_interface(interface):
    assert req_client._resolve(f"[fe80::5%{interface}]:7750").url == "tcp://[fe80::5%lo]:7750"


@pytest.mark.slow
@pytest.mark.parametrize("source", ["", "127.0.0.2:0;"])
def test_long_wait_leaves_a_host_that_drops_packets(node, source):
    # Linux drops the packets of a new connection while the listener's queue is full.
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
        closing(Client([f"{source}127.0.0.1:{listener.getsockname()[1]}", node.endpoint])) as client,
    ):
        assert client.call("get", "/a", wait_ms=30_000) == [None]


@pytest.mark.slow
def test_long_wait_stays_on_a_connection_whose_handshake_is_late(node, monkeypatch):
    monkeypatch.setattr(req_client, "PROBE_MS", 100)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        closing(Client([f"127.0.0.1:{listener.getsockname()[1]}", node.endpoint])) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        (first_connection,) = client._nodes._all_connections
        get = pool.submit(client.call, "get", "/a", wait_ms=60_000)
        with closing(listener):
            with pytest.raises(TimeoutError):
                get.result(req_client.UNREACHABLE_MS / 1_000 + 0.5)
            assert not first_connection._socket.closed
        assert get.result(TIMEOUT_S) == [None]


def test_healthy_node_gets_one_connection_and_at_most_one_probe(node, patient_attempts, monkeypatch):
    monkeypatch.setattr(req_client, "PROBE_MS", 600_000)
    monkeypatch.delattr(req_client, "_is_host_reachable")
    for first_wait_ms, probes in ((0, []), (600_000, ["leadership_poll"])):
        node.requests.clear()
        with closing(Client([node.endpoint])) as client:
            (first_connection,) = client._nodes._all_connections
            for wait_ms in (first_wait_ms, 600_000):
                assert client.call("get", "/a", wait_ms=wait_ms) == [None]
            assert client._nodes._idle_connections == {node.endpoint: first_connection}
        assert [request[wire.OP] for request in node.requests] == [*probes, "get", "get"]


@pytest.mark.parametrize("is_reachable", [True, False])
def test_rejected_probe_that_arrives_during_the_check_counts(node, monkeypatch, is_reachable):
    def respond_during_the_check(*_):
        *envelope, _probe = server.recv_multipart()
        server.send_multipart([*envelope, codec.pack((1, 0, errors.NoLeader.code, 1, 1, 1, 1, "starting"))])
        assert connection._poller.poll(1_000 * TIMEOUT_S)
        has_checked.set()
        return is_reachable

    has_checked = threading.Event()
    monkeypatch.setattr(req_client, "PROBE_MS", 1)
    monkeypatch.setattr(req_client, "_is_host_reachable", respond_during_the_check)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as server, ThreadPoolExecutor(1) as pool:
        server.linger = 0
        server.rcvtimeo = round(1_000 * TIMEOUT_S)
        with closing(Client([f"127.0.0.1:{server.bind_to_random_port('tcp://127.0.0.1')}", node.endpoint])) as client:
            (connection,) = client._nodes._all_connections
            get = pool.submit(client.call, "get", "/a", wait_ms=60_000)
            assert has_checked.wait(TIMEOUT_S)
            *envelope, request = server.recv_multipart()
            response_id = codec.unpack(request)[wire.REQUEST_ID]
            server.send_multipart([*envelope, codec.pack((1, response_id, 0, 1, 1, 1, 1, "first node"))])
            assert get.result(TIMEOUT_S) == ["first node"]


@pytest.mark.slow
def test_long_wait_replaces_an_old_connection_that_was_never_established(node, other_node):
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        closing(Client([f"127.0.0.1:{listener.getsockname()[1]}", other_node.endpoint])) as client,
    ):
        # The endpoint has a node now, but the first connection leads nowhere.
        (connection,) = client._nodes._all_connections
        connection._created_at -= 60
        client._nodes.endpoints[0] = node.endpoint
        client._nodes._idle_connections = {node.endpoint: connection}
        assert client.call("get", "/a", wait_ms=600_000) == [None]
    assert (len(node.requests_for("get")), other_node.requests) == (1, [])


def test_endpoint_without_a_port_is_named():
    with pytest.raises(ValueError, match="'host1' is not HOST:PORT"):
        Client(["host1"])


def test_second_thread_gets_an_error(node, patient_attempts):
    node.script.append(HOLD)
    with closing(Client([node.endpoint])) as client, ThreadPoolExecutor(1) as pool:
        put = pool.submit(client.call, "put", "/a", b"1")
        node.until(lambda: node.requests)
        with pytest.raises(RuntimeError, match="give each thread its own Client"):
            client.call("get", "/b")
        node.release()
        assert put.result(TIMEOUT_S)[1] == 1
        assert client.call("get", "/a")[0][1] == b"1"


@contextmanager
def signal_during_the_first_request(node, handler):
    def signal_once_waiting():
        node.until(lambda: node.requests)
        signal.pthread_kill(main_thread_id, signal.SIGUSR1)

    main_thread_id = threading.get_ident()
    node.script.append(DROP)
    old_handler = signal.signal(signal.SIGUSR1, lambda *_: handler())
    try:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(signal_once_waiting)
            yield
    finally:
        signal.signal(signal.SIGUSR1, old_handler)


def test_signal_handler_can_make_a_last_call(node, patient_attempts):
    def deregister_and_exit():
        client.call("put", "/gone", b"1")
        raise SystemExit

    with (
        closing(Client([node.endpoint])) as client,
        signal_during_the_first_request(node, deregister_and_exit),
        pytest.raises(SystemExit),
    ):
        client.call("get", "/a")
    assert "/gone" in node.records


def test_close_ends_the_current_call_and_all_later_calls(node, patient_attempts):
    client = Client([node.endpoint])
    with signal_during_the_first_request(node, client.close), pytest.raises(zmq.ZMQError):
        client.call("get", "/a")
    with pytest.raises(zmq.ZMQError, match="the client is closed"):
        client.call("get", "/a")


def test_long_form_of_an_ipv6_address_is_given_up_too(node, patient_attempts):
    if not has_ipv6():
        assert req_client._resolve("[0:0:0:0:0:0:0:1]:1").url == "tcp://[::1]:1"
        return
    with closing(Client([f"[0:0:0:0:0:0:0:1]:{free_ports(1)[0]}", node.endpoint])) as client:
        assert client.call("get", "/a") == [None]


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
def test_response_with_another_id_is_not_returned(host, patient_attempts):
    if host == "[::1]" and not has_ipv6():
        host = "127.0.0.1"
    with zmq.Context() as context, context.socket(zmq.ROUTER) as server, ThreadPoolExecutor(1) as pool:
        server.linger = 0
        server.rcvtimeo = round(1_000 * TIMEOUT_S)
        server.ipv6 = host == "[::1]"
        with closing(Client([f"{host}:{server.bind_to_random_port(f'tcp://{host}')}"])) as client:
            get = pool.submit(client.call, "get", "/a")
            for id_offset, result in ((1, "wrong"), (0, "right")):
                *envelope, request = server.recv_multipart()
                response_id = codec.unpack(request)[wire.REQUEST_ID] + id_offset
                server.send_multipart([*envelope, codec.pack((1, response_id, 0, 1, 1, 1, 1, result))])
            assert get.result(TIMEOUT_S) == ["right"]


# Between two lines, only a local variable refers to the socket, which its finalizer then closes.
@pytest.mark.filterwarnings("ignore:Unclosed socket:ResourceWarning")
def test_call_after_an_interrupt_at_any_line_gets_its_own_response(node, patient_attempts):
    def interrupt(frame, event, _argument):
        if frame.f_code.co_filename != req_client.__file__:
            return None
        if event == "line" and next(remaining_line_counts) == 0:
            raise KeyboardInterrupt
        return interrupt

    with closing(Client([node.endpoint])) as client:
        client.call("put", "/a", b"a")
        client.call("put", "/b", b"b")
        for interrupted_number in count():
            remaining_line_counts = count(interrupted_number, -1)
            with paused_collector(), suppress(KeyboardInterrupt):
                sys.settrace(interrupt)
                try:
                    client.call("get", "/a")
                finally:
                    sys.settrace(None)
                break
            assert client.call("get", "/b")[0][1] == b"b"
    gc.collect()
    assert interrupted_number > 40


@pytest.mark.slow
def test_lost_connections_leave_no_descriptor_behind(node, patient_attempts):
    def count_descriptors():
        gc.collect()
        return psutil.Process().num_fds()

    with closing(Client([node.endpoint])) as client:
        client.call("get", "/a")
        usual_count = count_descriptors()
        for _ in range(5):
            node.script.append(DISCONNECT)
            client.call("get", "/a")
        until(lambda: count_descriptors() <= usual_count, "ZeroMQ to close its descriptors")


GREEN_PROGRAM = """
from gevent import monkey; monkey.patch_all()
import sys, gevent
example = {}
exec(open(sys.argv[1]).read().replace("import zmq\\n", "import zmq.green as zmq\\n"), example)
Client = example["Client"]
example["ATTEMPT_MS"] = 600_000
waiting = Client([sys.argv[2]])
greenlet = gevent.spawn(waiting.call, "get", "/unanswered")
gevent.sleep(0)
print(Client([sys.argv[3]]).call("put", "/a", b"1")[1], greenlet.ready())
try:
    waiting.call("get", "/a")
except RuntimeError as error:
    print(error)
"""


@pytest.mark.slow
def test_green_zmq_lets_other_greenlets_run(node, other_node):
    node.script.append(DROP)
    path = Path(req_client.__file__)
    completed = run_command(sys.executable, "-c", GREEN_PROGRAM, path, node.endpoint, other_node.endpoint)
    assert completed.stdout.startswith("1 False\nthis Client is in use"), completed.stderr


@pytest.mark.parametrize("wait_ms", [0, 600_000], ids=["request", "probe"])
@pytest.mark.parametrize("source", ["", "127.0.0.1:0;"], ids=["plain", "with source"])
def test_limit_ends_attempt_at_silent_node(monkeypatch, wait_ms, source):
    for name in ("ATTEMPT_MS", "PROBE_MS", "UNREACHABLE_MS"):
        monkeypatch.setattr(req_client, name, 600_000)
    monkeypatch.setattr(req_client, "MAX_SHORT_ATTEMPT_MS", 1_000_000)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        ThreadPoolExecutor(1) as pool,
        closing(Client([f"{source}127.0.0.1:{listener.getsockname()[1]}"])) as client,
    ):
        renewal = pool.submit(client.call, "lease_keep_alive", [1], wait_ms=wait_ms, limit_ms=100)
        assert isinstance(renewal.exception(TIMEOUT_S), req_client.Uncertain)
