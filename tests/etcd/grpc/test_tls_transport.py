"""Handshakes and encrypted traffic on real sockets, against asyncio's TLS client."""

import asyncio
import gc
import random
import socket
import ssl
import tracemalloc
import weakref
from contextlib import ExitStack, closing, contextmanager, suppress
from types import SimpleNamespace

import pytest

from danube_raft.config import Config
from danube_raft.config.tls.certificates import server_context
from danube_raft.etcd.grpc import handshake_queue, limits, tls_transport
from danube_raft.etcd.grpc.client_hello import may_resume
from danube_raft.etcd.grpc.listener import Listener
from tests.support.credentials.certificates import client_context, issue, settings

pytestmark = pytest.mark.needs_tools


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    directory = tmp_path_factory.mktemp("certificates")
    issue(directory, "ca", is_ca=True)
    issue(directory, "host1", "ca")
    issue(directory, "broker", "ca")
    return directory


@contextmanager
def echo_server(files, version="TLS1.3", on_connection=lambda _: None):
    context = server_context(Config(**settings(files), tls_max_version=version))
    bound_socket = socket.create_server(("127.0.0.1", 0))
    server = SimpleNamespace(address=bound_socket.getsockname(), handshake_count=0, closed=asyncio.Event())

    class Echo(asyncio.Protocol):
        def connection_made(self, transport):
            self.data_received = transport.write
            server.session = weakref.ref(transport.get_extra_info("ssl_object"))
            on_connection(transport)

        def connection_lost(self, _error):
            server.closed.set()

    def get_context():
        server.handshake_count += 1
        return context

    with closing(Listener(bound_socket, Echo, get_context, lambda _host: True, False)):
        yield server


async def echo(server, files, messages, before_close=lambda: None):
    async with asyncio.timeout(8):
        context = client_context(files, "broker")
        reader, writer = await asyncio.open_connection(*server.address, ssl=context, server_hostname="localhost")
        for message in messages:
            writer.write(message)
            assert await reader.readexactly(len(message)) == message
        result = before_close()
        writer.close()
        await writer.wait_closed()
        await server.closed.wait()
        return result


def client_hello(files):
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        client_context(files).wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
    return outgoing.read()


@pytest.mark.parametrize("version", ["TLS1.2", "TLS1.3"])
async def test_messages_of_random_sizes_arrive_intact(files, version):
    rng = random.Random(version)
    sizes = [*range(16_350, 16_390), *(int(2 ** rng.uniform(0, 21)) for _ in range(40))]
    with echo_server(files, version) as server:
        await echo(server, files, map(rng.randbytes, sizes))


def test_only_a_complete_hello_without_psk_modes_cannot_resume(files):
    hello = client_hello(files)
    hello_without_modes = hello.replace(bytes.fromhex("002d 0002 0101"), bytes.fromhex("fafa 0002 002d"))
    assert may_resume(hello)
    assert not may_resume(hello_without_modes)
    assert all(may_resume(hello_without_modes[:size]) for size in range(len(hello)))


@pytest.mark.parametrize("version", ["TLS1.2", "TLS1.3"])
async def test_client_resumes_its_session(files, version):
    context = client_context(files, "broker")

    def connect(session):
        connection = socket.create_connection(server.address, 30)
        with context.wrap_socket(connection, server_hostname="localhost", session=session) as client:
            client.sendall(b"a")
            assert client.recv(1) == b"a"
            return client.session, client.session_reused

    session = None
    with echo_server(files, version) as server:
        for should_resume in (False, True):
            server.closed.clear()
            session, has_resumed = await asyncio.to_thread(connect, session)
            assert has_resumed == should_resume
            await asyncio.wait_for(server.closed.wait(), 30)


async def test_connection_keeps_no_buffer_and_is_freed_without_collection(files):
    kept_transports = []
    with echo_server(files, on_connection=kept_transports.append) as server, ExitStack() as stack:
        stack.callback(gc.enable)
        stack.callback(tracemalloc.stop)
        gc.disable()
        tracemalloc.start(5)
        snapshot = await echo(server, files, [bytes(1 << 20)], tracemalloc.take_snapshot)
        assert server.session() is None
    traces = snapshot.filter_traces([tracemalloc.Filter(True, "*/danube_raft/etcd/grpc/*", all_frames=True)]).traces
    assert 0 < sum(trace.size for trace in traces) < 64 << 10


async def test_abandoned_connections_start_no_handshake(files, monkeypatch):
    # Without the delay, a round starts before the transport has seen the end of the input.
    loop, hello = asyncio.get_running_loop(), client_hello(files)
    call_later = loop.call_later
    monkeypatch.setattr(loop, "call_later", lambda s, *call: call_later(s, *call) if s else loop.call_soon(*call))
    monkeypatch.setattr(handshake_queue, "MIN_ROUND_S", 60)
    with echo_server(files) as server:
        for _ in range(20):
            with socket.create_connection(server.address) as client:
                client.sendall(hello)
        await echo(server, files, [b"a"])
    assert server.handshake_count == 1


async def test_silent_connections_and_partial_hellos_hold_no_slot(files, monkeypatch):
    monkeypatch.setattr(handshake_queue, "MAX_HANDSHAKES", 1)
    monkeypatch.setattr(handshake_queue, "SLOT_TIMEOUT_S", 60)
    hello = client_hello(files)
    with echo_server(files) as server, ExitStack() as clients:
        for size in (0, 1, 5, 100):
            reader, writer = await asyncio.open_connection(*server.address)
            clients.enter_context(closing(writer)).write(hello[:size])
        await echo(server, files, [b"a"])
        writer.write(hello[100:])
        assert await asyncio.wait_for(reader.read(1), 8) == hello[:1]


async def test_silent_connection_times_out(files, monkeypatch, caplog):
    monkeypatch.setattr(limits, "PREFACE_TIMEOUT_S", 0.01)
    with echo_server(files) as server:
        reader, writer = await asyncio.open_connection(*server.address)
        with closing(writer):
            assert await asyncio.wait_for(reader.read(), 30) == b""
    assert "timed out after 0.01 s" in caplog.text


@pytest.mark.parametrize("is_hello_complete", [True, False])
async def test_queued_connection_times_out_only_after_its_turn(files, monkeypatch, caplog, is_hello_complete):
    monkeypatch.setattr(limits, "PREFACE_TIMEOUT_S", 0.01)
    monkeypatch.setattr(handshake_queue, "MAX_HANDSHAKES", 1)
    hello = client_hello(files)
    with echo_server(files) as server, ExitStack() as stack:
        # The newer connections hold the slot until they time out.
        clients = [stack.enter_context(socket.create_connection(server.address, 30)) for _ in range(3)]
        for client, data in zip(clients, (hello if is_hello_complete else hello[:9], hello, hello), strict=True):
            client.sendall(data)
        responses = [await asyncio.to_thread(stack.enter_context(client.makefile("rb")).read) for client in clients]
    assert list(map(bool, responses)) == [is_hello_complete, True, True]
    assert caplog.text.count("timed out") == 3


@pytest.mark.parametrize(("size", "linger_s"), [(1 << 20, 60), (0, 0.01)])
async def test_close_delivers_all_output_and_ends_on_eof_or_timeout(files, monkeypatch, size, linger_s):
    monkeypatch.setattr(tls_transport, "LINGER_S", linger_s)

    def respond(transport):
        transport.pause_reading()
        transport.write(bytes(size))
        transport.close()

    def read_while_sending():
        client.settimeout(8)
        client.connect(server.address)
        received_bytes = 0
        while data := client.recv(1 << 16):
            received_bytes += len(data)
            client.sendall(b"window update")
        return received_bytes

    client = client_context(files, "broker").wrap_socket(socket.socket(), server_hostname="localhost")
    with client, echo_server(files, on_connection=respond) as server:
        assert await asyncio.to_thread(read_while_sending) == size
        if size:
            client.close()
        await asyncio.wait_for(server.closed.wait(), 8)
