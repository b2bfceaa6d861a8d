"""Logs and retains the evidence of lost data that this node has seen as a leader, for `danube-raft doctor`.

- A member that rejects an entry which it had acknowledged has lost that entry. The leader resends it.
- A member whose log belongs to another history exits (`history_check.py`), so only the leader can report the conflict.
  The report ends when that member passes the check or is replaced.

The evidence is kept in memory, so a restart of this node discards it.
"""

from __future__ import annotations

import logging
from collections import deque

from danube_raft.node.consensus.collaborator import Collaborator
from danube_raft.node.consensus.peers.known_nodes import KnownNodes
from danube_raft.wire.status import ConsensusDiagnostics

MAX_LOST_ACKS = 16

log = logging.getLogger("danube_raft.consensus")


class DataLosses(Collaborator):
    """The members that have lost acknowledged entries, and the members that have another history."""

    def __init__(self, nodes: KnownNodes) -> None:
        self._nodes = nodes
        self._lost_acked_entries: deque[tuple[int, int, int]] = deque(maxlen=MAX_LOST_ACKS)
        """Rows of time, node ID and entry index."""
        self._log_conflicts_by_node: dict[int, tuple[int, int]] = {}
        """By node ID: the time and the entry index of the conflict."""

    def record_lost_ack(self, node_id: int, index: int, now: int) -> None:
        """Record that a member has lost the entries that it had acknowledged up to `index`."""
        self._lost_acked_entries.append((now, node_id, index))
        log.error(
            "%s lost log entries that it had acknowledged (up to index %d). Resending them. "
            "Check its disk, and that no other node runs on a copy of its data.",
            self._nodes.describe_node(node_id),
            index,
            extra={"fields": {"peer": node_id, "match_index": index}},
        )

    def record_history_check(self, node_id: int, conflict_index: int, now: int) -> None:
        """Record the result of a member's history check. `conflict_index` is 0 if there is no conflict."""
        previous_conflict = self._log_conflicts_by_node.pop(node_id, None)
        if not conflict_index:
            return
        self._log_conflicts_by_node[node_id] = (now, conflict_index)
        if previous_conflict is None:
            log.error(
                "log conflict: entry %d of %s belongs to another history, so acknowledged writes may be missing "
                "here. Keep that node's data directory, and run `danube-raft doctor`",
                conflict_index,
                self._nodes.describe_node(node_id),
                extra={"fields": {"peer": node_id, "conflict_index": conflict_index}},
            )

    def diagnostics(self, now: int) -> ConsensusDiagnostics:
        is_member = self._nodes.configuration.member
        return {
            "lost_acks": [
                (now - recorded_at, node_id, index) for recorded_at, node_id, index in self._lost_acked_entries
            ],
            "history_conflicts": [
                (now - recorded_at, node_id, index)
                for node_id, (recorded_at, index) in self._log_conflicts_by_node.items()
                if is_member(node_id)
            ],
        }
