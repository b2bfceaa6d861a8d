"""The port on real sockets."""

import asyncio
import socket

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
            is_quick = connection._transport.get_extra_info("socket").getsockopt(
                socket.IPPROTO_TCP, socket.TCP_NODELAY
            )
            writer.close()
            await port.leave(0)
            return is_quick

    assert asyncio.run(run())
