"""The port on real sockets."""

import asyncio
import socket

import pytest
from h2.connection import H2Connection
from h2.events import DataReceived, PingAckReceived, StreamEnded
from http2_client import REQUEST

from danube_raft.grpc import limits
from danube_raft.grpc import port as port_module
from danube_raft.grpc.frames import END_HEADERS, END_STREAM, FrameType, pack_frame
from danube_raft.grpc.headers import ZERO_TABLE_SIZE, encode_header
from danube_raft.grpc.port import GrpcPort


def test_each_answer_leaves_at_once():
    """With Nagle's algorithm, a put took 40 ms instead of two."""

    async def run():
        with socket.socket() as bound:
            bound.bind(("127.0.0.1", 0))
            served = asyncio.get_running_loop().create_future()
            port = GrpcPort(served.set_result, 10)
            await port.listen(bound)
            _, writer = await asyncio.open_connection(*bound.getsockname())
            writer.write(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
            await served
            (connection,) = port.connections
            is_quick = connection._transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
            writer.close()
            await port.drain(0)
            return is_quick

    assert asyncio.run(run())


async def test_clients_that_read_nothing_share_one_limit(monkeypatch):
    """Each stays below the limit of a connection, and together they could fill the memory."""
    monkeypatch.setattr(limits, "PORT_BUFFER_BYTES", 5 << 20)
    served, writers = asyncio.Queue(), []
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        port = GrpcPort(served.put_nowait, 10)
        await port.listen(bound)
        port._check_timer.cancel()
        exchanges = []
        for size in (0, 1 << 20, 2 << 20, 3 << 20, 4 << 20):
            client = H2Connection()
            client.initiate_connection()
            client.send_headers(1, REQUEST, end_stream=True)
            writers.append((await asyncio.open_connection(*bound.getsockname()))[1])
            writers[-1].write(client.data_to_send())
            exchanges.append(await served.get())
            exchanges[-1].send_headers(200, {})
            exchanges[-1].write(bytes(size))
        port._check()
        await asyncio.gather(*map(closing, exchanges[3:]))
        assert [each.is_finished for each in exchanges] == [False, False, False, True, True]
        for writer in writers:
            writer.close()
        await port.drain(0)


@pytest.mark.parametrize("has_next_response", [True, False])
async def test_the_ack_of_a_ping_after_a_response_leaves_with_the_next_response_or_after_a_delay(
    monkeypatch, has_next_response
):
    monkeypatch.setattr(port_module, "DELAYED_FLUSH_S", 3_600 if has_next_response else 0.001)
    served, client = asyncio.Queue(), H2Connection()

    async def events_until(kind):
        events = []
        while kind not in events:
            events += map(type, client.receive_data(await asyncio.wait_for(reader.read(1 << 16), 30)))
        return events

    async def request(number):
        client.send_headers(number, REQUEST, end_stream=True)
        writer.write(client.data_to_send())
        return await served.get()

    def respond(exchange):
        exchange.send_headers(200, {})
        exchange.write(b"response")
        exchange.finish()

    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        port = GrpcPort(served.put_nowait, 10)
        await port.listen(bound)
        reader, writer = await asyncio.open_connection(*bound.getsockname())
        client.initiate_connection()
        respond(await request(1))
        await events_until(StreamEnded)
        client.ping(bytes(8))
        second = await request(3)
        if has_next_response:
            (connection,) = port.connections
            assert connection._output, "the ack has left in a packet of its own"
            respond(second)
        assert (DataReceived in await events_until(PingAckReceived)) == has_next_response
        writer.close()
        await port.drain(0)


@pytest.mark.parametrize("count", [200, 2_000])
async def test_a_burst_of_requests_is_served_in_order_and_a_bounded_part_in_each_iteration(monkeypatch, count):
    monkeypatch.setattr(port_module, "INPUT_BUDGET_S", 0)
    monkeypatch.setattr(port_module, "CHUNK_BYTES", 100)
    loop, client = asyncio.get_running_loop(), H2Connection()
    served, iteration, sizes = asyncio.Queue(), [], []

    def end_iteration():
        sizes.append(len(iteration))
        iteration.clear()

    def serve(exchange):
        if not iteration:
            loop.call_soon(end_iteration)
        iteration.append(exchange)
        served.put_nowait(exchange.stream_id)

    client.initiate_connection()
    client.send_headers(1, REQUEST, end_stream=True)
    opening = client.data_to_send()
    block = ZERO_TABLE_SIZE + b"".join(encode_header(*field) for field in REQUEST)
    numbers = range(3, 2 * count, 2)
    requests = [pack_frame(FrameType.HEADERS, END_HEADERS | END_STREAM, number, block) for number in numbers]
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        port = GrpcPort(serve, 10)
        await port.listen(bound)
        _, writer = await asyncio.open_connection(*bound.getsockname())
        async with asyncio.timeout(30):
            writer.write(opening + b"".join(requests[:-1]))
            assert [await served.get() for _ in numbers] == [1, *numbers[:-1]]
            # The connection reads again after its backlog.
            writer.write(requests[-1])
            assert await served.get() == numbers[-1]
        writer.close()
        await port.drain(0)
    assert max(sizes) <= 2


def closing(exchange):
    closed = asyncio.get_running_loop().create_future()
    exchange.on_close = lambda: closed.set_result(None)
    return closed
