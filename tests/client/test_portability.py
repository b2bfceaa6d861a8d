"""Clients also run on macOS and Windows. These tests remove the names that those platforms lack."""

import os
import subprocess
import sys

import pytest

LINUX_ONLY_NAMES = {
    "os": "eventfd fdatasync memfd_create pidfd_open posix_fallocate sched_getaffinity sched_getscheduler "
    "sched_setscheduler splice",
    "select": "epoll",
    "signal": "SIGPWR SIGSTKFLT pthread_getcpuclockid sigtimedwait sigwaitinfo",
    "socket": "AF_NETLINK AF_PACKET SO_PEERCRED TCP_KEEPIDLE TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME",
}
POSIX_ONLY_NAMES = {
    "_signal": "SIG_BLOCK SIG_SETMASK pthread_sigmask",
    "asyncio": "new_event_loop",  # its loop has no `add_reader`
    "os": "O_CLOEXEC O_DIRECTORY O_NOCTTY chown fork getpgrp geteuid getuid killpg mkfifo nice "
    "register_at_fork set_blocking statvfs sysconf tcgetpgrp uname waitstatus_to_exitcode",
    "select": "poll",
    "signal": "SIGALRM SIGCHLD SIGHUP SIGKILL SIGPIPE SIGQUIT SIGUSR1 SIGUSR2 pthread_sigmask",
    "time": "CLOCK_MONOTONIC clock_gettime clock_gettime_ns",
}
POSIX_ONLY_MODULES = ["fcntl", "grp", "pwd", "resource", "termios"]
"""Modules that Windows lacks entirely."""

CLIENT_SCRIPT = """
import asyncio, ctypes, importlib, os, pkgutil, subprocess, sys
import msgpack, psutil, pydantic, typer, yaml, zmq  # these support all platforms

endpoint, windows, missing = sys.argv[1], sys.argv[2] == "Windows", eval(sys.argv[3])
for module, names in missing:
    for name in names.split():
        vars(importlib.import_module(module)).pop(name, None)
if hasattr(os, "process_cpu_count"):
    os.process_cpu_count = os.cpu_count  # as on every platform without sched_getaffinity
for module in eval(sys.argv[4]):
    sys.modules[module] = None
ctypes.CDLL = lambda *_: object()  # the C library has no prctl

import danube_raft, danube_raft.client, danube_raft_cli, danube_raft.pytest_plugin
from danube_raft import *
for package in (danube_raft.client, danube_raft_cli):
    for module in pkgutil.iter_modules(package.__path__):
        if module.name != "__main__" and not (windows and module.name == "holding"):
            importlib.import_module(f"{package.__name__}.{module.name}")

with danube_raft.MetadataStore(endpoint) as store:
    store.put("/a", 1)
    assert store.get("/a").value == 1
    with store.watch("/a", from_revision=1) as events:
        assert next(events).key == "/a"
    with store.mirror("/") as mirror, store.lock("/lock"):
        assert mirror["/a"].value == 1

async def use():
    async with danube_raft.AsyncMetadataStore(endpoint) as store:
        assert (await store.get("/a")).value == 1

with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
    runner.run(use())

from danube_raft_cli.main import main
def run(*arguments):
    try:
        main([*arguments, "--endpoints", endpoint])
    except SystemExit as end:
        return end.code
    raise AssertionError("a command ends by itself")

assert run("put", "/b", "2") == run("get", "/b") == run("watch", "/b", "--from-revision", "1", "--count", "1") == 0
assert run("lock", "/l", "--who") == 3
assert run("lock", "/l", "--", sys.executable, "-c", "raise SystemExit(7)") == (1 if windows else 7)
"""


@pytest.mark.parametrize("system", ["macOS", "Windows"])
def test_client_runs_without_linux_only_apis(danube_node, system):
    missing_names = [*LINUX_ONLY_NAMES.items(), *(POSIX_ONLY_NAMES.items() if system == "Windows" else ())]
    modules = POSIX_ONLY_MODULES if system == "Windows" else []
    process = subprocess.run(
        [sys.executable, "-c", CLIENT_SCRIPT, danube_node.endpoint, system, repr(missing_names), repr(modules)],
        capture_output=True,
        text=True,
        timeout=60,
        # `lock` passes all options after the command's name to that command.
        env={**os.environ, "DANUBE_RAFT_KEY_FILE": "", "DANUBE_RAFT_ENDPOINTS": danube_node.endpoint},
        check=False,
    )
    assert process.returncode == 0, process.stderr
