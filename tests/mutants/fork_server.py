"""Runs Python modules in processes that are forked from one that has imported pytest and the libraries.

Those imports take longer than most tests. The server never imports the product, so each process reads its current text.

Each line of standard input is the JSON array [module and arguments, time limit in seconds]. The response is the line
[exit code, output], with a code of null after a timeout. When its input closes, the server kills the running process
with its group, and exits.
"""

import contextlib
import gc
import importlib.util
import json
import os
import resource
import runpy
import select
import signal
import sys
import tempfile
import time
from pathlib import Path

LIBRARIES = (
    "asyncio",
    "google.protobuf.descriptor_pb2",
    "h2.connection",
    "h11",
    "http.server",
    "msgpack",
    "psutil",
    "pytest",
    "sortedcontainers",
    "urllib.request",
    "xdist",
    "yaml",
    "zmq.asyncio",
)
MEMORY_BYTES = 4 << 30
"""Limits the data of a process and not its address space, because a real etcd maps 10 GiB of its database."""
POLL_INTERVAL_S = 0.01


def serve():
    """Returns the module and its arguments in each forked process, and exits in the server."""
    for line in sys.stdin:
        arguments, limit_s = json.loads(line)
        with tempfile.TemporaryFile() as output:
            if not (pid := os.fork()):
                _isolate_process(output)
                return arguments
            has_exited = _await_exit(pid, limit_s)
            os.kill(pid, signal.SIGKILL)
            # Processes that a test left behind would keep running during the next trial.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
            exit_code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            if _is_input_closed(0):
                break
            output.seek(0)
            sys.stdout.write(json.dumps([exit_code if has_exited else None, output.read().decode(errors="replace")]))
            sys.stdout.write("\n")
            sys.stdout.flush()
    sys.exit()


def _isolate_process(output):
    os.setsid()
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
    with Path(os.devnull).open() as no_input:
        os.dup2(no_input.fileno(), 0)
    os.dup2(output.fileno(), 1)
    os.dup2(output.fileno(), 2)


def _await_exit(pid, limit_s):
    """Whether the process has exited before the limit, and before the input closed. Does not reap it."""
    deadline = time.monotonic() + limit_s
    while not os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
        if time.monotonic() > deadline or _is_input_closed(POLL_INTERVAL_S):
            return False
    return True


def _is_input_closed(timeout_s):
    """No request arrives before the response to the previous one, so readable input has closed."""
    return bool(select.select([sys.stdin], [], [], timeout_s)[0])


if __name__ == "__main__":
    product = importlib.util.find_spec("danube_raft")
    assert product is not None
    assert Path(str(product.origin)).is_relative_to(Path.cwd()), f"{product.origin} is not in {Path.cwd()}"
    for library in LIBRARIES:
        # Only some tests need the libraries of the etcd port.
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module(library)
    gc.freeze()
    sys.argv = serve()
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
