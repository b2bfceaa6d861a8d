"""Publishes this node's etcd client URL, so that any node can list the URLs of all members.

It also announces whether this node is exposed, which prevents enabling authentication. Both values are part of the
replicated state. The node proposes them whenever the state differs from its configuration.
"""

from __future__ import annotations

from danube_raft.node.kv_server.data.writes import WriteService
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.wire.cluster_operations import AnnounceOp
from danube_raft.wire.commands import build_command
from danube_raft.wire.features import MIN_FEATURE_LEVEL

ETCD_URL_CHECK_INTERVAL_MS = 1_000
"""Interval between checks until the replicated state has this node's current address."""


class EtcdUrlAnnouncer(Service):
    """Compares the replicated state with the configuration after each role change and installed snapshot."""

    def __init__(self, replica: Replica, write_service: WriteService) -> None:
        self._replica = replica
        self._write_service = write_service
        self._etcd_url = replica.config.etcd_url

    def role_changed(self, now: int) -> None:
        self.wake(now + ETCD_URL_CHECK_INTERVAL_MS)

    def state_replaced(self, now: int) -> None:
        self.wake(now + ETCD_URL_CHECK_INTERVAL_MS)

    def tick(self, now: int) -> None:
        """Propose an announcement if the state differs from the configuration."""
        machine = self._replica.machine
        role = self._replica.role
        node_id = self._replica.identity.node_id
        is_reachable_without_key = self._replica.config.is_exposed
        is_url_announced = machine.etcd_urls.get(node_id, "") == self._etcd_url
        is_announced_as_exposed = node_id in machine.users.accounts.exposed_members
        if is_url_announced and is_announced_as_exposed == is_reachable_without_key:
            return

        if role.is_member and self._replica.leader_id and machine.feature_level >= MIN_FEATURE_LEVEL:
            self._write_service.propose_command(
                build_command(AnnounceOp(self._etcd_url, is_reachable_without_key), min_count=2)
            )
        self.wake(now + ETCD_URL_CHECK_INTERVAL_MS)
