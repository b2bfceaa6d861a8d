"""One simulation (a *world*): nodes, network, disks, clients and faults, all derived from one seed, with every check
enabled.

A run has a fault phase, followed by a liveness phase without faults. In the second phase, a leader must be elected
within `LEADER_TIMEOUTS` election timeouts, clients must make progress, every node must serve, all replicas must match
the committed log, and every lease must expire soon after its deadline. The checks of the whole history run last.
Nothing here reads the host's clock or random source.

The seed enables these variations:

- Snapshots (a third of all runs). Nodes take snapshots constantly and keep very little log. Logs are purged, followers
  receive snapshots in chunks, nodes restart from their own snapshots, and nodes and processes crash at every step.
  Snapshots are corrupted while their node is down, one at a time and never the last intact one.
- Digests (a quarter). Nodes compare their states constantly, and must find no difference.
- Shared sessions (a quarter, independently). Clients and watches share sessions.
- High concurrency (a tenth). One more application has hundreds of tasks that write concurrently (`crowd.py`).
- Coordination (a quarter). Applications use transactions, leases and locks (`brokers.py`).
- The real store (a quarter). Applications use its mirrors and locks (`keepers.py`).
- Authentication (a quarter). A user's clients write while an admin revokes and restores their access keys and
  permissions. No write may be applied after its revocation.
- Rolling upgrade (a quarter). Some nodes start with a version that supports only an earlier feature level, and are
  upgraded one at a time. Some applications use level 2 features from the start (`pioneers.py`).
- Logins (some runs). Clients log in on the etcd port while an operator changes passwords and roles (`logins.py`).
- Membership changes (a third). Nodes join, move to other hosts, and are removed, promoted and demoted. Disks are lost,
  lose votes or acknowledged entries, or return after their node was replaced (`member_changes.py`). At the end, the
  running nodes must be exactly the members.

The simulator does not cover bootstrapping, the forked snapshot writer (snapshots are written in slices within the
process), long polls for watches and leadership, sockets, or the supervisor. Each of these has its own tests.
"""

import random
from dataclasses import replace
from functools import partial
from zlib import crc32

import pytest

from danube_raft.client.core import link
from danube_raft.kv import limits
from danube_raft.wire.client import LINEARIZABLE
from danube_raft.wire.entry import Configuration, FoundingRecord, pack_configuration
from tests.simulator.bare_client import BareClient
from tests.simulator.brokers import Brokers
from tests.simulator.checks.all import Checks
from tests.simulator.checks.archive import Archive
from tests.simulator.checks.deletes import check_lives
from tests.simulator.checks.expiries import check_expiries
from tests.simulator.checks.facts import Ended, Violation
from tests.simulator.checks.leadership_ends import Timings
from tests.simulator.checks.leases import check_leases
from tests.simulator.checks.levels import check_level_2, check_level_3, check_levels
from tests.simulator.checks.locks import check_locks
from tests.simulator.checks.logins import check_logins
from tests.simulator.checks.mirrors import check_mirrors
from tests.simulator.checks.once import check_once
from tests.simulator.checks.prefixes import check_prefixes
from tests.simulator.checks.registers import check_registers
from tests.simulator.checks.removals import check_removals
from tests.simulator.checks.replay import check_reads, check_replicas, replay
from tests.simulator.checks.revisions import check_revisions
from tests.simulator.checks.rights import check_rights
from tests.simulator.checks.transactions import check_transactions
from tests.simulator.checks.unique_ids import check_unique_ids
from tests.simulator.checks.watches import check_fed, check_progress, check_watches
from tests.simulator.client import Client
from tests.simulator.connections import Connections
from tests.simulator.crowd import Crowd
from tests.simulator.digest import digest
from tests.simulator.fleet import SPARE_HOSTS, Fleet, member
from tests.simulator.history import OK
from tests.simulator.holders import KEYS, Holders, key_of
from tests.simulator.keepers import Keepers
from tests.simulator.logins import Logins
from tests.simulator.member_changes import PREFIX, MemberChanges
from tests.simulator.nemesis import Nemesis
from tests.simulator.network import Network
from tests.simulator.node import Node
from tests.simulator.operator import ANSWER_MS, Operator
from tests.simulator.pioneers import Pioneers
from tests.simulator.program import Programs
from tests.simulator.schedule import MS, SECOND, Schedule
from tests.simulator.seen import SeenSessions
from tests.simulator.settings import (
    AGAIN,
    BARE,
    CROWD,
    HOLDERS,
    HOLDING,
    OPERATING,
    PIONEERING,
    PIONEERS,
    SHARING,
    WATCHING,
    choose,
)
from tests.simulator.surroundings import Surroundings
from tests.simulator.trace import Trace
from tests.simulator.updates import Updates
from tests.simulator.virtual_loop import Clock
from tests.simulator.watcher import Surface, Watcher, choose_habits
from tests.simulator.workload import TTL_MAX_MS, Workload

CLUSTER_ID = 77
LEADER_TIMEOUTS = 5
WATCH_MS = 60_000
"""More than a watch takes to notice that its node is dead, to find another, and to be told how far it is; also where a
queue of three messages ends it again after every ten revisions."""
FIRST_FAULT_MS = 100
"""After the first node has started: before, there is nothing to disturb."""
OPERATIONS_MIN = 10
"""What clients have to bring to an end in a world, however little they could do while there were faults."""
WORK_MS = 15_000
"""More than that takes at the lowest rate, with clients that still wait for nodes that are gone."""
CROWD_LATENCY_US = 300
LATE_SHARE = 1 / 1_000
LATE_US = 1_500 * MS
"""Longer than its first attempt is waited for."""
WRITES_MS = 2_000
"""An attempt that waits for a node that is gone, and one more."""
CATCH_UP_MS = 60_000
"""More than the largest state of these worlds takes in the smallest chunks over the slowest links. No client waits for
a node that is being helped back; that it ends is demanded here."""
MESSAGES_MS = 1_000
"""More than an election and a commit take beside their timeouts: messages, syncs, turns."""
PROBE_TTL_MS = 2_500
PROBES = 3
"""How often a lease is granted whose end is waited for, where leaders change meanwhile."""
REPORT_MS = 20
"""More than a message takes between two processes of a node."""
CHANGES_MS = 60_000
"""More than it takes to bring a few nodes up to date, one after the other, and to tell those that were removed."""
RISE_MS = 120_000
"""More than it takes to hash the largest state of these worlds on the slowest node. In its first minute, a cluster makes so many digests that
such a node reports none of them in time."""
KEEPERS_MS = 60_000
"""More than it takes to wait for a lock behind others, which may be lost, and for a mirror."""
RENEWAL_MS = 50
LOOK_MS = 10
"""Between two looks at whether a demand is met."""


class World:
    """A cluster from its first boot to the last check."""

    def __init__(self, options, echo=None):
        self.options = options
        self.settings = settings = choose(options)
        self.schedule = Schedule()
        self.trace = Trace(echo)
        ids = tuple(range(1, settings.nodes + 1))
        config = settings.config
        timings = Timings(lambda: self.schedule.now, config.election_max_ms, config.heartbeat_ms)
        self.checks = Checks(ids, settings.drift_ppm, timings, lambda i: self.nodes[i].disk.good())
        self.network = Network(self.schedule, self._source("network"), ids, self._to_node, self._closed)
        self._around = Surroundings(
            self.schedule,
            self.trace,
            self.network,
            self.checks.tell,
            self._to_client,
            self._find,
            self._stopped,
            self._key_of,
            KEYS if settings.keys_for_users else None,
            self._renew if settings.changes else None,
        )
        members = tuple(member(i, i) for i in ids)
        self._founding = FoundingRecord(CLUSTER_ID, ids[0], pack_configuration(Configuration(members)), 1)
        spare_hosts = SPARE_HOSTS if settings.changes else 0
        self._config = config
        if settings.changes:
            seeds = tuple(member(host, host).raft_addr for host in range(1, len(ids) + spare_hosts + 1))
            self._config = replace(config, seed_nodes=seeds)
        self.fleet = Fleet(len(ids), spare_hosts, self._new_node)
        self.nodes = self.fleet.nodes
        kinds = self._source("kinds of changes")
        self.changes = MemberChanges(self.fleet, self.schedule, self.checks.view, CLUSTER_ID, kinds, self._operate)
        self._client_source = self._source("clients")
        self.workload = Workload(
            self.schedule, self._source("workload"), settings.keys, settings.rate, settings.padding_bytes
        )
        self.nemesis = Nemesis(
            self.schedule,
            lambda name: self._source(f"nemesis/{name}"),
            self.fleet.playing,
            self.network,
            settings,
            options.faults,
            self.trace,
            self.changes,
            self._revoke,
            Updates(self.schedule, self.fleet.playing),
        )
        if settings.update:
            versions = self._source("versions")
            for node in versions.sample(self.fleet.playing, versions.randint(1, len(ids))):
                node.old_level = settings.old_level
        self._clients = {}
        self.programs = Programs(settings, self._source)
        self.connections = Connections(
            self.schedule, self._source("connections"), self.fleet.by_endpoint, self.nemesis.client_cuts,
            settings.config.client_queue_max_messages,
        )  # fmt: skip
        self.expiries = 0
        """Keys with a TTL that ended by themselves, as far as that was looked at."""
        self.leases_expired = 0
        """The same of granted leases."""
        self.recalled = 0
        """Writes whose result was not made but remembered, since they had happened before."""
        self.side_by_side = 0
        """Writes that clients of one program began beside another one while there were faults."""
        self.watchers = {WATCHING + place: self._new_watcher(place) for place in range(settings.watchers)}
        tasks = [self._new_client(CROWD + task) for task in range(settings.crowd)]
        self.crowd = Crowd(self.schedule, self._source("crowd"), tasks)

        sharing = [self._new_client(SHARING + number) for number in range(settings.brokers)]
        self.brokers = Brokers(self.schedule, self._source("brokers"), sharing)
        numbers = range(PIONEERING, PIONEERING + PIONEERS) if settings.update else ()
        pioneering = [self._new_client(number) for number in numbers]
        self.pioneers = Pioneers(self.schedule, self._source("pioneers"), pioneering)
        self.keepers = Keepers(
            settings.keepers,
            settings.clients,
            tuple(self.fleet.by_endpoint),
            self.schedule,
            self.connections,
            self._source,
        )
        numbers = range(HOLDING, HOLDING + 1 + HOLDERS) if settings.keys_for_users else ()
        self.holders = Holders(self.schedule, self._source("holders"), [self._new_client(each) for each in numbers])
        self.logins = Logins(self.schedule, self._source("logins"), self.fleet, self.checks, settings.keys_for_users)

    def _source(self, name):
        """Each part has its own numbers, so that a change to one leaves the others' as they were."""
        return random.Random(f"{self.options.seed}/{name}")

    def _new_node(self, wanted, before):
        node_id = wanted.node_id
        if node_id > self.settings.nodes:
            self.network.add(node_id)
        return Node(
            wanted,
            self._config,
            self._founding,
            self._around,
            self._source(f"node {node_id}"),
            self.settings.drift_ppm,
            before,
        )

    def _renew(self, node_id):
        """As the supervisor does at once: the disk gets a new node id."""
        heir = self.fleet.renew(self.nodes[node_id])
        self.schedule.after(RENEWAL_MS * MS, heir.boot_again, 0)

    @property
    def members(self):
        """Those that belong to the cluster now: all of them, unless members change."""
        found = {each.node_id for each in self.checks.view.configuration.members}
        return [node for node in self.fleet.running if not found or node.node_id in found]

    @property
    def clients(self):
        return list(self._clients.values())

    @property
    def operations(self):
        return [operation for client in self._clients.values() for operation in client.operations]

    @property
    def watches(self):
        return [watch for watcher in self.watchers.values() for watch in watcher.watches]

    # ---------------------------------------------------------------- running

    def run(self):
        """All of it. Raises Violation, or whatever the product raises."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(link, "time", Clock(self.schedule))
            try:
                self._run()
            finally:
                self.keepers.abandon()

    def _run(self):
        starts = self._source("starts")
        delays = [round(starts.choice((0.001, 0.1, 3.0)) * starts.random() * SECOND) for _ in self.fleet.playing]
        for node, delay in zip(self.fleet.playing.copy(), delays, strict=True):
            self.schedule.after(delay, node.boot_again, 0)
        for number in range(self.settings.clients):
            self.workload.add(self._new_client(number))
        bare = BareClient(BARE, tuple(self.fleet.by_endpoint), self.schedule, self._transmit, self._ended)
        self._clients[bare.envelope] = bare
        self.workload.add_bare(bare)
        self.crowd.write()
        self.holders.begin()
        self.brokers.begin()
        self.pioneers.begin()
        self.keepers.begin()
        if self.settings.logins:
            self.logins.begin()
        for watcher in self.watchers.values():
            self.schedule.after(self._client_source.randrange(3 * SECOND), watcher.start)
        self.nemesis.start(round(self.options.seconds * SECOND), min(delays) + FIRST_FAULT_MS * MS)
        self.schedule.run_until(round(self.options.seconds * SECOND))
        self._heal()
        self._demand_progress()
        for node in self.members:
            known = self.connections.known(node.node_id) + self.logins.watches(node.node_id)
            check_fed(node.node_id, node.watches, known)
        self._check_history()
        self.trace.add(self.schedule.now, "state", digest(self.members[0].machine))

    def _heal(self):
        self.trace.add(self.schedule.now, "heal")
        self.side_by_side = self.programs.side_by_side
        # A sync that hangs ends when the disk says so.
        hung_until = max(node.disk.busy_until for node in self.nodes.values())
        self.nemesis.stop()
        self.changes.stop()
        self.holders.stop()
        self.logins.heal()
        self.connections.heal()
        for watcher in self.watchers.values():
            watcher.settle()
        # A disk that was measured just before is still reported as full.
        self.schedule.run_until(max(self.schedule.now, hung_until) + REPORT_MS * MS)
        if self.settings.changes:
            # A node repeats what an operator has requested last.
            self.schedule.run_until(self.schedule.now + 2 * ANSWER_MS * MS)

    def _demand_progress(self):
        config = self.settings.config
        self._wait("a leader that all know", LEADER_TIMEOUTS * config.election_max_ms, self._has_leader)
        if self.settings.changes:
            self._wait("nodes that run to be the members", CHANGES_MS, self.changes.is_over)
            self._wait("a leader that all know", LEADER_TIMEOUTS * config.election_max_ms, self._has_leader)
        self._wait("room on every disk to be seen", 10_000, lambda: not any(n.low_space for n in self.members))
        self._wait("every alarm to be disarmed", CATCH_UP_MS, self.logins.is_disarmed)
        self._demand_writes()
        self._wait(f"{OPERATIONS_MIN} operations to succeed", WORK_MS, self._has_worked)
        if self.settings.crowd:
            # Long enough for one of its writes to be late, and for hundreds of others meanwhile.
            self.schedule.run_until(self.schedule.now + 2 * LATE_US)
            self._demand_writes()
        self.workload.stop()
        self.crowd.stop()
        self.brokers.stop()
        self.keepers.stop()
        self._wait("every program to end its mirrors and locks", KEEPERS_MS, self.keepers.are_over)
        if self.settings.update:
            # The rise needs one digest from every member, and a slow job can exceed a short `snapshot_max_ms`.
            for node in self.members:
                node.has_slow_jobs = config.snapshot_max_ms >= RISE_MS
            self._wait("the feature level to rise", RISE_MS, self._has_risen)
            self.pioneers.served.clear()
            self._wait("what the new feature level brings", WORK_MS, self.pioneers.are_served)
            self.pioneers.stop()
        self.logins.stop()
        self._wait("the last response to a user", 10_000, self.logins.are_over)
        self._wait("every client's last answer", 10_000, lambda: not any(c.busy for c in self._clients.values()))
        self._wait("every node to catch up", CATCH_UP_MS, self._is_level)
        for place, node in enumerate(self.members):
            self._probe(place, node)
        self._wait("all replicas at the end of the log", 10_000, self._is_level)
        self._wait("no lease left", TTL_MAX_MS + 10_000, self._no_leases)
        self._probe_lease()
        self._wait("all replicas at the end of the log", 10_000, self._is_level)
        self._wait("progress of a watch, one is silent", WATCH_MS, self._all_watched)
        # An entry may have come meanwhile, such as a compaction, which changes no key.
        self._wait("all replicas at the end of the log", 10_000, self._is_level)

    def _demand_writes(self):
        """A write in the session of each program, beside all that the program has in flight, succeeds soon."""
        first = AGAIN + len(self._clients)
        clients = [self._new_client(first + place, program) for place, program in enumerate(self.programs.all)]
        for client in clients:
            client.begin("put", (f"/again/{client.number}", b"%d" % client.number), None, 5_000)
        silent = len(self.fleet.by_endpoint) - len(self.members)
        self._wait(
            "a write of every program",
            WRITES_MS * (1 + silent),
            lambda: all(c.operations[-1].outcome == OK for c in clients),
        )

    def _wait(self, what, limit_ms, is_met):
        end = self.schedule.now + limit_ms * MS
        while not is_met():
            if self.schedule.now >= end:
                raise Violation(f"no progress after the faults, missing {what}: waited {limit_ms} ms")
            self.schedule.run_until(self.schedule.now + LOOK_MS * MS)

    def _has_leader(self):
        """A node without a state learns of the leader when it has got one, which may take longer."""
        roles = [node.role for node in self.members if node.disk.has_state]
        return len({(role.term, role.leader_id) for role in roles}) == 1 and roles[0].leader_id != 0

    def _has_risen(self):
        return all(node.machine.feature_level == limits.FEATURE_LEVEL for node in self.members)

    def _has_worked(self):
        return sum(operation.outcome == OK for operation in self.operations) >= OPERATIONS_MIN

    def _is_level(self):
        committed = len(self.checks.view.committed)
        return all(node.machine.applied_index == committed for node in self.members)

    def _all_watched(self):
        revision = self.members[0].machine.revision
        open_now = [watch for watch in self.watches if watch.open]
        return len(open_now) == len(self.watchers) and check_progress(open_now, revision)

    def _no_leases(self):
        return all(len(node.machine.leases) == 0 for node in self.members)

    def _probe(self, place, node):
        """This node takes a write, and reads every key as it is now."""
        client = self._new_client(self.settings.clients + place)
        requests = [("put", (key, self.workload.value(client)), None) for key in self.workload.keys[:1]]
        reads = [("get", (key,), LINEARIZABLE) for key in self.workload.keys]
        for op, args, level in [*requests, *reads]:
            endpoint = list(self.fleet.by_endpoint).index(node.client_address)
            client.begin(op, args, level, 5_000, endpoint=endpoint)
            self._wait(f"{op} at node {node.node_id}", 6_000, lambda: not client.busy)
            if client.operations[-1].outcome != OK:
                raise Violation(f"node {node.node_id} does not serve: {client.operations[-1]}")

    def _probe_lease(self):
        """With all leases gone, a new one ends when it is due and not much later. A change of leader, for which cluster time
        stands still, means another attempt."""
        config = self.settings.config
        ttl_ms = PROBE_TTL_MS + PROBE_TTL_MS * self.settings.drift_ppm // 1_000_000
        client = self._new_client(self.settings.clients + len(self.members))
        limit_ms = ttl_ms + config.expiry_check_ms + MESSAGES_MS
        for number in range(PROBES):
            done = partial(self._has_ended_in, self._term())
            client.begin("put_with_ttl", (f"/ttl/probe/{number}", b"", PROBE_TTL_MS), None, 5_000)
            self._wait("an answer to a grant", 6_000, lambda: not client.busy)
            self._wait("the end of a lease that was due", limit_ms, done)
            if self._no_leases():
                return

    def _has_ended_in(self, term):
        return self._no_leases() or self._term() != term

    def _term(self):
        return max(node.role.term for node in self.members)

    def _check_history(self):
        operations, committed = self.operations, self.checks.view.committed
        revisions = []
        archive, sessions = Archive(), SeenSessions()
        reference = replay(committed, revisions, archive, sessions)
        self.recalled = sessions.recalled
        check_replicas({node.node_id: node.machine for node in self.members}, reference)
        check_reads(operations, archive)
        check_once(operations, archive.events)
        check_removals(operations, archive)
        check_rights(committed, archive.events)
        self.logins.counts += check_logins(self.logins.exchanges, committed, archive)
        check_levels(committed)
        check_level_2(committed)
        check_level_3(committed)
        check_lives(archive.events)
        check_revisions(archive, check_transactions(operations, archive))
        check_locks(operations, archive)
        check_mirrors(self.keepers.all, archive)
        times = revisions, self.checks.handed_over.at, self.settings.drift_ppm
        self.expiries = check_expiries(operations, archive, *times)
        self.leases_expired = check_leases(operations, archive, *times)
        check_unique_ids(operations)
        check_prefixes(operations, archive)
        check_registers(operations)
        check_watches(self.watches, archive)

    # ---------------------------------------------------------------- messages

    def _to_node(self, receiver, frame):
        self.nodes[receiver].from_peer(frame)

    def _find(self, address):
        return self.fleet.find(address)

    def _closed(self, sender, receiver):
        self.nodes[sender].link_down(receiver)

    def _operate(self, action, node):
        operator = Operator(
            OPERATING + len(self._clients),
            tuple(self.fleet.by_endpoint),
            self.schedule,
            self._client_source,
            self._transmit,
            self._changed,
        )
        self._clients[operator.envelope] = operator
        operator.change(action, node)
        return operator

    def _changed(self, how):
        self.changes.counts[PREFIX + how] += 1
        self.trace.add(self.schedule.now, "operator", how)

    def _new_client(self, number, program=None):
        source = self._client_source
        names = list(self.fleet.by_endpoint)
        if number < self.settings.clients:
            source.shuffle(names)
        program = program or self.programs.of(number)
        client = Client(number, tuple(names), self.schedule, program, self._transmit, self._ended)
        self._clients[client.envelope] = client
        return client

    def _new_watcher(self, place):
        """It runs beside a client, on the same machine."""
        store = self._new_client(WATCHING + place)
        source = self._source(f"watcher {place}")
        around = Surface(self.schedule, self.trace, self.connections, self.checks.tell)
        machine = place % self.settings.clients
        return Watcher(store, machine, tuple(self.fleet.by_endpoint), choose_habits(source), around, source)

    def _transmit(self, number, endpoint, body):
        node = self.fleet.by_endpoint[endpoint]
        if not node.open:
            return False
        if (min(number, CROWD), node.node_id) not in self.nemesis.client_cuts:
            self.schedule.after(self._latency(number), node.from_client, (b"client-%d" % number, b""), body)
        else:
            self.nemesis.done["client_messages_cut"] += 1
        return True

    def _to_client(self, node_id, envelope, body, made_at):
        name = envelope[0].decode()
        self.trace.add(self.schedule.now, "answer", node_id, name, crc32(body), seen=body)
        if envelope in self.logins:
            return self.logins.answer(envelope, body)
        client = self._clients.get(envelope)
        if client is None:
            return self.connections.answer(envelope, body)
        if (min(client.number, CROWD), node_id) not in self.nemesis.client_cuts:
            self.schedule.after(self._latency(client.number), client.reply, body, node_id, made_at)
        else:
            self.nemesis.done["client_messages_cut"] += 1
        return None

    def _latency(self, client):
        """Of one message, in microseconds. What the tasks of a crowd send together arrives together, but for a task that does
        not get to send for a while."""
        if client < CROWD:
            return 100 + int(self._client_source.expovariate(1 / 200))
        return LATE_US if self._client_source.random() < LATE_SHARE else CROWD_LATENCY_US

    def _revoke(self, source):
        return self.holders.change(source)

    def _key_of(self, envelope):
        return key_of(envelope) if self.settings.keys_for_users else ""

    def _stopped(self, node_id):
        self.connections.node_stopped(node_id)

    def _ended(self, operation):
        self.trace.add(
            self.schedule.now, "client", operation.client, operation.kind, operation.key, operation.outcome,
            operation.revision, seen=operation,
        )  # fmt: skip
        self.checks.tell(Ended(operation))
        watcher = self.watchers.get(operation.client)
        if operation.client in self.holders.numbers:
            self.holders.ended(operation)
        elif operation.client in self.pioneers:
            self.pioneers.ended(operation)
        elif operation.client in self.brokers:
            self.brokers.ended(operation)
        elif watcher is None:
            self.workload.ended(operation)
        else:
            watcher.told(operation)
