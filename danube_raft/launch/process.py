"""Entry point of the child processes: `main`, which the fork server calls with the arguments `NAME DATA-DIR`.

The arguments identify the process in `ps`; the directory is there for no other purpose. The child reads its
`Boot` as one line from standard input. The supervisor keeps that pipe open, and the child shuts down gracefully when
it closes. The child also arranges for the kernel to kill it if the supervisor dies.

SIGINT, SIGTERM and SIGHUP are ignored, because a terminal or systemd sends them to all processes of the node at once
and the supervisor coordinates the shutdown. SIGUSR1 dumps the stacks of all threads. So does `STALL_DUMP_SIGNAL`, which
the supervisor sends before killing a stalled process.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import os
import resource
import signal
import sys
import threading
from typing import NoReturn, cast

from danube_raft.errors import Fatal
from danube_raft.launch.wiring import build_handler
from danube_raft.node.boot import Boot
from danube_raft.node.handler import ETCD, KV, PROCESSES, SUPERVISOR
from danube_raft.node.system import logs, prctl
from danube_raft.node.system.allocation_failure import exit_if_out_of_memory
from danube_raft.node.system.allocator import configure_allocator, trim_heap_periodically
from danube_raft.node.system.child_process import prepare_child, read_request
from danube_raft.node.system.output import open_dropping_stream
from danube_raft.node.system.signals import STALL_DUMP_SIGNAL
from danube_raft.node.transport.local_edge import LocalEdge, close_context, ipc_address, open_context
from danube_raft.node.transport.loop import Endpoint, Loop
from danube_raft.wire.local import FailureReport

GC_THRESHOLD = 700
"""The number of new objects that starts a garbage collection. It is low, so that each collection is short."""
FREEZE_GC_THRESHOLD_FACTOR = 2
"""A change is large if it leaves more new objects than this multiple of the garbage collection threshold."""


def _freeze_heap() -> None:
    """Exclude all currently loaded objects from garbage collection.

    They live until the process exits or a snapshot replaces them, and scanning them takes half a second per million
    records. For the same reason the state is not collected before it is frozen: a freshly loaded state has no garbage.

    CPython starts a full collection only when the new objects amount to a quarter of those that the previous one
    scanned. The collection here scans nothing, so the following ones come early and are short. Without it, the first
    full collection would scan everything written since startup.
    """
    gc.freeze()
    gc.collect()


def _freeze_gc_survivors(phase: str, info: dict[str, int]) -> None:
    """Garbage collector callback that excludes objects from further collections once they have survived two.

    Otherwise every full collection would scan the whole state, which with three million keys pauses the process for
    0.6 s, on all nodes at the same time. Freezing is safe because the code creates hardly any reference cycles, so
    reference counting alone frees the state.

    For the same reason, the objects created by one large change, such as a transaction that deletes 2,000 keys, are
    frozen before a collection can scan them.
    """
    has_survivors = phase == "stop" and info["generation"] > 0
    is_large_change = phase == "start" and gc.get_count()[0] > FREEZE_GC_THRESHOLD_FACTOR * gc.get_threshold()[0]
    if has_survivors or is_large_change:
        gc.freeze()


def raise_descriptor_limit() -> None:
    """Raise the file descriptor limit as far as the system allows.

    A ROUTER socket that runs out of descriptors spins or aborts the process.
    """
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def _exit_after_crash(error: Exception) -> NoReturn:
    """Print the traceback and exit without cleanup, so that the connections close only when the process exits.

    Freeing a large state takes seconds, during which the supervisor would attribute a closed connection to libzmq.
    """
    sys.excepthook(type(error), error, error.__traceback__)
    sys.stderr.flush()
    os._exit(1)


def run(process_name: str, boot: Boot) -> int:
    """Run one process until it is stopped, and return its exit code."""
    context = open_context()
    endpoints: dict[str, Endpoint] = {}
    try:
        local_socket_address = ipc_address(boot.socket_dir, boot.identity.boot_epoch)
        handler = build_handler(
            process_name,
            boot,
            context,
            context,
            local_socket_address,
            endpoints,
            runs_in_own_process=True,
            on_state_loaded=_freeze_heap,
        )
        gc.collect()
        _freeze_heap()

        core_edges = {name: cast("LocalEdge", endpoints[name]) for name in PROCESSES if name in endpoints}
        try:
            Loop(handler, endpoints, boot.config, (sys.stdin.fileno(),), keep_alive_edges=core_edges).run()
        except Exception:
            # A second error must not mask the first.
            with contextlib.suppress(Fatal):
                handler.close()
            raise
        handler.close()
    except Fatal as error:
        endpoints[SUPERVISOR].send([FailureReport(error.code, error.message, error.remedy)])
        return error.exit_code
    except Exception as error:  # noqa: BLE001 -- the process exits
        exit_if_out_of_memory(error)
        _exit_after_crash(error)
    finally:
        for endpoint in endpoints.values():
            endpoint.close()
        # Also closes sockets that an error has left open.
        close_context(context)
    return 0


def _register_stack_dumps() -> None:
    # This dump works in a stalled process, but can crash a running one, because it reads the stacks without the GIL.
    faulthandler.register(STALL_DUMP_SIGNAL, all_threads=True)
    # Later threads inherit the mask, so only this thread receives the signal, even while the main thread hangs.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    threading.Thread(target=_dump_stacks_on_request, name="stack-dumps", daemon=True).start()


def _dump_stacks_on_request() -> None:
    while signal.sigwait([signal.SIGUSR1]):
        faulthandler.dump_traceback(file=2)


def _prepare_and_run(process_name: str, data_dir: str) -> int:
    os.umask(0o077)
    configure_allocator()
    prctl.set_command_line([f"dr-{process_name}", data_dir])
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, signal.SIG_IGN)

    boot = Boot.from_request(read_request())
    prepare_child(f"dr-{process_name}", boot.pid)
    faulthandler.enable()
    _register_stack_dumps()

    if boot.drop_counter_fd is not None:
        sys.stderr = open_dropping_stream(
            sys.stderr.fileno(), boot.drop_counter_fd, sys.stderr.encoding, sys.stderr.errors
        )
    logs.configure(boot.config, process_name, boot.identity.node_id)

    raise_descriptor_limit()
    boot = boot._replace(pid=os.getpid())
    if process_name != KV:
        trim_heap_periodically()

    if process_name == ETCD:
        from danube_raft.etcd.api.process import serve  # noqa: PLC0415 -- the others do not need its libraries

        return serve(boot)

    gc.set_threshold(GC_THRESHOLD)
    gc.callbacks.append(_freeze_gc_survivors)
    return run(process_name, boot)


def main() -> int:
    """Read the setup from standard input, prepare the process and run it."""
    try:
        return _prepare_and_run(*sys.argv[1:])
    except Exception as error:
        exit_if_out_of_memory(error)
        raise


if __name__ == "__main__":
    sys.exit(main())
