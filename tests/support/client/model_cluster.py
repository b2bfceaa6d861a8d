"""The real multiplexer and calls in virtual time, against a model of three nodes."""

import heapq
import itertools
import math
import random
from collections import deque
from functools import partial

from danube_raft.client.core import multiplexer
from danube_raft.client.core.call import Call
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.link import BYPASS_LINK_PREFIX, Link
from danube_raft.client.core.pending_call import PendingCall
from danube_raft.client.core.session import ClientSession
from danube_raft.wire import client as wire
from danube_raft.wire import codec
from danube_raft.wire.key_operations import EMPTY_RANGE_READ

ADDRESSES = A, B, C = "a:1", "b:1", "c:1"
CLUSTER_ID = 9
CANARY_ARGS = list(codec.unpack(wire.pack_operation(EMPTY_RANGE_READ, 1))[wire.ARGS :])


class ModelProbe:
    """A connection whose handshake waits until the nodes are no longer frozen."""

    def __init__(self, world):
        self.world = world
        self.opened_at = world.now
        self.is_closed = False

    @property
    def is_connected(self):
        return self.world.now >= self.world.frozen_until

    def close(self):
        self.is_closed = True


class ModelLink(Link):
    is_connected = True

    def __init__(self, world, name):
        self.world, self.name, self.inbox = world, name, deque()
        self.endpoint = name.removeprefix(BYPASS_LINK_PREFIX)
        self.active_at, self.is_forgotten = world.now, False
        self.response_due_at = math.inf
        self._probe = None

    def _open_probe(self, _now):
        self._probe = ModelProbe(self.world)
        self.world.probes.append(self._probe)

    def is_ready(self, _poll_flags):
        return bool(self.inbox)

    def is_dead(self, now):
        return self.is_forgotten or self.is_mute(now)

    def send(self, body):
        for fields in codec.unpack_stream(body):
            is_canary = list(fields[wire.ARGS :]) == CANARY_ARGS
            (self.world.canary_links if is_canary else self.world.sent_to).append(self.name)
            if not self.is_forgotten:
                (self.world.serve_canary if is_canary else self.world.serve)(self.name, fields)
        return True

    def receive(self):
        return self.inbox.popleft() if self.inbox else None


class World:
    """One client. A test sets `latency_ms(endpoint)`, or replaces `serve`."""

    def __init__(self):
        self.now = 0.0
        self.session, self.endpoints = ClientSession(rng=random.Random(0)), Endpoints(ADDRESSES)
        self.session.select_cluster(CLUSTER_ID)
        link_names = [*ADDRESSES, *(BYPASS_LINK_PREFIX + address for address in ADDRESSES)]
        self.links = {name: ModelLink(self, name) for name in link_names}
        self.multiplexer = multiplexer.Multiplexer(self._ensure_link)
        self.replaced_links, self.canary_links = [], []
        self.probes = []
        self.frozen_until = 0
        self.sent_to, self.calls, self.latency_by_start = [], [], {}
        self._events, self._order = [], itertools.count()

    @property
    def hedge_count(self):
        return self.endpoints.hedging.hedge_count

    def _ensure_link(self, name, min_active_at):
        link = self.links[name]
        if is_replaced := link.active_at < min_active_at or link.is_mute(self.now):
            link.is_forgotten = True
            self.links[name] = ModelLink(self, name)
            self.replaced_links.append(name)
        return is_replaced

    def after(self, delay_ms, action, *args):
        heapq.heappush(self._events, (self.now + delay_ms, next(self._order), partial(action, *args)))

    def serve(self, endpoint, request):
        self.reply(self.latency_ms(endpoint), endpoint, request, 0, 1, 1, None)

    def canary_latency_ms(self, endpoint, consistency):
        return 5

    def serve_canary(self, link_name, request):
        endpoint = link_name.removeprefix(BYPASS_LINK_PREFIX)
        self.reply(self.canary_latency_ms(endpoint, request[wire.CONSISTENCY]), link_name, request, 0)

    def reply(self, delay_ms, endpoint, request, status, *result):
        body = codec.pack((wire.VERSION, request[wire.REQUEST_ID], status, CLUSTER_ID, 1, 1, 1, *result))
        self.after(delay_ms, self.links[endpoint].inbox.append, body)

    def start(self, op="put", args=("/k", b"v"), timeout_ms=5_000, consistency=None):
        started_at, is_idle = self.now, not self.multiplexer.pending_calls
        call = Call(self.session, self.endpoints, op, args, self.now, timeout_ms, consistency, is_idle=is_idle)

        def on_done(_):
            call.close()
            self.latency_by_start[started_at] = self.now - started_at

        self.calls.append(PendingCall(call, on_done))
        self.multiplexer.start(self.calls[-1], self.now)

    def run(self, put_count=0, interval_ms=33):
        for number in range(put_count):
            self.after(number * interval_ms, self.start)
        while self.now < math.inf:
            while self._events and self._events[0][0] <= self.now:
                heapq.heappop(self._events)[2]()
            for link in self.links.values():
                while link.inbox:
                    self.multiplexer.receive(link)
            self.multiplexer.expire(self.now)
            for link in self.links.values():
                self.multiplexer.flush(link)
            self.now = min(self.multiplexer.wake_at, self._events[0][0] if self._events else math.inf)

    def max_latency_ms(self, since=0):
        return max(latency_ms for started_at, latency_ms in self.latency_by_start.items() if started_at >= since)
