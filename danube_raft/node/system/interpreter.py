"""Whether the Python that runs this process is still installed.

An OS upgrade can replace Python under a running node. The node runs on, because it has loaded its modules, but a new
child process gets another interpreter, or none. A patch release keeps its paths, and does not count as a replacement.
"""

from __future__ import annotations

import os
import sys

_PATHS = (sys.executable, getattr(os, "__file__", ""))
"""The interpreter, and a file of its standard library. An application that embeds Python may lack either."""
_TARGET_BY_PATH = {path: os.path.realpath(path) for path in _PATHS if path and os.access(path, os.F_OK)}
"""Where those paths led when this process started."""


def describe_replaced_python() -> str:
    """Return how Python has changed since this process started, or an empty string if it has not."""
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    for path, original_target in _TARGET_BY_PATH.items():
        if not os.access(path, os.F_OK):
            return f"Python {version} was removed while the node was running ({path} no longer exists)"
        if (target := os.path.realpath(path)) != original_target:
            return f"Python {version} was replaced while the node was running ({path} now leads to {target})"
    return ""
