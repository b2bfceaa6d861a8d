"""Loads mutants and applies them to copies of the source. Each mutant is one file in `bugs/AREA/`.

A mutant is a deliberate bug of the kind that a developer could plausibly introduce. Its file describes the resulting
fault, and specifies the text replacements:

    fault = "A leader commits entries of older terms as soon as a majority holds them."
    tests = ["tests/node/kv_server/test_reads.py"]     # optional: unit tests to run before those of raft/ and kv/
    caught_by = "tests/raft/test_log.py::test_terms"   # the test or seed ("seed 17") that caught it; tried first

    [[change]]                               # one or more
    file = "danube_raft/raft/leader.py"
    old = '''text that occurs exactly once'''
    new = '''replacement text'''

A file's name starts with a unique number, such as `13b`, which selects the mutant in `scripts/mutants`.

The checkout is never modified. Changes are applied to a copy that contains everything the tests need.
"""

import shutil
import tomllib
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parent.parent.parent
BUGS_DIR = Path(__file__).parent / "bugs"

COPIED_PATHS = ("danube_raft", "cli", "tests", "pyproject.toml")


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


UNCHANGED = Mutant("unchanged", "None. The unchanged product must pass.", (), ())


def mutant_files():
    """The files of all mutants, sorted by name."""
    return sorted(BUGS_DIR.glob("*/*.toml"), key=lambda path: path.name)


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
    problem = _validation_error(mutant) or (f"unknown fields: {', '.join(fields)}" if fields else "")
    if problem:
        raise BadMutant(f"{path}: {problem}")
    return mutant


def _validation_error(mutant):
    if not isinstance(mutant.fault, str) or not mutant.fault.endswith("."):
        return "`fault` is not a sentence"
    if not mutant.changes:
        return "it changes nothing"
    unchanged_files = [change.file for change in mutant.changes if change.old == change.new]
    return f"the change of {unchanged_files[0]} changes nothing" if unchanged_files else ""


def mutated_sources(mutant, root):
    """The new text of each file that the mutant changes. Raises BadMutant unless every change matches exactly once."""
    texts = {}
    for change in mutant.changes:
        try:
            text = texts[change.file] if change.file in texts else (root / change.file).read_text()
        except OSError as error:
            raise BadMutant(f"{mutant.name}: {error}") from error
        occurrences = text.count(change.old)
        if occurrences != 1:
            raise BadMutant(
                f"{mutant.name}: its old text occurs {occurrences} times in {change.file}, not once:\n{change.old}"
            )
        texts[change.file] = text.replace(change.old, change.new)
    return texts


def make_mutated_copy(mutant, copy_dir):
    """Copy the source and the tests into the empty directory `copy`, and apply the mutant. Raises BadMutant."""
    for name in COPIED_PATHS:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, copy_dir / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(ROOT / name, copy_dir / name)
    # The command line package is installed under a different name from its directory.
    (copy_dir / "danube_raft_cli").symlink_to("cli")
    for file, text in mutated_sources(mutant, copy_dir).items():
        (copy_dir / file).write_text(text)
