"""A fleet of real asyncio clients in virtual time, against scripted nodes that fail in every way that a client handles.

The nodes store nothing, so their responses need not be consistent. That reaches errors that a real cluster rarely has.
"""

import random
from functools import partial
from zlib import crc32

import pytest

from danube_raft import AsyncMetadataStore, errors
from danube_raft.client.core import link
from danube_raft.client.core.keyring import HandshakeFailure
from danube_raft.client.core.session import ClientSession
from danube_raft.wire import client as wire
from danube_raft.wire import codec, limits
from tests.simulator.connections import Connections
from tests.simulator.schedule import MS, SECOND, Schedule
from tests.simulator.virtual_loop import SimulatedLink, StubContext, VirtualLoop, VirtualTimeModule

CLUSTER_ID = 9
LOAD_DURATION_S = 12
END_S = 900
"""Every request has completed by this time."""
LARGE_VALUE = bytes(limits.DEFAULT_MAX_REQUEST_BYTES)
REQUESTS = (
    ("put", ("/k", b"v")),
    ("put", ("/k", b"v", True)),
    ("put", ("/k", bytes(20_000))),
    ("put", ("/k", bytes(100_000))),
    ("put", ("/k", LARGE_VALUE)),
    ("get", ("/k",)),
    ("get_bulk", (("/k", "/l"),)),
    ("txn", ((), (("put", "/k", b"v"),), ())),
    ("txn", ((), tuple(("put", f"/{number}", b"v") for number in range(limits.DEFAULT_MAX_TXN_STEPS + 1)), ())),
    ("delete_prefix", ("/k",)),
    ("lock", ("/l", 1, 3_000)),
    ("lease_keep_alive", ((1,),)),
    ("lease_confirm", ((1,),)),
    ("members", ()),
    ("change_members", ("remove", "node1:2")),
    ("status", ()),
)
TIMEOUTS_MS = (40, 300, 1_500, 5_000, 5_000, 5_000, 20_000, 400_000)
ERRORS = (
    errors.NotLeader, errors.NoLeader, errors.Overloaded, errors.Timeout, errors.Uncertain, errors.NoSpace,
    errors.ProtocolVersion, errors.PermissionDenied, errors.InvalidArgument, errors.RequestTooLarge,
    errors.FutureRevision, errors.LeaseNotFound, errors.StaleSerial, errors.ClusterIdMismatch, errors.MemberNotFound,
)  # fmt: skip
HANDSHAKE_FAILURES = {
    "down": None,
    "wrong key": HandshakeFailure(auth_failure="the key is unknown"),
    "connection limit": HandshakeFailure(port_failure="too many connections"),
}
"""By the state of a node that accepts no connection."""
STATES = ("healthy", "healthy", "slow", "stalled writes", "errors", "silent", "frozen", "foreign", *HANDSHAKE_FAILURES)


class ScriptedNode:
    """Serves one queue at a fixed rate, so that a high load overloads it."""

    def __init__(self, node_id, fleet):
        self.node_id = node_id
        self.state = "healthy"
        self._fleet = fleet
        self._rng = fleet.rng
        self._service_us = self._rng.choice((100, 100, 5 * MS, 50 * MS))
        self._max_request_bytes = self._rng.choice((1, 2)) * limits.DEFAULT_MAX_REQUEST_BYTES
        self._delay_us = 0
        self._errors = ()
        self._free_at = 0

    @property
    def is_serving(self):
        return self.state != "frozen" and self.state not in HANDSHAKE_FAILURES

    def change_state(self, state):
        self.state = state
        self._delay_us = self._rng.choice((80, 400, 1_200, 4_000)) * MS
        self._errors = self._rng.sample(ERRORS, self._rng.choice((1, 3)))
        if state in HANDSHAKE_FAILURES:
            self._fleet.connections.on_node_stopped(self.node_id)

    def receive_from_client(self, envelope, body):
        schedule = self._fleet.schedule
        self._fleet.record(schedule.now, "frame", self.node_id, envelope[0], len(body), crc32(body))
        for request in codec.unpack_stream(body):
            is_stalled = self.state == "stalled writes" and request[wire.CLIENT_ID] is not None
            if is_stalled or self.state == "silent" or not self.is_serving:
                continue

            self._free_at = max(self._free_at, schedule.now) + self._service_us
            delay_us = self._rng.randrange(self._delay_us) if self.state in ("slow", "errors") else 0
            schedule.at(self._free_at + delay_us, self._respond, envelope, request)

    def _respond(self, envelope, request):
        status, *result = self._choose_response(request)
        cluster_id = CLUSTER_ID + 1 if self.state == "foreign" else CLUSTER_ID
        revision = 1 + self._fleet.schedule.now // MS
        header = (wire.VERSION, request[wire.REQUEST_ID], status, cluster_id, self.node_id, 1, revision)
        try:
            self._fleet.connections.send_to_client(envelope, codec.pack((*header, *result)))
        except KeyError:
            return  # the node has restarted since the request

    def _choose_response(self, request):
        op = request[wire.OP]
        if op == "delete_prefix" and self._rng.random() < 0.6:
            return errors.Uncertain.code, "still deleting", self._fleet.schedule.now // SECOND
        if self.state == "errors" and self._rng.random() < 0.8:
            details = self._rng.choice((None, None, wire.UNCONFIRMED_FEATURE_LEVEL))
            return self._rng.choice(self._errors).code, "scripted", details
        if op == "status":
            return wire.STATUS_OK, {"max_request_bytes": self._max_request_bytes}
        if op == "txn":
            return wire.STATUS_OK, True, self._rng.choice((None, ()))
        return wire.STATUS_OK, 1, self._rng.choice((1, 2)), None


class RefusableLink(SimulatedLink):
    """A link whose node may refuse it, or fail its handshake."""

    def __init__(self, fleet, host, loop, endpoint):
        state = fleet.nodes[endpoint.removeprefix(link.BYPASS_LINK_PREFIX)].state
        if fleet.rng.random() < fleet.socket_failure_chance:
            raise errors.Overloaded("cannot create a socket")
        self._is_refused = state in HANDSHAKE_FAILURES
        self._failure = HANDSHAKE_FAILURES.get(state)
        super().__init__(fleet.connections, host, loop, endpoint)
        fleet.record(fleet.schedule.now, "connect", host, endpoint)

    @property
    def is_lost(self):
        return self._is_refused or super().is_lost

    def prepare_diagnosis(self):
        if self._failure is None:
            return None
        return lambda: self._failure


class Fleet:
    """`record(*details)` receives each event."""

    def __init__(self, seed, record):
        self.rng = rng = random.Random(seed)
        self.record = record
        self.schedule = Schedule()
        self.socket_failure_chance = rng.choice((0, 0, 0, 0.1))
        self.nodes = {f"node{number}:1": ScriptedNode(number, self) for number in range(rng.choice((1, 2, 3, 3, 5)))}
        self._partitioned_pairs = set()
        self.connections = Connections(self.schedule, rng, self.nodes, self._partitioned_pairs, 10_000)
        self._loop = VirtualLoop(self.schedule)
        self._stores = [self._open_store(host) for host in range(rng.choice((1, 1, 2, 20)))]
        self._tasks = []

    def _open_store(self, host):
        store = AsyncMetadataStore(list(self.nodes), key_file="")
        pool = store._pool
        pool.session = ClientSession(rng=self.rng)
        if self.rng.random() < 0.8:
            pool.session.select_cluster(CLUSTER_ID)
        pool.channel.context.term()
        pool.channel.context = StubContext()
        pool.channel.connect = partial(RefusableLink, self, host, self._loop)
        pool.channel.abandon = lambda: False

        # The nodes of a large fleet announce a longer heartbeat interval.
        store._endpoints.pacing.record_interval(self.rng.choice((0, 0, 0, 5_000)), 0)
        store._endpoints.leader_index = self.rng.choice((None, len(self.nodes) - 1))
        return store

    def run(self):
        self._plan_faults()
        self._plan_requests()
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(link, "time", VirtualTimeModule(self.schedule))
            for now_s in range(LOAD_DURATION_S, END_S):
                self.schedule.run_until(now_s * SECOND)
                if all(task.done() for task in self._tasks):
                    break
        for task in self._tasks:
            task.result()

    def _at_random_time(self, action, *arguments):
        self.schedule.at(self.rng.randrange(LOAD_DURATION_S * SECOND), action, *arguments)

    def _plan_faults(self):
        rng = self.rng
        nodes = list(self.nodes.values())
        for _ in range(rng.randrange(8)):
            affected_nodes = nodes if rng.random() < 0.3 else [rng.choice(nodes)]
            starts_at = rng.choice((0, rng.randrange(LOAD_DURATION_S * SECOND)))
            state = rng.choice(STATES)
            for node in affected_nodes:
                self.schedule.at(starts_at, node.change_state, state)

        for _ in range(rng.randrange(3)):
            self._at_random_time(self._partitioned_pairs.add, (0, rng.choice(nodes).node_id))
        if rng.random() < 0.15:
            self._at_random_time(self._stores[0]._pool.session.select_cluster, CLUSTER_ID + 1)

        heals_at = rng.choice((8, 15, 30)) * SECOND
        self.schedule.at(heals_at, self._partitioned_pairs.clear)
        for node in nodes:
            self.schedule.at(heals_at, node.change_state, "healthy")

    def _plan_requests(self):
        rng = self.rng
        requests = [REQUESTS[0], *rng.sample(REQUESTS, rng.choice((1, 3, 6)))]
        for _ in range(rng.choice((10, 40, 80))):
            op, args = rng.choice(requests)
            is_burst = rng.random() < 0.05 and len(codec.pack(args)) < 50_000
            count = rng.choice((20, 150)) if is_burst else 1
            self._at_random_time(self._start_requests, rng.randrange(len(self._stores)), op, args, count)

    def _start_requests(self, host, op, args, count):
        rng = self.rng
        options = {
            "timeout_ms": rng.choice(TIMEOUTS_MS),
            "consistency": rng.choice((wire.LINEARIZABLE, wire.SESSION, wire.STALE)) if op.startswith("get") else None,
            "single_attempt": rng.random() < 0.05,
            "cluster_id": rng.choice((0, 0, 0, CLUSTER_ID)),
        }
        for _ in range(count):
            self._tasks.append(self._loop.create_task(self._request(len(self._tasks), host, op, args, options)))

    async def _request(self, number, host, op, args, options):
        store = self._stores[host]
        try:
            call = await store._pool.run(store._endpoints, op, args, **options)
        except errors.DanubeRaftError as error:
            outcome = (type(error).__name__, error.message, error.details)
        else:
            outcome = (call.result, call.revision, call.node_id, call.cluster_id, call.has_other_unsettled_attempt)
        self.record(self.schedule.now, "outcome", number, op, *outcome)
