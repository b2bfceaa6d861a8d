"""Authentication and authorization of client requests.

A node with a cluster key checks every request. A node without one checks only requests from clients of the etcd port.

A connection authenticates once, but permissions can change while it is open. Each request is therefore checked twice
against the current state:

- On arrival. This check avoids wasted work, and its error names the missing permission.
- Before the response is sent (`Replica.answer`), because a read may have been queued. Open watches and pending long
  polls are checked again whenever users change.

The authoritative check of a write is done by the state machine (`kv/users.py`) at the write's position in the log,
because this node may not have applied a revocation yet.

There are two kinds of sender besides users: admins, whose public keys every node has, and cluster members, which may
do only what any user may do. A node that has just started may have stale permissions. Until it has caught up, it
returns NoLeader in place of an authentication or permission error, so that the client tries another node.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from danube_raft.errors import DanubeRaftError, NoLeader, PermissionDenied, Unauthenticated
from danube_raft.kv.lease_access import KEY_CHECK_FEATURE_LEVEL, LeaseAccess
from danube_raft.kv.permissions import EffectivePermissions
from danube_raft.kv.users import (
    INVALID_TOKEN,
    NO_CREDENTIALS,
    User,
    UserCredential,
    key_of_user,
    unauthenticated_details,
)
from danube_raft.node.handler import SUPERUSER, Credentials, Envelope, unpack_caller
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.node.kv_server.tokens import Tokens
from danube_raft.node.readiness import NOT_CAUGHT_UP
from danube_raft.node.system.logs import LINES_MAX, LogRateLimiter
from danube_raft.wire import permissions
from danube_raft.wire.client import ARGS, CLIENT_ID, OP, SERIAL, needs_serial
from danube_raft.wire.commands import ANONYMOUS, Command, command_of, command_of_key
from danube_raft.wire.credentials import NodeKeys
from danube_raft.wire.entry import unpack_configuration
from danube_raft.wire.permissions import RequiredPermission

PATHS_NAMED = 5
"""Maximum number of a user's paths or roles that a permission error lists."""

EVERYTHING = User(admin=True, read=("*",), write=("*",))
ADMIN = UserCredential("", "", EffectivePermissions(admin=True))
"""The owner of an admin's access key, or any client if the cluster has no cluster key."""
NOTHING = User()
MEMBER = UserCredential("", "", EffectivePermissions())
NO_SENDER = "~none"
"""Placeholder key for an etcd client that must present credentials but has not. It belongs to no user."""
_LEASE_OPERATIONS = frozenset(("lease_keep_alive", "lease_revoke", "lease_time_to_live"))
_UNKNOWN = {
    None: "unknown access key: it was removed or belongs to another cluster, or the name in the certificate matches no user",
    NO_CREDENTIALS: "the client presented neither a token nor a certificate",
    INVALID_TOKEN: "invalid token: the user was removed or the password has changed",
}

log = logging.getLogger("danube_raft.kv_server")


class Access(Service):
    """Identifies the sender of a request and enforces its permissions."""

    def __init__(self, replica: Replica, keys: NodeKeys | None, caught_up: Callable[[], bool]) -> None:
        self.operations = {"whoami": self._whoami}
        self._replica = replica
        self.has_keys = keys is not None
        self._admins = frozenset[str]() if keys is None else keys.admin_keys
        self._client_ports = () if keys is None else keys.client_port_keys
        self._caught_up = caught_up
        self._refusals: list[str] = []
        """Rejections to log in this event-loop iteration."""
        self._more_refusals = 0
        """Number of further rejections, which are only counted."""
        self._lines = LogRateLimiter(log, "denied access for %d more requests")
        self.tokens = Tokens(replica.identity.cluster_id, keys)
        replica.check = self.check

    # ---------------------------------------------------------------- authentication

    def sender(self, envelope: Envelope, key: str) -> str:
        """Return the public key whose permissions apply to a message.

        The etcd process connects with this node's key and forwards its client's credentials in the envelope.
        """
        user = unpack_caller(envelope)[0] if not self.has_keys or key == self._replica.identity.key else b""
        if not user:
            return key
        if user == SUPERUSER:
            return next(iter(self._admins), key)
        is_open, token, name = Credentials.unpack(user)
        users = self._replica.machine.users
        is_enabled = users.accounts.is_enabled
        if is_open and not is_enabled:
            return ANONYMOUS
        if token and (is_enabled or not name):
            return self.tokens.login_of(token, users)
        if name:
            return key_of_user(name.decode(errors="replace"))
        return NO_SENDER

    def name(self, key: str) -> str:
        """Return the display name of the owner of `key`, or "" if it is unknown or needs no credentials."""
        holder = self.find(key) if self.has_keys or key not in ("", ANONYMOUS) else None
        if holder is None:
            return ""
        if holder.user:
            return holder.user if holder.key_owner in ("", holder.user) else f"{holder.user} ({holder.key_owner})"
        return "admin" if holder.permissions.admin else "node"

    def may_name_host(self, key: str) -> bool:
        """Whether to trust the client host in an envelope. `key` is the result of `sender`.

        Users are not trusted, because they could attribute their load to another host.
        """
        holder = self.find(key)
        return holder is not None and not holder.key_owner

    def find(self, key: str) -> UserCredential | None:
        """Return the owner of a public key, or None if the key is unknown to this node."""
        if key in self._admins or not (key or self.has_keys):
            return ADMIN
        return self._replica.machine.users.by_key.get(key) or (MEMBER if self._is_member(key) else None)

    def _is_member(self, key: str) -> bool:
        packed = self._replica.machine.configuration
        members = unpack_configuration(packed).members if packed else ()
        # Members that joined before the cluster had a cluster key have an empty key.
        return key != "" and key in (self._replica.identity.key, *[member.key for member in members])

    def trusts(self, key: str) -> bool:
        """Whether this is the key of an admin or of a member."""
        return self.has_keys and (key in self._admins or self._is_member(key))

    def knows(self, key: str) -> bool:
        """Whether to accept a connection with this public key.

        A node that has not caught up cannot decide, so it accepts every connection and rejects its requests instead.
        """
        return not self.has_keys or not self._caught_up() or self.find(key) is not None

    def holder(self, key: str) -> UserCredential:
        """Return the owner of a public key. Raises Unauthenticated."""
        found = self.find(key)
        if found is None:
            details = NO_CREDENTIALS if key == NO_SENDER else unauthenticated_details(key)
            raise self._refused("unauthenticated", Unauthenticated(_UNKNOWN[details], details))
        return found

    def is_admin(self, request: ClientRequest) -> bool:
        """Whether the sender has admin permissions."""
        holder = self.find(request.key)
        return holder is not None and holder.permissions.admin

    def _whoami(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        holder = self.holder(request.key)
        user = self._user(holder)
        found = {
            "user": holder.user,
            "holder": holder.key_owner,
            "admin": holder.permissions.admin,
            "read": user.read,
            "write": user.write,
            "client_port": self._client_ports,
        }
        roles = holder.permissions.roles
        self._replica.answer(request, ({**found, "roles": roles} if roles else found,))

    def _user(self, holder: UserCredential) -> User:
        if holder.user:
            return self._replica.machine.users.by_name.get(holder.user, NOTHING)
        return EVERYTHING if holder.permissions.admin else NOTHING

    # ---------------------------------------------------------------- authorization

    def check(self, request: ClientRequest) -> None:
        """Raise Unauthenticated or PermissionDenied unless the current state permits the request."""
        holder, fields = self.holder(request.key), request.fields
        op = fields[OP]
        lacking = holder.find_missing_permission(op, fields[ARGS:])
        if lacking is None:
            if op in _LEASE_OPERATIONS and self._replica.machine.feature_level < KEY_CHECK_FEATURE_LEVEL:
                self._check_lease_keys(request, holder)
            return
        # The retry of a write that was applied before the permissions changed gets its cached result from the state
        # machine. Only deduplicated writes qualify: any other request can carry a serial too, and would be served.
        session, serial = (request.key, fields[CLIENT_ID]), fields[SERIAL]
        if needs_serial(op) and serial is not None and self._replica.machine.sessions.has_seen(session, serial):
            return
        raise self._refused(
            "permission_denied", PermissionDenied(_denial(holder, self._user(holder), op, lacking)), holder
        )

    def _check_lease_keys(self, request: ClientRequest, holder: UserCredential) -> None:
        """Check the keys of a lease on arrival, because the state machine does so only from `KEY_CHECK_FEATURE_LEVEL` on."""
        if holder.permissions.admin:
            return
        machine, fields = self._replica.machine, request.fields
        leases = LeaseAccess(
            machine.leases, machine.users, (request.key, 0), KEY_CHECK_FEATURE_LEVEL, machine.history.report_progress
        )
        try:
            leases.check_request(fields[OP], fields[ARGS:])
        except PermissionDenied as error:
            raise self._refused("permission_denied", error, holder) from None

    def command(self, request: ClientRequest) -> Command:
        """Build the command for a write.

        It omits the access key for the cluster's admin and, below feature level 3, for anonymous clients.
        """
        is_plain = request.key == ANONYMOUS and self._replica.machine.feature_level < 3
        if is_plain or self.holder(request.key) is ADMIN:
            return command_of(request.fields)
        return command_of_key(request.fields, request.key)

    # ---------------------------------------------------------------- rejections

    def _refused(self, reason: str, error: DanubeRaftError, holder: UserCredential = ADMIN) -> DanubeRaftError:
        if not self._caught_up():
            return NoLeader(NOT_CAUGHT_UP)
        self._replica.counters[reason] += 1
        if len(self._refusals) < LINES_MAX:
            # Escape the message, because a key may contain line breaks that would forge log lines.
            who = f" (key owner {holder.key_owner})" if holder.key_owner else ""
            self._refusals.append(ascii(error.message)[1:-1] + who)
        else:
            self._more_refusals += 1
        self.wake()
        return error

    def tick(self, now: int) -> None:
        """Log the rejections of this iteration."""
        for refusal in self._refusals:
            if self._lines.should_log(now):
                log.warning("access denied: %s", refusal)
        self._lines.add_suppressed(self._more_refusals, now)
        self._refusals.clear()
        self._more_refusals = 0
        self.wake(self._lines.due_at)


def _denial(holder: UserCredential, user: User, op: str, lacking: RequiredPermission) -> str:
    """Build the message of a permission error: what was denied, and what the user is permitted to do."""
    who = f"user {holder.user}" if holder.user else "a node"
    right, needed, below, span = lacking
    key = needed if isinstance(needed, str) else repr(bytes(needed))
    if right == permissions.ANY_WRITE:
        return f"{who} may not use {op}: it has no write permission"
    if right not in (permissions.READ, permissions.WRITE):
        return f"{who} may not use {op}: admin permission is required"
    if holder.permissions.roles:
        what = f"the key range [{span[0]!r}, {span[1]!r})" if span else f"the prefix {key}" if below else key
        return f"{who} may not {right} {what}; its roles are {_listed(tuple(holder.permissions.roles))}"
    if (
        below
        and holder.permissions.find_missing(
            (RequiredPermission(right, key), RequiredPermission(right, key + "/", is_prefix=True))
        )
        is None
    ):
        return f"{who} may {right} {key} and the keys below it, but the prefix {key} also matches {key}2: use {key}/"
    what = (f"the prefix {key}" if key else "all keys") if below else key
    granted = [f"{name} {_listed(paths)}" for name, paths in (("read", user.read), ("write", user.write)) if paths]
    return f"{who} may not {right} {what}; it may {' and '.join(granted) or 'not access any key'}"


def _listed(paths: tuple[str, ...]) -> str:
    more = f" and {len(paths) - PATHS_NAMED} more" if len(paths) > PATHS_NAMED else ""
    return ", ".join(paths[:PATHS_NAMED]) + more
