"""Lets the core's caller send its own fields in heartbeats and their replies."""

from __future__ import annotations

from danube_raft.wire.peer import Heartbeat, HeartbeatReply


class Piggyback:
    """Adds nothing. An override may read the core, but must give it no input and leave Raft's fields unchanged."""

    def fill_heartbeat(self, heartbeat: Heartbeat, now: int) -> Heartbeat:  # noqa: ARG002
        """Complete the heartbeat of one round."""
        return heartbeat

    def exchange(self, heartbeat: Heartbeat, reply: HeartbeatReply) -> HeartbeatReply:  # noqa: ARG002
        """Read a heartbeat that the core has accepted, and complete the reply."""
        return reply

    def forget_leader(self) -> None:
        """Called when the node becomes a follower, so that what a leader has said about itself no longer applies."""
