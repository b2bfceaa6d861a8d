"""The operations on users, access keys, roles and authentication."""

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, NamedTuple, TypeAlias

from danube_raft.wire import arguments, permissions
from danube_raft.wire.codec import WireArray
from danube_raft.wire.declarations import ADMIN, READ, AdminWrite, BoolArg, EmptyResult, Operation, RemovedResult
from danube_raft.wire.permissions import RequiredPermissions

UserNameArg: TypeAlias = Annotated[str, arguments.check_user_name]
EtcdNameArg: TypeAlias = Annotated[str, arguments.check_etcd_name]
EtcdNameOrEmptyArg: TypeAlias = Annotated[str, arguments.check_etcd_name_or_empty]
PathsArg: TypeAlias = Annotated[tuple[str, ...], arguments.check_permission_paths]
PasswordHashArg: TypeAlias = Annotated[bytes | None, arguments.check_password_hash]
SecretArg: TypeAlias = Annotated[bytes, arguments.check_token_secret]
PermissionBoundArg: TypeAlias = Annotated[bytes, arguments.check_permission_range_key]

# ---------------------------------------------------------------- user records


class UserRecordResult(NamedTuple):
    """The revision at which the user's record was written."""

    mod_revision: int


class UserSetOp(AdminWrite[UserRecordResult], name="user_set", needs_space=False, added_arguments=1):
    """Create a user, or replace its paths and flags.

    Result: mod_revision of the user's record.
    """

    name: UserNameArg
    read: PathsArg
    write: PathsArg
    admin: BoolArg = False
    snapshot: BoolArg = False


class UserRemoveOp(AdminWrite[RemovedResult], name="user_remove", needs_space=False):
    """Remove a user's record and account. Result: number removed."""

    name: EtcdNameArg


class UserKeyAddOp(AdminWrite[UserRecordResult], name="user_key_add"):
    """Add the public key of a key owner (`holder`) to a user. Result: mod_revision of the user's record."""

    name: UserNameArg
    holder: UserNameArg
    key: Annotated[str, arguments.check_public_key]


class UserKeyRemoveOp(AdminWrite[RemovedResult], name="user_key_remove", needs_space=False):
    """Remove the access key of a key owner (`holder`). Result: number removed."""

    name: UserNameArg
    holder: UserNameArg


class UserCopiesResult(NamedTuple):
    """The number of copies that were created or deleted."""

    changed_count: int


class UserCopiesOp(AdminWrite[UserCopiesResult], name="user_copies"):
    """Turn the copies of user records off, or below feature level 10 on.

    Result: number of copies of user records that were created or deleted under `/users/`.
    """

    enabled: BoolArg


# ---------------------------------------------------------------- accounts and roles


class AccountOp(AdminWrite[EmptyResult], needs_space=False):
    """A write that changes only the accounts and roles (`kv/accounts.py`)."""


class UserCreateOp(AccountOp, name="user_create"):
    """Create an account. Result: nothing. Fails if the user exists."""

    name: EtcdNameArg
    password_hash: PasswordHashArg
    secret: SecretArg


class UserPasswordOp(AccountOp, name="user_password"):
    """Change a user's password. Result: nothing. The user's tokens become invalid."""

    name: EtcdNameArg
    password_hash: PasswordHashArg
    secret: SecretArg


class UserGrantRoleOp(AccountOp, name="user_grant_role"):
    """Grant a role to a user. Result: nothing."""

    name: EtcdNameArg
    role: EtcdNameArg


class UserRevokeRoleOp(AccountOp, name="user_revoke_role"):
    """Revoke a role from a user. Result: nothing."""

    name: EtcdNameArg
    role: EtcdNameArg


class RoleAddOp(AccountOp, name="role_add"):
    """Create a role without permissions. Result: nothing."""

    role: EtcdNameArg


class RoleRemoveOp(AccountOp, name="role_remove"):
    """Remove a role. Result: nothing. Its users lose the role."""

    role: EtcdNameArg


class RoleGrantOp(AccountOp, name="role_grant"):
    """Grant a role access to a range.

    Result: nothing. As in etcd, an empty `range_end` means the single key, and a zero byte means no upper bound.
    """

    role: EtcdNameArg
    key: PermissionBoundArg
    range_end: PermissionBoundArg
    access: Annotated[str, arguments.one_of(*arguments.ACCESS_TYPES)]


class RoleRevokeOp(AccountOp, name="role_revoke"):
    """Revoke a role's permission on exactly this range. Result: nothing."""

    role: EtcdNameArg
    key: PermissionBoundArg
    range_end: PermissionBoundArg


class AuthEnableOp(AccountOp, name="auth_enable"):
    """Enable authentication. Result: nothing. The etcd port requires credentials from now on."""


class AuthDisableOp(AccountOp, name="auth_disable"):
    """Disable authentication. Result: nothing."""


ACCOUNT_OPERATIONS = tuple(op.declaration.name for op in AccountOp.__subclasses__())


# ---------------------------------------------------------------- reads


class UserListResult(NamedTuple):
    """The description of each user, by name."""

    users: Mapping[str, dict[str, Any]]


class UserListOp(Operation[UserListResult], name="user_list", kind=READ):
    """List users.

    Result: map from user name to admin, keys, read, write, snapshot, roles, has_password, for all users or the named
    user. Every user may query itself.
    """

    name: EtcdNameOrEmptyArg = ""

    def required_permissions(self) -> RequiredPermissions:
        """The node also checks that the name is the sender's own, unless the sender is an admin."""
        return permissions.ANY_USER if self.name else permissions.ADMIN_ONLY


class PermissionRow(NamedTuple):
    """One permission in the result of `role_list`."""

    key: bytes
    range_end: bytes
    access: str


class RoleListResult(NamedTuple):
    """The permissions of each role, by name. Read each permission as a `PermissionRow`."""

    roles: Mapping[str, Sequence[WireArray]]


class RoleListOp(Operation[RoleListResult], name="role_list", kind=READ):
    """List roles.

    Result: map from role name to [key, range_end, access] of each permission, for all roles or the named role. Every
    user may query its own roles.
    """

    name: EtcdNameOrEmptyArg = ""

    def required_permissions(self) -> RequiredPermissions:
        """The node also checks that the sender has this role, unless the sender is an admin."""
        return permissions.ANY_USER if self.name else permissions.ADMIN_ONLY


class UserLoginResult(NamedTuple):
    """What the etcd port needs for a login. The hash and the token are None unless the user has a password."""

    auth_enabled: bool
    password_hash: bytes | None
    token: bytes | None


class UserLoginOp(Operation[UserLoginResult], name="user_login", kind=READ, requires=permissions.ADMIN_ONLY):
    """Prepare a login.

    Result: whether authentication is enabled, password hash or nil, token or nil. Only for the node's etcd port, which
    verifies the password.
    """

    name: EtcdNameOrEmptyArg = ""


class WhoamiResult(NamedTuple):
    """The sender's identity and permissions."""

    identity: dict[str, Any]


class WhoamiOp(Operation[WhoamiResult], name="whoami", kind=ADMIN, requires=permissions.ANY_USER):
    """Describe the sender.

    Result: map: user, holder, admin, readable and writable paths, roles with their permissions if there are any,
    snapshot if the user has that permission, and client_port: the public keys of the client ports.
    """
