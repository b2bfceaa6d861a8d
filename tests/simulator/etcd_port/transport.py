"""The TCP connections of the port, as asyncio presents them to it.

The write buffer of a transport counts as the node's memory. Its `socket_buffers` do not, because they stand for the
kernels and the wire.
"""

import asyncio
import socket
from types import SimpleNamespace

from tests.simulator.etcd_port.cpu import TCP_BYTES_PER_STEP
from tests.simulator.etcd_port.link import Pipe

NETWORK_DELAY_US = 200
SOCKET_BUFFER_BYTES = 1 << 20
MAX_READ_BYTES = 256 << 10
HIGH_WATER_BYTES = 64 << 10
LOW_WATER_BYTES = 16 << 10
"""These three are as in asyncio."""


class SimulatedTransport(asyncio.Transport):
    """A TCP connection of unlimited bandwidth. The client fills `buffer`, and reads whatever the port writes."""

    def __init__(self, port, client, host, user):
        certificate = {"subject": ((("commonName", user),),), "serialNumber": "01"}
        session = SimpleNamespace(getpeercert=lambda: certificate) if user else None
        super().__init__(
            {"peername": (host, 1), "ssl_object": session, "socket": SimpleNamespace(family=socket.AF_UNIX)}
        )
        self.buffer = bytearray()
        self.socket_buffers = [self.buffer]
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


class LinkTransport(SimulatedTransport):
    """A TCP connection over a `Link`. The client reads whatever arrives."""

    def __init__(self, port, client, host, user, link):
        super().__init__(port, client, host, user)
        self._schedule = port.loop.schedule
        self._uplink = Pipe(self._schedule, link, link.upload_bytes_per_s, self._poll_input)
        self._downlink = Pipe(self._schedule, link, link.download_bytes_per_s, self._deliver_output)
        self.buffer = self._uplink.buffer
        self.socket_buffers = [self._uplink.buffer, self._downlink.buffer]
        self._write_buffer = bytearray()
        self._is_writing_paused = False
        self._is_closed = False

    def stop(self):
        """Let nothing more arrive in either direction, as if the client's process were suspended."""
        self._uplink.is_stopped = True
        self._downlink.is_stopped = True

    # ---------------------------------------------------------------- from the client

    @property
    def has_room(self):
        return self._uplink.room_bytes > 0

    def notify_port(self):
        self._uplink.transmit()

    def resume_reading(self):
        self._is_paused = False
        self._poll_input()

    def _poll_input(self):
        if self._uplink.arrived_bytes and not self._is_paused:
            self._port.loop.poll_reader(self._read)

    def _read(self):
        if self._is_paused or self._is_closing or not self._uplink.arrived_bytes:
            return
        data = self._uplink.take(MAX_READ_BYTES)
        self._port.cpu.charge_system_call(len(data), TCP_BYTES_PER_STEP)
        self._call_client(self._client.send_frames)
        self._protocol.data_received(data)
        self._poll_input()

    # ---------------------------------------------------------------- to the client

    def write(self, data):
        if self._is_closed:
            return
        sent_bytes = 0 if self._write_buffer else self._send(data)
        self._write_buffer += memoryview(data)[sent_bytes:]
        if len(self._write_buffer) > HIGH_WATER_BYTES and not self._is_writing_paused:
            self._is_writing_paused = True
            self._protocol.pause_writing()

    def get_write_buffer_size(self):
        return len(self._write_buffer)

    def _send(self, data):
        """Pass as much to the kernel as it has room for, and return that size."""
        accepted = data[: self._downlink.room_bytes]
        self._port.cpu.charge_system_call(len(accepted), TCP_BYTES_PER_STEP)
        self._downlink.buffer += accepted
        self._schedule.at(self._port.cpu.now_us(), self._downlink.transmit)
        return len(accepted)

    def _deliver_output(self):
        self._client.receive(self._downlink.take(self._downlink.arrived_bytes))
        # Linux reports a socket as writable once a third of its buffer is free.
        if self._write_buffer and 2 * self._downlink.room_bytes >= len(self._downlink.buffer):
            self._port.loop.poll_reader(self._on_writable)

    def _on_writable(self):
        if not self._write_buffer:
            return
        del self._write_buffer[: self._send(self._write_buffer)]
        if self._is_writing_paused and len(self._write_buffer) <= LOW_WATER_BYTES:
            self._is_writing_paused = False
            self._protocol.resume_writing()
        if self._is_closing and not self._write_buffer:
            self.abort()

    def close(self):
        self._is_closing = True
        if not self._write_buffer:
            self.abort()

    def abort(self):
        if not self._is_closed:
            self._is_closing = True
            self._is_closed = True
            self._write_buffer.clear()
            self._port.loop.call_soon(self._protocol.connection_lost, None)
            self._call_client(self._downlink.call_after_arrival, self._client.on_connection_lost)
