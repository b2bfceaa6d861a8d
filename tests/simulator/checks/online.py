"""The checks that run during a simulation, one fact at a time. History checks run after it (`simulation.py`).

Each check lists the fact types that it needs in `fact_types`, so a fact is dispatched only to those checks.
"""

from typing import Protocol

from tests.simulator.checks.current_term_commit import CurrentTermCommitCheck
from tests.simulator.checks.digests import DigestAgreement
from tests.simulator.checks.durable_before_send import DurableBeforeSend
from tests.simulator.checks.election_quorum import ElectionQuorum
from tests.simulator.checks.election_safety import ElectionSafety
from tests.simulator.checks.expected_errors import ExpectedErrors
from tests.simulator.checks.expiries import EntryDeliveryTimes
from tests.simulator.checks.leader_completeness import LeaderCompleteness
from tests.simulator.checks.log_matching import LogMatching
from tests.simulator.checks.monotonic import Monotonicity
from tests.simulator.checks.quorum_durability import QuorumDurability
from tests.simulator.checks.quorum_intersection import QuorumIntersection
from tests.simulator.checks.read_index import ReadIndexFreshness
from tests.simulator.checks.sessions import SessionReads
from tests.simulator.checks.snapshots import SnapshotConsistency
from tests.simulator.checks.state_machine_safety import StateMachineSafety
from tests.simulator.checks.step_down import LeaderStepsDown
from tests.simulator.checks.ttl import TtlNeverEarly
from tests.simulator.checks.view import ClusterView
from tests.simulator.checks.watch_frames import WatchFrames
from tests.simulator.checks.watches import WatchOrder


class Check(Protocol):
    @property
    def fact_types(self):
        """The fact types that this check receives."""

    def observe(self, fact):
        """Raises Violation if the fact breaks the invariant."""


class OnlineChecks:
    """Dispatches each fact to the view and to the checks that subscribe to it.

    `drift_ppm` is the maximum clock drift of a node. Without `timings`, timeouts are not checked. `readable_snapshots`
    returns the readable snapshots of a node.
    """

    def __init__(self, node_ids, drift_ppm=0, timings=None, readable_snapshots=lambda _: ()):
        self.view = ClusterView(node_ids)
        self.leader_completeness = LeaderCompleteness(self.view)
        self.ttl = TtlNeverEarly(self.view, drift_ppm)
        self.sessions = SessionReads(self.view)
        self.watches = WatchOrder(self.view)
        self.watch_frames = WatchFrames(self.view)
        self.snapshots = SnapshotConsistency(self.view, readable_snapshots)
        now = (lambda: 0) if timings is None else timings.now
        self.digests = DigestAgreement(self.view)
        self.entry_delivery_times = EntryDeliveryTimes(now)
        checks = (
            self.entry_delivery_times,
            ElectionSafety(self.view),
            ElectionQuorum(self.view),
            LogMatching(self.view),
            self.leader_completeness,
            StateMachineSafety(self.view),
            QuorumDurability(self.view),
            CurrentTermCommitCheck(self.view),
            QuorumIntersection(self.view),
            ReadIndexFreshness(self.view),
            Monotonicity(self.view),
            DurableBeforeSend(self.view),
            self.ttl,
            self.sessions,
            self.watches,
            self.watch_frames,
            self.snapshots,
            self.digests,
            ExpectedErrors(self.view),
            *([] if timings is None else [LeaderStepsDown(self.view, timings)]),
        )
        self._observers_by_fact_type = {}
        for check in checks:
            for fact_type in check.fact_types:
                self._observers_by_fact_type.setdefault(fact_type, []).append(check.observe)

    def report_fact(self, fact):
        self.view.observe(fact)
        for observe in self._observers_by_fact_type.get(type(fact), ()):
            observe(fact)
        self.view.observe_after_checks(fact)
