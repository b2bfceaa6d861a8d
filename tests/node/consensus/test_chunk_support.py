"""The frame limit of the Raft port and the use of chunks, with peers of this release and of earlier ones."""

import pytest

from danube_raft.config import Config
from danube_raft.node.handler import KV, SetFrameLimit, SetUnchunkedPeers
from danube_raft.wire import features, local, peer
from tests.support.stepped.stepped_consensus import SteppedConsensus

CONFIG = Config()
SMALL_LIMIT, LARGE_LIMIT = SetFrameLimit(CONFIG.peer_frame_max_bytes), SetFrameLimit(CONFIG.peer_message_limit_bytes)
OLD_HEARTBEAT, NEW_HEARTBEAT = peer.Heartbeat(0, 0, 0), peer.Heartbeat(0, 0, 0, supports_chunks=True)
LEVELS = range(features.BASE, features.CHUNKED_MESSAGES + 1)


def pop_changes(node):
    return [message.node_ids for message in node.pop_sent(SetUnchunkedPeers)], node.pop_sent(SetFrameLimit)


def test_node_without_old_peers_keeps_its_limit_at_every_level():
    """A node that bootstraps, joins or replays its log passes through the levels."""
    node = SteppedConsensus()
    for level in LEVELS:
        node.receive(KV, local.Applied(0, level))
        node.receive_from_peer(1, NEW_HEARTBEAT)
    assert pop_changes(node) == ([], [])


@pytest.mark.parametrize("level", LEVELS[:-1])
def test_old_leader_raises_the_limit_until_the_level_rises(level):
    node = SteppedConsensus()
    node.receive(KV, local.Applied(0, level))
    for heartbeat, changes in (
        (OLD_HEARTBEAT, ([{1}], [LARGE_LIMIT])),
        (OLD_HEARTBEAT, ([], [])),
        (NEW_HEARTBEAT, ([set()], [])),
        (OLD_HEARTBEAT, ([{1}], [])),
        (NEW_HEARTBEAT, ([set()], [])),
    ):
        node.receive_from_peer(1, heartbeat)
        node.advance(CONFIG.heartbeat_ms)
        assert pop_changes(node) == changes
    node.receive(KV, local.Applied(0, features.CHUNKED_MESSAGES))
    node.receive_from_peer(1, OLD_HEARTBEAT)
    assert pop_changes(node) == ([], [SMALL_LIMIT])


def test_unknown_node_cannot_raise_the_limit():
    node = SteppedConsensus()
    node.receive_from_peer(9, OLD_HEARTBEAT)
    assert pop_changes(node) == ([], [])


def test_leader_lowers_the_limit_after_its_followers():
    node = SteppedConsensus()
    node.win_election()
    node.receive_from_peer(1, peer.HeartbeatReply(0, 0, 0, True, supports_chunks=True))
    node.receive_from_peer(3, peer.HeartbeatReply(0, 0, 0, True))
    assert pop_changes(node) == ([{3}], [LARGE_LIMIT])
    node.receive(KV, local.Applied(0, features.CHUNKED_MESSAGES))
    node.advance_as_leader(CONFIG.election_min_ms, match=2)
    assert node.pop_sent(SetFrameLimit) == []
    node.advance_as_leader(CONFIG.election_max_ms, match=2)
    assert node.pop_sent(SetFrameLimit) == [SMALL_LIMIT]


def test_replies_to_current_and_stale_leaders_announce_chunks():
    node = SteppedConsensus()
    node.follow(1, term=3)
    node.pop_peer_messages(peer.HeartbeatReply)
    node.receive_from_peer(1, NEW_HEARTBEAT, term=3)
    node.receive_from_peer(3, NEW_HEARTBEAT, term=2)
    replies = node.pop_peer_messages(peer.HeartbeatReply)
    assert [(receiver, reply.supports_chunks) for receiver, reply in replies] == [(1, True), (3, True)]
