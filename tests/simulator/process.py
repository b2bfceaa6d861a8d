"""One process of a node in virtual time. It replaces the event loop of `node/transport/loop.py` with scheduled events.

- An iteration (`tick`) starts some time after a message arrives, or when a timer is due. An iteration that sends
  messages takes time. The messages leave at its end, and the next iteration starts after that.
- An iteration that sends nothing consumes no time and no random numbers. The trace therefore depends only on what a
  handler sends, and not on how often or in which order it polls its own state.
- A paused process (SIGSTOP) runs no iterations. Incoming messages queue up, and are handled before any timer when it
  resumes.
- A log-writer iteration lasts as long as its fsyncs. Output is discarded if the process exits before the iteration
  ends, and delayed if the process is paused.
- Undeliverable messages are reported to the handler, and another iteration runs immediately.

The node routes the messages.
"""

from collections import deque

from danube_raft.config import NEVER
from danube_raft.errors import DiskFailed, HistoryConflict, RaftStateLost, RemovedFromCluster, StateLost
from tests.simulator.schedule import MS, SECOND

DRAIN_MESSAGES = 1_000
STEP = "step"
IDLE_US = 50
"""After a turn that has sent nothing, a timer that is still due waits this long."""


class Clock:
    """A node's monotonic clock in ms: it began at some moment of its own, and runs at a rate of its own, up to
    `drift_ppm` parts per million too fast or too slow."""

    __slots__ = ("_offset_us", "_ppm", "_schedule")

    def __init__(self, schedule, source, drift_ppm=0):
        self._schedule = schedule
        self._offset_us = source.randrange(1_000_000 * SECOND)
        self._ppm = 1_000_000 + source.randint(-drift_ppm, drift_ppm)

    def read(self):
        return (self._schedule.now * self._ppm // 1_000_000 + self._offset_us) // MS

    def error_ms(self):
        return abs(self.read() - (self._schedule.now + self._offset_us) // MS)

    def time_of(self, ms):
        """The virtual time at which this clock will show `ms`, or now if it has passed."""
        # Rounded up, so that it really shows as much by then.
        time = -((self._offset_us - ms * MS) * 1_000_000 // self._ppm)
        return max(time, self._schedule.now)


class Process:
    """Drives one handler. `emit` takes (process name, what it sends), and returns what did not get through, with the edge
    that reports it."""

    def __init__(self, schedule, source, clock, handler, name, emit):
        self.name = name
        self.handler = handler
        self.alive = True
        self._schedule = schedule
        self._rank = schedule.new_rank()
        self._random = source
        self._clock = clock
        self._emit = emit
        self._queue = deque()
        """Messages, each with the time from which it can be received."""
        self._turn_at = None
        self._paused = False
        self._started = False
        self._busy = False
        self.said_at = 0
        """When the last turn was: what it says leaves later, and tells of that moment."""
        self.lasts_us = self._quick
        """How long a turn takes that says something: for the log-writer, its syncs."""
        self.finish = lambda: None
        """For the log-writer: its syncs are over."""
        self.is_busy = lambda: False
        """For the log-writer: a turn that says nothing may have begun a sync too."""
        self.failed = lambda: None
        """The disk has failed, or the state is lost: the process ends, and with it the node."""
        self.state_lost = lambda: None
        """Called before that if only the state is lost."""
        self.left = None
        """The node must not go on under its id. None: in this world that cannot be."""
        self.on_history_conflict = None
        """Called when the process exits with HistoryConflict. None: this world has only one history."""
        self.may_fail = lambda: False
        """Whether the disk was made to fail. Any other error of a handler is one of the product, and ends the run."""
        self.takes = None
        """Hears of every (edge, message) when the handler takes it."""
        self.held_back = lambda: None
        """A turn, or what a turn has said, waits because the process is paused."""

    def start(self, delay_us):
        self._schedule.after(delay_us, self._start)

    def _start(self):
        if not self.alive:
            return
        if self._paused:
            self._schedule.after(10 * MS, self._start)
            return
        self._started = True
        if self._survives(self.handler.start):
            self._end_turn()

    def deliver(self, messages):
        if self.alive:
            time = self._schedule.now + 10 + int(self._random.random() * 40)
            if self._queue:
                time = max(time, self._queue[-1][0])
            self._queue.extend([(time, *each) for each in messages])
            self._want_turn(time)

    def do(self, step):
        """Let the process take this step, at a time of its own, as if a message had told it to."""
        self.deliver([(STEP, step)])

    def pause(self):
        self._paused = True

    def resume(self):
        self._paused = False
        self._turn_at = None
        self._want_turn(self._schedule.now)

    def _want_turn(self, time):
        if not self._started or self._paused or self._busy:
            if self._paused:
                self.held_back()
            return
        if self._turn_at is None or time < self._turn_at:
            self._turn_at = time
            self._schedule.turn_at(time, self._rank, self._turn, time)

    def _turn(self, planned_at):
        if planned_at != self._turn_at or not self.alive:
            return
        if self._paused:
            self.held_back()
            return
        self._turn_at = None
        if self._survives(self._take):
            self._end_turn()

    def _take(self, now):
        queue, time = self._queue, self._schedule.now
        for _ in range(min(DRAIN_MESSAGES, len(queue))):
            if queue[0][0] > time:
                return
            _, edge, message = queue.popleft()
            if edge == STEP:
                message(now)
                continue
            if self.takes is not None:
                self.takes(edge, message)
            self.handler.receive(edge, message, now)

    def _survives(self, step):
        try:
            step(self._clock.read())
        except StateLost:
            self.state_lost()
        except (RaftStateLost, RemovedFromCluster) as error:
            if self.left is None:
                raise
            self.left(error)
            return False
        except HistoryConflict:
            if self.on_history_conflict is None:
                raise
            self.on_history_conflict()
            return False
        except DiskFailed:
            if not self.may_fail():
                raise
        else:
            return True
        self.alive = False
        self.failed()
        return False

    def _end_turn(self):
        if not self._survives(self.handler.tick):
            return
        said = list(self.handler.outbox)
        self.handler.outbox.clear()
        self.said_at = self._schedule.now
        if said or self.is_busy():
            self._busy = True
            self._schedule.after(self.lasts_us(self._schedule.now), self._say, said)
        else:
            self._plan_next(IDLE_US)

    def _quick(self, _now):
        return 20 + int(self._random.random() * 60)

    def _say(self, said):
        if not self.alive:
            return
        if self._paused:
            # The kernel finishes a sync; the process says nothing before it runs again.
            self.held_back()
            self._schedule.after(MS, self._say, said)
            return
        self._busy = False
        self.finish()
        trouble = self._emit(self.name, said)
        for edge, each in trouble:
            self.handler.receive(edge, each, self._clock.read())
        if trouble:
            self._want_turn(self._schedule.now)
        self._plan_next()

    def _plan_next(self, rest_us=0):
        if self._queue:
            self._want_turn(max(self._queue[0][0], self._schedule.now))
        timer = self.handler.next_timer()
        if timer != NEVER:
            time = self._clock.time_of(timer)
            self._want_turn(time if time > self._schedule.now else time + rest_us)
