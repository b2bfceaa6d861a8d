"""A node and a client on a third-party Python build, in the newest version for which all dependencies have packages.
conda-forge's build lacks every system call that is newer than the oldest Linux that it supports.
"""

import fcntl
import os
import shutil
import subprocess
import tomllib
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.client.gunicorn_trial import check_django_under_gunicorn
from tests.support.client.program_checks import check_callbacks
from tests.support.nodes.real_node import RealNode
from tests.support.suite.optional_tools import CACHE_DIR, require_tool

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

ROOT = Path(__file__).parent.parent.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
DEPENDENCIES = [*PROJECT["dependencies"], "django", "gevent", "gunicorn", "packaging"]
CONSTRAINTS = ROOT / "constraints.txt"
STEP_TIMEOUT_S = 120
VERSION = "3.14"
"""Raise this together with `constraints.txt`, once its packages exist for a newer Python."""
CHANNEL_OPTIONS = ("--override-channels", "--channel", "conda-forge")
PIP_INSTALL = (
    "-m", "pip", "install", "--quiet", "--no-cache-dir", "--no-compile", "--only-binary=:all:",
    "--constraint", CONSTRAINTS, *DEPENDENCIES,
)  # fmt: skip


def run(*command, **variables):
    return subprocess.run(
        command, capture_output=True, text=True, timeout=STEP_TIMEOUT_S, env={**os.environ, **variables}, check=False
    )


@pytest.fixture
def python():
    """An environment with the dependencies. It stays in the cache directory until its requirements change."""
    micromamba = require_tool("micromamba")
    prefix = CACHE_DIR / "conda-python"
    CACHE_DIR.mkdir(parents=True, exist_ok=True)
    # The tests of this file may run in different workers.
    with prefix.with_suffix(".lock").open("w") as lock_file:
        fcntl.flock(lock_file, fcntl.LOCK_EX)
        update_environment(micromamba, prefix)
    return prefix / "bin/python"


def update_environment(micromamba, prefix):
    stamp, requirements = prefix / "requirements", "\n".join([VERSION, *DEPENDENCIES, CONSTRAINTS.read_text()])
    if not stamp.exists() or stamp.read_text() != requirements:
        shutil.rmtree(prefix, ignore_errors=True)
        create = ("create", "--yes", "--quiet", "--no-pyc", "--prefix", prefix, *CHANNEL_OPTIONS, f"python={VERSION}")
        with TemporaryDirectory(prefix="danube-raft-python-") as downloads:
            for step in ((micromamba, *create), (prefix / "bin/python", *PIP_INSTALL)):
                result = run(*step, MAMBA_ROOT_PREFIX=downloads)
                assert result.returncode == 0, result.stdout + result.stderr
        stamp.write_text(requirements)


class NodeOnOtherPython(RealNode):
    """A node of this checkout on another Python."""

    def __init__(self, data_dir, python):
        super().__init__(data_dir)
        self._python = python
        packages = data_dir.with_name("packages")
        packages.mkdir()
        (packages / "danube_raft").symlink_to(ROOT / "danube_raft")
        (packages / "danube_raft_cli").symlink_to(ROOT / "cli")
        self.environment |= {"PYTHONPATH": str(packages)}

    def command(self, *arguments):
        """The command line of danube-raft on that Python."""
        return [str(self._python), "-m", "danube_raft_cli", *arguments]


def test_node_serves_and_restarts_on_conda_forge_python(python, tmp_path):
    with NodeOnOtherPython(tmp_path / "data", python) as node, node.store(timeout_ms=20_000) as store:
        store.put("/a", 1)
        node.kill_child("kv-server")
        store.put("/b", 2)
        assert store.get("/a").value == 1
        assert node.stop()[0] == 0
        assert not node.count_in_log("Traceback")


def test_django_works_under_gunicorn_on_conda_forge_python(python, danube_node, danube_store, tmp_path):
    """Python 3.14 records the running asyncio task per thread, which all greenlets share."""
    check_django_under_gunicorn(python, tmp_path, danube_store, danube_node.endpoint, "patched and preloaded")


@pytest.mark.nightly
@pytest.mark.parametrize("mode", ["threads", "gevent"])
def test_callbacks_create_tasks_on_conda_forge_python(python, danube_node, mode):
    check_callbacks(python, danube_node.endpoint, 0, mode)
