"""Authentication and authorization of client requests.

A client that presents no credentials is served only while authentication is disabled. Without a cluster key, that is
every client of the TCP client port. On a Unix socket, the permissions of the data directory stand for credentials.

A connection authenticates once, but permissions can change while it is open. Each request is therefore checked twice
against the current state:

- On arrival. This check avoids wasted work, and its error names the missing permission.
- Before the response is sent (`Replica.respond`), because a read may have been queued. Open watches and pending long
  polls are checked again whenever users change.

The authoritative check of a write is done by the state machine (`kv/users.py`) at the write's position in the log,
because this node may not have applied a revocation yet.

There are two kinds of sender besides users: admins, whose public keys every node has, and cluster members, which may
do only what any user may do. A node that has just started may have stale permissions. Until it has caught up, it
returns NoLeader in place of an authentication or permission error, so that the client tries another node.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from danube_raft.errors import DanubeRaftError, NoLeader, PermissionDenied, Unauthenticated
from danube_raft.kv.lease_access import LeaseAccess
from danube_raft.kv.leases import LeaseState
from danube_raft.kv.permissions import EffectivePermissions
from danube_raft.kv.users import (
    INVALID_TOKEN,
    LOGIN_CREDENTIAL_PREFIX,
    NO_CREDENTIALS,
    User,
    UserCredential,
    key_of_user,
    unauthenticated_details,
)
from danube_raft.node.handler import (
    INTERNAL_IDENTITY_PREFIX,
    NEW_WATCH,
    SUPERUSER,
    Credentials,
    Envelope,
    FromClient,
    unpack_caller,
)
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.clients.tokens import Tokens, parse_login_key
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.node.readiness import NOT_CAUGHT_UP_MESSAGE
from danube_raft.node.sender import MAX_TEXT_CHARS, THIS_NODE, Sender
from danube_raft.node.system.host import UNIX_PEER_HOST
from danube_raft.wire import permissions
from danube_raft.wire.client import CLIENT_ID, OP, SERIAL, needs_deduplication_serial, parse_operation
from danube_raft.wire.commands import ANONYMOUS, Command, pack_sender, to_authenticated_command, to_command
from danube_raft.wire.credentials import NodeKeys
from danube_raft.wire.entry import unpack_configuration
from danube_raft.wire.permissions import RequiredPermission
from danube_raft.wire.status import NodeDiagnostics
from danube_raft.wire.user_operations import WhoamiResult

SINGLE_KEY_ADVICE = "to follow only the key itself, pass exact=True"
MAX_LISTED_PATHS = 5
"""Maximum number of a user's paths or roles that a permission error lists."""

FULL_ACCESS_USER = User(admin=True, read=("*",), write=("*",))
ADMIN_CREDENTIAL = UserCredential("", "", EffectivePermissions(admin=True))
"""The owner of an admin's access key, or any client that a node without a cluster key serves."""
NO_ACCESS_USER = User()
MEMBER_CREDENTIAL = UserCredential("", "", EffectivePermissions())
NO_CREDENTIALS_PLACEHOLDER_KEY = "~none"
"""Placeholder key for an etcd client that must present credentials but has not. It belongs to no user."""
UNKNOWN_USER: Final = "\0unknown"
"""All keys without an owner count as this user. Compare it by identity."""
MAX_CACHED_CALLERS: Final = 1_000
_NO_CLUSTER_KEY_MESSAGE = (
    "authentication is enabled, and the client port cannot identify clients without a cluster key. Use the etcd port, "
    "or run `danube-raft key new` and restart all nodes with cluster_key_file. To run commands such as `auth disable` "
    "without a key, restart this node with `client_listen: local`, and pass --data-dir"
)
_UNAUTHENTICATED_MESSAGES = {
    None: (
        "unknown access key: it was removed or belongs to another cluster, or the name in the certificate matches no "
        "user"
    ),
    NO_CREDENTIALS: (
        "the client presented neither a token nor a certificate: let it log in, as a user from `danube-raft user add "
        "NAME --password`"
    ),
    INVALID_TOKEN: "invalid token: it has expired, the user was removed or the password has changed",
}


class _Caller(NamedTuple):
    """What the second frame of an envelope claims."""

    packed_credentials: bytes
    credentials: Credentials
    host: str


def _parse_caller(frame: bytes) -> _Caller:
    packed_credentials, host = unpack_caller((b"", frame, b""))
    host_text = host.decode(errors="replace") or UNIX_PEER_HOST
    return _Caller(packed_credentials, Credentials.unpack(packed_credentials), host_text)


_parse_internal_caller: Final = lru_cache(MAX_CACHED_CALLERS)(_parse_caller)
"""Only for the internal port, because a client can make an envelope as large as a frame."""
_pack_sender: Final = lru_cache(MAX_CACHED_CALLERS)(pack_sender)


class Access(Service):
    """Identifies the sender of a request and enforces its permissions."""

    def __init__(self, replica: Replica, keys: NodeKeys | None) -> None:
        self._replica = replica
        self.has_cluster_key = keys is not None
        self._admin_keys = frozenset[str]() if keys is None else keys.admin_keys
        self._client_port_keys = () if keys is None else keys.client_port_keys
        config = replica.config
        self._is_client_port_anonymous = keys is None and config.has_client_port
        self.tokens = Tokens(
            replica.identity.cluster_id, keys, config.etcd_token_ttl_ms, renews_on_use=config.etcd_token_renewal
        )
        replica.authorize = self.check

    # ---------------------------------------------------------------- authentication

    def identify(self, message: FromClient, is_internal: bool) -> tuple[str, bytes]:
        """Return the public key whose permissions apply to a message, and the sender that the audit records name.

        The sender follows an envelope only on the internal port, so that not even an admin can write under another name
        or host.
        """
        key = message.public_key
        audited_key = key
        host = message.host
        if len(message.envelope) > 2:
            caller = (_parse_internal_caller if is_internal else _parse_caller)(message.envelope[1])
            key = self._resolve_caller(caller, key)
            if is_internal:
                audited_key = key
                host = caller.host
        return key, _pack_sender("" if audited_key in ("", ANONYMOUS) else self._name_for_audit(audited_key), host)

    def _resolve_caller(self, caller: _Caller, key: str) -> str:
        """The etcd process connects with this node's key, and forwards its client's credentials in the envelope."""
        is_trusted_proxy = not self.has_cluster_key or key == self._replica.identity.key
        packed_caller = caller.packed_credentials
        if not is_trusted_proxy or not packed_caller:
            return key
        if packed_caller == SUPERUSER:
            return next(iter(self._admin_keys), key)

        allows_anonymous, token, certificate_name, watch_kind = caller.credentials
        users = self._replica.machine.users
        is_auth_enabled = users.accounts.is_enabled
        if allows_anonymous and not is_auth_enabled:
            return ANONYMOUS
        if token and (is_auth_enabled or not certificate_name):
            if watch_kind:
                return self.tokens.verify_ignoring_expiry(token, users)
            return self.tokens.verify(token, users)
        if certificate_name:
            return key_of_user(certificate_name.decode(errors="replace"))
        return NO_CREDENTIALS_PLACEHOLDER_KEY

    def _name_for_audit(self, key: str) -> str:
        name = self.display_name(key)
        if name in ("admin", "node"):
            # The parentheses distinguish the cluster's admin and members from users with these names.
            key_owner = self.find_key_owner(key)
            if key_owner and not key_owner.user:
                name = f"({name})"
        elif name.startswith(("(", "\\")):
            # The etcd API allows any text as a user name.
            name = f"\\{name}"
        return name

    def check_token_of_new_watch(self, request: ClientRequest) -> None:
        """Raise Unauthenticated if the token has expired, which `identify` ignores for watches."""
        if request.key.startswith(LOGIN_CREDENTIAL_PREFIX):
            packed_caller, _ = unpack_caller(request.envelope)
            credentials = Credentials.unpack(packed_caller)
            if credentials.watch_kind == NEW_WATCH:
                machine = self._replica.machine
                self.authenticate(self.tokens.verify(credentials.token, machine.users))

    def identify_sender(self, envelope: Envelope, key: str, peer_host: str, peer_port: int = 0) -> Sender:
        """Name the sender of a message, even if it failed to authenticate. `key` is the result of `identify`."""
        if not envelope[0].startswith(INTERNAL_IDENTITY_PREFIX):
            return Sender(peer_host, peer_port, self.display_name(key), is_etcd=False)
        packed_caller, host = unpack_caller(envelope)
        if not host and packed_caller in (b"", SUPERUSER):
            return THIS_NODE

        credentials = Credentials.unpack(packed_caller)
        if key == LOGIN_CREDENTIAL_PREFIX:
            user = self.display_name(parse_login_key(credentials.token))
        else:
            user = self.display_name(key) or credentials.name[:MAX_TEXT_CHARS].decode(errors="replace")
        client_host = host[:MAX_TEXT_CHARS].decode(errors="replace") or UNIX_PEER_HOST
        return Sender(client_host, port=0, user=user, is_etcd=True)

    def display_name(self, key: str) -> str:
        """Return the name of the current or former owner of `key`, or "" if it is unknown or needs no credentials."""
        if key == ANONYMOUS or not key:
            return ""
        credential = self.find_key_owner(key)
        if credential is None:
            user, key_owner = self._replica.machine.users.former_owners.get(key, ("", ""))
        elif credential.user:
            user = credential.user
            key_owner = credential.key_owner
        else:
            return "admin" if credential.permissions.admin else "node"
        return user if key_owner in ("", user) else f"{user} ({key_owner})"

    def can_forward_client_host(self, key: str) -> bool:
        """Whether to trust the client host in an envelope. `key` is the result of `identify`.

        Users are not trusted, because they could attribute their load to another host.
        """
        key_owner = self.find_key_owner(key)
        return key_owner is not None and not key_owner.key_owner

    def find_key_owner(self, key: str) -> UserCredential | None:
        """Return the owner of a public key, or None if the key is unknown to this node."""
        if key in self._admin_keys or not (key or self.has_cluster_key):
            return ADMIN_CREDENTIAL
        owners_by_key = self._replica.machine.users.by_key
        if key in owners_by_key:
            return owners_by_key[key]
        return MEMBER_CREDENTIAL if self._is_member(key) else None

    def find_user(self, key: str) -> str | None:
        """Return the `ClientRequest.user` of a key, or None if its connection counts as the user.

        For `UNKNOWN_USER`, and for no other result, `authenticate` raises an error.
        """
        if not key and not self.has_cluster_key:
            return None
        key_owner = self.find_key_owner(key)
        if key_owner is None:
            return UNKNOWN_USER
        return None if key == ANONYMOUS else key_owner.user

    def find_keys_of_same_user(self, key: str) -> Sequence[str]:
        """Return all credentials of the user who owns `key`, or none if no user owns it."""
        return self._replica.machine.users.find_keys_of_same_user(key)

    def find_user_name(self, key: str) -> str:
        """Return the user who owns or has owned `key`. Empty for admins, members and unknown keys."""
        users = self._replica.machine.users
        if key_owner := users.by_key.get(key):
            return key_owner.user
        user, _ = users.former_owners.get(key, ("", ""))
        return user

    def _is_member(self, key: str) -> bool:
        configuration = self._replica.machine.configuration
        members = unpack_configuration(configuration).members if configuration else ()
        # Members that joined before the cluster had a cluster key have an empty key.
        return key != "" and key in (self._replica.identity.key, *[member.key for member in members])

    def is_trusted_key(self, key: str) -> bool:
        """Whether this is the key of an admin or of a member."""
        return self.has_cluster_key and (key in self._admin_keys or self._is_member(key))

    def should_accept_key(self, key: str) -> bool:
        """Whether to accept a connection with this public key.

        A node that has not caught up cannot decide, so it accepts every connection and rejects its requests instead.
        """
        return not self.has_cluster_key or not self._replica.caught_up or self.find_key_owner(key) is not None

    def authenticate(self, key: str) -> UserCredential:
        """Return the owner of a public key. Raises Unauthenticated."""
        key_owner = self.find_key_owner(key)
        if key_owner is None:
            error_details = NO_CREDENTIALS if key == NO_CREDENTIALS_PLACEHOLDER_KEY else unauthenticated_details(key)
            raise self._record_denial(
                "unauthenticated", Unauthenticated(_UNAUTHENTICATED_MESSAGES[error_details], error_details)
            )
        return key_owner

    def is_admin(self, request: ClientRequest) -> bool:
        """Whether the sender has admin permissions."""
        key_owner = self.find_key_owner(request.key)
        return key_owner is not None and key_owner.permissions.admin

    def whoami(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        key_owner = self.authenticate(request.key)
        user = self._user_record(key_owner)
        identity = {
            "user": key_owner.user,
            "holder": key_owner.key_owner,
            "admin": key_owner.permissions.admin,
            "read": user.read,
            "write": user.write,
            "client_port": self._client_port_keys,
        }
        optional_fields = {"roles": key_owner.permissions.roles, "snapshot": user.snapshot}
        identity |= {name: value for name, value in optional_fields.items() if value}
        self._replica.respond(request, WhoamiResult(identity))

    def report_public_keys(self) -> NodeDiagnostics:
        """Return the public keys by which `doctor` compares the members' cluster key files."""
        return {"client_port_keys": self._client_port_keys, "admin_keys": sorted(self._admin_keys)}

    def _user_record(self, key_owner: UserCredential) -> User:
        if key_owner.user:
            return self._replica.machine.users.by_name.get(key_owner.user, NO_ACCESS_USER)
        return FULL_ACCESS_USER if key_owner.permissions.admin else NO_ACCESS_USER

    # ---------------------------------------------------------------- authorization

    def check(self, request: ClientRequest) -> None:
        """Raise Unauthenticated or PermissionDenied unless the current state permits the request."""
        is_anonymous = self._is_client_port_anonymous and not request.is_internal
        if is_anonymous and self._replica.machine.users.accounts.is_enabled:
            raise self._record_denial("unauthenticated", Unauthenticated(_NO_CLUSTER_KEY_MESSAGE, NO_CREDENTIALS))
        key_owner = self.find_key_owner(request.key) or self.authenticate(request.key)
        if key_owner.permissions.admin:
            return
        fields = request.fields
        op = parse_operation(fields)
        op_name = fields[OP]
        missing_permission = key_owner.find_missing_permission(op)
        if missing_permission is None:
            return

        # The retry of a write that was applied before the permissions changed gets its cached result from the state
        # machine. Only deduplicated writes qualify: any other request can carry a serial too, and would be served.
        session = (request.key, fields[CLIENT_ID] or 0)
        serial = fields[SERIAL]
        may_be_applied = (
            needs_deduplication_serial(op_name)
            and serial is not None
            and self._replica.machine.sessions.may_have_applied_request(session, serial)
        )
        if may_be_applied:
            return

        message = _format_denial(key_owner, self._user_record(key_owner), op_name, missing_permission)
        raise self._record_denial("permission_denied", PermissionDenied(message))

    def find_lease(self, request: ClientRequest, lease_id: int) -> LeaseState | None:
        """Return a lease of the current state, if it is visible to the sender."""
        machine = self._replica.machine
        key_owner = self.authenticate(request.key)
        if key_owner.permissions.admin:
            return machine.leases.get(lease_id)
        if key_owner is MEMBER_CREDENTIAL:
            return None
        lease_access = LeaseAccess(
            machine.leases, machine.users, (request.key, 0), machine.feature_level, machine.history.report_progress
        )
        return lease_access.find(lease_id, None)

    def build_command(self, request: ClientRequest) -> Command:
        """Build the command for a write. It omits the access key for the cluster's admin."""
        feature_level = self._replica.machine.feature_level
        if request.key in self._admin_keys or not request.key:
            return to_command(request.fields, feature_level)
        return to_authenticated_command(request.fields, request.key, feature_level)

    # ---------------------------------------------------------------- rejections

    def _record_denial(self, reason: str, error: DanubeRaftError) -> DanubeRaftError:
        """Count a denial, and return the error for the client. `request_log.py` logs the response."""
        if not self._replica.caught_up:
            return NoLeader(NOT_CAUGHT_UP_MESSAGE)
        self._replica.counters[reason] += 1
        return error


def _format_denial(key_owner: UserCredential, user: User, op: str, missing_permission: RequiredPermission) -> str:
    """Build the message of a permission error: what was denied, and what the user is permitted to do."""
    subject = f"user {key_owner.user}" if key_owner.user else "a node"
    permission, raw_key, is_prefix, key_range = missing_permission
    key = raw_key if isinstance(raw_key, str) else repr(bytes(raw_key))

    if permission == permissions.ANY_WRITE:
        return f"{subject} may not use {op}: it has no write permission"
    if permission == permissions.SNAPSHOT:
        return f"{subject} may not use {op}: admin permission is required, or the snapshot permission"
    if permission not in (permissions.READ, permissions.WRITE):
        return f"{subject} may not use {op}: admin permission is required"

    if key_owner.permissions.roles:
        target = f"the prefix {key}" if is_prefix else key
        if key_range:
            target = f"the key range [{key_range[0]!r}, {key_range[1]!r})"
        roles = _format_paths(tuple(key_owner.permissions.roles))
        may_use_key = is_prefix and key_owner.permissions.find_missing((RequiredPermission(permission, key),)) is None
        advice = f"; {SINGLE_KEY_ADVICE}" if may_use_key and key else ""
        return f"{subject} may not {permission} {target}; its roles are {roles}{advice}"

    subtree = RequiredPermission(permission, key), RequiredPermission(permission, key + "/", is_prefix=True)
    if is_prefix and key_owner.permissions.find_missing(subtree) is None:
        return (
            f"{subject} may {permission} {key} and the keys below it, but the prefix {key} also matches {key}2: "
            f"use {key}/ for the keys below it; {SINGLE_KEY_ADVICE}"
        )

    if not is_prefix:
        target = key
    elif key:
        target = f"the prefix {key}"
    else:
        target = "all keys"
    grants = [f"{name} {_format_paths(paths)}" for name, paths in (("read", user.read), ("write", user.write)) if paths]
    return f"{subject} may not {permission} {target}; it may {' and '.join(grants) or 'not access any key'}"


def _format_paths(paths: tuple[str, ...]) -> str:
    truncation_note = f" and {len(paths) - MAX_LISTED_PATHS} more" if len(paths) > MAX_LISTED_PATHS else ""
    return ", ".join(paths[:MAX_LISTED_PATHS]) + truncation_note
