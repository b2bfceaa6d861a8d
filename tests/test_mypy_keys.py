"""The mypy plugin that checks the keys of `.get()` and `in` on a TypedDict."""

import subprocess
import sys
from pathlib import Path

import pytest

PLUGIN = Path(__file__).parent / "support" / "suite" / "mypy_keys.py"

SOURCE = """
from typing import TypedDict

class Report(TypedDict, total=False):
    term: int
    role: str

def read(report: Report, plain: dict[str, int], name: str) -> None:
    term: int = report.get("term", 0)
    "term" in report
    [report.get(key) for key in ("term", "role")]
    plain.get(name), "any" in plain
    report.get("epoch")  # error
    "epoch" not in report  # error
    [report.get(key) for key in ("term", "epoch")]  # error
    report.get(name)  # error
"""


@pytest.mark.slow
def test_mypy_plugin_rejects_undeclared_typeddict_key(tmp_path):
    (tmp_path / "sample.py").write_text(SOURCE)
    (tmp_path / "mypy.ini").write_text(f"[mypy]\nstrict = true\nplugins = {PLUGIN}\n")
    completed = subprocess.run(
        [sys.executable, "-m", "mypy", "sample.py"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    error_lines = [int(line.split(":")[1]) for line in completed.stdout.splitlines() if ": error:" in line]
    expected_lines = [number for number, line in enumerate(SOURCE.splitlines(), 1) if line.endswith("# error")]
    assert error_lines == expected_lines, completed.stdout + completed.stderr
