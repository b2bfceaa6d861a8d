"""Transient read errors on snapshots: while a node starts from one, loads the leader's, verifies one or sends one.

The node falls back to the previous snapshot, sends a different snapshot, or exits and restarts, as for any disk error.
It never uses a partially read snapshot.
"""

from tests.simulator.schedule import MS
from tests.simulator.snapshot_faults import NO_TARGET

MAX_SUCCESSFUL_READS = 4
"""Bounds the successful reads before the failure. A start reads both ends of each snapshot, then one in full."""
RESTART_CHANCE = 0.6
"""The chance of an immediate restart, which causes the most snapshot reads."""
MAX_RESTART_DELAY_US = 500 * MS


def fail_snapshot_read(scheduler, rng, node):
    """Make one of the node's next snapshot reads fail. Returns a description of the fault."""
    if not node.is_up:
        return NO_TARGET
    # Restart a node that is still starting, because only a new start protects its last usable snapshot.
    successes_before_failure, should_restart = (
        rng.randrange(MAX_SUCCESSFUL_READS),
        rng.random() < RESTART_CHANCE or not node.is_serving,
    )
    node.disk.fail_snapshot_read(successes_before_failure)
    if should_restart:
        node.crash()
        scheduler.after(rng.randrange(MAX_RESTART_DELAY_US), node.boot_if_down, node.boot_epoch)
    restart_text = "restarts, " if should_restart else ""
    return f"node {node.node_id} {restart_text}reads {successes_before_failure} snapshots and then fails"
