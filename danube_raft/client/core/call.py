"""One request, from its first attempt to its outcome: every decision of the client, without I/O.

The caller owns the sockets and the clock (`now` is monotonic milliseconds). It sends what `next` returns, reports the
result with `sent` or `unreachable`, passes every reply to `receive`, and waits until `wait_until`. This ends when there
is a `result`, or when `next` raises. The synchronous and the asynchronous store share this code, so they behave alike.

- If a connection is refused or lost, the next endpoint gets the request at once; if an endpoint is silent, after 1 s at most.
  This continues until the deadline.
- All attempts of a write have the same serial, so the write happens once.
- Every attempt has its own request id, which identifies late replies. A late success counts. A late refusal settles only
  its own attempt.
- If any attempt of a write is unsettled, the write does not end as Rejected, unless the refusal holds for every attempt.
  At the deadline it is Uncertain.
- A request belongs to one cluster, and never continues in another one (`cluster.py`).
"""

from __future__ import annotations

from typing import Any, NamedTuple

from danube_raft import errors
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.session import ClientSession
from danube_raft.net import unresolved
from danube_raft.wire import client as wire
from danube_raft.wire import codec, limits
from danube_raft.wire.declarations import WRITE
from danube_raft.wire.operations import OPERATIONS

TIMEOUT_MS = 5_000
"""Deadline of a request, unless the caller sets another one."""
TIMEOUT_MAX_MS = 2**31 - 1
"""The longest deadline: 24 days, which is the longest timeout that every system call accepts."""
ATTEMPT_MS = 1_000
"""If an endpoint is silent for this long, or for half of the timeout, the next one gets the request."""
ANSWER_MS = 50
"""A node answers this long before the deadline. Otherwise the client would not learn that a write was not applied."""
BACKOFF_MIN_MS = 10
BACKOFF_MAX_MS = 500
"""Pause after a refusal that may be temporary. It doubles each time, with jitter."""

REFUSALS_MAX = 3
"""After this many refusals, an endpoint does not accept the key. The first ones may have other causes: a key file may have two keys, and the
node may have restarted in the middle of a handshake."""

TOO_FAR_AHEAD = (
    "too many writes of this store have begun since the oldest one without an answer; try again shortly"
)
"""The error text of a write that was not sent, because its session had no place for it (see `ClientSession`)."""

RETRYABLE = (errors.NotLeader, errors.NoLeader, errors.Overloaded, errors.Timeout, errors.Uncertain)
"""Errors that another node may not have, or the same node a little later."""

OF_ONE_NODE = (
    errors.Fatal, errors.NoSpace, errors.ProtocolVersion, errors.PermissionDenied, errors.Unauthenticated,
)  # fmt: skip
# Refusals that may hold for this node only: its disk, its data and its version are its own, and a new right may not have reached it
# yet. So the request goes to every endpoint once. If all refuse it, the whole cluster does.

_SETTLES_ALL = (
    errors.InvalidArgument, errors.KeyEmpty, errors.RequestTooLarge, errors.TooManyOperations,
    errors.DuplicateKey, errors.Compacted, errors.FutureRevision, errors.LeaseNotFound, errors.LeaseExists,
)  # fmt: skip
# Refusals that depend on the command, not on the node. So an earlier attempt with the same serial was either never
# applied, or refused in the same way.

_WAIT_PLACE = 2
"""Place of `wait_ms` among the arguments of `lock`: how long the node may wait before it answers."""

DELETE_MS = 2_000
"""After this time, a node that still deletes a very large prefix reports how many keys it has deleted. As long as that number grows, the
request continues beyond its deadline."""

_OF_ANY_CLUSTER = ("status", "leadership_poll")
"""Operations that report about a node, whichever cluster it belongs to."""


class Attempt(NamedTuple):
    """Send `body` to `endpoint`. If there is no connection until `connect_until`, the endpoint is unreachable."""

    endpoint: str
    body: bytes
    connect_until: float
    request_id: int


class Call:
    """One request. With `once`, it ends with its first attempt, which may take until the deadline. `cluster_id`: it continues what
    was begun in that cluster, so it is not sent to another one. `is_quiet`: see `Endpoints.first`."""

    __slots__ = (
        "_args", "_attempt_ms", "_attempts", "_backoff_ms", "_begun", "_consistency", "_current", "_deadline", "_endpoints",
        "_error", "_has_effect", "_leader", "_once", "_op", "_passed_over", "_patient_until", "_place", "_progress_at",
        "_refusal", "_refusals", "_removed", "_serial", "_session", "_started", "_timeout_ms", "_unsettled", "cluster_id",
        "is_write", "node_id", "result", "revision", "wait_until",
    )  # fmt: skip

    def __init__(
        self,
        session: ClientSession,
        endpoints: Endpoints,
        op: str,
        args: tuple[Any, ...],
        now: float,
        timeout_ms: int = TIMEOUT_MS,
        consistency: str | None = None,
        once: bool = False,
        cluster_id: int = 0,
        is_quiet: bool = False,
    ) -> None:
        wire.check_call(op, args, timeout_ms, consistency)
        self.result: tuple[Any, ...] | None = None
        """The result fields of the reply."""
        self.revision = 0
        """The store revision at the time of the reply."""
        self.node_id = 0
        """The node that replied."""
        self.cluster_id = cluster_id
        """The cluster that the request is for; 0: not known yet."""
        self.wait_until = now
        self.is_write = wire.needs_serial(op)
        self._has_effect = OPERATIONS[op].kind == WRITE or op == "change_members"
        self._session = session
        self._endpoints = endpoints
        self._op = op
        self._args = args
        self._consistency = consistency
        self._serial = session.begin_write() if self.is_write else None
        self._started = self._progress_at = now
        waits_ms = min(args[_WAIT_PLACE], limits.REQUEST_MS) if op == "lock" else 0
        self._timeout_ms = timeout_ms
        self._deadline = now + timeout_ms + waits_ms
        self._removed = 0
        """How many keys a `delete_prefix` has deleted so far."""
        self._patient_until = now + waits_ms
        """Until then, a node may wait for a lock. Each attempt names the time that is left, or its answer would come too late."""
        self._once = once
        self._attempt_ms = timeout_ms if once else ATTEMPT_MS
        if timeout_ms < 2 * ATTEMPT_MS and not once and len(endpoints.names) > 1:
            # Even a short timeout leaves time for a second endpoint, since the first one may be frozen.
            self._attempt_ms = max(1, timeout_ms // 2)
        # With `members`, a store finds out whether the node that it reads from has been cut off.
        self._place = endpoints.place if op == "members" else endpoints.first(self.is_write, is_quiet, now)
        self._leader = None if self._place == endpoints.place else self._place
        """The place of the leader, if the request begins there instead of at the endpoint that the store prefers."""
        self._attempts: dict[int, int] = {}
        """The place of the endpoint by request id, for every attempt that was sent."""
        self._unsettled: tuple[int, ...] = ()
        """The request ids of the attempts that were sent and not rejected."""
        self._current = 0
        """Request id of the current attempt, which may not be sent yet; 0 in a pause."""
        self._begun = False
        self._backoff_ms = BACKOFF_MIN_MS
        self._passed_over = 0
        """How many refusals have led to another endpoint because they may hold for one node only."""
        self._refusals: tuple[int, ...] = ()
        """The place of the endpoint for each rejection of the access key."""
        self._refusal = ""
        """Why it was refused the last time."""
        self._error: errors.DanubeRaftError | None = None

    def close(self) -> int:
        """End the call. Every write needs this once, whatever its outcome. Returns how many permits for writes are free
        again."""
        return 0 if self._serial is None else self._session.end_write(self._serial)

    def next(self, now: float) -> Attempt | None:
        """What to send now; None: wait until `wait_until`. If the request has failed, raises its error."""
        if self._current in self._attempts and now >= min(self.wait_until, self._deadline):
            self._endpoints.silent(self._place)
        if now >= self._deadline:
            raise self._failure()
        if now < self.wait_until:
            return None
        if self._once and self._begun:
            raise self._failure()
        self._check_cluster(self.cluster_id)
        if self._current:
            self._current = 0
            self._rotate()
        if self.is_write and self._attempts and now - self._progress_at > limits.WRITE_RETRY_MS:
            raise self._failure()
        self._begun = True
        place = self._endpoints.choose(self._place, now)
        if place is None:
            self.wait_until = min(self._endpoints.retry_at, self._deadline)
            return None
        self._place = place
        self._current = self._session.request_id()
        until = min(now + self._endpoints.connect_ms, self._deadline)
        return Attempt(self._endpoints.names[place], self._body(now), until, self._current)

    def sent(self, now: float) -> None:
        """Record that the last `Attempt` was sent."""
        self._attempts[self._current] = self._place
        self._unsettled += (self._current,)
        self.wait_until = min(max(now, self._patient_until) + self._attempt_ms, self._deadline)

    def unreachable(self, endpoint: str, now: float, refusal: str = "") -> None:
        """Record that the connection to an endpoint was refused or lost, or was not established in time.

        `refusal`: why the node and the store do not accept each other's key. Raises Unauthenticated if no endpoint can help.
        """
        if not self._current or self._endpoints.names[self._place] != endpoint:
            return
        if not refusal or self._key_refused(refusal):
            self._endpoints.unreachable(self._place, now)
        self._rotate()
        self._again(now, 0)

    def _key_refused(self, refusal: str) -> bool:
        """Count a refusal. Returns whether the endpoint does not accept the key. Raises Unauthenticated if no other one can help."""
        self._refusal = refusal
        self._refusals += (self._place,)
        if self._refusals.count(self._place) < REFUSALS_MAX:
            return False
        # If the store has had answers, an endpoint that is down may come back.
        places = range(len(self._endpoints.names))
        if not self._endpoints.answered or all(
            self._refusals.count(place) >= REFUSALS_MAX for place in places
        ):
            raise self.unable(errors.Unauthenticated(refusal))
        return True

    def unable(self, error: errors.DanubeRaftError) -> errors.DanubeRaftError:
        """The outcome if the client itself cannot continue: `error`, unless an attempt of a write is unsettled."""
        return self._failure() if self._has_effect and self._unsettled else error

    def receive(self, reply: tuple[Any, ...], now: float) -> None:
        """Process one reply. Replies to other requests, or after the end of this one, are ignored."""
        request_id = reply[wire.R_REQUEST_ID]
        if request_id not in self._attempts or self.result is not None:
            return
        self._endpoints.reached(self._attempts[request_id])
        if reply[wire.R_STATUS] == wire.STATUS_OK:
            self._check_cluster(reply[wire.R_CLUSTER_ID])
            self.cluster_id = reply[wire.R_CLUSTER_ID]
            self.result = reply[wire.R_RESULT :]
            self.revision = reply[wire.R_REVISION]
            self.node_id = reply[wire.R_NODE_ID]
            place = self._attempts[request_id]
            self._endpoints.served(place, place == self._leader, self.is_write, now - self._started, now)
            if self._op not in _OF_ANY_CLUSTER:
                self._session.seen.observe(self.cluster_id, self.revision)
            return
        if self._session.token is not None:
            # The next attempt of a `lock` tells how much its client has seen.
            self._session.observe(reply[wire.R_CLUSTER_ID], reply[wire.R_REVISION])
        self._refused(request_id, error_of(reply), now)

    def _check_cluster(self, cluster_id: int) -> None:
        """Raise an error if the request is for that cluster, and the store uses another one now."""
        token = self._session.seen.token
        used = 0 if token is None else token[0]
        if cluster_id == used or not cluster_id or not used or self._op in _OF_ANY_CLUSTER:
            return
        text = f"{self._op} was for cluster {cluster_id}, but the store uses cluster {used} now"
        if self._has_effect and self._unsettled:
            raise errors.Uncertain(f"{text}; it may be applied in the old one")
        raise errors.ClusterIdMismatch(text)

    def _body(self, now: float) -> bytes:
        left = self._deadline - now
        # A node need not answer a read after the attempt has ended. It should answer a write until shortly before the deadline, since a
        # late success counts.
        args, waits_ms = self._args, 0
        if self._op == "lock":
            waits_ms = max(0, round(self._patient_until - now))
            args = (*args[:_WAIT_PLACE], waits_ms, *args[_WAIT_PLACE + 1 :])
        if self.is_write:
            left = min(left - min(ANSWER_MS, left / 10), limits.REQUEST_MS)
        else:
            left = min(left, self._attempt_ms + waits_ms)
        if self._op == "delete_prefix":
            left = min(left / 2, DELETE_MS)
        token = None if self._op in _OF_ANY_CLUSTER else self._session.seen.token
        if token is not None:
            self.cluster_id = token[0]
        session: tuple[int | None, ...] = (None, None, None)
        if self._serial is not None:
            session = (self._session.client_id, self._serial, self._session.low_water)
        head = (wire.VERSION, self._op, self._current, round(left) or 1, self._consistency, token)
        body = codec.pack((*head, *session, *args))
        if len(body) > limits.REQUEST_BYTES:
            # An earlier attempt may have been sent: its request id was lower, which may take fewer bytes.
            raise self.unable(
                errors.RequestTooLarge(
                    f"the request has {len(body)} bytes; the limit is {limits.REQUEST_BYTES}"
                )
            )
        return body

    def _refused(self, request_id: int, error: errors.DanubeRaftError, now: float) -> None:
        if isinstance(error, errors.Rejected):
            self._unsettled = tuple([each for each in self._unsettled if each != request_id])
        elif type(error.details) is int and self._op == "delete_prefix" and error.details > self._removed:
            self._removed = error.details
            # It was not applied before this reply, so every node still has its session.
            self._progress_at = now
            self._deadline = max(self._deadline, now + self._timeout_ms)
            self._backoff_ms = BACKOFF_MIN_MS
            # One node at a time is enough.
            self._attempt_ms = DELETE_MS + ATTEMPT_MS
        if self.is_write and self._unsettled and isinstance(error, _SETTLES_ALL):
            self._unsettled = ()
        if request_id != self._current:
            return
        self._error = error
        if isinstance(error, errors.StaleSerial):
            # All attempts have the same serial, and the nodes have forgotten its result.
            raise error
        repeats = self.is_write
        if isinstance(error, errors.ClusterIdMismatch):
            self._endpoints.checked = False
            repeats = self._has_effect
        if self._may_differ(error) and self._passed_over + 1 < len(self._endpoints.names):
            self._passed_over += 1
            if self._place == self._endpoints.leader:
                self._endpoints.leader = None
            self._rotate()
            self._again(now, 0)
        elif isinstance(error, RETRYABLE) or (repeats and self._unsettled):
            # With a short timeout, its refusal may come too late for another attempt.
            self._endpoints.silent(self._place)
            self._rotate()
            self._again(now, self._backoff_ms * self._session.random.uniform(0.5, 1.0))
            self._backoff_ms = min(2 * self._backoff_ms, BACKOFF_MAX_MS)
        else:
            raise error

    def _may_differ(self, error: errors.DanubeRaftError) -> bool:
        """Whether another node may serve what this one refuses."""
        # A revision that this node does not have yet may exist.
        return isinstance(error, OF_ONE_NODE) or (
            isinstance(error, errors.FutureRevision) and not self._has_effect
        )

    def _again(self, now: float, pause_ms: float) -> None:
        self._current = 0
        self.wait_until = min(now + pause_ms, self._deadline)

    def _rotate(self) -> None:
        self._place = (self._place + 1) % len(self._endpoints.names)

    def _failure(self) -> errors.DanubeRaftError:
        waited = f"within {round(self._deadline - self._started)} ms"
        names = ", ".join(self._endpoints.names)
        if not self._begun:
            return errors.Overloaded(f"not sent {waited}: too many requests of this store are waiting")
        if not self._attempts and self._refusal:
            return errors.Unauthenticated(self._refusal)
        if not self._attempts:
            trouble = unresolved(self._endpoints.names)
            hint = trouble and f": {trouble}"
            return errors.NoConnection(f"no connection to {names} {waited}; nothing was sent{hint}")
        # Connected, but never a reply: this may be another port, such as the one for peers.
        hint = "" if self._endpoints.answered else "; is this a client port?"
        if self._has_effect and self._unsettled:
            details = (
                {"client_id": self._session.client_id, "serial": self._serial} if self.is_write else None
            )
            hint = hint and "; is there a leader, and is this a client port?"
            return errors.Uncertain(
                f"no answer to {self._op} from {names} {waited}; it may be applied{hint}", details
            )
        if self._error is not None:
            return self._error
        return errors.Timeout(f"no answer to {self._op} from {names} {waited}{hint}")


def error_of(reply: tuple[Any, ...]) -> errors.DanubeRaftError:
    """The error in a reply whose status is not 0."""
    result = reply[wire.R_RESULT :]
    message = str(result[0]) if result else ""
    return errors.from_wire(reply[wire.R_STATUS], message, result[1] if len(result) > 1 else None)
