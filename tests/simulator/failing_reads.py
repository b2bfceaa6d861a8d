"""Transient read errors on snapshots: while a node starts from one, loads the leader's, verifies one or sends one.

The node falls back to the previous snapshot, sends a different snapshot, or exits and restarts, as for any disk error.
It never uses a partially read snapshot.
"""

from tests.simulator.schedule import MS
from tests.simulator.snapshot_faults import NOTHING

BEFORE_MAX = 4
"""How many readings may go well before that: a start reads both ends of all that are there, and then one of them."""
RESTART_SHARE = 0.6
"""So often the node starts again at once, which reads the most."""
RESTART_MAX_US = 500 * MS


def fail_reading(schedule, source, node):
    """One of the node's next readings of a snapshot fails."""
    if not node.up:
        return NOTHING
    # One that is still starting may have nothing else to begin with: at its next start that is looked at.
    before, starts = source.randrange(BEFORE_MAX), source.random() < RESTART_SHARE or not node.open
    node.disk.fail_reading(before)
    if starts:
        node.crash()
        schedule.after(source.randrange(RESTART_MAX_US), node.boot_again, node.boots)
    return f"node {node.node_id} reads {before} snapshots and then fails{', from its start on' if starts else ''}"
