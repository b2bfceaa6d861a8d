"""Earlier releases, extracted from git history: they write data for this checkout, and the latest runs beside it.

Nothing is installed. The environment variables of a `Release` make Python find its packages first, also in the
processes that a node starts, which inherit them. A release uses the libraries of the tests.
"""

import fcntl
import importlib.util
import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

import pytest

from danube_raft import __version__
from danube_raft.kv.limits import FEATURE_LEVEL
from tests.support.nodes.warm_cli import WarmProcess

ROOT = Path(__file__).parents[3]
DIRECTORY_VARIABLE = "TEST_RELEASES_DIR"


class ReleaseSource(NamedTuple):
    """Where a release is in git history, and what it supports."""

    commit: str
    feature_level: int
    library: str = ""
    """A library that the release needs and this checkout does not."""


RELEASES = {
    "0.1.0": ReleaseSource("a07a2de20d7bdec62c6b1b5f33f17336e6e32bdc", 1, "pydantic_settings"),
    "0.2.0": ReleaseSource("279c4735622e61de7a4be4f39eb843660553861e", 2),
    "0.3.0": ReleaseSource("38d26d715d916ba2a3956ce397d7e92e2edf790e", 3),
    "0.4.0": ReleaseSource("ffef3140e9408b94d74a40aed74087ee8c9145c1", 4),
    "0.5.0": ReleaseSource("28fc31b94f6bc2b532f42864e91fc3af10e944e8", 5),
    "0.6.0": ReleaseSource("772c0749a7ed486cb76da64d84beabb624383080", 6),
    "0.7.0": ReleaseSource("3d959bead15fb4a9c36c6c27e4644984f8f631c1", 7),
    "0.8.0": ReleaseSource("2795b2936b1f0fd2c21272264149cf14a01e01dc", 8),
    "0.9.0": ReleaseSource("9eede425957f0cba0814c29fb504c101a8b4b566", 8),
    "0.10.0": ReleaseSource("e554ff4d59a43930b58359c64fa62eb75f1be177", 8),
    "0.11.0": ReleaseSource("a2416f1d00345fd78c38c36a0ea745b2116fa29b", 9),
    "0.12.0": ReleaseSource("540f53999c9be62aa7f4338350e38079929fb819", 10),
}
"""Oldest first."""
OLDEST_AND_NEWEST = [
    pytest.param(version, marks=[pytest.mark.nightly] if 0 < index < len(RELEASES) - 2 else [])
    for index, version in enumerate(RELEASES)
]
"""The parameters of a costly test: all releases. Only the first and the last two run without `--seeds`."""
LOWER_LEVEL_RELEASE = [version for version, source in RELEASES.items() if source.feature_level < FEATURE_LEVEL][-1]
"""The newest release after whose upgrade the feature level rises. The last release may have this checkout's level."""
UPGRADE_SOURCES = list(RELEASES)[-1:]
"""The parameters of a test that mixes versions: the last release."""
PIDFD_OPEN = """
import ctypes, os

def pidfd_open(pid, flags=0):
    SYS_PIDFD_OPEN = 434
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, flags)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor

os.pidfd_open = pidfd_open
"""
"""Release 0.1.0 needs `os.pidfd_open`, which a Python built with old kernel headers lacks, as on conda-forge."""


class Release(NamedTuple):
    """A version that can run here."""

    version: str
    feature_level: int
    variables: dict[str, str]
    """The environment variables that make a process run this version."""


CHECKOUT = Release(__version__, FEATURE_LEVEL, {})


class ReleaseUnavailableError(Exception):
    """The release cannot run here. The message says why."""


def find_source(version):
    """The source of a release. Any other name denotes a commit, which is taken to have this checkout's level."""
    return RELEASES.get(version) or ReleaseSource(version, FEATURE_LEVEL)


def extract_release(version, directory):
    """Extract the packages, documentation and examples of a release or a commit. Raises ReleaseUnavailableError."""
    commit, feature_level, library = find_source(version)
    if library and importlib.util.find_spec(library) is None:
        raise ReleaseUnavailableError(f"release {version} needs {library}, which is not installed")
    try:
        archive = subprocess.run(
            ["git", "archive", commit, "danube_raft", "cli", "docs", "examples"],
            cwd=ROOT,
            capture_output=True,
            check=True,
        )
    except (OSError, subprocess.CalledProcessError):
        raise ReleaseUnavailableError(
            f"release {version} is commit {commit[:7]}, which git does not find here: clone the whole history"
            if version in RELEASES
            else f"{version} is neither a release nor a commit; the releases are {', '.join(RELEASES)}"
        ) from None
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    (directory / "cli").rename(directory / "danube_raft_cli")
    if version == "0.1.0" and not hasattr(os, "pidfd_open"):
        (directory / "sitecustomize.py").write_text(PIDFD_OPEN)
    # Without its own metadata, the release would report the version of this checkout.
    number = version if version in RELEASES else __version__
    metadata = directory / f"danube_raft-{number}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: danube-raft\nVersion: {number}\n")
    # Without PYTHONSAFEPATH, `python -m` would look in the current directory first, which may be this checkout.
    return Release(version, feature_level, {"PYTHONPATH": str(directory), "PYTHONSAFEPATH": "1"})


def pytest_configure(config):
    """Create the directory of the releases. The workers of pytest-xdist inherit it."""
    if DIRECTORY_VARIABLE not in os.environ:
        os.environ[DIRECTORY_VARIABLE] = directory = tempfile.mkdtemp(prefix="danube-raft-releases-")
        config.add_cleanup(lambda: shutil.rmtree(directory))


def load_release(version):
    """A release whose nodes and scripts start as forks of a server. Skips the test if it cannot run."""
    release = _extract_once(version)
    if WarmProcess.server:
        WarmProcess.server.add_release(release.variables)
    return release


def _extract_once(version):
    """All tests of this run share the files of a release, so that it is compiled once."""
    directory = Path(os.environ[DIRECTORY_VARIABLE])
    with (directory / f"{version}.json").open("a+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        if description := file.read():
            return Release(*json.loads(description))
        try:
            release = extract_release(version, directory / version)
        except ReleaseUnavailableError as error:
            pytest.skip(str(error))
        json.dump(release, file)
        return release
