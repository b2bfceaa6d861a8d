"""Ownership that ends when a function does, even if an interrupt skips the function's cleanup.

An *interrupt* is an exception that a signal handler raises, such as KeyboardInterrupt. Python runs handlers at any call
or loop, also inside a `finally` block, so no release code is certain to run. The synchronous client therefore records
each serial, permit and lock together with the `Claim` that owns it. The owner normally releases what it took. If it
does not, the next thread that needs the resource finds an inactive claim and reclaims the resource.

The function runs inside a generator, and its claim is active while that generator is executing. The interpreter updates
this state itself. Unlike a finalizer, the state does not depend on whether the application keeps the traceback.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from itertools import chain, islice
from typing import Any, TypeVar

T = TypeVar("T")

_HAS_GIL = getattr(sys, "_is_gil_enabled", lambda: True)()


class Claim:
    """One execution of a function by `run_claimed`."""

    __slots__ = ("generator", "serial", "thread_id")

    generator: Any

    def __init__(self) -> None:
        self.thread_id = threading.get_ident()
        self.serial = 0
        """The serial that is reserved for the claim's next write, or 0."""

    @property
    def is_active(self) -> bool:
        """Whether the function has neither returned nor raised."""
        is_running: bool = self.generator.gi_running
        return is_running


def run_claimed(function: Callable[..., T], *args: Any) -> T:
    """Return `function(claim, *args)`, with a new claim that is active during the call."""
    claim = Claim()
    generator = _call_in_generator(function, claim, args)
    claim.generator = generator
    (result,) = generator
    return result


def _call_in_generator(function: Callable[..., T], claim: Claim, args: tuple[object, ...]) -> Iterator[T]:
    yield function(claim, *args)


def new_atomic_section() -> AbstractContextManager[object]:
    """Return the context manager for a block that must be atomic, and that contains no call and no loop.

    Python switches threads and runs signal handlers only at a call or a loop. Such a block therefore needs a lock only
    in a build without the GIL.
    """
    return nullcontext() if _HAS_GIL else threading.RLock()


def list_first_claims(claims: Iterable[Claim], count: int) -> list[Claim]:
    """Return the first keys of a dict that other threads modify. With the GIL, the other keys are not copied."""
    # `chain` creates the dict's iterator only inside `list`, where Python does not switch threads.
    return list(islice(chain(claims), count)) if _HAS_GIL else list(claims)[:count]
