"""How the scripts choose a Python, and create, update and repair .venv."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support.nodes.real_node import until

ROOT = Path(__file__).parent.parent
TIMEOUT_S = 60
PROGRAMS = ("cat", "chmod", "cksum", "cp", "dirname", "flock", "mkdir", "rm", "touch")
FAKE_PYTHON = """#!{bash}
packages=$(dirname "$0")/../lib
case "$1 $2" in
  "--version ") echo "Python 3.{minor}.0" ;;
  "-m venv")
    rm -rf "$4" && mkdir -p "$4/bin" && cp "$0" "$4/bin/python"
    eval "$DURING_VENV"
    touch "$4/bin/pip" && chmod +x "$4/bin/pip" ;;
  "-m pip")
    echo "3.{minor} ${{@: -1}}" >>installations
    eval "$DURING_PIP"
    mkdir -p "$packages/danube_raft" ;;
  "-I -c")
    exec '{python}' -ISc "import sys; sys.version_info = 3, {minor}; sys.path.append('$packages'); $3" "${{@:4}}" ;;
  *) echo True ;;
esac
"""
"""Creates a .venv and installs into it in milliseconds. The two variables hold shell commands that inject a fault."""


class Checkout:
    """The files that `prepare_environment` reads, and a PATH with only the Pythons that a test installs."""

    def __init__(self, directory):
        self.root, self.venv, self._bin = directory, directory / ".venv", directory / "bin"
        self._bin.mkdir()
        (directory / "scripts").mkdir()
        for name in ("scripts/_environment", "pyproject.toml", "constraints.txt"):
            shutil.copy(ROOT / name, directory / name)
        for program in PROGRAMS:
            (self._bin / program).symlink_to(shutil.which(program))
        (directory / "installations").touch()

    def install_python(self, name, minor):
        path = self._bin / name
        path.write_text(FAKE_PYTHON.format(bash=shutil.which("bash"), python=sys.executable, minor=minor))
        path.chmod(0o755)
        return path

    def create_venv(self, minor):
        """Create .venv as a user does, with a Python that the scripts do not find."""
        subprocess.run([self.install_python("other", minor), "-m", "venv", "--clear", self.venv], check=True)

    def start(self, extra="", **faults):
        return subprocess.Popen(
            [
                shutil.which("bash"),
                "-c",
                f"set -euo pipefail; source scripts/_environment; prepare_environment {extra}",
            ],
            cwd=self.root,
            env={"PATH": str(self._bin), **faults},
            stdin=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            process_group=0,
        )

    def prepare(self, extra="", succeeds=True, **faults):
        """Run `prepare_environment`, and return its messages."""
        with self.start(extra, **faults) as process:
            messages = process.communicate(timeout=TIMEOUT_S)[1]
        assert (process.returncode == 0) == succeeds, messages
        return messages

    def list_installations(self):
        """The Python and the extra of each call of pip."""
        return (self.root / "installations").read_text().splitlines()


@pytest.fixture
def checkout(tmp_path):
    checkout = Checkout(tmp_path)
    checkout.install_python("python3", 12)
    return checkout


def test_scripts_find_python_in_path_with_spaces(tmp_path):
    directory = tmp_path / "my programs"
    directory.mkdir()
    (directory / "python3").symlink_to(sys._base_executable)
    (directory / "dirname").symlink_to(shutil.which("dirname"))
    completed = subprocess.run(
        [shutil.which("bash"), "-euc", f"source '{ROOT}/scripts/_environment'; choose_python"],
        env={"PATH": str(directory)},
        stdout=subprocess.PIPE,
        check=True,
    )
    assert completed.stdout.decode() == f"{directory}/python3\n"


def test_scripts_and_documentation_name_the_supported_pythons():
    versions = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
    script = 'source scripts/_environment; echo "${python_versions[@]}"'
    assert subprocess.check_output(["bash", "-c", script], cwd=ROOT, text=True).split() == versions
    for page in ("README.md", "CONTRIBUTING.md", "docs/start/tutorial.md", "docs/operate/deploy.md"):
        assert f"Python {versions[0]} to {versions[-1]}" in (ROOT / page).read_text(), page


@pytest.mark.parametrize("minor", [10, 15])
def test_unsupported_python_is_rejected_until_another_is_installed(checkout, minor):
    checkout.install_python("python3", minor)
    assert "error: found no Python 3.11 to 3.14" in checkout.prepare(succeeds=False)
    assert not checkout.venv.exists()
    checkout.install_python("python3.14", 14)
    checkout.prepare()
    assert checkout.list_installations() == ["3.14 .[test]"]


def test_venv_of_the_user_keeps_its_python(checkout):
    checkout.create_venv(14)
    assert "replacing" not in checkout.prepare()
    assert checkout.list_installations() == ["3.14 .[test]"]


def test_venv_with_unsupported_python_is_replaced(checkout):
    checkout.create_venv(15)
    assert "replacing .venv, because its Python is missing, broken or unsupported" in checkout.prepare()
    assert checkout.list_installations() == ["3.12 .[test]"]


@pytest.mark.parametrize(
    ("installed", "wanted", "suffices"),
    [
        ("etcd", "etcd", True),
        ("etcd", "basic-test", False),
        ("basic-test", "etcd", True),
        ("basic-test", "test", False),
        ("test", "basic-test", True),
    ],
)
def test_pip_runs_only_for_a_larger_extra(checkout, installed, wanted, suffices):
    checkout.prepare(installed)
    assert "replacing" not in checkout.prepare(wanted)
    assert checkout.list_installations()[1:] == ([] if suffices else [f"3.12 .[{wanted}]"])


def test_changed_requirements_update_venv_in_place(checkout):
    checkout.prepare()
    (checkout.root / "constraints.txt").write_text("msgpack==2\n")
    assert "replacing" not in checkout.prepare()
    assert len(checkout.list_installations()) == 2


@pytest.mark.parametrize("step", ["DURING_VENV", "DURING_PIP"])
@pytest.mark.parametrize("fault", ["exit 1", "kill -KILL 0"])
@pytest.mark.slow
def test_failed_installation_restarts_with_newly_chosen_python(checkout, step, fault):
    messages = checkout.prepare(succeeds=False, **{step: fault})
    assert ("fix the cause above and run this again" in messages) == (fault == "exit 1")
    checkout.install_python("python3.11", 11)
    assert "replacing .venv, because its last installation did not finish" in checkout.prepare()
    assert checkout.list_installations()[-1] == "3.11 .[test]"
    assert checkout.prepare() == ""


def test_interrupted_update_is_not_mistaken_for_the_old_requirements(checkout):
    checkout.prepare()
    (checkout.root / "constraints.txt").write_text("msgpack==2\n")
    checkout.prepare(succeeds=False, DURING_PIP="kill -KILL 0")
    shutil.copy(ROOT / "constraints.txt", checkout.root)
    assert "replacing .venv" in checkout.prepare()


def test_smaller_extra_stays_usable_if_a_larger_one_fails(checkout):
    checkout.prepare("etcd")
    for _ in range(2):
        checkout.prepare(succeeds=False, DURING_PIP="exit 1")
    assert checkout.prepare("etcd", DURING_PIP="exit 1") == ""


@pytest.mark.parametrize("damage", ["ln -sf gone bin/python", "echo 'exit 127' >bin/python", "rm -r lib"])
def test_damaged_venv_is_replaced(checkout, damage):
    checkout.prepare()
    subprocess.run(["bash", "-c", damage], cwd=checkout.venv, check=True)
    assert "replacing .venv" in checkout.prepare()
    assert checkout.prepare() == ""


def test_second_command_waits_for_running_installation(checkout):
    # pip runs until its standard input is closed.
    with checkout.start(DURING_PIP="cat") as first:
        until(checkout.list_installations, "pip to start")
        with checkout.start() as second:
            try:
                until(lambda: is_waiting_for_lock(second), "the second command to wait")
            finally:
                first.communicate(timeout=TIMEOUT_S)
            assert second.communicate(timeout=TIMEOUT_S)[1] == ""
    assert (first.returncode, second.returncode, checkout.list_installations()) == (0, 0, ["3.12 .[test]"])


def is_waiting_for_lock(process):
    try:
        return "flock" in (child.name() for child in psutil.Process(process.pid).children(recursive=True))
    except psutil.NoSuchProcess:
        return False
