"""Loads mutants and applies them to copies of the source. Each mutant is one table in `bugs/AREA.toml`.

A mutant is a deliberate bug of the kind that a developer could plausibly introduce. Its table describes the resulting
fault, and specifies the text replacements:

    [old-terms-committed]                    # a name that no other mutant or area has
    fault = "A leader commits entries of older terms as soon as a majority holds them."
    tests = ["tests/node/kv_server/test_reads.py"]     # optional: unit tests to run before those of raft/ and kv/
    caught_by = "tests/raft/test_log.py::test_terms"   # the test or seed ("seed 17") that caught it; tried first
    [[old-terms-committed.change]]           # one or more
    file = "danube_raft/raft/leader.py"
    scope = "Class.method"                   # the function that contains the old text
    old = '''text that occurs exactly once in the scope'''
    new = '''replacement text'''

Outside a function, `scope` names the constant, table or class. Omit it for an import, and for a file that is not
Python, where the text must occur once in the whole file. Each change quotes the unchanged source.

The tables of a file are sorted by name, so that concurrent additions rarely conflict.

The checkout is never modified. Changes are applied to a copy that contains everything the tests need. Trials reuse a
copy, so that Python compiles only the mutated files again.
"""

import json
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections import Counter
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from tests.mutants.scopes import TOP_LEVEL, Span, find_innermost_scopes, find_occurrences, parse_scopes

ROOT = Path(__file__).parent.parent.parent
BUGS_DIR = Path(__file__).parent / "bugs"

COPIED_PATHS = ("danube_raft", "cli", "examples", "scripts", "tests", "pyproject.toml", "README.md")
MUTABLE_PATHS = ("danube_raft/", "cli/", "tests/simulator/memory_")
"""A mutant may change only the product and its in-memory twins."""


class BadMutant(Exception):
    """The mutant is invalid or stale, or its trial proves nothing."""


class Change(NamedTuple):
    """Replaces `old`, which occurs once in `scope` of `file`, with `new`. `file` is relative to the root."""

    file: str
    old: str
    new: str
    scope: str = TOP_LEVEL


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
        return parse_seed(self.caught_by)


def parse_seed(catcher):
    """The number in `seed N`, or None if `catcher` is a test."""
    kind, _, seed = catcher.partition(" ")
    return int(seed) if kind == "seed" and seed.isdigit() else None


UNCHANGED = Mutant("unchanged", "None. The unchanged product must pass.", (), ())


def load_areas():
    """The mutants of each area, by its name. Raises BadMutant if a file is invalid, or a name is not unique."""
    areas = {path.stem: load(path) for path in sorted(BUGS_DIR.glob("*.toml"))}
    names = Counter([UNCHANGED.name, *areas, *(mutant.name for mutants in areas.values() for mutant in mutants)])
    if duplicates := [name for name, count in names.items() if count > 1]:
        raise BadMutant(f"these names are not unique: {', '.join(duplicates)}")
    return areas


def load(path):
    """Load the mutants of a file. Raises BadMutant if the file is invalid."""
    try:
        tables = tomllib.loads(path.read_text())
    except (OSError, tomllib.TOMLDecodeError) as error:
        raise BadMutant(f"{path}: {error!r}") from error
    return [_parse_mutant(path, name, fields) for name, fields in tables.items()]


def _parse_mutant(path, name, fields):
    try:
        mutant = Mutant(
            name,
            fields.pop("fault"),
            tuple(Change(**change) for change in fields.pop("change")),
            tuple(fields.pop("tests", ())),
            fields.pop("caught_by", ""),
        )
    except (AttributeError, KeyError, TypeError) as error:
        raise BadMutant(f"{path}: {name}: {error!r}") from error
    problem = _validation_error(mutant) or (f"unknown fields: {', '.join(fields)}" if fields else "")
    if problem:
        raise BadMutant(f"{path}: {name}: {problem}")
    return mutant


def _validation_error(mutant):
    if not re.fullmatch(r"[a-z][a-z0-9-]*", mutant.name):
        return "the name is not lowercase words with hyphens"
    if not isinstance(mutant.fault, str) or not mutant.fault.endswith("."):
        return "`fault` is not a sentence"
    if not mutant.changes:
        return "it changes nothing"
    if not all(isinstance(field, str) for change in mutant.changes for field in change):
        return "`file`, `scope`, `old` and `new` must be strings"
    if any(change.scope and not change.file.endswith(".py") for change in mutant.changes):
        return "only a Python file has scopes; remove `scope`"
    if foreign_files := [change.file for change in mutant.changes if not change.file.startswith(MUTABLE_PATHS)]:
        return f"{foreign_files[0]} is not part of the product"
    unchanged_files = [change.file for change in mutant.changes if change.old == change.new]
    return f"the change of {unchanged_files[0]} changes nothing" if unchanged_files else ""


def mutated_sources(mutant, root):
    """The new text of each file that the mutant changes. Raises BadMutant unless every change matches exactly once."""
    texts = {}
    for file in dict.fromkeys(change.file for change in mutant.changes):
        changes = [change for change in mutant.changes if change.file == file]
        try:
            texts[file] = _apply_changes(changes, (root / file).read_text())
        except OSError as error:
            raise BadMutant(f"{mutant.name}: cannot read {file}: {error.strerror}. Update `file`.") from error
        except SyntaxError as error:
            raise BadMutant(f"{mutant.name}: cannot parse {file}, line {error.lineno}: {error.msg}") from error
        except BadMutant as error:
            raise BadMutant(f"{mutant.name}: {file}: {error}") from error
    return texts


def _apply_changes(changes, text):
    replacements = sorted((_locate_change(change, text), change.new) for change in changes)
    if any(first.end > second.start for (first, _), (second, _) in pairwise(replacements)):
        raise BadMutant("two changes overlap. Merge them into one.")
    for span, new in reversed(replacements):
        text = text[: span.start] + new + text[span.end :]
    return text


def _locate_change(change, text):
    """The span of the old text. Raises BadMutant with the cause and the remedy."""
    is_python = change.file.endswith(".py")
    scopes = parse_scopes(text) if is_python else {TOP_LEVEL: [Span(0, len(text))]}
    occurrences = find_occurrences(change.old, text, scopes.get(change.scope, ()))
    if len(occurrences) == 1:
        return occurrences[0]

    place = (change.scope or "the top level") if is_python else "the file"
    if occurrences:
        cause = f"the old text occurs {len(occurrences)} times in {place}"
        remedy = "Extend `old` and `new` with adjacent text, until `old` occurs once"
    else:
        cause = f"the old text is not in {place}" if change.scope in scopes else f"{place} is not defined"
        remedy = _suggest_remedy_for_missing_text(change, text)
    raise BadMutant(f"{cause}. {remedy}. The old text is:\n{change.old}")


def _suggest_remedy_for_missing_text(change, text):
    if change.old not in text:
        return (
            "If the code was rewritten, update `old` and `new` to cause the same fault. If it was renamed or moved, "
            "update `scope` and `file`. Delete the mutant only if its fault has become impossible"
        )
    if names := find_innermost_scopes(change.old, text):
        edits = [f'set scope = "{name}"' if name else "remove `scope`" for name in names]
        return f"The text occurs elsewhere in the file. If that is the same code, {' or '.join(edits)}"
    return "The text extends beyond one scope. Shorten it, or write one change for each scope"


def find_stale(mutants):
    """A message for each mutant that does not apply to the checkout, or names a missing file, or yields broken code."""
    problems = []
    with tempfile.TemporaryDirectory() as directory:
        for mutant in mutants:
            missing_tests = [test for test in mutant.tests if not (ROOT / test).is_file()]
            problems += [f"{mutant.name}: `tests` names {test}, which does not exist" for test in missing_tests]
            try:
                texts = mutated_sources(mutant, ROOT)
            except BadMutant as error:
                problems.append(str(error))
                continue
            for file, text in texts.items():
                path = Path(directory, mutant.name, file)
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(text)
        return problems + _find_broken_code(Path(directory).resolve())


def _find_broken_code(directory):
    """Syntax errors and undefined names in the files below `directory`, which has a subdirectory for each mutant."""
    options = ["--isolated", "--no-cache", "--exit-zero", "--quiet", "--target-version=py311", "--output-format=json"]
    output = subprocess.check_output([sys.executable, "-m", "ruff", "check", *options, "--select=F821", directory])
    return [
        f"{Path(finding['filename']).relative_to(directory).parts[0]}: its new text is stale: {finding['message']}"
        for finding in json.loads(output)
    ]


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
