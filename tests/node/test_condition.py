"""The table of faults, and the condition that follows from it."""

import random
import re
from pathlib import Path

from danube_raft.errors import NoLeader, NoSpace
from danube_raft.node.condition import FAULTS, LOST_FILE, LOW_SPACE, Ability, Condition
from danube_raft.wire import local


def test_manual_lists_the_abilities_under_each_fault():
    manual = (Path(__file__).parents[2] / "docs/concepts/design.md").read_text()
    rows = re.findall(r"^\| `(\w+)` \|[^|]+\|((?: (?:yes|no) \|){5})$", manual, re.MULTILINE)
    assert [code for code, _ in rows] == [fault.code for fault in FAULTS]
    for code, cells in rows:
        node = Condition.from_status({code: True})
        abilities = [node.can_vote, node.can_persist, node.can_write, node.can_grow, node.can_read]
        assert [cell == "yes" for cell in re.findall(r"\w+", cells)] == abilities, code


def test_cause_is_reported_instead_of_its_symptoms():
    condition = Condition.from_status({"lost_file": "mark", "read_only": True, "low_space": True})
    assert condition.faults == [LOST_FILE]
    assert condition.has(LOW_SPACE)
    assert "(such as mark)" in condition.error(Ability.WRITE).message


def test_error_comes_from_the_fault_that_prevents_the_request():
    condition = Condition.from_status({"low_space": True, "blocked_by_disk": True})
    assert isinstance(condition.error(Ability.GROW), NoSpace)
    assert isinstance(condition.error(Ability.READ), NoLeader)


def test_faults_reach_other_processes_and_the_status_unchanged():
    rng, condition = random.Random(1), Condition()
    measurements = {"disk_free_bytes": 5 << 20, "memory_node_id": 2, "memory_capacity_bytes": 7 << 20}
    for _ in range(300):
        fault, is_active = rng.choice(FAULTS), rng.random() < 0.4
        details, was_active = fault.details(measurements | {fault.code: rng.choice("ab")}), condition.has(fault)
        assert condition.set_fault(fault, *details, is_active=is_active) == (is_active != was_active)
        _, (message,), _ = local.unpack(local.pack(1, [condition.message]))
        assert Condition(message).has(fault) == is_active
        for copy in (Condition(message), Condition.from_status(measurements | condition.status_fields())):
            assert copy.describe() == condition.describe()
