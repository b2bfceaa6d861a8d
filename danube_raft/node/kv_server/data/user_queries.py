"""Reads of users and roles. `reads.py` serves them with the requested consistency level.

Admins may read all users and roles. Any other user may read itself and its own roles. Only `user_login` returns a
password hash or a token, and only to the etcd port.
"""

from __future__ import annotations

from danube_raft.errors import PermissionDenied
from danube_raft.kv.accounts import Account
from danube_raft.kv.users import User
from danube_raft.node.handler import is_from_superuser
from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica
from danube_raft.wire.user_operations import (
    RoleListOp,
    RoleListResult,
    UserListOp,
    UserListResult,
    UserLoginOp,
    UserLoginResult,
)

WORK_UNITS_PER_USER = 10
"""The cost of listing one user, in keys that a read visits."""


class UserQueries:
    """Serves `user_list`, `role_list` and `user_login`."""

    def __init__(self, replica: Replica, access: Access) -> None:
        self._replica = replica
        self._access = access

    def list_users(self, request: ClientRequest) -> tuple[UserListResult, int]:
        users = self._replica.machine.users
        requested_name = request.parse(UserListOp).name
        key_owner = self._access.authenticate(request.key)
        if not key_owner.permissions.admin and requested_name != key_owner.user:
            raise PermissionDenied("reading other users requires admin permission")

        listing = {}
        names = (requested_name,) if requested_name else users.names()
        for name in names:
            if name in users.by_name or name in users.accounts.by_name:
                account = users.accounts.by_name.get(name, Account())
                listing[name] = {
                    **users.by_name.get(name, User())._asdict(),
                    "roles": account.roles,
                    "has_password": bool(account.password_hash),
                }
        return UserListResult(listing), WORK_UNITS_PER_USER * len(listing)

    def list_roles(self, request: ClientRequest) -> tuple[RoleListResult, int]:
        roles = self._replica.machine.users.accounts.roles
        requested_name = request.parse(RoleListOp).name
        permissions = self._access.authenticate(request.key).permissions
        if not permissions.admin and requested_name not in (permissions.roles or ()):
            raise PermissionDenied("reading the roles of other users requires admin permission")
        names = (requested_name,) if requested_name else sorted(roles)
        listing = {name: roles[name] for name in names if name in roles}
        return RoleListResult(listing), len(listing) + sum(map(len, listing.values()))

    def login(self, request: ClientRequest) -> tuple[UserLoginResult, int]:
        if not is_from_superuser(request.envelope):
            raise PermissionDenied("user_login is only for the node's etcd port")
        accounts = self._replica.machine.users.accounts
        name = request.parse(UserLoginOp).name

        account = accounts.by_name.get(name)
        if account is None or not account.password_hash:
            return UserLoginResult(accounts.is_enabled, None, None), 1
        token = self._access.tokens.issue(name, account)
        return UserLoginResult(accounts.is_enabled, account.password_hash, token), 1
