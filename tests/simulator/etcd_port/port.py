"""The real etcd process on a virtual CPU. Only its sockets, its clocks and its view of the memory are replaced."""

import asyncio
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
from tests.simulator.etcd_port.cpu import BusyLoop, Cpu
from tests.simulator.etcd_port.node import IPC_DELAY_US
from tests.simulator.etcd_port.transport import LinkTransport, SimulatedTransport
from tests.simulator.schedule import MS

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
        etcd_process = process._EtcdProcess(boot, supervisor_edge, selector)
        self._memory.port_link = etcd_process._node_link
        await etcd_process.run()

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

    def connect(self, client, host, user, link):
        if link is None:
            transport = SimulatedTransport(self, client, host, user)
        else:
            transport = LinkTransport(self, client, host, user, link)
        self._memory.socket_buffers += transport.socket_buffers
        return transport
