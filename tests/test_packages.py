"""Packages work outside the checkout, however they were built, and contain only the product.

They are built offline, with the build tools of the test environment. `PYTHONPATH` gives an installed package precedence
over the checkout.
"""

import os
import shlex
import shutil
import subprocess
import sys
import tarfile
import zipfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from packaging.version import Version

from tests.support.nodes.bytecode import copy_bytecode
from tests.support.nodes.ports import free_ports
from tests.support.nodes.server_process import kill_at_exit

pytestmark = [pytest.mark.process, pytest.mark.timeout(1_200)]

ROOT = Path(__file__).parent.parent
STEP_TIMEOUT_S = 600.0
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet")
OFFLINE_OPTIONS = ("--no-deps", "--no-build-isolation")
BUILD = (sys.executable, "-m", "build", "--no-isolation", "--skip-dependency-check")
OMITTED_FILES = (":!tests/*/*", ":!clients/rust/*/*")
"""Most files of the repository. Their parent directories suffice to show that no package includes them."""
AUTHOR = ("-c", "user.name=tests", "-c", "user.email=tests@localhost")
FIXTURES = """
def test_store_fixture_is_available(danube_store):
    danube_store.put("/a", 1)
    assert danube_store.get("/a").value == 1
"""


def run(*command, cwd, **variables):
    """Run a command and return its stdout."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("DANUBE_RAFT_")}
    completed = subprocess.run(
        command,
        cwd=cwd,
        env=environment | variables,
        capture_output=True,
        text=True,
        timeout=STEP_TIMEOUT_S,
        check=False,
    )
    assert completed.returncode == 0, completed.stdout + completed.stderr
    return completed.stdout


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    """A repository with the current files in one commit, plus a leftover from an old build."""
    clone = tmp_path_factory.mktemp("packages") / "checkout"
    listing = subprocess.run(
        ("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", *OMITTED_FILES),
        cwd=ROOT, capture_output=True, text=True, timeout=STEP_TIMEOUT_S, check=False,
    )  # fmt: skip
    if listing.returncode:
        pytest.skip("this is no git checkout, so no package was built")
    clone.mkdir()
    for name in filter(None, listing.stdout.split("\0")):
        if (ROOT / name).is_file():
            (clone / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, clone / name)
    # Not a clone, because pip makes a partial clone, which git cannot do from a clone of a shallow repository.
    run("git", "init", "--quiet", cwd=clone)
    run("git", "config", "core.compression", "0", cwd=clone)
    run("git", "add", "--all", "--force", cwd=clone)
    run("git", *AUTHOR, "commit", "--quiet", "--message", "As it is now", cwd=clone)
    leftover = clone / "build" / "lib" / "danube_raft" / "removed.py"
    leftover.parent.mkdir(parents=True)
    leftover.touch()
    return clone


@pytest.fixture(scope="module")
def wheels(checkout):
    """Two wheels: one built from the checkout, and one from the sdist."""
    run(*BUILD, "--wheel", "--outdir", "direct", ".", cwd=checkout)
    run(*BUILD, "--outdir", "archived", ".", cwd=checkout)
    paths = [*checkout.glob("direct/*.whl"), *checkout.glob("archived/*.whl")]
    assert len(paths) == 2
    return paths


@pytest.fixture(scope="module")
def installed(checkout, wheels):
    """The directory into which `pip install git+…` has installed the package."""
    target = checkout.parent / "installed"
    options = (*OFFLINE_OPTIONS, "--no-compile", "--target", target)
    run(*PIP, "install", *options, f"git+file://{checkout}", cwd=checkout.parent)
    copy_bytecode(target)
    return target


def test_wheel_sdist_and_git_install_have_same_files(checkout, wheels, installed):
    modules = {f"danube_raft/{path.relative_to(ROOT / 'danube_raft')}" for path in ROOT.glob("danube_raft/**/*.py")}
    modules |= {f"danube_raft_cli/{path.relative_to(ROOT / 'cli')}" for path in ROOT.glob("cli/**/*.py")}
    for kind in ("html", "css", "js"):
        modules |= {f"danube_raft_cli/ui/{path.name}" for path in ROOT.glob(f"cli/ui/*.{kind}")}
    for pattern in ("*.proto", "descriptors.binpb"):
        paths = list(ROOT.glob(f"danube_raft/etcd/api/proto/{pattern}"))
        assert paths
        modules |= {str(path.relative_to(ROOT)) for path in paths}
    for wheel in wheels:
        names = {name for name in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in name}
        assert names == modules | {"danube_raft/py.typed"}
    assert wheels[0].name == wheels[1].name
    assert all((installed / name).is_file() for name in modules)


def test_sdist_excludes_tests_and_docs(checkout, wheels):
    (archive,) = checkout.glob("archived/*.tar.gz")
    with tarfile.open(archive) as files:
        top = {name.split("/")[1] for name in files.getnames() if "/" in name}
    assert not top & {"tests", "docs", "scripts", "build"}
    assert {"LICENSE", "README.md", "cli", "danube_raft", "pyproject.toml", "setup.py"} <= top


def test_package_version_increases_with_each_git_commit(checkout, wheels):
    """pip relies on this to replace an older build."""
    built_version = Version(wheels[0].name.split("-")[1])
    tomorrow = (datetime.now(UTC) + timedelta(days=1)).isoformat()
    commit = ("git", *AUTHOR, "commit", "--quiet", "--allow-empty", "--message", "Another one")
    run(*commit, cwd=checkout, GIT_COMMITTER_DATE=tomorrow)
    later = Version(run(sys.executable, "setup.py", "--version", cwd=checkout).split()[-1])
    assert Version("0.1.0") < built_version < later
    assert later.local == "g" + run("git", "rev-parse", "--short", "HEAD", cwd=checkout).strip()
    run("git", "tag", "v0.13.0", cwd=checkout)
    assert run(sys.executable, "setup.py", "--version", cwd=checkout).split()[-1] == "0.13.0"


def test_installed_package_runs_outside_the_checkout(installed, tmp_path):
    port = free_ports(9)[0]
    client_environment = {"PYTHONPATH": str(installed), "DANUBE_RAFT_ENDPOINTS": f"127.0.0.1:{port}"}

    def python(*arguments, **variables):
        return run(sys.executable, *arguments, cwd=tmp_path, **client_environment, **variables)

    origin = python("-c", "import danube_raft, danube_raft_cli as cli; print(danube_raft.__file__, cli.__file__)")
    assert all(Path(path).is_relative_to(installed) for path in origin.split())
    version = python("-m", "danube_raft", "--version")
    assert version.startswith("danube-raft 0.")

    command = [sys.executable, "-m", "danube_raft", "cluster", "start", "--nodes", "1", "--base-port", str(port)]
    with subprocess.Popen(
        command,
        cwd=tmp_path,
        env=os.environ | client_environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as cluster:
        kill_at_exit(cluster.pid)
        try:
            assert cluster.stdout.readline().startswith("ready")
            assert cluster.stderr is not None
            next_step = next(line for line in cluster.stderr if line.startswith("In another terminal: "))
            run(*shlex.split(next_step.partition(": ")[2]), cwd=tmp_path, **client_environment)
            assert python("-m", "danube_raft", "get", "/topics/orders") == '{"partitions":3}\n'
            program = "import danube_raft; print(danube_raft.MetadataStore().status()['version'])"
            assert python("-c", program.replace("()", f"('127.0.0.1:{port}')", 1)) == version.split()[1] + "\n"
        finally:
            cluster.terminate()
            cluster.wait(STEP_TIMEOUT_S)

    (tmp_path / "test_it.py").write_text(FIXTURES)
    # tests/test_pytest_plugin.py covers assertion rewriting, which compiles the package once more.
    assert "1 passed" in python("-m", "pytest", "--assert=plain", "-p", "no:cacheprovider", "test_it.py")
    completion_variables = {
        "COMP_WORDS": "danube-raft mem",
        "COMP_CWORD": "1",
        "_DANUBE_RAFT_COMPLETE": "complete_bash",
    }
    assert python("-m", "danube_raft", **completion_variables) == "members\n"
