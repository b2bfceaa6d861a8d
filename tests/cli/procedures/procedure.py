"""The row type of the table in `test_procedures.py`."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

Step = str | Callable[[], int | None]
"""The arguments of `danube-raft`, or a manual step of a guide, which returns an exit code or None."""


class Trial(NamedTuple):
    """A procedure that is ready to run."""

    steps: Sequence[Step]
    """Run in order until one fails, as in a playbook. A repetition starts with the first step."""
    read_state: Callable[[], Any]
    """Returns everything that a rejected step must leave unchanged."""
    is_intended: Callable[[], bool]
    missing_targets: Sequence[Step] = ()
    """Steps whose target does not exist. Each must be rejected."""
    remedy: Sequence[Step] | None = None
    """Completes an interrupted procedure whose repetition is rejected. Each step runs, even after a rejection.

    Empty if a rejection must mean that the procedure was complete. With None, the rejection suffices.
    """


class Procedure(NamedTuple):
    """A command, or a sequence of steps from a guide."""

    name: str
    """Starts with the command that the row covers, if any, as in `members add --replace`."""
    prepare: Callable[..., Any]
    """A generator function that sets up the initial state, yields a `Trial` and cleans up.

    Its parameters name fixtures. It runs once per trial, each time in a new, empty working directory.
    """
    has_target: bool = True
    max_interruptions: int = 20
    """The number of points at which the procedure is interrupted, evenly spread. Lower it if a trial is slow."""
    may_reject_repetition: bool = True
