"""`doctor` decides by the codes that nodes send, whatever their texts say."""

import signal
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from danube_raft.client.core.call import decode_error
from danube_raft.config import Config
from danube_raft.errors import DiskFailed, NoLeader, OutOfMemory, PortInUse, ProtocolVersion
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.handler import CLIENTS, ETCD, KV, FromClient
from danube_raft.node.readiness import OUT_OF_MEMORY_REMEDY
from danube_raft.node.supervisor.backups import BackupScheduler
from danube_raft.node.supervisor.child import Child
from danube_raft.node.supervisor.etcd_process import EtcdProcess
from danube_raft.node.supervisor.out_of_memory import OutOfMemoryDetector
from danube_raft.node.supervisor.outage_responder import _OutageResponder
from danube_raft.node.supervisor.view import NodeView, ProcessView
from danube_raft.wire import client, codec, local, peer
from danube_raft_cli.diagnostics.availability import check_nodes
from danube_raft_cli.diagnostics.backups import check_backups
from danube_raft_cli.diagnostics.election_log import merge_election_events
from danube_raft_cli.diagnostics.finding import NOTE, WARNING
from danube_raft_cli.diagnostics.recent_events import check_elections, check_restarts
from danube_raft_cli.diagnostics.survey import Survey, Surveyor
from tests.support.stepped.stepped_consensus import SteppedConsensus

TEXT_FIELDS = ("restart_reason", "etcd_unready", "backup_error")
WORDINGS = (
    "something happened",
    "this node handed over; SIGKILL",
    f"cannot delete old backups: because it was slow; {OUT_OF_MEMORY_REMEDY}",
)
MEMORY_ERROR = OutOfMemoryDetector(SimpleNamespace(count_oom_kills=int, read_limit=lambda: None)).diagnose_exit(
    OutOfMemory.exit_code, 0
)


def survey_of(report, error=None, version="0.12.0"):
    """Survey a node that returns these diagnostics, or rejects requests with `error`."""
    status = {"node_id": 1, "leader_id": 1, "term": 1, "counters": {}, "version": version}
    store = SimpleNamespace(
        status=Mock(return_value=status, side_effect=error), diagnostics=lambda _: report | {"wall_ms": 0}, members=list
    )
    return Surveyor(store, "127.0.0.1:1").collect()


def reword(report, text):
    texts = {name: text for name in TEXT_FIELDS if name in report}
    return report | texts | {"elections": [(*row[:3], text) for row in report.get("elections", ())]}


def election_report(message):
    """The report of a follower whose leader is replaced. It wins the election if `message` is TimeoutNow."""
    node = SteppedConsensus()
    node.follow(1)
    if isinstance(message, peer.TimeoutNow):
        node.receive_from_peer(1, message)
        node.receive_from_peer(3, peer.VoteReply(True), term=3)
    else:
        node.receive_from_peer(3, message, term=3)
        node.follow(3, term=3)
    node.receive(KV, local.StatusRequest(1, True))
    (reply,) = node.pop_sent(local.StatusReply)
    return reply.status


def exit_report(exit_code, error=None):
    """The report of a supervisor whose etcd process has exited."""
    process = Mock(pid=7, returncode=exit_code, poll=lambda: exit_code)
    child = Child(process, Mock(), ProcessView(ETCD, 7, 0, 0), lambda _: error)
    child.drain_messages = lambda _: []
    etcd, view = EtcdProcess("http://127.0.0.1:1", bytes), NodeView()
    etcd.boot = Mock()
    etcd.monitor(0, lambda *_: child)
    view.count_restart(etcd.monitor(0, None))
    view.etcd_unready_reason = etcd.unready_reason()
    return view.diagnostics()


def backup_report(*retention_errors, listing_error=None):
    """The report of a scheduler after one attempt for each of `retention_errors`."""

    class Scheduler(BackupScheduler):
        _run = Mock()
        _seconds_until_due = Mock(return_value=1, side_effect=listing_error)
        _apply_pending_retention = Mock(side_effect=retention_errors)

    view = NodeView()
    scheduler = Scheduler(Config(backup_dir="."), view)
    for _ in retention_errors:
        scheduler._back_up_if_due()
    return view.backup


CASES = {
    "transfer": (lambda: election_report(peer.TimeoutNow()), check_elections, NOTE),
    "slow leader": (lambda: election_report(peer.TimeoutNow(peer.SLOW_CPU)), check_elections, WARNING),
    "crash": (lambda: exit_report(1), check_restarts, "check its log"),
    "kill": (lambda: exit_report(-signal.SIGKILL), check_restarts, "dmesg"),
    "own kill": (lambda: exit_report(-signal.SIGKILL, DiskFailed("I/O error")), check_restarts, "check its log"),
    "OOM kill": (lambda: exit_report(-signal.SIGKILL, MEMORY_ERROR), check_restarts, OUT_OF_MEMORY_REMEDY),
    "port in use": (lambda: exit_report(1, PortInUse("in use", remedy="free the port")), check_nodes, "free the port"),
    "semicolon in a path": (lambda: exit_report(1, PortInUse("/a; b is in use")), check_nodes, "retries automatically"),
    "port down": (lambda: exit_report(1), check_nodes, "retries automatically"),
    "retention": (lambda: backup_report(DiskFailed("denied")), check_backups, "may delete files"),
    "backup": (lambda: backup_report(None, listing_error=DiskFailed("denied")), check_backups, "is reachable"),
}


@pytest.mark.parametrize("case", CASES)
def test_reworded_messages_give_the_same_diagnosis(case):
    build_report, check, level_or_advice = CASES[case]
    report = build_report()
    (finding,) = check(survey_of(report))
    assert level_or_advice == finding.level or level_or_advice in finding.advice
    for text in WORDINGS:
        (reworded,) = check(survey_of(reword(report, text)))
        assert (reworded.level, reworded.advice) == (finding.level, finding.advice)


@pytest.mark.parametrize("version", ["0.6.0", "0.11.0", "0.11.0.dev1+g1"])
def test_node_that_is_too_old_gives_one_error(version):
    with pytest.raises(ProtocolVersion, match=r"cannot check 127.0.0.1:1, because its release is too old"):
        survey_of({}, version=version)


def test_successful_retention_clears_its_code():
    assert backup_report(DiskFailed("denied"), None)["backup_retention_failed"] is False


def test_winner_describes_its_election_in_any_wording():
    winner = survey_of(reword(election_report(peer.TimeoutNow()), "I won"))
    voter = survey_of(reword(election_report(peer.RequestVote(9, 2, True)), "this node voted"))
    assert [line.text for line in merge_election_events(Survey(voter.nodes + winner.nodes))] == ["I won"]


def test_outage_is_recognized_by_its_code():
    responder = _OutageResponder(Boot(Config(), Identity(1, 1, 1)), NoLeader(WORDINGS[0], "out_of_memory"), 0, Mock())
    request = codec.pack((client.VERSION, "status", 1))
    responder.receive(CLIENTS, Mock(FromClient, body=request), 0)
    ((_, (_, reply)),) = responder.outbox
    errors = decode_error(codec.unpack(reply)), NoLeader(MEMORY_ERROR.message)
    findings = [finding for error in errors for finding in check_nodes(survey_of({}, error))]
    assert [finding.advice for finding in findings] == [OUT_OF_MEMORY_REMEDY, ""]
