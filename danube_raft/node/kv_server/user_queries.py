"""Reads of users and roles. `reads.py` serves them with the requested consistency level.

Admins may read all users and roles. Any other user may read itself and its own roles. Only `user_login` returns a
password hash or a token, and only to the etcd port.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from danube_raft.errors import PermissionDenied
from danube_raft.kv.accounts import Account
from danube_raft.kv.users import User
from danube_raft.node.handler import SUPERUSER, unpack_caller
from danube_raft.node.kv_server.access import Access
from danube_raft.node.kv_server.reads import Query
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica
from danube_raft.wire.client import ARGS

Answer = tuple[tuple[Any, ...], int]
USER_WORK = 10
"""The cost of listing one user, in keys that a read visits."""


class UserQueries:
    """Serves `user_list`, `role_list` and `user_login`."""

    def __init__(self, replica: Replica, access: Access) -> None:
        self.answers: Mapping[str, Query] = {
            "user_list": self._users,
            "role_list": self._roles,
            "user_login": self._login,
        }
        self._replica = replica
        self._access = access

    def _users(self, request: ClientRequest) -> Answer:
        users, wanted = self._replica.machine.users, request.fields[ARGS]
        holder = self._access.holder(request.key)
        if not holder.permissions.admin and wanted != holder.user:
            raise PermissionDenied("reading other users requires admin permission")
        found = {}
        for name in (wanted,) if wanted else users.names():
            if name in users.by_name or name in users.accounts.by_name:
                account = users.accounts.by_name.get(name, Account())
                found[name] = {
                    **users.by_name.get(name, User())._asdict(),
                    "roles": account.roles,
                    "has_password": bool(account.password_hash),
                }
        return (found,), USER_WORK * len(found)

    def _roles(self, request: ClientRequest) -> Answer:
        roles, wanted = self._replica.machine.users.accounts.roles, request.fields[ARGS]
        rights = self._access.holder(request.key).permissions
        if not rights.admin and wanted not in (rights.roles or ()):
            raise PermissionDenied("reading the roles of other users requires admin permission")
        found = {name: roles[name] for name in ((wanted,) if wanted else sorted(roles)) if name in roles}
        return (found,), len(found) + sum(map(len, found.values()))

    def _login(self, request: ClientRequest) -> Answer:
        if unpack_caller(request.envelope)[0] != SUPERUSER:
            raise PermissionDenied("user_login is only for the node's etcd port")
        accounts, name = self._replica.machine.users.accounts, request.fields[ARGS]
        account = accounts.by_name.get(name)
        if account is None or not account.password_hash:
            return (accounts.is_enabled, None, None), 1
        return (accounts.is_enabled, account.password_hash, self._access.tokens.issue(name, account)), 1
