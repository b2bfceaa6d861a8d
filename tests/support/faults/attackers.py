"""Abusive clients, and measurements of their effect on a node's memory and on the latency of ordinary clients."""

import threading
import time
from contextlib import contextmanager
from pathlib import Path

import zmq

from danube_raft.wire.client import pack_request

MIB = 1 << 20


def peak_mib(node, child="kv-server"):
    """The peak memory of this process of the node, in MiB."""
    process = node.child(child)
    assert process is not None, f"the {child} runs"
    (line,) = [line for line in Path(f"/proc/{process.pid}/status").read_text().splitlines() if "VmHWM" in line]
    return int(line.split()[1]) >> 10


def pack_requests(op, *arguments, count=1, **header):
    """A body with `count` requests that differ only in their request IDs."""
    return b"".join(pack_request(op, request_id, *arguments, **header) for request_id in range(1, count + 1))


class Attacker:
    """A connection that sends bodies continuously, and either reads all responses or none."""

    def __init__(self, context, endpoint, bodies, reads):
        self._socket = context.socket(zmq.DEALER)
        self._socket.linger = 0
        self._socket.sndhwm = 4
        if not reads:
            self._socket.rcvhwm = 1
        self._socket.connect(f"tcp://{endpoint}")
        self._bodies = bodies
        self._reads_responses = reads
        self._stopping = threading.Event()
        self.sent = 0
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self):
        while not self._stopping.is_set():
            if self._socket.poll(20, zmq.POLLOUT):
                self._socket.send_multipart((b"", self._bodies[self.sent % len(self._bodies)]), copy=False)
                self.sent += 1
            while self._reads_responses and self._socket.poll(0):
                self._socket.recv(copy=False)
        self._socket.close()

    def stop(self):
        self._stopping.set()
        self._thread.join()


@contextmanager
def attack(node, *bodies, connections=1, reads=True):
    """Send these bodies in rotation, on several connections, for the duration of the `with` block."""
    with zmq.Context() as context:
        attackers = [Attacker(context, node.endpoint, bodies, reads) for _ in range(connections)]
        try:
            yield attackers
        finally:
            for attacker in attackers:
                attacker.stop()


def max_cpu_wait_ms(node, operation, seconds):
    """Repeat the operation for `seconds`, and return the most CPU time that the kv-server spent during one call.

    That is the latency on an idle machine. Unlike the latency, it does not grow when other processes take the CPU.
    """
    kv_server = node.child("kv-server")
    max_cpu_s, deadline = 0.0, time.monotonic() + seconds
    while time.monotonic() < deadline:
        cpu_s_before = sum(kv_server.cpu_times()[:2])
        operation()
        max_cpu_s = max(max_cpu_s, sum(kv_server.cpu_times()[:2]) - cpu_s_before)
    return max_cpu_s * 1_000
