"""A pipelined writer for benchmarks: many puts in flight on one connection, at full speed or at a fixed rate.

It never retries. A put that is rejected or gets no response aborts the measurement.
"""

import time
from itertools import islice

from danube_raft.client.core.call import decode_error
from danube_raft.client.core.link import open_context, open_dealer
from danube_raft.errors import Timeout
from danube_raft.wire import client as wire

BODY_REQUESTS = 200
TIMEOUT_MS = 30_000
PERIOD_S = 0.01


class PipelinedWriter:
    """Puts to one node."""

    def __init__(self, endpoint):
        self._context = open_context()
        self._socket = open_dealer(self._context, None)
        self._socket.connect(f"tcp://{endpoint}")
        self._next_request_id = 1
        self._sent_at = {}
        self.latencies = []
        """The latency of every put so far, in seconds."""

    def write(self, puts, window=2_000):
        """Send all puts as fast as the node acknowledges them. Returns their number."""
        initial_count = len(self.latencies)
        unsent = iter(puts)
        while batch := list(islice(unsent, BODY_REQUESTS)):
            self._send(batch)
            while len(self._sent_at) > window - BODY_REQUESTS:
                self._receive(TIMEOUT_MS)
        self.wait()
        return len(self.latencies) - initial_count

    def pace(self, puts, rate, until):
        """Send `rate` puts per second in small bodies, regardless of latency, until `until` returns true."""
        count = round(rate * PERIOD_S)
        next_send_at = time.monotonic()
        while not until():
            self._send(list(islice(puts, count)))
            next_send_at += PERIOD_S
            while True:
                remaining_s = next_send_at - time.monotonic()
                if self._socket.poll(max(0, round(remaining_s * 1_000))):
                    self._receive(0)
                elif remaining_s <= 0:
                    break
        self.wait()

    def wait(self):
        while self._sent_at:
            self._receive(TIMEOUT_MS)

    def _send(self, puts):
        body = []
        now = time.monotonic()
        for key, value in puts:
            body.append(wire.pack_request("put", self._next_request_id, key, value, timeout_ms=TIMEOUT_MS))
            self._sent_at[self._next_request_id] = now
            self._next_request_id += 1
        self._socket.send_multipart([b"", b"".join(body)])

    def _receive(self, wait_ms):
        if not self._socket.poll(wait_ms):
            raise Timeout(f"{len(self._sent_at)} puts were not answered within {wait_ms} ms")
        while self._socket.poll(0):
            body = self._socket.recv_multipart()[-1]
            now = time.monotonic()
            for reply in wire.unpack_replies(body):
                if reply[wire.REPLY_STATUS] != wire.STATUS_OK:
                    raise decode_error(reply)
                self.latencies.append(now - self._sent_at.pop(reply[wire.REPLY_REQUEST_ID]))

    def close(self):
        self._context.destroy(linger=0)
