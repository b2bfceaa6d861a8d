"""etcd's Auth service: logins, users, roles, and enabling authentication.

These calls are rare and may wait for a thread, so they are coroutines and not procedures. The kv-server checks the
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

from danube_raft.etcd.api import messages
from danube_raft.etcd.api.auth.logins import Logins
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.procedure import (
    INTERNAL_SUPERUSER,
    NODE_REQUEST_TIMEOUT_MS,
    READ_BARRIER,
    NodeRequest,
    parse_status,
    require_admin,
    usable_time_s,
)
from danube_raft.etcd.api.records import (
    AUTH_ERRORS,
    EtcdError,
    gateway_certificate_error,
    plaintext_credentials_error,
    server_error,
    with_header,
)
from danube_raft.etcd.api.unary import serve_coroutine
from danube_raft.etcd.grpc.call import Rpc, Status
from danube_raft.kv import accounts
from danube_raft.wire.arguments import ACCESS_TYPES, FULL_ACCESS, MAX_ETCD_NAME_BYTES, TOKEN_SECRET_BYTES
from danube_raft.wire.client import LINEARIZABLE, REPLY_RESULT, UNCONFIRMED_FEATURE_LEVEL, WireReply
from danube_raft.wire.cluster_operations import StatusOp
from danube_raft.wire.codec import as_named_tuple
from danube_raft.wire.declarations import Operation
from danube_raft.wire.passwords import MAX_PASSWORD_BYTES
from danube_raft.wire.user_operations import (
    AuthDisableOp,
    AuthEnableOp,
    PermissionRow,
    RoleAddOp,
    RoleGrantOp,
    RoleListOp,
    RoleListResult,
    RoleRemoveOp,
    RoleRevokeOp,
    UserCreateOp,
    UserGrantRoleOp,
    UserListOp,
    UserListResult,
    UserLoginOp,
    UserPasswordOp,
    UserRemoveOp,
    UserRevokeRoleOp,
    WhoamiOp,
)

AuthHandler: TypeAlias = Callable[[Any, Client], Awaitable[Any]]

RETRY_DELAY_S: Final = 0.1
MAX_LOGIN_REQUEST_BYTES: Final = 16 << 10
"""A larger Authenticate request fails at once, because it would occupy memory while it waits."""
_LOGIN_FAILED_ERROR: Final = Status.INVALID_ARGUMENT, "authentication failed, invalid user ID or password"
_USER_NOT_FOUND_ERROR: Final = AUTH_ERRORS[accounts.NO_SUCH_USER]
_ROLE_NOT_FOUND_ERROR: Final = AUTH_ERRORS[accounts.NO_SUCH_ROLE]
_ROOT_PERMISSION: Final = PermissionRow(key=b"", range_end=accounts.UNBOUNDED_END, access=FULL_ACCESS)


def _serve(handler: AuthHandler, call: Rpc, client: Client) -> None:
    timeout_ms = min(call.exchange.headers.timeout_ms or NODE_REQUEST_TIMEOUT_MS, NODE_REQUEST_TIMEOUT_MS)
    serve_coroutine(handler, call, client._replace(retry_until=monotonic() + usable_time_s(timeout_ms)))


async def _submit_auth_change(client: Client, operation: Operation[Any]) -> WireReply:
    """Submit a change. AuthEnable waits for the members to confirm the feature level."""
    while True:
        try:
            return await client.request(NodeRequest(operation))
        except EtcdError as error:
            if error.details != UNCONFIRMED_FEATURE_LEVEL or monotonic() >= client.retry_until:
                raise
        await asyncio.sleep(min(RETRY_DELAY_S, client.retry_until - monotonic()))


async def _require_valid_argument(client: Client, condition: object, error: tuple[Status, str]) -> None:
    if not condition:
        await client.result(require_admin("change users or roles"))
        raise server_error(*error)


async def _read_users(client: Client, name: str = "") -> tuple[UserListResult, WireReply]:
    reply = await client.request(NodeRequest(UserListOp(name=name), LINEARIZABLE))
    return UserListOp.read_result(reply[REPLY_RESULT:]), reply


async def _read_roles(client: Client, name: str = "") -> tuple[RoleListResult, WireReply]:
    reply = await client.request(NodeRequest(RoleListOp(name=name), LINEARIZABLE))
    return RoleListOp.read_result(reply[REPLY_RESULT:]), reply


async def _apply_change(client: Client, operation: Operation[Any]) -> Any:
    """Submit a change, and return its response. The responses to all changes have only a header."""
    return with_header(messages.AuthEnableResponse(), await _submit_auth_change(client, operation))


# ---------------------------------------------------------------- users


async def _user_get(request: Any, client: Client) -> Any:
    users_result, reply = await _read_users(client, request.name)
    if request.name not in users_result.users:
        raise server_error(*_USER_NOT_FOUND_ERROR)
    return with_header(messages.AuthUserGetResponse(roles=users_result.users[request.name]["roles"]), reply)


async def _user_list(_: Any, client: Client) -> Any:
    listing, reply = await _read_users(client)
    return with_header(messages.AuthUserListResponse(users=list(listing.users)), reply)


async def _user_delete(request: Any, client: Client) -> Any:
    await _require_valid_argument(client, request.name, _USER_NOT_FOUND_ERROR)
    reply = await _submit_auth_change(client, UserRemoveOp(name=request.name))
    if not UserRemoveOp.read_result(reply[REPLY_RESULT:]).removed_count:
        raise server_error(*_USER_NOT_FOUND_ERROR)
    return with_header(messages.AuthEnableResponse(), reply)


async def _require_user_and_role_names(
    client: Client, user: str, role: str, empty_role_error: tuple[Status, str]
) -> None:
    """Reject an empty user or role name. As in etcd, an unknown user is reported before the role."""
    await _require_valid_argument(client, user, _USER_NOT_FOUND_ERROR)
    if not role:
        await client.result(require_admin("change users or roles"))
        listing, _ = await _read_users(client, user)
        if user not in listing.users:
            raise server_error(*_USER_NOT_FOUND_ERROR)
        raise server_error(*empty_role_error)


async def _user_grant_role(request: Any, client: Client) -> Any:
    await _require_user_and_role_names(client, request.user, request.role, _ROLE_NOT_FOUND_ERROR)
    return await _apply_change(client, UserGrantRoleOp(name=request.user, role=request.role))


async def _user_revoke_role(request: Any, client: Client) -> Any:
    await _require_user_and_role_names(client, request.name, request.role, AUTH_ERRORS[accounts.ROLE_NOT_GRANTED])
    return await _apply_change(client, UserRevokeRoleOp(name=request.name, role=request.role))


# ---------------------------------------------------------------- roles


async def _role_add(request: Any, client: Client) -> Any:
    await _require_valid_argument(client, request.name, (Status.INVALID_ARGUMENT, "role name is empty"))
    return await _apply_change(client, RoleAddOp(role=request.name))


async def _role_get(request: Any, client: Client) -> Any:
    listing, reply = await _read_roles(client, request.role)
    if request.role not in listing.roles:
        raise server_error(*_ROLE_NOT_FOUND_ERROR)

    response = messages.AuthRoleGetResponse()
    permission_rows = (_ROOT_PERMISSION,) if request.role == accounts.ROOT else listing.roles[request.role]
    for permission_row in permission_rows:
        permission = as_named_tuple(PermissionRow, permission_row)
        perm_type = ACCESS_TYPES.index(permission.access)
        response.perm.add(permType=perm_type, key=permission.key, range_end=permission.range_end)
    return with_header(response, reply)


async def _role_list(_: Any, client: Client) -> Any:
    listing, reply = await _read_roles(client)
    return with_header(messages.AuthRoleListResponse(roles=list(listing.roles)), reply)


async def _role_delete(request: Any, client: Client) -> Any:
    await _require_valid_argument(client, request.role, _ROLE_NOT_FOUND_ERROR)
    return await _apply_change(client, RoleRemoveOp(role=request.role))


async def _role_grant_permission(request: Any, client: Client) -> Any:
    perm = request.perm
    await _require_valid_argument(client, request.HasField("perm"), (Status.INVALID_ARGUMENT, "permission not given"))
    await _require_valid_argument(
        client, 0 <= perm.permType < len(ACCESS_TYPES), (Status.INVALID_ARGUMENT, "unknown permType")
    )
    await _require_valid_argument(client, request.name, _ROLE_NOT_FOUND_ERROR)

    grant_op = RoleGrantOp(
        role=request.name, key=perm.key, range_end=perm.range_end, access=ACCESS_TYPES[perm.permType]
    )
    return await _apply_change(client, grant_op)


async def _role_revoke_permission(request: Any, client: Client) -> Any:
    await _require_valid_argument(client, request.role, _ROLE_NOT_FOUND_ERROR)
    revoke_op = RoleRevokeOp(role=request.role, key=request.key, range_end=request.range_end)
    return await _apply_change(client, revoke_op)


# ---------------------------------------------------------------- the service


async def _disable_auth(_: Any, client: Client) -> Any:
    return await _apply_change(client, AuthDisableOp())


async def _auth_status(_: Any, client: Client) -> Any:
    """As in etcd, AuthStatus needs no credentials, but rejects an invalid token or gateway certificate."""
    await client.request(READ_BARRIER)
    has_credentials = client.credentials.token or client.password_error is gateway_certificate_error
    reply = await client.request(NodeRequest(StatusOp(), user=None if has_credentials else INTERNAL_SUPERUSER))
    node_status = parse_status(reply)
    response = messages.AuthStatusResponse(
        enabled=node_status["auth_enabled"], authRevision=node_status["auth_revision"]
    )
    return with_header(response, reply)


def _require_passwords_allowed(client: Client) -> None:
    """Raise EtcdError if passwords of this client would cross the network in plaintext without permission."""
    if client.password_error is plaintext_credentials_error:
        raise plaintext_credentials_error()


async def _has_token_of_same_login(client: Client, new_token: bytes) -> bool:
    """Whether the client has presented a valid token of the login to which `new_token` belongs."""
    token = client.credentials.token
    if hmac.compare_digest(token, new_token):
        return True
    if token.partition(b".")[0] != new_token.partition(b".")[0]:
        return False
    # Tokens with an expiry differ from each other, so only the node can verify them.
    try:
        await client.request(NodeRequest(WhoamiOp(), retries_denial=False))
    except EtcdError:
        return False
    return True


class AuthService:
    """The calls that involve passwords, and the table of all calls."""

    def __init__(self) -> None:
        self._password_verifier = Logins()
        handlers_by_method: dict[str, AuthHandler] = {
            "AuthEnable": self._enable_auth,
            "AuthDisable": _disable_auth,
            "AuthStatus": _auth_status,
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
            "RoleGrantPermission": _role_grant_permission,
            "RoleRevokePermission": _role_revoke_permission,
        }
        self.handlers: Mapping[str, Callable[[Rpc, Client], None]] = {
            f"/etcdserverpb.Auth/{name}": partial(_serve, handler) for name, handler in handlers_by_method.items()
        }

    async def _enable_auth(self, _: Any, client: Client) -> Any:
        # Otherwise no client of this port could log in, or disable authentication again.
        _require_passwords_allowed(client)
        return await _apply_change(client, AuthEnableOp())

    async def _authenticate(self, request: Any, client: Client) -> Any:
        if request.ByteSize() > MAX_LOGIN_REQUEST_BYTES:
            raise server_error(*_LOGIN_FAILED_ERROR)

        name = request.name if len(request.name.encode()) <= MAX_ETCD_NAME_BYTES else ""
        reply = await client.request(NodeRequest(UserLoginOp(name=name), LINEARIZABLE, user=INTERNAL_SUPERUSER))
        login = UserLoginOp.read_result(reply[REPLY_RESULT:])
        credentials = client.credentials
        if not login.auth_enabled and (credentials.has_open_access or credentials.name):
            raise server_error(Status.FAILED_PRECONDITION, "authentication is not enabled")

        if client.password_error is not None:
            raise client.password_error()
        has_token = login.token is not None and await _has_token_of_same_login(client, login.token)
        is_verified = await self._password_verifier.verify(
            client.host, name, request.password.encode(), login.password_hash, has_token
        )
        if not is_verified:
            raise server_error(*_LOGIN_FAILED_ERROR)
        return with_header(messages.AuthenticateResponse(token=login.token), reply)

    async def _user_add(self, request: Any, client: Client) -> Any:
        await _require_valid_argument(client, request.name, (Status.INVALID_ARGUMENT, "user name is empty"))
        password_hash = None if request.options.no_password else await self._password_hash(request, client)
        create_op = UserCreateOp(
            name=request.name, password_hash=password_hash, secret=secrets.token_bytes(TOKEN_SECRET_BYTES)
        )
        return await _apply_change(client, create_op)

    async def _change_password(self, request: Any, client: Client) -> Any:
        await _require_valid_argument(client, request.name, _USER_NOT_FOUND_ERROR)
        # As in etcd, no password matches after a change to the empty password.
        is_password_empty = not (request.password or request.hashedPassword)
        password_hash = b"" if is_password_empty else await self._password_hash(request, client)
        token_secret = secrets.token_bytes(TOKEN_SECRET_BYTES)
        change_op = UserPasswordOp(name=request.name, password_hash=password_hash, secret=token_secret)
        return await _apply_change(client, change_op)

    async def _password_hash(self, request: Any, client: Client) -> bytes:
        _require_passwords_allowed(client)
        password = request.password.encode()
        if len(password) > MAX_PASSWORD_BYTES:
            raise EtcdError(Status.UNKNOWN, f"bcrypt: password length exceeds {MAX_PASSWORD_BYTES} bytes")

        await client.result(require_admin("change users or roles"))
        if password or not request.hashedPassword:
            return await self._password_verifier.hash(client.host, password)
        try:
            return base64.b64decode(request.hashedPassword, validate=True)
        except ValueError:
            raise server_error(Status.INVALID_ARGUMENT, "hashedPassword must be a bcrypt hash in base64") from None
