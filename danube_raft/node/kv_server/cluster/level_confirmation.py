"""Holds back `auth_enable` until every member has confirmed that it has reached feature level 3 or higher.

Below level 3, a node proposes the write of an anonymous etcd client without a credential, as if an admin had sent it. A
member that missed the rise of the level would keep doing so, and the other replicas would apply those transactions
although authentication is enabled.

    a member confirms  ⇒  it has applied the rise, and no batch that it created before can be applied any more

- From level 4 on, the state lists the members that have yet to confirm (`Machine.unconfirmed_members`). Each confirms
  once, with a command, so a member that fails later does not block `auth_enable`. A rise from level 3 needs
  confirmation too, because the leader may propose it on reports that precede the rise to level 3.
- Level 3 has no such command. A report for a digest that follows the rise counts as confirmation.
- A node that joins later, including the replacement of a member, needs no confirmation. It accepts no anonymous write
  before it has applied the entry that adds it (`admission.py`), and that entry follows the rise.

The rejection is `Timeout`, which clients retry until their deadline.
"""

from __future__ import annotations

from functools import partial

from danube_raft.errors import Timeout
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.cluster.level_raiser import describe_members
from danube_raft.node.kv_server.data.batch import Batch
from danube_raft.node.kv_server.data.writes import WriteService
from danube_raft.node.kv_server.service import Replica, RequestHandler, Service
from danube_raft.wire import features
from danube_raft.wire.client import UNCONFIRMED_FEATURE_LEVEL
from danube_raft.wire.cluster_operations import ConfirmFeatureLevelOp, DigestOp
from danube_raft.wire.entry import Entry
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS

CONFIRMATION_CHECK_INTERVAL_MS = 100
"""Interval between checks while this node has yet to confirm."""
MIN_DIGEST_INTERVAL_MS = 1_000
"""Minimum interval between the digests that `auth_enable` requests at level 3."""


class LevelConfirmation(Service):
    """Confirms the feature level for this node, and holds back `auth_enable`."""

    def __init__(self, replica: Replica, write_service: WriteService) -> None:
        self._replica = replica
        self._write_service = write_service
        self._auth_level_reached_index: int | None = None
        """The applied index at which this process first had a state at `features.ACCOUNTS` or higher."""
        self._writes_pending_at_level_raise: list[Batch] = []
        """The batches that were not applied at that time."""
        self._digest_reporter_ids: set[int] = set()
        """The nodes that have reported a digest after that index."""
        self._next_confirmation_at = 0
        self._next_digest_request_at = 0

    def start(self, now: int) -> None:  # noqa: ARG002
        self.subscribe_to_applied_entries()

    def entry_applied(self, entry: Entry, now: int) -> None:  # noqa: ARG002
        self._track_feature_level()

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        self._track_feature_level()

    def _track_feature_level(self) -> None:
        machine = self._replica.machine
        if machine.feature_level >= features.ACCOUNTS and self._auth_level_reached_index is None:
            self._auth_level_reached_index = machine.applied_index
            self._writes_pending_at_level_raise = self._write_service.batches.unapplied()
        if machine.feature_level >= features.LEVEL_CONFIRMATION:
            self.wake()

    def _has_writes_from_before_raise(self) -> bool:
        """Whether a batch from before the rise is pending. A later batch does not cancel it, but renumbers it."""
        if self._writes_pending_at_level_raise:
            unapplied_batches = set(self._write_service.batches.unapplied())
            self._writes_pending_at_level_raise = [
                batch for batch in self._writes_pending_at_level_raise if batch in unapplied_batches
            ]
        return bool(self._writes_pending_at_level_raise)

    def tick(self, now: int) -> None:
        """Propose this node's confirmation if the state lacks it."""
        must_confirm_feature_level = self._replica.identity.node_id in self._replica.machine.unconfirmed_members
        self.subscribe_to_applied_entries(must_confirm_feature_level)
        if not must_confirm_feature_level:
            return
        if now >= self._next_confirmation_at and self._replica.caught_up and not self._has_writes_from_before_raise():
            self._next_confirmation_at = now + MAX_REQUEST_DURATION_MS
            self._write_service.propose(ConfirmFeatureLevelOp())
        self.wake(now + CONFIRMATION_CHECK_INTERVAL_MS)

    def _is_confirmed_by_digest(self) -> bool:
        return features.ACCOUNTS <= self._replica.machine.feature_level < features.LEVEL_CONFIRMATION

    def can_report_digest(self) -> bool:
        """Whether this node may report a digest, which counts as its confirmation at level 3."""
        return not self._is_confirmed_by_digest() or not self._has_writes_from_before_raise()

    def record_reports(self, index: int) -> None:
        """Process new reports for the digest at `index`."""
        if self._auth_level_reached_index is not None and index > self._auth_level_reached_index:
            self._digest_reporter_ids.update(self._replica.machine.digests.reports_at(index))

    def guard(self, write: RequestHandler) -> RequestHandler:
        """Return a handler that passes `auth_enable` to `write`, or raises Timeout if a member has yet to confirm."""
        return partial(self._write_if_confirmed, write)

    def _write_if_confirmed(self, write: RequestHandler, request: ClientRequest, now: int) -> None:
        machine = self._replica.machine
        needs_digest = self._is_confirmed_by_digest()
        unconfirmed_member_ids = (
            machine.member_ids - self._digest_reporter_ids if needs_digest else machine.unconfirmed_members
        )
        if not unconfirmed_member_ids or machine.users.accounts.is_enabled:
            write(request, now)
            return

        if needs_digest and now >= self._next_digest_request_at:
            self._next_digest_request_at = now + MIN_DIGEST_INTERVAL_MS
            self._write_service.propose(DigestOp())
        members = describe_members(machine, unconfirmed_member_ids)
        raise Timeout(
            f"authentication was not enabled: still waiting for {members} to confirm "
            f"feature level {machine.feature_level}, because a member below level {features.ACCOUNTS} would "
            "keep serving anonymous clients. Start or reconnect each such member, or remove it, and try again",
            UNCONFIRMED_FEATURE_LEVEL,
        )
