"""Transient read errors on snapshots: while a node starts from one, loads the leader's, verifies one or sends one.

The node falls back to the previous snapshot, sends a different snapshot, or exits and restarts, as for any disk error.
It never uses a partially read snapshot.
"""

from tests.simulator.schedule import MS
from tests.simulator.snapshot_faults import NO_TARGET

MAX_SUCCESSFUL_READS = 4
"""How many readings may go well before that: a start reads both ends of all that are there, and then one of them."""
RESTART_CHANCE = 0.6
"""So often the node starts again at once, which reads the most."""
RESTART_MAX_US = 500 * MS


def fail_snapshot_read(schedule, rng, node):
    """One of the node's next readings of a snapshot fails."""
    if not node.is_up:
        return NO_TARGET
    # One that is still starting may have nothing else to begin with: at its next start that is looked at.
    successes_first, should_restart = (
        rng.randrange(MAX_SUCCESSFUL_READS),
        rng.random() < RESTART_CHANCE or not node.is_serving,
    )
    node.disk.fail_snapshot_read(successes_first)
    if should_restart:
        node.crash()
        schedule.after(rng.randrange(RESTART_MAX_US), node.boot_if_down, node.boot_epoch)
    return f"node {node.node_id} reads {successes_first} snapshots and then fails{', from its start on' if should_restart else ''}"
