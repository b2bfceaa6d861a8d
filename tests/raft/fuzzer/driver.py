"""One run: cores with their disks and a network, in virtual time. Everything is drawn from the seed.

- In each step, time advances by a few ms. Each running node then receives its due messages, and may complete writes,
  read its log, apply entries and run its timer. It takes an output after any of these inputs, and after the last.
- The network delays and reorders messages. The actions cut links, and replay old messages.
- A snapshot reaches a follower in one piece, because its transfer is not part of the core.
- Finally all faults end. The cluster must then elect a leader, and every member must apply a new entry.
"""

import copy
import heapq
import itertools
import random
from collections import deque
from dataclasses import replace

from danube_raft.config import Config
from danube_raft.wire import peer
from danube_raft.wire.entry import HardState
from tests.raft.cluster import build_log
from tests.raft.world import CLUSTER_ID, Node, World, voters

from .invariants import Invariants

STEPS = 1_500
RECOVERY_LIMIT_MS = 20_000
SHORT_TIMEOUTS = replace(
    Config(), heartbeat_ms=50, election_min_ms=200, election_max_ms=400, retry_min_ms=10, retry_max_ms=80
)


class Network(World):
    """Messages in flight, ordered by their arrival time."""

    def __init__(self, rng):
        super().__init__()
        self._rng = rng
        self._sequence = itertools.count()
        self.sent = []
        self.cut_links = set()
        self.delay_ms_by_sender = {}
        self.straggler_rate = rng.choice((0, 0.01, 0.05))
        """The share of the messages that are delayed by up to two election timeouts."""

    def post(self, node, outgoing):
        receiver, term, message = outgoing
        header = peer.Header(CLUSTER_ID, node.node_id, receiver, term, node.boot_epoch, node.boot_nonce)
        self.sent.append((header, message))
        delay_ms = self.delay_ms_by_sender.get(node.node_id, 0) + 3 * self._rng.random()
        if self._rng.random() < self.straggler_rate:
            delay_ms += self._rng.randrange(2 * SHORT_TIMEOUTS.election_max_ms)
        self.schedule(header, message, delay_ms)

    def schedule(self, header, message, delay_ms=0):
        heapq.heappush(self.inflight, (self.now + delay_ms, next(self._sequence), header, message))

    def pop_arrivals(self):
        """The messages that are due, by receiver."""
        arrivals = {}
        while self.inflight and self.inflight[0][0] <= self.now:
            _, _, header, message = heapq.heappop(self.inflight)
            if (header.sender, header.receiver) not in self.cut_links:
                arrivals.setdefault(header.receiver, []).append((header, message))
        return arrivals

    def forget_terms_from(self, first_term):
        self.sent = [(header, message) for header, message in self.sent if header.term < first_term]
        self.inflight = sorted(item for item in self.inflight if item[2].term < first_term)


class Run:
    """The cluster of one seed. It adds the number of each kind of event to `counts`."""

    def __init__(self, seed, counts):
        self.rng = rng = random.Random(seed)
        self.counts = counts
        self.network = Network(rng)
        self.nodes = self.network.nodes
        self.invariants = Invariants(self.network, counts)
        self.serials = itertools.count(1)
        self.restart_at = {}
        """The nodes that are down, and when each starts again."""
        self.disk_stalled_until = {}
        self.disk_before_term = {}
        """By node: a copy of its disk from when it entered its latest term."""
        self.stale_replies = []
        """Replies to a boot whose disk was reverted. They arrive once their receiver is in their term again."""
        self._last_terms = {}
        self._batch_rate = rng.choice((0, 0.5, 0.9))
        config = replace(
            SHORT_TIMEOUTS,
            log_cache_bytes=rng.choice((400, 1 << 20)),
            append_max_bytes=rng.choice((1, 300, 1 << 20)),
            inflight_max_messages=rng.choice((1, 3, 64)),
        )
        size = rng.choice((3, 3, 4, 5, 5))
        first_voters = range(1, rng.choice((3, size)) + 1)
        for node_id in range(1, size + 1):
            node = self.nodes[node_id] = Node(self.network, node_id, config, rng)
            if node_id in first_voters:
                node.disk.log, node.disk.hard_state = build_log([1], voters(first_voters)), HardState(1, 0)
            self.boot(node)

    @property
    def now(self):
        return self.network.now

    def running_nodes(self):
        return [node for node in self.nodes.values() if node.node_id not in self.restart_at]

    def leaders(self):
        """The running nodes that consider themselves the leader, in any term."""
        return [node for node in self.running_nodes() if node.core.role == "leader"]

    def fuzz(self, actions):
        """Run with the seed's own mix of `actions`, which maps each to its mean number of calls per 1,000 steps."""
        weights = [rate * self.rng.choice((0, 0.3, 1, 1, 3)) for rate in actions.values()]
        for action in self.rng.choices([*actions, None], [*weights, max(0, 1_000 - sum(weights))], k=STEPS):
            if action is not None and self.running_nodes():
                node = self.rng.choice((self.rng.random() < 0.6 and self.leaders()) or self.running_nodes())
                self.counts[action.__name__] += bool(action(self, node))
                if node.node_id not in self.restart_at:
                    self.take_output(node)
            self._step()
        self._check_recovery()
        self.counts["runs"] += 1

    # ---------------------------------------------------------------- one node

    def boot(self, node, *, passive=False):
        self.restart_at.pop(node.node_id, None)
        node.start(next(self.serials), passive=passive)
        node.load()
        self._last_terms[node.node_id] = node.disk.hard_state.term
        self.take_output(node)

    def power_off(self, node, duration_ms):
        """Any prefix of the pending writes survives."""
        self._sync(node, self.rng.randint(0, len(node.disk.pending)))
        node.disk.pending.clear()
        self.restart_at[node.node_id] = self.now + duration_ms

    def take_output(self, node):
        if node.core.term > self._last_terms[node.node_id]:
            self._last_terms[node.node_id] = node.core.term
            disk = self.disk_before_term[node.node_id] = copy.copy(node.disk)
            disk.log, disk.snapshots, disk.pending = dict(disk.log), list(disk.snapshots), deque()
        output = node.execute_output()
        self.counts["truncations"] += output.write is not None and output.write.truncate_from > 0
        self.invariants.on_output(node, output)

    def _sync(self, node, write_count):
        seq = 0
        for _ in range(write_count):
            seq = node.disk.sync()
            self.invariants.on_sync(node)
        return seq

    def _feed_inputs(self, node, arrivals):
        """Give the core its due inputs, and yield after each."""
        core, rng, now = node.core, self.rng, self.now
        for header, message in arrivals:
            if isinstance(message, peer.ForwardReadIndex):
                core.read_index(message.id, now, header.term if message.counted else 0)
            else:
                was_pre_candidate = core.role == "pre-candidate"
                core.step(header, message, now)
                self.counts["elections by late votes"] += was_pre_candidate and core.role == "leader"
            yield
        if self.disk_stalled_until.get(node.node_id, 0) <= now:
            if node.disk.pending and not core.passive and rng.random() < 0.7:
                node.on_synced(self._sync(node, rng.randint(1, len(node.disk.pending))))
                yield
            if node.log_reads and rng.random() < 0.7:
                node.serve_log_read()
                self.counts["log reads"] += 1
                yield
        if node.delivered and core.log.applied_index < node.delivered[-1].index and rng.random() < 0.7:
            core.on_applied(node.delivered[-1].index)
            yield
        if core.next_tick_at() <= now:
            core.tick(now)
            yield

    # ---------------------------------------------------------------- the cluster

    def _step(self):
        self.network.now += self.rng.choice((1, 2, 5, 15))
        for node_id in [node_id for node_id, at in self.restart_at.items() if at <= self.now]:
            self.boot(self.nodes[node_id])
        arrivals = self.network.pop_arrivals()
        if self.stale_replies:
            self._add_stale_reply(arrivals)
        for node in self.running_nodes():
            is_output_due = False
            for _ in self._feed_inputs(node, arrivals.get(node.node_id, ())):
                is_output_due = self.rng.random() < self._batch_rate
                if not is_output_due:
                    self.take_output(node)
            if is_output_due:
                self.take_output(node)
            if node.core.leadership.needs_snapshot and self.rng.random() < 0.1:
                self._send_snapshots(node)

    def _add_stale_reply(self, arrivals):
        header, message = self.rng.choice(self.stale_replies)
        core = self.nodes[header.receiver].core
        if header.receiver not in self.restart_at and core.term == header.term:
            arrivals.setdefault(header.receiver, []).append((header, message))
            self.counts["stale replies to a leader of the same term"] += core.role == "leader"

    def _send_snapshots(self, leader):
        for node in self.running_nodes():
            if (
                leader.core.leadership.progress_states.get(node.node_id) == "snapshot"
                and (leader.node_id, node.node_id) not in self.network.cut_links
                and (node.core.term, node.core.leader_id) == (leader.core.term, leader.node_id)
            ):
                self.counts["snapshot installations"] += node.install(max(leader.disk.snapshots))

    def _check_recovery(self):
        network = self.network
        network.cut_links, network.delay_ms_by_sender, network.straggler_rate = set(), {}, 0
        self.disk_stalled_until, self.stale_replies = {}, []
        for node in self.running_nodes():
            if node.core.passive:
                self.power_off(node, 0)
        deadline = self.now + RECOVERY_LIMIT_MS
        new_index = len(self.invariants.commits) + 1
        while not any(self._have_members_applied(leader, new_index) for leader in self.leaders()):
            assert self.now < deadline, "the cluster does not recover after the faults have ended"
            for leader in self.leaders():
                if leader.core.log.last_index < new_index:
                    leader.core.propose((leader.node_id, leader.boot_epoch, next(self.serials)), b"", 0, self.now)
                    self.take_output(leader)
            self._step()

    def _have_members_applied(self, leader, index):
        members = leader.core.configuration.members
        return all(self.nodes[member.node_id].core.log.applied_index >= index for member in members)
