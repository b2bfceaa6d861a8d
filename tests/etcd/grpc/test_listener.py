"""A burst of connections leaves the event loop time for its other work."""

import asyncio
import socket
from contextlib import ExitStack, closing

from danube_raft.etcd.grpc import listener


async def test_burst_of_connections_is_set_up_over_several_iterations(monkeypatch):
    monkeypatch.setattr(listener, "MAX_ACCEPTS_PER_ITERATION", 4)
    closed_protocols, accept_counts = [], [0]

    class Protocol(asyncio.Protocol):
        def connection_made(self, transport):
            transport.close()

        def connection_lost(self, _error):
            closed_protocols.append(self)

    def has_capacity(_host):
        accept_counts[-1] += 1
        return True

    server = socket.create_server(("127.0.0.1", 0))
    with closing(listener.Listener(server, Protocol, None, has_capacity, False)), ExitStack() as clients:
        for _ in range(20):
            clients.enter_context(socket.create_connection(server.getsockname()))
        async with asyncio.timeout(30):
            while len(closed_protocols) < 20:
                accept_counts.append(0)
                await asyncio.sleep(0)  # noqa: TID251 - one event-loop iteration
    assert (max(accept_counts), sum(accept_counts)) == (4, 20)
