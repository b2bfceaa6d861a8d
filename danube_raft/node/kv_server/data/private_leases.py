"""Serves `private_leases`. A record shows only a lease ID, but a copy must leave the lease of a client alone."""

from __future__ import annotations

from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica
from danube_raft.wire.byte_key import to_key
from danube_raft.wire.lease_operations import PrivateLeasesOp, PrivateLeasesResult
from danube_raft.wire.records import LEASE


def find_private_leases(replica: Replica, request: ClientRequest) -> tuple[PrivateLeasesResult, int]:
    """Return the result, and the number of visited keys."""
    machine = replica.machine
    records = [machine.history.records.get(to_key(key)) for key in request.parse(PrivateLeasesOp).keys]
    leases = [None if record is None else machine.leases.get(record[LEASE]) for record in records]
    return PrivateLeasesResult(tuple([lease.id if lease and lease.private else 0 for lease in leases])), len(records)
