"""Which files of the checkout an image build receives, by Docker's rules for .dockerignore."""

import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[3]
_WILDCARDS = {"**/": "(.*/)?", "*": "[^/]*", ".": r"\."}


def read_patterns(file):
    """The patterns of an ignore file, in order."""
    return [line for line in (ROOT / file).read_text().splitlines() if line and not line.startswith("#")]


@cache
def _rules():
    def compile_pattern(pattern):
        return re.compile(re.sub(r"\*\*/|\*|\.", lambda match: _WILDCARDS[match[0]], pattern) + "(/.*)?")

    return [(compile_pattern(line.removeprefix("!")), line[0] != "!") for line in read_patterns(".dockerignore")]


def is_left_out(path):
    """Whether the build omits this path, relative to the root. The last pattern that matches it or a parent decides."""
    return next((is_excluded for pattern, is_excluded in reversed(_rules()) if pattern.fullmatch(str(path))), False)
