"""A simulation in which the disk of one node is reverted to an older copy, as by a VM or volume rollback.

    all nodes  ──►  copy the disk  ──►  the first side and that node  ──►  revert the disk
                                   ──►  the second side and that node ──►  all nodes

Each side forms a quorum with the reverted node, so both acknowledge writes, often in the same term. The seed chooses
how long each side runs, how many elections it holds, whether the nodes purge their logs, and whether the absent side is
stopped, partitioned or paused. Finally an operator replaces the nodes that have exited, and all nodes must serve.

The other checks of the simulator assume a single history. This simulation uses `checks/histories.py` instead.
"""

import random
from collections import Counter
from dataclasses import replace
from itertools import count

from danube_raft.config import Config
from danube_raft.node.handler import PROCESSES
from danube_raft.wire.client import LINEARIZABLE
from danube_raft.wire.entry import Configuration, FoundingRecord, pack_configuration
from tests.simulator.checks.facts import Violation
from tests.simulator.checks.histories import PREFIX, HistoryChecks, state_of
from tests.simulator.client import Client
from tests.simulator.fleet import Fleet, member
from tests.simulator.network import Network
from tests.simulator.node import Node
from tests.simulator.program import Program
from tests.simulator.schedule import MS, SECOND, Schedule
from tests.simulator.surroundings import Surroundings
from tests.simulator.trace import Trace

CLUSTER_ID = 77
CHECK_US = 10 * MS
REQUEST_MS = 300
RECOVERY_US = 60 * SECOND
CONFLICT = "history conflict"
EFFECTS = ("disks_reverted", "history_conflicts", "conflicts_behind_a_purge", "serving_nodes_compared")
"""What must happen in some of many simulations."""


def choose_config(source, node_count):
    config = Config(
        slow_request_ms=0,
        heartbeat_ms=50,
        election_min_ms=300,
        election_max_ms=600,
        retry_min_ms=20,
        retry_max_ms=100,
        seed_nodes=tuple(member(host, host).raft_addr for host in range(1, node_count + 1)),
    )
    if source.random() < 0.5:
        config = replace(config, snapshot_log_bytes=300, snapshot_backoff_max_ms=50, snapshot_tail_entries=0)
    return config


class RevertedDiskWorld:
    """One run. `effects` counts what has happened."""

    def __init__(self, seed, echo=None):
        self._seed = seed
        self._random = self._source("scenario")
        self.schedule, self.trace, self.effects = Schedule(), Trace(echo), Counter()
        ids = tuple(range(1, self._random.choice((3, 3, 5)) + 1))
        self._config = choose_config(self._random, len(ids))
        self._founding = FoundingRecord(
            CLUSTER_ID, 1, pack_configuration(Configuration(tuple(map(member, ids, ids)))), 1
        )
        self._network = Network(
            self.schedule,
            self._source("network"),
            ids,
            lambda receiver, frame: self._fleet.nodes[receiver].from_peer(frame),
            lambda sender, receiver: self._fleet.nodes[sender].link_down(receiver),
        )
        self._surroundings = Surroundings(
            self.schedule,
            self.trace,
            self._network,
            tell=lambda fact: self._checks.tell(fact),  # noqa: PLW0108 -- the checks need the nodes, which need this
            reply=self._deliver_response,
            find=lambda address: self._fleet.find(address),  # noqa: PLW0108 -- as above
            stopped=lambda _node_id: None,
            key_of=lambda _envelope: "",
            keys=None,
            renew=self._assign_new_id,
        )
        self._founder_count = len(ids)
        self._fleet = Fleet(len(ids), 0, self._create_node)
        self._checks = HistoryChecks(self._fleet.nodes)
        self._clients = {}
        self._request_numbers = count()
        self._write_share = 0.5

    def _source(self, name):
        return random.Random(f"{self._seed}/reverted disk/{name}")

    def _create_node(self, wanted, before):
        if wanted.node_id > self._founder_count:
            self._network.add(wanted.node_id)
        source = self._source(f"node {wanted.node_id}")
        node = Node(wanted, self._config, self._founding, self._surroundings, source, before=before)
        node.on_history_conflict = self._stop_after_conflict
        return node

    def _assign_new_id(self, node_id):
        successor = self._fleet.renew(self._fleet.nodes[node_id])
        self.schedule.after(50 * MS, successor.boot_again, 0)

    def _stop_after_conflict(self, node):
        if not self.effects["disks_reverted"]:
            raise Violation(f"node {node.node_id} reports a history conflict before any disk was reverted")
        self.effects["history_conflicts"] += 1
        self.effects["conflicts_behind_a_purge"] += any(
            other.disk.bounds[0] > node.disk.bounds[1] for other in self._fleet.running if other.role.role == "leader"
        )
        node.leave(CONFLICT)
        self._checks.check_stopped(node, CLUSTER_ID)

    # ---------------------------------------------------------------- the scenario

    def run(self):
        """Raises Violation, or whatever the product raises."""
        source = self._random
        reverted, *others = source.sample(self._fleet.playing, self._founder_count)
        first_side, second_side = others[::2], others[1::2]
        self._start(self._fleet.playing)
        self._wait_for("the cluster to start", self._all_serve)
        self._run_for(source.randrange(SECOND))

        self._remove(second_side)
        reverted.crash()
        copy, boots = reverted.disk.copy(), reverted.boots
        self._run_side([reverted, *first_side])

        self._remove(first_side)
        reverted.crash()
        self.trace.add(self.schedule.now, "fault", "revert_disk", f"node {reverted.node_id}")
        self.effects["disks_reverted"] += 1
        reverted.disk.revert(copy)
        reverted.boots, reverted.may_be_lost = boots, True
        self._checks.disk_reverted(reverted.disk)
        self._network.heal()
        self._partition(first_side)
        self._run_side([reverted, *second_side])

        self._network.heal()
        self._network.disturb(source.choice((0.0, 0.0, 0.2)), source.choice((0.0, 0.1)), source.choice((0.0, 0.1)), 0)
        self._run_side(self._fleet.running)
        self._network.heal()
        self._run_for(3 * SECOND)
        self._replace_stopped_nodes()
        self.effects["serving_nodes_compared"] += self._checks.comparisons

    def _start(self, nodes):
        for node in nodes:
            node.resume()
            node.boot_again(node.boots)

    def _remove(self, nodes):
        """Stop, pause or only partition each of these nodes."""
        self._partition(nodes)
        for node in nodes:
            fate = self._random.choice(("stop", "stop", "pause", "partition"))
            if fate == "stop":
                node.crash()
            elif fate == "pause":
                for name in PROCESSES:
                    node.pause(name)

    def _partition(self, nodes):
        self._network.divide({node.node_id for node in nodes}, down=False)

    def _run_side(self, nodes):
        """Let these nodes work for a while. Each restart adds at least one term."""
        source = self._random
        for restart in range(source.choice((1, 1, 1, 2, 3))):
            if restart:
                for node in source.sample(nodes, source.randint(1, len(nodes))):
                    node.crash()
            self._start(nodes)
            self._write_share = source.choice((0.0, 0.1, 0.9, 0.9))
            self._run_for(source.randrange(SECOND // 2, 3 * SECOND))

    def _replace_stopped_nodes(self):
        """Follow the guide. If a majority has exited, only `node recover` helps, which is not simulated."""
        hosts = list(self._fleet.by_endpoint.values())
        stopped = [node for node in hosts if node.gone == CONFLICT]
        if sum(node.is_ready and node.role.is_member for node in hosts) <= len(hosts) // 2:
            if not stopped:
                raise Violation("no progress after the faults, although no node has reported a conflict")
            return
        self._start([self._fleet.start_on(node) for node in stopped])
        self._write_share = 0.0
        self._wait_for("all nodes to serve the same state", self._all_serve)

    def _all_serve(self):
        hosts = self._fleet.by_endpoint.values()
        return all(node.is_ready for node in hosts) and len({state_of(node.machine) for node in hosts}) == 1

    def _wait_for(self, what, is_met):
        end = self.schedule.now + RECOVERY_US
        while not is_met():
            if self.schedule.now >= end:
                raise Violation(f"no progress after the faults, missing {what}")
            self._run_for(CHECK_US)

    def _run_for(self, duration_us):
        end = self.schedule.now + duration_us
        while self.schedule.now < end:
            if self._random.random() < 0.3:
                self._send_request()
            self.schedule.run_until(self.schedule.now + CHECK_US)
            self._checks.check()

    # ---------------------------------------------------------------- clients

    def _send_request(self):
        """Each request has its own session, because a session would wait for the revisions of the other history."""
        number = next(self._request_numbers)
        endpoint = self._random.choice(list(self._fleet.by_endpoint))
        client = Client(
            number, (endpoint,), self.schedule, Program(self._random), self._transmit, lambda _operation: None
        )
        self._clients[client.envelope] = client
        if self._random.random() < self._write_share:
            client.begin("put", (f"{PREFIX}{number}", b""), None, REQUEST_MS)
        else:
            client.begin("get", (PREFIX,), LINEARIZABLE, REQUEST_MS)

    def _transmit(self, number, endpoint, body):
        node = self._fleet.by_endpoint[endpoint]
        if node.open:
            self.schedule.after(200, node.from_client, (b"client-%d" % number, b""), body)
        return node.open

    def _deliver_response(self, node_id, envelope, body, sent_at):
        self.schedule.after(200, self._clients[envelope].reply, body, node_id, sent_at)
