"""Checks that the systemd unit in docs/operate/deploy.md restarts a node only when a restart can help.

The behavior of systemd is derived from the unit by the rules of systemd.service(5). Other tests check that real nodes
exit with these codes.
"""

import re
import signal
import subprocess
import sys
from configparser import ConfigParser
from pathlib import Path

import pytest

from danube_raft import errors
from danube_raft.node.supervisor import restarts

ROOT = Path(__file__).parent.parent
PAGE = ROOT / "docs/operate/deploy.md"

RESTART_CAUSES = {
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
START_LIMIT_S, MAX_STARTS = 10, 5
"""systemd's default start rate limit."""


def unit_text():
    (text,) = re.findall(r"^```ini\n(.*?)^```$", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    return str(text)


def service():
    """The settings in the section [Service]."""
    unit = ConfigParser(interpolation=None, strict=False)
    unit.optionxform = str
    unit.read_string(unit_text())
    return dict(unit["Service"])


def is_restarted_after(exit_status):
    """Whether systemd starts the node after this exit code, or after this signal."""
    settings = service()
    if isinstance(exit_status, signal.Signals):
        name, cause = exit_status.name, "clean" if exit_status in CLEAN_SIGNALS else "signal"
    else:
        name, cause = str(exit_status), "code" if exit_status else "clean"
    is_restart_prevented = name in settings["RestartPreventExitStatus"].split()
    return cause in RESTART_CAUSES[settings["Restart"]] and not is_restart_prevented


def test_unit_restarts_crashed_node_but_not_stopped_node():
    exit_statuses = (signal.SIGKILL, signal.SIGSEGV, signal.SIGABRT, errors.Fatal.exit_code, 0, signal.SIGTERM)
    assert [is_restarted_after(exit_status) for exit_status in exit_statuses] == [True, True, True, True, False, False]


def test_unit_does_not_restart_after_permanent_errors():
    """systemd must not restart a node after an error that the supervisor treats as final, or a second disk failure."""
    codes = {kind.exit_code for kind in errors.BY_CODE.values() if issubclass(kind, errors.Fatal)}
    final_codes = {kind.exit_code for kind in (*restarts._PERMANENT_ERRORS, errors.DiskFailed)}
    assert {code for code in codes if not is_restarted_after(code)} == final_codes


def test_exit_code_table_matches_unit_restart_policy():
    text = (ROOT / "docs/operate/troubleshoot.md").read_text()
    documented = dict(re.findall(r"^\| (\d+) \| [^|]+ \| ((?:leaves|starts) it \w+) \|", text, re.MULTILINE))
    assert len(documented) == len(re.findall(r"^\| \d+ \|", text, re.MULTILINE))
    words = {True: "starts it again", False: "leaves it stopped"}
    assert documented == {code: words[is_restarted_after(int(code))] for code in documented}


def test_unit_restart_delay_stays_below_start_rate_limit():
    pause = re.fullmatch(r"(\d+)s", service()["RestartSec"])
    assert pause
    assert int(pause[1]) * MAX_STARTS > START_LIMIT_S


def test_unit_waits_for_readiness_without_timeout():
    assert (service()["Type"], service()["TimeoutStartSec"]) == ("notify", "infinity")


def test_unit_keeps_running_after_child_is_oom_killed():
    """By default, systemd stops the whole unit if one of its processes is OOM-killed."""
    assert service()["OOMPolicy"] == "continue"


@pytest.mark.needs_tools("systemd-analyze")
def test_unit_passes_systemd_analyze_verify(tmp_path):
    unit = tmp_path / "danube-raft.service"
    unit.write_text(unit_text().replace("/opt/danube-raft/bin", str(Path(sys.executable).parent)))
    completed = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", "--recursive-errors=no", str(unit)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (completed.returncode, completed.stderr) == (0, "")
