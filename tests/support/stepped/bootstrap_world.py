"""Simulates cluster bootstrapping in virtual time. The network drops, delays, duplicates and reorders messages, and
hosts crash, restart and are wiped. The invariant is checked at every write to a data directory.

A host is an address. A message in flight reaches whichever node is at that address when it arrives, even a restarted or
different node, which is harsher than real connections. A host that has joined responds as the consensus process does.
"""

import heapq
import random
from collections import defaultdict
from dataclasses import replace

from danube_raft.config import Config
from danube_raft.node.boot import Identity, reply_to_prepare_init
from danube_raft.node.bootstrap.handler import Bootstrap
from danube_raft.node.handler import PEERS, FromPeer, SendFailed
from danube_raft.wire import peer
from danube_raft.wire.entry import Configuration, pack_configuration, unpack_configuration
from tests.simulator.memory_data_dir import MemoryDataDir

STARTUP_MS = 300
"""The time from joining until the first entry is in the log."""


class CrashError(Exception):
    """The node crashed in the middle of an operation."""


class Host:
    """One address with its disk and, while it is up, its node."""

    def __init__(self, world, address, node_id, seeds):
        self.world = world
        self.address = address
        self.config = replace(Config(), raft_listen=address, client_listen=f"{address}1", seed_nodes=seeds)
        self.node = None
        self.up = False
        self.boots = 0
        self.initialised = False
        self.should_crash_at = lambda _change: False
        self.false_reservations = []
        self._event_count = 0
        self.wipe(node_id)

    def wipe(self, node_id):
        assert not self.up
        self.data_dir = MemoryDataDir(node_id, self._reach_crash_point)
        self.initialised = False

    @property
    def node_id(self):
        return self.data_dir.read_identity().node_id

    @property
    def cluster_id(self):
        return self.data_dir.read_identity().cluster_id

    @property
    def waiting(self):
        """What the node reports that it is waiting for. Empty if it is down or has joined."""
        return self.node.wait_reason if self.node is not None else ""

    def start(self, seeds=None):
        assert not self.up
        if seeds is not None:
            self.config = replace(self.config, seed_nodes=seeds)
        self.up = True
        self.boots += 1
        if self.cluster_id:
            self._serve()
            return
        world = self.world
        self.node = Bootstrap(self.config, self.data_dir, world.random.randrange, lambda: 1_700_000_000_000 + world.now)
        self.handle_event(lambda node: node.start(world.now))

    def crash(self):
        self.up = False
        self.node = None

    def handle_event(self, deliver):
        """Deliver one event, run one iteration and send the node's messages, unless it crashes first."""
        node = self.node
        self._event_count += 1
        try:
            deliver(node)
            node.tick(self.world.now)
            self._reach_crash_point("before sending")
        except CrashError:
            self.crash()
            return
        outgoing, node.outbox[:] = list(node.outbox), []
        for edge, message in outgoing:
            self._send(node, edge, message)
        if node.done:
            self.node = None
            self._serve()
        elif self.node is node:
            timer_at, event_number = node.next_timer(), self._event_count
            assert timer_at > self.world.now, "the node's timer is always due, so it would spin"
            self.world.schedule(timer_at, lambda: self._tick(event_number))

    def receive(self, edge, message):
        if not self.up:
            return
        if self.node is not None:
            if edge not in (PEERS, *[f"seed:{seed}" for seed in self.config.seed_nodes]):
                # This replies to a query from an earlier start, which had a different list.
                return
            self.handle_event(lambda node: node.receive(edge, message, self.world.now))
        elif edge == PEERS:
            self._reply_as_member(message)

    # ---------------------------------------------------------------- internals

    def _tick(self, event_number):
        # This timer is stale, because a later timer has been set.
        if self.node is not None and event_number == self._event_count:
            self.handle_event(lambda node: None)

    def _send(self, node, edge, message):
        if edge == PEERS:
            (receiver, reply_edge), frame = message
            header, decoded = peer.unpack(frame)
            self._check_reply(decoded)
            self.world.transmit(self.address, receiver.decode(), reply_edge.decode(), FromPeer((), header, decoded))
        else:
            to_address = edge.removeprefix("seed:")
            sent = peer.unpack(peer.pack(*message))
            query = FromPeer((self.address.encode(), edge.encode()), *sent)
            if not self.world.transmit(self.address, to_address, PEERS, query):
                node.receive(edge, SendFailed(*message), self.world.now)

    def _check_reply(self, reply):
        if isinstance(reply, peer.PrepareInitReply) and reply.promised:
            bootstrap_record = self.data_dir.read_bootstrap_record()
            if bootstrap_record is None or bootstrap_record.cluster_id != reply.cluster_id:
                self.false_reservations.append(
                    f"{self.address} reported a reservation for {reply.cluster_id}, but its disk has {bootstrap_record}"
                )

    def _serve(self):
        """Start the node's processes. A member of the plan writes the first log entry, and the others replicate it."""
        boot = self.boots

        def write_first_entry():
            if self.up and boot == self.boots:
                bootstrap_record = self.data_dir.read_bootstrap_record()
                if bootstrap_record.is_complete or self.world.is_cluster_running(self.cluster_id):
                    self.initialised = True
                else:
                    self.world.schedule(self.world.now + STARTUP_MS, write_first_entry)

        self.world.schedule(self.world.now + STARTUP_MS, write_first_entry)

    def _reply_as_member(self, item):
        identity = Identity(self.node_id, self.cluster_id, self.boots)
        reply: peer.Message
        if isinstance(item.message, peer.GetNodeInfo):
            bootstrap_record = self.data_dir.read_bootstrap_record()
            empty_configuration = pack_configuration(Configuration())
            configuration_fields = (bootstrap_record.configuration, 1) if self.initialised else (empty_configuration, 0)
            reply = peer.NodeInfo(
                identity.node_id, identity.cluster_id, self.address, self.config.client_address, self.config.seed_nodes,
                self.initialised, 0, item.message.nonce, *configuration_fields,
            )  # fmt: skip
        elif isinstance(item.message, peer.PrepareInit):
            reply = reply_to_prepare_init(identity, self.data_dir.read_bootstrap_record(), item.header, item.message)
        else:
            return
        receiver, reply_edge = item.envelope
        header = peer.Header(identity.cluster_id, identity.node_id, item.header.sender, 0, identity.boot_epoch)
        self.world.transmit(self.address, receiver.decode(), reply_edge.decode(), FromPeer((), header, reply))

    def _reach_crash_point(self, change):
        if change == "after promise":
            self.world.check_promise(self)
        if change == "after join":
            self.world.check_join(self)
        if self.should_crash_at(change):
            raise CrashError


class BootstrapWorld:
    """Hosts, the network between them, and time."""

    def __init__(self, seed, size=3, node_ids=None):
        self.random = random.Random(seed)
        self.now = 0
        self.loss = 0.0
        self.duplication = 0.0
        self.delay_ms = (1, 3)
        self.cut_links = set()
        self.completed_clusters = {}
        self.initialiser_ids = {}
        """By cluster ID, like the following sets of node IDs."""
        self._agreed_ids, self._complete_ids = defaultdict(set), defaultdict(set)
        self._events = []
        self._serial = 0
        addresses = tuple(f"h{n}:1" for n in range(1, size + 1))
        ids = node_ids or [self.new_id() for _ in addresses]
        self.hosts = [Host(self, address, ids[n], addresses) for n, address in enumerate(addresses)]
        self._by_address = {host.address: host for host in self.hosts}
        self.addresses = addresses

    def new_id(self):
        return self.random.randrange(1, 1 << 53)

    def schedule(self, when, callback):
        self._serial += 1
        heapq.heappush(self._events, (when, self._serial, callback))

    def run(self, until, limit_ms):
        """Whether the condition became true within the time limit."""
        end = self.now + limit_ms
        while not until():
            if not self._events or self._events[0][0] > end:
                self.now = end
                return until()
            when, _, callback = heapq.heappop(self._events)
            self.now = max(self.now, when)
            callback()
        return True

    def run_for(self, ms):
        self.run(lambda: False, ms)

    def transmit(self, source, target, edge, message):
        """Send a message. Returns False if there is no connection."""
        host = self._by_address.get(target)
        if host is None or not host.up:
            return False
        if (source, target) in self.cut_links:
            return True
        for _ in range(2 if self.random.random() < self.duplication else 1):
            if self.random.random() >= self.loss:
                arrival_ms = self.now + self.random.randint(*self.delay_ms)
                self.schedule(arrival_ms, lambda: host.receive(edge, message))
        return True

    def is_cluster_running(self, cluster_id):
        """Whether the cluster's first entry is available from some node."""
        return any(host.up and host.initialised and host.cluster_id == cluster_id for host in self.hosts)

    def have_all_joined(self):
        return all(host.cluster_id for host in self.hosts)

    def check_promise(self, host):
        """A plan is complete only if all members have agreed or are lost. Two such plans share only lost members."""
        record = host.data_dir.read_bootstrap_record()
        members = set(unpack_configuration(record.configuration).voters)
        if not record.is_complete:
            self.initialiser_ids.setdefault(record.cluster_id, record.initialiser)
            self._agreed_ids[record.cluster_id].add(host.node_id)
            return

        present_ids = {other.node_id for other in self.hosts}
        remaining_ids = members & present_ids
        assert remaining_ids <= self._agreed_ids[record.cluster_id], "a plan is complete without a member's agreement"
        for cluster_id, others in self.completed_clusters.items():
            # A plan of two is dropped if one member is lost, because it cannot run without the other.
            was_dropped = len(others) == 2 and not others <= present_ids and not self._has_joined(cluster_id)
            is_disjoint = was_dropped or not remaining_ids & others
            assert cluster_id == record.cluster_id or is_disjoint, "two clusters share a member"
        self.completed_clusters[record.cluster_id] = members
        self._complete_ids[record.cluster_id].add(host.node_id)

    def _has_joined(self, cluster_id):
        return any(host.cluster_id == cluster_id for host in self.hosts)

    def check_join(self, host):
        """No node joins before a majority of the members is complete."""
        complete_count = len(self._complete_ids[host.cluster_id])
        assert 2 * complete_count > len(self.completed_clusters[host.cluster_id]), "a majority may miss the cluster"
