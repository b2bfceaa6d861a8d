"""The port on real sockets."""

import asyncio
import socket
from contextlib import asynccontextmanager

import pytest
from h2.connection import H2Connection
from h2.events import DataReceived, PingAckReceived, StreamEnded

from danube_raft.etcd.grpc import limits
from danube_raft.etcd.grpc import port as port_module
from danube_raft.etcd.grpc.frames import END_HEADERS, END_STREAM, FrameType, pack_frame
from danube_raft.etcd.grpc.headers import ZERO_TABLE_SIZE_UPDATE, encode_header
from danube_raft.etcd.grpc.port import GrpcPort
from tests.etcd.api.event_loop import next_iteration
from tests.support.etcd.http2_client import REQUEST


def test_connection_has_tcp_nodelay():
    """With Nagle's algorithm, a put took 40 ms instead of two."""

    async def run():
        with socket.socket() as bound_socket:
            bound_socket.bind(("127.0.0.1", 0))
            arrivals = asyncio.get_running_loop().create_future()
            port = GrpcPort(arrivals.set_result, 10)
            await port.listen(bound_socket)
            _, writer = await asyncio.open_connection(*bound_socket.getsockname())
            writer.write(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
            await arrivals
            (connection,) = port.connections
            has_nodelay = connection._transport.get_extra_info("socket").getsockopt(
                socket.IPPROTO_TCP, socket.TCP_NODELAY
            )
            writer.close()
            await port.drain(0)
            return has_nodelay

    assert asyncio.run(run())


@asynccontextmanager
async def port_with_unread_responses(sizes):
    """A port whose limits only the test checks. Each response has its own HTTP/2 client, which reads nothing."""
    arrivals = asyncio.Queue()
    writers = []
    exchanges = []
    with socket.socket() as bound_socket:
        bound_socket.bind(("127.0.0.1", 0))
        port = GrpcPort(arrivals.put_nowait, 10)
        await port.listen(bound_socket)
        port._limit_check_timer.cancel()
        try:
            for size in sizes:
                client = H2Connection()
                client.initiate_connection()
                client.send_headers(1, REQUEST, end_stream=True)
                _, writer = await asyncio.open_connection(*bound_socket.getsockname())
                writers.append(writer)
                writer.write(client.data_to_send())

                exchange = await arrivals.get()
                exchanges.append(exchange)
                exchange.send_headers(200, {})
                exchange.write(bytes(size))
            yield port, exchanges
        finally:
            for writer in writers:
                writer.close()
            await port.drain(0)


async def check_limits(port, count):
    for _ in range(count):
        port._enforce_connection_limits()
        port._limit_check_timer.cancel()
        await next_iteration()


@pytest.mark.parametrize(("share_mib", "closed_count"), [(12, 0), (10, 1), (5, 2)])
async def test_largest_stalled_connections_are_closed_while_the_share_is_full(share_mib, closed_count):
    async with port_with_unread_responses([0, 1 << 20, 2 << 20, 3 << 20, 4 << 20]) as (port, exchanges):
        port.buffers.memory.response_bytes = share_mib << 20
        await check_limits(port, port_module.STOPPED_READER_CHECKS - 1)
        assert not any(each.is_finished for each in exchanges), "a pause closes nothing"
        await check_limits(port, 2)
        assert [each.is_finished for each in exchanges] == [False] * (5 - closed_count) + [True] * closed_count
    await next_iteration()
    assert port.buffers.total_bytes == 0


@pytest.mark.parametrize("is_read_waiting", [False, True])
async def test_stalled_large_responses_are_closed_only_if_another_read_waits(is_read_waiting):
    async with port_with_unread_responses([100_000] * 3) as (port, exchanges):
        port.buffers.memory.response_bytes = 10 << 20
        for exchange, size_mib in zip(exchanges, (0, 1, 4), strict=True):
            exchange.held_bytes = size_mib << 20
        port.buffers.are_calls_waiting = lambda: is_read_waiting
        await check_limits(port, port_module.STOPPED_READER_CHECKS + 1)
        assert [each.is_finished for each in exchanges] == [False, False, is_read_waiting]


@pytest.mark.parametrize("is_reading", [False, True])
async def test_connection_that_reads_at_all_is_not_closed(is_reading):
    read_frame = pack_frame(FrameType.WINDOW_UPDATE, 0, 0, bytes((0, 0, 0, 1)))
    read_frame += pack_frame(FrameType.WINDOW_UPDATE, 0, 1, bytes((0, 0, 0, 1)))
    async with port_with_unread_responses([4 << 20]) as (port, (exchange,)):
        port.buffers.memory.response_bytes = 1 << 20
        (connection,) = port.connections
        for _ in range(2 * port_module.STOPPED_READER_CHECKS):
            connection.data_received(read_frame if is_reading else pack_frame(FrameType.PING, 0, 0, bytes(8)))
            await check_limits(port, 1)
        assert exchange.is_finished != is_reading


async def test_results_that_one_connection_has_not_read_do_not_fill_the_share():
    async with port_with_unread_responses([0]) as (port, (exchange,)):
        port.buffers.memory.update(512 << 20, 220 << 20)
        exchange.write(bytes(2 * port.buffers.memory.response_bytes))
        assert not port.buffers.is_full


async def test_only_a_port_with_traffic_reports_it():
    async with port_with_unread_responses([0]) as (port, _):
        reports = []
        port.on_traffic = lambda: reports.append(True)
        await next_iteration()
        await check_limits(port, 3)
        assert reports == [True]


@pytest.mark.parametrize("writes_again", [True, False])
async def test_http1_backlog_excludes_what_the_client_has_read(writes_again):
    """Otherwise watches of the JSON gateway would pause although the port has room."""
    arrivals = asyncio.Queue()
    with socket.socket() as bound_socket, socket.socket() as client_socket:
        bound_socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        client_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        bound_socket.bind(("127.0.0.1", 0))
        port = GrpcPort(arrivals.put_nowait, 10)
        await port.listen(bound_socket)
        port._limit_check_timer.cancel()
        client_socket.connect(bound_socket.getsockname())
        reader, writer = await asyncio.open_connection(sock=client_socket)
        writer.write(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
        exchange = await arrivals.get()
        exchange.send_headers(200, {})
        for _ in range(16):
            exchange.write(bytes(1 << 20))
        assert exchange.connection_unsent_bytes > 14 << 20

        await asyncio.wait_for(reader.readexactly(10 << 20), 30)
        if writes_again:
            exchange.write(b"event")
            await next_iteration()
        else:
            port._enforce_connection_limits()
        assert 3 << 20 < exchange.connection_unsent_bytes < 7 << 20
        writer.close()
        await port.drain(0)


@pytest.mark.parametrize("has_next_response", [True, False])
async def test_ping_ack_is_sent_with_next_response_or_after_delay(monkeypatch, has_next_response):
    monkeypatch.setattr(port_module, "MAX_FLUSH_DELAY_S", 3_600 if has_next_response else 0.001)
    arrivals, client = asyncio.Queue(), H2Connection()

    async def events_until(kind):
        events = []
        while kind not in events:
            events += map(type, client.receive_data(await asyncio.wait_for(reader.read(1 << 16), 30)))
        return events

    async def request(stream_id):
        client.send_headers(stream_id, REQUEST, end_stream=True)
        writer.write(client.data_to_send())
        return await arrivals.get()

    def respond(exchange):
        exchange.send_headers(200, {})
        exchange.write(b"response")
        exchange.finish()

    with socket.socket() as bound_socket:
        bound_socket.bind(("127.0.0.1", 0))
        port = GrpcPort(arrivals.put_nowait, 10)
        await port.listen(bound_socket)
        reader, writer = await asyncio.open_connection(*bound_socket.getsockname())
        client.initiate_connection()
        respond(await request(1))
        await events_until(StreamEnded)
        client.ping(bytes(8))
        second = await request(3)
        if has_next_response:
            (connection,) = port.connections
            assert connection._output_chunks, "the ack was sent in a separate packet"
            respond(second)
        assert (DataReceived in await events_until(PingAckReceived)) == has_next_response
        writer.close()
        await port.drain(0)


@pytest.mark.parametrize("count", [200, 2_000])
async def test_request_burst_is_served_in_order_across_event_loop_iterations(monkeypatch, count):
    monkeypatch.setattr(port_module, "INPUT_BUDGET_S", 0)
    monkeypatch.setattr(port_module, "INPUT_CHUNK_BYTES", 100)
    loop, client = asyncio.get_running_loop(), H2Connection()
    arrivals, iteration_exchanges, iteration_sizes = asyncio.Queue(), [], []

    def end_iteration():
        iteration_sizes.append(len(iteration_exchanges))
        iteration_exchanges.clear()

    def serve(exchange):
        if not iteration_exchanges:
            loop.call_soon(end_iteration)
        iteration_exchanges.append(exchange)
        arrivals.put_nowait(exchange.stream_id)

    client.initiate_connection()
    client.send_headers(1, REQUEST, end_stream=True)
    preface_bytes = client.data_to_send()
    block = ZERO_TABLE_SIZE_UPDATE + b"".join(encode_header(*field) for field in REQUEST)
    stream_ids = range(3, 2 * count, 2)
    requests = [pack_frame(FrameType.HEADERS, END_HEADERS | END_STREAM, stream_id, block) for stream_id in stream_ids]
    with socket.socket() as bound_socket:
        bound_socket.bind(("127.0.0.1", 0))
        port = GrpcPort(serve, 10)
        await port.listen(bound_socket)
        _, writer = await asyncio.open_connection(*bound_socket.getsockname())
        async with asyncio.timeout(30):
            writer.write(preface_bytes + b"".join(requests[:-1]))
            assert [await arrivals.get() for _ in stream_ids] == [1, *stream_ids[:-1]]
            # The connection reads again after its backlog.
            writer.write(requests[-1])
            assert await arrivals.get() == stream_ids[-1]
        writer.close()
        await port.drain(0)
    assert max(iteration_sizes) <= 2


def closed_future(exchange):
    closed = asyncio.get_running_loop().create_future()
    exchange.on_close = lambda: closed.set_result(None)
    return closed


async def test_slow_uploads_are_closed_before_a_larger_new_upload():
    arrivals, writers, exchanges = asyncio.Queue(), [], []
    with socket.socket() as bound_socket:
        bound_socket.bind(("127.0.0.1", 0))
        port = GrpcPort(arrivals.put_nowait, 10)
        await port.listen(bound_socket)
        port._limit_check_timer.cancel()
        port.buffers.memory.request_bytes = 5_000
        for size in (1_000, 2_000, 3_000):
            writers.append((await asyncio.open_connection(*bound_socket.getsockname()))[1])
            writers[-1].write(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 9000\r\n\r\n")
            exchanges.append(await arrivals.get())
            exchanges[-1].set_partial_bytes(size)
            port._shed_connections()
        await asyncio.wait(map(closed_future, exchanges), timeout=10, return_when=asyncio.FIRST_COMPLETED)
        were_closed = [each.is_finished for each in exchanges]
        for writer in writers:
            writer.close()
        await port.drain(0)
    assert were_closed == [False, True, False]


async def test_bandwidth_ping_is_acknowledged_only_after_enough_output():
    arrivals, client = asyncio.Queue(), H2Connection()
    port, bound_socket = GrpcPort(arrivals.put_nowait, 10), socket.create_server(("127.0.0.1", 0))

    async def respond(size):
        """Return the types of the events that the client receives, up to the end of this data."""
        exchange.write(bytes(size))
        events = []
        while sum(len(event.data) for event in events if isinstance(event, DataReceived)) < size:
            events += client.receive_data(await reader.read(1 << 16))
        return [type(event) for event in events]

    await port.listen(bound_socket)
    reader, writer = await asyncio.open_connection(*bound_socket.getsockname())
    client.initiate_connection()
    client.send_headers(1, REQUEST, end_stream=True)
    writer.write(client.data_to_send())
    exchange = await arrivals.get()
    exchange.send_headers(200, {})
    await respond(1)

    (connection,) = port.connections
    ping = pack_frame(FrameType.PING, 0, 0, port_module.GO_BANDWIDTH_PING_ACK[-8:])
    for _ in range(2):
        connection.data_received(ping)
        assert await respond(port_module.BANDWIDTH_PING_INTERVAL_BYTES // 2) == [DataReceived]
        assert await respond(port_module.BANDWIDTH_PING_INTERVAL_BYTES // 2) == [PingAckReceived, DataReceived]

    # During a large response, the ack keeps its position, from which the client computes its window.
    await respond(port_module.BANDWIDTH_PING_INTERVAL_BYTES)
    connection.data_received(ping)
    assert await respond(1) == [PingAckReceived, DataReceived]
    writer.close()
    await port.drain(0)
    await writer.wait_closed()


async def test_limit_check_visits_only_active_connections():
    arrivals, client = asyncio.Queue(), H2Connection()
    port, bound_socket = GrpcPort(arrivals.put_nowait, 10), socket.create_server(("127.0.0.1", 0))

    def count_active_after_check():
        connection.flush()
        port._limit_check_timer.cancel()
        port._enforce_connection_limits()
        return len(port.active_connections)

    await port.listen(bound_socket)
    _, silent_writer = await asyncio.open_connection(*bound_socket.getsockname())
    _, writer = await asyncio.open_connection(*bound_socket.getsockname())
    client.initiate_connection()
    client.send_headers(1, REQUEST, end_stream=True)
    writer.write(client.data_to_send())
    exchange = await arrivals.get()
    (connection,) = (each for each in port.connections if not each.is_idle)
    exchange.write(bytes(exchange.window))
    assert count_active_after_check() == 1, "only the silent connection has a running timeout"

    connection.data_received(pack_frame(FrameType.PING, 0, 0, port_module.GO_BANDWIDTH_PING_ACK[-8:]))
    assert (connection._output_chunks, port._delayed_flush_connections) == ([port_module.GO_BANDWIDTH_PING_ACK], set())
    assert connection in port.active_connections
    exchange.connection._remaining_rst_stream_budget -= 2 * limits.MAX_STREAM_RESETS_PER_S
    assert [count_active_after_check() for _ in range(2)] == [2, 1]

    exchange.write(b"queued without any traffic, because the window is full")
    assert [count_active_after_check() for _ in range(2)] == [2, 2]
    silent_writer.close()
    writer.close()
    await port.drain(0)
