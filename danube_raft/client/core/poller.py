"""Socket polling for threads and for gevent greenlets.

After `gevent.monkey.patch_all()`, an application's threads are greenlets. gevent does not patch ZeroMQ, so an ordinary
poll would block all of them. pyzmq provides a poller that blocks only the calling greenlet.

A server may import the application before it applies the patches (`gunicorn --preload`). The client therefore looks up
patched names at the time of use: `queue.SimpleQueue`, not `from queue import SimpleQueue`.
"""

from __future__ import annotations

import sys

import zmq

from danube_raft.eintr import SignalSafePoller


def has_greenlets() -> bool:
    """Whether gevent has patched the standard library."""
    gevent_monkey = sys.modules.get("gevent.monkey")
    return gevent_monkey is not None and bool(gevent_monkey.is_module_patched("select"))


def new_poller() -> zmq.Poller:
    """Create a poller that blocks only the calling thread or greenlet."""
    if not has_greenlets():
        return SignalSafePoller()
    from zmq import green  # noqa: PLC0415 -- it needs gevent

    return green.Poller()
