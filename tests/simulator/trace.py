"""The trace of a run: a digest of all events, the most recent events, and optionally a line for every event.

A seed must produce the same digest regardless of the hash seed, the machine and the time, so that failures are
reproducible. Transmitted bytes are traced by checksum, so a difference in any field of any message changes the digest.
"""

from collections import deque
from hashlib import blake2b

from tests.simulator.trace_format import describe_event

RECENT_EVENT_COUNT = 60
"""The number of events printed before a failure."""


class Trace:
    """Records events, each with a time, a kind and details.

    `print_trace_line` receives each event as a line when it occurs.
    """

    def __init__(self, print_trace_line=None):
        self._digest = blake2b(digest_size=16)
        self._recent_events = deque(maxlen=RECENT_EVENT_COUNT)
        self._print_trace_line = print_trace_line

    def add(self, time_us, *details, payload=None):
        """Record an event. `details` has strings, integers and tuples, and is hashed. `payload` is only printed."""
        self._digest.update(repr((time_us, details)).encode())
        self._recent_events.append((time_us, details, payload))
        if self._print_trace_line is not None:
            self._print_trace_line(describe_event(time_us, details, payload))

    def format_recent(self):
        return "\n".join(describe_event(*event) for event in self._recent_events)

    def digest(self):
        return self._digest.hexdigest()
