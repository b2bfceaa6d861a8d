"""The faults of `scripts/bench sick-node`, each with what monitoring must report.

The rows are built from the benchmark's own tables, so a new scenario there fails here until it has an expectation.
The group `survival` has no rows: no node can see a NAT, and the effect of a CPU quota depends on the machine's speed.
Nodes are identified by their position, as in `combinations.py`: 0 is the leader when the fault starts.
"""

import shutil
from typing import NamedTuple

from tests.benchmarks.sick_node import combinations, faults
from tests.benchmarks.sick_node.combinations import BOTH, LEADER, NAMED_COMBINATIONS, Fault, FaultKind
from tests.benchmarks.sick_node.scenarios import KINDS, Target, parse_scenarios

FOLLOWER = 1


class Row(NamedTuple):
    """A cluster, its load and its faults."""

    faults: tuple[Fault, ...]
    node_count: int = 3
    put_bytes: int = 2_000
    large_put_bytes: int = 0
    worker_count: int = 0
    learner_count: int = 0
    """The learners are at the last positions."""
    duration_factor: int = 1
    """How many times longer than usual the fault lasts in real time."""


def remove_files(at):
    shutil.rmtree(at.cluster.data_dir / str(at.sick_node))


def _convert_scenario(scenario):
    kind = scenario.kind
    is_bulk = kind.inject is faults.hang_disk_during_bulk_writes
    steps = (faults.hang_disk, faults.write_in_bulk) if is_bulk else (kind.inject,)
    position = LEADER if kind.is_at_leader else FOLLOWER
    return Row(
        tuple(Fault(FaultKind(kind.description, step), scenario.magnitude, position=position) for step in steps),
        worker_count=kind.worker_count,
    )


def _at_follower(*fault, **options):
    return Row((Fault(*fault, position=FOLLOWER),), **options)


POWER_OFF = FaultKind("the host loses power", faults.power_off)
ROWS = {
    "follower-frozen": _at_follower(combinations.HUNG_DISK),
    "single-healthy": Row((), node_count=1),
    "single-files-removed": Row((Fault(FaultKind("files are removed", remove_files)),), node_count=1),
    "learners-off": Row((Fault(POWER_OFF, position=1), Fault(POWER_OFF, position=2)), learner_count=2),
    "only-voter-off": Row((Fault(POWER_OFF),), learner_count=2),
    "follower-pauses": _at_follower(combinations.PAUSES, 2_000),
    "follower-crashes": _at_follower(combinations.CRASHES, 3_000),
    "follower-lossy-links": _at_follower(combinations.LOSSY, 40, BOTH),
    "black-hole-of-five": _at_follower(combinations.BLACK_HOLE, 1_200, BOTH, node_count=5),
    **{
        name: Row(each.faults, put_bytes=each.put_bytes, large_put_bytes=each.large_put_bytes)
        for name, each in NAMED_COMBINATIONS.items()
    },
    **{
        scenario.name: _convert_scenario(scenario)
        for name, kind in KINDS.items()
        if kind.target is not Target.SURVIVAL
        for scenario in parse_scenarios(name)
    },
}
# This latency is so close to the threshold of `doctor` that the healthy samples must first leave its window of 30 s.
ROWS["all-fsync:30"] = ROWS["all-fsync:30"]._replace(duration_factor=3)
# With the usual compression, the start on slow disks would take up most of the five minutes.
ROWS["cold-start:400"] = ROWS["cold-start:400"]._replace(duration_factor=4)
