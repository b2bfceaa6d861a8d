"""How a child process of a node reacts to a failed allocation.

The process must not continue, because it may have dropped a response or a watch event. The supervisor recognizes the
exit code, reports the cause and restarts the process.
"""

from __future__ import annotations

import errno
import os

from danube_raft.errors import OutOfMemory


def exit_if_out_of_memory(error: BaseException | None) -> None:
    """Exit immediately if `error` is a failed allocation, because a report or a cleanup would need memory too."""
    if isinstance(error, MemoryError) or getattr(error, "errno", None) == errno.ENOMEM:
        os._exit(OutOfMemory.exit_code)
