"""Hosts that were restored from backups, in virtual time: their first start, and then the real handlers of a node.

Between the two, a host's port is silent for a drawn time, as it is while the supervisor starts the processes. The port
of a stopped host is silent too, or else refuses connections. Hosts with different cluster keys exchange no messages,
but see each other's ports.
"""

import random

from danube_raft.config import Config
from danube_raft.errors import ClusterReplaced
from danube_raft.node.bootstrap.restored import REPLY_WAIT_MS, RestoredBootstrap
from danube_raft.node.handler import PEERS, SEED, SeedPort, SendFailed
from danube_raft.node.transport.origin_tag import compute_origin_tag
from danube_raft.wire import peer
from danube_raft.wire.entry import VOTER, BootstrapRecord, Configuration, Member, pack_configuration
from tests.simulator.memory_data_dir import MemoryDataDir
from tests.support.stepped.bootstrap_world import CrashError
from tests.support.stepped.stepped_cluster import SteppedCluster
from tests.support.stepped.stepped_node import SteppedNode

SOURCE_CLUSTER_ID, BACKUP_ID = 50, 60
MAX_CLOSED_PORT_MS = REPLY_WAIT_MS - 500
STEP_MS = 50


def address_of(number):
    return f"127.0.0.1:{number}"


class UndecidedNode:
    """Gives `RestoredBootstrap` the interface of a `SteppedNode`."""

    paused = frozenset()

    def __init__(self, host):
        self.host, self.config, self.node_id = host, host.config, host.node_id
        self.now = host.world.now
        self.handler = self._create_handler(host.config, host.data_dir, host.world.random.randrange, lambda: 1)
        self.handlers = {"bootstrap": self.handler}
        self.to_peers, self.queries, self.peer_replies, self._queue = [], [], [], []
        self._related_addresses = set()

    def _create_handler(self, *arguments):
        return RestoredBootstrap(*arguments, (), self._read_seed_port)

    def queue_peer_message(self, item):
        self._queue.append((PEERS, item))

    def queue_query_reply(self, item):
        self._queue.append((SEED + item.envelope[0].decode(), item))

    def _read_seed_port(self, address):
        world = self.host.world
        hosts = [host for host in world.hosts if host.address == address]
        connected_hosts = [host for host in hosts if world.is_connected(self.host, host)]
        if any(host.is_responding and host.origin_tag == self.host.origin_tag for host in connected_hosts):
            self._related_addresses.add(address)
        if address in self._related_addresses:
            return SeedPort.RELATED
        is_down = connected_hosts == hosts and not any(host.is_up for host in hosts)
        return SeedPort.DOWN if world.has_refusals and is_down else SeedPort.UNKNOWN

    def step(self, _name):
        if not self.host.is_responding:  # it was stopped during another host's part of this step
            return False
        queue, self._queue = self._queue, []
        try:
            for edge, item in queue:
                self.handler.receive(edge, item, self.now)
            self.handler.tick(self.now)
        except CrashError:
            self.host.stop()
            return False

        outgoing, self.handler.outbox[:] = list(self.handler.outbox), []
        for edge, message in outgoing:
            if edge == PEERS:
                self.peer_replies.append(message)
            elif self.host.world.is_listening(address := edge.removeprefix(SEED)):
                self.queries.append((address, *peer.unpack(peer.pack(*message))))
            else:
                self._queue.append((edge, SendFailed(*message)))
        if self.handler.done:
            self.host.stop()
            self.host.boot_at = self.now + self.host.world.random.randrange(MAX_CLOSED_PORT_MS)
        return bool(queue or outgoing)


class ServingNode(SteppedNode):
    def __init__(self, host):
        record = host.data_dir.read_bootstrap_record()
        self.host, self.cluster_id = host, record.cluster_id
        super().__init__(host.config, host.node_id, node_id=host.node_id, bootstrap_record=record, now=host.world.now)

    def step(self, name):
        try:
            return super().step(name)
        except ClusterReplaced as error:
            self.host.exit_message = error.message
            self.host.stop()
            return False


class RestoredHost:
    """A host on which `node recover` has run."""

    def __init__(self, world, number, seed_numbers, advertised_number=None, **origin):
        self.world, self.address = world, address_of(number)
        self.node_id, self.own_cluster_id = world.random.sample(range(100, 1 << 53), 2)
        self.config = Config(
            raft_advertise=address_of(advertised_number or number),
            client_advertise=address_of(100 + number),
            seed_nodes=tuple(map(address_of, seed_numbers)),
        )
        self.boot_at, self.exit_message, self.serving_node = None, "", None
        self.crash_probability = 0
        self.cluster_key = "right"

        member = Member(self.node_id, VOTER, self.config.raft_address, self.config.client_address)
        # Few distinct times, so that some are equal.
        recovery_ms = world.random.randrange(1, 4)
        defaults = {"recovery_ms": recovery_ms, "source_cluster_id": SOURCE_CLUSTER_ID, "backup_id": BACKUP_ID}
        self.configuration = Configuration((member,), **defaults | origin)
        self.origin_tag = compute_origin_tag(self.configuration.source_cluster_id, self.configuration.backup_id)
        self.data_dir = MemoryDataDir(self.node_id, self._reach_crash_point)
        self._fill_data_dir()
        world.listen_addresses[self.node_id] = self.address

    def _fill_data_dir(self):
        packed_configuration = pack_configuration(self.configuration)
        self.data_dir.save_bootstrap_record(BootstrapRecord(self.own_cluster_id, self.node_id, packed_configuration, 1))
        self.data_dir.join_cluster(self.own_cluster_id)

    @property
    def cluster_id(self):
        return self.data_dir.read_identity().cluster_id

    @property
    def has_served_own_recovery(self):
        return self.serving_node is not None and self.serving_node.cluster_id == self.own_cluster_id

    @property
    def is_up(self):
        return self.boot_at is not None or self.is_responding

    @property
    def is_responding(self):
        return self.node_id in self.world.nodes and self.node_id not in self.world.down

    @property
    def wait_reason(self):
        """What the host waits for before its first boot; empty if it does not wait."""
        node = self.world.nodes.get(self.node_id)
        return node.handler.wait_reason if self.is_responding and isinstance(node, UndecidedNode) else ""

    def restart(self):
        self.stop()
        self.start()

    def put(self, key):
        """Return whether the cluster has acknowledged the write."""
        return self.world.call(self.serving_node, "put", key, b"1")[0] == 0

    def start(self):
        if self.is_up or self.exit_message:
            return
        if self.data_dir.read_undecided_restore().backup_id:
            self._run(UndecidedNode(self))
        else:
            self.boot()

    def boot(self):
        self.boot_at = None
        self.data_dir.boot_epoch += 1
        if self.serving_node is None:
            self.serving_node = ServingNode(self)
        else:
            self.serving_node.now = self.world.now
            self.serving_node.power_loss()
        self._run(self.serving_node)

    def stop(self):
        self.boot_at = None
        self.world.down.add(self.node_id)

    def _run(self, node):
        self.world.nodes[self.node_id] = node
        self.world.down.discard(self.node_id)

    def _reach_crash_point(self, _step):
        if self.world.random.random() < self.crash_probability:
            raise CrashError


class RestoreWorld(SteppedCluster):
    def __init__(self, seed, has_refusals=False):
        super().__init__([], 1_000)
        self.has_refusals = has_refusals
        self.random = random.Random(seed)
        self.hosts, self.cut_links = [], set()
        self._hosts_by_id = {}

    def restore(self, *arguments, **origin):
        return self.add(RestoredHost(self, *arguments, **origin))

    def add(self, host):
        self.hosts.append(host)
        self._hosts_by_id[host.node_id] = host
        return host

    def is_connected(self, host, other):
        return self.cut_links.isdisjoint(((host.node_id, other.node_id), (other.node_id, host.node_id)))

    def can_reach(self, sender_id, receiver_id):
        has_same_key = self._hosts_by_id[sender_id].cluster_key == self._hosts_by_id[receiver_id].cluster_key
        return has_same_key and (sender_id, receiver_id) not in self.cut_links

    def is_listening(self, address):
        return any(self.listen_addresses[node.node_id] == address for node in self.running_nodes())

    def run_for(self, duration_ms):
        end = self.now + duration_ms
        while self.now < end:
            self.settle()
            self.advance(min(STEP_MS, end - self.now))
            for host in self.hosts:
                if host.boot_at is not None and self.now >= host.boot_at:
                    host.boot()
            self._check_invariants()

    def run_until(self, condition, limit_ms=40_000):
        end = self.now + limit_ms
        while not condition():
            assert self.now < end, [self._describe(host) for host in self.hosts]
            self.run_for(250)

    def is_one_cluster(self, hosts):
        """Whether these hosts run, and are the voters of one cluster that has a leader."""
        if not all(host.is_up and host.serving_node for host in hosts):
            return False
        cores = [host.serving_node.consensus._state.core for host in hosts]
        node_ids = {host.node_id for host in hosts}
        return all(core.leader_id and set(core.configuration.voters) == node_ids for core in cores)

    def _describe(self, host):
        return host.address, host.cluster_id, host.wait_reason or host.exit_message

    def _check_invariants(self):
        served_hosts = [host for host in self.hosts if host.has_served_own_recovery]
        served_ids = {host.own_cluster_id for host in served_hosts}
        for host in self.hosts:
            if host.has_served_own_recovery:
                assert host.cluster_id == host.own_cluster_id, "a node has discarded a recovery that has served"
            assert host.cluster_id in {host.own_cluster_id, *served_ids}, "a node has joined a cluster that never ran"
        if len(served_ids) == 2:
            exited_ids = {host.cluster_id for host in served_hosts if host.exit_message}
            assert exited_ids != served_ids, "two recoveries have stopped each other"
