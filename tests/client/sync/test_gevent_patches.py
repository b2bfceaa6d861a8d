"""With any subset of gevent's patches, each part of the client works or fails immediately with the cause."""

import itertools
import random
import sys

import pytest

from tests.support.client.program_checks import run_program
from tests.support.suite.seeds import is_long_run, series

pytestmark = pytest.mark.process

WAIT_FLAGS = ("thread", "select", "queue", "socket", "time")
"""The flags of `patch_all` that change how the client waits. The long series tries every subset that is not empty."""
OTHER_FLAGS = ("dns", "os", "ssl", "subprocess", "aggressive", "Event", "signal")
CLIENT_PARTS = (
    "requests", "requests_under_lock", "bulk", "watch", "mirror", "lease", "lock", "election", "leadership",
    "many_threads", "waiting_watch", "asyncio_client", "host_name", "descriptors",
)  # fmt: skip
THREADED_NODE_ERROR = (
    "threaded_node: cannot run a node in threads, because gevent has patched threading or select: remove threads=True"
)
NODE_ERROR = "node: cannot start the node, because gevent has patched os but not subprocess: patch both"


def list_cases():
    """Yield when to patch, and the flags to disable."""
    yield "first", ("thread", "select")  # as `import grequests` does
    yield "imported", ("select", "queue", "time")
    if is_long_run():
        generator = random.Random(series(1, long=1)[0])
        for patch_time, count in itertools.product(("first", "imported", "in use"), range(len(WAIT_FLAGS))):
            for flags in itertools.combinations(WAIT_FLAGS, count):
                yield patch_time, flags + tuple(flag for flag in OTHER_FLAGS if generator.random() < 0.3)


def run_parts(node, directory, patch_time, statement, parts):
    return run_program(sys.executable, "gevent_program.py", node.endpoint, directory, patch_time, statement, *parts)


@pytest.mark.parametrize(("patch_time", "disabled_flags"), list(list_cases()), ids=str)
def test_every_part_works_with_subset_of_patches(danube_node, tmp_path, patch_time, disabled_flags):
    parts = [*CLIENT_PARTS, "threaded_node", "open_at_exit"]
    if is_long_run():
        parts.append("node")
    # gevent makes `threading` print an error for any thread that starts before the patch and exits after it.
    if patch_time != "in use" or "thread" in disabled_flags:
        parts.append("close")
    statement = f"monkey.patch_all(**{dict.fromkeys(disabled_flags, False)})"
    can_run_threaded_node = "thread" in disabled_flags and {"select", "aggressive"} & set(disabled_flags)
    expected_failures = [] if can_run_threaded_node else [THREADED_NODE_ERROR]
    if "subprocess" in disabled_flags and "os" not in disabled_flags:
        expected_failures.append(NODE_ERROR)
    assert run_parts(danube_node, tmp_path, patch_time, statement, parts) == expected_failures


def test_greenlets_share_client_without_patches(danube_node, tmp_path):
    """No call yields, so a greenlet can hold a native lock, but cannot wait for another greenlet."""
    parts = [part for part in CLIENT_PARTS if part not in ("lock", "leadership", "waiting_watch")]
    assert run_parts(danube_node, tmp_path, "first", "pass", [*parts, "waits_under_lock", "close"]) == []
