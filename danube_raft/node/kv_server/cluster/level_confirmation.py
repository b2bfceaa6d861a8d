"""Holds back `auth_enable` until every member has confirmed that it has left the level at which clusters bootstrap.

Below level 3, a node of 0.11.0 proposes the write of an anonymous etcd client without a credential, as if an admin had
sent it. If it missed the rise of the level, the replicas would apply such writes although authentication is enabled.

    a member confirms  ⇒  it has applied the rise, and no such write of it can be applied any more

This release proposes no such write, and any batch of a node supersedes those of its earlier boots. The state lists the
members that have yet to confirm. Each confirms once, so a member that fails later does not block `auth_enable`.

Nodes of 0.12.0 wait for these confirmations too, and a member of 0.11.0 is still admitted (`NodeInfo.is_too_old`).
"""

from __future__ import annotations

from functools import partial

from danube_raft.errors import Timeout
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.cluster.level_raiser import describe_members
from danube_raft.node.kv_server.data.writes import WriteService
from danube_raft.node.kv_server.service import Replica, RequestHandler, Service
from danube_raft.wire.client import UNCONFIRMED_FEATURE_LEVEL
from danube_raft.wire.cluster_operations import ConfirmFeatureLevelOp
from danube_raft.wire.features import MIN_FEATURE_LEVEL
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS

CONFIRMATION_CHECK_INTERVAL_MS = 100
"""Interval between checks while this node has yet to confirm."""


class LevelConfirmation(Service):
    """Confirms the feature level for this node, and holds back `auth_enable`."""

    def __init__(self, replica: Replica, write_service: WriteService) -> None:
        self._replica = replica
        self._write_service = write_service
        self._next_confirmation_at = 0

    def start(self, now: int) -> None:  # noqa: ARG002
        self.subscribe_to_applied_entries()

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        self.wake()

    def tick(self, now: int) -> None:
        """Propose this node's confirmation if the state lacks it."""
        machine = self._replica.machine
        must_confirm = self._replica.identity.node_id in machine.unconfirmed_members
        self.subscribe_to_applied_entries(must_confirm or machine.feature_level < MIN_FEATURE_LEVEL)
        if not must_confirm:
            return
        if now >= self._next_confirmation_at and self._replica.caught_up:
            self._next_confirmation_at = now + MAX_REQUEST_DURATION_MS
            self._write_service.propose(ConfirmFeatureLevelOp())
        self.wake(now + CONFIRMATION_CHECK_INTERVAL_MS)

    def guard(self, write: RequestHandler) -> RequestHandler:
        """Return a handler that passes `auth_enable` to `write`, or raises Timeout if a member has yet to confirm."""
        return partial(self._write_if_confirmed, write)

    def _write_if_confirmed(self, write: RequestHandler, request: ClientRequest, now: int) -> None:
        machine = self._replica.machine
        if machine.unconfirmed_members and not machine.users.accounts.is_enabled:
            raise Timeout(
                "authentication was not enabled: still waiting for "
                f"{describe_members(machine, machine.unconfirmed_members)} to confirm feature level "
                f"{machine.feature_level}, because a member that has missed its rise could keep serving anonymous "
                "clients. Start or reconnect each such member, or remove it, and try again",
                UNCONFIRMED_FEATURE_LEVEL,
            )
        write(request, now)
