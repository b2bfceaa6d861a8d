"""The option `--consistency` of the commands that list or copy data, such as `ls`, `export` and `snapshot save`.

They are linearizable by default, which needs a quorum. After quorum loss, their error suggests `--consistency stale`.
A stale result always comes with a warning, because nothing in it shows that writes are missing.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from typing import Annotated

from danube_raft.errors import NoLeader, Timeout

from .options import option_without_env
from .output import warn


class CopyConsistency(StrEnum):
    """Values of the option. A session read would be a stale read, because a command starts a new session."""

    LINEARIZABLE = "linearizable"
    STALE = "stale"


CopyConsistencyOption = Annotated[
    CopyConsistency,
    option_without_env(
        "linearizable|stale",
        "Consistency level. `stale` works without a quorum, but the result may lack acknowledged writes.",
        "--consistency",
        case_sensitive=False,
    ),
]


def suggest_stale_get(message: str) -> str:
    """Adapt the error of a read that lacked a quorum to a command or page that cannot read stale data."""
    from danube_raft.wire.client import STALE_READ_HINT

    return message.replace(STALE_READ_HINT, "Without a quorum, `danube-raft get --consistency stale` still reads keys")


@contextmanager
def suggest_stale_option(result_name: str) -> Iterator[None]:
    """Name the option in the error of a linearizable read that lacked a quorum."""
    try:
        yield
    except (NoLeader, Timeout) as error:
        from danube_raft.wire.client import STALE_READ_HINT

        cause = error.message.removesuffix(f". {STALE_READ_HINT}")
        remedy = f"Without a quorum, pass --consistency stale; the {result_name} may then lack acknowledged writes"
        raise type(error)(f"{cause}. {remedy}", error.details) from None


@contextmanager
def explain_consistency(consistency: CopyConsistency, result_name: str) -> Iterator[None]:
    """Warn after a stale read, or add the remedy to the error of a linearizable read that lacked a quorum."""
    if consistency is CopyConsistency.STALE:
        yield
        warn(f"the {result_name} may lack acknowledged writes, because it was read with --consistency stale")
    else:
        with suggest_stale_option(result_name):
            yield
