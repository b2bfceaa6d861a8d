"""Building blocks of the consensus process: the `Collaborator` base class and the shared `ConsensusState`.

A collaborator implements one feature around the Raft core. It declares the messages that it handles, and overrides the
hooks that it needs. `handler.py` builds its dispatch tables from a list of collaborators. No collaborator may depend on
its position in that list: what one computes in `before_output`, another can use in `run_housekeeping`.

**Ordinary writes and reads call no hook.** `before_output` and `run_housekeeping` run only when housekeeping is due: at
a timer, after any message that does not concern writes or reads, and with the first message after a heartbeat interval
has passed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

from danube_raft.config import NEVER
from danube_raft.node.boot import Boot
from danube_raft.node.condition import Condition
from danube_raft.node.consensus.history.log_hashes import LogHashes
from danube_raft.node.consensus.pauses import Pauses
from danube_raft.node.consensus.peers.heartbeat_fields import HeartbeatFields
from danube_raft.node.consensus.pings.ping_history import PingHistory
from danube_raft.node.handler import LINKS, FromPeer, ToPeer
from danube_raft.raft.core import Core
from danube_raft.wire import features, local, peer
from danube_raft.wire.codec import new_tuple
from danube_raft.wire.entry import Configuration
from danube_raft.wire.status import ConsensusDiagnostics, ConsensusStatus

LocalHandler: TypeAlias = Callable[[Any, int], None]
MemberHandler: TypeAlias = Callable[[Core, peer.Header, Any, int], bool]
NonMemberHandler: TypeAlias = Callable[[FromPeer, Any, int], bool]
RaftObserver: TypeAlias = Callable[[Core, peer.Header, Any, int], None]


class Collaborator:
    """One feature of the consensus process. The four tables are keyed by message type."""

    local_messages: Mapping[type, LocalHandler] = {}
    """Handlers for messages from the kv-server and the log-writer. Several collaborators may handle one type."""
    member_messages: Mapping[type, MemberHandler] = {}
    """Handlers for messages from known nodes. A handler returns False if it rejects the message."""
    non_member_messages: Mapping[type, NonMemberHandler] = {}
    """Like `member_messages`, for messages from a node that may have authenticated with only the cluster key."""
    observed_raft_messages: Mapping[type, RaftObserver] = {}
    """Functions that see a Raft message before the core does. Only the leader of its term sees a HeartbeatReply."""

    def before_output(self, core: Core, now: int) -> None:
        """Act on the core before its output is taken, so that the effects leave in this event-loop iteration."""

    def run_housekeeping(self, core: Core, now: int) -> None:
        """Do the work that is due. The log-writer has been sent every write of the core so far."""

    def next_timer(self, core: Core) -> int:  # noqa: ARG002
        """Return when housekeeping must run even if no message arrives. Called after `run_housekeeping`."""
        return NEVER

    def role_changed(self, core: Core, role: local.Role, now: int) -> None:
        """Called when this node's role, term or leader has changed."""

    def configuration_changed(self, core: Core, configuration: Configuration, now: int) -> None:
        """Called when the newest configuration in the log has changed."""

    def report(self, core: Core, now: int) -> ConsensusStatus:  # noqa: ARG002
        """Return this collaborator's fields for `status` and the metrics."""
        return {}

    def diagnostics(self, now: int) -> ConsensusDiagnostics:  # noqa: ARG002
        """Return this collaborator's fields for `diagnostics`. The core may not exist yet."""
        return {}


class ConsensusState:
    """State shared by the handler and all collaborators: the core, the kv-server's progress and outgoing messages."""

    def __init__(
        self, boot: Boot, wall_clock_ms: Callable[[], int], counters: Counter[str], boot_nonce: int = 0
    ) -> None:
        self.boot = boot
        self.boot_nonce = boot_nonce
        self.config = boot.config
        self.identity = boot.identity
        self.wall_clock_ms = wall_clock_ms
        self.counters = counters
        """The metrics export most of these as rejected messages. Any other figure belongs in a `report`."""

        self.core: Core | None = None
        """None until the log-writer has reported the recovered log."""
        self.heartbeats = HeartbeatFields(self.identity.node_id, self.config, self.require_core)
        self.is_kv_state_loaded = False
        self.feature_level = features.BASE
        """The cluster's feature level, as last reported by the kv-server."""

        self.leader_term_starts = b""
        """The packed term starts that the leader has sent in the history check; empty if it has sent none."""
        self.leader_commit_index = 0
        """The commit index in a leader's last message, even if the history check has not passed."""
        self.log_hashes = LogHashes()

        self.pings: dict[int, PingHistory] = {}
        """By other member."""
        self.successor_backoff_ms = 0
        """As in the leader's last `peer.VoterState`."""

        self.outbox: list[tuple[str, Any]] = []
        self.kv_outbox: list[local.Message] = []
        """Messages for the kv-server that keep their order with committed entries, and wait until it has a state."""
        self.housekeeping_due_at = 0

        self.awaits_member_change_until = 0
        """Until when a client of this node is expected to repeat its request for a membership change."""

        self.pauses = Pauses(self.config.heartbeat_ms)
        self.condition = Condition()
        self.is_draining = False
        """As in `local.Faults`."""

    @property
    def faults(self) -> local.Faults:
        return local.Faults(self.condition.message.active, self.is_draining)

    def require_core(self) -> Core:
        assert self.core is not None, "the log-writer has not reported the recovered log yet"
        return self.core

    def make_header(self, receiver: int, term: int) -> peer.Header:
        """Return the header for a query or its reply."""
        identity = self.identity
        return peer.Header(identity.cluster_id, identity.node_id, receiver, term, identity.boot_epoch, self.boot_nonce)

    def send(self, receiver: int, message: peer.Message) -> None:
        """Send a message to a peer in the current term."""
        self.send_with_term(receiver, self.require_core().term, message)

    def send_with_term(self, receiver: int, term: int, message: peer.Message) -> None:
        identity = self.identity
        header_fields = identity.cluster_id, identity.node_id, receiver, term, identity.boot_epoch, self.boot_nonce
        self.outbox.append((LINKS, new_tuple(ToPeer, (new_tuple(peer.Header, header_fields), message))))
