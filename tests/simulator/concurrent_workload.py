"""An application with hundreds of concurrent tasks that share one store. Each task repeatedly writes its own key.

A single lost message leaves one write pending while hundreds of later writes of the same session succeed. This reaches
session limits that clients with one request in flight never reach.
"""

from tests.simulator.schedule import MS

WRITES_PER_BURST = 12
"""The number of tasks that start a write at the same instant."""
BURST_INTERVAL_US = 20 * MS
"""600 writes per second, so hundreds of later writes complete while a lost write waits for its retry."""
STRAGGLER_THRESHOLD_WRITES = 256
"""A pending write is a straggler once this many later writes have started."""


class ConcurrentWorkload:
    def __init__(self, scheduler, rng, tasks):
        self._schedule = scheduler
        self._rng = rng
        self._tasks = tasks
        self._write_count = 0
        self._last_write_seq_by_task = {}
        """By task: the sequence number of its last write."""
        self._running = True
        self.straggler_count = 0
        """The number of bursts during which a straggler was pending."""

    def write_burst(self):
        """Start a write on some idle tasks, and schedule the next burst."""
        if not self._running:
            return
        idle_tasks = [task for task in self._tasks if not task.is_busy]
        for task in self._rng.sample(idle_tasks, min(WRITES_PER_BURST, len(idle_tasks))):
            if task.application.session.has_free_serial:
                self._write_count += 1
                self._last_write_seq_by_task[task.number] = self._write_count
                task.invoke("put", (f"/crowd/{task.number}", b"%d" % self._write_count), None, 5_000)
        oldest_pending_write_seq = min(
            (self._last_write_seq_by_task[task.number] for task in self._tasks if task.is_busy),
            default=self._write_count,
        )
        self.straggler_count += self._write_count - oldest_pending_write_seq >= STRAGGLER_THRESHOLD_WRITES
        self._schedule.after(BURST_INTERVAL_US, self.write_burst)

    def stop(self):
        self._running = False
