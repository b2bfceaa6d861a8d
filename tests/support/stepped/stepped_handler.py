"""One handler, stepped manually. The test acts as all its counterparts and controls its clock.

`stepped_kv` and `stepped_consensus` build on it. docs/development.md lists the other test helpers.
"""


class SteppedHandler:
    """A started handler. `sent` has (edge, message) for all its output that `pop_sent` has not removed."""

    def __init__(self, handler, now=1_000):
        self.handler = handler
        self.now = now
        self.sent = []
        handler.start(now)

    def receive(self, edge, *messages):
        """Deliver these messages together, and run one iteration."""
        for message in messages:
            self.handler.receive(edge, message, self.now)
        self.tick()

    def tick(self):
        """Run one iteration. A timer that is due right afterwards would make a real process spin."""
        self.handler.tick(self.now)
        self.sent += self.handler.outbox
        self.handler.outbox.clear()
        assert self.handler.next_timer() > self.now, "the timer is due right after an iteration"

    def advance(self, ms):
        end = self.now + ms
        while self.now < end:
            self.now = min(self.handler.next_timer(), end)
            self.tick()

    def peek(self, kind):
        """The messages of this kind in `sent`."""
        return [message for _, message in self.sent if isinstance(message, kind)]

    def pop_sent(self, kind):
        """Remove the messages of this kind from `sent`, and return them."""
        matching = self.peek(kind)
        self.sent = [(edge, message) for edge, message in self.sent if not isinstance(message, kind)]
        return matching
