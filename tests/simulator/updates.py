"""A rolling upgrade: nodes that support only an earlier feature level are replaced one at a time.

Such a node exits if it encounters anything from a higher level. That must never happen to a member, whatever faults
occur during the upgrade.
"""

from danube_raft.kv import limits
from tests.simulator.schedule import SECOND
from tests.simulator.seen import SeenKvServer
from tests.simulator.snapshot_faults import NOTHING

DOWN_MAX_US = SECOND


class OldKvServer(SeenKvServer):
    """The kv-server of the older version, as far as its feature level goes. No other process ends because of it."""

    level: int

    def start(self, now):
        _in_old_version(self.level, super().start, now)

    def receive(self, edge, message, now):
        _in_old_version(self.level, super().receive, edge, message, now)

    def tick(self, now):
        _in_old_version(self.level, super().tick, now)


def _in_old_version(level, step, *arguments):
    newest, limits.FEATURE_LEVEL = limits.FEATURE_LEVEL, level
    try:
        step(*arguments)
    finally:
        limits.FEATURE_LEVEL = newest


class Updates:
    """Brings one node after the other to the newest version."""

    def __init__(self, schedule, nodes):
        self._schedule = schedule
        self._nodes = nodes

    def begin(self, source):
        """Update a node. Returns what was done."""
        old = [node for node in self._nodes if node.old_level and not node.gone]
        if not old:
            return NOTHING
        node = source.choice(old)
        self._update(node)
        self._schedule.after(source.randrange(DOWN_MAX_US), node.boot_again, node.boots)
        return f"node {node.node_id} is updated, {len(old) - 1} are left"

    def finish(self):
        """Update all that are left. Somebody else starts them."""
        for node in self._nodes:
            if node.old_level:
                self._update(node)

    @staticmethod
    def _update(node):
        node.crash()
        node.old_level = 0
        node.counts["updated"] += 1
