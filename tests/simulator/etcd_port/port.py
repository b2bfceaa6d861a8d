"""The real etcd process on a virtual CPU. Only its sockets, its clocks and its view of the memory are replaced."""

import asyncio
import socket
import sys
from collections import deque
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

from danube_raft.etcd.api import process
from danube_raft.etcd.api.flow.node_socket import SOCKET_QUEUE_FRAMES
from danube_raft.etcd.grpc.headers import HeaderDecoder
from danube_raft.node.handler import INTERNAL_CLIENTS, INTERNAL_IDENTITY_PREFIX, KV, FromClient
from danube_raft.node.transport.client_port import MAX_RECEIVE_QUEUE
from tests.simulator.etcd_port.cpu import TCP_BYTES_PER_STEP, BusyLoop, Cpu
from tests.simulator.etcd_port.node import IPC_DELAY_US
from tests.simulator.schedule import MS

NETWORK_DELAY_US = 200
SOCKET_BUFFER_BYTES = 1 << 20
MAX_READ_BYTES = 256 << 10
"""As in asyncio."""
MAX_STOP_US = 30_000 * MS
PORT_IDENTITY = INTERNAL_IDENTITY_PREFIX + b"etcd"


class SimulatedNodeSocket:
    """Replaces `NodeSocket`."""

    def __init__(self, port, node, config, _address, _keys, callbacks):
        self.is_closed = False
        self.is_blocked = False
        self._port = port
        self._kv_server = node.processes[KV]
        self._config = config
        self._callbacks = callbacks
        self._bodies = deque()
        self._travelling_count = 0
        node.on_reply = self._on_reply

    def _on_reply(self, body):
        self._bodies.append(body)
        self._port.loop.poll_reader(self.receive)

    def receive(self):
        cpu = self._port.cpu
        cpu.charge_system_call()
        deadline_us = cpu.now_us() + self._config.drain_max_ms * MS
        while self._bodies:
            if cpu.now_us() > deadline_us:
                self._port.loop.poll_reader(self.receive)
                return
            body = self._bodies.popleft()
            cpu.charge_system_call(len(body))
            self._callbacks.on_message(body)
        if self.is_blocked and self.is_writable():
            self._callbacks.on_writable()

    def is_writable(self):
        queued_count = self._travelling_count + len(self._kv_server.frames_by_edge[INTERNAL_CLIENTS])
        return queued_count < SOCKET_QUEUE_FRAMES + MAX_RECEIVE_QUEUE

    def send(self, user, body):
        cpu = self._port.cpu
        schedule = self._port.loop.schedule
        if not self.is_writable():
            self.is_blocked = True
            schedule.after(MS, self._notify_when_writable)
            return False
        cpu.charge_system_call(len(body))
        self._travelling_count += 1
        envelope = (PORT_IDENTITY, user, b"") if user else (PORT_IDENTITY,)
        # The copy stands for ZeroMQ's.
        schedule.at(cpu.now_us() + IPC_DELAY_US, self._deliver, FromClient(envelope, memoryview(bytearray(body))))
        return True

    def _deliver(self, message):
        self._travelling_count -= 1
        self._kv_server.deliver(INTERNAL_CLIENTS, message)

    def _notify_when_writable(self):
        if self.is_writable():
            self._port.loop.poll_reader(self.receive)
        else:
            self._port.loop.schedule.after(MS, self._notify_when_writable)

    def close(self):
        self.is_closed = True


class SimulatedTransport(asyncio.Transport):
    """A TCP connection. The client fills `buffer`, and reads whatever the port writes."""

    def __init__(self, port, client, host, user):
        certificate = {"subject": ((("commonName", user),),), "serialNumber": "01"}
        session = SimpleNamespace(getpeercert=lambda: certificate) if user else None
        super().__init__(
            {"peername": (host, 1), "ssl_object": session, "socket": SimpleNamespace(family=socket.AF_UNIX)}
        )
        self.buffer = bytearray()
        self._port = port
        self._client = client
        self._protocol = None
        self._is_paused = False
        self._is_closing = False
        port.loop.call_soon(self._accept)

    def _accept(self):
        self._protocol = self._port.create_protocol()
        self._protocol.connection_made(self)

    @property
    def has_room(self):
        return len(self.buffer) < SOCKET_BUFFER_BYTES

    def notify_port(self):
        if self.buffer and not self._is_paused:
            self._port.loop.poll_reader(self._read)

    def _read(self):
        if self._is_paused or self._is_closing or not self.buffer:
            return
        data = bytes(self.buffer[:MAX_READ_BYTES])
        del self.buffer[:MAX_READ_BYTES]
        self._port.cpu.charge_system_call(len(data), TCP_BYTES_PER_STEP)
        self._call_client(self._client.send_frames)
        self._protocol.data_received(data)
        self.notify_port()

    def _call_client(self, callback, *args):
        self._port.loop.schedule.at(self._port.cpu.now_us() + NETWORK_DELAY_US, callback, *args)

    def write(self, data):
        self._port.cpu.charge_system_call(len(data), TCP_BYTES_PER_STEP)
        self._call_client(self._client.receive, bytes(data))

    def get_write_buffer_size(self):
        return 0

    def pause_reading(self):
        self._is_paused = True

    def resume_reading(self):
        self._is_paused = False
        self.notify_port()

    def is_closing(self):
        return self._is_closing

    def close(self):
        if not self._is_closing:
            self._is_closing = True
            self._port.loop.call_soon(self._protocol.connection_lost, None)
            self._call_client(self._client.on_connection_lost)

    abort = close


class Port:
    """Starts the etcd process of a node that serves. `create_protocol` is set once it listens."""

    def __init__(self, schedule, node, memory, exit_stack):
        self.cpu = Cpu(schedule, memory.record_usage)
        self.loop = BusyLoop(schedule, self.cpu)
        self.create_protocol = None
        self._memory = memory

        replacements = {
            "monotonic": self.cpu.monotonic,
            "thread_time": self.cpu.thread_time,
            "cpu_times": self.cpu.cpu_times,
            "read_memory_limit": memory.read_limit,
            "read_descriptor_limit": lambda: 1 << 16,
            "NodeSocket": partial(SimulatedNodeSocket, self, node),
            "Listener": self._create_listener,
            "listen_on_urls": self._listen_on_urls,
        }
        for module_name, module in list(sys.modules.items()):
            if module_name.startswith("danube_raft.etcd."):
                for name in replacements.keys() & vars(module).keys():
                    exit_stack.enter_context(patch.object(module, name, replacements[name]))
        exit_stack.enter_context(patch.object(sys, "stdin", SimpleNamespace(fileno=lambda: 0)))
        exit_stack.enter_context(patch.dict(HeaderDecoder.cache, clear=True))

        task = self.loop.create_task(self._run(node.boot))
        task.add_done_callback(lambda _: task.cancelled() or task.result())
        exit_stack.callback(self._stop)

    async def _run(self, boot):
        supervisor_edge = SimpleNamespace(send=lambda _messages: None)
        selector = SimpleNamespace(call_at_iteration_end=self.loop.call_at_iteration_end)
        await process._EtcdProcess(boot, supervisor_edge, selector).run()

    def _stop(self):
        for task in asyncio.all_tasks(self.loop):
            task.cancel()
        schedule = self.loop.schedule
        deadline = schedule.now + MAX_STOP_US
        while asyncio.all_tasks(self.loop) and schedule.now < deadline:
            schedule.run_until(schedule.now + 10 * MS)

    async def _listen_on_urls(self, grpc_port, _config, setting_name, serve, *_):
        if setting_name == "etcd_listen":
            await grpc_port.listen(None, serve=serve)
        return []

    def _create_listener(self, _socket, create_protocol, *_):
        self.create_protocol = create_protocol
        return SimpleNamespace(pending_protocols={}, close=lambda: None)

    def connect(self, client, host, user):
        transport = SimulatedTransport(self, client, host, user)
        self._memory.socket_buffers.append(transport.buffer)
        return transport
