"""Nodes 1 and 3, with scripted latencies, around the consensus process of node 2."""

from dataclasses import dataclass, field

from danube_raft.node.handler import PEER_SENT_BYTES, ToPeer
from danube_raft.wire import peer
from tests.support.stepped.stepped_consensus import SteppedConsensus

STEP_MS = 25
UNREACHABLE_MS = 4_000
VOTER_IDS = (1, 2, 3)


@dataclass
class ScriptedVoters:
    """If node 2 is a follower, node 1 is its leader."""

    node: SteppedConsensus
    round_trip_ms: dict = field(default_factory=lambda: {1: 0, 3: 0})
    """A node that is missing is cut off from node 2."""
    between_ms: int = 1
    """The response time between nodes 1 and 3."""
    disk_ms: int = 0
    mtu_ids: tuple = ()
    """The nodes whose path drops large packets."""
    lagging_ids: tuple = ()
    lagging_index: int = 1
    bytes_per_ms: int = 0
    reply_fields: dict = field(default_factory=dict)
    reply_fields_by_node: dict = field(default_factory=dict)
    received: list = field(default_factory=list)
    _replies: list = field(default_factory=list)

    def run(self, duration_ms):
        """Return the first TimeoutNow or RequestVote that node 2 sends, or None."""
        node = self.node
        for _ in range(duration_ms // STEP_MS):
            if node.handler._state.core.leader_id == 1:
                node.receive_from_peer(1, peer.Heartbeat(0, 0, 0))
            node.advance(STEP_MS)
            node.handler._state.counters[PEER_SENT_BYTES] += self.bytes_per_ms * STEP_MS
            for header, message in node.pop_sent(ToPeer):
                if isinstance(message, peer.TimeoutNow | peer.RequestVote):
                    return message
                self.received.append(message)
                if header.receiver in self.round_trip_ms and (reply := self._reply(header.receiver, message)):
                    self._replies.append((node.now + self.round_trip_ms[header.receiver], header.receiver, reply))
            for item in [item for item in self._replies if item[0] <= node.now]:
                self._replies.remove(item)
                node.receive_from_peer(*item[1:])
        return None

    def _reply(self, node_id, message):
        log = self.node.handler._state.core.log
        row = (UNREACHABLE_MS if node_id in self.mtu_ids else self.round_trip_ms[node_id], self.between_ms)
        commit_ms = min(row) + self.disk_ms
        if isinstance(message, peer.Heartbeat):
            index = self.lagging_index if node_id in self.lagging_ids else log.last_index
            return peer.HeartbeatReply(
                0, index, log.term_at(index), True, time_ms=message.time_ms, disk_latency_ms=self.disk_ms
            )
        if not isinstance(message, peer.Ping) or (message.padding and node_id in self.mtu_ids):
            return None
        state = peer.VoterState(message.state_time_ms, True, self.disk_ms, VOTER_IDS, VOTER_IDS, ())
        times = (0, *row) if node_id == 1 else (*row[::-1], 0)
        fields = self.reply_fields | self.reply_fields_by_node.get(node_id, {})
        return state._replace(commit_ms=commit_ms, best_ms=times, worst_ms=times)._replace(**fields)

    def list_received(self, kind):
        return [message for message in self.received if isinstance(message, kind)]

    def ping(self, **fields):
        """Return the reply of node 2."""
        self.node.receive_from_peer(3, peer.Ping(peer.UNKNOWN_TIME, **fields))
        return self.node.pop_peer_messages(peer.VoterState)[-1][1]


def lead(round_trip_ms=None, config=None, **conditions):
    node = SteppedConsensus(config=config)
    node.win_election()
    peers = ScriptedVoters(node, **conditions)
    assert peers.run(2_500) is None
    peers.round_trip_ms = round_trip_ms or peers.round_trip_ms
    peers.received.clear()
    return peers


def follow(config=None, **conditions):
    node = SteppedConsensus(config=config)
    node.follow(1)
    return ScriptedVoters(node, **conditions)
