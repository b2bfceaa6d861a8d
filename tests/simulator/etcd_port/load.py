"""One run: a node, its etcd port, and the calls and leases of its clients."""

import gc
import itertools
import logging
import random
import sys
from contextlib import ExitStack, contextmanager
from functools import lru_cache

from danube_raft.etcd.api import messages
from danube_raft.etcd.grpc.call import Status
from tests.simulator.etcd_port.cpu import counting_steps
from tests.simulator.etcd_port.go_client import Call, Connection
from tests.simulator.etcd_port.memory import Memory
from tests.simulator.etcd_port.node import Node
from tests.simulator.etcd_port.port import Port
from tests.simulator.schedule import MS, SECOND, Schedule

LEASE_TTL_S = 10
KEEP_ALIVE_INTERVAL_US = 500 * MS
"""While a renewal is due, the Go client sends it at this interval."""
SETUP_TIMEOUT_MS = 5_000
MAX_WAIT_US = 600 * SECOND


@lru_cache
def _encode_value(size_bytes):
    """The end of a `PutRequest`."""
    return messages.PutRequest(value=random.Random(0).randbytes(size_bytes)).SerializeToString()


def _clear_caches():
    """A hit takes fewer steps than a miss, so a run would depend on the earlier ones."""
    for name, module in list(sys.modules.items()):
        if name.startswith("danube_raft."):
            for value in vars(module).values():
                if isinstance(value, type(_encode_value)):
                    value.cache_clear()


class Lease:
    """Renews a lease like the Go client, which gives it up after a TTL without a response."""

    def __init__(self, schedule, connection, lease_id):
        self.id = lease_id
        self._schedule = schedule
        self._connection = connection
        self._renewed_at = schedule.now
        self._longest_gap_us = 0
        self._stream = None
        self._renew_if_due()

    @property
    def longest_gap_s(self):
        return max(self._longest_gap_us, self._schedule.now - self._renewed_at) / SECOND

    def _renew_if_due(self):
        now = self._schedule.now
        if self._stream is None or self._stream.status is not None:
            self._stream = Call("/etcdserverpb.Lease/LeaseKeepAlive", None, now, lambda _: None, self._on_response)
            self._connection.start(self._stream)
        if now >= self._renewed_at + LEASE_TTL_S * SECOND // 3:
            self._connection.send_message(self._stream, messages.LeaseKeepAliveRequest(ID=self.id).SerializeToString())
        self._schedule.after(KEEP_ALIVE_INTERVAL_US, self._renew_if_due)

    def _on_response(self, message):
        if messages.LeaseKeepAliveResponse.FromString(message).TTL > 0:
            self._longest_gap_us = max(self._longest_gap_us, self._schedule.now - self._renewed_at)
            self._renewed_at = self._schedule.now


class Run:
    """Use `start_run`."""

    def __init__(self, seed, memory_limit_bytes, exit_stack):
        self.rng = random.Random(f"{seed}/etcd port")
        self.schedule = Schedule()
        self.leases = []
        self.puts = []
        self._open_call_count = 0
        self._host_numbers = itertools.count(1)
        self.memory = Memory(memory_limit_bytes, exit_stack)
        self.node = Node(self.schedule, self.rng, self.memory, exit_stack)
        self.wait_for(lambda: self.node.is_serving)
        self.port = Port(self.schedule, self.node, self.memory, exit_stack)
        self.wait_for(lambda: self.port.create_protocol)
        self.run_for(SECOND)

    def run_for(self, duration_us):
        self.schedule.run_until(self.schedule.now + duration_us)

    def wait_for(self, condition):
        deadline = self.schedule.now + MAX_WAIT_US
        while not condition():
            assert self.schedule.now < deadline, "the simulation makes no progress"
            self.run_for(10 * MS)

    def finish_calls(self):
        self.wait_for(lambda: not self._open_call_count)

    def connect(self, count=1, user=None, link=None):
        """Return new connections, each from its own host and with its own copy of `link`."""
        connections = [
            Connection(self.schedule, self.port, f"10.0.0.{next(self._host_numbers)}", user, link) for _ in range(count)
        ]
        self.run_for(count * 5 * MS)
        if link is not None:
            # The settings and their acknowledgments must have arrived.
            self.run_for(4 * link.delay_us)
        return connections

    def start_call(self, connection, path, parts, timeout_ms, on_end=None):
        def end(call):
            self._open_call_count -= 1
            if on_end is not None:
                on_end(call)

        call = Call(path, timeout_ms, self.schedule.now, end)
        call.add_message(*parts)
        self._open_call_count += 1
        connection.start(call)
        return call

    def put(self, connection, size_bytes, timeout_ms, key=None, on_end=None):
        """Start a put, by default of a new key."""
        key = key or b"/%d" % len(self.puts)
        parts = messages.PutRequest(key=key).SerializeToString(), _encode_value(size_bytes)
        call = self.start_call(connection, "/etcdserverpb.KV/Put", parts, timeout_ms, on_end)
        call.key = key
        self.puts.append(call)
        return call

    def get(self, connection, key, timeout_ms, range_end=b""):
        """Start a get or, with `range_end`, a list."""
        request = messages.RangeRequest(key=key, range_end=range_end).SerializeToString()
        return self.start_call(connection, "/etcdserverpb.KV/Range", [request], timeout_ms)

    def repeat(self, action, per_s, duration_us):
        """Call `action` at random times from now on, whatever becomes of it."""
        ends_at = self.schedule.now + duration_us

        def act():
            if self.schedule.now < ends_at:
                action()
                self.schedule.after(round(self.rng.expovariate(per_s) * SECOND), act)

        act()

    def _set_up(self, connection, method, **fields):
        path = f"/etcdserverpb.{method}"
        request = messages.METHODS[path].request(**fields)
        call = self.start_call(connection, path, [request.SerializeToString()], SETUP_TIMEOUT_MS)
        self.finish_calls()
        assert call.status == Status.OK, f"{method}: {call.error}"

    def hold_lease(self, connection):
        lease_id = len(self.leases) + 1
        self._set_up(connection, "Lease/LeaseGrant", ID=lease_id, TTL=LEASE_TTL_S)
        self.leases.append(Lease(self.schedule, connection, lease_id))

    def add_users(self, *names):
        """Enable authentication, with users who may read and write every key."""
        (connection,) = self.connect(user="root")
        self._set_up(connection, "Auth/RoleAdd", name="all")
        permission = {"permType": "READWRITE", "key": b"/", "range_end": b"0"}
        self._set_up(connection, "Auth/RoleGrantPermission", name="all", perm=permission)
        for name in ("root", *names):
            self._set_up(connection, "Auth/UserAdd", name=name, options={"no_password": True})
            self._set_up(connection, "Auth/UserGrantRole", user=name, role="root" if name == "root" else "all")
        self._set_up(connection, "Auth/AuthEnable")


@contextmanager
def start_run(seed, memory_limit_bytes=0):
    """Yield a run whose port listens. Garbage collections and log handlers would add steps that vary."""
    with ExitStack() as exit_stack:
        _clear_caches()
        exit_stack.callback(logging.disable, logging.root.manager.disable)
        logging.disable(logging.WARNING)
        if gc.isenabled():
            exit_stack.callback(gc.enable)
            gc.disable()
        exit_stack.enter_context(counting_steps())
        yield Run(seed, memory_limit_bytes, exit_stack)
