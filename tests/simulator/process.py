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
from danube_raft.errors import DataDirCopied, DiskFailed, HistoryConflict, RaftStateLost, RemovedFromCluster, StateLost
from tests.simulator.schedule import MS, SECOND

MAX_MESSAGES_PER_ITERATION = 1_000
CALLBACK_CHANNEL = "step"
IDLE_ITERATION_DELAY_US = 50
"""The delay of a timer that is still due after an iteration without output."""


class MonotonicClock:
    """A node's monotonic clock in ms, with a random origin and a drift of up to `drift_ppm` parts per million."""

    __slots__ = ("_offset_us", "_rate_ppm", "_schedule")

    def __init__(self, scheduler, rng, drift_ppm=0):
        self._schedule = scheduler
        self._offset_us = rng.randrange(1_000_000 * SECOND)
        self._rate_ppm = 1_000_000 + rng.randint(-drift_ppm, drift_ppm)

    def read(self):
        return (self._schedule.now * self._rate_ppm // 1_000_000 + self._offset_us) // MS

    def error_ms(self):
        return abs(self.read() - (self._schedule.now + self._offset_us) // MS)

    def virtual_time_at(self, clock_ms):
        """The virtual time at which this clock will show `clock_ms`, or now if it has passed."""
        # Round up, so that the clock has reached `clock_ms` at that time.
        virtual_time_us = -((self._offset_us - clock_ms * MS) * 1_000_000 // self._rate_ppm)
        return max(virtual_time_us, self._schedule.now)


class Process:
    """Drives one handler.

    `send_outbox(name, outbox)` sends its output, and returns (edge, failure) for each failed send.
    """

    def __init__(self, scheduler, rng, clock, handler, name, send_outbox):
        self.name = name
        self.handler = handler
        self.is_alive = True
        self.exit_error = None
        """The disk failure with which the process has exited, if any."""
        self._schedule = scheduler
        self._event_tiebreak_rank = scheduler.new_rank()
        self._rng = rng
        self._clock = clock
        self._send_outbox = send_outbox
        self._incoming_messages = deque()
        """(arrival time, edge, message) of each incoming message."""
        self._next_iteration_at = None
        self._paused = False
        self._started = False
        self._has_pending_output = False
        self.output_created_at = 0
        """The time of the last iteration. Its output is sent later, but reflects the state at this time."""
        self.iteration_duration_us = self._default_iteration_duration_us
        """Returns the duration of an iteration with output. For the log-writer, that is the duration of its fsync."""
        self.finish_sync = lambda: None
        """Called at the end of an iteration, to complete the log-writer's fsync."""
        self.is_syncing = lambda: False
        """Returns whether the log-writer has started an fsync, which an iteration without output may also do."""
        self.on_exit = lambda: None
        """Called when the process exits because its disk has failed or its state is lost."""
        self.on_state_lost = lambda: None
        """Called before `on_exit` if the state is lost."""
        self.on_removal_or_state_loss = None
        """Called when the node was removed or has lost Raft state. If None, that error fails the run."""
        self.on_history_conflict = None
        """Called when the process exits with HistoryConflict. If None, that error fails the run."""
        self.on_copy_detected = None
        """Called when the process exits with DataDirCopied. If None, that error fails the run."""
        self.is_disk_failure_expected = lambda: False
        """Returns whether a disk failure was injected. Any other handler error is a product bug, and fails the run."""
        self.on_receive = None
        """Called with each (edge, message) just before the handler receives it."""
        self.on_delayed_by_pause = lambda: None
        """Called when a pause delays an iteration or its output."""

    @property
    def is_paused(self):
        return self._paused

    @property
    def is_busy(self):
        """Whether an iteration has started and not yet ended."""
        return self._has_pending_output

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
            arrives_at = self._schedule.now + 10 + int(self._rng.random() * 40)
            if self._incoming_messages:
                arrives_at = max(arrives_at, self._incoming_messages[-1][0])
            self._incoming_messages.extend([(arrives_at, *channel_and_message) for channel_and_message in messages])
            self._request_iteration(arrives_at)

    def run_callback(self, callback):
        """Run `callback(now)` in one of the process's iterations, queued like a message."""
        self.deliver([(CALLBACK_CHANNEL, callback)])

    def pause(self):
        self._paused = True

    def resume(self):
        self._paused = False
        self._next_iteration_at = None
        self._request_iteration(self._schedule.now)

    def _request_iteration(self, iteration_time_us):
        if not self._started or self._paused or self._has_pending_output:
            if self._paused:
                self.on_delayed_by_pause()
            return
        if self._next_iteration_at is None or iteration_time_us < self._next_iteration_at:
            self._next_iteration_at = iteration_time_us
            self._schedule.at_with_rank(
                iteration_time_us, self._event_tiebreak_rank, self._run_iteration, iteration_time_us
            )

    def _run_iteration(self, scheduled_time_us):
        if scheduled_time_us != self._next_iteration_at or not self.is_alive:
            return
        if self._paused:
            self.on_delayed_by_pause()
            return
        self._next_iteration_at = None
        if self._call_handler(self._drain_queue):
            self._finish_iteration()

    def _drain_queue(self, now):
        queue, virtual_now_us = self._incoming_messages, self._schedule.now
        for _ in range(min(MAX_MESSAGES_PER_ITERATION, len(queue))):
            if queue[0][0] > virtual_now_us:
                return
            _, input_channel, message = queue.popleft()
            if input_channel == CALLBACK_CHANNEL:
                message(now)
                continue
            if self.on_receive is not None:
                self.on_receive(input_channel, message)
            self.handler.receive(input_channel, message, now)

    def _call_handler(self, callback):
        try:
            callback(self._clock.read())
        except StateLost:
            self.on_state_lost()
        except (RaftStateLost, RemovedFromCluster) as error:
            if self.on_removal_or_state_loss is None:
                raise
            self.on_removal_or_state_loss(error)
            return False
        except HistoryConflict:
            if self.on_history_conflict is None:
                raise
            self.on_history_conflict()
            return False
        except DataDirCopied:
            if self.on_copy_detected is None:
                raise
            self.on_copy_detected()
            return False
        except DiskFailed as error:
            if not self.is_disk_failure_expected():
                raise
            self.exit_error = error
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
            self._has_pending_output = True
            self._schedule.after(self.iteration_duration_us(self._schedule.now), self._flush_outbox, outbox)
        else:
            self._schedule_next_iteration(IDLE_ITERATION_DELAY_US)

    def _default_iteration_duration_us(self, _now):
        return 20 + int(self._rng.random() * 60)

    def _flush_outbox(self, outbox):
        if not self.is_alive:
            return
        if self._paused:
            # The kernel completes an fsync, but a paused process sends nothing until it resumes.
            self.on_delayed_by_pause()
            self._schedule.after(MS, self._flush_outbox, outbox)
            return
        self._has_pending_output = False
        self.finish_sync()
        send_failures = self._send_outbox(self.name, outbox)
        for edge, failure in send_failures:
            self.handler.receive(edge, failure, self._clock.read())
        if send_failures:
            self._request_iteration(self._schedule.now)
        self._schedule_next_iteration()

    def _schedule_next_iteration(self, idle_delay_us=0):
        if self._incoming_messages:
            self._request_iteration(max(self._incoming_messages[0][0], self._schedule.now))
        next_timer_ms = self.handler.next_timer()
        if next_timer_ms != NEVER:
            timer_due_at = self._clock.virtual_time_at(next_timer_ms)
            self._request_iteration(timer_due_at if timer_due_at > self._schedule.now else timer_due_at + idle_delay_us)
