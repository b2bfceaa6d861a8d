"""The table of faults, and the condition that follows from it."""

import re
from pathlib import Path

from danube_raft.errors import NoLeader, NoSpace
from danube_raft.node.condition import FAULTS, LOST_FILE, LOW_SPACE, Ability, Condition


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
