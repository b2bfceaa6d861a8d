"""Computes the version and the list of packages, and forces a clean build. All other settings are in pyproject.toml."""

import os
from datetime import UTC, datetime
from email import message_from_string
from pathlib import Path
from shutil import rmtree
from subprocess import CalledProcessError, run

from setuptools import find_packages, setup
from setuptools.command.build import build

HERE = Path(__file__).parent
NEXT = "0.13.0"
"""The next release. The commit tagged v0.13.0 is that release; increment this number afterwards."""
TIME_FORMAT = "%Y%m%d%H%M%S"
PACKAGE_DIRS = {"danube_raft": "danube_raft", "danube_raft_cli": "cli"}


def git(*arguments: str) -> str:
    """Return git's output, even if the checkout belongs to another user."""
    command = ("git", "-c", "safe.directory=*", *arguments)
    utc = {**os.environ, "TZ": "UTC"}
    return run(command, cwd=HERE, env=utc, check=True, capture_output=True, text=True).stdout.strip()


def version() -> str:
    """A later commit gets a higher version, so that pip upgrades to it. A shallow clone gets the same version."""
    archive = HERE / "PKG-INFO"
    if archive.exists():
        return str(message_from_string(archive.read_text())["Version"])
    try:
        release = git("tag", "--points-at", "HEAD", "v*")
        time, commit = git("log", "-1", "--format=%cd %h", f"--date=format-local:{TIME_FORMAT}").split()
        changed = git("status", "--porcelain", "--untracked-files=no")
    except (OSError, CalledProcessError):
        newest = max(path.stat().st_mtime for path in HERE.glob("danube_raft/**/*.py"))
        return f"{NEXT}.dev{datetime.fromtimestamp(newest, UTC):{TIME_FORMAT}}+unknown"
    if release and not changed:
        return release.split()[-1].removeprefix("v")
    return f"{NEXT}.dev{time}+g{commit}{'.changed' if changed else ''}"


def list_packages() -> list[str]:
    """The discovery of pyproject.toml cannot install a directory under another name."""
    subpackages = (f"{top}.{name}" for top, path in PACKAGE_DIRS.items() for name in find_packages(HERE / path))
    return sorted([*PACKAGE_DIRS, *subpackages])


class FreshBuild(build):
    """Clears `build/lib`, because setuptools would also package stale modules left there by an earlier build."""

    def run(self) -> None:
        """Build into an empty directory."""
        rmtree(self.build_lib, ignore_errors=True)
        super().run()


setup(version=version(), packages=list_packages(), package_dir=PACKAGE_DIRS, cmdclass={"build": FreshBuild})
