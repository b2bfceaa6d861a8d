"""`--sample` selects a part of every long series, and none of the tests that `--seeds` leaves unchanged."""

import subprocess
import sys
from collections import Counter

import pytest

from tests.support.suite.seed_users import ROOT
from tests.support.suite.seeds import COSTLY_FILES, LARGE_DATA_TESTS

TESTS = """
import pytest
from tests.support.client.interrupts import every_interrupt
from tests.support.suite.seeds import is_long_run, sample, series

SIZE = 9 if is_long_run() else 3

def build(): return SIZE

@pytest.fixture
def built(): return build()

def test_unchanged(): pass
def test_fixture(built): pass
def test_harness(): every_interrupt

@pytest.mark.parametrize("seed", series(2, long=50))
def test_quick(seed): pass

@pytest.mark.slow
@pytest.mark.parametrize("seed", series(4, long=50))
def test_slow(seed): pass

@pytest.mark.parametrize("case", sample("abcd", 2))
def test_stride(case): pass

@pytest.mark.parametrize("case", ["short", pytest.param("long", marks=pytest.mark.nightly)])
def test_mixed(case): pass

@pytest.mark.nightly
@pytest.mark.parametrize("case", range(9))
def test_nightly(case): pass

@pytest.mark.nightly(pinned=True)
@pytest.mark.parametrize("seed", [7, 8])
def test_pinned(seed): pass
"""


@pytest.mark.slow
def test_sample_has_new_cases_of_every_changed_test(tmp_path):
    (tmp_path / "test_all.py").write_text(TESTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = slow")
    plugins = ("--disable-plugin-autoload", "-p", "timeout", "-p", "tests.support.suite.seeds")
    command = [sys.executable, "-m", "pytest", tmp_path, *plugins, "--collect-only", "-q", "--seeds=100", "--sample"]
    output = subprocess.check_output(command, cwd=ROOT, text=True, timeout=120)
    names = {line.partition("::test_")[2] for line in output.splitlines()} - {""}
    certain = {"fixture", "harness", "quick[100]", "quick[101]", "stride[b]", "stride[d]", "mixed[long]"}
    certain |= {"pinned[7]", "pinned[8]"}
    assert certain <= names
    assert Counter(name.partition("[")[0] for name in names - certain) == {"slow": 1, "nightly": 1}


def test_costly_files_exist():
    assert [path for path in COSTLY_FILES if not (ROOT / path).exists()] == []


@pytest.mark.parametrize("test", LARGE_DATA_TESTS)
def test_large_data_test_exists(test):
    path, name = test.split("::")
    assert f"def {name}(" in (ROOT / path).read_text()
