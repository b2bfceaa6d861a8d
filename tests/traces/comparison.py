"""Compares the traces of two source trees. Each tree records its own, in processes of its own."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import zip_longest

CONTEXT_LINE_COUNT = 3
MAX_LINE_CHARS = 300


class RecordingError(Exception):
    """A scenario has raised an exception. The message has its traceback."""


def _run_recorder(tree, arguments):
    # The current directory comes first in the path of `python -m`, so the tree hides the installed package.
    command = [sys.executable, "-m", "tests.traces.recorder", *arguments]
    environment = os.environ | {"PYTHONSAFEPATH": ""}
    result = subprocess.run(command, cwd=tree, env=environment, capture_output=True, text=True, check=False)
    if result.returncode:
        raise RecordingError(result.stderr)
    return result.stdout.splitlines()


def record_digests(tree, scenarios, job_count=1):
    """Return the digest of each scenario's trace."""
    shares = [scenarios[start::job_count] for start in range(min(job_count, len(scenarios)))]
    with ThreadPoolExecutor(job_count) as pool:
        outputs = pool.map(lambda share: _run_recorder(tree, share), shares)
        return dict(line.split() for lines in outputs for line in lines)


def load_or_record_digests(tree, scenarios, job_count, cache_file):
    """Like `record_digests`, for a tree that never changes."""
    digests = json.loads(cache_file.read_text()) if cache_file.exists() else {}
    missing_scenarios = [scenario for scenario in scenarios if scenario not in digests]
    digests |= record_digests(tree, missing_scenarios, job_count)

    # Another comparison may be reading the file.
    temporary_file = cache_file.with_suffix(f".{os.getpid()}")
    temporary_file.write_text(json.dumps(digests))
    temporary_file.replace(cache_file)
    return digests


def describe_first_difference(old_tree, new_tree, scenario):
    old_lines = _run_recorder(old_tree, ["--lines", scenario])
    new_lines = _run_recorder(new_tree, ["--lines", scenario])
    for index, (old_line, new_line) in enumerate(zip_longest(old_lines, new_lines, fillvalue="(the end)")):
        if old_line == new_line:
            continue
        context = [f"  {line[:MAX_LINE_CHARS]}" for line in old_lines[max(0, index - CONTEXT_LINE_COUNT) : index]]
        equal_start = os.path.commonprefix([old_line, new_line])  # noqa: RUF071 -- these are no paths
        start = max(0, len(equal_start) - MAX_LINE_CHARS // 2)
        shown = slice(start, start + MAX_LINE_CHARS)
        return "\n".join([f"{scenario}, line {index + 1}:", *context, f"- {old_line[shown]}", f"+ {new_line[shown]}"])
    return f"{scenario} differs only after other scenarios, or by chance: it is not deterministic"
