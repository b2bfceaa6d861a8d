"""Checks that the systemd unit in docs/guides/deployment.md restarts a node only when a restart can help.

The behavior of systemd is derived from the unit by the rules of systemd.service(5). Other tests check that real nodes
exit with these codes.
"""

import re
import shutil
import signal
import subprocess
import sys
from configparser import ConfigParser
from pathlib import Path

import pytest

from danube_raft import errors
from danube_raft.node.supervisor import restarts

ROOT = Path(__file__).parent.parent
PAGE = ROOT / "docs" / "guides" / "deployment.md"

STARTS_AGAIN_AFTER = {
    "no": (),
    "always": ("clean", "code", "signal"),
    "on-success": ("clean",),
    "on-failure": ("code", "signal"),
    "on-abnormal": ("signal",),
    "on-abort": ("signal",),
    "on-watchdog": (),
}
"""The exit causes that trigger a restart for each value of `Restart=`, excluding timeouts."""
CLEAN_SIGNALS = {signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGPIPE}
START_LIMIT_S, STARTS_MAX = 10, 5
"""systemd's default start rate limit."""


def unit_text():
    (text,) = re.findall(r"^```ini\n(.*?)^```$", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    return str(text)


def service():
    """The settings in the section [Service]."""
    unit = ConfigParser(interpolation=None)
    unit.optionxform = str
    unit.read_string(unit_text())
    return dict(unit["Service"])


def starts_again(end):
    """Whether systemd starts the node after this exit code, or after this signal."""
    settings = service()
    if isinstance(end, signal.Signals):
        name, cause = end.name, "clean" if end in CLEAN_SIGNALS else "signal"
    else:
        name, cause = str(end), "code" if end else "clean"
    prevented = name in settings["RestartPreventExitStatus"].split()
    return cause in STARTS_AGAIN_AFTER[settings["Restart"]] and not prevented


def test_a_node_that_was_killed_is_started_again_and_one_that_was_stopped_is_not():
    ends = (signal.SIGKILL, signal.SIGSEGV, signal.SIGABRT, errors.Fatal.exit_code, 0, signal.SIGTERM)
    assert [starts_again(end) for end in ends] == [True, True, True, True, False, False]


def test_a_node_stays_down_if_a_start_cannot_help():
    """systemd must not restart a node after an error that the supervisor treats as final, or a second disk failure."""
    codes = {kind.exit_code for kind in errors.BY_CODE.values() if issubclass(kind, errors.Fatal)}
    final = {kind.exit_code for kind in (*restarts._PERMANENT_ERRORS, errors.DiskFailed)}
    assert {code for code in codes if not starts_again(code)} == final


def test_the_table_of_exit_codes_says_what_systemd_does():
    text = (ROOT / "docs" / "guides" / "troubleshooting.md").read_text()
    told = dict(re.findall(r"^\| (\d+) \| [^|]+ \| ((?:leaves|starts) it \w+) \|", text, re.MULTILINE))
    assert len(told) == len(re.findall(r"^\| \d+ \|", text, re.MULTILINE))
    words = {True: "starts it again", False: "leaves it stopped"}
    assert told == {code: words[starts_again(int(code))] for code in told}


def test_systemd_never_gives_up():
    pause = re.fullmatch(r"(\d+)s", service()["RestartSec"])
    assert pause
    assert int(pause[1]) * STARTS_MAX > START_LIMIT_S


def test_systemd_waits_for_a_node_that_waits_for_others():
    assert (service()["Type"], service()["TimeoutStartSec"]) == ("notify", "infinity")


def test_the_node_itself_replaces_a_process_that_the_kernel_killed_for_lack_of_memory():
    """By default systemd would stop the whole node then."""
    assert service()["OOMPolicy"] == "continue"


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="there is no systemd-analyze")
def test_systemd_understands_the_unit(tmp_path):
    unit = tmp_path / "danube-raft.service"
    unit.write_text(unit_text().replace("/opt/danube-raft/bin", str(Path(sys.executable).parent)))
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", "--recursive-errors=no", str(unit)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
