"""Main program of the three child processes: `python -m danube_raft.node.process NAME DATA-DIR`.

Name and directory are on the command line only for `ps`. The child reads its setup as one line from standard
input. The supervisor keeps that pipe open; when it closes, the child ends in order. The child also asks the kernel to
kill it when its parent dies.

Signals: SIGINT, SIGTERM and SIGHUP are ignored. A terminal or systemd sends them to all processes of the node at once, and
the supervisor decides. SIGUSR1 prints the stacks of all threads; the supervisor sends it before it kills a process that makes no
progress.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import logging
import os
import resource
import signal
import sys

from danube_raft.errors import Fatal
from danube_raft.node.boot import Boot
from danube_raft.node.handler import ETCD, SUPERVISOR
from danube_raft.node.system import logs
from danube_raft.node.system.prctl import die_with_parent, set_name
from danube_raft.node.transport.local_edge import end_context, ipc_address, open_context
from danube_raft.node.transport.loop import Endpoint, Loop
from danube_raft.node.wiring import build
from danube_raft.wire.local import FailureReport

log = logging.getLogger("danube_raft.process")

LARGE_CHANGE = 2
"""A change is large that leaves this many times as many new objects as begin a garbage collection."""


def _settled() -> None:
    """Exclude everything that is loaded now from garbage collection.

    It lives until the process ends or a snapshot replaces it. A collection looks at all of it, which takes half a second for
    a million records. So there is none before this either: a state that was just loaded has no garbage in it.

    A full collection begins only when the new objects are a quarter of those that the last one has looked at. This one looks at nothing, so
    that the next ones come soon and are short. Otherwise the first one would go through all that was written since the start.
    """
    gc.freeze()
    gc.collect()


def _exclude_survivors(phase: str, info: dict[str, int]) -> None:
    """Exclude what has survived two garbage collections from the next ones. The collector calls this.

    Otherwise each full collection goes through the whole state: with three million keys it stops the process for 0.6 s, on all nodes at the
    same time. The state is no garbage that only the collector could free, because the code leaves hardly any reference cycles behind.

    For the same reason no collection goes through what one large change has made, such as a transaction that deletes 2,000 keys.
    """
    survived = phase == "stop" and info["generation"] > 0
    if survived or (phase == "start" and gc.get_count()[0] > LARGE_CHANGE * gc.get_threshold()[0]):
        gc.freeze()


def raise_descriptor_limit() -> None:
    """Raise the limit of file descriptors as far as the system allows.

    A ROUTER socket that runs out of them spins or aborts the process.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def run(process: str, boot: Boot) -> int:
    """Run one process until it is stopped, and return its exit code."""
    context = open_context()
    endpoints: dict[str, Endpoint] = {}
    try:
        address = ipc_address(boot.sockets, boot.identity.boot_epoch)
        handler = build(process, boot, context, context, address, endpoints, True, _settled)
        gc.collect()
        _settled()
        try:
            Loop(handler, endpoints, boot.config, (sys.stdin.fileno(),)).run()
        except Exception:
            # A second error does not hide the first one.
            with contextlib.suppress(Fatal):
                handler.close()
            raise
        handler.close()
    except Fatal as error:
        endpoints[SUPERVISOR].send([FailureReport(error.code, error.message)])
        return error.exit_code
    finally:
        for endpoint in endpoints.values():
            endpoint.close()
        # Also closes sockets that an error has left open.
        end_context(context)
    return 0


def main() -> int:
    """Read the setup from standard input, prepare the process and run it."""
    os.umask(0o077)
    process = sys.argv[1]
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    boot = Boot.from_line(sys.stdin.buffer.readline())
    die_with_parent(boot.pid)
    set_name(f"dr-{process}".encode())
    faulthandler.enable()
    faulthandler.register(signal.SIGUSR1, all_threads=True)
    logs.set_up(boot.config, process, boot.identity.node_id)
    raise_descriptor_limit()
    boot = boot._replace(pid=os.getpid())
    if process == ETCD:
        from danube_raft.node.etcd.process import serve  # noqa: PLC0415 -- the others do not need its libraries

        return serve(boot)
    gc.callbacks.append(_exclude_survivors)
    return run(process, boot)


if __name__ == "__main__":
    sys.exit(main())
