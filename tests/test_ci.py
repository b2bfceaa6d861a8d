"""CI cannot pass by skipping a test, a tool, a supported Python or a nightly job."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.suite import skip_policy

ROOT = Path(__file__).parent.parent
SKIPS = {
    "call": "def test():\n    pytest.skip({reason!r})",
    "marker": "@pytest.mark.skipif(True, reason={reason!r})\ndef test():\n    pass",
    "module": "pytest.skip({reason!r}, allow_module_level=True)",
}


def run(*command, ci, **options):
    variables = {"CI": ci, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(
        command,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        **options,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ci", "reason", "summary"),
    [
        ("true", "no etcd", "1 failed, 2 errors"),
        ("true", skip_policy.NO_IPV6, "3 skipped"),
        ("", "no etcd", "3 skipped"),
    ],
)
def test_skipped_test_fails_in_ci_unless_allowed(tmp_path, ci, reason, summary):
    for name, code in SKIPS.items():
        (tmp_path / f"test_{name}.py").write_text(f"import pytest\n{code.format(reason=reason)}\n")
    options = "-q", "-p", "tests.support.suite.skip_policy", "--continue-on-collection-errors"
    completed = run(sys.executable, "-m", "pytest", *options, ci=ci, cwd=tmp_path)
    assert completed.stdout.splitlines()[-1].startswith(summary), completed.stdout
    assert completed.returncode == ("failed" in summary)


@pytest.mark.slow
def test_skips_are_summarized_by_tool_and_uses_are_recorded(tmp_path, monkeypatch):
    monkeypatch.setenv("TOOL_USES_FILE", str(tmp_path / "uses"))
    (tmp_path / "test_tools.py").write_text(
        "import pytest\nfrom tests.support.suite.optional_tools import require_tool\n"
        "@pytest.mark.needs_tools('sh', 'no-such-tool')\ndef test_marker(): pass\n"
        "@pytest.mark.parametrize('name', ['no-such-tool', 'sh'])\ndef test_call(name): require_tool(name)\n"
    )
    completed = run(
        sys.executable, "-m", "pytest", "-q", "-p", "tests.support.suite.optional_tools", ci="", cwd=tmp_path
    )
    assert completed.stdout.splitlines()[1:-1] == ["skipped: 2 tests, because no-such-tool is not installed"]
    assert (tmp_path / "uses").read_text().splitlines() == [
        "sh\ttest_tools.py::test_marker",
        "no-such-tool\ttest_tools.py::test_marker",
        "no-such-tool\ttest_tools.py::test_call[no-such-tool]",
        "sh\ttest_tools.py::test_call[sh]",
    ]


@pytest.mark.slow
def test_basic_test_fails_if_it_uses_an_installed_tool(tmp_path):
    (tmp_path / "test_tools.py").write_text(
        "import pytest\nfrom tests.support.suite.optional_tools import require_tool\n"
        "@pytest.mark.basic\ndef test_call(): require_tool('sh')\n"
    )
    options = "-q", "-p", "tests.support.suite.optional_tools", "-m", "basic"
    completed = run(sys.executable, "-m", "pytest", *options, ci="", cwd=tmp_path)
    assert completed.returncode == 1
    assert "mark this test `needs_tools`" in completed.stdout


def test_skip_policy_plugin_is_registered(pytestconfig):
    assert pytestconfig.pluginmanager.is_registered(skip_policy)


@pytest.mark.parametrize(("ci", "code", "word"), [("true", 1, "error"), ("", 0, "skipped")])
def test_missing_tool_fails_in_ci(ci, code, word):
    script = "source scripts/_environment; if available no-such-tool linting; then exit 3; fi"
    completed = run("bash", "-euc", script, ci=ci, cwd=ROOT)
    assert (completed.returncode, completed.stderr.partition(":")[0]) == (code, word)


def read_workflow_matrix(job):
    return yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"][job]["strategy"]["matrix"]


def test_workflow_runs_basic_tests_on_every_supported_python():
    supported_versions = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
    assert read_workflow_matrix("basic") == {"python": supported_versions}


def test_workflow_runs_every_nightly_job():
    usage = run(ROOT / "scripts/nightly", "--help", ci="").stderr
    assert read_workflow_matrix("nightly") == {"job": re.search(r"\[([a-z|-]+)\]\.\.\.", usage)[1].split("|")}
