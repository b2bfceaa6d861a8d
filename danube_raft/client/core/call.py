"""The lifecycle of one request: all retry, failover and timeout decisions of the client, without I/O.

The caller owns the sockets and the clock (`now` is monotonic milliseconds). It sends what `next` returns, reports the
outcome with `sent` or `unreachable`, passes every reply to `receive`, and waits until `wait_until`. The call is
complete when `result` is set or `next` raises. The synchronous and asyncio clients share this code, so they behave
identically.

- If a connection is refused or lost, the request fails over to the next endpoint immediately. If an endpoint does not
  respond, it fails over after at most 1 s. Retries continue until the deadline.
- All attempts of a write carry the same serial, so the nodes deduplicate them.
- Each attempt has its own request ID, which identifies late replies. A late success completes the call. A late
  rejection settles only its own attempt.
- A write with an unsettled attempt never fails as Rejected, unless the rejection applies to every attempt. At the
  deadline, it fails as Uncertain.
- A request belongs to one cluster, and is never retried in another cluster (`cluster.py`).
"""

from __future__ import annotations

from typing import Any, NamedTuple

from danube_raft import errors
from danube_raft.client.core.claim import Claim
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.session import ClientSession
from danube_raft.net import describe_dns_failures
from danube_raft.wire import client as wire
from danube_raft.wire import codec, limits
from danube_raft.wire.declarations import WRITE
from danube_raft.wire.operations import OPERATIONS

TIMEOUT_MS = 5_000
"""Default timeout of a request."""
TIMEOUT_MAX_MS = 2**31 - 1
"""The maximum timeout: 24 days, the longest that all relevant system calls accept."""
ATTEMPT_MS = 1_000
"""A request fails over if its endpoint does not respond within this time, or within half of the timeout."""
ANSWER_MS = 50
"""The node must respond this long before the deadline, so that the client can learn that a write was not applied."""
BACKOFF_MIN_MS = 10
BACKOFF_MAX_MS = 500
"""Bounds of the exponential backoff, with jitter, after a retryable rejection."""

REFUSALS_MAX = 3
"""Failed handshakes after which an endpoint is considered to reject the access key. The first failures may have other
causes: the key file may contain two keys, or the node may have restarted during a handshake."""

TOO_FAR_AHEAD = (
    "the write was not sent: too many writes have started since the oldest one still in flight; try again shortly"
)
"""The error message for a write whose session has no free serial (see `ClientSession`)."""

RETRYABLE = (errors.NotLeader, errors.NoLeader, errors.Overloaded, errors.Timeout, errors.Uncertain)
"""Errors for which a retry may succeed, on another node or later on the same node."""

OF_ONE_NODE = (
    errors.Fatal, errors.NoSpace, errors.ProtocolVersion, errors.PermissionDenied, errors.Unauthenticated,
)  # fmt: skip
# Rejections that may be specific to one node, because they depend on its disk, data or version, or on a new permission
# that it has not applied yet. The request tries every endpoint once, and fails only if all of them reject it.

_LAGGING = (errors.ProtocolVersion, errors.NoLeader)
"""Rejections from a node that has missed a rise of the feature level."""

_SETTLES_ALL = (
    errors.InvalidArgument, errors.KeyEmpty, errors.RequestTooLarge, errors.TooManyOperations,
    errors.DuplicateKey, errors.Compacted, errors.FutureRevision, errors.LeaseNotFound, errors.LeaseExists,
)  # fmt: skip
# Rejections that depend on the command, not on the node. Any earlier attempt with the same serial was therefore either
# never applied or rejected in the same way.

_WAIT_PLACE = 2
"""Index of `wait_ms` in the arguments of `lock`, which is how long the node may delay its response."""

DELETE_MS = 2_000
"""After this time, a node that is still deleting a large prefix reports how many keys it has deleted. The deadline is
extended while that number grows."""

_OF_ANY_CLUSTER = ("status", "leadership_poll")
"""Operations that describe a node, regardless of which cluster it belongs to."""


class Attempt(NamedTuple):
    """Send `body` to `endpoint`. If there is no connection until `connect_until`, the endpoint is unreachable."""

    endpoint: str
    body: bytes
    connect_until: float
    request_id: int


class Call:
    """One request and its attempts.

    With `once`, there is a single attempt, which may take until the deadline. A nonzero `cluster_id` pins the request
    to that cluster. For `is_quiet`, see `Endpoints.first`. With a `claim`, a write uses the claim's reserved serial,
    and no attempt starts after the claim has become inactive.
    """

    __slots__ = (
        "_args", "_attempt_ms", "_attempts", "_backoff_ms", "_begun", "_claim", "_consistency", "_current", "_deadline",
        "_endpoints", "_error", "_has_effect", "_leader", "_once", "_op", "_passed_over", "_patient_until", "_place", "_progress_at",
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
        claim: Claim | None = None,
    ) -> None:
        wire.check_call(op, args, timeout_ms, consistency)
        self.result: tuple[Any, ...] | None = None
        """The result fields of the reply."""
        self.revision = 0
        """The store revision at the time of the reply."""
        self.node_id = 0
        """The node that replied."""
        self.cluster_id = cluster_id
        """The cluster that the request is for, or 0 if it is not known yet."""
        self.wait_until = now
        self.is_write = wire.needs_serial(op)
        self._has_effect = OPERATIONS[op].kind == WRITE or op == "change_members"
        self._session = session
        self._endpoints = endpoints
        self._op = op
        self._args = args
        self._consistency = consistency
        self._claim = claim
        self._serial = session.begin_write(claim) if self.is_write else None
        self._started = self._progress_at = now
        waits_ms = min(args[_WAIT_PLACE], limits.REQUEST_MS) if op == "lock" else 0
        self._timeout_ms = timeout_ms
        self._deadline = now + timeout_ms + waits_ms
        self._removed = 0
        """How many keys a `delete_prefix` has deleted so far."""
        self._patient_until = now + waits_ms
        """When the wait for a lock ends. Each attempt sends the remaining time, so its response is not late."""
        self._once = once
        self._attempt_ms = timeout_ms if once else ATTEMPT_MS
        if timeout_ms < 2 * ATTEMPT_MS and not once and len(endpoints.names) > 1:
            # Even a short timeout leaves time for a second endpoint, since the first one may be frozen.
            self._attempt_ms = max(1, timeout_ms // 2)
        # `members` goes to the node that serves reads, to detect whether that node is partitioned.
        self._place = endpoints.place if op == "members" else endpoints.first(self.is_write, is_quiet, now)
        self._leader = None if self._place == endpoints.place else self._place
        """Index of the leader's endpoint, if the request starts there instead of at the preferred endpoint."""
        self._attempts: dict[int, int] = {}
        """The endpoint index of every attempt that was sent, by request ID."""
        self._unsettled: tuple[int, ...] = ()
        """The request ids of the attempts that were sent and not rejected."""
        self._current = 0
        """Request ID of the current attempt, which may not have been sent yet. 0 during a backoff."""
        self._begun = False
        self._backoff_ms = BACKOFF_MIN_MS
        self._passed_over = 0
        """The number of failovers caused by rejections that may be specific to one node."""
        self._refusals: tuple[int, ...] = ()
        """The endpoint index of each rejection of the access key."""
        self._refusal = ""
        """The reason for the last rejection of the access key."""
        self._error: errors.DanubeRaftError | None = None

    def close(self) -> int:
        """Release the call's serial, and return the number of freed write permits."""
        return 0 if self._serial is None else self._session.end_write(self._serial)

    def next(self, now: float) -> Attempt | None:
        """Return the attempt to send now, or None to wait until `wait_until`. Raises the error of a failed request."""
        if self._current in self._attempts and now >= min(self.wait_until, self._deadline):
            self._endpoints.silent(self._place)
        if now >= self._deadline:
            raise self._failure()
        if now < self.wait_until:
            return None
        if (self._once and self._begun) or (self._claim is not None and not self._claim.is_active):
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

        `refusal` is the reason for an authentication failure. Raises Unauthenticated if no endpoint is left to try.
        """
        if not self._current or self._endpoints.names[self._place] != endpoint:
            return
        if not refusal or self._key_refused(refusal):
            self._endpoints.unreachable(self._place, now)
        self._rotate()
        self._again(now, 0)

    def _key_refused(self, refusal: str) -> bool:
        """Count a failed handshake, and return whether the endpoint rejects the access key.

        Raises Unauthenticated if no other endpoint can be expected to accept it.
        """
        self._refusal = refusal
        self._refusals += (self._place,)
        if self._refusals.count(self._place) < REFUSALS_MAX:
            return False
        # If the access key has worked before, keep trying, because an endpoint that is down may recover.
        places = range(len(self._endpoints.names))
        if not self._endpoints.answered or all(self._refusals.count(place) >= REFUSALS_MAX for place in places):
            raise self.unable(errors.Unauthenticated(refusal))
        return True

    def unable(self, error: errors.DanubeRaftError) -> errors.DanubeRaftError:
        """Return the error for a local failure: `error`, or Uncertain if a write has an unsettled attempt."""
        return self._failure() if self._has_effect and self._unsettled else error

    def receive(self, reply: tuple[Any, ...], now: float) -> None:
        """Process one reply. Ignores replies to other requests, and replies after the call has completed."""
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
            # The next attempt of a `lock` reports the newest revision that the client has seen.
            self._session.observe(reply[wire.R_CLUSTER_ID], reply[wire.R_REVISION])
        self._refused(request_id, error_of(reply), now)

    def _check_cluster(self, cluster_id: int) -> None:
        """Raise an error if the client has switched from the given cluster to another."""
        token = self._session.seen.token
        used = 0 if token is None else token[0]
        if cluster_id == used or not cluster_id or not used or self._op in _OF_ANY_CLUSTER:
            return
        text = f"{self._op} was for cluster {cluster_id}, but the client has switched to cluster {used}"
        if self._has_effect and self._unsettled:
            raise errors.Uncertain(f"{text}; it may have been applied in the old cluster")
        raise errors.ClusterIdMismatch(text)

    def _body(self, now: float) -> bytes:
        left = self._deadline - now
        # A response to a read is not needed after the attempt times out. A write may be acknowledged until shortly
        # before the deadline, because a late success completes the call.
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
            # An earlier attempt may have been sent, because its lower request ID may have needed fewer bytes.
            raise self.unable(
                errors.RequestTooLarge(f"the request is too large: {len(body)} bytes, limit {limits.REQUEST_BYTES}")
            )
        return body

    def _refused(self, request_id: int, error: errors.DanubeRaftError, now: float) -> None:
        if isinstance(error, errors.Rejected):
            self._unsettled = tuple([each for each in self._unsettled if each != request_id])
        elif type(error.details) is int and self._op == "delete_prefix" and error.details > self._removed:
            self._removed = error.details
            # The delete was not complete before this reply, so every node still has its session.
            self._progress_at = now
            self._deadline = max(self._deadline, now + self._timeout_ms)
            self._backoff_ms = BACKOFF_MIN_MS
            # Wait for the next progress report instead of also sending the request to another node.
            self._attempt_ms = DELETE_MS + ATTEMPT_MS
        if self.is_write and self._unsettled and isinstance(error, _SETTLES_ALL):
            self._unsettled = ()
        if request_id != self._current:
            return
        if self._error is not None and self._awaits_members() and isinstance(error, _LAGGING):
            # This node is probably an awaited member, and its error would hide the cause.
            error = self._error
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
            # Avoid this node for new requests. With a short timeout, its rejection may leave no time for a retry.
            self._endpoints.silent(self._place)
            self._rotate()
            self._again(now, self._backoff_ms * self._session.random.uniform(0.5, 1.0))
            self._backoff_ms = min(2 * self._backoff_ms, BACKOFF_MAX_MS)
        elif self._op == "change_members" and self._unsettled:
            raise unknown_outcome(error)
        else:
            raise error

    @property
    def has_lost_attempt(self) -> bool:
        """Whether, besides the attempt that completed the call, another attempt may have taken effect."""
        return len(self._unsettled) > 1

    def _awaits_members(self) -> bool:
        """Whether the last error says that `auth_enable` waits for members to confirm the feature level."""
        return self._error is not None and self._error.details == wire.UNCONFIRMED_LEVEL

    def _may_differ(self, error: errors.DanubeRaftError) -> bool:
        """Whether another node may serve a request that this node rejected with `error`."""
        # A revision that this node has not applied yet may exist on other nodes.
        return isinstance(error, OF_ONE_NODE) or (isinstance(error, errors.FutureRevision) and not self._has_effect)

    def _again(self, now: float, pause_ms: float) -> None:
        self._current = 0
        self.wait_until = min(now + pause_ms, self._deadline)

    def _rotate(self) -> None:
        self._place = (self._place + 1) % len(self._endpoints.names)

    def _failure(self) -> errors.DanubeRaftError:
        waited = f"within {round(self._deadline - self._started)} ms"
        names = ", ".join(self._endpoints.names)
        if not self._begun:
            return errors.Overloaded(f"{self._op} was not sent {waited}: this client has too many requests in flight")
        if not self._attempts and self._refusal:
            return errors.Unauthenticated(self._refusal)
        # An endpoint that has never responded may be the wrong port, such as the Raft port or the etcd port.
        hint = "" if self._endpoints.answered else "; check that the endpoints are client ports"
        if not self._attempts:
            trouble = describe_dns_failures(self._endpoints.names)
            hint = f": {trouble}" if trouble else hint and f"{hint} of running nodes"
            return errors.NoConnection(f"no connection to {names} {waited}; the request was not sent{hint}")
        if self._has_effect and self._unsettled:
            details = {"client_id": self._session.client_id, "serial": self._serial} if self.is_write else None
            hint = hint and "; check that the cluster has a leader and that the endpoints are client ports"
            if self._awaits_members():
                hint = f". The last response was: {self._error}"
            return errors.Uncertain(
                f"no response to {self._op} from {names} {waited}; it may have been applied{hint}", details
            )
        if self._error is not None:
            return self._error
        return errors.Timeout(f"no response to {self._op} from {names} {waited}{hint}")


def unknown_outcome(error: errors.DanubeRaftError) -> errors.DanubeRaftError:
    """Return the error for a membership change that was rejected after an earlier request may have started it."""
    if isinstance(error, errors.MemberNotFound):
        # No request can change a member that does not exist.
        return error
    return errors.Uncertain(
        f"the outcome of the membership change is unknown, because an earlier request may have started it: {error.message}"
    )


def error_of(reply: tuple[Any, ...]) -> errors.DanubeRaftError:
    """The error in a reply whose status is not 0."""
    result = reply[wire.R_RESULT :]
    message = str(result[0]) if result else ""
    return errors.from_wire(reply[wire.R_STATUS], message, result[1] if len(result) > 1 else None)
