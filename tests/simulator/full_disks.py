"""Disks that are completely full or over quota: every write fails, regardless of the reported free space.

The node exits and restarts read-only, as it would under its supervisor. It restarts normally when space is available
again.
"""

from tests.simulator.schedule import MS, SECOND

RESTART_MAX_US = 500 * MS


class FullDisks:
    """Fills disks and makes room on them again."""

    def __init__(self, schedule, nodes):
        self._schedule = schedule
        self._nodes = nodes

    def fill(self, source, victim):
        """One node has no room for a while, or now and then all: also those that are down, and start on a full disk."""
        nodes = self._nodes if source.random() < 0.1 else (victim,)
        lasts_us = source.randrange(200 * MS, 6 * SECOND)
        for node in nodes:
            node.disk.no_room += 1
            node.disk.folder.no_room = True
            self._schedule.after(lasts_us, self._room_again, node, node.disk.no_room, source.randrange(RESTART_MAX_US))
        return f"{[node.node_id for node in nodes]} for {lasts_us / SECOND:.3f} s"

    def empty(self):
        for node in self._nodes:
            self._room_again(node, node.disk.no_room, 0)

    def _room_again(self, node, until, down_us):
        """If there is none since it was filled for the `until`-th time."""
        if node.disk.no_room != until:
            return
        node.disk.no_room = 0
        node.disk.folder.no_room = False
        if node.up and node.read_only:
            node.crash()
            node.counts["room_again"] += 1
            self._schedule.after(down_us, node.boot_again, node.boots)
