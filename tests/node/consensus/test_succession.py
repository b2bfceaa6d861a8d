"""When node 2 measures, transfers its leadership or takes over. `tests/simulator/` checks whole clusters."""

from dataclasses import dataclass, field

import pytest

from danube_raft.config import NEVER, Config
from danube_raft.node.consensus.leadership import succession
from danube_raft.node.consensus.leadership.link_monitor import MIN_HOLD_OFF_MS
from danube_raft.node.handler import KV, LINKS, LOG, PEER_SENT_BYTES, SendFailed, ToPeer
from danube_raft.wire import features, local, peer
from danube_raft.wire.commands import EMPTY_BATCH
from danube_raft.wire.entry import VOTER, Configuration, Member, pack_configuration
from tests.support.stepped.stepped_consensus import FIRST_ENTRY_ONLY, MEMBERS, SteppedConsensus

STEP_MS = 25
UNREACHABLE_MS = 4_000
MEASUREMENT_MESSAGES = (peer.MeasureLatency, peer.Ping, peer.LatencyReport)


@dataclass
class Peers:
    """Acts as nodes 1 and 3. If node 2 is a follower, node 1 is its leader."""

    node: SteppedConsensus
    round_trip_ms: dict = field(default_factory=lambda: {1: 0, 3: 0})
    """A node that is missing is cut off from node 2."""
    between_ms: int = 1
    """The response time between nodes 1 and 3."""
    disk_ms: int = 0
    mtu_ids: tuple = ()
    """The nodes whose path drops large packets."""
    bytes_per_ms: int = 0
    is_release_0_6: bool = False
    is_leader_paused: bool = False
    measurements: list = field(default_factory=list)
    _replies: list = field(default_factory=list)

    def run(self, duration_ms):
        """Return the first TimeoutNow or RequestVote that node 2 sends, or None."""
        node = self.node
        for _ in range(duration_ms // STEP_MS):
            if node.handler.report(node.now)["leader_id"] == 1 and not self.is_leader_paused:
                node.receive_from_peer(1, peer.Heartbeat(0, 0, 0))
            node.advance(STEP_MS)
            node.handler._state.counters[PEER_SENT_BYTES] += self.bytes_per_ms * STEP_MS
            for header, message in node.pop_sent(ToPeer):
                if isinstance(message, peer.TimeoutNow | peer.RequestVote):
                    return message
                is_state_ping = isinstance(message, peer.Ping) and message.time_ms == peer.UNKNOWN_TIME
                self.measurements += [message] * (isinstance(message, MEASUREMENT_MESSAGES) and not is_state_ping)
                if header.receiver in self.round_trip_ms and (reply := self._reply(header.receiver, message)):
                    self._replies.append((node.now + self.round_trip_ms[header.receiver], header.receiver, reply))
            for item in [item for item in self._replies if item[0] <= node.now]:
                self._replies.remove(item)
                node.receive_from_peer(*item[1:])
        return None

    def _reply(self, node_id, message):
        node = self.node
        if isinstance(message, peer.Heartbeat):
            last_index = node.handler.report(node.now)["last_index"]
            reply = peer.HeartbeatReply(0, last_index, node.term, True, False, message.time_ms)
            return reply._replace(disk_latency_ms=self.disk_ms)
        if isinstance(message, peer.Ping) and not (message.padding and node_id in self.mtu_ids):
            return peer.PingReply(message.time_ms, b"" if self.is_release_0_6 else message.padding)
        if isinstance(message, peer.LatencyReport) and self.is_release_0_6:
            return peer.LatencyReport(self.between_ms)
        if isinstance(message, peer.LatencyReport):
            row = (UNREACHABLE_MS if node_id in self.mtu_ids else self.round_trip_ms[node_id], self.between_ms)
            return peer.LatencyReport(min(row) + self.disk_ms, self.disk_ms, 0, (2, 4 - node_id), row, row, row)
        return None

    def last_report(self):
        return [message for message in self.measurements if isinstance(message, peer.LatencyReport)][-1]


def make_node(feature_level=features.LATENCY_REPORTS, config=None):
    node = SteppedConsensus(config=config)
    node.receive(KV, local.Applied(0, feature_level=feature_level))
    return node


def lead(round_trip_ms=None, feature_level=features.LATENCY_REPORTS, **conditions):
    node = make_node(feature_level)
    node.win_election()
    return Peers(node, round_trip_ms or {1: 0, 3: 0}, **conditions)


def follow(config=None, **conditions):
    node = make_node(config=config)
    node.follow(1)
    return Peers(node, **conditions)


def send_probe(node):
    node.receive(KV, local.Propose(1, b"batch"), local.Propose(2, EMPTY_BATCH))


# ---------------------------------------------------------------- the leader transfers


@pytest.mark.parametrize("is_release_0_6", [False, True])
def test_leader_behind_slow_link_transfers_and_logs_the_cause(caplog, is_release_0_6):
    caplog.set_level("INFO")
    peers = lead({1: 300, 3: 300}, is_release_0_6=is_release_0_6)
    assert peers.run(1_500) == peer.TimeoutNow(peer.SLOW_NETWORK)
    peers.node.follow(3, peers.node.term + 1)
    assert "handed over leadership because it was slow: its network delays or loses packets" in caplog.text


def test_leader_transfers_after_repeated_pauses_but_not_after_one():
    peers, transfers = lead(), []
    # The rivals' reports are at hand from the first pause on.
    peers.node.receive_from_peer(1, peer.MeasureLatency())
    peers.run(1_000)
    for _ in range(4):
        peers.node.now += 400
        peers.node.tick()
        transfers.append(peers.run(100))
    assert transfers[0] is None
    assert peer.TimeoutNow(peer.SLOW_CPU) in transfers


@pytest.mark.parametrize("is_release_0_6", [False, True])
@pytest.mark.parametrize("conditions", [{"between_ms": 100}, {"disk_ms": 400}, {"bytes_per_ms": 20_000}], ids=str)
def test_leader_stays_unless_a_transfer_clearly_helps(conditions, is_release_0_6):
    assert lead({1: 300, 3: 300}, is_release_0_6=is_release_0_6, **conditions).run(5_000) is None


@pytest.mark.parametrize(("earlier_bytes_per_ms", "is_transferred"), [(100, False), (1_250, True)])
def test_leader_stays_if_its_latency_rises_with_its_traffic(monkeypatch, earlier_bytes_per_ms, is_transferred):
    monkeypatch.setattr(succession, "USUAL_TRAFFIC_WINDOWS", 15)
    peers = lead(bytes_per_ms=earlier_bytes_per_ms)
    peers.run(15_000)
    peers.round_trip_ms, peers.bytes_per_ms = {1: 300, 3: 300}, 1_250
    assert bool(peers.run(3_000)) == is_transferred


def test_leader_chosen_by_operator_leaves_only_if_it_becomes_slower():
    peers = follow(round_trip_ms={1: 200, 3: 200})
    node = peers.node
    node.receive_from_peer(1, peer.TimeoutNow(peer.OPERATOR_REQUEST))
    node.term += 1
    node.receive_from_peer(3, peer.VoteReply(True))
    node.sent.clear()
    assert peers.run(3_000) is None
    peers.round_trip_ms = {1: 500, 3: 500}
    assert peers.run(3_000) == peer.TimeoutNow(peer.SLOW_NETWORK)


def test_leader_with_one_cut_link_transfers_only_after_seconds():
    peers = lead({3: 0})
    assert peers.run(3_000) is None
    assert peers.run(2_000) == peer.TimeoutNow(peer.UNREACHED_VOTER)


def test_leader_with_a_link_that_fails_again_and_again_transfers():
    peers, transfers = lead(), []
    for _ in range(6):
        peers.round_trip_ms = {3: 0}
        transfers.append(peers.run(1_800))
        peers.round_trip_ms = {1: 0, 3: 0}
        transfers.append(peers.run(3_000))
    assert peer.TimeoutNow(peer.UNREACHED_VOTER) in transfers


def test_distant_leader_stays_among_nodes_that_send_no_reports():
    members = (*MEMBERS, Member(5, VOTER, "127.0.0.1:5", "127.0.0.1:15"))
    recovered = FIRST_ENTRY_ONLY._replace(configurations=((1, pack_configuration(Configuration(members))),))
    node = SteppedConsensus(members=members, recovered=recovered)
    node.receive(KV, local.Applied(0, feature_level=5))
    node.advance(2_000)
    for reply, term in ((peer.PreVoteReply(2, True), 1), (peer.VoteReply(True), 2)):
        node.term = term
        for voter in (1, 3):
            node.receive_from_peer(voter, reply)
    for voter in (1, 3, 4, 5):
        node.receive_from_peer(voter, peer.AppendReply(True, 2, 0, 0, True))
    node.sent.clear()
    assert Peers(node, {1: 0, 3: 200, 4: 200, 5: 200}).run(5_000) is None
    assert node.handler.report(node.now)["role"] == "leader"


def test_leader_stays_if_no_voter_reaches_the_silent_follower():
    assert lead({3: 0}, between_ms=UNREACHABLE_MS).run(10_000) is None


@pytest.mark.parametrize(
    ("conditions", "is_transferred"),
    [
        ({}, True),
        ({"is_release_0_6": True}, True),
        ({"feature_level": 5}, True),
        ({"round_trip_ms": {3: 0}}, True),
        ({"disk_ms": 2_000}, False),
        ({"disk_ms": 2_000, "is_release_0_6": True}, False),
        ({"disk_ms": 2_000, "feature_level": 5}, False),
        ({"round_trip_ms": {3: 0}, "between_ms": UNREACHABLE_MS}, False),
    ],
    ids=str,
)
def test_stalled_leader_leaves_only_for_a_quorum_of_faster_disks(conditions, is_transferred):
    peers = lead(**conditions)
    peers.run(500)
    peers.node.is_disk_stalled = True
    peers.node.receive(KV, local.Propose(1, b"batch"))
    assert bool(peers.run(2_400 if is_transferred else 5_500)) == is_transferred
    assert peers.node.handler.report(peers.node.now)["role"] == "leader"


def test_leader_whose_quorum_needs_its_slow_disk_transfers_quickly():
    peers = lead({3: 0})
    peers.node.is_disk_stalled = True
    peers.node.receive(KV, local.Propose(1, b"batch"))
    assert peers.run(1_900) == peer.TimeoutNow(peer.UNREACHED_VOTER)


def test_stalled_leader_steps_down_if_its_transfer_fails():
    peers = lead()
    peers.node.is_disk_stalled = True
    peers.node.receive(KV, local.Propose(1, b"batch"))
    ends_at = peers.node.now + 3_600
    while peers.run(ends_at - peers.node.now):
        pass
    assert peers.node.handler.report(peers.node.now)["role"] == "follower"


# ---------------------------------------------------------------- a follower takes over


@pytest.mark.parametrize("heartbeat_ms", [20, 150])
def test_follower_takes_over_if_large_packets_to_the_leader_are_lost(heartbeat_ms):
    peers = follow(Config(heartbeat_ms=heartbeat_ms), mtu_ids=(1,), between_ms=UNREACHABLE_MS)
    send_probe(peers.node)
    assert peers.run(2_000) == peer.RequestVote(1, 1, transfer=True, is_takeover=True)


def test_follower_tolerates_a_pause_below_the_election_timeout():
    config = Config(election_min_ms=5_000, election_max_ms=10_000)
    peers = follow(config, round_trip_ms={3: 0}, between_ms=2 * UNREACHABLE_MS, is_leader_paused=True)
    peers.node.receive_from_peer(3, peer.MeasureLatency())
    assert peers.run(4_800) is None


def test_follower_takes_over_from_a_leader_that_pauses_again_and_again():
    peers = follow(round_trip_ms={3: 0}, between_ms=UNREACHABLE_MS, is_leader_paused=True)
    peers.node.receive_from_peer(3, peer.MeasureLatency())
    requests = []
    for _ in range(3):
        peers.node.receive_from_peer(1, peer.Heartbeat(0, 0, 0))
        requests.append(peers.run(900))
    assert peer.RequestVote(1, 1, transfer=True, is_takeover=True) in requests


def test_follower_stays_if_only_its_own_link_to_the_leader_fails():
    peers = follow(mtu_ids=(1,))
    send_probe(peers.node)
    assert peers.run(10_000) is None
    assert peers.last_report().worst_ms[0] == UNREACHABLE_MS, "the follower has stopped measuring"


def test_follower_that_reaches_no_quorum_does_not_take_over():
    peers = follow(mtu_ids=(1, 3), between_ms=UNREACHABLE_MS)
    send_probe(peers.node)
    assert peers.run(10_000) is None


def test_follower_measures_if_committed_entries_do_not_arrive():
    peers = follow()
    for _ in range(10):
        peers.node.receive_from_peer(1, peer.Heartbeat(0, 9, 0))
        peers.node.advance(150)
    assert peers.node.pop_peer_messages(peer.MeasureLatency)


# ---------------------------------------------------------------- measurements


@pytest.mark.parametrize(("round_trip_ms", "feature_level"), [(60, features.LATENCY_REPORTS), (300, 5)])
def test_healthy_or_mixed_cluster_is_not_asked_to_measure(round_trip_ms, feature_level):
    peers = lead({1: round_trip_ms, 3: round_trip_ms}, feature_level)
    assert peers.run(3_000) is None
    assert not peers.measurements


def test_late_echo_causes_no_further_padded_ping():
    peers = follow(round_trip_ms={1: 2_000, 3: 2_000})
    peers.node.receive_from_peer(1, peer.MeasureLatency())
    peers.run(1_500)
    pings = [message for message in peers.measurements if isinstance(message, peer.Ping)]
    assert sum(bool(ping.padding) for ping in pings) == 2 < len(pings)


def test_measurement_ends_and_pads_few_pings_on_healthy_links():
    peers = follow()
    peers.node.receive_from_peer(1, peer.MeasureLatency())
    peers.run(3_500)
    assert peers.last_report().latency_ms <= STEP_MS
    pings = [message for message in peers.measurements if isinstance(message, peer.Ping)]
    assert 0 < 4 * sum(len(ping.padding) > 9_000 for ping in pings) < len(pings)
    peers.measurements.clear()
    peers.run(1_000)
    assert not peers.measurements


def test_leader_names_a_voter_that_gets_only_small_packets(caplog):
    caplog.set_level("INFO")
    peers = lead(mtu_ids=(3,), between_ms=UNREACHABLE_MS)
    peers.node.receive_from_peer(3, peer.MeasureLatency())
    for mtu_ids in ((3,), ()):
        peers.mtu_ids = mtu_ids
        assert peers.run(4_000) is None
        assert peers.node.handler._diagnostics(peers.node.now)["unresponsive_voters"] == list(mtu_ids)
    assert caplog.text.count("(node 3) does not respond to this leader's pings") == 1
    assert caplog.text.count("(node 3) responds to pings again") == 1


def test_follower_that_is_low_on_space_offers_no_succession():
    peers = follow()
    peers.node.receive(LOG, local.FreeSpace(0))
    peers.node.receive_from_peer(1, peer.MeasureLatency())
    peers.run(2_000)
    assert peers.last_report().latency_ms == NEVER


def test_ping_that_cannot_be_sent_does_not_pause_replication():
    peers = lead()
    peers.run(500)
    peers.node.receive(LINKS, SendFailed(peer.Header(7, 2, 3, 2, 4), peer.Ping(1)))
    peers.node.receive(KV, local.Propose(1, b"batch"))
    peers.node.advance(STEP_MS)
    assert 3 in dict(peers.node.pop_peer_messages(peer.AppendEntries))


@pytest.mark.parametrize("report", [peer.LatencyReport(-1), peer.LatencyReport(1, 0, 0, (1, 2), (1,), (1, 1))])
def test_inconsistent_report_is_rejected(report):
    node = follow().node
    node.receive_from_peer(3, report)
    assert node.rejected_messages == 1


def replace_slow_leader(peers, *, recovery_ms):
    """Node 2 transfers to node 1, and its links recover after that time."""
    peers.round_trip_ms = {1: 300, 3: 300}
    assert peers.run(2_000)
    peers.node.follow(1, peers.node.term + 1)
    peers.run(recovery_ms)
    peers.round_trip_ms = {1: 0, 3: 0}


def measure(peers):
    peers.node.receive_from_peer(1, peer.MeasureLatency())
    peers.run(2_000)
    return peers.last_report().latency_ms


def test_node_that_was_slow_only_as_the_leader_says_so_for_a_time_that_doubles():
    peers = lead()
    for hold_off_ms in (MIN_HOLD_OFF_MS, 2 * MIN_HOLD_OFF_MS):
        replace_slow_leader(peers, recovery_ms=0)
        assert measure(peers) >= 300
        peers.run(hold_off_ms - 4_000)
        assert measure(peers) >= 300
        assert measure(peers) <= STEP_MS
        peers.node.win_election()


def test_node_whose_fault_outlasted_its_leadership_is_not_held_off():
    peers = lead()
    replace_slow_leader(peers, recovery_ms=5_000)
    assert measure(peers) <= STEP_MS
