"""Detects how the application uses gevent, and starts worker threads that run under any subset of its patches.

The patches are independent, and can be applied at any time. `import grequests`, for example, patches queues and sockets
but leaves threads native. A patched queue then fails between threads, and so does `ThreadPoolExecutor`.

This module never imports gevent.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from typing import Any


def is_patched(*module_names: str) -> bool:
    """Whether gevent has patched any of these modules of the standard library."""
    # Another thread may still be importing the module.
    is_module_patched = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)
    return is_module_patched is not None and any(map(is_module_patched, module_names))


def has_any_patch() -> bool:
    """Whether gevent has patched any module in which a thread can wait."""
    return is_patched("_thread", "select", "selectors", "queue", "socket", "time")


def find_hub() -> Any:
    """Return gevent's hub of the calling thread, or None if the thread has not used gevent."""
    get_hub = getattr(sys.modules.get("gevent.hub"), "_get_hub", None)
    return None if get_hub is None else get_hub()


def find_application_hub() -> Any:
    """Return the caller's hub or, in a thread pool, the hub that owns the pool. An idle worker does not run its hub."""
    hub = sys.modules["gevent"].get_hub()
    ancestor = hub.parent
    while ancestor is not None:
        if type(ancestor).__module__ == "gevent.threadpool" and hasattr(ancestor, "_hub"):
            hub = ancestor._hub  # noqa: SLF001 -- gevent has no public link from a worker to its pool
            ancestor = hub
        ancestor = ancestor.parent
    return hub


def is_in_hub() -> bool:
    """Whether the caller is gevent's hub, which runs signal handlers and finalizers, and cannot yield."""
    hub = find_hub()
    return hub is not None and sys.modules["greenlet"].getcurrent() is hub


def start_worker(function: Callable[[], object], name: str) -> None:
    """Call a function in a daemon thread. Raises RuntimeError if the process cannot start one."""
    if not has_any_patch() or (is_patched("_thread") and not _is_hub_blocked_by_event_loop()):
        threading.Thread(target=function, name=name, daemon=True).start()
    else:
        start_new_thread = sys.modules["gevent.monkey"].get_original("_thread", "start_new_thread")
        start_new_thread(_run_native_worker, (function,))


def _is_hub_blocked_by_event_loop() -> bool:
    get_running_loop = getattr(sys.modules.get("asyncio"), "_get_running_loop", lambda: None)
    loop = get_running_loop()
    return loop is not None and type(getattr(loop, "_selector", None)).__module__ != "gevent.selectors"


def _run_native_worker(function: Callable[[], object]) -> None:
    try:
        function()
    finally:
        destroy_hub()


def destroy_hub() -> None:
    """Release the hub of an exiting native thread. Any patched call creates one, which would keep its descriptors."""
    if (hub := find_hub()) is not None:
        # Let the hub finish its deferred work, which includes closing sockets.
        sys.modules["gevent"].idle()
        hub.destroy(destroy_loop=True)
