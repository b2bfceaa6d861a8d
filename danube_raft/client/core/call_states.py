"""The states of a request in the client, and every transition between them. No I/O.

A `Call` (`call.py`) has the state of its current attempt. In a multiplexer, it is wrapped in a `PendingCall`
(`pending_call.py`), whose state says what the multiplexer does with it. The two occur in these combinations:

    PendingCall       Call
    NEW               BETWEEN_ATTEMPTS
    ATTEMPT_QUEUED    ENCODED
    WAITING           IN_FLIGHT, or BETWEEN_ATTEMPTS during a backoff or while no endpoint may be tried
    HEDGE_QUEUED      IN_FLIGHT, or BETWEEN_ATTEMPTS if the attempt has failed since
    PARKED, DONE      any

A state changes only by a lookup in its table, and an event that the table lacks is a bug. An interrupt can stop a
method at any line, so the data that belongs to a state is assigned in the same statement as the state.

States and events are strings, because every request passes through these tables, and an enum is slow in Python 3.11.
"""

from __future__ import annotations

from typing import Final, Literal, NoReturn, TypeAlias, TypeVar

State = TypeVar("State")
Event = TypeVar("Event")


class Transitions(dict[tuple[State, Event], State]):
    """The next state, by state and event."""

    def __missing__(self, key: tuple[State, Event]) -> NoReturn:
        state, event = key
        raise AssertionError(f"the event {event!r} is invalid in the state {state!r}")


# ---------------------------------------------------------------- Call

CallState: TypeAlias = Literal["between attempts", "encoded", "in flight"]
BETWEEN_ATTEMPTS: Final = "between attempts"
"""There is no current attempt. The next one may start at `wait_until`."""
ENCODED: Final = "encoded"
"""`next_attempt` has returned the current attempt, and the caller has yet to send it."""
IN_FLIGHT: Final = "in flight"
"""The current attempt was sent, and times out at `wait_until`."""

CallEvent: TypeAlias = Literal["encode attempt", "send attempt", "end attempt"]
ENCODE_ATTEMPT: Final = "encode attempt"
SEND_ATTEMPT: Final = "send attempt"
END_ATTEMPT: Final = "end attempt"

# Hedges and canaries do not change this state. Neither does the outcome: in each state, a reply to any attempt or hedge
# may set `Call.result`, and a method may raise the call's error.
CALL_TRANSITIONS: Final = Transitions[CallState, CallEvent](
    {
        (BETWEEN_ATTEMPTS, ENCODE_ATTEMPT): ENCODED,
        (ENCODED, SEND_ATTEMPT): IN_FLIGHT,
        (ENCODED, END_ATTEMPT): BETWEEN_ATTEMPTS,  # no connection
        (IN_FLIGHT, END_ATTEMPT): BETWEEN_ATTEMPTS,  # a timeout, an error, a lost connection, or the node's limits
    }
)

# ---------------------------------------------------------------- PendingCall

PendingState: TypeAlias = Literal["new", "waiting", "attempt queued", "hedge queued", "parked", "done"]
NEW: Final = "new"
"""No multiplexer has the call yet."""
WAITING: Final = "waiting"
"""The call has nothing to send. A reply or its timer advances it."""
ATTEMPT_QUEUED: Final = "attempt queued"
"""The attempt waits for `flush`, and the timer is its connect deadline. A reply can only complete the call."""
HEDGE_QUEUED: Final = "hedge queued"
"""Like WAITING, while a hedge waits for `flush`."""
PARKED: Final = "parked"
"""The last attempt's link was lost. Until `resume`, the timer is ignored, and a reply can only complete the call."""
DONE: Final = "done"
"""The call has completed or was cancelled, and the multiplexer has forgotten it."""

PendingEvent: TypeAlias = Literal[
    "start", "queue attempt", "queue hedge", "flush", "withdraw", "park", "resume", "finish"
]
START: Final = "start"
QUEUE_ATTEMPT: Final = "queue attempt"
QUEUE_HEDGE: Final = "queue hedge"
FLUSH: Final = "flush"
WITHDRAW: Final = "withdraw"
PARK: Final = "park"
RESUME: Final = "resume"
FINISH: Final = "finish"

PENDING_TRANSITIONS: Final = Transitions[PendingState, PendingEvent](
    {
        (NEW, START): WAITING,
        (WAITING, QUEUE_ATTEMPT): ATTEMPT_QUEUED,
        (WAITING, QUEUE_HEDGE): HEDGE_QUEUED,
        (WAITING, PARK): PARKED,
        (WAITING, FINISH): DONE,
        (ATTEMPT_QUEUED, FLUSH): WAITING,
        (ATTEMPT_QUEUED, WITHDRAW): WAITING,  # the connect deadline has passed
        (ATTEMPT_QUEUED, PARK): PARKED,
        (ATTEMPT_QUEUED, FINISH): DONE,
        (HEDGE_QUEUED, FLUSH): WAITING,
        (HEDGE_QUEUED, WITHDRAW): WAITING,  # a new attempt or an ordering hedge replaces the hedge
        (HEDGE_QUEUED, PARK): PARKED,
        (HEDGE_QUEUED, FINISH): DONE,
        (PARKED, RESUME): WAITING,
        (PARKED, FINISH): DONE,
    }
)
