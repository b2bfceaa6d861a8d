"""Generated from `aio/admin.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

The synchronous client's methods for operators: nodes, snapshots, members, users and the quota.
"""

from __future__ import annotations

from contextlib import suppress
from types import CoroutineType
from typing import Any, Literal

from danube_raft.client.core import operation
from danube_raft.client.core.final_errors import uncertain_member_change_error
from danube_raft.client.core.link import now_ms
from danube_raft.client.core.operation import (
    NodeDigest,
    NodeName,
    Paths,
    Progress,
    SnapshotInfo,
    build_request,
    build_request_without_result,
)
from danube_raft.client.core.prefix_ranking import PrefixRanking
from danube_raft.client.core.retry_policy import RETRYABLE_ERRORS
from danube_raft.client.record import (
    LockInfo,
)
from danube_raft.client.sync.channel import run_in_thread, sleep_ms
from danube_raft.client.sync.managed import finish_callback
from danube_raft.client.sync.requests import StoreBase
from danube_raft.client.value import JSON
from danube_raft.errors import (
    ClusterIdMismatch,
    NoConnection,
    PermissionDenied,
    Rejected,
    Uncertain,
)
from danube_raft.wire.arguments import USERS_PREFIX
from danube_raft.wire.client import LINEARIZABLE, STALE, Consistency
from danube_raft.wire.cluster_operations import (
    ChangeMembersOp,
    DiagnosticsOp,
    DigestOp,
    MemberReportOp,
    MembersOp,
    StatusOp,
    UsageOp,
)
from danube_raft.wire.entry import MemberChangeRecord
from danube_raft.wire.key_operations import RangeOp
from danube_raft.wire.status import (
    MemberChangeProgress,
    MemberStatus,
    NodeDiagnostics,
    NodeStatus,
    NodeUsage,
    PrefixSize,
    QuotaStatus,
)
from danube_raft.wire.user_operations import (
    AuthDisableOp,
    AuthEnableOp,
    RoleAddOp,
    RoleGrantOp,
    RoleRemoveOp,
    RoleRevokeOp,
    UserCopiesOp,
    UserCreateOp,
    UserGrantRoleOp,
    UserKeyAddOp,
    UserKeyRemoveOp,
    UserPasswordOp,
    UserRemoveOp,
    UserRevokeRoleOp,
    WhoamiOp,
)


class AdminStore(StoreBase):
    """A base class of the client. With authentication enabled, most of its methods require an admin's access key."""

    # ---------------------------------------------------------------- nodes, snapshots and digests

    def status(self, endpoint: str | None = None) -> NodeStatus:
        """Return the status report of the node at `endpoint` (`host:port`), or of any node by default."""
        return self._send(build_request(StatusOp(), lambda result: result.status), endpoint=endpoint)

    def diagnostics(self, endpoint: str | None = None) -> NodeDiagnostics:
        """Return the diagnostics of the node at `endpoint` (`host:port`), or of any node by default.

        This is the data that `danube-raft doctor` analyzes: the last minutes of activity, elections, restarts and host
        information.
        """
        return self._send(build_request(DiagnosticsOp(), lambda result: result.diagnostics), endpoint=endpoint)

    def usage(self, endpoint: str | None = None) -> NodeUsage:
        """Return the load on the node at `endpoint` (`host:port`), or on any node by default.

        A node starts collecting usage at the first call and stops 30 seconds after the last call, so the first response
        reports only watches.

        Returns:
            A dict with `clients`, `prefixes` and `slowest`, which cover the last `window_ms` milliseconds.
        """
        return self._send(build_request(UsageOp(), lambda result: result.usage), endpoint=endpoint)

    def member_report(
        self, node_id: int, report: Literal["status", "diagnostics", "usage"], endpoint: str | None = None
    ) -> dict[str, Any]:
        """Return a report of a member that this client cannot connect to. Another node fetches it over its peer link.

        Args:
            node_id: The ID of the member.
            report: The name of the method whose result to fetch.
            endpoint: The node that fetches the report. Defaults to any node.

        Raises:
            Timeout: The member did not respond.
        """
        request = build_request(MemberReportOp(node_id, report), lambda result: result.report)
        return self._send(request, endpoint=endpoint)

    def lock_list(self, prefix: str | bytes = "") -> tuple[list[LockInfo], bool]:
        """List the locks and elections under `prefix`.

        Returns:
            The locks, and whether the list is complete. In a very large store it may be incomplete.
        """
        return self._send(operation.lock_list(self._codec, prefix))

    def whoami(self) -> dict[str, Any]:
        """Return the user that this client's access key belongs to, and that user's permissions.

        In the result, `client_port` lists the public keys with which nodes authenticate to clients. For a user with
        roles, `roles` maps each role to the key, range end and access type of its permissions. `snapshot` is
        present only for a user with the snapshot permission.
        """
        return self._send(build_request(WhoamiOp(), lambda result: result.identity))

    def snapshot_take(
        self, index: int = 0, *, consistency: Consistency | None = None
    ) -> tuple[int, SnapshotInfo | None]:
        """Request a snapshot that includes the log up to `index`. Use a client with a single endpoint.

        Args:
            index: A log index. 0 means the node's applied index.
            consistency: Consistency level if `index` is 0. Defaults to the client's level. With `"linearizable"`, the
                snapshot contains every write that was acknowledged before the call. `"stale"` works without a quorum,
                also on a node that has restarted, but the snapshot may lack acknowledged writes.

        Returns:
            The index, and the snapshot's metadata. If the metadata is None, the snapshot is not ready: call this method
            again with the returned index.
        """
        if index:
            # The index alone determines what the snapshot must contain.
            return self._send(operation.snapshot_take(index), STALE)
        if (consistency or self._consistency) == LINEARIZABLE:
            self._call(operation.empty_read(), LINEARIZABLE)
        return self._send(operation.snapshot_take(index), consistency)

    def snapshot_chunk(self, meta: SnapshotInfo, offset: int) -> bytes | None:
        """Read up to 1 MiB of a snapshot file.

        All chunks must come from the same node, so use a client with a single endpoint.

        Args:
            meta: The metadata that `snapshot_take` returned.
            offset: Offset into the file in bytes.

        Returns:
            The chunk, empty bytes at the end of the file, or None if a newer snapshot has replaced the file.
        """
        return self._send(operation.snapshot_chunk(meta, offset))

    def digest(self) -> int:
        """Have every node hash its state at the same log index. Return that index, for use with `digest_reports`."""
        return self._send(build_request(DigestOp(), lambda result: result.entry_index))

    def digest_reports(self, index: int = 0, endpoint: str | None = None) -> tuple[int, list[NodeDigest]]:
        """Return the state hashes that one node has collected for a digest.

        Args:
            index: The log index that `digest` returned. 0 means the latest digest.
            endpoint: The node to query, as `host:port`. Defaults to any node.

        Returns:
            The index, and one entry for each node that has reported its hash.
        """
        return self._send(operation.digest_reports(index), endpoint=endpoint)

    def members(self) -> list[MemberStatus]:
        """List the members of the cluster, as reported by the leader.

        If the leader does not respond, another node reports its own view, in which the `match_index` of the other
        members is None.
        """
        return self._send(build_request(MembersOp(), lambda result: list(result.members)))

    def member_history(self) -> list[MemberChangeRecord]:
        """List recent membership changes, oldest first, with the time, action, node and reason of each."""
        return self._send(operation.member_history())

    # ---------------------------------------------------------------- membership changes

    def add_member(
        self,
        address: str,
        *,
        learner: bool = False,
        replace: NodeName | None = None,
        timeout_ms: int | None = None,
        progress: Progress | None = None,
    ) -> MemberChangeProgress:
        """Add a node to the cluster, and wait until it has caught up and the change is complete.

        Args:
            address: Raft address of the new node, as `host:port`.
            learner: Add the node as a learner instead of a voter.
            replace: Raft address or node ID of a member that the new node replaces.
            timeout_ms: How long to wait for the change, in milliseconds. Defaults to the client's timeout.
            progress: Called repeatedly during the wait with a dict: `waiting` describes the current step, and `entries`
                and `bytes` give the node's remaining lag, or are None.

        Returns:
            A dict with the member's `node_id` and `raft_addr`.

        Raises:
            Rejected: The call has changed nothing.
            Uncertain: The change did not complete in time, or was rejected after it may have started. The cluster may
                still complete it: call the method again to keep waiting.
        """
        op = operation.member_change_op("add", address, learner=learner, replace=replace)
        return self._change_members(op, timeout_ms, progress)

    def promote_member(
        self, node: NodeName, *, timeout_ms: int | None = None, progress: Progress | None = None
    ) -> MemberChangeProgress:
        """Promote a learner, given by its Raft address or node ID, to a voter.

        `timeout_ms`, `progress`, the result and the errors are as in `add_member`.
        """
        return self._change_members(operation.member_change_op("promote", node), timeout_ms, progress)

    def demote_member(
        self,
        node: NodeName,
        force: bool = False,
        *,
        timeout_ms: int | None = None,
        progress: Progress | None = None,
    ) -> MemberChangeProgress:
        """Demote a voter, given by its Raft address or node ID, to a learner.

        With `force`, demote it even if too few healthy voters would remain for a quorum. `timeout_ms`, `progress`, the
        result and the errors are as in `add_member`.
        """
        return self._change_members(operation.member_change_op("demote", node, force=force), timeout_ms, progress)

    def remove_member(
        self,
        node: NodeName,
        force: bool = False,
        *,
        timeout_ms: int | None = None,
        progress: Progress | None = None,
    ) -> MemberChangeProgress:
        """Permanently remove a member, given by its Raft address or node ID.

        With `force`, remove it even if too few healthy voters would remain for a quorum. `timeout_ms`, `progress`, the
        result and the errors are as in `add_member`.
        """
        return self._change_members(operation.member_change_op("remove", node, force=force), timeout_ms, progress)

    def transfer_leadership(
        self, node: NodeName | None = None, *, timeout_ms: int | None = None, progress: Progress | None = None
    ) -> MemberChangeProgress:
        """Transfer leadership to a voter, given by its Raft address or node ID.

        Without `node`, the leader chooses its successor. `timeout_ms`, `progress`, the result and the errors are as in
        `add_member`.
        """
        return self._change_members(operation.member_change_op("transfer", node), timeout_ms, progress)

    def _change_members(
        self, op: ChangeMembersOp, timeout_ms: int | None, progress: Progress | None
    ) -> MemberChangeProgress:
        timeout_ms = self._timeout_ms if timeout_ms is None else timeout_ms
        deadline = now_ms() + timeout_ms
        request = operation.change_members(op)
        call = self._call(request, timeout_ms=min(timeout_ms, self._timeout_ms))
        response = request.decode(call.fields)
        change_may_have_started = call.has_other_unsettled_attempt

        while not response["done"]:
            if response["node_id"] != 0:
                change_may_have_started = True
            if progress is not None:
                result = progress(response)
                if isinstance(result, CoroutineType):
                    finish_callback(self, result)

            sleep_ms(min(operation.MEMBER_CHANGE_POLL_INTERVAL_MS, deadline - now_ms()))
            remaining_ms = round(deadline - now_ms())
            if remaining_ms <= 0:
                raise operation.member_change_timeout_error(response, timeout_ms)

            op = operation.next_member_change_op(op, response)
            request = operation.change_members(op)
            request_timeout_ms = min(remaining_ms, self._timeout_ms)
            try:
                call = self._call(request, timeout_ms=request_timeout_ms, cluster_id=call.cluster_id)
            except (*RETRYABLE_ERRORS, NoConnection, ClusterIdMismatch) as error:
                # The leader may change during the wait. A node that has started to join continues with the next leader.
                if isinstance(error, Uncertain):
                    change_may_have_started = True
            except Rejected as error:
                if not change_may_have_started:
                    raise
                raise uncertain_member_change_error(error) from None
            else:
                response = request.decode(call.fields)
                if call.has_other_unsettled_attempt:
                    change_may_have_started = True
        return response

    # ---------------------------------------------------------------- users

    def users(self, name: str = "") -> dict[str, dict[str, Any]]:
        """Return all users, or only the user `name`.

        Admins can list all users, and any user can query itself by name. Other callers need read permission on the user
        records, which exist only for users with access keys or paths.

        Returns:
            A dict by user name. Each user has `admin`, `read`, `write` and `keys` (the public key of each key owner).
            `roles`, `has_password` and `snapshot` are present only for users that have them.
        """
        with suppress(PermissionDenied):
            return self._send(operation.user_list(name))

        records = self._list_records(RangeOp(prefix=USERS_PREFIX), consistency=None)
        users = {record.key.removeprefix(USERS_PREFIX): JSON.decode(record.raw or b"{}") for record in records}
        return {user_name: user for user_name, user in users.items() if name in ("", user_name)}

    def create_user(self, name: str, password: str | bytes | None = None) -> None:
        """Create a user without permissions.

        Args:
            name: The user name. Unlike `set_user`, this method accepts any name.
            password: A password for the etcd port, 1 to 72 bytes long. The client sends only its hash.

        Raises:
            InvalidArgument: The user already exists.
        """
        self._send(run_in_thread(operation.password_request, UserCreateOp, name, password))

    def set_password(self, name: str, password: str | bytes) -> None:
        """Set a user's password (1 to 72 bytes), and invalidate the user's tokens.

        Raises:
            InvalidArgument: The user does not exist.
        """
        self._send(run_in_thread(operation.password_request, UserPasswordOp, name, password or b""))

    def remove_password(self, name: str) -> None:
        """Remove a user's password, and invalidate the user's tokens.

        Raises:
            InvalidArgument: The user does not exist.
        """
        self._send(operation.password_request(UserPasswordOp, name, None))

    def grant_role(self, name: str, role: str) -> None:
        """Grant a role to the user `name`. The role `root` makes the user an admin.

        Raises:
            InvalidArgument: The user or the role does not exist.
        """
        self._send(build_request_without_result(UserGrantRoleOp(name=name, role=role)))

    def revoke_role(self, name: str, role: str) -> None:
        """Revoke a role from the user `name`.

        Raises:
            InvalidArgument: The user does not have the role.
        """
        self._send(build_request_without_result(UserRevokeRoleOp(name=name, role=role)))

    def set_user(
        self, name: str, read: Paths = (), write: Paths = (), *, admin: bool = False, snapshot: bool = False
    ) -> int:
        """Create a user, or replace the paths and flags of an existing user, who keeps its access keys.

        The path `/a` matches that key and all keys under `/a/`, `/a*` matches all keys that start with `/a`, and `*`
        matches all keys.

        Args:
            name: The user name.
            read: A path, or a sequence of paths, that the user may read.
            write: A path, or a sequence of paths, that the user may read and write.
            admin: Make the user an admin.
            snapshot: Allow the user to save snapshots, which contain all keys, values and password hashes.

        Returns:
            The revision of the change.
        """
        return self._send(operation.user_set(name, read, write, admin, snapshot))

    def remove_user(self, name: str) -> int:
        """Remove a user and all its access keys. Return the number of removed users (0 or 1)."""
        return self._send(build_request(UserRemoveOp(name=name), lambda result: result.removed_count))

    def add_user_key(self, name: str, holder: str, public_key: str) -> int:
        """Register an access key for a user, and return the revision of the change.

        Args:
            name: The user name.
            holder: Name of the key owner, which identifies this access key among those of the user.
            public_key: The public half of the access key, in Z85 encoding.
        """
        op = UserKeyAddOp(name=name, holder=holder, key=public_key)
        return self._send(build_request(op, lambda result: result.mod_revision))

    def remove_user_key(self, name: str, holder: str) -> int:
        """Revoke the user's access key whose owner is `holder`. Return the number of removed access keys (0 or 1)."""
        op = UserKeyRemoveOp(name=name, holder=holder)
        return self._send(build_request(op, lambda result: result.removed_count))

    # ---------------------------------------------------------------- roles

    def roles(self, role: str = "") -> dict[str, list[dict[str, Any]]]:
        """Return all roles, or only the given role. Admins can list all roles, and any user can query its own by name.

        Returns:
            The permissions of each role, by role name. A permission has `access`, `key` and `end`, in the form that
            `grant_permission` accepts.
        """
        return self._send(operation.role_list(role))

    def add_role(self, role: str) -> None:
        """Create a role without permissions.

        Raises:
            InvalidArgument: The role already exists.
        """
        self._send(build_request_without_result(RoleAddOp(role=role)))

    def remove_role(self, role: str) -> None:
        """Remove a role, and revoke it from all users.

        Raises:
            InvalidArgument: The role does not exist.
        """
        self._send(build_request_without_result(RoleRemoveOp(role=role)))

    def grant_permission(
        self,
        role: str,
        access: Literal["read", "write", "readwrite"],
        key: str | bytes,
        end: str | bytes | None = None,
        *,
        prefix: bool = False,
    ) -> None:
        """Grant a role access to a key, prefix or range, replacing any permission it has for exactly the same keys.

        Args:
            role: The role name.
            access: As in etcd, `"write"` does not include read access.
            key: The key, the prefix, or the first key of the range.
            end: End of the range, exclusive. A single zero byte means no upper bound.
            prefix: Treat `key` as a prefix. Mutually exclusive with `end`.

        Raises:
            InvalidArgument: The role does not exist, or the range is empty.
        """
        key, range_end = operation.permission_range(key, end, prefix)
        self._send(build_request_without_result(RoleGrantOp(role=role, key=key, range_end=range_end, access=access)))

    def revoke_permission(
        self, role: str, key: str | bytes, end: str | bytes | None = None, *, prefix: bool = False
    ) -> None:
        """Revoke a permission from a role. `key`, `end` and `prefix` are as in `grant_permission`.

        Raises:
            InvalidArgument: The role has no permission for exactly these keys.
        """
        key, range_end = operation.permission_range(key, end, prefix)
        self._send(build_request_without_result(RoleRevokeOp(role=role, key=key, range_end=range_end)))

    # ---------------------------------------------------------------- quota

    def quota(self, *, consistency: Consistency | None = None) -> QuotaStatus:
        """Return the store's quota and its current size. `consistency` defaults to the client's level."""
        return self._send(operation.quota(), consistency)

    def largest_prefixes(self, limit: int = 10, *, consistency: Consistency | None = None) -> list[PrefixSize]:
        """Return the `limit` prefixes that use most of the quota, largest first.

        This reads the size of every key in small pages, so the result is approximate while keys change.
        """
        ranking = self._rank_prefixes(limit, consistency)
        return ranking.result()

    def _rank_prefixes(self, limit: int, consistency: Consistency | None) -> PrefixRanking:
        ranking = PrefixRanking(limit)
        request = operation.key_sizes("", 0)
        while True:
            page = self._send(request, consistency)
            ranking.add(page.rows)
            if page.next_start is None:
                return ranking
            request = operation.key_sizes(page.next_start, page.next_start_revision)

    def set_quota(self, quota_bytes: int) -> QuotaStatus:
        """Change the quota on all nodes.

        A quota below the current size discards nothing. Writes that need space then fail with `NoSpace`, while reads
        and deletes continue.

        Args:
            quota_bytes: The new quota, from 1 MiB to 1024 GiB.

        Returns:
            The new and the previous quota, and the size of the store at the change.

        Raises:
            InvalidArgument: The quota is out of range.
        """
        return self._send(operation.set_quota(quota_bytes))

    # ---------------------------------------------------------------- copies of user records

    def disable_user_copies(self) -> int:
        """Stop copying user records to `/users/`, and delete the existing copies.

        A cluster at feature level 10 has no copies, so the call changes nothing there.

        Returns:
            The number of deleted copies.
        """
        return self._send(build_request(UserCopiesOp(enabled=False), lambda result: result.changed_count))

    # ---------------------------------------------------------------- authentication

    def enable_auth(self) -> None:
        """Enable authentication on the etcd port, which then requires a password or a client certificate.

        Without a cluster key, a node's TCP client port then rejects every request, even `disable_auth`.
        Waits until every member has confirmed a feature level that supports authentication.

        Raises:
            InvalidArgument: The user `root` does not have the role `root`, or a node without a cluster key is reachable
                from other hosts.
            Timeout: A member has not confirmed the level. The message names the member.
        """
        self._send(build_request_without_result(AuthEnableOp()))

    def disable_auth(self) -> None:
        """Disable authentication on the etcd port.

        A cluster with a cluster key still requires credentials.
        """
        self._send(build_request_without_result(AuthDisableOp()))

    def auth_status(self) -> dict[str, Any]:
        """Return the authentication status of the etcd port. Requires a quorum.

        Returns:
            A dict with `enabled`, and with `revision`, which counts changes to passwords and roles.
        """
        # A node reports its own state. The read makes it catch up, and the store stays with a node that has responded.
        self._send(operation.empty_read(), LINEARIZABLE)
        status = self.status()
        return {"enabled": status.get("auth_enabled", False), "revision": status.get("auth_revision", 1)}
