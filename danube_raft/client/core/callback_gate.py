"""The flag that stops listeners and `on_change` once an exception has left a `with` block.

A client has a gate, and so has each of its connections, mirrors, leases and locks. A callback starts only while the
gates of its object and of its client are open (`aio/subscriber.py`).

Any thread may close a gate, and that takes effect immediately. A message to the event loop would be too late, because
it would wait behind the callbacks that are already scheduled.
"""


class CallbackGate:
    """Open at first. Once it is closed, it stays closed."""

    def __init__(self) -> None:
        self.is_closed = False

    def close(self) -> None:
        """Let no further callback start."""
        self.is_closed = True
