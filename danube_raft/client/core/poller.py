"""How a thread waits for sockets, and how a greenlet does.

A program may let gevent replace what blocks in the standard library (`gevent.monkey.patch_all()`). Its threads are greenlets then, and
ZeroMQ, which gevent does not know, would stop all of them with each wait. pyzmq has a poller that stops only the one that waits.

A server may load a program first, and let gevent begin afterwards (`gunicorn --preload`). So the client looks up what gevent replaces only
when it needs it: `queue.SimpleQueue`, not `from queue import SimpleQueue`.
"""

from __future__ import annotations

import sys

import zmq


def has_greenlets() -> bool:
    """Whether gevent has patched the standard library."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("select"))


def new_poller() -> zmq.Poller:
    """A poller for the threads of this program."""
    if not has_greenlets():
        return zmq.Poller()
    from zmq import green  # noqa: PLC0415 -- it needs gevent

    return green.Poller()
