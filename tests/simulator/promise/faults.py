"""The lasting faults of a sick node, and their injection. A fault lasts until all faults heal together.

A fault names nodes by *position*: 0 is the leader before the first fault, then come the other voters, and then the
learners. The fault stays with its node when the leadership moves.
"""

from typing import NamedTuple

from danube_raft.node.handler import CONSENSUS, KV, LOG
from tests.simulator.full_disks import FullDisks
from tests.simulator.schedule import MS, SECOND
from tests.simulator.tcp_network import UNLIMITED_BYTES

SLOW_DISK, HUNG_DISK, FULL_DISK = DISK_KINDS = ("slow_disk", "hung_disk", "full_disk")
STARVED, CRASH_LOOP, PAUSED = PROCESS_KINDS = ("starved", "crash_loop", "paused")
DOWN = "down"
CUT, RESET, LATE, LOSSY, DROPS_LARGE = PATH_KINDS = ("cut", "reset", "late", "lossy", "drops_large")
OUT, IN = "to", "from"
LEADER = 0
PROCESS_NAMES = (CONSENSUS, KV, LOG)
UNITS = {SLOW_DISK: "ms", STARVED: "ms", CRASH_LOOP: "ms", LATE: "ms", LOSSY: "%", DROPS_LARGE: "B"}


class Fault(NamedTuple):
    kind: str
    position: int
    magnitude: int = 0
    """The time of an fsync, of each pause, between crashes, or of a packet's delay; the loss; or the largest frame."""
    direction: str = ""
    peer_position: int = 0
    at_ms: int = 0
    """The time since the first fault."""

    def __str__(self):
        magnitude = f" {self.magnitude} {UNITS[self.kind]}" if self.magnitude else ""
        path = f" {self.direction} #{self.peer_position}" if self.direction else ""
        return f"#{self.position} {self.kind}{magnitude}{path}" + (f" at {self.at_ms} ms" if self.at_ms else "")


class Impairment(NamedTuple):
    """How bad a link is, in both directions. A higher value is worse."""

    is_cut: bool
    delay_us: int
    outward_loss: float
    inward_loss: float
    negated_outward_frame_bytes: int
    negated_inward_frame_bytes: int

    def may_be_worse_than(self, other):
        return not other.is_cut and any(own > others for own, others in zip(self, other, strict=True))


NO_IMPAIRMENT = Impairment(False, 0, 0.0, 0.0, -UNLIMITED_BYTES, -UNLIMITED_BYTES)


class FaultInjector:
    """Injects faults into `nodes`, which are ordered by position, and heals them at the time `heals_at`."""

    def __init__(self, schedule, rng, network, nodes, heals_at):
        self._schedule = schedule
        self._rng = rng
        self._network = network
        self._nodes = nodes
        self._heals_at = heals_at
        self._is_healed = False
        self._paused_nodes = set()
        self.nodes_with_host_faults = set()
        """The nodes with a fault of the disk or the processes."""

    def inject(self, fault):
        node = self._nodes[fault.position]
        if fault.kind in PATH_KINDS:
            pair = (node.node_id, self._nodes[fault.peer_position].node_id)
            self._impair_path(self._network.paths[pair if fault.direction == OUT else pair[::-1]], fault)
        else:
            self.nodes_with_host_faults.add(node)
            self._impair_host(node, fault)

    def heal(self):
        self._is_healed = True
        self._network.heal()
        FullDisks(self._schedule, self._nodes).free_space_on_all_disks()
        for node in self._nodes:
            node.disk.min_sync_us = 0
            if node in self.nodes_with_host_faults:
                node.resume()
                node.boot_if_down(node.boot_epoch)

    def impairment(self, node, peer):
        outward, inward = (self._network.paths[a.node_id, b.node_id] for a, b in ((node, peer), (peer, node)))
        return Impairment(
            outward.is_cut or inward.is_cut,
            outward.delay_us + inward.delay_us,
            outward.loss_chance,
            inward.loss_chance,
            -outward.max_frame_bytes,
            -inward.max_frame_bytes,
        )

    def is_perfect(self, node, peer):
        return self.impairment(node, peer) == NO_IMPAIRMENT

    def _impair_path(self, path, fault):
        if fault.kind == LATE:
            path.delay_us = fault.magnitude * MS
        elif fault.kind == LOSSY:
            path.loss_chance = fault.magnitude / 100
        elif fault.kind == DROPS_LARGE:
            path.max_frame_bytes = fault.magnitude
        else:
            self._network.cut(path.sender, path.receiver, reset=fault.kind == RESET)

    def _impair_host(self, node, fault):
        if fault.kind == SLOW_DISK:
            node.disk.min_sync_us = fault.magnitude * MS
        elif fault.kind == HUNG_DISK:
            node.disk.sync_hangs_until = self._heals_at
        elif fault.kind == FULL_DISK:
            node.disk.disk_full_generation += 1
            node.disk.directory.is_full = True
        elif fault.kind == STARVED:
            self._starve(node, fault.magnitude * MS)
        elif fault.kind == CRASH_LOOP and self._rng.random() < 0.5:
            self._kill_repeatedly(node, fault.magnitude * MS)
        elif fault.kind == CRASH_LOOP:
            self._crash_repeatedly(node, fault.magnitude * MS)
        elif fault.kind == PAUSED:
            self._paused_nodes.add(node)
            self._pause(node)
        else:
            assert fault.kind == DOWN
            node.crash()

    @staticmethod
    def _pause(node):
        for process_name in PROCESS_NAMES:
            node.pause(process_name)

    def _is_running(self, node):
        return not self._is_healed and node not in self._paused_nodes

    def _starve(self, node, pause_us):
        if self._is_running(node):
            self._pause(node)
            self._schedule.after(pause_us, self._run_briefly, node, pause_us)

    def _run_briefly(self, node, pause_us):
        if self._is_running(node):
            node.resume()
            self._schedule.after(self._rng.randrange(10 * MS, 100 * MS), self._starve, node, pause_us)

    def _kill_repeatedly(self, node, interval_us):
        """Kill one process at a time, so that the supervisor decides on the restarts."""
        if self._is_running(node):
            node.kill(self._rng.choice(PROCESS_NAMES))
            self._schedule.after(interval_us, self._kill_repeatedly, node, interval_us)

    def _crash_repeatedly(self, node, uptime_us):
        if self._is_running(node):
            node.crash()
            self._schedule.after(self._rng.randrange(100 * MS, 2 * SECOND), self._restart, node, uptime_us)

    def _restart(self, node, uptime_us):
        if self._is_running(node):
            node.boot_if_down(node.boot_epoch)
            self._schedule.after(uptime_us, self._crash_repeatedly, node, uptime_us)
