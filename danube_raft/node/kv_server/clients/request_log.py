"""Logs administrative changes, large deletes and denials, each with its sender.

- The node that responds to a request logs it. A change is logged if it was applied or may have been applied.
- A change is "done" only if this node has seen its execution (`serial_uses.py`). A request whose serial was used before
  is a "duplicate", because a retry looks like any other write with that serial. Without permission, it is a denial.
- The sender of a change is identified on arrival, because its connection or its user may be gone by the response.
- A delete's line has the time of its first revision, so that `restore --before` with that time undoes all of it.
- Only the arguments in `LOGGED_ARGUMENTS` appear, so that a new argument cannot leak a value or a secret.
- Any client can cause denials and deletes, so each kind has its own rate limit. Administrative changes have none,
  because a flood could otherwise hide one.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any, Final

from danube_raft.errors import BY_CODE, PermissionDenied, Unauthenticated, Uncertain
from danube_raft.log_rate_limiter import MAX_LINES_PER_WINDOW, LogRateLimiter
from danube_raft.node.handler import EXTRA_ATTEMPT, INTERNAL_IDENTITY_PREFIX, Envelope
from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.clients.requests import ClientRequest, LoggedSender
from danube_raft.node.kv_server.clients.serial_uses import SerialUses
from danube_raft.node.kv_server.service import Replica, RequestHandler, Service, Stage
from danube_raft.node.sender import DENIAL_SUMMARY_FORMAT, Sender
from danube_raft.wire.client import CLIENT_ID, OP, SERIAL, STATUS_OK, ErrorResult, parse_operation
from danube_raft.wire.cluster_operations import ChangeEtcdMembersOp, ChangeMembersOp, DigestOp
from danube_raft.wire.codec import WireArray, as_named_tuple
from danube_raft.wire.commands import SESSION
from danube_raft.wire.declarations import WRITE, AdminWrite, Operation
from danube_raft.wire.key_operations import CompactOp, DeleteOp, DeletePrefixOp, PrefixDelete
from danube_raft.wire.lease_operations import LeaseRevokeOp
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.transactions import (
    STEP_NAME,
    TXN,
    DeleteRangeStep,
    TxnOp,
    parse_nested_txn,
    parse_step,
    walk_steps,
)
from danube_raft.wire.user_operations import UserKeyAddOp

MAX_UNLOGGED_DELETE_KEYS: Final = 10
MAX_DELETE_LINES_PER_WINDOW: Final = 100
LOGGED_ARGUMENTS: Final = frozenset((
    "access", "action", "active", "admin", "enabled", "end", "force", "holder", "key", "kind", "learner", "lease",
    "member", "member_id", "name", "node", "peer_urls", "prefix", "quota_bytes", "range_end", "read", "replace",
    "revision", "role", "snapshot", "start", "write",
))  # fmt: skip
DONE: Final = "done"
DUPLICATE: Final = "duplicate"
UNKNOWN: Final = "unknown"

_MEMBER_CHANGES: Final = (ChangeMembersOp, ChangeEtcdMembersOp)
_DELETES: Final = (DeleteOp, PrefixDelete, DeleteRangeStep, LeaseRevokeOp)
_DENIAL_CODES: Final = (Unauthenticated.code, PermissionDenied.code)
_UNCERTAIN_CODES: Final = frozenset(code for code, error in BY_CODE.items() if issubclass(error, Uncertain))
ADMIN_CHANGES: Final = frozenset(
    name
    for name, declaration in OPERATIONS.items()
    if issubclass(declaration.operation_type, (AdminWrite, ChangeMembersOp, ChangeEtcdMembersOp))
) - {DigestOp.declaration.name}

log = logging.getLogger("danube_raft.kv_server")


class RequestLog(Service):
    """Observes the responses that are errors, and the responses to tracked requests."""

    stage = Stage.LOG

    def __init__(self, replica: Replica, access: Access) -> None:
        self._replica = replica
        self._access = access
        self._serial_uses = SerialUses()
        self._denials: dict[tuple[Sender, str], None] = {}
        """The first distinct denials of this event-loop iteration, as an ordered set."""
        self._denial_count = 0
        self._deletes: list[tuple[Sender, dict[str, object], int]] = []
        self._denial_limiter = LogRateLimiter(log, DENIAL_SUMMARY_FORMAT)
        self._delete_limiter = LogRateLimiter(
            log, "large delete: %d more were not logged", max_lines=MAX_DELETE_LINES_PER_WINDOW
        )
        self._started_member_change: tuple[Sender, dict[str, object]] | None = None
        """Its client repeats the request until the change is done."""
        replica.replies.observe = self._observe_response

    def _track(self, request: ClientRequest) -> ClientRequest:
        """Return a copy of an administrative change or a delete, whose outcome will be logged."""
        sender = self._access.identify_sender(request.envelope, request.key, request.host)
        fields = request.fields
        serial = fields[SERIAL]
        if serial is None or fields[CLIENT_ID] is None or OPERATIONS[fields[OP]].kind != WRITE:
            return request._replace(logged_sender=LoggedSender(sender))

        machine = self._replica.machine
        command = self._access.build_command(request)
        serial_use = self._serial_uses.watch(machine, command[SESSION], serial)
        was_serial_used = machine.sessions.may_have_applied_request(command[SESSION], serial)
        lacked_permission = was_serial_used and not self._has_permission(request)
        return request._replace(logged_sender=LoggedSender(sender, serial_use, was_serial_used, lacked_permission))

    def _has_permission(self, request: ClientRequest) -> bool:
        key_owner = self._access.find_key_owner(request.key)
        return key_owner is None or key_owner.find_missing_permission(parse_operation(request.fields)) is None

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        self._serial_uses.follow(self._replica.machine)

    def track_if_large_delete(self, request: ClientRequest, op: Operation[Any], bulk_key_count: int) -> ClientRequest:
        """`bulk_key_count` is what the request would now delete by range, prefix or lease."""
        key_count = bulk_key_count
        if isinstance(op, TxnOp):
            key_count += _count_single_deletes(op)
        is_candidate = key_count > MAX_UNLOGGED_DELETE_KEYS or isinstance(op, DeletePrefixOp)
        return self._track(request) if is_candidate else request

    def track_all(self, handler: RequestHandler) -> RequestHandler:
        """Return a handler that tracks each request."""
        return lambda request, now: handler(self._track(request), now)

    def record_denial(self, envelope: Envelope, key: str, host: str, reason: str) -> None:
        is_internal = len(envelope) > 2 and envelope[0].startswith(INTERNAL_IDENTITY_PREFIX)
        if is_internal and envelope[1][:1] == EXTRA_ATTEMPT:
            return
        self._denial_count += 1
        if len(self._denials) < MAX_LINES_PER_WINDOW:
            self._denials[self._access.identify_sender(envelope, key, host), reason] = None
        self.wake()

    def _observe_response(self, request: ClientRequest, status: int, revision: int, result: WireArray) -> None:
        if status in _DENIAL_CODES:
            reason = as_named_tuple(ErrorResult, result).message
            self.record_denial(request.envelope, request.key, request.host, reason)
        elif request.logged_sender is not None and (status == STATUS_OK or status in _UNCERTAIN_CODES):
            op = parse_operation(request.fields)
            logged = request.logged_sender
            known_result = result if status == STATUS_OK else None
            outcome = _find_outcome(logged, op) if status == STATUS_OK else UNKNOWN
            if logged.lacked_permission and outcome != DONE:
                reason = f"{op.declaration.name} is not permitted, and was not executed: its serial was already used"
                self.record_denial(request.envelope, request.key, request.host, reason)
            elif op.declaration.name in ADMIN_CHANGES:
                self._log_admin_change(logged.sender, op, known_result, outcome)
            elif details := _describe_large_delete(op, revision, known_result, outcome):
                record = self._replica.machine.audit.find(revision) if status == STATUS_OK else None
                time_ms = request.first_chunk_time_ms
                if record and not time_ms:
                    time_ms = record.time_ms
                self._deletes.append((logged.sender, details, time_ms))
                self.wake()

    def _log_admin_change(self, sender: Sender, op: Operation[Any], result: WireArray | None, outcome: str) -> None:
        details = {**_describe_operation(op), "outcome": outcome}
        if result is not None and isinstance(op, _MEMBER_CHANGES):
            if op.read_result(result).progress["done"]:
                self._started_member_change = None
            else:
                details["outcome"] = "started"
                if self._started_member_change == (sender, details):
                    return
                self._started_member_change = sender, details
        sender.log_event(log, logging.INFO, "admin change", details)

    def tick(self, now: int) -> None:
        for sender, reason in self._denials:
            # A client that repeats one request must not use up the lines of the others.
            if self._denial_limiter.should_log(now, f"{sender.host} {sender.user} {reason}"):
                sender.log_denial(log, reason)
        self._denial_limiter.add_suppressed(self._denial_count - len(self._denials), now)
        self._denials.clear()
        self._denial_count = 0

        for sender, details, time_ms in self._deletes:
            if self._delete_limiter.should_log(now):
                sender.log_event(log, logging.INFO, "large delete", details, time_ms)
        self._deletes.clear()
        self._delete_limiter.tick(now)
        self.wake(min(self._denial_limiter.due_at, self._delete_limiter.due_at))


def _find_outcome(logged: LoggedSender, op: Operation[Any]) -> str:
    """Return the outcome of a request whose response is a success."""
    if logged.serial_use is None or logged.serial_use.has_executed(op):
        return DONE
    if logged.was_serial_used:
        return DUPLICATE
    if logged.serial_use.executed_op is None:
        # The result comes from a snapshot.
        return UNKNOWN
    # Its chunks or steps may have been applied before another write took the serial.
    return UNKNOWN if isinstance(op, DeletePrefixOp | CompactOp) else DUPLICATE


def _count_single_deletes(txn: TxnOp) -> int:
    count = 0
    for step in txn.then + txn.else_:
        if step[STEP_NAME] == TXN:
            count += _count_single_deletes(parse_nested_txn(step))
        elif step[STEP_NAME] == DeleteOp.declaration.name:
            count += 1
    return count


def _describe_operation(op: Operation[Any]) -> dict[str, object]:
    details: dict[str, object] = {"op": op.declaration.name}
    for argument, value in zip(op.declaration.arguments, op, strict=True):
        if argument.name in LOGGED_ARGUMENTS:
            details[argument.name] = value
    if isinstance(op, UserKeyAddOp):
        # A secret key that was passed by mistake looks like a public key.
        del details["key"]
    return details


def _describe_large_delete(
    op: Operation[Any], revision: int, result: WireArray | None, outcome: str
) -> dict[str, object] | None:
    """Return None for a small delete. A transaction is described by its largest delete, or else by its first."""
    if result is None or outcome == UNKNOWN or (isinstance(op, TxnOp) and result[1:] == (None,)):
        steps = walk_steps(op.then, op.else_) if isinstance(op, TxnOp) else iter(())
        first_delete = next((step for step in steps if isinstance(step, _DELETES)), op)
        return {**_describe_operation(first_delete), "outcome": DUPLICATE if outcome == DUPLICATE else UNKNOWN}

    deletes = list(_find_executed_deletes(op, result))
    key_count = sum(count for count, _ in deletes)
    if key_count <= MAX_UNLOGGED_DELETE_KEYS:
        return None
    _, largest_delete = max(deletes, key=lambda delete: delete[0])
    return {**_describe_operation(largest_delete), "outcome": outcome, "deleted_keys": key_count, "revision": revision}


def _find_executed_deletes(op: Operation[Any], result: object) -> Iterator[tuple[int, Operation[Any]]]:
    """Yield each delete with its number of keys. `result` can have any shape if the client has reused a serial."""
    match result:
        case (bool(succeeded), tuple(step_results)) if isinstance(op, TxnOp):
            for step, step_result in zip(op.then if succeeded else op.else_, step_results, strict=False):
                yield from _find_executed_deletes(parse_step(step), step_result)
        case (int(key_count),) if isinstance(op, _DELETES):
            yield key_count, op
        case (int(key_count), *_) if isinstance(op, DeleteOp | DeleteRangeStep):
            yield key_count, op
