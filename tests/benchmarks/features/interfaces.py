"""The interfaces that `scripts/bench features` times, each with its driver for either store.

Two interfaces with the same command for etcd share that driver, and its measurements.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks import build

Command = list[str | Path]


class Interface(NamedTuple):
    """How to start the drivers of an interface."""

    command: Callable[[str, Path], Command]
    """The command for a store (`etcd` or `danube-raft`) and the measured checkout. Raises BuildError."""
    uses_etcd_port: bool = False


def _go_command(_store: str, _tree: Path) -> Command:
    return [build.build_go_program("features")]


GO = Interface(_go_command, uses_etcd_port=True)
INTERFACES = {
    "go": GO,
}
