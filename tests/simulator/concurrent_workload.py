"""An application with hundreds of concurrent tasks that share one store. Each task repeatedly writes its own key.

A single lost message leaves one write pending while hundreds of later writes of the same session succeed. This reaches
session limits that clients with one request in flight never reach.
"""

from tests.simulator.schedule import MS

WRITES_PER_BURST = 12
"""So many tasks begin a write at the same time, which makes one message of theirs."""
PAUSE_US = 20 * MS
"""600 writes per second: some hundred later ones are done while a lost one is still waited for."""
STRAGGLER_DISTANCE = 256
"""An older write is left behind when so many have begun since."""


class ConcurrentWorkload:
    def __init__(self, schedule, rng, tasks):
        self._schedule = schedule
        self._rng = rng
        self._tasks = tasks
        self._write_count = 0
        self._last_write_by_task = {}
        """By task: how many writes there were with its last one."""
        self._running = True
        self.straggler_count = 0
        """How often an older write was left behind."""

    def write_burst(self):
        """Some of the tasks that are free write, and so on until `stop`."""
        if not self._running:
            return
        idle_tasks = [task for task in self._tasks if not task.is_busy]
        for task in self._rng.sample(idle_tasks, min(WRITES_PER_BURST, len(idle_tasks))):
            if task.application.session.can_write:
                self._write_count += 1
                self._last_write_by_task[task.number] = self._write_count
                task.invoke("put", (f"/crowd/{task.number}", b"%d" % self._write_count), None, 5_000)
        oldest_pending_write = min(
            (self._last_write_by_task[task.number] for task in self._tasks if task.is_busy), default=self._write_count
        )
        self.straggler_count += self._write_count - oldest_pending_write >= STRAGGLER_DISTANCE
        self._schedule.after(PAUSE_US, self.write_burst)

    def stop(self):
        self._running = False
