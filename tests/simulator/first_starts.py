"""First starts in virtual time, from empty or restored disks to a cluster that serves, with a fault at any step.

A *step* is a change of a host's durable state or of its role. The world is that of `restores.py`. Each host object is
one disk, so a lost disk is a new host at the same address, and the old host may return like a volume that mounts late.
"""

from collections import defaultdict

from danube_raft.errors import RaftStateLost
from danube_raft.node.bootstrap.handler import Bootstrap
from tests.simulator.restores import RestoredHost, RestoreWorld, UndecidedNode
from tests.support.stepped.bootstrap_world import CrashError


class EmptyNode(UndecidedNode):
    def _create_handler(self, *arguments):
        return Bootstrap(*arguments)


class SteppingHost(RestoredHost):
    """A restored host whose writes to the data directory are steps."""

    @property
    def core(self):
        return self.serving_node and self.serving_node.consensus._state.core

    def _reach_crash_point(self, step):
        if self.is_up and step.startswith("after"):
            self.world.take_step()
            if not self.is_up:
                raise CrashError


class EmptyHost(SteppingHost):
    def _fill_data_dir(self):
        self.origin_tag = None

    def start(self):
        if self.is_up:
            return
        if self.cluster_id:
            self.boot()
        else:
            self._run(EmptyNode(self))


class FirstStartWorld(RestoreWorld):
    """`current` has the host at each address. `faults` maps the number of a step to a function that runs after it."""

    def __init__(self, seed, size, host_class=EmptyHost):
        super().__init__(seed, has_refusals=True)
        self._numbers = range(1, size + 1)
        self.current = [self.add(host_class(self, number, self._numbers)) for number in self._numbers]
        self.faults = {}
        self.step_count = 0
        self._leaders = set()
        self._states = {}
        self._first_entries = defaultdict(set)

    def lose_disk(self, index):
        """Stop the host, and give it an empty disk. Returns the old host."""
        old_host = self.current[index]
        old_host.stop()
        self.current[index] = self.add(EmptyHost(self, self._numbers[index], self._numbers))
        return old_host

    def return_disk(self, index, old_host):
        self.current[index].stop()
        self.current[index] = old_host

    def start_all(self):
        for host in self.current:
            host.start()

    def can_write(self):
        """Whether a running node leads, and acknowledges a write."""
        return any(host.put("/a") for host in self.current if host.is_responding and self._is_leader(host))

    def take_step(self):
        self.step_count += 1
        if fault := self.faults.pop(self.step_count, None):
            fault()

    def step(self):
        try:
            is_busy = super().step()
        except RaftStateLost as error:
            # The disk has returned after its node was replaced. The supervisor would give it a new ID.
            (index,) = (n for n, host in enumerate(self.current) if f"node {host.node_id} was replaced" in str(error))
            self.lose_disk(index)
            self.current[index].start()
            return True

        for host in list(self.current):
            if core := host.core:
                state = (core.term, core.role == "leader", core.log.durable_index, core.membership.committed[0])
                if state != self._states.get(host):
                    self._states[host] = state
                    self._check_log(host)
                    self.take_step()
        return is_busy

    @staticmethod
    def _is_leader(host):
        return bool(host.core) and host.core.role == "leader"

    def _check_log(self, host):
        if self._is_leader(host):
            self._leaders.add(host)
        # A restored node serves alone at first. If its disk is lost then, nothing remains of that cluster.
        leaders = [each for each in self._leaders if each in self.current or not each.has_served_own_recovery]
        assert len({leader.cluster_id for leader in leaders}) <= 1, "two clusters have formed"

        record = host.data_dir.read_bootstrap_record()
        if record.is_complete:
            assert host.core.configuration.members, "a member of the plan lacks the first entry"
            self._first_entries[host.cluster_id].add(record)
            assert len(self._first_entries[host.cluster_id]) == 1, "two members have written different first entries"

    def _check_invariants(self):
        """`_check_log` checks them at every step."""
