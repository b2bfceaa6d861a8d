"""A simulation in which copies of one, several or all disks start on other hosts while the cluster runs.

    copy the disks  ──►  the copies run behind a partition  ──►  each reaches all hosts but its original
                    ──►  they reach all hosts  ──►  they stop  ──►  members really move

The seed may skip the second and the third step. The copies advertise their own addresses or, as under etcd's rules,
the stored addresses. Members and copies restart throughout, and clients write to both.

Invariants: no member exits, or changes its ID or address. The members have every write that they have acknowledged, and
none that a copy has received. Every copy exits, unless the copies have become a complete cluster of their own.
"""

from typing import NamedTuple

from tests.simulator.checks.facts import Violation
from tests.simulator.checks.split_history import capture_key_set
from tests.simulator.fleet import make_member
from tests.simulator.history import OK
from tests.simulator.node import Node
from tests.simulator.scenario import Scenario
from tests.simulator.schedule import MS, SECOND

COPY_HOST_OFFSET = 100
NEW_HOST_OFFSET = 200
EFFECTS = ("clusters_copied", "copies_exited", "writes_acknowledged_by_copies", "members_moved")
"""The effects that must occur at least once across many simulations."""


class CopyPlan(NamedTuple):
    """What a test may choose in place of the seed."""

    extent: str
    """`one`, `majority` or `all`."""
    has_own_addresses: bool
    has_partition: bool
    hides_originals: bool


class CopiedDisksSimulation(Scenario):
    name = "copied disks"

    def __init__(self, seed, print_trace_line=None, plan=None):
        super().__init__(seed, print_trace_line)
        rng = self._make_rng("plan")
        self._plan = plan or CopyPlan(rng.choice(("one", "majority", "all")), *(rng.random() < 0.7 for _ in range(3)))
        self._members = list(self._fleet.started_nodes)
        self._copies = []
        self._nodes_by_listen_address = {node.address: node for node in self._members}
        self._acknowledged_keys, self._keys_of_copies = set(), set()

    def _find_node(self, network_id):
        return next(node for node in (*self._members, *self._copies) if node.network_id == network_id)

    def _network_id_at(self, address):
        node = self._nodes_by_listen_address.get(address)
        return 0 if node is None else node.network_id

    def _nodes_by_endpoint(self):
        return {node.client_address: node for node in (*self._members, *self._copies)}

    def _on_operation_complete(self, endpoint, operation):
        if operation.kind != "put":
            return
        if endpoint not in self._fleet.nodes_by_endpoint:
            self._keys_of_copies.add(operation.args[0])
            self.effects["writes_acknowledged_by_copies"] += operation.outcome == OK
        elif operation.outcome == OK:
            self._acknowledged_keys.add(operation.args[0])

    def run(self):
        """Raises Violation, or whatever the product raises."""
        plan = self._plan
        self._start_nodes(self._members)
        self._check_members()
        self._copy_disks()
        if plan.has_partition:
            self._network.partition({copy.network_id for copy in self._copies}, reset=False)
            self._run_with_restarts(self._rng.randrange(2 * SECOND, 5 * SECOND))
            self._network.heal()
        if plan.hides_originals:
            for copy in self._copies:
                self._network.cut(copy.network_id, copy.node_id, reset=False)
            self._run_with_restarts(2 * SECOND)
            self._check_members()
            self._network.heal()
        self._run_with_restarts(SECOND // 2)
        if not (plan.extent == "all" and plan.has_own_addresses and plan.has_partition):
            self._wait_for("the copies to exit", lambda: not any(copy.is_up for copy in self._copies))
        for copy in self._copies:
            copy.crash()
        self._restart(self._rng.choice(self._members))
        self._check_members()
        if any(change.action == "moved" for node in self._members for change in node.configuration.history):
            raise Violation("a copy has changed the address of a member")
        self._move_members()
        self._check_members()

    def _copy_disks(self):
        member_count = len(self._members)
        count = {"one": 1, "majority": member_count // 2 + 1, "all": member_count}[self._plan.extent]
        self.effects["clusters_copied"] += 1
        for original in self._rng.sample(self._members, count):
            original.crash()
            self._copies.append(self._create_copy(original))
            original.boot()
        for copy in self._copies if self._plan.has_own_addresses else ():
            copy.set_seeds(other.address for other in self._copies)
        self._check_members()

    def _create_copy(self, original):
        network_id = COPY_HOST_OFFSET + original.node_id
        self.trace.add(self.schedule.now, "fault", "copy_disk", f"node {original.node_id}")
        member = make_member(original.node_id, network_id)
        env = self._env._replace(report_fact=lambda _fact: None)
        copy = Node(member, self._config, self._bootstrap_record, env, self._make_rng(f"node {network_id}"))
        copy.network_id, copy.on_copy_detected = network_id, self._stop_copy
        copy.disk.revert(original.disk.copy_image())
        copy.boot_epoch = original.boot_epoch + self._rng.choice((0, 0, 1, 50))
        if not self._plan.has_own_addresses:
            copy.address = original.address
        self._nodes_by_listen_address[member.raft_addr] = copy
        self._network.add_node(network_id)
        return copy

    def _stop_copy(self, copy):
        self.effects["copies_exited"] += 1
        copy.stop_permanently("it is a copy")

    def _restart(self, node):
        node.crash()
        self._run_for(self._rng.randrange(300 * MS))
        self._start_nodes([node])

    def _run_with_restarts(self, duration_us):
        self._start_nodes(self._copies)
        deadline = self.schedule.now + duration_us
        while self.schedule.now < deadline:
            self._run_for(self._rng.randrange(300 * MS, 2 * SECOND))
            self._restart(self._rng.choice(self._members + self._copies))

    def _move_members(self):
        """Move some members to new hosts, or exchange their hosts."""
        nodes = self._rng.sample(self._members, self._rng.choice((1, 2, len(self._members))))
        addresses = [make_member(0, NEW_HOST_OFFSET + node.node_id).raft_addr for node in nodes]
        if len(nodes) > 1 and self._rng.random() < 0.5:
            addresses = [node.address for node in (*nodes[1:], nodes[0])]
        for node, address in zip(nodes, addresses, strict=True):
            node.crash()
            node.address = address
        self._nodes_by_listen_address = {node.address: node for node in self._members}
        for node in nodes:
            node.set_seeds(self._nodes_by_listen_address)
        self._start_nodes(nodes)
        self.effects["members_moved"] += len(nodes)

    def _check_members(self):
        """Wait until the members acknowledge another write, and list each other correctly. Then check their keys."""
        addresses = {node.node_id: node.address for node in self._members}
        expected_keys = set(self._acknowledged_keys)
        self._wait_for("the members to acknowledge a write", lambda: self._acknowledged_keys > expected_keys)

        def is_current(node):
            return (
                node.is_ready
                and {member.node_id: member.raft_addr for member in node.configuration.members} == addresses
                and expected_keys <= capture_key_set(node.machine).keys
            )

        self._wait_for("the members to have all addresses and writes", lambda: all(map(is_current, self._members)))
        for node in self._members:
            if foreign_keys := capture_key_set(node.machine).keys & self._keys_of_copies:
                raise Violation(f"a member has a write of a copy: node {node.node_id} has {min(foreign_keys)}")
