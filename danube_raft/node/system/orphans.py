"""Reaps the orphans that a node adopts as process 1 of a container, such as those of a probe that has timed out.

The exit status of the node's own children must reach the code that has started them. An exited child is therefore
reaped here only if it is not in `owned_children`, and nothing has waited for it during a whole interval.
"""

from __future__ import annotations

import os
import threading
import time
from contextlib import suppress
from pathlib import Path

from danube_raft.node.system.child_process import owned_children

REAP_INTERVAL_S = 0.5


def start_orphan_reaper() -> None:
    """Start a thread that reaps orphans, if this is process 1."""
    if os.getpid() == 1:
        threading.Thread(target=_reap_forever, name="orphan reaper", daemon=True).start()


def _reap_forever() -> None:
    while True:
        exited_pids = []
        with suppress(OSError):
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)
            exited_pids = [int(path.name) for path in Path("/proc").glob("[0-9]*") if _is_exited_child(int(path.name))]
        time.sleep(REAP_INTERVAL_S)
        for pid in exited_pids:
            if pid not in owned_children:
                with suppress(ChildProcessError):
                    os.waitpid(pid, os.WNOHANG)


def _is_exited_child(pid: int) -> bool:
    try:
        return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:
        return False
