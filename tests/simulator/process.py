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

MAX_MESSAGES_PER_ITERATION = 1_000
CALLBACK_EDGE = "step"
IDLE_US = 50
"""After a turn that has sent nothing, a timer that is still due waits this long."""


class MonotonicClock:
    """A node's monotonic clock in ms: it began at some moment of its own, and runs at a rate of its own, up to
    `drift_ppm` parts per million too fast or too slow."""

    __slots__ = ("_offset_us", "_rate_ppm", "_schedule")

    def __init__(self, schedule, rng, drift_ppm=0):
        self._schedule = schedule
        self._offset_us = rng.randrange(1_000_000 * SECOND)
        self._rate_ppm = 1_000_000 + rng.randint(-drift_ppm, drift_ppm)

    def read(self):
        return (self._schedule.now * self._rate_ppm // 1_000_000 + self._offset_us) // MS

    def error_ms(self):
        return abs(self.read() - (self._schedule.now + self._offset_us) // MS)

    def virtual_time_at(self, ms):
        """The virtual time at which this clock will show `ms`, or now if it has passed."""
        # Rounded up, so that it really shows as much by then.
        time = -((self._offset_us - ms * MS) * 1_000_000 // self._rate_ppm)
        return max(time, self._schedule.now)


class Process:
    """Drives one handler. `emit` takes (process name, what it sends), and returns what did not get through, with the edge
    that reports it."""

    def __init__(self, schedule, rng, clock, handler, name, emit):
        self.name = name
        self.handler = handler
        self.is_alive = True
        self._schedule = schedule
        self._rank = schedule.new_rank()
        self._rng = rng
        self._clock = clock
        self._emit = emit
        self._queue = deque()
        """Messages, each with the time from which it can be received."""
        self._next_iteration_at = None
        self._paused = False
        self._started = False
        self._busy = False
        self.output_created_at = 0
        """When the last turn was: what it says leaves later, and tells of that moment."""
        self.iteration_duration_us = self._default_duration_us
        """How long a turn takes that says something: for the log-writer, its syncs."""
        self.finish_sync = lambda: None
        """For the log-writer: its syncs are over."""
        self.is_syncing = lambda: False
        """For the log-writer: a turn that says nothing may have begun a sync too."""
        self.on_exit = lambda: None
        """The disk has failed, or the state is lost: the process ends, and with it the node."""
        self.on_state_lost = lambda: None
        """Called before that if only the state is lost."""
        self.on_identity_error = None
        """The node must not go on under its id. None: in this world that cannot be."""
        self.on_history_conflict = None
        """Called when the process exits with HistoryConflict. None: this world has only one history."""
        self.is_failure_expected = lambda: False
        """Whether the disk was made to fail. Any other error of a handler is one of the product, and ends the run."""
        self.on_receive = None
        """Hears of every (edge, message) when the handler takes it."""
        self.on_delayed_by_pause = lambda: None
        """A turn, or what a turn has said, waits because the process is paused."""

    def start(self, delay_us):
        self._schedule.after(delay_us, self._start)

    def _start(self):
        if not self.is_alive:
            return
        if self._paused:
            self._schedule.after(10 * MS, self._start)
            return
        self._started = True
        if self._call_handler(self.handler.start):
            self._finish_iteration()

    def deliver(self, messages):
        if self.is_alive:
            time = self._schedule.now + 10 + int(self._rng.random() * 40)
            if self._queue:
                time = max(time, self._queue[-1][0])
            self._queue.extend([(time, *edge_and_message) for edge_and_message in messages])
            self._request_iteration(time)

    def run_callback(self, callback):
        """Let the process take this step, at a time of its own, as if a message had told it to."""
        self.deliver([(CALLBACK_EDGE, callback)])

    def pause(self):
        self._paused = True

    def resume(self):
        self._paused = False
        self._next_iteration_at = None
        self._request_iteration(self._schedule.now)

    def _request_iteration(self, time):
        if not self._started or self._paused or self._busy:
            if self._paused:
                self.on_delayed_by_pause()
            return
        if self._next_iteration_at is None or time < self._next_iteration_at:
            self._next_iteration_at = time
            self._schedule.at_with_rank(time, self._rank, self._run_iteration, time)

    def _run_iteration(self, planned_at):
        if planned_at != self._next_iteration_at or not self.is_alive:
            return
        if self._paused:
            self.on_delayed_by_pause()
            return
        self._next_iteration_at = None
        if self._call_handler(self._drain_queue):
            self._finish_iteration()

    def _drain_queue(self, now):
        queue, time = self._queue, self._schedule.now
        for _ in range(min(MAX_MESSAGES_PER_ITERATION, len(queue))):
            if queue[0][0] > time:
                return
            _, edge, message = queue.popleft()
            if edge == CALLBACK_EDGE:
                message(now)
                continue
            if self.on_receive is not None:
                self.on_receive(edge, message)
            self.handler.receive(edge, message, now)

    def _call_handler(self, callback):
        try:
            callback(self._clock.read())
        except StateLost:
            self.on_state_lost()
        except (RaftStateLost, RemovedFromCluster) as error:
            if self.on_identity_error is None:
                raise
            self.on_identity_error(error)
            return False
        except HistoryConflict:
            if self.on_history_conflict is None:
                raise
            self.on_history_conflict()
            return False
        except DiskFailed:
            if not self.is_failure_expected():
                raise
        else:
            return True
        self.is_alive = False
        self.on_exit()
        return False

    def _finish_iteration(self):
        if not self._call_handler(self.handler.tick):
            return
        outbox = list(self.handler.outbox)
        self.handler.outbox.clear()
        self.output_created_at = self._schedule.now
        if outbox or self.is_syncing():
            self._busy = True
            self._schedule.after(self.iteration_duration_us(self._schedule.now), self._flush_outbox, outbox)
        else:
            self._schedule_next_iteration(IDLE_US)

    def _default_duration_us(self, _now):
        return 20 + int(self._rng.random() * 60)

    def _flush_outbox(self, outbox):
        if not self.is_alive:
            return
        if self._paused:
            # The kernel finishes a sync; the process says nothing before it runs again.
            self.on_delayed_by_pause()
            self._schedule.after(MS, self._flush_outbox, outbox)
            return
        self._busy = False
        self.finish_sync()
        send_failures = self._emit(self.name, outbox)
        for edge, failure in send_failures:
            self.handler.receive(edge, failure, self._clock.read())
        if send_failures:
            self._request_iteration(self._schedule.now)
        self._schedule_next_iteration()

    def _schedule_next_iteration(self, idle_us=0):
        if self._queue:
            self._request_iteration(max(self._queue[0][0], self._schedule.now))
        timer = self.handler.next_timer()
        if timer != NEVER:
            time = self._clock.virtual_time_at(timer)
            self._request_iteration(time if time > self._schedule.now else time + idle_us)
