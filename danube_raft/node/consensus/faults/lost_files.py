"""How consensus reacts when the log-writer reports that a file of the store is lost (`storage/store_files.py`).

The kv-server's memory may then hold the last copy of the data, so the node becomes passive without a restart.

Invariant: the node discards that copy only if a quorum of other nodes had its files after the loss. A passive node
never counts toward a quorum, so this follows from a leader that outlasts the others' next file check, its own
CheckQuorum, and this node's election timeout. The node then needs a new ID, because it has lost acknowledged entries.
"""

from __future__ import annotations

import logging

from danube_raft.config import NEVER
from danube_raft.errors import RaftStateLost
from danube_raft.node.condition import LOST_FILE
from danube_raft.node.consensus.collaborator import Collaborator, ConsensusState
from danube_raft.node.handler import KV
from danube_raft.raft.core import Core
from danube_raft.wire.local import FILE_CHECK_INTERVAL_MS, FileCheck, Role

log = logging.getLogger("danube_raft.consensus")


class LostFiles(Collaborator):
    """Makes the node passive when a file is lost, and ends the boot once the cluster no longer needs its state."""

    def __init__(self, state: ConsensusState) -> None:
        self.local_messages = {FileCheck: self._on_file_check}
        self._state = state
        self._lost_file = ""
        self._rejoin_at = NEVER
        """When the node discards its copy. Housekeeping polls this deadline, which has no timer of its own."""

    def _on_file_check(self, message: FileCheck, now: int) -> None:
        """Handle the log-writer's periodic check. It repeats a loss, but `set_fault` returns True only once."""
        state = self._state
        core = self._state.require_core()
        if message.lost_file and state.condition.set_fault(LOST_FILE, message.lost_file, is_active=True):
            self._lost_file = message.lost_file
            log.error("%s: %s", state.config.data_dir, LOST_FILE.describe(self._lost_file).text)
            core.become_passive(now)
            self._schedule_rejoin(core, now)
        if state.is_kv_state_loaded:
            # A snapshot job starts to write when it receives its chain hash (`local.Chain`). These messages bypass
            # `kv_outbox` to arrive before that hash, so that the kv-server abandons the job if a file is lost.
            if message.lost_file:
                state.outbox.append((KV, state.faults))
            state.outbox.append((KV, message))

    def role_changed(self, core: Core, role: Role, now: int) -> None:  # noqa: ARG002
        self._schedule_rejoin(core, now)

    def _schedule_rejoin(self, core: Core, now: int) -> None:
        """Restart the wait, at the loss and at every later change of the role, term or leader.

        One leader has to last for the whole delay. Without a leader, the node keeps its copy indefinitely.
        """
        delay_ms = 2 * (FILE_CHECK_INTERVAL_MS + self._state.config.election_max_ms)
        self._rejoin_at = now + delay_ms if self._lost_file and core.leader_id else NEVER

    def run_housekeeping(self, core: Core, now: int) -> None:  # noqa: ARG002
        if now >= self._rejoin_at:
            raise RaftStateLost(f"{self._lost_file} was removed or replaced while the node was running")
