"""The figure by which voters are compared as leaders.

A node's *commit latency* is the time within which a quorum would persist its entries: a round trip plus an fsync at
each voter. Every voter reports its own in its replies to pings.
"""

from __future__ import annotations

from collections.abc import Mapping

from danube_raft.raft.quorum import quorum_latency
from danube_raft.wire.entry import Configuration

MIN_GAIN_MS = 100
"""A latency up to this long is not slow, and a difference up to this large is no reason to change the leader."""


def commit_latency_ms(configuration: Configuration, link_ms: Mapping[int, int], disk_ms: Mapping[int, int]) -> int:
    """The commit latency of a node with these response times. A missing link or disk takes no time."""
    voters = configuration.voters
    outgoing = configuration.outgoing
    latencies = {voter: link_ms.get(voter, 0) + disk_ms.get(voter, 0) for voter in (*voters, *outgoing)}
    return quorum_latency(voters, outgoing, latencies)
