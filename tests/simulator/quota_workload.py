"""An admin who changes the quota at random, often to about the current size of the store, so that the store fills up.

Simulated states are far smaller than the lowest quota, so the simulation lifts that bound. Each node also has a
different setting `quota_bytes`, and the nodes race to store it. `checks/quota.py` defines the invariants.
"""

from collections import Counter

from danube_raft.node.handler import SUPERUSER, pack_caller
from danube_raft.wire.client import pack_request
from tests.simulator.checks.facts import QuotaLowered
from tests.simulator.schedule import MS, SECOND

QUOTA_ADMIN_ENVELOPE = (b"quota-admin", pack_caller(SUPERUSER), b"")
AMPLE_QUOTA_BYTES = 1 << 30
"""No simulated state reaches a quota of this size or more."""
MEAN_PAUSE_US = 400 * MS
REQUEST_TIMEOUT_MS = 500
MAX_COMMIT_US = 3 * SECOND
"""An upper bound on the time that an in-flight change takes to commit after the faults end."""


class QuotaWorkload:
    """The admin. It ignores responses, because the check reads the committed log."""

    def __init__(self, scheduler, rng, fleet, report_fact):
        self.counts = Counter()
        self._schedule = scheduler
        self._rng = rng
        self._fleet = fleet
        self._report_fact = report_fact
        self._is_running = False
        self._healed_at = None
        self._request_count = 0

    def start(self):
        self._is_running = True
        self._schedule_next_change()

    def heal(self):
        """From here on, only raise a quota that is too low."""
        self._healed_at = self._schedule.now

    def stop(self):
        self._is_running = False

    def is_quota_ample(self):
        """Whether the quota will reject no further write."""
        if not self._is_running:
            return True
        return self._schedule.now > self._healed_at + MAX_COMMIT_US and all(
            node.machine.quota_bytes >= AMPLE_QUOTA_BYTES for node in self._fleet.active_nodes if node.is_serving
        )

    def _schedule_next_change(self):
        self._schedule.after(1 + round(self._rng.expovariate(1 / MEAN_PAUSE_US)), self._change_quota)

    def _change_quota(self):
        if not self._is_running:
            return
        self._schedule_next_change()
        nodes = [node for node in self._fleet.active_nodes if node.is_serving]
        if not nodes:
            return
        node = self._rng.choice(nodes)
        if node.machine.quota_bytes < AMPLE_QUOTA_BYTES:
            self._send(node, AMPLE_QUOTA_BYTES + self._rng.randrange(AMPLE_QUOTA_BYTES))
        elif self._healed_at is None and self._rng.random() < 0.5:
            self._report_fact(QuotaLowered())
            self._send(node, max(1, node.machine.quota_used_bytes + self._rng.choice((-2_000, 0, 1, 100, 1_000))))

    def _send(self, node, quota_bytes):
        self._request_count += 1
        body = pack_request("quota_set", self._request_count, quota_bytes, timeout_ms=REQUEST_TIMEOUT_MS)
        node.receive_from_client(QUOTA_ADMIN_ENVELOPE, body)
