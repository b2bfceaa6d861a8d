"""One simulation: nodes, network, disks, clients and faults, all derived from one seed, with every check
enabled.

A run has a fault phase, followed by a liveness phase without faults. In the second phase, a leader must be elected
within `MAX_TIMEOUTS_TO_ELECT_LEADER` election timeouts, clients must make progress, every node must serve, all replicas
must match the committed log, and every lease must expire soon after its deadline. The checks of the whole history run
last. Nothing here reads the host's clock or random source.

The seed enables these variations:

- Snapshots (a third of all runs). Nodes take snapshots constantly and keep very little log. Logs are purged, followers
  receive snapshots in chunks, nodes restart from their own snapshots, and nodes and processes crash at every step.
  Snapshots are corrupted while their node is down, one at a time and never the last intact one.
- Digests (a quarter). Nodes compare their states constantly, and must find no difference.
- Shared sessions (a quarter, independently). Clients and watches share sessions.
- High concurrency (a tenth). One more application has hundreds of tasks that write concurrently
  (`concurrent_workload.py`).
- Coordination (a quarter). Applications use transactions, leases and locks (`broker_workload.py`).
- The real store (a quarter). Applications use its mirrors and locks (`async_store_workload.py`).
- Authentication (a quarter). A user's clients write while an admin revokes and restores their access keys and
  permissions. No write may be applied after its revocation.
- Rolling upgrade (a quarter). Some nodes start with a version that supports only an earlier feature level, and are
  upgraded one at a time. Some applications use the features of etcd's model (`feature_level_workload.py`).
- Logins (some runs). Clients log in on the etcd port while an operator changes passwords and roles
  (`login_workload.py`).
- Quota changes (some runs). An admin lowers the quota until the store is full, and raises it (`quota_workload.py`).
- Membership changes (a third). Nodes join, move to other hosts, and are removed, promoted and demoted. Disks are lost,
  lose votes or acknowledged entries, or return after their node was replaced (`member_changes.py`). At the end, the
  running nodes must be exactly the members.

The simulator does not cover bootstrapping, the worker thread of background jobs (their generators run in the event
loop), long polls for watches and leadership, or sockets. Each of these has its own tests. Only scripted scenarios run
the supervisor's decisions (`supervisor.py`).
"""

import random
from dataclasses import fields, replace
from functools import partial

import pytest

from danube_raft.client.core import link
from danube_raft.kv import limits
from danube_raft.wire.client import LINEARIZABLE
from danube_raft.wire.entry import BootstrapRecord, Configuration, pack_configuration
from danube_raft.wire.features import MIN_FEATURE_LEVEL
from tests.simulator.application import Applications
from tests.simulator.async_store_workload import AsyncStoreWorkload
from tests.simulator.broker_workload import BrokerWorkload
from tests.simulator.checks.archive import EventArchive
from tests.simulator.checks.exactly_once import check_exactly_once
from tests.simulator.checks.expiries import check_expiries
from tests.simulator.checks.facts import OperationCompleted, Violation
from tests.simulator.checks.feature_levels import check_feature_levels
from tests.simulator.checks.key_lifetimes import check_key_lifetimes
from tests.simulator.checks.leases import check_leases
from tests.simulator.checks.locks import check_locks
from tests.simulator.checks.logins import check_logins
from tests.simulator.checks.mirrors import check_mirrors
from tests.simulator.checks.online import OnlineChecks
from tests.simulator.checks.prefixes import check_prefixes
from tests.simulator.checks.quota import check_quota
from tests.simulator.checks.registers import check_registers
from tests.simulator.checks.removals import check_removals
from tests.simulator.checks.replay import check_reads, check_replicas, replay
from tests.simulator.checks.revisions import check_revisions
from tests.simulator.checks.revocation import check_revocations
from tests.simulator.checks.step_down import Timings
from tests.simulator.checks.transactions import check_transactions
from tests.simulator.checks.unique_ids import check_unique_ids
from tests.simulator.checks.watches import check_no_leaked_watches, check_watches, have_watches_reached_revision
from tests.simulator.client import Client
from tests.simulator.concurrent_workload import ConcurrentWorkload
from tests.simulator.connections import Connections
from tests.simulator.digest import state_digest
from tests.simulator.environment import NodeEnvironment
from tests.simulator.feature_level_workload import FeatureLevelWorkload
from tests.simulator.fleet import SPARE_HOST_COUNT, Fleet, make_member
from tests.simulator.history import OK
from tests.simulator.login_workload import LoginWorkload
from tests.simulator.member_changes import MEMBER_EFFECT_PREFIX, MemberChanges
from tests.simulator.nemesis import Nemesis
from tests.simulator.network import Network
from tests.simulator.node import Node
from tests.simulator.observed_handlers import ObservedSessions
from tests.simulator.operator import REQUEST_TIMEOUT_MS, Operator
from tests.simulator.quota_workload import AMPLE_QUOTA_BYTES, QUOTA_ADMIN_ENVELOPE, QuotaWorkload
from tests.simulator.revocation_workload import NODE_KEYS, RevocationWorkload, public_key_for
from tests.simulator.rolling_upgrade import RollingUpgrade
from tests.simulator.schedule import MS, SECOND, Schedule
from tests.simulator.sessionless_client import SessionlessClient
from tests.simulator.settings import (
    ACCESS_KEY_OWNER_COUNT,
    FEATURE_LEVEL_CLIENT_COUNT,
    FIRST_BROKER_CLIENT_NUMBER,
    FIRST_CONCURRENT_TASK_NUMBER,
    FIRST_FEATURE_CLIENT_NUMBER,
    FIRST_LIVENESS_CLIENT_NUMBER,
    FIRST_OPERATOR_CLIENT_NUMBER,
    FIRST_WATCHER_NUMBER,
    REVOKING_ADMIN_CLIENT_NUMBER,
    SESSIONLESS_CLIENT_NUMBER,
    choose_settings,
)
from tests.simulator.trace import Trace
from tests.simulator.virtual_loop import VirtualTimeModule
from tests.simulator.watch_backlog import WatchBacklog
from tests.simulator.watcher import Watcher, WatcherEnvironment, choose_watcher_profile
from tests.simulator.workload import MAX_TTL_MS, Workload

CLUSTER_ID = 77
MAX_TIMEOUTS_TO_ELECT_LEADER = 5
WATCH_TIMEOUT_MS = 60_000
"""The time for a watch to detect a dead node, reconnect and catch up. See `watch_backlog.py` for short queues."""
FIRST_FAULT_MIN_DELAY_MS = 100
"""The minimum delay between the first node's start and the first fault, so that the fault has a target."""
SUCCESSFUL_OPERATIONS_MIN = 10
"""The minimum number of successful operations in a simulation, including its liveness phase."""
OPERATIONS_TIMEOUT_MS = 15_000
"""The time for `SUCCESSFUL_OPERATIONS_MIN` at the lowest rate, while clients may still wait for removed nodes."""
CONCURRENT_TASK_LATENCY_US = 300
SLOW_MESSAGE_CHANCE = 1 / 1_000
SLOW_MESSAGE_DELAY_US = 1_500 * MS
"""The latency of a straggler, which exceeds the timeout of its first attempt."""
WRITE_TIMEOUT_MS = 2_000
"""The time for one attempt that times out on a dead node, and one retry."""
SECOND_TRY_CHUNK_BYTES = 10_000
"""The largest of the snapshot chunks that a seed chooses for small values."""
CATCH_UP_TIMEOUT_MS = 60_000
"""The time to transfer the largest simulated state in the smallest chunks over the slowest links."""
MESSAGE_DELAY_ALLOWANCE_MS = 1_000
"""The time that messages, fsyncs and iterations add to the timeouts of an election and a commit."""
LEASE_CHECK_TTL_MS = 2_500
LEASE_CHECK_ATTEMPTS = 3
"""The number of attempts to observe a lease expiry without a leader change."""
MAX_LOCAL_MESSAGE_LATENCY_MS = 20
"""An upper bound on the latency between two processes of a node."""
MEMBER_CHANGES_TIMEOUT_MS = 60_000
"""The time for several new nodes to catch up in sequence, and for removed nodes to be notified."""
COMPACTION_STEP_EVENTS = 64
"""Small enough for a compaction to take several steps."""
FEATURE_LEVEL_TIMEOUT_MS = 120_000
"""The time for the slowest node to hash the largest simulated state.

It also covers the cluster's first minute, in which digests are too frequent for such a node to report any in time.
"""
ASYNC_STORES_TIMEOUT_MS = 60_000
"""The time for an application to wait in a lock's queue, possibly behind lost holders, and then for its mirror."""
NEW_NODE_ID_RESTART_DELAY_MS = 50
POLL_INTERVAL_MS = 10
"""The interval at which a liveness condition is polled."""


class Simulation:
    """A cluster from its first boot to the last check."""

    def __init__(self, options, print_trace_line=None):
        self.options = options
        self.settings = settings = choose_settings(options)
        self.schedule = Schedule()
        self.trace = Trace(print_trace_line)
        node_ids = tuple(range(1, settings.nodes + 1))
        config = settings.config
        timings = Timings(lambda: self.schedule.now, config.election_max_ms, config.heartbeat_ms)
        self.checks = OnlineChecks(
            node_ids, settings.drift_ppm, timings, lambda node_id: self.nodes[node_id].disk.readable_snapshots()
        )
        self.network = Network(
            self.schedule, self._make_rng("network"), node_ids, self._deliver_to_node, self._on_link_closed
        )
        self._env = NodeEnvironment(
            self.schedule,
            self.trace,
            self.network,
            self.checks.report_fact,
            self._send_to_client,
            self._node_id_at,
            self._on_node_stopped,
            self._public_key_for,
            NODE_KEYS if settings.access_keys else None,
            self._restart_with_new_node_id if settings.member_changes else None,
        )
        members = tuple(make_member(node_id, node_id) for node_id in node_ids)
        self._bootstrap_record = BootstrapRecord(CLUSTER_ID, node_ids[0], pack_configuration(Configuration(members)), 1)
        spare_host_count = SPARE_HOST_COUNT if settings.member_changes else 0
        seed_nodes = tuple(make_member(host, host).raft_addr for host in range(1, len(node_ids) + spare_host_count + 1))
        self._config = replace(config, seed_nodes=seed_nodes) if settings.member_changes else config
        self.fleet = Fleet(len(node_ids), spare_host_count, self._new_node)
        self.nodes = self.fleet.nodes
        member_change_rng = self._make_rng("kinds of changes")
        self.member_changes = MemberChanges(
            self.fleet, self.schedule, self.checks.view, CLUSTER_ID, member_change_rng, self._start_operator
        )
        self._client_rng = self._make_rng("clients")
        self.workload = Workload(
            self.schedule, self._make_rng("workload"), settings.keys, settings.operations_per_s, settings.padding_bytes
        )
        self.nemesis = Nemesis(
            self.schedule,
            lambda name: self._make_rng(f"nemesis/{name}"),
            self.fleet.started_nodes,
            self.network,
            settings,
            options.faults,
            self.trace,
            self.member_changes,
            self._revoke_access,
            RollingUpgrade(self.schedule, self.fleet.started_nodes),
        )
        if settings.rolling_upgrade:
            version_rng = self._make_rng("versions")
            for node in version_rng.sample(self.fleet.started_nodes, version_rng.randint(1, len(node_ids))):
                node.old_feature_level = MIN_FEATURE_LEVEL
        self._clients = {}
        self.applications = Applications(settings, self._make_rng)
        self.connections = Connections(
            self.schedule, self._make_rng("connections"), self.fleet.nodes_by_endpoint, self.nemesis.client_partitions,
            settings.config.client_queue_max_messages,
        )  # fmt: skip
        self.expired_ttl_keys = 0
        """The number of TTL key expiries that were checked."""
        self.expired_leases = 0
        """The number of lease expiries that were checked."""
        self.deduplicated_writes = 0
        """The number of duplicate writes in the log that returned a cached result."""
        self.concurrent_write_count = 0
        """The number of writes in the fault phase that started while their application had another in flight."""
        self.watchers = {FIRST_WATCHER_NUMBER + index: self._new_watcher(index) for index in range(settings.watchers)}
        tasks = [
            self._new_client(FIRST_CONCURRENT_TASK_NUMBER + task_index)
            for task_index in range(settings.concurrent_tasks)
        ]
        self.concurrent_workload = ConcurrentWorkload(self.schedule, self._make_rng("crowd"), tasks)

        broker_clients = [
            self._new_client(FIRST_BROKER_CLIENT_NUMBER + client_number) for client_number in range(settings.brokers)
        ]
        self.broker_workload = BrokerWorkload(self.schedule, self._make_rng("brokers"), broker_clients)
        client_numbers = (
            range(FIRST_FEATURE_CLIENT_NUMBER, FIRST_FEATURE_CLIENT_NUMBER + FEATURE_LEVEL_CLIENT_COUNT)
            if settings.rolling_upgrade
            else ()
        )
        feature_level_clients = [self._new_client(client_number) for client_number in client_numbers]
        self.feature_level_workload = FeatureLevelWorkload(
            self.schedule, self._make_rng("pioneers"), feature_level_clients
        )
        self.async_store_workload = AsyncStoreWorkload(
            settings.async_stores,
            settings.clients,
            tuple(self.fleet.nodes_by_endpoint),
            self.schedule,
            self.connections,
            self._make_rng,
        )
        client_numbers = (
            range(REVOKING_ADMIN_CLIENT_NUMBER, REVOKING_ADMIN_CLIENT_NUMBER + 1 + ACCESS_KEY_OWNER_COUNT)
            if settings.access_keys
            else ()
        )
        self.revocation_workload = RevocationWorkload(
            self.schedule,
            self._make_rng("holders"),
            [self._new_client(client_number) for client_number in client_numbers],
        )
        self.login_workload = LoginWorkload(
            self.schedule, self._make_rng("logins"), self.fleet, self.checks, settings.access_keys
        )
        self.quota_workload = QuotaWorkload(
            self.schedule, self._make_rng("quota changes"), self.fleet, self.checks.report_fact
        )

    def _make_rng(self, stream_name):
        """Return an independent random stream, so that a change to one component does not affect the others.

        The name is part of the stream's seed. Renaming a stream changes every run, and invalidates recorded seeds.
        """
        return random.Random(f"{self.options.seed}/{stream_name}")

    def _new_node(self, member, predecessor):
        node_id = member.node_id
        if node_id > self.settings.nodes:
            self.network.add_node(node_id)
        return Node(
            member,
            replace(self._config, quota_bytes=AMPLE_QUOTA_BYTES + node_id if self.settings.quota_changes else 0),
            self._bootstrap_record,
            self._env,
            self._make_rng(f"node {node_id}"),
            self.settings.drift_ppm,
            predecessor,
        )

    def _restart_with_new_node_id(self, node_id):
        """Restart a node that has lost data under a new ID, as the supervisor does."""
        replacement_node = self.fleet.assign_new_id(self.nodes[node_id])
        self.schedule.after(NEW_NODE_ID_RESTART_DELAY_MS * MS, replacement_node.boot_if_down, 0)

    @property
    def members(self):
        """The nodes in the newest committed configuration, or all active nodes before there is one."""
        member_ids = {member.node_id for member in self.checks.view.configuration.members}
        return [node for node in self.fleet.active_nodes if not member_ids or node.node_id in member_ids]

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
        """Run both phases and all checks. Raises Violation, or any exception of the product."""
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(link, "time", VirtualTimeModule(self.schedule))
            monkeypatch.setattr("danube_raft.wire.limits.MIN_QUOTA_BYTES", 1)
            monkeypatch.setattr("danube_raft.kv.history.MAX_EVENTS_PER_COMPACTION", COMPACTION_STEP_EVENTS)
            try:
                self._run()
            finally:
                self.async_store_workload.abandon()

    def _run(self):
        start_rng = self._make_rng("starts")
        boot_delays_us = [
            round(start_rng.choice((0.001, 0.1, 3.0)) * start_rng.random() * SECOND) for _ in self.fleet.started_nodes
        ]
        for node, boot_delay_us in zip(self.fleet.started_nodes.copy(), boot_delays_us, strict=True):
            self.schedule.after(boot_delay_us, node.boot_if_down, 0)
        for client_number in range(self.settings.clients):
            self.workload.add_client(self._new_client(client_number))
        sessionless_client = SessionlessClient(
            SESSIONLESS_CLIENT_NUMBER,
            tuple(self.fleet.nodes_by_endpoint),
            self.schedule,
            self._send_client_request,
            self._on_complete,
        )
        self._clients[sessionless_client.envelope] = sessionless_client
        self.workload.add_sessionless_client(sessionless_client)
        self.concurrent_workload.write_burst()
        self.revocation_workload.start()
        self.broker_workload.start()
        self.feature_level_workload.start()
        self.async_store_workload.start()
        if self.settings.logins:
            self.login_workload.start()
        if self.settings.quota_changes:
            self.quota_workload.start()
        for watcher in self.watchers.values():
            self.schedule.after(self._client_rng.randrange(3 * SECOND), watcher.start)
        self.nemesis.start(round(self.options.seconds * SECOND), min(boot_delays_us) + FIRST_FAULT_MIN_DELAY_MS * MS)
        self.schedule.run_until(round(self.options.seconds * SECOND))
        self._heal()
        self._check_liveness()
        for node in self.members:
            open_connections = self.connections.count_open_node_connections(
                node.node_id
            ) + self.login_workload.count_watches(node.node_id)
            check_no_leaked_watches(node.node_id, node.watch_count, open_connections)
        self._check_history()
        self.trace.add(self.schedule.now, "state", state_digest(self.members[0].machine))

    def _heal(self):
        self.trace.add(self.schedule.now, "heal")
        self.concurrent_write_count = self.applications.concurrent_write_count
        # Healing does not complete an fsync that already hangs, so wait for it.
        hung_until = max(node.disk.sync_completes_at for node in self.nodes.values())
        self.nemesis.stop()
        self.member_changes.stop()
        self.revocation_workload.stop()
        self.login_workload.heal()
        self.quota_workload.heal()
        self.connections.heal()
        for watcher in self.watchers.values():
            watcher.heal()
        # A disk that was measured just before is still reported as full.
        self.schedule.run_until(max(self.schedule.now, hung_until) + MAX_LOCAL_MESSAGE_LATENCY_MS * MS)
        # A transfer that reaches its target just as the leader aborts it costs an election (seed 720025).
        transfer_ms = self.settings.config.election_min_ms + 2 * self.settings.config.heartbeat_ms
        self.schedule.run_until(max(self.schedule.now, self.nemesis.last_transfer_at + transfer_ms * MS))
        if self.settings.member_changes:
            # A node keeps retrying an operator's last request until it times out.
            self.schedule.run_until(self.schedule.now + 2 * REQUEST_TIMEOUT_MS * MS)

    def _check_liveness(self):
        config = self.settings.config
        self._wait_for(
            "a leader that all nodes agree on", MAX_TIMEOUTS_TO_ELECT_LEADER * config.election_max_ms, self._has_leader
        )
        if self.settings.member_changes:
            self._wait_for_membership()
            self._wait_for(
                "a leader that all nodes agree on",
                MAX_TIMEOUTS_TO_ELECT_LEADER * config.election_max_ms,
                self._has_leader,
            )
        self._wait_for(
            "every node to catch up after a disk stall",
            CATCH_UP_TIMEOUT_MS,
            lambda: all(node.condition.can_write for node in self.members),
        )
        self._wait_for(
            "every node to report free disk space",
            10_000,
            lambda: all(node.condition.can_grow and not node.leader_low_space for node in self.members),
        )
        self._wait_for("every alarm to be disarmed", CATCH_UP_TIMEOUT_MS, self.login_workload.is_alarm_disarmed)
        self._wait_for("the quota to be raised", CATCH_UP_TIMEOUT_MS, self.quota_workload.is_quota_ample)
        self.quota_workload.stop()
        self._require_writes_to_succeed()
        self._wait_for(
            f"{SUCCESSFUL_OPERATIONS_MIN} operations to succeed", OPERATIONS_TIMEOUT_MS, self._have_enough_ops_succeeded
        )
        if self.settings.concurrent_tasks:
            # Run long enough for a straggler, and for hundreds of other writes in the meantime.
            self.schedule.run_until(self.schedule.now + 2 * SLOW_MESSAGE_DELAY_US)
            self._require_writes_to_succeed()
        self.workload.stop()
        self.concurrent_workload.stop()
        self.broker_workload.stop()
        self.async_store_workload.stop()
        self._wait_for_watches(
            "every application to close its mirrors and locks",
            ASYNC_STORES_TIMEOUT_MS,
            self.async_store_workload.is_finished,
            self.async_store_workload.mirror_revisions,
        )
        if self.settings.rolling_upgrade:
            # The rise needs one digest from every member, and a slow job can exceed a short `snapshot_max_ms`.
            for node in self.members:
                node.has_slow_background_jobs = config.snapshot_max_ms >= FEATURE_LEVEL_TIMEOUT_MS
            self._wait_for("the feature level to rise", FEATURE_LEVEL_TIMEOUT_MS, self._is_at_newest_feature_level)
            self.feature_level_workload.successful_clients.clear()
            self._wait_for(
                "a successful request of every client",
                OPERATIONS_TIMEOUT_MS,
                self.feature_level_workload.have_all_clients_succeeded,
            )
            self.feature_level_workload.stop()
        self.login_workload.stop()
        self._wait_for("the last response to a user", 10_000, self.login_workload.is_finished)
        self._wait_for(
            "every client's last response", 10_000, lambda: not any(client.is_busy for client in self._clients.values())
        )
        self._wait_for("every node to catch up", CATCH_UP_TIMEOUT_MS, self._are_replicas_caught_up)
        for index, node in enumerate(self.members):
            self._check_node_serves_requests(index, node)
        self._wait_for("all replicas to apply the whole log", 10_000, self._are_replicas_caught_up)
        self._wait_for("all leases to expire", MAX_TTL_MS + 10_000, self._are_all_leases_expired)
        self._check_new_lease_expires()
        self._wait_for("all replicas to apply the whole log", 10_000, self._are_replicas_caught_up)
        self._wait_for_watches(
            "every watch to reach the last revision",
            WATCH_TIMEOUT_MS,
            self._are_watches_caught_up,
            lambda: [watcher.watches[-1].revision for watcher in self.watchers.values() if watcher.watches],
        )
        # An entry that changes no key, such as a compaction, may have been committed in the meantime.
        self._wait_for("all replicas to apply the whole log", 10_000, self._are_replicas_caught_up)

    def _require_writes_to_succeed(self):
        """Require a write in each application's session to succeed promptly, despite its other writes in flight."""
        first_client_number = FIRST_LIVENESS_CLIENT_NUMBER + len(self._clients)
        clients = [
            self._new_client(first_client_number + index, application)
            for index, application in enumerate(self.applications.all)
        ]
        for client in clients:
            client.invoke("put", (f"/again/{client.number}", b"%d" % client.number), None, 5_000)
        unused_host_count = len(self.fleet.nodes_by_endpoint) - len(self.members)
        self._wait_for(
            "a write of every application",
            WRITE_TIMEOUT_MS * (1 + unused_host_count),
            lambda: all(client.operations[-1].outcome == OK for client in clients),
        )

    def _wait_for_membership(self):
        """Wait for the membership to settle. A seed with tiny appends or chunks gets a second try with larger ones.

        With appends of 300 bytes or snapshot chunks of 200, a joining node may copy the data no faster than the clients
        extend it. The leader is then right not to add it.
        """
        self._wait_for(
            "the membership to match the running nodes",
            MEMBER_CHANGES_TIMEOUT_MS,
            self.member_changes.is_settled,
            self._raise_tiny_transfer_limits,
        )

    def _raise_tiny_transfer_limits(self):
        """Raise `append_max_bytes` to the lowest valid value, and the chunk size. Returns whether a node had less."""
        (setting,) = (field for field in fields(self.settings.config) if field.name == "append_max_bytes")
        were_raised = [node.raise_append_limit(setting.metadata["low"]) for node in self.nodes.values()]
        were_raised += [node.raise_snapshot_chunk_size(SECOND_TRY_CHUNK_BYTES) for node in self.nodes.values()]
        return any(were_raised)

    def _wait_for_watches(self, description, timeout_ms, is_condition_met, read_watch_revisions):
        """Like `_wait_for`, but the timeout restarts while watches catch up through overflowing send queues."""
        revision = max(node.machine.revision for node in self.members if node.is_up)
        backlog = WatchBacklog(revision, read_watch_revisions, lambda: self.connections.counts["watcher_queues_full"])
        self._wait_for(description, timeout_ms, is_condition_met, backlog.has_shrunk_despite_overflows)

    def _wait_for(self, description, timeout_ms, is_condition_met, should_extend=lambda: False):
        deadline = self.schedule.now + timeout_ms * MS
        while not is_condition_met():
            if self.schedule.now >= deadline:
                if not should_extend():
                    raise Violation(
                        f"no progress after the faults while waiting for {description}: {timeout_ms} ms passed"
                    )
                deadline += timeout_ms * MS
            self.schedule.run_until(self.schedule.now + POLL_INTERVAL_MS * MS)

    def _has_leader(self):
        """Whether all nodes agree on a leader, except those that need a snapshot or catch up after a disk stall."""
        nodes = [node for node in self.members if node.disk.has_recoverable_state]
        roles = [node.role for node in nodes if node.condition.can_write]
        return len({(role.term, role.leader_id) for role in roles}) == 1 and roles[0].leader_id != 0

    def _is_at_newest_feature_level(self):
        return all(node.machine.feature_level == limits.FEATURE_LEVEL for node in self.members)

    def _have_enough_ops_succeeded(self):
        return sum(operation.outcome == OK for operation in self.operations) >= SUCCESSFUL_OPERATIONS_MIN

    def _are_replicas_caught_up(self):
        commit_index = len(self.checks.view.committed)
        return all(node.machine.applied_index == commit_index for node in self.members)

    def _are_watches_caught_up(self):
        revision = self.members[0].machine.revision
        open_watches = [watch for watch in self.watches if watch.is_open]
        return len(open_watches) == len(self.watchers) and have_watches_reached_revision(open_watches, revision)

    def _are_all_leases_expired(self):
        return all(len(node.machine.leases) == 0 for node in self.members)

    def _check_node_serves_requests(self, index, node):
        """Require this node to serve a write, and a linearizable read of every register."""
        client = self._new_client(self.settings.clients + index)
        writes = [("put", (key, self.workload.unique_value(client)), None) for key in self.workload.keys[:1]]
        reads = [("get", (key,), LINEARIZABLE) for key in self.workload.keys]
        for op, args, consistency in [*writes, *reads]:
            endpoint = list(self.fleet.nodes_by_endpoint).index(node.client_address)
            client.invoke(op, args, consistency, 5_000, endpoint=endpoint)
            self._wait_for(f"{op} at node {node.node_id}", 6_000, lambda: not client.is_busy)
            if client.operations[-1].outcome != OK:
                raise Violation(f"node {node.node_id} does not serve: {client.operations[-1]}")

    def _check_new_lease_expires(self):
        """Require a new lease to expire promptly. Retry after a leader change, because it pauses cluster time."""
        config = self.settings.config
        ttl_ms = LEASE_CHECK_TTL_MS + LEASE_CHECK_TTL_MS * self.settings.drift_ppm // 1_000_000
        client = self._new_client(self.settings.clients + len(self.members))
        limit_ms = ttl_ms + config.expiry_check_ms + MESSAGE_DELAY_ALLOWANCE_MS
        for attempt in range(LEASE_CHECK_ATTEMPTS):
            is_finished = partial(self._has_lease_expired_or_new_term, self._highest_term())
            client.invoke("put_with_ttl", (f"/ttl/probe/{attempt}", b"", LEASE_CHECK_TTL_MS), None, 5_000)
            self._wait_for("the response to a lease grant", 6_000, lambda: not client.is_busy)
            self._wait_for("a due lease to expire", limit_ms, is_finished)
            if self._are_all_leases_expired():
                return

    def _has_lease_expired_or_new_term(self, term):
        return self._are_all_leases_expired() or self._highest_term() != term

    def _highest_term(self):
        return max(node.role.term for node in self.members)

    def _check_history(self):
        operations, committed_entries = self.operations, self.checks.view.committed
        revisions = []
        event_archive, sessions = EventArchive(), ObservedSessions()
        reference_state_machine = replay(committed_entries, revisions, event_archive, sessions)
        self.deduplicated_writes = sessions.duplicate_count
        check_replicas({node.node_id: node.machine for node in self.members}, reference_state_machine)
        check_reads(operations, event_archive)
        check_exactly_once(operations, event_archive.events)
        check_removals(operations, event_archive)
        check_revocations(committed_entries, event_archive.events)
        self.login_workload.counts += check_logins(self.login_workload.exchanges, committed_entries, event_archive)
        if self.settings.quota_changes:
            self.quota_workload.counts += check_quota(committed_entries)
        check_feature_levels(committed_entries)
        check_key_lifetimes(event_archive.events)
        check_revisions(event_archive, check_transactions(operations, event_archive))
        check_locks(operations, event_archive)
        check_mirrors(self.async_store_workload.applications, event_archive)
        expiry_check_arguments = revisions, self.checks.entry_delivery_times.by_index, self.settings.drift_ppm
        self.expired_ttl_keys = check_expiries(operations, event_archive, *expiry_check_arguments)
        self.expired_leases = check_leases(operations, event_archive, *expiry_check_arguments)
        check_unique_ids(operations)
        check_prefixes(operations, event_archive)
        check_registers(operations)
        check_watches(self.watches, event_archive)

    # ---------------------------------------------------------------- messages

    def _deliver_to_node(self, receiver, frame):
        self.nodes[receiver].receive_from_peer(frame)

    def _node_id_at(self, address):
        return self.fleet.node_id_at(address)

    def _on_link_closed(self, sender, receiver):
        self.nodes[sender].link_down(receiver)

    def _start_operator(self, action, node):
        operator = Operator(
            FIRST_OPERATOR_CLIENT_NUMBER + len(self._clients),
            tuple(self.fleet.nodes_by_endpoint),
            self.schedule,
            self._client_rng,
            self._send_client_request,
            self._on_operator_complete,
        )
        self._clients[operator.envelope] = operator
        operator.request_change(action, node)
        return operator

    def _on_operator_complete(self, outcome):
        self.member_changes.counts[MEMBER_EFFECT_PREFIX + outcome] += 1
        self.trace.add(self.schedule.now, "operator", outcome)

    def _new_client(self, client_number, application=None):
        rng = self._client_rng
        endpoints = list(self.fleet.nodes_by_endpoint)
        if client_number < self.settings.clients:
            rng.shuffle(endpoints)
        application = application or self.applications.for_client(client_number)
        client = Client(
            client_number, tuple(endpoints), self.schedule, application, self._send_client_request, self._on_complete
        )
        self._clients[client.envelope] = client
        return client

    def _new_watcher(self, index):
        """Create a watcher that shares the host, and thus the partitions, of a workload client."""
        client = self._new_client(FIRST_WATCHER_NUMBER + index)
        rng = self._make_rng(f"watcher {index}")
        env = WatcherEnvironment(self.schedule, self.trace, self.connections, self.checks.report_fact)
        client_host = index % self.settings.clients
        return Watcher(client, client_host, tuple(self.fleet.nodes_by_endpoint), choose_watcher_profile(rng), env, rng)

    def _send_client_request(self, client_number, endpoint, body):
        node = self.fleet.nodes_by_endpoint[endpoint]
        if not node.is_serving:
            return False
        if (min(client_number, FIRST_CONCURRENT_TASK_NUMBER), node.node_id) not in self.nemesis.client_partitions:
            self.schedule.after(
                self._draw_latency_us(client_number),
                node.receive_from_client,
                (b"client-%d" % client_number, b""),
                body,
            )
        else:
            self.nemesis.counts["client_messages_dropped"] += 1
        return True

    def _send_to_client(self, node_id, envelope, body, sent_at):
        if envelope == QUOTA_ADMIN_ENVELOPE:
            return None
        if envelope in self.login_workload:
            return self.login_workload.receive_response(envelope, body)
        client = self._clients.get(envelope)
        if client is None:
            return self.connections.send_to_client(envelope, body)
        if (min(client.number, FIRST_CONCURRENT_TASK_NUMBER), node_id) not in self.nemesis.client_partitions:
            self.schedule.after(self._draw_latency_us(client.number), client.receive_reply, body, node_id, sent_at)
        else:
            self.nemesis.counts["client_messages_dropped"] += 1
        return None

    def _draw_latency_us(self, client):
        """Draw a message's latency. The writes of one concurrent burst arrive together, except for rare stragglers."""
        if client < FIRST_CONCURRENT_TASK_NUMBER:
            return 100 + int(self._client_rng.expovariate(1 / 200))
        return SLOW_MESSAGE_DELAY_US if self._client_rng.random() < SLOW_MESSAGE_CHANCE else CONCURRENT_TASK_LATENCY_US

    def _revoke_access(self, rng):
        return self.revocation_workload.revoke(rng)

    def _public_key_for(self, envelope):
        return public_key_for(envelope) if self.settings.access_keys else ""

    def _on_node_stopped(self, node_id):
        self.connections.on_node_stopped(node_id)

    def _on_complete(self, operation):
        self.trace.add(
            self.schedule.now, "client", operation.client, operation.kind, operation.key, operation.outcome,
            operation.revision, payload=operation,
        )  # fmt: skip
        self.checks.report_fact(OperationCompleted(operation))
        watcher = self.watchers.get(operation.client)
        if operation.client in self.revocation_workload.clients_by_number:
            self.revocation_workload.on_complete(operation)
        elif operation.client in self.feature_level_workload:
            self.feature_level_workload.on_complete(operation)
        elif operation.client in self.broker_workload:
            self.broker_workload.on_complete(operation)
        elif watcher is None:
            self.workload.on_complete(operation)
        else:
            watcher.on_complete(operation)
