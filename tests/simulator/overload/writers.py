"""The applications that put values, one for each entry node, and a record of what they have sent.

Each value is random, so that it identifies its put and cannot be compressed. Client links have unlimited bandwidth.
"""

from dataclasses import dataclass
from itertools import cycle

from danube_raft.client.core.call import decode_error
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.errors import Rejected
from danube_raft.wire import codec
from danube_raft.wire.client import REPLY_REQUEST_ID, REPLY_STATUS, REQUEST_ID, STATUS_OK, unpack_replies
from tests.simulator.application import Application
from tests.simulator.client import Client
from tests.simulator.overload.cases import CURRENT, PUT_TIMEOUT_MS, REPEATING, SEND_ONCE
from tests.simulator.overload.timer_client import RepeatingClient, SendOnceClient
from tests.simulator.schedule import SECOND

CLIENT_CLASSES = {SEND_ONCE: SendOnceClient, CURRENT: Client, REPEATING: RepeatingClient}


@dataclass
class Transmission:
    """One attempt of a put."""

    put_index: int
    address: str
    is_rejected: bool = False


class Writers:
    """`addresses` are ordered by position. Each client is added to `clients`, by envelope, to receive its responses."""

    def __init__(self, case, addresses, schedule, rng, clients, send_request):
        self.puts = []
        self.in_flight_count = 0
        self.transmissions = {}
        """By (index in `puts`, request ID)."""
        self._case = case
        self._schedule = schedule
        self._rng = rng
        self._clients = clients
        self._send_request = send_request
        self._load_generation = 0
        self._applications = [
            (Application(rng), Endpoints(addresses[position:] + addresses[:position]))
            for position in range(len(addresses))
        ]
        self._entry_positions = cycle(case.entry_positions or range(len(addresses)))

    def start_open_loop(self, puts_per_s):
        """Replace the load with one put at a random time in each interval."""
        self.stop()
        self._put_periodically(self._load_generation, round(SECOND / puts_per_s), self._schedule.now)

    def start_closed_loop(self, writer_count, max_puts_per_s, client_kind=None):
        """Replace the load with writers that each have one put in flight."""
        self.stop()
        interval_us = round(writer_count * SECOND / max_puts_per_s)
        for _ in range(writer_count):
            arguments = (self._load_generation, interval_us, next(self._entry_positions), client_kind)
            self._schedule.after(self._rng.randrange(interval_us), self._put_in_sequence, *arguments)

    def stop(self):
        self._load_generation += 1

    def put(self, position=None, client_kind=None, key="/key", size_bytes=0, on_complete=lambda _put: None):
        """Start a put. The case provides the defaults."""

        def complete(put):
            self.in_flight_count -= 1
            on_complete(put)

        application, endpoints = self._applications[next(self._entry_positions) if position is None else position]
        client_class = CLIENT_CLASSES[client_kind or self._case.client_kind]
        client = client_class(len(self.puts), endpoints.addresses, self._schedule, application, self._send, complete)
        if client_class is Client:
            # The calls of a store share what they have observed about the endpoints.
            client._endpoints = endpoints
        self._clients[client.envelope] = client
        self.in_flight_count += 1
        client.invoke("put", (key, self._rng.randbytes(size_bytes or self._case.put_bytes)), None, PUT_TIMEOUT_MS)
        self.puts.append(client.operations[0])

    def observe_response(self, envelope, body):
        for reply in unpack_replies(body):
            transmission = self.transmissions.get((self._clients[envelope].number, reply[REPLY_REQUEST_ID]))
            if transmission is not None and reply[REPLY_STATUS] != STATUS_OK:
                transmission.is_rejected = isinstance(decode_error(reply), Rejected)

    def _put_periodically(self, generation, interval_us, interval_starts_at):
        if generation == self._load_generation:
            self.put()
            interval_starts_at += interval_us
            put_at = interval_starts_at + self._rng.randrange(interval_us)
            self._schedule.at(put_at, self._put_periodically, generation, interval_us, interval_starts_at)

    def _put_in_sequence(self, generation, interval_us, position, client_kind):
        def schedule_next_put(put):
            put_at = max(self._schedule.now, put.invoked_at + interval_us)
            self._schedule.at(put_at, self._put_in_sequence, generation, interval_us, position, client_kind)

        if generation == self._load_generation:
            self.put(position, client_kind, on_complete=schedule_next_put)

    def _send(self, client_number, address, body):
        was_sent = self._send_request(client_number, address, body)
        if was_sent and len(body) >= self._case.put_bytes:
            self.transmissions[client_number, codec.unpack(body)[REQUEST_ID]] = Transmission(client_number, address)
        return was_sent
