"""Decides how long a renewal keeps its batch open, so that the renewals of idle clients share log entries.

A *sender* is a native connection, or a user and host of the etcd port. The delay grows with the number of senders,
because a few senders would rarely meet in a batch. `node/renewal_delay.py` limits it for each renewal.

Each renewal remains a command of its own, with its own session, permissions and usage statistics.
"""

from __future__ import annotations

from collections import OrderedDict

from danube_raft.kv.machine import Machine
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.renewal_delay import choose_renewal_delay_ms
from danube_raft.wire.lease_operations import LeaseKeepAliveOp

MAX_DELAY_MS = 25
"""Half of the time after which a native client may send its renewal to a second node."""
MAX_REQ_DELAY_MS = 200
"""The limit for a plain REQ socket with a timeout of at least `MIN_REQ_TIMEOUT_MS`."""
MIN_REQ_TIMEOUT_MS = 20_000
"""A plain REQ socket with such a timeout waits longer. It also counts as idle on the new connection of a failover."""
SENDERS_PER_DELAY_MS = 10
MAX_SENDERS = 50_000
MAX_SENDER_IDLE_MS = 120_000


class RenewalPacer:
    """The senders that have recently renewed a lease at this node."""

    def __init__(self) -> None:
        self._renewed_at_by_sender: OrderedDict[int, int] = OrderedDict()
        """Oldest first. A sender is stored as a hash, because an envelope can be as large as a frame."""

    def choose_delay_ms(self, request: ClientRequest, machine: Machine, cluster_time_ms: int, now: int) -> int:
        """Record a `lease_keep_alive` request, and return how long it may wait."""
        sender = request.envelope if request.is_from_etcd_port else request.envelope[0]
        idle_ms = self._record_sender(hash(sender), now)

        max_delay_ms = MAX_DELAY_MS
        if len(request.envelope) == 2 and request.deadline - request.arrived_at >= MIN_REQ_TIMEOUT_MS:
            max_delay_ms = MAX_REQ_DELAY_MS
            idle_ms = idle_ms or MAX_SENDER_IDLE_MS
        delay_ms = min(
            max_delay_ms,
            len(self._renewed_at_by_sender) // SENDERS_PER_DELAY_MS,
            choose_renewal_delay_ms(idle_ms, request.deadline - now),
        )
        if not delay_ms:
            return 0

        leases = map(machine.leases.get, request.parse(LeaseKeepAliveOp).leases)
        due_ms = min((0 if lease is None else lease.deadline_ms - lease.ttl_ms // 2 for lease in leases), default=0)
        return min(delay_ms, choose_renewal_delay_ms(idle_ms, due_ms - cluster_time_ms))

    def _record_sender(self, sender: int, now: int) -> int:
        """Return the time since the sender's previous renewal, or 0 for a new sender."""
        senders = self._renewed_at_by_sender
        idle_ms = max(1, now - senders.pop(sender)) if sender in senders else 0
        senders[sender] = now
        while len(senders) > MAX_SENDERS or now - next(iter(senders.values())) > MAX_SENDER_IDLE_MS:
            senders.popitem(last=False)
        return idle_ms
