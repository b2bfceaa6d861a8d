"""The users and roles that `import --from-etcd` copies.

- etcd's API reveals no password hashes, so copied users have no password.
- A user or role that differs from etcd's is changed only if this run wrote it and nothing else has changed it since.
  Any other is kept and reported. A kept role is not granted to any user, because its permissions differ from those in
  etcd.
- Authentication is never enabled here, because no user could log in.
- A failure does not stop the import of the keys. It is reported, and counts as an omission.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Literal, TypeVar, cast

from danube_raft.errors import InvalidArgument, PermissionDenied
from danube_raft.kv.accounts import ROOT, Permission
from danube_raft.wire.byte_key import key_bytes

from ..output import escape_controls
from .etcd_server import PERMISSION_DENIED, UNIMPLEMENTED, EtcdMethod, EtcdRequestError, Message, decode_bytes_field

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore

    from .etcd_client import EtcdClient

AUTH_STATUS = EtcdMethod("/etcdserverpb.Auth/AuthStatus", "auth/status")
USER_LIST = EtcdMethod("/etcdserverpb.Auth/UserList", "auth/user/list")
USER_GET = EtcdMethod("/etcdserverpb.Auth/UserGet", "auth/user/get")
ROLE_LIST = EtcdMethod("/etcdserverpb.Auth/RoleList", "auth/role/list")
ROLE_GET = EtcdMethod("/etcdserverpb.Auth/RoleGet", "auth/role/get")

T = TypeVar("T")
PermissionsByRole = dict[str, frozenset[Permission]]
RolesByUser = dict[str, frozenset[str]]
"""By user: its roles."""


class UserCopy:
    """Copies the users and roles of one etcd, once or repeatedly."""

    def __init__(self, source: EtcdClient, store: MetadataStore, dry_run: bool = False) -> None:
        self._dry_run = dry_run
        self._source = source
        self._store = store
        self._written_roles: PermissionsByRole = {}
        self._written_users: RolesByUser = {}
        self._skip_reasons: dict[str, str] = {}
        self.report: dict[str, Any] = {}
        """The result of the last `synchronize`; empty if etcd has no users or roles."""

    def synchronize(self) -> None:
        """Copy the current users and roles."""
        self._skip_reasons = {}
        is_auth_enabled = self._is_auth_enabled()
        copy_result = {}
        try:
            roles, users = self._read_etcd_accounts()
            copy_result = self._write_accounts(roles, users) if roles or users else {}
        except EtcdRequestError as error:
            if error.code == PERMISSION_DENIED:
                is_auth_enabled = True
                self._skip_reasons["users and roles"] = "reading them from etcd requires the root role"
            elif error.code != UNIMPLEMENTED:
                self._skip_reasons["users and roles"] = f"etcd: {error}"
        except PermissionDenied as error:
            self._skip_reasons["users and roles"] = error.message

        self.report = {}
        if copy_result or self._skip_reasons:
            empty_report: dict[str, Any] = {"users": [], "roles": [], "need_password": []}
            self.report = (
                empty_report | copy_result | {"not_copied": self._skip_reasons, "enabled_in_etcd": is_auth_enabled}
            )

    def report_lines(self) -> Iterator[str]:
        """The report as text."""
        report = self.report
        if not report:
            return
        yield f"users {len(report['users'])}, roles {len(report['roles'])}"
        yield from (
            escape_controls(f"not copied: {subject}: {reason}") for subject, reason in report["not_copied"].items()
        )
        names = escape_controls(", ".join(report["need_password"]))
        if names:
            yield (
                f"users without a password: {names}; unless they use certificates, run `danube-raft user password set "
                "USER`"
            )

        if report["enabled_in_etcd"] is None:
            yield "etcd does not report whether authentication is enabled; the import does not enable it here"
        elif report["enabled_in_etcd"]:
            yield "authentication is enabled in etcd; the import does not enable it here: run `danube-raft auth enable`"
        else:
            yield "authentication is disabled in etcd"

    def _is_auth_enabled(self) -> bool | None:
        try:
            return bool(self._source.call(AUTH_STATUS).get("enabled"))
        except EtcdRequestError:
            # etcd 3.4 lacks this call.
            return None

    def _read_etcd_accounts(self) -> tuple[PermissionsByRole, RolesByUser]:
        call = self._source.call
        roles: PermissionsByRole = {}
        for name in call(ROLE_LIST).get("roles", ()):
            # etcd reports a made-up permission for the role root.
            permissions = () if name == ROOT else call(ROLE_GET, role=name).get("perm", ())
            roles[name] = frozenset(map(_parse_permission, permissions))
        names = call(USER_LIST).get("users", ())
        return roles, {name: frozenset(call(USER_GET, name=name).get("roles", ())) for name in names}

    def _write_accounts(self, roles: PermissionsByRole, users: RolesByUser) -> dict[str, Any]:
        store = self._store
        if not store.whoami()["admin"]:
            raise PermissionDenied("adding them to this cluster requires admin permission; use admin.key")

        local_roles = {
            name: frozenset(
                Permission(key_bytes(permission["key"]), key_bytes(permission["end"] or ""), permission["access"])
                for permission in permissions
            )
            for name, permissions in store.roles().items()
        }
        local_users = {name: frozenset(user.get("roles", ())) for name, user in store.users().items()}

        copied_roles = self._reconcile("role", roles, local_roles, self._written_roles, self._change_role)
        grantable_roles = {ROOT, *copied_roles}
        desired_users = {name: user_roles & grantable_roles for name, user_roles in users.items()}
        for name, user_roles in users.items():
            # A user who already has the kept role keeps it.
            desired_users[name] |= user_roles & local_users.get(name, frozenset())
            skipped_role_names = ", ".join(sorted(user_roles - desired_users[name]))
            if skipped_role_names:
                self._skip_reasons[f"roles of user {name}"] = (
                    f"{skipped_role_names} would grant different permissions than in etcd"
                )

        copied_users = self._reconcile("user", desired_users, local_users, self._written_users, self._change_user)
        current_users = store.users()
        existing_names = {*current_users, *copied_users}
        names_with_password = {name for name, user in current_users.items() if user.get("has_password")}
        return {
            "users": copied_users,
            "roles": copied_roles,
            "need_password": [name for name in users if name in existing_names and name not in names_with_password],
        }

    def _reconcile(
        self,
        kind: str,
        desired_grants: Mapping[str, frozenset[T]],
        local_grants: Mapping[str, frozenset[T]],
        previously_imported_grants: dict[str, frozenset[T]],
        apply_change: Callable[[str, frozenset[T] | None, frozenset[T]], None],
    ) -> list[str]:
        """Make the users or the roles here equal to etcd's where that is allowed.

        Returns the names that are equal now.
        """
        synchronized_names = []
        for name in sorted(desired_grants.keys() | previously_imported_grants.keys()):
            old_grants = local_grants.get(name)
            new_grants = desired_grants.get(name, frozenset())
            if old_grants is None and name not in desired_grants:
                continue

            if old_grants != new_grants:
                if old_grants not in (None, previously_imported_grants.get(name)):
                    self._skip_reasons[f"{kind} {name}"] = "it exists here and differs from etcd's, so it was kept"
                    continue
                try:
                    if not self._dry_run:
                        apply_change(name, old_grants, new_grants)
                except InvalidArgument as error:
                    self._skip_reasons[f"{kind} {name}"] = f"it is missing or incomplete here: {error.message}"
                    continue
                previously_imported_grants[name] = new_grants

            if name in desired_grants:
                synchronized_names.append(name)
            else:
                self._skip_reasons[f"removal of {kind} {name}"] = (
                    "it remains in this cluster, without the grants that the import had added"
                )
        return synchronized_names

    def _change_role(
        self, name: str, old_permissions: frozenset[Permission] | None, new_permissions: frozenset[Permission]
    ) -> None:
        if old_permissions is None:
            self._store.add_role(name)
        for key, end, _ in sorted((old_permissions or frozenset()) - new_permissions):
            self._store.revoke_permission(name, key, end or None)
        for key, end, access in sorted(new_permissions.difference(old_permissions or ())):
            self._store.grant_permission(name, cast("Literal['read', 'write', 'readwrite']", access), key, end or None)

    def _change_user(self, name: str, old_roles: frozenset[str] | None, new_roles: frozenset[str]) -> None:
        if old_roles is None:
            self._store.create_user(name)
        for role in sorted((old_roles or frozenset()) - new_roles):
            self._store.revoke_role(name, role)
        for role in sorted(new_roles.difference(old_roles or ())):
            self._store.grant_role(name, role)


def _parse_permission(message: Message) -> Permission:
    key = decode_bytes_field(message.get("key", b""))
    end = decode_bytes_field(message.get("range_end", b""))
    # Older versions of etcd accept an empty key as the start of a range.
    if end and not key:
        key = b"\0"
    return Permission(key, end, message.get("permType", "READ").lower())
