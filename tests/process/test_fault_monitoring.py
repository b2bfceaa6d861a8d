"""Every fault of the benchmarks fires an alert within five minutes, and `doctor` names its node and no wrong cause.

The nodes, faults and scrapes are real, but time is compressed as `recording.py` describes. The long series runs all
rows and needs an idle machine, because overload is a fault too. `-rP` prints the alerts and findings of each row.
"""

import multiprocessing
import re
import subprocess
from concurrent.futures import ProcessPoolExecutor
from typing import NamedTuple

import pytest

from tests.benchmarks.sick_node.combinations import DISK_KINDS, LEADER, LINK_KINDS, PROCESS_KINDS
from tests.support.host.namespaces import needs_namespaces
from tests.support.monitoring.fault_table import ROWS
from tests.support.monitoring.recording import record
from tests.support.monitoring.replay import find_firing_alerts
from tests.support.suite.seeds import is_long_run
from tests.support.suite.skip_policy import NO_NAMESPACES

SHORT_SERIES = ("follower-frozen", "single-healthy", "single-files-removed")
CONCURRENT_ROWS = 6

DISK, NETWORK, PAUSE, EXIT, FILES = CAUSES = (
    r"fsync on|disk (of this node )?has stalled",
    r"partitioned|receives no messages|large (messages|packets)|its network|its link|host is down or unreachable",
    r"paused|starved",
    r"refuses? connections",
    r"were removed",
)
"""How a finding states each cause."""
SYMPTOM = "round-trip time|cannot exchange messages|too late"
"""Names a node, and leaves open whether its network or its CPU is at fault."""
STARTING = "is not listening yet|has not caught up"
"""What `doctor` sees if it reaches a node that keeps crashing during a start."""
RELEVANT_CHECKS = {"majority", "nodes", "elections", "lag", "disk", "round trips", "writes", "network", "learners"}


class Expectation(NamedTuple):
    """What monitoring reports for a row."""

    alerts: str = ""
    """At least one of these alerts fires. If empty, no alert fires."""
    causes: tuple[str, ...] = ()
    """`doctor` states no other cause."""
    is_everywhere: bool = False
    """Whether all nodes have the fault."""


BAD_PEER = "VoterUnavailable SlowPeer"
EXPECTATIONS = {
    "healthy": Expectation(),
    "single-healthy": Expectation(),
    "saturated": Expectation(),
    "distant": Expectation(),
    "single-files-removed": Expectation("FilesRemoved", (FILES,)),
    "learners-off": Expectation("NodeDown", (NETWORK,)),
    "only-voter-off": Expectation("MajorityDown", (NETWORK,)),
    "frozen": Expectation("DiskStalled", (DISK,)),
    "hang": Expectation("VoterUnavailable", (DISK,)),
    "fsync": Expectation("SlowDisk", (DISK,)),
    "stalls": Expectation("SlowDisk", (DISK,)),
    "delay": Expectation("SlowPeer", (NETWORK,)),
    "loss": Expectation(BAD_PEER, (NETWORK,)),
    "lossy-links": Expectation(BAD_PEER, (NETWORK,)),
    "cut": Expectation("VoterUnavailable", (NETWORK,)),
    "isolated": Expectation("NodeCutOff", (NETWORK,)),
    "off": Expectation("NodeDown", (NETWORK,)),
    # A pause during an fsync lengthens its measured time, which `doctor` points out.
    "paused": Expectation("SlowPeer", (PAUSE, DISK)),
    "pauses": Expectation(BAD_PEER, (PAUSE, DISK)),
    "crashes": Expectation("VoterUnavailable Restarts", (EXIT,)),
    "all-fsync": Expectation("SlowDisk", (DISK,), is_everywhere=True),
    "all-stall": Expectation("DiskStalled", (DISK,), is_everywhere=True),
    "failover": Expectation("NodeDown", (DISK, EXIT), is_everywhere=True),
    "cold-start": Expectation("SlowDisk", (DISK, EXIT), is_everywhere=True),
    "cut-fsync-7s": Expectation("VoterUnavailable", (DISK, NETWORK)),
    "cut-fsync-2s": Expectation("VoterUnavailable", (DISK, NETWORK)),
    "mute-hang-late": Expectation("VoterUnavailable", (DISK, NETWORK)),
    "black-hole": Expectation("VoterUnavailable", (NETWORK,)),
    "black-hole-of-five": Expectation("VoterUnavailable", (NETWORK,)),
    "cut-black-hole": Expectation("VoterUnavailable", (NETWORK,)),
    "deaf-late": Expectation(BAD_PEER, (NETWORK,)),
    "cut-only": Expectation("VoterUnavailable", (NETWORK,)),
}
"""By the name of a row, without its role and magnitude."""


def strip_role_and_magnitude(name):
    return re.sub(r"^(leader|follower)-|:\d+$", "", name)


def test_table_covers_every_fault_of_the_benchmark():
    assert set(map(strip_role_and_magnitude, ROWS)) == set(EXPECTATIONS)
    assert {fault.kind for row in ROWS.values() for fault in row.faults} >= {*DISK_KINDS, *PROCESS_KINDS, *LINK_KINDS}


@pytest.fixture(scope="module")
def recordings(request, tmp_path_factory):
    """A future for each selected row. Each row gets a process, because it forwards packets in Python."""
    if subprocess.run(["unshare", "--net", "true"], check=False).returncode:
        pytest.skip(NO_NAMESPACES)
    items = [item for item in request.session.items if item.path == request.path and "recordings" in item.fixturenames]
    names = sorted((item.callspec.params["name"] for item in items), key=lambda name: -ROWS[name].duration_factor)
    pool = ProcessPoolExecutor(CONCURRENT_ROWS, multiprocessing.get_context("spawn"))
    yield {name: pool.submit(record, ROWS[name], tmp_path_factory.mktemp("fault")) for name in names}
    pool.shutdown(cancel_futures=True)


@pytest.mark.process
@needs_namespaces
@pytest.mark.needs_tools("promtool")
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[] if name in SHORT_SERIES else [pytest.mark.nightly]) for name in ROWS]
)
def test_alerts_and_doctor_report_fault(name, recordings, tmp_path):
    pages, findings = recordings[name].result()
    alerts, hosts = find_firing_alerts(pages, tmp_path), list(pages)
    print(hosts, *alerts, *findings, sep="\n")
    expected = EXPECTATIONS[strip_role_and_magnitude(name)]
    # A faulty link may be reported at either end.
    positions = {position for fault in ROWS[name].faults for position in (fault.position, *fault.peers)}
    positions |= {LEADER} if name == "follower-cut" else set()
    sick_hosts = hosts if expected.is_everywhere else [hosts[position] for position in positions]

    if expected.alerts:
        assert any(alert.name in expected.alerts.split() and alert.host in ("", *sick_hosts) for alert in alerts)
        diagnoses = select_texts(findings, *expected.causes, *[SYMPTOM] * bool({NETWORK, PAUSE} & {*expected.causes}))
        if EXIT in expected.causes:
            diagnoses += select_texts(findings, STARTING)
        assert any(host in text for text in diagnoses for host in sick_hosts)
    else:
        # Other tests can load the machine so much that fsyncs are slow indeed.
        assert {alert.name for alert in alerts} <= (set() if is_long_run() else {"SlowDisk", "DiskStalled"})
    assert any(alert.name == "MajorityDown" for alert in alerts) == (expected.alerts == "MajorityDown")
    if is_long_run():
        assert all(alert.delay_s > 0 and alert.host in ("", *sick_hosts) for alert in alerts)
        assert_no_wrong_cause(findings, expected.causes, sick_hosts)


def select_texts(findings, *patterns):
    return [each["text"] for each in findings if any(re.search(pattern, each["text"]) for pattern in patterns)]


def assert_no_wrong_cause(findings, causes, sick_hosts):
    """A finding may offer several causes if the true cause is among them."""
    assert {finding["check"] for finding in findings} <= RELEVANT_CHECKS | ({"restarts"} if EXIT in causes else set())
    for text in select_texts(findings, *CAUSES, "connection limit"):
        assert text in select_texts(findings, *causes)
        assert any(host in text for host in sick_hosts), text
    for text in select_texts(findings, "waiting for"):
        assert set(re.findall(r"([\d.]+):\d+ \(node", text)) <= set(sick_hosts)
