"""A real node survives every step with a store that fills its memory limit.

`RLIMIT_DATA` applies to each process. The sum over all processes, which a cgroup would limit, is measured.
"""

import os
from contextlib import ExitStack

import pytest

from danube_raft.config import MIB
from tests.benchmarks.node_memory import CgroupUnavailable, PeakMemory, count_oom_kills, memory_cgroup
from tests.support.compatibility.release import load_release
from tests.support.kv.store_shapes import NAMED_SHAPES, StoreShape
from tests.support.nodes.full_node import NO_MEMORY, OVERTAKEN, FullNode
from tests.support.suite.seeds import series
from tests.support.suite.skip_policy import NO_CGROUPS

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1_800)]

LIMIT_MIB = 1_024
CGROUP_LIMIT_MIB = 512
NOT_WATCHED = "no"


class WithoutEtcdProcess:
    """Under `RLIMIT_DATA`, the etcd process may use a whole limit of its own for the response of a watch."""

    def __init__(self, node):
        processes = [process for process in node.processes() if process != node.child("etcd")]
        self.processes = lambda: processes


def delete_unwatched(node):
    node.delete_all()
    return NOT_WATCHED


def check_steps(node, shape, delete, accepted_cancels=()):
    """A node that starts with an earlier release is upgraded when it loads."""
    peaks_mib = {}
    with node:

        def measure(name, step, *arguments):
            with PeakMemory(WithoutEtcdProcess(node) if name == "delete" and not node.cgroup else node) as memory:
                result = step(*arguments)
            peaks_mib[name] = round(memory.peak_mib)
            assert not node.count_in_log("out of memory|terminated"), node.log_path.read_text()
            return result

        measure("fill", node.fill, shape)
        key_count = node.status()["keys"]
        measure("save", node.take_snapshot)
        node.release = {}
        measure("load", node.crash_and_restart)
        assert node.status()["keys"] == key_count
        event_count = measure("delete", delete, node)
        assert event_count in (key_count, *accepted_cancels)
        measure("restart", node.crash_and_restart)
        measure("compact", node.await_room)
        assert node.status()["keys"] == 1
    print(f"\n{shape}: {key_count} keys, watched: {event_count}; peaks in MiB of {node.limit_mib}: {peaks_mib}")
    assert max(peaks_mib.values()) < node.limit_mib


@pytest.mark.parametrize(("name", "accepted_cancels"), [("small values", ()), ("shared leases", (NO_MEMORY,))])
def test_full_node_survives_every_step(tmp_path, name, accepted_cancels):
    """With the long keys of the second shape, the response of the watch exceeds the buffers of the port."""
    node = FullNode(tmp_path / "data", LIMIT_MIB)
    check_steps(node, NAMED_SHAPES[name], FullNode.delete_all_under_grpc_watch, accepted_cancels)


@pytest.mark.parametrize("seed", series(1, long=3))
def test_full_node_survives_every_step_with_a_generated_store(tmp_path, seed):
    node = FullNode(tmp_path / "data", LIMIT_MIB)
    check_steps(node, StoreShape.generate(seed), FullNode.delete_all_under_json_watch, (NO_MEMORY, OVERTAKEN))


@pytest.mark.parametrize("name", NAMED_SHAPES)
def test_store_that_0_5_0_has_filled_opens_and_can_be_emptied(tmp_path, name):
    """That release admitted half as many keys again, because it reserved nothing for a delete."""
    node = FullNode(tmp_path / "data", LIMIT_MIB)
    node.release = load_release("0.5.0").variables
    check_steps(node, NAMED_SHAPES[name], delete_unwatched, (NOT_WATCHED,))


def test_full_node_survives_every_step_in_a_cgroup(tmp_path):
    with ExitStack() as stack:
        try:
            cgroup = stack.enter_context(memory_cgroup(f"danube-raft-test-{os.getpid()}", CGROUP_LIMIT_MIB * MIB))
        except CgroupUnavailable:
            pytest.skip(NO_CGROUPS)
        node = FullNode(tmp_path / "data", CGROUP_LIMIT_MIB, cgroup)
        check_steps(node, NAMED_SHAPES["small values"], FullNode.delete_all_under_grpc_watch, (NO_MEMORY,))
        assert not count_oom_kills(cgroup)
