"""A pytest plugin and functions that find the optional tools, and skip a test whose tool is missing.

Every test finds its tools here, with a function or with the marker `needs_tools`. The summary then has one line per
missing tool, and `.ci/run` can repeat exactly these tests with the tools hidden: if `TOOL_USES_FILE` names a file, each
lookup appends the program and the test to it.

`scripts/test` runs the same tests with and without the tools, so a lookup fails in that run. A test that would be
`basic` and finds a tool with a function needs the marker too, without arguments.
"""

import os
import shutil
from collections import Counter
from pathlib import Path

import pytest

CACHE_DIR = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "danube-raft"
OTHER_NAMES = {"cc": ("gcc",), "chromium": ("chromium-browser", "google-chrome")}

_running_tests = []
"""The current test. Empty outside pytest."""


def require_tool(name):
    """The path of a program on the PATH."""
    names = (name, *OTHER_NAMES.get(name, ()))
    _record_use(names)
    return next(filter(None, map(shutil.which, names)), None) or pytest.skip(f"{name} is not installed")


def require_cached_tool(name, path, install_script):
    """The absolute path of a program that `install_script` puts at `path` below the cache directory."""
    _record_use(("",))
    if not (CACHE_DIR / path).exists():
        pytest.skip(f"{name} is not installed; run {install_script}")
    return str(CACHE_DIR / path)


def _record_use(programs):
    if any(test.config.getoption("markexpr") == "basic" for test in _running_tests):
        pytest.fail("a basic test may not use an optional tool; mark this test `needs_tools`")
    if file_name := os.environ.get("TOOL_USES_FILE"):
        with Path(file_name).open("a") as file:
            file.writelines(f"{program}\t{test.nodeid}\n" for program in programs for test in _running_tests)


def pytest_configure(config):
    config.addinivalue_line("markers", "needs_tools(*names): uses optional tools, and needs these on the PATH")


def pytest_runtest_setup(item):
    _running_tests[:] = [item]
    for marker in item.iter_markers("needs_tools"):
        for name in marker.args:
            require_tool(name)


def pytest_terminal_summary(terminalreporter):
    reasons = Counter(report.longrepr[2] for report in terminalreporter.stats.get("skipped", ()))
    for reason, count in sorted(reasons.items()):
        tests = "1 test" if count == 1 else f"{count} tests"
        terminalreporter.write_line(f"skipped: {tests}, because {reason.removeprefix('Skipped: ')}")
