"""Loads mutants and applies them to copies of the source. Each mutant is one file in `tests/simulator/mutants`.

A mutant is a deliberate bug of the kind that a developer could plausibly introduce. Its file describes the resulting
fault, and specifies the text replacements:

    fault = "A leader commits entries of older terms as soon as a majority holds them."
    tests = ["tests/node/kv_server/test_reads.py"]     # optional: unit tests to run before those of raft/ and kv/
    caught_by = "tests/raft/test_log.py::test_terms"   # the test or seed ("seed 17") that caught it; tried first

    [[change]]                               # one or more
    file = "danube_raft/raft/leader.py"
    old = '''text that occurs exactly once'''
    new = '''replacement text'''

The checkout is never modified. Changes are applied to a copy that contains everything the tests need.
"""

import shutil
import tomllib
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parent.parent.parent
MUTANTS = ROOT / "tests" / "simulator" / "mutants"

COPIED = ("danube_raft", "cli", "tests", "pyproject.toml")


class BadMutant(Exception):
    """The file is not a valid mutant, or its change no longer applies to the source."""


class Change(NamedTuple):
    """Replaces `old`, which occurs once in `file`, with `new`. `file` is relative to the root of the tree."""

    file: str
    old: str
    new: str


class Mutant(NamedTuple):
    """One bug. `tests` are unit tests to run before those of raft/ and kv/. `caught_by` is a test or `seed N`."""

    name: str
    fault: str
    changes: tuple[Change, ...]
    tests: tuple[str, ...]
    caught_by: str = ""


UNCHANGED = Mutant("unchanged", "none: the product as it is, which nothing may catch", (), ())


def files():
    """The files of all mutants, by name."""
    return sorted(MUTANTS.glob("*.toml"))


def load(path):
    """Load a mutant from its file. Raises BadMutant if the file is invalid."""
    try:
        fields = tomllib.loads(path.read_text())
        mutant = Mutant(
            path.stem,
            fields.pop("fault"),
            tuple(Change(**change) for change in fields.pop("change")),
            tuple(fields.pop("tests", ())),
            fields.pop("caught_by", ""),
        )
    except (OSError, tomllib.TOMLDecodeError, KeyError, TypeError) as error:
        raise BadMutant(f"{path}: {error!r}") from error
    trouble = _trouble(mutant) or (f"unknown fields: {', '.join(fields)}" if fields else "")
    if trouble:
        raise BadMutant(f"{path}: {trouble}")
    return mutant


def _trouble(mutant):
    if not isinstance(mutant.fault, str) or not mutant.fault.endswith("."):
        return "`fault` is not a sentence"
    if not mutant.changes:
        return "it changes nothing"
    same = [change.file for change in mutant.changes if change.old == change.new]
    return f"the change of {same[0]} changes nothing" if same else ""


def changed(mutant, root):
    """The new text of each file that the mutant changes. Raises BadMutant unless every change matches exactly once."""
    texts = {}
    for change in mutant.changes:
        try:
            text = texts[change.file] if change.file in texts else (root / change.file).read_text()
        except OSError as error:
            raise BadMutant(f"{mutant.name}: {error}") from error
        found = text.count(change.old)
        if found != 1:
            raise BadMutant(
                f"{mutant.name}: its old text occurs {found} times in {change.file}, not once:\n{change.old}"
            )
        texts[change.file] = text.replace(change.old, change.new)
    return texts


def make_copy(mutant, copy):
    """Copy the source and the tests into the empty directory `copy`, and apply the mutant. Raises BadMutant."""
    for name in COPIED:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(ROOT / name, copy / name)
    # The command line is installed under another name than that of its directory.
    (copy / "danube_raft_cli").symlink_to("cli")
    for file, text in changed(mutant, copy).items():
        (copy / file).write_text(text)
