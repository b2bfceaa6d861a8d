"""Who sends a request, and what that sender may do.

On a node with a cluster key, every request is checked. Without one, only the requests of the etcd port's clients are.

A connection proves its key once, but rights change while it lives. So each request is checked twice against the present state:

- when it arrives. This saves work, and its text tells the user what is missing.
- when it is answered (`Replica.answer`), since a read may have waited. Watches and waiting polls are checked whenever users change.

Writes are decided by the state machine (`kv/users.py`), at their place in the log: this node may lag behind a revocation.

Besides users there are admins, whose keys every node has, and the members of the cluster, who may do only what any user may.
A node that has just started does not know the newest rights. Until it has caught up, a request that it would refuse gets NoLeader,
and the client tries another node.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from danube_raft.errors import DanubeRaftError, NoLeader, PermissionDenied, Unauthenticated
from danube_raft.kv.permissions import Rights
from danube_raft.kv.users import INVALID_TOKEN, NO_CREDENTIALS, Holder, User, key_of_user, why_unknown
from danube_raft.node.handler import EVERYBODY, Credentials, Envelope, behalf_of
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.node.kv_server.tokens import Tokens
from danube_raft.node.readiness import NOT_CAUGHT_UP
from danube_raft.node.system.logs import LINES_MAX, LineLimit
from danube_raft.wire import permissions
from danube_raft.wire.client import ARGS, CLIENT_ID, OP, SERIAL, needs_serial
from danube_raft.wire.commands import ANONYMOUS, Command, command_of, command_of_key
from danube_raft.wire.credentials import NodeKeys
from danube_raft.wire.entry import unpack_configuration
from danube_raft.wire.permissions import Need

PATHS_NAMED = 5
"""Paths of a user that the text of a refusal names."""

EVERYTHING = User(admin=True, read=("*",), write=("*",))
ADMIN = Holder("", "", Rights(admin=True))
"""The holder of a key that every node knows as an admin's, or anybody where the cluster runs without keys."""
NOTHING = User()
MEMBER = Holder("", "", Rights())
NO_SENDER = "~none"
"""The key of a client of the etcd port that needs credentials and has presented none. No user has it."""
_UNKNOWN = {
    None: "this key is unknown here: it was removed, or belongs to another cluster; or no user has the name in the certificate",
    NO_CREDENTIALS: "the client has presented neither a token nor a certificate",
    INVALID_TOKEN: "the token is not valid: its user was removed or has another password",
}

log = logging.getLogger("danube_raft.kv_server")


class Access(Service):
    """Knows who sends a request, and refuses what that user may not do."""

    def __init__(self, replica: Replica, keys: NodeKeys | None, caught_up: Callable[[], bool]) -> None:
        self.operations = {"whoami": self._whoami}
        self._replica = replica
        self.has_keys = keys is not None
        self._admins = frozenset[str]() if keys is None else keys.admins
        self._client_ports = () if keys is None else keys.client_ports
        self._caught_up = caught_up
        self._refusals: list[str] = []
        """Those of this turn, to be logged."""
        self._more_refusals = 0
        """How many others there were."""
        self._lines = LineLimit(log, "refused %d more requests for lack of rights")
        self.tokens = Tokens(replica.identity.cluster_id, keys)
        replica.check = self.check

    # ---------------------------------------------------------------- who

    def sender(self, envelope: Envelope, key: str) -> str:
        """The key whose permissions count for a message. The etcd process uses this node's key, and names its client's credentials."""
        user = behalf_of(envelope)[0] if not self.has_keys or key == self._replica.identity.key else b""
        if not user:
            return key
        if user == EVERYBODY:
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
        """The user with this key, for people; empty if the sender needs no credentials."""
        holder = self.find(key) if self.has_keys or key not in ("", ANONYMOUS) else None
        if holder is None:
            return ""
        if holder.user:
            return holder.user if holder.name in ("", holder.user) else f"{holder.user} ({holder.name})"
        return "admin" if holder.rights.admin else "node"

    def may_name_host(self, key: str) -> bool:
        """Whether to believe the host that an envelope names. `key` is what `sender` has returned: no user may pass its load off as another's."""
        holder = self.find(key)
        return holder is not None and not holder.name

    def find(self, key: str) -> Holder | None:
        """Who has this public key; None: nobody that this node knows."""
        if key in self._admins or not (key or self.has_keys):
            return ADMIN
        return self._replica.machine.users.by_key.get(key) or (MEMBER if self._is_member(key) else None)

    def _is_member(self, key: str) -> bool:
        packed = self._replica.machine.configuration
        members = unpack_configuration(packed).members if packed else ()
        # Members from before the cluster had keys have none.
        return key != "" and key in (self._replica.identity.key, *[member.key for member in members])

    def trusts(self, key: str) -> bool:
        """Whether this is the key of an admin or of a member."""
        return self.has_keys and (key in self._admins or self._is_member(key))

    def knows(self, key: str) -> bool:
        """Whether to accept connections with this key. Until the node has caught up, it cannot tell: then it accepts all, and
        refuses their requests."""
        return not self.has_keys or not self._caught_up() or self.find(key) is not None

    def holder(self, key: str) -> Holder:
        """Who has this public key. Raises Unauthenticated."""
        found = self.find(key)
        if found is None:
            details = NO_CREDENTIALS if key == NO_SENDER else why_unknown(key)
            raise self._refused("unauthenticated", Unauthenticated(_UNKNOWN[details], details))
        return found

    def is_admin(self, request: ClientRequest) -> bool:
        """Whether the sender may do everything."""
        holder = self.find(request.key)
        return holder is not None and holder.rights.admin

    def _whoami(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        holder = self.holder(request.key)
        user = self._user(holder)
        found = {
            "user": holder.user,
            "holder": holder.name,
            "admin": holder.rights.admin,
            "read": user.read,
            "write": user.write,
            "client_port": self._client_ports,
        }
        roles = holder.rights.roles
        self._replica.answer(request, ({**found, "roles": roles} if roles else found,))

    def _user(self, holder: Holder) -> User:
        if holder.user:
            return self._replica.machine.users.by_name.get(holder.user, NOTHING)
        return EVERYTHING if holder.rights.admin else NOTHING

    # ---------------------------------------------------------------- may it

    def check(self, request: ClientRequest) -> None:
        """Raise Unauthenticated or PermissionDenied if the sender may not do this now."""
        holder, fields = self.holder(request.key), request.fields
        op = fields[OP]
        lacking = holder.lacks(op, fields[ARGS:])
        if lacking is None:
            return
        # A write that was applied before the rights changed gets its result, which the state machine knows. Any other request
        # may name a serial as well, and would be served.
        session, serial = (request.key, fields[CLIENT_ID]), fields[SERIAL]
        if (
            needs_serial(op)
            and serial is not None
            and self._replica.machine.sessions.has_seen(session, serial)
        ):
            return
        raise self._refused(
            "permission_denied", PermissionDenied(_denial(holder, self._user(holder), op, lacking)), holder
        )

    def command(self, request: ClientRequest) -> Command:
        """Build the command for a write. It omits the access key for the cluster's admin and, below feature level 3, for anonymous clients."""
        is_plain = request.key == ANONYMOUS and self._replica.machine.feature_level < 3
        if is_plain or self.holder(request.key) is ADMIN:
            return command_of(request.fields)
        return command_of_key(request.fields, request.key)

    # ---------------------------------------------------------------- refusals

    def _refused(self, reason: str, error: DanubeRaftError, holder: Holder = ADMIN) -> DanubeRaftError:
        if not self._caught_up():
            return NoLeader(NOT_CAUGHT_UP)
        self._replica.counters[reason] += 1
        if len(self._refusals) < LINES_MAX:
            # Keys may contain any character, and a line of the log is one line.
            who = f" (key of holder {holder.name})" if holder.name else ""
            self._refusals.append(ascii(error.message)[1:-1] + who)
        else:
            self._more_refusals += 1
        self.wake()
        return error

    def turn(self, now: int) -> None:
        """See Service: log the refusals."""
        for refusal in self._refusals:
            if self._lines.allows(now):
                log.warning("refused a request: %s", refusal)
        self._lines.leave_out(self._more_refusals, now)
        self._refusals.clear()
        self._more_refusals = 0
        self.wake(self._lines.due_at)


def _denial(holder: Holder, user: User, op: str, lacking: Need) -> str:
    """What the user may not do, and what it may do instead."""
    who = f"user {holder.user}" if holder.user else "a node"
    right, needed, below, span = lacking
    key = needed if isinstance(needed, str) else repr(bytes(needed))
    if right == permissions.ANY_WRITE:
        return f"{who} may not use {op}: it may write no key"
    if right not in (permissions.READ, permissions.WRITE):
        return f"{who} may not use {op}: only admins may"
    if holder.rights.roles:
        what = (
            f"the keys from {span[0]!r} below {span[1]!r}" if span else f"the prefix {key}" if below else key
        )
        return f"{who} may not {right} {what}; its roles are {_listed(tuple(holder.rights.roles))}"
    if below and holder.rights.lacks((Need(right, key), Need(right, key + "/", below=True))) is None:
        return (
            f"{who} may {right} {key} and what is below; the prefix {key} also covers {key}2: ask for {key}/"
        )
    what = (f"all keys that begin with {key}" if key else "all keys") if below else key
    granted = [
        f"{name} {_listed(paths)}" for name, paths in (("read", user.read), ("write", user.write)) if paths
    ]
    return f"{who} may not {right} {what}; it may {' and '.join(granted) or 'access no key'}"


def _listed(paths: tuple[str, ...]) -> str:
    more = f" and {len(paths) - PATHS_NAMED} more" if len(paths) > PATHS_NAMED else ""
    return ", ".join(paths[:PATHS_NAMED]) + more
