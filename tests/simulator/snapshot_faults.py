"""Faults that target snapshots: isolating a node until it needs a snapshot, and crashing a node or one of its processes
at a specific step of taking, sending or installing a snapshot.
"""

from danube_raft.node.handler import CONSENSUS, KV, LINKS, LOG
from tests.simulator.schedule import MS, SECOND
from tests.simulator.snapshot_steps import STEPS

NOTHING = "nothing to disturb"
"""What is told of a fault that found nobody."""

BEHIND_LIMIT_US = 6 * SECOND
BEHIND_LOOK_US = 20 * MS
"""How long it is waited until the others have forgotten what a node lacks, and how often it is looked for."""
DOWN_MAX_US = 2 * SECOND
SPOIL_WAYS = 3
"""One in so many snapshots is damaged while its node runs and sends it, and one in so many is lost with all others."""
NODES_MIN = 3
RECEIVING = ("stage", "staged", "install", "load")
"""Steps of a node that was left behind."""


class SnapshotFaults:
    """What they do ends with the other faults, by `stop_all`."""

    def __init__(self, schedule, nodes, network):
        self._schedule = schedule
        self._nodes = nodes
        self._network = network
        self._running = True

    def stop_all(self):
        self._running = False

    def leave_behind(self, source):
        """A node is away until the others have forgotten what it would need; then only a snapshot helps it."""
        node = self._other_than_leader(source)
        if node is None:
            return NOTHING
        crashes = source.random() < 0.5
        self._leave(node, crashes)
        return f"node {node.node_id} is {'down' if crashes else 'cut off'} until it needs a snapshot"

    def stop(self, source):
        """The node, or one process, ends when it comes to a step, or a moment later; or it is cut off for a while."""
        running = [node for node in self._nodes if node.up]
        if not running:
            return NOTHING
        # Those of a receiver come about the least.
        step = source.choice((*STEPS, *RECEIVING, *RECEIVING))
        name = source.choice((KV, LOG, CONSENSUS, "", LINKS, LINKS))
        delay_us = source.choice((0, 0, 100, 500, 3 * MS, 20 * MS))
        down_us = source.randrange(DOWN_MAX_US)
        behind = self._other_than_leader(source) if step in (*RECEIVING, "send") else None
        if behind is not None:
            # Down, since links are mended at any time.
            self._leave(behind, crashes=True)
        node = behind if behind is not None and step != "send" else source.choice(running)
        leaders = [each for each in self._nodes if each.up and each.role.role == "leader"]
        if step == "send" and leaders:
            node = leaders[-1]
        if step == "start":
            # It has to start for that.
            node.crash()
            self._schedule.after(MS, node.boot_again, node.boots)
        boot = node.boots + (not node.up)
        stop = (self._stop_now, node, boot, name, down_us)
        node.steps.set_trap(step, lambda: self._schedule.after(delay_us, *stop))
        return f"{name or 'all'} of node {node.node_id}, {delay_us / MS} ms after it comes to {step}"

    def spoil(self, node, down_us, may_lose_all):
        """The newest snapshot of a node is damaged, if another good one is left: while the node is down, or while it sends
        that snapshot to one that was left behind. Or all snapshots of a node are lost while it is down."""
        leaders = [each for each in self._nodes if each.up and each.role.role == "leader"]
        others = [each for each in self._nodes if each.up and each not in leaders]
        if down_us % SPOIL_WAYS == 0 and leaders and len(others) >= NODES_MIN - 1:
            self._leave(others[0], crashes=True)
            leader = leaders[-1]
            leader.steps.set_trap("send", leader.disk.rot)
            return (
                f"node {others[0].node_id} is left behind; the snapshot that node {leader.node_id} sends it is damaged"
            )
        node.crash()
        self._schedule.after(down_us, node.boot_again, node.boots)
        if down_us % SPOIL_WAYS == 1 and may_lose_all:
            node.disk.lose_snapshots(damaged=down_us % 2 == 0)
            return f"node {node.node_id} is down, and loses all its snapshots"
        what = "its newest snapshot is damaged" if node.disk.damage_newest() else "it has no two good snapshots"
        return f"node {node.node_id} is down, {what}"

    def _stop_now(self, node, boot, name, down_us):
        if not self._running or not node.up or node.boots != boot:
            return
        if name == LINKS:
            self._network.isolate(node.node_id, inward=True, outward=True, down=False)
            self._schedule.after(down_us, self._network.rejoin, node.node_id)
        elif name:
            node.kill(name)
        else:
            node.crash()
            self._schedule.after(down_us, node.boot_again, node.boots)

    def _other_than_leader(self, source):
        others = [node for node in self._nodes if node.up and node.role.role != "leader"]
        return source.choice(others) if others and len(self._nodes) >= NODES_MIN else None

    def _leave(self, node, crashes):
        if crashes:
            node.crash()
        else:
            self._network.isolate(node.node_id, inward=True, outward=True, down=False)
        self._come_back(node, node.boots, self._schedule.now + BEHIND_LIMIT_US)

    def _come_back(self, node, boot, until):
        last = node.disk.bounds[1]
        forgotten = max(each.disk.bounds[0] for each in self._nodes if each is not node)
        if forgotten > last or self._schedule.now >= until or not self._running:
            self._network.rejoin(node.node_id)
            node.boot_again(boot)
        else:
            self._schedule.after(BEHIND_LOOK_US, self._come_back, node, boot, until)
