"""The checks that run during a simulation, one fact at a time. Checks of the whole history run after it (`world.py`).

Each check lists the fact types that it needs in `wants`, so a fact is dispatched only to those checks.
"""

from typing import Protocol

from tests.simulator.checks.digests import DigestsAgree
from tests.simulator.checks.elected import Elected
from tests.simulator.checks.election_safety import ElectionSafety
from tests.simulator.checks.expected_errors import ExpectedErrors
from tests.simulator.checks.expiries import HandedOver
from tests.simulator.checks.frames import WatchFrames
from tests.simulator.checks.leader_completeness import LeaderCompleteness
from tests.simulator.checks.leadership_ends import LeadershipEnds
from tests.simulator.checks.log_matching import LogMatching
from tests.simulator.checks.monotonic import Monotonic
from tests.simulator.checks.overlap import Overlap
from tests.simulator.checks.own_term import OwnTerm
from tests.simulator.checks.promises import Promises
from tests.simulator.checks.quorum_durability import QuorumDurability
from tests.simulator.checks.read_index import ReadIndexes
from tests.simulator.checks.sessions import SessionReads
from tests.simulator.checks.snapshots import SnapshotsFit
from tests.simulator.checks.state_machine_safety import StateMachineSafety
from tests.simulator.checks.ttl import TtlNeverEarly
from tests.simulator.checks.view import View
from tests.simulator.checks.watches import WatchOrder


class Check(Protocol):
    @property
    def wants(self):
        """The fact types that this check receives."""

    def take(self, fact):
        """Raises Violation if the fact breaks the invariant."""


class Checks:
    """Dispatches each fact to the view and to the checks that subscribe to it.

    `drift_ppm` is the maximum clock drift of a node. Without `timings`, timeouts are not checked. `good` returns the
    readable snapshots of a node.
    """

    def __init__(self, ids, drift_ppm=0, timings=None, good=lambda _: ()):
        self.view = View(ids)
        self.completeness = LeaderCompleteness(self.view)
        self.ttl = TtlNeverEarly(self.view, drift_ppm)
        self.sessions = SessionReads(self.view)
        self.watches = WatchOrder(self.view)
        self.frames = WatchFrames(self.view)
        self.snapshots = SnapshotsFit(self.view, good)
        now = (lambda: 0) if timings is None else timings.now
        self.digests = DigestsAgree(self.view)
        self.handed_over = HandedOver(now)
        checks = (
            self.handed_over,
            ElectionSafety(self.view),
            Elected(self.view),
            LogMatching(self.view),
            self.completeness,
            StateMachineSafety(self.view),
            QuorumDurability(self.view),
            OwnTerm(self.view),
            Overlap(self.view),
            ReadIndexes(self.view),
            Monotonic(self.view),
            Promises(self.view),
            self.ttl,
            self.sessions,
            self.watches,
            self.frames,
            self.snapshots,
            self.digests,
            ExpectedErrors(self.view),
            *([] if timings is None else [LeadershipEnds(self.view, timings)]),
        )
        self._takers = {}
        for check in checks:
            for kind in check.wants:
                self._takers.setdefault(kind, []).append(check.take)

    def tell(self, fact):
        self.view.take(fact)
        for take in self._takers.get(type(fact), ()):
            take(fact)
        self.view.after(fact)
