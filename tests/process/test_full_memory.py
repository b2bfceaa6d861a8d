"""A real node survives every step with a store that fills its memory limit.

The limit applies to each process. The sum over all processes, which a cgroup would limit, is measured.
"""

import pytest
from full_node import FullNode
from seeds import series
from store_shapes import NAMED_SHAPES, StoreShape

from tests.bench.node_memory import PeakMemory

pytestmark = pytest.mark.nightly

LIMIT_MIB = 1_024


def check_steps(directory, shape):
    peaks_mib = {}
    with FullNode(directory / "data", LIMIT_MIB) as node:

        def measure(name, step, *arguments):
            with PeakMemory(node) as memory:
                result = step(*arguments)
            peaks_mib[name] = round(memory.peak_mib)
            assert not node.count_in_log("out of memory|terminated"), node.log_path.read_text()
            return result

        measure("fill", node.fill, shape)
        key_count = node.status()["keys"]
        measure("save", node.take_snapshot)
        measure("load", node.crash_and_restart)
        assert node.status()["keys"] == key_count
        event_count = measure("delete", node.delete_all_under_watch)
        assert event_count in (key_count, None)
        measure("restart", node.crash_and_restart)
        measure("compact", node.await_room)
        assert node.status()["keys"] == 1
    print(f"\n{shape}: {key_count} keys, {event_count} events; peaks in MiB of {LIMIT_MIB}: {peaks_mib}")
    assert max(peaks_mib.values()) < LIMIT_MIB


@pytest.mark.parametrize("name", NAMED_SHAPES)
def test_full_node_survives_every_step(tmp_path, name):
    check_steps(tmp_path, NAMED_SHAPES[name])


@pytest.mark.parametrize("seed", series(1, long=3))
def test_full_node_survives_every_step_with_a_generated_store(tmp_path, seed):
    check_steps(tmp_path, StoreShape.generate(seed))
