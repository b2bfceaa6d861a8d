"""Clients of the etcd API that record what happens to leases, and the check of that history.

Each lease has one key. The clients do not wait for a response before they send the next keep-alive, and they renew a
lease through one node but revoke it through another. Every node has a watcher of the keys.

A time of sending is taken before the request leaves, and a time of receipt after the response has arrived. Slow clients
can therefore hide a violation, but cannot cause a false alarm.
"""

import math
from base64 import b64decode
from contextlib import ExitStack
from dataclasses import dataclass, field
from time import monotonic

from tests.etcd.api.calls import GrpcCall, call
from tests.support.nodes.real_node import until

CLOCK_RESOLUTION_S = 0.002
"""Nodes count in whole milliseconds."""


@dataclass
class Renewal:
    """A keep-alive. `ttl_s` is None without a response, and 0 if the response says that the lease is gone."""

    sent_at: float
    received_at: float = math.inf
    ttl_s: int | None = None


@dataclass
class LeaseRecord:
    """The history of one lease. The grant counts as its first renewal."""

    renewals: list[Renewal] = field(default_factory=list)
    revoke_sent_at: float = math.inf
    gone_at: float = math.inf
    """When a client first received the response to the revoke, the delete event, or the rejection of the key."""


def check_lease(lease):
    """Raise AssertionError unless every response is true at some moment between its request and its receipt."""
    acknowledged = [renewal for renewal in lease.renewals if renewal.ttl_s]
    promised_until = max(renewal.sent_at + renewal.ttl_s for renewal in acknowledged) - CLOCK_RESOLUTION_S
    alive_until = min(promised_until, lease.revoke_sent_at)
    for renewal in acknowledged:
        assert renewal.sent_at < lease.gone_at, (
            f"a keep-alive that was sent {renewal.sent_at - lease.gone_at:.3f} s after the lease was gone succeeded"
        )
    assert lease.gone_at >= alive_until, (
        f"the key was deleted {alive_until - lease.gone_at:.3f} s before the TTL of an acknowledged renewal had passed"
    )
    for renewal in lease.renewals:
        assert renewal.ttl_s != 0 or renewal.received_at >= alive_until, "a keep-alive reported a live lease as gone"


class LeaseHistory(ExitStack):
    """One keep-alive stream and one watch per node. Nothing runs in the background: call `poll` often."""

    def __init__(self, addresses, prefix):
        super().__init__()
        self.leases = {}
        self._prefix = prefix
        self._pending_renewals = {}
        """By (address, lease ID): the renewals without a response, oldest first."""
        self._streams = {address: self._open(address, "Lease/LeaseKeepAlive") for address in addresses}
        self._watches = [self._open(address, "Watch/Watch") for address in addresses]
        for watch in self._watches:
            watch.send({"create_request": {"key": prefix + b"/", "range_end": prefix + b"0", "filters": ["NOPUT"]}})
            assert watch.receive()["created"]

    def _open(self, address, method):
        stream = GrpcCall(address, method)
        self.callback(stream.close)
        return stream

    def grant(self, address, ttl_s):
        """Grant a lease, attach its key, and return its ID."""
        sent_at = monotonic()
        response = call(address, "Lease/LeaseGrant", {"TTL": ttl_s})
        lease_id = int(response["ID"])
        lease = self.leases[lease_id] = LeaseRecord([Renewal(sent_at, monotonic(), int(response["TTL"]))])
        response = call(address, "KV/Put", {"key": b"%b/%d" % (self._prefix, lease_id), "lease": lease_id})
        if "header" not in response:
            assert "lease not found" in response["message"]
            lease.gone_at = monotonic()
        return lease_id

    def renew(self, address, lease_id):
        """Send a keep-alive, without waiting for its response."""
        renewal = Renewal(monotonic())
        self.leases[lease_id].renewals.append(renewal)
        self._pending_renewals.setdefault((address, lease_id), []).append(renewal)
        self._streams[address].send({"ID": lease_id})

    def revoke(self, address, lease_id):
        """Revoke a lease, and wait for the response."""
        lease = self.leases[lease_id]
        lease.revoke_sent_at = min(lease.revoke_sent_at, monotonic())
        if "header" in call(address, "Lease/LeaseRevoke", {"ID": lease_id}):
            lease.gone_at = min(lease.gone_at, monotonic())

    def poll(self):
        """Record the responses and events that have arrived."""
        for address, stream in self._streams.items():
            while stream.is_readable(0):
                response = stream.receive()
                renewal = self._pending_renewals[address, int(response["ID"])].pop(0)
                renewal.received_at, renewal.ttl_s = monotonic(), int(response.get("TTL", 0))
        for watch in self._watches:
            while watch.is_readable(0):
                for event in watch.receive().get("events", ()):
                    lease = self.leases[int(b64decode(event["kv"]["key"]).rpartition(b"/")[2])]
                    lease.gone_at = min(lease.gone_at, monotonic())

    def finish(self):
        """Wait until every keep-alive has its response, and check the history once each key is gone."""

        def is_complete():
            self.poll()
            are_gone = all(lease.gone_at < math.inf for lease in self.leases.values())
            return are_gone and not any(self._pending_renewals.values())

        until(is_complete, "all responses, and the expiry of all leases")
        for lease in self.leases.values():
            check_lease(lease)
