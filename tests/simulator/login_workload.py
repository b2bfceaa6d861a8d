"""Clients that log in on the etcd port, and an operator that concurrently changes their passwords and permissions.

They send the same envelopes with credentials that the etcd port sends to its own node's kv-server, so partitions do not
affect them. Each request is sent once, to a random node. A client keeps using an invalid token for a while. The
operator also requests strict compactions, briefly activates the `nospace` alarm, and turns the copies of user records
off and on. `checks/logins.py` checks the responses.

The clients attach keys to leases, and keep using those leases after their permissions have changed.
"""

from collections import Counter, deque
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from danube_raft import errors
from danube_raft.node.handler import SUPERUSER, ClientDisconnected, Credentials, pack_caller
from danube_raft.wire.client import (
    FRAME_EVENTS,
    LINEARIZABLE,
    REPLY_RESULT,
    REPLY_REVISION,
    REPLY_STATUS,
    STATUS_OK,
    pack_request,
    unpack_replies,
)
from danube_raft.wire.features import MIN_FEATURE_LEVEL
from tests.simulator.checks.facts import AlarmActivated, Violation
from tests.simulator.schedule import MS

AUTH_PROTECTED_PREFIX = "/guarded/"
KEYS = tuple(AUTH_PROTECTED_PREFIX + letter for letter in "abc")
PERMISSION_RANGES = (
    (b"/guarded/a", b"/guarded/b"),
    (b"/guarded/b", b"/guarded/d"),
    (b"/guarded/c", b""),
    (b"/guarded/a", b"\0"),
)
"""The key ranges of the permissions. The first two are adjacent."""
WATCH_RANGES = (("/guarded/a", "/guarded/b"), ("/guarded/a", "/guarded/d"), ("/guarded/b", "/guarded/d"))
USERS = ("ann", "bob")
ROLES = ("red", "green")
PASSWORD_HASH_PREFIX = b"$2b$04$"
"""The prefix of every password hash."""
ACCESS_DENIED_ERROR_CODES = (errors.Unauthenticated.code, errors.PermissionDenied.code)
REQUEST_TIMEOUT_MS = 500
WATCH_DURATION_US = 1_500 * MS
MEAN_CLIENT_PAUSE_US = 60 * MS
MEAN_OPERATOR_PAUSE_US = 120 * MS
RESPONSE_LATENCY_US = 100
LEASE_TTL_MS = 3_000
FIRST_USER_WRITABLE_PREFIX = "/unused/"
"""The write path of the first user."""
NOSPACE_ALARM = (1, "nospace")
MAX_ALARM_COMMIT_US = 3_000 * MS
"""An upper bound on the time that an in-flight alarm activation takes to commit after the faults end."""


class Login(NamedTuple):
    """A token, and the password for which it was issued."""

    user: str = ""
    password_hash: bytes | None = None
    token: bytes = b""


@dataclass
class RecordedRequest:
    """One request and its responses. Times are lengths of the committed log."""

    op: str
    args: tuple
    login: Login | None
    """None: the etcd port or the operator, who may do everything."""
    allows_anonymous: bool
    node_id: int
    sent_at: int
    barrier_index: int | None = None
    """The start of a linearizable read that the same node has answered before this request."""
    replies: list = field(default_factory=list)
    """(time, status, revision, result) of each response."""
    is_finished: bool = False

    @property
    def events(self):
        """(time, record) of each event that a watch has delivered."""
        frames = [(received_at, result) for received_at, status, _, result in self.replies if status == STATUS_OK]
        return [
            (received_at, event[1]) for received_at, frame in frames if frame[0] == FRAME_EVENTS for event in frame[1]
        ]


class LoginWorkload:
    """The operator and the clients.

    In a cluster without a cluster key, every client may do everything while authentication is disabled.
    """

    def __init__(self, scheduler, rng, fleet, online_checks, has_cluster_key):
        self.exchanges = []
        self.counts = Counter()
        self._schedule = scheduler
        self._rng = rng
        self._fleet = fleet
        self._cluster_view = online_checks.view
        self._report_to_checker = online_checks.report_fact
        self._have_faults_ended = False
        self._alarm_activated_at = None
        self._has_cluster_key = has_cluster_key
        self._requests_by_envelope = {}
        self._watch_node_by_envelope = {}
        """By envelope: the node that may still have this watch."""
        self._login_by_user = {}
        self._leases = {}
        """By user: its last lease."""
        self._running = True
        self._setup_requests = deque(
            [
                *(("user_create", user, *self._new_password()) for user in ("root", *USERS)),
                ("user_grant_role", "root", "root"),
                ("user_set", USERS[0], (), (FIRST_USER_WRITABLE_PREFIX,)),
                *(("role_add", role) for role in ROLES),
                *(("role_grant", role, *PERMISSION_RANGES[index], "readwrite") for index, role in enumerate(ROLES)),
                *(("user_grant_role", user, role) for user in USERS for role in ROLES),
            ]
        )

    def __contains__(self, envelope):
        return envelope in self._requests_by_envelope

    def start(self):
        self._schedule_after_pause(MEAN_OPERATOR_PAUSE_US, self._send_operator_request)
        # The client with the empty name never has a token.
        for user in (*USERS, ""):
            self._schedule_after_pause(MEAN_CLIENT_PAUSE_US, self._log_in_or_send_request, user)

    def heal(self):
        """Activate no more alarms."""
        self._have_faults_ended = True
        if self._alarm_activated_at is not None:
            self._alarm_activated_at = self._schedule.now

    def is_alarm_disarmed(self):
        if self._alarm_activated_at is None:
            return True
        is_past_commit_deadline = self._schedule.now > self._alarm_activated_at + MAX_ALARM_COMMIT_US
        return is_past_commit_deadline and not any(
            node.machine.alarms.active for node in self._fleet.active_nodes if node.is_serving
        )

    def stop(self):
        self._running = False

    def is_finished(self):
        return all(request.is_finished for request in self.exchanges)

    def count_watches(self, node_id):
        """Return the number of this workload's watches that the node may still have."""
        return list(self._watch_node_by_envelope.values()).count(node_id)

    def _schedule_after_pause(self, mean_pause_us, callback, *arguments):
        if self._running:
            self._schedule.after(1 + round(self._rng.expovariate(1 / mean_pause_us)), callback, *arguments)

    def _choose_node(self):
        """A running node that accepts writes, or None."""
        ready_nodes = [
            node
            for node in self._fleet.active_nodes
            if node.is_serving and node.machine.feature_level >= MIN_FEATURE_LEVEL
        ]
        return self._rng.choice(ready_nodes) if ready_nodes and self._running else None

    # ---------------------------------------------------------------- the operator

    def _new_password(self):
        return PASSWORD_HASH_PREFIX + self._rng.randbytes(8).hex().encode(), self._rng.randbytes(32)

    def _send_operator_request(self):
        node = self._choose_node()
        if node is None:
            self._schedule_after_pause(MEAN_OPERATOR_PAUSE_US, self._send_operator_request)
        else:
            op, *args = self._setup_requests[0] if self._setup_requests else self._choose_operator_request(node)
            if op == "alarm" and args[-1]:
                self._alarm_activated_at = self._schedule.now
                self._report_to_checker(AlarmActivated())
            self._send(node, op, args, None, self._on_operator_response)

    def _on_operator_response(self, status, _result):
        if self._setup_requests and status in (STATUS_OK, errors.InvalidArgument.code):
            self._setup_requests.popleft()
        self._schedule_after_pause(MS if self._setup_requests else MEAN_OPERATOR_PAUSE_US, self._send_operator_request)

    def _choose_operator_request(self, node):
        if node.machine.alarms.active:
            return "alarm", *NOSPACE_ALARM, False
        random_choice = self._rng.choice
        user, role, key_range = random_choice(USERS), random_choice(ROLES), random_choice(PERMISSION_RANGES)
        request_weights = {
            ("role_grant", role, *key_range, random_choice(("read", "write", "readwrite", "readwrite"))): 6,
            ("role_revoke", role, *key_range): 5,
            ("role_add", role): 3,
            ("role_remove", role): 0.5,
            ("user_grant_role", user, role): 5,
            ("user_revoke_role", user, role): 1,
            ("user_password", user, *self._new_password()): 3,
            ("user_create", user, *self._new_password()): 3,
            ("user_remove", user): 0.5,
            ("auth_enable",): 4,
            ("auth_disable",): 1,
            ("user_set", USERS[0], (), (FIRST_USER_WRITABLE_PREFIX,)): 1,
            ("user_list",): 1,
            ("user_copies", random_choice((False, True))): 1,
            ("compact", max(2, node.machine.revision // 50 * 50 - 50), True): 2,
            ("alarm", *NOSPACE_ALARM, True): 0 if self._have_faults_ended else 0.5,
        }
        return self._rng.choices(list(request_weights), list(request_weights.values()))[0]

    # ---------------------------------------------------------------- the clients

    def _log_in_or_send_request(self, user):
        node = self._choose_node()
        if node is None:
            self._schedule_after_pause(MEAN_CLIENT_PAUSE_US, self._log_in_or_send_request, user)
        elif self._rng.random() < 0.3:
            on_response = partial(self._on_login_response, user, node, node.machine, len(self._cluster_view.committed))
            self._send(node, "user_login", (user,), None, on_response)
        else:
            self._send_client_request(user, node)

    def _on_login_response(self, user, node, state_machine, barrier_index, status, result):
        if status != STATUS_OK or not node.is_serving or node.machine is not state_machine:
            self._schedule_after_pause(MEAN_CLIENT_PAUSE_US, self._log_in_or_send_request, user)
            return
        _, password_hash, token = result
        if token and (user not in self._login_by_user or self._rng.random() < 0.5):
            self._login_by_user[user] = Login(user, password_hash, token)
            self.counts["logins"] += 1
        self._send_client_request(user, node, barrier_index)

    def _send_client_request(self, user, node, barrier_index=None):
        key, login = self._rng.choice(KEYS), self._login_by_user.get(user, Login())
        request_weights = {
            ("put", key, b"%d" % len(self.exchanges), False, 0): 10,
            ("get", key): 3,
            ("read_txn", (), (("get", key),)): 2,
            ("watch_range", *self._rng.choice(WATCH_RANGES)): 1,
            ("user_list", user): 0.5,
            ("user_login", user): 0.5,
        }
        if lease := self._leases.get(user):
            request_weights |= {
                ("put", key, b"%d" % len(self.exchanges), False, lease): 6,
                ("lease_keep_alive", (lease,)): 6,
                ("lease_time_to_live", lease, True): 2,
                ("lease_revoke", lease): 0.5,
            }
        elif user and node.machine.users.accounts.is_enabled:
            # A lease that is granted anonymously has no owner.
            request_weights["lease_grant", LEASE_TTL_MS] = 20
        op, *args = self._rng.choices(list(request_weights), list(request_weights.values()))[0]
        self._send(node, op, args, login, partial(self._on_client_response, user, op), barrier_index)

    def _on_client_response(self, user, op, status, result):
        if status == STATUS_OK and op == "lease_grant":
            self._leases[user] = result[0]
        elif status == errors.LeaseNotFound.code:
            self._leases.pop(user, None)
        self._schedule_after_pause(MEAN_CLIENT_PAUSE_US, self._log_in_or_send_request, user)

    # ---------------------------------------------------------------- messages

    def _send(self, node, op, args, login, on_response, barrier_index=None):
        """`on_response` gets the status and the result of the first response; the status is None after a timeout."""
        allows_anonymous = not self._has_cluster_key or self._rng.random() < 0.5
        exchange = RecordedRequest(
            op, tuple(args), login, allows_anonymous, node.node_id, len(self._cluster_view.committed), barrier_index
        )
        caller_identity = SUPERUSER if login is None else Credentials(allows_anonymous, login.token).pack()
        envelope = (b"etcd-%d" % len(self.exchanges), pack_caller(caller_identity), b"")
        self.exchanges.append(exchange)
        self._requests_by_envelope[envelope] = exchange, on_response
        is_watch = op == "watch_range"
        if is_watch:
            self._watch_node_by_envelope[envelope] = node.node_id
        consistency = LINEARIZABLE if op in ("get", "read_txn", "user_login", "user_list") else None
        node.receive_from_client(
            envelope, pack_request(op, 1, *args, timeout_ms=REQUEST_TIMEOUT_MS, consistency=consistency)
        )
        self._schedule.after(
            WATCH_DURATION_US if is_watch else 2 * REQUEST_TIMEOUT_MS * MS,
            self._on_request_timeout,
            exchange,
            on_response,
        )

    def _on_request_timeout(self, exchange, on_response):
        exchange.is_finished = True
        if not exchange.replies:
            on_response(None, ())

    def receive_response(self, envelope, body):
        """Record a node's response. Returns ClientDisconnected if the client has stopped waiting."""
        exchange, on_response = self._requests_by_envelope[envelope]
        if PASSWORD_HASH_PREFIX in body and (exchange.op != "user_login" or exchange.login is not None):
            raise Violation(f"a response contains a password hash: {exchange}")
        if exchange.is_finished:
            self._watch_node_by_envelope.pop(envelope, None)
            return ClientDisconnected(envelope[0])
        for reply in unpack_replies(body):
            status, result = reply[REPLY_STATUS], reply[REPLY_RESULT:]
            if not exchange.replies:
                self._schedule.after(RESPONSE_LATENCY_US, on_response, status, result)
            elif status in ACCESS_DENIED_ERROR_CODES:
                self.counts["watches_denied"] += 1
            exchange.replies.append((len(self._cluster_view.committed), status, reply[REPLY_REVISION], result))
            if status != STATUS_OK:
                self._watch_node_by_envelope.pop(envelope, None)
        return None
