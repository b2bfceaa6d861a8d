"""Authentication and authorization match a model of etcd's rules. The model shares no code with the product.

- A write is applied if and only if its sender has the permission at the write's position in the log. Each change by the
  operator succeeds if and only if it succeeds in the model.
- From feature level 4 on, a user renews or revokes a lease, attaches a key to it or lists its keys if and only if it
  has the permission on all of those keys.
- A write that a node below level 3 proposes without a credential is never applied while authentication is enabled.
- No client write is applied during an alarm. A strict compaction succeeds if and only if it advances the compaction
  revision.
- A linearizable read succeeds only if the token and the permission were valid at some time during the request.
- After a linearizable barrier, a node rejects no token that is valid and has the permission.
- A watch delivers an event only if the permission existed at some time between the event and its delivery.
"""

from collections import Counter
from copy import deepcopy
from typing import NamedTuple

from danube_raft import errors
from danube_raft.kv.machine import Machine
from danube_raft.wire.client import STATUS_OK
from danube_raft.wire.commands import ANONYMOUS, ARGUMENTS, NAME, SESSION
from danube_raft.wire.entry import KIND_BATCH
from danube_raft.wire.records import MOD_REVISION
from tests.simulator.checks.facts import Violation
from tests.simulator.login_workload import ACCESS_DENIED_ERROR_CODES, KEYS
from tests.support.kv.payloads import unpack_commands

RANGE_SAMPLE_KEYS = tuple(key + suffix for key in KEYS for suffix in ("", "\0"))
"""One key from each interval between the bounds of permissions and watches."""


class LeaseUse(NamedTuple):
    """A command of a logged-in user that refers to a lease, and the state just before it."""

    op: str
    user: str
    feature_level: int
    keys: tuple | None
    """None if the lease does not exist."""


class LeaseObserver(Machine):
    """A replica that records a `LeaseUse` or None before each command."""

    def __init__(self):
        super().__init__()
        self.lease_uses = []

    def _apply_command(self, command):
        self.lease_uses.append(self._lease_use(command))
        return super()._apply_command(command)

    def _lease_use(self, command):
        op, session, arguments = command[NAME], command[SESSION], command[ARGUMENTS:]
        key_owner = self.users.by_key.get(session[0]) if type(session) is tuple else None
        if key_owner is None or op not in ("put", "lease_keep_alive", "lease_revoke", "lease_time_to_live"):
            return None
        if op == "put":
            lease_id = arguments[3] if len(arguments) > 3 else 0
        else:
            lease_id = arguments[0][0] if op == "lease_keep_alive" else arguments[0]
        lease = self.leases.get(lease_id)
        keys = None if lease is None else tuple(lease.keys)
        return LeaseUse(op, key_owner.user, self.feature_level, keys) if lease_id else None


class AuthModel:
    """Users and roles. Each method with the name of an operation returns whether that operation succeeds."""

    def __init__(self):
        self.is_enabled = False
        self.has_alarm = False
        self.passwords = {}
        self.roles = {}
        """By role and range: the access."""
        self.grants = set()
        """(user, role)"""

    def user_create(self, user, password_hash, _secret):
        is_new = user not in self.passwords
        self.passwords.setdefault(user, password_hash)
        return is_new

    def user_password(self, user, password_hash, _secret):
        if user in self.passwords:
            self.passwords[user] = password_hash
        return user in self.passwords

    def user_set(self, user, *_paths):
        self.passwords.setdefault(user, None)
        return True

    def user_remove(self, user):
        self.passwords.pop(user, None)
        self.grants = {grant for grant in self.grants if grant[0] != user}
        return True

    def user_grant_role(self, user, role):
        user_and_role_exist = user in self.passwords and (role in self.roles or role == "root")
        if user_and_role_exist:
            self.grants.add((user, role))
        return user_and_role_exist

    def user_revoke_role(self, user, role):
        was_granted = (user, role) in self.grants
        self.grants.discard((user, role))
        return was_granted

    def role_add(self, role):
        is_new = role not in self.roles
        self.roles.setdefault(role, {})
        return is_new

    def role_remove(self, role):
        self.grants = {grant for grant in self.grants if grant[1] != role}
        return self.roles.pop(role, None) is not None

    def role_grant(self, role, key, range_end, access):
        if role in self.roles:
            self.roles[role][key, range_end] = access
        return role in self.roles

    def role_revoke(self, role, key, range_end):
        return self.roles.get(role, {}).pop((key, range_end), None) is not None

    def auth_enable(self):
        self.is_enabled = ("root", "root") in self.grants
        return self.is_enabled

    def auth_disable(self):
        self.is_enabled = False
        return True

    def alarm(self, _member, _kind, is_active):
        self.has_alarm = is_active
        return True

    def is_permitted(self, login, access, keys):
        """Whether the token of this login is valid, and has `access` to all keys."""
        if not login.token or self.passwords.get(login.user) != login.password_hash:
            return False
        return self.has_access(login.user, access, keys)

    def has_access(self, user_name, access, keys):
        permitted_key_ranges = [
            key_range
            for user, role in self.grants
            if user == user_name
            for key_range, granted_access in self.roles[role].items()
            if access in granted_access
        ]
        return all(
            any(_range_covers_key(key.encode(), *key_range) for key_range in permitted_key_ranges) for key in keys
        )

    def allows_anonymous(self, exchange):
        return exchange.allows_anonymous and not self.is_enabled

    def can_read(self, exchange, keys):
        return self.allows_anonymous(exchange) or self.is_permitted(exchange.login, "read", keys)


def _range_covers_key(key, start, end):
    return start <= key and (end == b"\0" or key < end) if end else key == start


def check_logins(exchanges, committed_entries, event_archive):
    """Returns how often each rule was exercised."""
    coverage_counts = Counter()
    if not exchanges:
        return coverage_counts
    auth_model_by_index, index_by_revision = _check_writes(exchanges, committed_entries, coverage_counts)
    for exchange in exchanges:
        if exchange.op in ("get", "read_txn") and exchange.replies:
            _check_read(exchange, auth_model_by_index, event_archive, coverage_counts)
        elif exchange.op == "watch_range":
            keys = [key for key in RANGE_SAMPLE_KEYS if exchange.args[0] <= key < exchange.args[1]]
            for received_at, record in exchange.events:
                coverage_counts["guarded_events"] += 1
                if not any(
                    auth_model.can_read(exchange, keys)
                    for auth_model in auth_model_by_index[index_by_revision[record[MOD_REVISION]] : received_at + 1]
                ):
                    raise Violation(f"a watch delivers an event without the permission: {record} to {exchange}")
    return coverage_counts


def _check_writes(exchanges, committed_entries, coverage_counts):
    """Returns the model at each index, and the index of each revision.

    The replay supplies only each command's outcome.
    """
    put_exchanges = {exchange.args[:2]: exchange for exchange in exchanges if exchange.op == "put"}
    machine, model = LeaseObserver(), AuthModel()
    auth_models, index_by_revision, compaction_revision = [model], {}, 0
    for entry in committed_entries:
        results = machine.apply(entry)
        lease_contexts = machine.lease_uses.copy()
        machine.lease_uses.clear()
        commands = unpack_commands(entry.payload) if results and entry.kind == KIND_BATCH else ()
        for command, (status, revision, _), lease_context in zip(commands, results or (), lease_contexts, strict=True):
            name, arguments = command[NAME], command[ARGUMENTS:]
            # One `expire` command takes a revision for each lease.
            index_by_revision |= dict.fromkeys(range(len(index_by_revision) + 1, revision + 1), entry.index)
            if status == errors.StaleSerial.code:
                continue  # the session rejects a late duplicate before any permission is checked
            can_use_lease = lease_context is None or _can_use_lease(model, lease_context, status, coverage_counts)
            if hasattr(AuthModel, name):
                model = deepcopy(model)
                should_succeed = getattr(model, name)(*arguments)
            elif name == "put" and arguments[:2] in put_exchanges:
                should_succeed = _can_write(model, put_exchanges[arguments[:2]], command[SESSION])
                coverage_counts["guarded_writes" if should_succeed else "writes_denied_in_the_log"] += 1
                coverage_counts["writes_during_alarms"] += should_succeed and model.has_alarm
                should_succeed = should_succeed and not model.has_alarm and can_use_lease
            elif name == "compact":
                is_strict_compaction = any(arguments[1:])
                coverage_counts["strict_compactions"] += is_strict_compaction
                should_succeed = (
                    compaction_revision < arguments[0] <= revision if is_strict_compaction else status == STATUS_OK
                )
                compaction_revision = arguments[0] if should_succeed else compaction_revision
            else:
                continue
            if should_succeed != (status == STATUS_OK):
                raise Violation(
                    f"permissions differ from the model: status {status} for {command} in entry {entry.index}"
                )
        auth_models.append(model)
    return auth_models, index_by_revision


def _can_use_lease(model, lease_context, status, coverage_counts):
    """Return whether the lease exists and its keys permit the command. Raises Violation if the status disagrees."""
    if lease_context.keys is None:
        return False
    if lease_context.user not in model.passwords or not lease_context.keys:
        return True
    is_permitted = model.has_access(
        lease_context.user, "read" if lease_context.op == "lease_time_to_live" else "write", lease_context.keys
    )
    if lease_context.feature_level < 4:
        # The older rule exempts some users, and `tests/kv/test_level_4.py` compares it with release 0.3.0.
        return is_permitted or status != errors.PermissionDenied.code
    coverage_counts["leases_permitted" if is_permitted else "leases_denied"] += 1
    if status == (errors.PermissionDenied.code if is_permitted else STATUS_OK) and (
        lease_context.op != "put" or not is_permitted
    ):
        raise Violation(f"lease permissions differ from the model: status {status} for {lease_context}")
    return is_permitted


def _can_write(model, exchange, session):
    if type(session) is not tuple or session[0] == ANONYMOUS:
        return model.allows_anonymous(exchange)
    return model.is_permitted(exchange.login, "write", exchange.args[:1])


def _check_read(exchange, auth_models, archive, coverage_counts):
    received_at, status, revision, result = exchange.replies[0]
    key = exchange.args[0] if exchange.op == "get" else exchange.args[1][0][1]
    if status == STATUS_OK:
        coverage_counts["guarded_reads"] += 1
        if not any(model.can_read(exchange, (key,)) for model in auth_models[exchange.sent_at : received_at + 1]):
            raise Violation(f"a linearizable read succeeds without the permission: {exchange}")
        record = result[0] if exchange.op == "get" else result[1][0][0]
        if record != archive.record_at(key, revision):
            raise Violation(f"a read returned the wrong record for its revision: {exchange}")
    elif status in ACCESS_DENIED_ERROR_CODES and exchange.barrier_index is not None:
        auth_states_during_request = auth_models[exchange.barrier_index : received_at + 1]
        # A request that arrives while authentication is disabled stays anonymous.
        is_auth_unchanged = len({model.is_enabled for model in auth_states_during_request}) == 1
        if is_auth_unchanged and all(model.can_read(exchange, (key,)) for model in auth_states_during_request):
            raise Violation(f"a valid token is rejected after a barrier: {exchange}")
