"""Disks whose fsyncs hang on request, for real processes.

As on a FUSE file system, a calling thread is in an ordinary sleep, and enters disk sleep only when it gets a signal.
"""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest.mock import patch

import pytest

from tests.benchmarks.sick_node.disk import Disk
from tests.benchmarks.sick_node.network import call_libc
from tests.support.nodes.warm_cli import WarmProcess

PR_SET_NO_NEW_PRIVS = 38


@contextmanager
def open_disks(count, selector=None):
    """Yield `count` disks. Each responds until its `stall` is called."""
    loop = asyncio.SelectorEventLoop(selector)
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    with ExitStack() as stack:
        try:
            yield [Disk(loop, stack) for _ in range(count)]
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.close()


def start_on_disk(disk, start_process):
    """Return the result of `start_process`, whose processes use `disk`. Skips the test if the kernel cannot do that."""
    # An unprivileged thread may install a filter only after this irreversible call.
    drop_privileges = partial(call_libc, "prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    # A fork of the command server would not inherit the filter.
    with patch.object(WarmProcess, "server", None), ThreadPoolExecutor(1, initializer=drop_privileges) as thread:
        try:
            return thread.submit(disk.attach, start_process).result()
        except OSError as error:
            pytest.skip(f"cannot intercept fsync: {error}")
