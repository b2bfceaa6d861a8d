"""Tracks the peers that do not support messages in chunks, which are those of 0.5.0 and earlier.

Such a peer sends and expects even the largest entry as one frame. The Raft port's frame limit also applies to
connections that have not authenticated, so a node raises it only after it has heard from such a peer.

- Large messages travel only between a leader and its followers, so heartbeats and their replies announce the support.
  A large message that overtakes the first announcement may be lost, and is resent.
- The feature level cannot replace that announcement, because a node's view of it lags. A new leader may have to
  replicate a large entry before it can apply the rise that its follower has already applied.
- A change of the limit closes the port's connections. The limit therefore stays raised until
  `features.CHUNKED_MESSAGES` rules out such peers, and changes at most twice per boot.
"""

from __future__ import annotations

from danube_raft.config import NEVER
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.handler import LINKS, PEERS, SetFrameLimit, SetUnchunkedPeers
from danube_raft.raft.core import Core
from danube_raft.wire import features, peer


class ChunkSupport(Collaborator):
    """Configures the links and the Raft port for the peers that do not support chunks."""

    def __init__(self, state: ConsensusState) -> None:
        self.observed_raft_messages = dict.fromkeys((peer.Heartbeat, peer.HeartbeatReply), self._on_heartbeat_or_reply)
        self._state = state
        self._unchunked_ids: frozenset[int] = frozenset()
        self._frame_limit_bytes = state.config.peer_frame_max_bytes
        self._lower_limit_at = NEVER

    def _on_heartbeat_or_reply(
        self,
        core: Core,  # noqa: ARG002
        header: peer.Header,
        message: peer.Heartbeat | peer.HeartbeatReply,
        now: int,  # noqa: ARG002
    ) -> None:
        if message.supports_chunks:
            if header.sender in self._unchunked_ids:
                self._set_unchunked_peers(self._unchunked_ids - {header.sender})
        elif header.sender not in self._unchunked_ids and self._state.feature_level < features.CHUNKED_MESSAGES:
            self._set_unchunked_peers(self._unchunked_ids | {header.sender})
            self._set_frame_limit(self._state.config.peer_message_limit_bytes)

    def run_housekeeping(self, core: Core, now: int) -> None:
        """Lower the frame limit once every member supports chunks."""
        if self._state.feature_level < features.CHUNKED_MESSAGES:
            return
        config = self._state.config
        # The leader goes last. Followers that lose their link to it and its next heartbeat would start an election.
        delay_ms = config.election_max_ms if core.role == "leader" else 0
        self._lower_limit_at = min(self._lower_limit_at, now + delay_ms)
        if now >= self._lower_limit_at:
            self._set_frame_limit(config.peer_frame_max_bytes)

    def _set_unchunked_peers(self, node_ids: frozenset[int]) -> None:
        self._unchunked_ids = node_ids
        self._state.outbox.append((LINKS, SetUnchunkedPeers(node_ids)))

    def _set_frame_limit(self, limit_bytes: int) -> None:
        if limit_bytes != self._frame_limit_bytes:
            self._frame_limit_bytes = limit_bytes
            self._state.outbox.append((PEERS, SetFrameLimit(limit_bytes)))
