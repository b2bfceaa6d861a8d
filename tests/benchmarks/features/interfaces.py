"""The interfaces that `scripts/bench features` times, each with its driver for either store.

Two interfaces with the same command for etcd share that driver, and its measurements.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks import build
from tests.benchmarks.systems import ETCD

Command = list[str | Path]


class Interface(NamedTuple):
    """How to start the drivers of an interface."""

    command: Callable[[str, Path], Command]
    """The command for a store (`etcd` or `danube-raft`) and the measured checkout. Raises BuildError."""
    uses_etcd_port: bool = False
    has_concurrent_clients: bool = True
    """If false, the interface has no rows with several clients."""


def _go_command(_store: str, _tree: Path) -> Command:
    return [build.build_go_program("features")]


def _python_command(interface: str, store: str, tree: Path) -> Command:
    driver = Path(__file__).parent / "python_drivers" / "driver.py"
    if store == ETCD:
        return [build.python_with_etcd_client(), driver, "asyncio" if interface == "asyncio" else "python"]
    return [build.python_for_checkout(tree), driver, interface]


def _cli_command(store: str, tree: Path) -> Command:
    driver: Command = [build.python_for_checkout(build.ROOT), "-m", "tests.benchmarks.features.command_line"]
    if store != ETCD:
        return [*driver, tree]
    tools = [build.build_etcd_tool("etcdctl"), build.build_etcd_tool("etcdutl")]
    programs = [build.build_go_program("server"), build.build_go_program("features")]
    return [*driver, *tools, *programs]


def _rust_command(_store: str, tree: Path) -> Command:
    return [build.build_rust_program(tree, "features")]


GO = Interface(_go_command, uses_etcd_port=True)
INTERFACES = {
    "go": GO,
    "asyncio": Interface(partial(_python_command, "asyncio")),
    "python": Interface(partial(_python_command, "python")),
    "rust": Interface(_rust_command),
    "req": Interface(partial(_python_command, "req")),
    # Concurrent commands would only measure the start of their processes again.
    "cli": Interface(_cli_command, has_concurrent_clients=False),
}
