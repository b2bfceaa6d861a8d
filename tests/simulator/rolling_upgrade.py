"""A rolling upgrade: nodes that support only an earlier feature level are replaced one at a time.

Such a node exits if it encounters anything from a higher level. That must never happen to a member, whatever faults
occur during the upgrade.
"""

from danube_raft.kv import limits
from tests.simulator.observed_handlers import ObservedKvServer
from tests.simulator.schedule import SECOND
from tests.simulator.snapshot_faults import NO_TARGET

MAX_DOWNTIME_US = SECOND


class OldKvServer(ObservedKvServer):
    """A kv-server that supports only `max_feature_level`. The other processes do not depend on the feature level."""

    max_feature_level: int

    def start(self, now):
        _call_at_feature_level(self.max_feature_level, super().start, now)

    def receive(self, edge, message, now):
        _call_at_feature_level(self.max_feature_level, super().receive, edge, message, now)

    def tick(self, now):
        _call_at_feature_level(self.max_feature_level, super().tick, now)


def _call_at_feature_level(level, method, *arguments):
    original_level, limits.FEATURE_LEVEL = limits.FEATURE_LEVEL, level
    try:
        method(*arguments)
    finally:
        limits.FEATURE_LEVEL = original_level


class RollingUpgrade:
    """Upgrades the nodes to the newest version, one at a time."""

    def __init__(self, scheduler, nodes):
        self._schedule = scheduler
        self._nodes = nodes

    def upgrade_next_node(self, rng):
        """Upgrade and restart a random old node. Returns a description of the fault."""
        old_nodes = [node for node in self._nodes if node.old_feature_level and not node.removal_reason]
        if not old_nodes:
            return NO_TARGET
        node = rng.choice(old_nodes)
        self._upgrade(node)
        self._schedule.after(rng.randrange(MAX_DOWNTIME_US), node.boot_if_down, node.boot_epoch)
        return f"node {node.node_id} is upgraded, {len(old_nodes) - 1} old nodes remain"

    def upgrade_remaining(self):
        """Stop and upgrade all remaining old nodes. The caller restarts them."""
        for node in self._nodes:
            if node.old_feature_level:
                self._upgrade(node)

    @staticmethod
    def _upgrade(node):
        node.crash()
        node.old_feature_level = 0
        node.counts["upgraded"] += 1
