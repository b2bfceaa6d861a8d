"""etcd's Auth service: logins, users, roles, and enabling authentication.

These calls are rare and may wait for a thread, so they are coroutines and not plans. The kv-server checks the
permission for each change. A request that the port rejects itself is first checked for the role root, so that errors
come in etcd's order and only an admin can make the port hash a new password.
"""

from __future__ import annotations

import asyncio
import base64
import hmac
import secrets
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from time import monotonic
from typing import Any, Final, TypeAlias

from danube_raft.errors import ProtocolVersion
from danube_raft.grpc.call import Rpc, Status
from danube_raft.kv import accounts
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.auth.logins import Logins
from danube_raft.node.etcd.records import AUTH_ERRORS, EtcdError, answered, plaintext_refusal, refused
from danube_raft.node.etcd.service import (
    BARRIER,
    NODE,
    Ask,
    Client,
    Plan,
    require_admin,
    serve_coroutine,
    status_of,
)
from danube_raft.node.transport.node_link import Reply
from danube_raft.wire.arguments import ACCESS_TYPES, FULL_ACCESS, MAX_NAME_BYTES, SECRET_BYTES
from danube_raft.wire.client import LINEARIZABLE, R_RESULT, UNCONFIRMED_LEVEL
from danube_raft.wire.passwords import PASSWORD_BYTES

Call: TypeAlias = Callable[[Any, Client], Awaitable[Any]]

LEVEL_S: Final = 4.0
"""How long a change waits for feature level 3, and AuthEnable for the members to confirm it. etcdctl times out after
5 s."""
AGAIN_S: Final = 0.1
LOGIN_BYTES: Final = 16 << 10
"""A larger Authenticate request fails at once, because it would occupy memory while it waits."""
_FAILED: Final = Status.INVALID_ARGUMENT, "authentication failed, invalid user ID or password"
_NO_USER: Final = AUTH_ERRORS[accounts.NO_USER]
_NO_ROLE: Final = AUTH_ERRORS[accounts.NO_ROLE]
_EVERY_KEY: Final = b"", accounts.UNBOUNDED_END, FULL_ACCESS


def _one(ask: Ask) -> Plan:
    return (yield ask)


async def _ask(client: Client, ask: Ask) -> Reply:
    reply: Reply = await client.result(_one(ask))
    return reply


async def _change(client: Client, op: str, *arguments: Any) -> Reply:
    until = monotonic() + LEVEL_S
    while True:
        try:
            return await _ask(client, Ask(op, arguments))
        except EtcdError as refusal:
            awaits_level = refusal.code == ProtocolVersion.code or refusal.details == UNCONFIRMED_LEVEL
            if not awaits_level or monotonic() >= until:
                raise
        await asyncio.sleep(AGAIN_S)


async def _require(client: Client, condition: object, error: tuple[Status, str]) -> None:
    if not condition:
        await client.result(require_admin())
        raise refused(*error)


async def _listed(client: Client, op: str, name: str = "") -> Reply:
    return await _ask(client, Ask(op, (name,), LINEARIZABLE))


def _done(reply: Reply) -> Any:
    """The response to any change: all of them have only a header."""
    return answered(messages.AuthEnableResponse(), reply)


# ---------------------------------------------------------------- users


async def _user_get(request: Any, client: Client) -> Any:
    reply = await _listed(client, "user_list", request.name)
    if request.name not in reply[R_RESULT]:
        raise refused(*_NO_USER)
    return answered(messages.AuthUserGetResponse(roles=reply[R_RESULT][request.name]["roles"]), reply)


async def _user_list(_: Any, client: Client) -> Any:
    reply = await _listed(client, "user_list")
    return answered(messages.AuthUserListResponse(users=list(reply[R_RESULT])), reply)


async def _user_delete(request: Any, client: Client) -> Any:
    await _require(client, request.name, _NO_USER)
    reply = await _change(client, "user_remove", request.name)
    if not reply[R_RESULT]:
        raise refused(*_NO_USER)
    return _done(reply)


async def _require_names(client: Client, user: str, role: str, no_role: tuple[Status, str]) -> None:
    """Reject an empty user or role name. As in etcd, an unknown user is reported before the role."""
    await _require(client, user, _NO_USER)
    if not role:
        await client.result(require_admin())
        users = (await _listed(client, "user_list", user))[R_RESULT]
        raise refused(*(no_role if user in users else _NO_USER))


async def _user_grant_role(request: Any, client: Client) -> Any:
    await _require_names(client, request.user, request.role, _NO_ROLE)
    return _done(await _change(client, "user_grant_role", request.user, request.role))


async def _user_revoke_role(request: Any, client: Client) -> Any:
    await _require_names(client, request.name, request.role, AUTH_ERRORS[accounts.ROLE_NOT_GRANTED])
    return _done(await _change(client, "user_revoke_role", request.name, request.role))


# ---------------------------------------------------------------- roles


async def _role_add(request: Any, client: Client) -> Any:
    await _require(client, request.name, (Status.INVALID_ARGUMENT, "role name is empty"))
    return _done(await _change(client, "role_add", request.name))


async def _role_get(request: Any, client: Client) -> Any:
    reply = await _listed(client, "role_list", request.role)
    if request.role not in reply[R_RESULT]:
        raise refused(*_NO_ROLE)
    answer = messages.AuthRoleGetResponse()
    for key, end, access in (_EVERY_KEY,) if request.role == accounts.ROOT else reply[R_RESULT][request.role]:
        answer.perm.add(permType=ACCESS_TYPES.index(access), key=key, range_end=end)
    return answered(answer, reply)


async def _role_list(_: Any, client: Client) -> Any:
    reply = await _listed(client, "role_list")
    return answered(messages.AuthRoleListResponse(roles=list(reply[R_RESULT])), reply)


async def _role_delete(request: Any, client: Client) -> Any:
    await _require(client, request.role, _NO_ROLE)
    return _done(await _change(client, "role_remove", request.role))


async def _role_grant(request: Any, client: Client) -> Any:
    perm = request.perm
    await _require(client, request.HasField("perm"), (Status.INVALID_ARGUMENT, "permission not given"))
    await _require(client, 0 <= perm.permType < len(ACCESS_TYPES), (Status.INVALID_ARGUMENT, "unknown permType"))
    await _require(client, request.name, _NO_ROLE)
    permission = perm.key, perm.range_end, ACCESS_TYPES[perm.permType]
    return _done(await _change(client, "role_grant", request.name, *permission))


async def _role_revoke(request: Any, client: Client) -> Any:
    await _require(client, request.role, _NO_ROLE)
    return _done(await _change(client, "role_revoke", request.role, request.key, request.range_end))


# ---------------------------------------------------------------- the service


async def _disable(_: Any, client: Client) -> Any:
    return _done(await _change(client, "auth_disable"))


async def _status(_: Any, client: Client) -> Any:
    """As in etcd, AuthStatus needs no credentials, but rejects an invalid token."""
    await _ask(client, BARRIER)
    reply = await _ask(client, Ask("status", user=None if client.credentials.token else NODE))
    found = status_of(reply)
    answer = messages.AuthStatusResponse(enabled=found["auth_enabled"], authRevision=found["auth_revision"])
    return answered(answer, reply)


class AuthService:
    """The calls that involve passwords, and the table of all calls."""

    def __init__(self, accepts_passwords: bool) -> None:
        self._accepts_passwords = accepts_passwords
        self._logins = Logins()
        calls: dict[str, Call] = {
            "AuthEnable": self._enable,
            "AuthDisable": _disable,
            "AuthStatus": _status,
            "Authenticate": self._authenticate,
            "UserAdd": self._user_add,
            "UserGet": _user_get,
            "UserList": _user_list,
            "UserDelete": _user_delete,
            "UserChangePassword": self._change_password,
            "UserGrantRole": _user_grant_role,
            "UserRevokeRole": _user_revoke_role,
            "RoleAdd": _role_add,
            "RoleGet": _role_get,
            "RoleList": _role_list,
            "RoleDelete": _role_delete,
            "RoleGrantPermission": _role_grant,
            "RoleRevokePermission": _role_revoke,
        }
        self.served: Mapping[str, Callable[[Rpc, Client], None]] = {
            f"/etcdserverpb.Auth/{name}": partial(serve_coroutine, call) for name, call in calls.items()
        }

    def _check_transport(self) -> None:
        if not self._accepts_passwords:
            raise plaintext_refusal()

    async def _enable(self, _: Any, client: Client) -> Any:
        # Otherwise no client of this port could log in, or disable authentication again.
        self._check_transport()
        return _done(await _change(client, "auth_enable"))

    async def _authenticate(self, request: Any, client: Client) -> Any:
        if request.ByteSize() > LOGIN_BYTES:
            raise refused(*_FAILED)
        name = request.name if len(request.name.encode()) <= MAX_NAME_BYTES else ""
        reply = await _ask(client, Ask("user_login", (name,), LINEARIZABLE, user=NODE))
        is_enabled, password_hash, token = reply[R_RESULT:]
        credentials = client.credentials
        if not is_enabled and (credentials.has_open_access or credentials.name):
            raise refused(Status.FAILED_PRECONDITION, "authentication is not enabled")
        self._check_transport()
        has_token = token is not None and hmac.compare_digest(token, credentials.token)
        if not await self._logins.verify(client.host, name, request.password.encode(), password_hash, has_token):
            raise refused(*_FAILED)
        return answered(messages.AuthenticateResponse(token=token), reply)

    async def _user_add(self, request: Any, client: Client) -> Any:
        await _require(client, request.name, (Status.INVALID_ARGUMENT, "user name is empty"))
        password_hash = None if request.options.no_password else await self._hash_of(request, client)
        secret = secrets.token_bytes(SECRET_BYTES)
        return _done(await _change(client, "user_create", request.name, password_hash, secret))

    async def _change_password(self, request: Any, client: Client) -> Any:
        await _require(client, request.name, _NO_USER)
        # As in etcd, no password matches after a change to the empty password.
        is_empty = not (request.password or request.hashedPassword)
        password_hash = b"" if is_empty else await self._hash_of(request, client)
        secret = secrets.token_bytes(SECRET_BYTES)
        return _done(await _change(client, "user_password", request.name, password_hash, secret))

    async def _hash_of(self, request: Any, client: Client) -> bytes:
        self._check_transport()
        password = request.password.encode()
        if len(password) > PASSWORD_BYTES:
            raise EtcdError(Status.UNKNOWN, f"bcrypt: password length exceeds {PASSWORD_BYTES} bytes")
        await client.result(require_admin())
        if password or not request.hashedPassword:
            return await self._logins.hash(client.host, password)
        try:
            return base64.b64decode(request.hashedPassword, validate=True)
        except ValueError:
            raise refused(Status.INVALID_ARGUMENT, "hashedPassword must be a bcrypt hash in base64") from None
