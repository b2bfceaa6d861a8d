"""An application with hundreds of concurrent tasks that share one store. Each task repeatedly writes its own key.

A single lost message leaves one write pending while hundreds of later writes of the same session succeed. This reaches
session limits that clients with one request in flight never reach.
"""

from tests.simulator.schedule import MS

TOGETHER = 12
"""So many tasks begin a write at the same time, which makes one message of theirs."""
PAUSE_US = 20 * MS
"""600 writes per second: some hundred later ones are done while a lost one is still waited for."""
FAR = 256
"""An older write is left behind when so many have begun since."""


class Crowd:
    def __init__(self, schedule, source, tasks):
        self._schedule = schedule
        self._random = source
        self._tasks = tasks
        self._written = 0
        self._last = {}
        """By task: how many writes there were with its last one."""
        self._running = True
        self.left_behind = 0
        """How often an older write was left behind."""

    def write(self):
        """Some of the tasks that are free write, and so on until `stop`."""
        if not self._running:
            return
        free = [task for task in self._tasks if not task.busy]
        for task in self._random.sample(free, min(TOGETHER, len(free))):
            if task.program.session.can_write:
                self._written += 1
                self._last[task.number] = self._written
                task.begin("put", (f"/crowd/{task.number}", b"%d" % self._written), None, 5_000)
        oldest = min((self._last[task.number] for task in self._tasks if task.busy), default=self._written)
        self.left_behind += self._written - oldest >= FAR
        self._schedule.after(PAUSE_US, self.write)

    def stop(self):
        self._running = False
