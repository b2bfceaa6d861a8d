"""The methods of the asynchronous store for operators: nodes, members, snapshots, digests, users and roles."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from danube_raft.client.aio.channel import in_thread, pause
from danube_raft.client.aio.requests import AsyncRequests
from danube_raft.client.core import operation
from danube_raft.client.core.link import now_ms
from danube_raft.client.core.operation import (
    MemberAnswer,
    NodeDigest,
    NodeName,
    Paths,
    Progress,
    Range,
    Request,
    SavedMeta,
    number,
)
from danube_raft.client.record import LockInfo
from danube_raft.client.value import JSON
from danube_raft.errors import (
    ClusterIdMismatch,
    NoConnection,
    NoLeader,
    PermissionDenied,
    Uncertain,
)
from danube_raft.wire.client import LINEARIZABLE
from danube_raft.wire.entry import Change


class AsyncAdministration(AsyncRequests):
    """What an operator does with a cluster. Most of it needs the key of an admin, if the cluster has keys."""

    async def status(self, endpoint: str | None = None) -> dict[str, Any]:
        """The status of the node at `endpoint`, or of any node."""
        return await self._send(Request("status", (), lambda result: dict(result[0])), None, endpoint)

    async def diagnostics(self, endpoint: str | None = None) -> dict[str, Any]:
        """What `danube-raft doctor` knows of the node at `endpoint`, or of any node: its last minutes, elections, restarts and host."""
        return await self._send(Request("diagnostics", (), lambda result: dict(result[0])), None, endpoint)

    async def usage(self, endpoint: str | None = None) -> dict[str, Any]:
        """The load on the node at `endpoint`, or on any node: `clients`, `prefixes` and `slowest`, within the last `window_ms`.

        A node counts from the first call on, until half a minute after the last one. So the first answer has only the watches.
        """
        return await self._send(Request("usage", (), lambda result: dict(result[0])), None, endpoint)

    async def lock_list(self, prefix: str | bytes = "") -> tuple[list[LockInfo], bool]:
        """The locks and elections below a prefix, as one node knows them; and whether these are all, which a huge store may not find out."""
        return await self._send(operation.locks(self._codec, prefix))

    async def whoami(self) -> dict[str, Any]:
        """Whose key this store has, and what that user may do. `client_port`: the public keys that nodes prove to clients.

        A user with roles also has `roles`: by role, the key, range end and access of each permission.
        """
        return await self._send(Request("whoami", (), lambda result: dict(result[0])))

    async def snapshot_take(self, index: int = 0) -> tuple[int, SavedMeta | None]:
        """Request a snapshot that reaches an index of the log (0: the applied index of the node).

        Returns that index, and the snapshot or None. If it is None, call this again with the index.
        """
        return await self._send(operation.snapshot_take(index))

    async def snapshot_chunk(self, meta: SavedMeta, offset: int) -> bytes | None:
        """Read up to 1 MiB of a snapshot's file. Empty after its end; None if a newer snapshot has replaced it.

        All chunks must come from one node, so open a store with one endpoint.
        """
        return await self._send(operation.snapshot_chunk(meta, offset))

    async def digest(self) -> int:
        """Make every node hash its state at one index of the log. Returns that index for `digest_reports`."""
        return await self._send(Request("digest", (), number))

    async def digest_reports(
        self, index: int = 0, endpoint: str | None = None
    ) -> tuple[int, list[NodeDigest]]:
        """The hashes at an index (0: at that of the newest digest) that the node at `endpoint`, or any node, knows.

        Returns the index, and one row for each node that has reported its hash.
        """
        return await self._send(operation.digest_reports(index), None, endpoint)

    async def members(self) -> list[dict[str, Any]]:
        """The members of the cluster as the leader knows them; if it does not answer, as another node knows them.

        That node does not know how far the others are: their `match_index` is None.
        """
        return await self._send(Request("members", (), lambda result: list(result[0])))

    async def member_history(self) -> list[Change]:
        """The last changes of the members, the newest last: when, what, which node and why."""
        return await self._send(
            Request("member_history", (), lambda result: [Change(*row[:5]) for row in result[0]])
        )

    # ---------------------------------------------------------------- changes of the members

    async def add_member(
        self,
        address: str,
        *,
        learner: bool = False,
        replace: NodeName | None = None,
        timeout_ms: int | None = None,
        progress: Progress | None = None,
    ) -> MemberAnswer:
        """Add the node at a Raft address as a voter, or as a learner, once it has the data. `replace` names the member that it
        replaces.

        This and the other changes wait until the change is done, and return the node's `node_id` and `raft_addr`. A node is
        named by its Raft address or its node id. `progress` is called while they wait. After `timeout_ms` (by default that of
        the store) they raise Uncertain, since the cluster may still finish the change: call the method again to wait for it.
        """
        request = operation.change_members("add", address, learner=learner, replace=replace)
        return await self._change(request, timeout_ms, progress)

    async def promote_member(
        self, node: NodeName, *, timeout_ms: int | None = None, progress: Progress | None = None
    ) -> MemberAnswer:
        """Make a learner a voter."""
        return await self._change(operation.change_members("promote", node), timeout_ms, progress)

    async def demote_member(
        self,
        node: NodeName,
        force: bool = False,
        *,
        timeout_ms: int | None = None,
        progress: Progress | None = None,
    ) -> MemberAnswer:
        """Make a voter a learner. `force`: even if too few healthy voters are left for a majority."""
        return await self._change(operation.change_members("demote", node, force=force), timeout_ms, progress)

    async def remove_member(
        self,
        node: NodeName,
        force: bool = False,
        *,
        timeout_ms: int | None = None,
        progress: Progress | None = None,
    ) -> MemberAnswer:
        """Remove a member for good. `force`: even if too few healthy voters are left for a majority."""
        return await self._change(operation.change_members("remove", node, force=force), timeout_ms, progress)

    async def transfer_leadership(
        self, node: NodeName | None = None, *, timeout_ms: int | None = None, progress: Progress | None = None
    ) -> MemberAnswer:
        """Make a voter the leader; without `node`, the leader chooses one."""
        return await self._change(operation.change_members("transfer", node), timeout_ms, progress)

    async def _change(
        self, request: Request[MemberAnswer], timeout_ms: int | None, progress: Progress | None
    ) -> MemberAnswer:
        timeout_ms = self._timeout_ms if timeout_ms is None else timeout_ms
        deadline = now_ms() + timeout_ms
        call = await self._call(request, None, None, min(timeout_ms, self._timeout_ms))
        assert call.result is not None
        answer = request.read(call.result)
        while not answer["done"]:
            if progress is not None:
                progress(answer)
            await pause(min(operation.CHANGE_AGAIN_MS, deadline - now_ms()))
            left_ms = round(deadline - now_ms())
            if left_ms <= 0:
                raise operation.not_done(answer, timeout_ms)
            request = operation.repeated(request, answer)
            # The leader may change meanwhile. A node that has begun to join continues with the next leader.
            with suppress(NoConnection, NoLeader, ClusterIdMismatch, Uncertain):
                left_ms = min(left_ms, self._timeout_ms)
                answer = await self._send(request, None, None, left_ms, call.cluster_id)
        return answer

    # ---------------------------------------------------------------- users

    async def users(self, name: str = "") -> dict[str, dict[str, Any]]:
        """All users by name, or only the named user: `admin`, `read`, `write`, and `keys` with the public key of each key owner.

        `roles` and `has_password` are present for users who have them. Admins see all users, and any user sees itself by name. Other callers
        need permission to read the users' records, which exist only for users with access keys or paths.
        """
        status = await self.status()
        if operation.has_roles(status):
            with suppress(PermissionDenied):
                return await self._send(operation.user_list(name))
        prefix = operation.users_prefix(status)
        found = await self._listed(Range(prefix), None)
        users = {record.key.removeprefix(prefix): JSON.decode(record.raw or b"{}") for record in found}
        return {each: user for each, user in users.items() if name in ("", each)}

    async def create_user(self, name: str, password: str | bytes | None = None) -> None:
        """Add a user with any name and without permissions. Raises InvalidArgument if the user exists.

        The password has 1 to 72 bytes and is for the etcd port. Only its hash is sent.
        """
        await self._send(await in_thread(operation.with_password, "user_create", name, password))

    async def set_password(self, name: str, password: str | bytes) -> None:
        """Set the password of a user, which invalidates its tokens. Raises InvalidArgument if the user does not exist."""
        await self._send(await in_thread(operation.with_password, "user_password", name, password or b""))

    async def remove_password(self, name: str) -> None:
        """Remove the password of a user, which invalidates its tokens. Raises InvalidArgument if the user does not exist."""
        await self._send(operation.with_password("user_password", name, None))

    async def grant_role(self, name: str, role: str) -> None:
        """Grant a role to a user. The role `root` makes the user an admin. Raises InvalidArgument if either does not exist."""
        await self._send(operation.plain("user_grant_role", name, role))

    async def revoke_role(self, name: str, role: str) -> None:
        """Revoke a role from a user. Raises InvalidArgument if the user does not have the role."""
        await self._send(operation.plain("user_revoke_role", name, role))

    async def set_user(self, name: str, read: Paths = (), write: Paths = (), *, admin: bool = False) -> int:
        """Add a user, or replace the rights of one, who keeps its keys. Returns the revision.

        `/a` is that key and all keys below `/a/`, `/a*` every key that begins with `/a`, `*` every key. Who may write may also read.
        """
        return await self._send(operation.user_set(name, read, write, admin))

    async def remove_user(self, name: str) -> int:
        """Remove a user with all its keys. Returns the number of removed users: 0 or 1."""
        return await self._send(Request("user_remove", (name,), number))

    async def add_user_key(self, name: str, holder: str, public_key: str) -> int:
        """Let the holder of a key (in Z85) act as that user. Returns the revision."""
        return await self._send(Request("user_key_add", (name, holder, public_key), number))

    async def remove_user_key(self, name: str, holder: str) -> int:
        """Refuse that key from now on. Returns the number of removed keys: 0 or 1."""
        return await self._send(Request("user_key_remove", (name, holder), number))

    # ---------------------------------------------------------------- roles

    async def roles(self, role: str = "") -> dict[str, list[dict[str, Any]]]:
        """All roles by name, or only the named role. Each permission has `access`, `key` and `end`, as `grant_permission` takes them.

        Admins see all roles, and any user sees its own roles by name.
        """
        return await self._send(operation.role_list(role)) if operation.has_roles(await self.status()) else {}

    async def add_role(self, role: str) -> None:
        """Add a role without permissions. Raises InvalidArgument if the role exists."""
        await self._send(operation.plain("role_add", role))

    async def remove_role(self, role: str) -> None:
        """Remove a role, and revoke it from its users. Raises InvalidArgument if the role does not exist."""
        await self._send(operation.plain("role_remove", role))

    async def grant_permission(
        self,
        role: str,
        access: str,
        key: str | bytes,
        end: str | bytes | None = None,
        *,
        prefix: bool = False,
    ) -> None:
        """Grant a role `read`, `write` or `readwrite` access to a key, a prefix, or the keys from `key` up to but excluding `end`.

        As in etcd, `write` does not include reading, and a zero byte as `end` means no end. This replaces the role's permission for exactly
        the same keys. Raises InvalidArgument if the role does not exist or the range is empty.
        """
        await self._send(operation.plain("role_grant", role, *operation.bounds(key, end, prefix), access))

    async def revoke_permission(
        self, role: str, key: str | bytes, end: str | bytes | None = None, *, prefix: bool = False
    ) -> None:
        """Revoke a permission of a role. Raises InvalidArgument unless it was granted for exactly these keys."""
        await self._send(operation.plain("role_revoke", role, *operation.bounds(key, end, prefix)))

    # ---------------------------------------------------------------- authentication

    async def enable_auth(self) -> None:
        """Require a password or a certificate on the etcd port.

        Raises InvalidArgument unless the user `root` has the role `root`, or if other hosts can reach a node that has no cluster key.
        """
        await self._send(operation.plain("auth_enable"))

    async def disable_auth(self) -> None:
        """Stop requiring credentials on the etcd port. A cluster with a cluster key still requires them from other hosts."""
        await self._send(operation.plain("auth_disable"))

    async def auth_status(self) -> dict[str, Any]:
        """`enabled`: whether authentication is enabled. `revision` counts the changes of passwords and roles. Requires a quorum."""
        # A node reports its own state. The read makes it catch up, and the store stays with a node that has responded.
        await self._send(operation.present(), LINEARIZABLE)
        status = await self.status()
        return {"enabled": status.get("auth_enabled", False), "revision": status.get("auth_revision", 1)}
