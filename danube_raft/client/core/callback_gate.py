"""The flag that stops listeners and `on_change` once an exception has left a `with` block.

A client has a gate, and so has each of its connections, mirrors, leases and locks. A callback starts only while the
gates of its object and of its client are open (`aio/subscriber.py`).

Any thread may close a gate, and that takes effect immediately. A message to the event loop would be too late, because
it would wait behind the callbacks that are already scheduled.
"""

from danube_raft.errors import LeaseNotFound


class CallbackGate:
    """Open at first. Once it is closed, it stays closed."""

    def __init__(self) -> None:
        self.is_closed = False
        self.is_urgent = False
        """Whether not even a running callback may delay the close."""

    def close(self, cause: type[BaseException]) -> None:
        """Let no further callback start, because of an exception of this type."""
        # A generator gets GeneratorExit after an ordinary `break`, so its block has ended normally.
        if cause is GeneratorExit:
            return
        if _is_urgent(cause):
            self.is_urgent = True
        self.is_closed = True


def _is_urgent(cause: type[BaseException]) -> bool:
    """Whether the application is exiting, is interrupted or cancelled, or has lost its lease or lock.

    After any other exception it may go on, and half of a callback's work would be a new fault.
    """
    return issubclass(cause, LeaseNotFound) or not issubclass(cause, Exception)
