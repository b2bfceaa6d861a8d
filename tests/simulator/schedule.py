"""The event queue and virtual clock.

Time is an integer number of microseconds and jumps from event to event, so idle time costs nothing. Simultaneous events
run in the order in which they were scheduled. Events are never cancelled; an obsolete event must detect that it is
stale.

More than `MAX_EVENTS_PER_SECOND` events within one virtual second are reported as a livelock. No normal run comes
close to that limit.
"""

from heapq import heappop, heappush

from tests.simulator.livelock import Livelock

MS = 1_000
SECOND = 1_000_000
"""All virtual time is in microseconds."""
MAX_EVENTS_PER_SECOND = 300_000
"""The limit on events per virtual second, about thirty times the count of the busiest normal simulation."""


class Schedule:
    """A priority queue of future events. `now` is the virtual time in microseconds."""

    __slots__ = ("_budget_resets_at", "_event_budget", "_events", "_last_rank", "_sequence", "now")

    def __init__(self):
        self.now = 0
        self._events = []
        self._sequence = self._last_rank = 0
        self._budget_resets_at = 0
        self._event_budget = MAX_EVENTS_PER_SECOND

    def at(self, time_us, event, *arguments):
        """Schedule `event(*arguments)` for `time_us`, which must not be in the past."""
        self.at_with_rank(time_us, 0, event, *arguments)

    def at_with_rank(self, time_us, tiebreak_rank, event, *arguments):
        """Schedule an event.

        Simultaneous events run in order of `tiebreak_rank`, and then in the order of scheduling.
        """
        assert time_us >= self.now, "cannot schedule an event in the past"
        self._sequence += 1
        heappush(self._events, (time_us, tiebreak_rank, self._sequence, event, arguments))

    def new_rank(self):
        """Return a rank that is higher than all earlier ranks."""
        self._last_rank += 1
        return self._last_rank

    def after(self, delay_us, event, *arguments):
        self.at(self.now + delay_us, event, *arguments)

    def run_until(self, end_time_us):
        """Run all events up to the time `end_time_us`, and advance the clock to it."""
        events = self._events
        while events and events[0][0] <= end_time_us:
            self.now, _, _, event, arguments = heappop(events)
            if self.now >= self._budget_resets_at:
                self._budget_resets_at, self._event_budget = self.now + SECOND, MAX_EVENTS_PER_SECOND
            self._event_budget -= 1
            if self._event_budget < 0:
                event_name = getattr(event, "__qualname__", "an event")
                raise Livelock(
                    f"events repeat endlessly, such as {event_name}: over {MAX_EVENTS_PER_SECOND} in a virtual second"
                )
            event(*arguments)
        self.now = end_time_us
