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

The checkout is never modified. Changes are applied to a copy that contains everything the tests need. Trials reuse a
copy, so that Python compiles only the mutated files again.
"""

import shutil
import tomllib
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parent.parent.parent
BUGS_DIR = Path(__file__).parent / "bugs"

COPIED_PATHS = ("danube_raft", "cli", "examples", "scripts", "tests", "pyproject.toml")
MUTABLE_PATHS = ("danube_raft/", "cli/", "tests/simulator/memory_")
"""A mutant may change only the product and its in-memory twins."""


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

    @property
    def catching_seed(self):
        """The number in `caught_by`, or None if it names no seed."""
        kind, _, seed = self.caught_by.partition(" ")
        return int(seed) if kind == "seed" and seed.isdigit() else None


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
    if foreign_files := [change.file for change in mutant.changes if not change.file.startswith(MUTABLE_PATHS)]:
        return f"{foreign_files[0]} is not part of the product"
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


def check_applies(mutant):
    """Raise BadMutant unless the mutant applies to the checkout, compiles, and names existing files in `tests`."""
    for file, text in mutated_sources(mutant, ROOT).items():
        try:
            compile(text, file, "exec")
        except SyntaxError as error:
            raise BadMutant(f"{mutant.name}: its new text does not compile: {error}") from error
    for test in mutant.tests:
        if not (ROOT / test).is_file():
            raise BadMutant(f"{mutant.name}: `tests` names {test}, which does not exist")


def copy_checkout(copy_dir):
    """Copy the source, the tests and their bytecode into the empty directory `copy_dir`."""
    for name in COPIED_PATHS:
        if (ROOT / name).is_dir():
            # The bytecode that pytest writes contains the path of the checkout.
            shutil.copytree(ROOT / name, copy_dir / name, ignore=shutil.ignore_patterns("*-pytest-*.pyc", "bugs"))
        else:
            shutil.copy(ROOT / name, copy_dir / name)
    # The command line package is installed under a different name from its directory.
    (copy_dir / "danube_raft_cli").symlink_to("cli")


@contextmanager
def applied(mutant, copy_dir):
    """Apply the mutant to the copy for the duration of the block. Raises BadMutant."""
    mutated_texts = mutated_sources(mutant, copy_dir)
    original_texts = {file: (copy_dir / file).read_text() for file in mutated_texts}
    try:
        _write_sources(mutated_texts, copy_dir)
        yield
    finally:
        _write_sources(original_texts, copy_dir)


def _write_sources(texts, copy_dir):
    for file, text in texts.items():
        path = copy_dir / file
        path.write_text(text)
        # Python would accept old bytecode if the file has the same size and was modified in the same second.
        for bytecode in path.parent.glob(f"__pycache__/{path.stem}.*"):
            bytecode.unlink()
