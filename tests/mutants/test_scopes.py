"""A mutant depends only on its scope, and the error for a stale mutant states the remedy."""

import re

import pytest

from tests.mutants.mutant import BadMutant, Change, Mutant, mutated_sources

TARGET = "core.leadership.transfer_target"
SOURCE = f"""\
import time

LIMIT = 3  # µs, so that offsets in bytes and in characters differ
OTHER_LIMIT: int = 3


class Proposer(Base):
    limit = 3

    def can_propose(self, core):
        return not {TARGET}

    @property
    def size(self):
        return self._size

    @size.setter
    def size(self, size):
        self._size = size

    async def run(self):
        import time

        def retry():
            return 3

        delay = 3


try:
    def can_propose(core):
        return not {TARGET}
finally:
    pass"""
PROPOSES_DURING_TRANSFER = Change("node.py", TARGET, "False", "Proposer.can_propose")


@pytest.fixture
def mutate(tmp_path):
    def mutate(source, *changes):
        file = changes[0].file
        (tmp_path / file).write_text(source)
        return mutated_sources(Mutant("planted", "Planted by a test.", changes, ()), tmp_path)[file]

    return mutate


@pytest.mark.parametrize(
    "template",
    [
        "def report_metric(core):\n    return {target}\n{source}",
        "{source}\nclass Metrics:\n    def can_propose(self, core):\n        return not {target}\n",
        "# Reads {target}.\n{source}",
    ],
    ids=["function before", "namesake after", "comment"],
)
def test_same_text_elsewhere_in_file_does_not_affect_mutant(mutate, template):
    mutated_source = mutate(template.format(source=SOURCE, target=TARGET), PROPOSES_DURING_TRANSFER)
    assert mutated_source == template.format(source=SOURCE.replace(TARGET, "False", 1), target=TARGET)


@pytest.mark.parametrize(
    ("scope", "old", "line_number"),
    [
        ("", "import time\n", 1),
        ("", "pass", 34),
        ("LIMIT", "3", 3),
        ("OTHER_LIMIT", "3", 4),
        ("Proposer", "Base", 7),
        ("Proposer.limit", "3", 8),
        ("Proposer.can_propose", f"        return not {TARGET}\n", 11),
        ("Proposer.size", "@property", 13),
        ("Proposer.size", "= size", 19),
        ("Proposer.run", "import time", 22),
        ("Proposer.run", "return 3", 25),
        ("Proposer.run.retry", "3", 25),
        ("can_propose", TARGET, 32),
    ],
)
def test_change_applies_only_within_its_scope(mutate, scope, old, line_number):
    lines = SOURCE.splitlines(keepends=True)
    lines[line_number - 1] = lines[line_number - 1].replace(old, "CHANGED")
    assert mutate(SOURCE, Change("node.py", old, "CHANGED", scope)) == "".join(lines) != SOURCE


def test_changes_of_one_file_all_quote_the_unchanged_source(mutate):
    changes = Change("node.py", "first", "(second", "f"), Change("node.py", "second", "first)", "f")
    assert mutate("def f():\n    first, second\n", *changes) == "def f():\n    (second, first)\n"


def test_file_that_is_not_python_is_one_scope(mutate):
    change = Change("ui.js", "a < b", "true")
    assert mutate("if (a < b) {}", change) == "if (true) {}"
    with pytest.raises(BadMutant, match="2 times in the file"):
        mutate("if (a < b) { a < b }", change)


@pytest.mark.parametrize(
    ("before", "after", "cause", "remedy"),
    [
        ("can_propose", "is_open", "Proposer.can_propose is not defined", 'set scope = "Proposer.is_open" or'),
        ("Proposer", "Writer", "Proposer.can_propose is not defined", 'set scope = "Writer.can_propose" or'),
        (
            "        return not",
            "        pass\n    def is_open(self, core):\n        return not",
            "is not in Proposer.can_propose",
            'set scope = "Proposer.is_open"',
        ),
        (TARGET, "core.successor", "is not in Proposer.can_propose", "update `old` and `new`"),
        (SOURCE, "", "Proposer.can_propose is not defined", "update `scope` and `file`"),
        (TARGET, f"{TARGET} or {TARGET}", "2 times in Proposer.can_propose", "Extend `old` and `new`"),
        ("(Base):", "(Base)", "cannot parse node.py", "line 7"),
    ],
    ids=["renamed function", "renamed class", "extracted", "rewritten", "moved", "repeated", "syntax error"],
)
def test_error_for_stale_mutant_states_cause_and_remedy(mutate, before, after, cause, remedy):
    with pytest.raises(BadMutant, match=f"^planted: .*{re.escape(cause)}.*{re.escape(remedy)}"):
        mutate(SOURCE.replace(before, after), PROPOSES_DURING_TRANSFER)


@pytest.mark.parametrize(
    ("scope", "old", "remedy"),
    [
        ("", "delay = 3", 'set scope = "Proposer.run".'),
        ("", "int = 3", 'set scope = "OTHER_LIMIT".'),
        ("Proposer", "finally", "remove `scope`"),
        ("LIMIT", "differ\nOTHER", "one change for each scope"),
    ],
)
def test_error_for_wrong_scope_states_remedy(mutate, scope, old, remedy):
    with pytest.raises(BadMutant, match=re.escape(remedy)):
        mutate(SOURCE, Change("node.py", old, "", scope))


def test_overlapping_changes_are_rejected(mutate):
    with pytest.raises(BadMutant, match="overlap"):
        mutate(SOURCE, PROPOSES_DURING_TRANSFER, PROPOSES_DURING_TRANSFER._replace(old="not core"))


def test_error_for_moved_file_states_remedy(tmp_path):
    with pytest.raises(BadMutant, match=r"cannot read node\.py.*Update `file`"):
        mutated_sources(Mutant("planted", "Planted by a test.", (PROPOSES_DURING_TRANSFER,), ()), tmp_path)
