"""Disks that are completely full or over quota: every write fails, regardless of the reported free space.

The node exits and restarts read-only, as it would under its supervisor. It restarts normally when space is available
again.
"""

from tests.simulator.schedule import MS, SECOND

MAX_RESTART_DELAY_US = 500 * MS


class FullDisks:
    """Fills disks, and frees their space again later."""

    def __init__(self, scheduler, nodes):
        self._schedule = scheduler
        self._nodes = nodes

    def fill(self, rng, victim):
        """Fill the victim's disk for a while, or occasionally all disks, including those of stopped nodes."""
        nodes = self._nodes if rng.random() < 0.1 else (victim,)
        duration_us = rng.randrange(200 * MS, 6 * SECOND)
        for node in nodes:
            node.disk.disk_full_generation += 1
            node.disk.directory.is_full = True
            self._schedule.after(
                duration_us,
                self._free_disk_space,
                node,
                node.disk.disk_full_generation,
                rng.randrange(MAX_RESTART_DELAY_US),
            )
        return f"{[node.node_id for node in nodes]} for {duration_us / SECOND:.3f} s"

    def free_space_on_all_disks(self):
        for node in self._nodes:
            self._free_disk_space(node, node.disk.disk_full_generation, 0)

    def _free_disk_space(self, node, disk_full_generation, downtime_us):
        """Free the disk's space and restart a read-only node, unless a later fault has filled the disk again."""
        if node.disk.disk_full_generation != disk_full_generation:
            return
        node.disk.disk_full_generation = 0
        node.disk.directory.is_full = False
        if node.is_up and node.read_only:
            node.crash()
            node.counts["restarts_with_free_space"] += 1
            self._schedule.after(downtime_us, node.boot_if_down, node.boot_epoch)
