"""What `Node` requires of the two ways to run a node: in child processes (`processes.py`) or in threads (`threads.py`).

A backend launches the node when it is created, and runs it only once. The life cycle is in `node.py`.

After `await_ready` has been called once, the other methods may be called repeatedly, by several threads, and by a
signal handler that interrupts any of them. A forked child calls none.
"""

from __future__ import annotations

from typing import Protocol

from danube_raft.errors import DanubeRaftError


class Backend(Protocol):
    """One launched node."""

    def await_ready(self, timeout_s: float) -> bool:
        """Wait until the node serves clients. False if it fails first, TimeoutError if it makes no progress."""

    def await_exit(self, timeout_s: float | None) -> bool:
        """Wait until the node has exited. False if it is still running after `timeout_s`."""

    def stop(self) -> None:
        """Stop the node unless it has exited, wait for its exit, and release its resources."""

    def read_exit_error(self) -> DanubeRaftError:
        """Return why the node has exited, assuming that the application did not stop it."""

    def read_wait_reason(self) -> str:
        """Return what a node that was stopped before it became ready was waiting for. Empty if unknown."""
