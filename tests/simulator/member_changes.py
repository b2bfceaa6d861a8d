"""Membership changes under load and faults. Nodes join, are removed, promoted and demoted, and move to other hosts.
Disks are lost, and the node that then starts on the host replaces the lost member automatically.

No change may cause permanent quorum loss, which no consensus algorithm survives:

- Disks are lost only while no change is in progress, and always on fewer than half of the voters.
- Until all lost members are replaced, no member is removed, demoted or moved, because a replacement finds the member
  that it replaces by address.
"""

from collections import Counter

from danube_raft.wire.entry import LEARNER, VOTER, Configuration, FoundingRecord, pack_configuration
from tests.simulator.schedule import SECOND
from tests.simulator.settings import NODES_MAX
from tests.simulator.snapshot_faults import NOTHING

PREFIX = "members: "
"""Of what is counted here."""
LOSSES = ("lose_disks", "lose_promises", "put_back")
KINDS = ("add", "add", "add", "remove", "remove", "promote", "demote", "transfer", "move", *2 * LOSSES)
SETS = (KINDS, LOSSES, (*LOSSES, "add", "move"))
"""A world has one of these. Disks are lost only in quiet moments, which few have that do everything."""
DISK_LOST = "its disk is lost"
VOTERS_MIN = 3
"""With fewer, none can be spared."""
AT_ONCE = (1, 1, 2, 3)
LEARNERS_SHARE = 0.3
DOWN_MAX_US = 2 * SECOND


class MemberChanges:
    """Makes them. `operate` takes an action and a node, and has an operator request that."""

    def __init__(self, fleet, schedule, view, cluster_id, source, operate):
        self.counts = Counter()
        self._fleet = fleet
        self._schedule = schedule
        self._view = view
        self._cluster_id = cluster_id
        self._kinds = source.choice(SETS)
        self._operate = operate
        self._operators = []

    def begin(self, source):
        """One change, or a few at once."""
        if not self._view.configuration.members:
            return NOTHING
        made = []
        for _ in range(source.choice(AT_ONCE)):
            kind = source.choice(self._kinds)
            what = getattr(self, f"_{kind}")(source)
            if what:
                self.counts[PREFIX + kind] += 1
                made.append(what)
        return ", ".join(made) or NOTHING

    def may_lose_state(self):
        """Whether the other voters can do without the state of any one node, which cannot lead then."""
        return len(self._view.configuration.voters) >= VOTERS_MIN and self._is_calm()

    def stop(self):
        for operator in self._operators:
            operator.stop()

    def is_over(self):
        """Whether those that run are the members, each where it is, and no change is under way."""
        configuration = self._view.configuration
        found = {(member.node_id, member.raft_addr) for member in configuration.members}
        running = {(node.node_id, node.address) for node in self._fleet.running}
        return (
            not configuration.outgoing and found == running and not any(operator.busy for operator in self._operators)
        )

    # ---------------------------------------------------------------- who is there

    def _members(self):
        return list(self._view.configuration.members)

    def _node(self, member):
        return next(node for node in self._fleet.playing if node.node_id == member.node_id)

    def _has_lost(self):
        nodes = [self._node(member) for member in self._members()]
        return any(node.gone or node.may_be_lost or not node.disk.has_state for node in nodes)

    def _is_calm(self):
        settled = all(operator.settled_at <= self._schedule.now for operator in self._operators)
        return settled and self.is_over() and not self._has_lost()

    # ---------------------------------------------------------------- nodes

    def _start(self, host, source, *, learner=False):
        """A node begins on an empty disk, and has learnt of its cluster from one of the members."""
        node = self._fleet.start_on(host)
        present = self._members()
        knows = pack_configuration(Configuration(tuple(present)))
        node.founding = FoundingRecord(self._cluster_id, present[0].node_id, knows, 1, learner)
        self._schedule.after(source.randrange(DOWN_MAX_US), node.boot_again, 0)
        return node

    def _add(self, source):
        free = self._fleet.free
        if not free or len(self._fleet.running) >= NODES_MAX:
            return ""
        learner = source.random() < LEARNERS_SHARE
        node = self._start(source.choice(free), source, learner=learner)
        return f"node {node.node_id} joins{' as a learner' if learner else ''} at {node.address}"

    def _expendable(self, source):
        """Voters without which the others still are a majority, if nothing else is under way."""
        voters = [self._node(member) for member in self._members() if member.kind == VOTER]
        most = (len(voters) - 1) // 2
        return source.sample(voters, source.randint(1, most)) if most and self._is_calm() else []

    def _lose_disks(self, source):
        lost = self._expendable(source)
        for node in lost:
            node.leave(DISK_LOST)
        heirs = [self._start(node, source).node_id for node in lost]
        return f"nodes {_ids(lost)} lose their disks, nodes {heirs} start there" if lost else ""

    def _lose_promises(self, source):
        """A log comes back older than it was, or the durable mark is damaged."""
        lost = []
        for node in self._expendable(source):
            node.crash()
            if (source.choice((node.disk.forget, node.disk.damage_mark))()) is not None:
                node.may_be_lost = True
                lost.append(node)
            self._schedule.after(source.randrange(DOWN_MAX_US), node.boot_again, node.boots)
        return f"the disks of nodes {_ids(lost)} have lost promises" if lost else ""

    def _put_back(self, source):
        """An old volume is mounted again, after an empty directory had taken its place."""
        present = {node.address: node for node in self._expendable(source)}
        old = [each for each in self._fleet.playing if each.gone == DISK_LOST and each.address in present]
        if not old:
            return ""
        node = source.choice(old)
        self._fleet.put_back(node)
        node.may_be_lost = True
        self._schedule.after(source.randrange(DOWN_MAX_US), node.boot_again, node.boots)
        return f"the old disk of node {node.node_id} is back, in place of that of node {present[node.address].node_id}"

    def _move(self, source):
        free = self._fleet.free
        if not free or self._has_lost():
            return ""
        node, host = source.choice(self._fleet.running), source.choice(free)
        node.crash()
        self._fleet.swap(node, host)
        self._schedule.after(source.randrange(DOWN_MAX_US), node.boot_again, node.boots)
        return f"node {node.node_id} has moved to {node.address}"

    # ---------------------------------------------------------------- requests

    def _request(self, action, members, source):
        if not members or (action in ("remove", "demote") and self._has_lost()):
            return ""
        member = source.choice(members)
        self._operators.append(self._operate(action, source.choice((member.raft_addr, str(member.node_id)))))
        return f"{action} node {member.node_id}"

    def _remove(self, source):
        return self._request("remove", self._members(), source)

    def _promote(self, source):
        learners = [member for member in self._members() if member.kind == LEARNER]
        return self._request("promote", learners, source)

    def _demote(self, source):
        voters = [member for member in self._members() if member.kind == VOTER]
        return self._request("demote", voters, source)

    def _transfer(self, source):
        return self._request("transfer", self._members(), source)


def _ids(nodes):
    return [node.node_id for node in nodes]
