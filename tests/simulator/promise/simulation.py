"""One combination of lasting faults, with the default timeouts, the supervisor and the online safety checks.

Every healthy voter receives puts at a fixed rate, without failover. The requirements of each episode:

- From `RECOVERY_LIMIT_MS` after the last fault on, every put succeeds within `PUT_LIMIT_MS`, and there is no election.
  The exception is one transfer for a marginal gain, whose evidence takes longer, in an episode with few elections.
- By then, no voter reaches all that the leader reaches, and more.
- The faults of followers and learners cause no election and delay no put, and neither does their healing. The exception
  is a follower whose link to the leader has become worse than its link to another voter. That cannot be told from a
  fault of the leader, and may cause one election.
- After the healing, every node catches up.
"""

from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from danube_raft.wire.entry import LEARNER, VOTER
from tests.simulator.application import Application
from tests.simulator.checks.facts import Violation
from tests.simulator.fleet import make_member
from tests.simulator.history import OK, PENDING
from tests.simulator.promise.faults import LEADER, FaultInjector
from tests.simulator.schedule import MS
from tests.simulator.steady_scenario import NORMAL_WRITE_MS, SteadyScenario
from tests.simulator.tcp_network import TcpNetwork

RECOVERY_LIMIT_MS = 10_000
PUT_LIMIT_MS = 1_000
PUT_INTERVAL_MS = 400
HEALING_OBSERVATION_MS = 5_000
MAX_TERMS_WITH_LATE_TRANSFER = 2


class Recovery(NamedTuple):
    """The time from the last fault of an episode to the put from which on all puts succeeded in time."""

    milliseconds: int
    was_leader_sick: bool
    resembles_overload: bool = False
    """The leader may then wait on purpose, so the limit for the median does not apply."""


class PromiseSimulation(SteadyScenario):
    name = "promise"
    network_class = TcpNetwork
    is_supervised = True
    put_timeout_ms = 5_000

    def __init__(self, seed, combination, print_trace_line=None):
        self._combination = combination
        super().__init__(seed, print_trace_line)
        self.recoveries = []
        self.history = []
        """A line for each episode that has started."""
        self._voters = self._nodes[: combination.voter_count]
        self._applications = {node: Application(self._rng) for node in self._voters}
        self._healthy_voters = self._voters
        self._puts = []
        """(node, operation) of each put of the current episode."""
        self._load_generation = 0

    def _choose_members(self):
        kinds = [VOTER] * self._combination.voter_count + [LEARNER] * self._combination.learner_count
        return tuple(make_member(node_id, node_id, kind) for node_id, kind in enumerate(kinds, 1))

    def run(self):
        self._start_cluster()
        for episode in self._combination.episodes:
            self._run_episode(episode)

    def _assign_positions(self, description):
        """Return the nodes by position, and add the description to the history."""
        followers = [node for node in self._voters if node is not self._leader]
        self._rng.shuffle(followers)
        nodes = [self._leader, *followers, *self._nodes[len(self._voters) :]]
        self.history.append(f"{description}; node IDs by position: {[node.node_id for node in nodes]}")
        return nodes

    def _run_episode(self, episode):
        nodes = self._assign_positions(episode)
        sick_nodes = [nodes[position] for position in sorted({fault.position for fault in episode.faults})]
        self._healthy_voters = [node for node in self._voters if node not in sick_nodes]
        self._puts, load = [], episode.load
        if not load.idle_ms:
            self._start_puts(load.put_bytes, load.put_bytes)
        self._run_for(self._rng.randrange(200 * MS, 1_000 * MS))

        # Some faults have no effect before the first put, so the time for recovery starts with it.
        started_at = self.schedule.now + (episode.faults[-1].at_ms + load.idle_ms) * MS
        deadline = started_at + RECOVERY_LIMIT_MS * MS
        ends_at = deadline + episode.observation_ms * MS
        heals_at = ends_at + episode.extra_idle_ms * MS
        injector = FaultInjector(self.schedule, self._rng, self._network, nodes, heals_at)
        first_term = self._term
        excused_elections = self._inject(injector, episode.faults, sick_nodes)
        self.schedule.run_until(started_at)
        self._start_puts(load.first_put_bytes, load.put_bytes)
        self.schedule.run_until(deadline)
        settled_term, settled_elections = self._term, self.elections
        self._require_service(deadline, ends_at)
        # One transfer takes two terms if its target lacks the last entries of a slow leader (`raft/transfer.py`).
        is_one_transfer = self._term == settled_term + 1 or self.elections == settled_elections + 1
        is_late_transfer = is_one_transfer and self._term <= first_term + MAX_TERMS_WITH_LATE_TRANSFER
        self._require(self._term == settled_term or is_late_transfer, "an election after the time for recovery")
        settled_term = self._term
        self._require_best_connected_leader(injector)

        is_leader_sick = nodes[LEADER] in sick_nodes
        self.recoveries.append(Recovery(self._measure_recovery_ms(started_at), is_leader_sick))
        if not is_leader_sick:
            new_terms = self._term - first_term
            self._require(new_terms <= excused_elections, f"a follower removed a healthy leader: {new_terms} new terms")
            if not excused_elections:
                self._require_puts(0, NORMAL_WRITE_MS, "a follower delayed a put")
        if episode.heals:
            self._stop_puts()
            self.schedule.run_until(heals_at)
            self._require(self._term == settled_term, "an election after the time for recovery")
            self._heal(injector, load)

    def _inject(self, injector, faults, sick_nodes):
        """Inject the faults at their times. Returns how often they made a follower's link to the leader look bad."""
        started_at, excused_elections = self.schedule.now, 0
        leaders = {self._leader}
        for at_ms, group in groupby(faults, attrgetter("at_ms")):
            self.schedule.run_until(started_at + at_ms * MS)
            leaders |= {self._leader} - {None}
            for fault in group:
                self.trace.add(self.schedule.now, "fault", f"at {at_ms} ms", str(fault._replace(at_ms=0)))
                injector.inject(fault)
            excused_elections += any(
                injector.impairment(node, leader).may_be_worse_than(injector.impairment(node, voter))
                for node in sick_nodes
                for leader in leaders
                for voter in self._voters
                if node in self._voters and node not in (leader, voter)
            )
        return excused_elections

    def _heal(self, injector, load):
        healed_at, term, is_leader_healthy = self.schedule.now, self._term, self._leader in self._healthy_voters
        self.trace.add(healed_at, "heal")
        injector.heal()
        self._start_puts(load.put_bytes, load.put_bytes)
        self._run_for(HEALING_OBSERVATION_MS * MS)
        self._stop_puts()
        commit_index = len(self._checks.view.committed)
        self._wait_for(
            "the healed nodes to catch up",
            lambda: (
                self._leader is not None
                and all(node.is_ready and not node.disk.is_busy for node in self._nodes)
                and all(node.machine.applied_index >= commit_index for node in self._nodes)
            ),
        )
        if is_leader_healthy:
            self._require(self._term == term, "a healed node removed a healthy leader")
            self._require_puts(healed_at, PUT_LIMIT_MS, "a healed node delayed a put")

    # ---------------------------------------------------------------- requirements

    def _require_service(self, since, until):
        while self.schedule.now < until:
            self.schedule.run_until(min(until, self.schedule.now + PUT_LIMIT_MS * MS))
            self._require_puts(since, PUT_LIMIT_MS, "a healthy voter does not serve")

    def _require_puts(self, since, limit_ms, description):
        if late_puts := [(node, put) for node, put in self._find_late_puts(limit_ms) if put.invoked_at >= since]:
            node, put = late_puts[0]
            raise Violation(
                f"{description}: the put at node {node.node_id} at {put.invoked_at / 1e6:.3f} s is {put.outcome} after "
                f"{self._latency_us(put) // MS} ms {put.error}; {len({node for node, _ in late_puts})} of "
                f"{len(self._healthy_voters)} healthy voters are affected; {self._describe_roles()}"
            )

    def _require_best_connected_leader(self, injector):
        """Only clear cases count: the leader is cut from a working voter, to which the rival has a perfect link."""
        leader = self._leader
        working_voters = [node for node in self._voters if node not in injector.nodes_with_host_faults]
        for rival in working_voters:
            if rival is leader or not injector.is_perfect(rival, leader):
                continue
            others = [node for node in self._voters if node not in (leader, rival)]
            reaches_as_much = not any(
                injector.impairment(rival, node).may_be_worse_than(injector.impairment(leader, node)) for node in others
            )
            reaches_more = any(
                node in working_voters and injector.impairment(leader, node).is_cut and injector.is_perfect(rival, node)
                for node in others
            )
            self._require(
                not (reaches_as_much and reaches_more),
                f"a better connected voter does not take over: node {rival.node_id}",
            )

    def _require(self, is_met, description):
        if not is_met:
            raise Violation(f"{description}; {self._describe_roles()}")

    def _describe_roles(self):
        return ", ".join(
            f"node {node.node_id} is {f'{node.role.role} in term {node.role.term}' if node.is_up else 'down'}"
            for node in self._nodes
        )

    @property
    def _term(self):
        return max(node.role.term for node in self._healthy_voters)

    # ---------------------------------------------------------------- puts

    def _start_puts(self, first_put_bytes, put_bytes):
        self._stop_puts()
        for node in self._healthy_voters:
            delay_us = self._rng.randrange(PUT_INTERVAL_MS * MS // 2)
            self.schedule.after(
                delay_us, self._put_periodically, self._load_generation, node, first_put_bytes, put_bytes
            )

    def _stop_puts(self):
        self._load_generation += 1

    def _put_periodically(self, generation, node, size_bytes, next_size_bytes):
        if generation == self._load_generation:
            put = self._put(node, self._applications[node], bytes(size_bytes), self.put_timeout_ms)
            self._puts.append((node, put))
            delay_us = self._rng.randrange(PUT_INTERVAL_MS * MS // 2, 3 * PUT_INTERVAL_MS * MS // 2)
            self.schedule.after(delay_us, self._put_periodically, generation, node, next_size_bytes, next_size_bytes)

    def _latency_us(self, put):
        return (put.returned_at or self.schedule.now) - put.invoked_at

    def _find_late_puts(self, limit_ms):
        return [
            (node, put)
            for node, put in self._puts
            if put.outcome not in (OK, PENDING) or self._latency_us(put) >= limit_ms * MS
        ]

    def _measure_recovery_ms(self, started_at):
        last_late_at = {node: put.invoked_at for node, put in self._find_late_puts(PUT_LIMIT_MS)}
        recovered_at = [
            next(put.invoked_at for put_node, put in self._puts if put_node is node and put.invoked_at > late_at)
            for node, late_at in last_late_at.items()
            if late_at >= started_at
        ]
        return (max(recovered_at, default=started_at) - started_at) // MS
