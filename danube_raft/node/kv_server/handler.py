"""The handler of the kv-server process, which owns the state machine and serves this node's clients.

It splits client message bodies into requests, and routes requests and consensus messages to services (`service.py`).
Feature logic belongs in a service. To add a service, put it in the list in `KvServer`, and its operations in
`routes.py`.

Invariants:
- A write gets its response after its entry is applied on this node, or fails with an error whose type says whether it
  may still be applied.
- An exception during apply terminates the process. An entry is never skipped.
- The initial state is a local snapshot or empty, as chosen by consensus, and a snapshot from the leader may replace it
  later. Apply continues with the entries after the snapshot. Consensus may also send entries that the snapshot already
  covers, which are ignored.
"""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from danube_raft.config import NEVER, Config
from danube_raft.errors import DanubeRaftError, InvalidArgument, ProtocolVersion, Unauthenticated
from danube_raft.kv.key_sizes import total_history_bytes
from danube_raft.kv.machine import Machine
from danube_raft.node.boot import Boot
from danube_raft.node.condition import BLOCKED_BY_DISK, FULL_STORE, Condition
from danube_raft.node.handler import (
    CLIENTS,
    CONSENSUS,
    INTERNAL_CLIENTS,
    INTERNAL_IDENTITY_PREFIX,
    KV,
    ClientDisconnected,
    ClientQueueFull,
    Envelope,
    FromClient,
    Handler,
)
from danube_raft.node.histogram import Histogram, Stopwatch, null_stopwatch
from danube_raft.node.kv_server.admission import Admission, check_large_request
from danube_raft.node.kv_server.auth_guard import AuthGuard
from danube_raft.node.kv_server.background.jobs import CreateJob, Job, JobService
from danube_raft.node.kv_server.background.memory_snapshot import MemorySnapshot
from danube_raft.node.kv_server.background.snapshot_files import SnapshotFiles
from danube_raft.node.kv_server.background.snapshot_scheduler import SnapshotService
from danube_raft.node.kv_server.catch_up import CatchUp
from danube_raft.node.kv_server.cleanup.deletes import DeletePacer
from danube_raft.node.kv_server.cleanup.housekeeping import Housekeeping
from danube_raft.node.kv_server.cleanup.memory_monitor import MemoryMonitor
from danube_raft.node.kv_server.clients.access import UNKNOWN_USER, Access
from danube_raft.node.kv_server.clients.body_splitter import BodySplitter, Undecodable
from danube_raft.node.kv_server.clients.dropped_replies import DroppedReplies
from danube_raft.node.kv_server.clients.intake import MIN_LARGE_BODY_BYTES, Intake
from danube_raft.node.kv_server.clients.request_log import RequestLog
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.clients.usage import LARGE_MESSAGE_BYTES, is_monitoring
from danube_raft.node.kv_server.cluster.digests import DigestService
from danube_raft.node.kv_server.cluster.etcd_url import EtcdUrlAnnouncer
from danube_raft.node.kv_server.cluster.leadership import LeadershipService
from danube_raft.node.kv_server.cluster.level_confirmation import LevelConfirmation
from danube_raft.node.kv_server.cluster.level_raiser import LevelRaiser
from danube_raft.node.kv_server.cluster.members import MemberService
from danube_raft.node.kv_server.cluster.quota import QuotaService
from danube_raft.node.kv_server.data.locks import LockService
from danube_raft.node.kv_server.data.long_polls import LongPollService
from danube_raft.node.kv_server.data.memory_waiters import MemoryWaiters
from danube_raft.node.kv_server.data.reads import ReadQueue, ReadService
from danube_raft.node.kv_server.data.watches import WatchService
from danube_raft.node.kv_server.data.writes import WriteService
from danube_raft.node.kv_server.reports.member_reports import MemberReportService
from danube_raft.node.kv_server.reports.status import StatusService
from danube_raft.node.kv_server.reports.tables import TableReporter
from danube_raft.node.kv_server.reports.usage_service import UsageService
from danube_raft.node.kv_server.routes import build_routes
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.node.kv_server.shutdown import Shutdown
from danube_raft.node.system.allocator import trim_heap
from danube_raft.node.system.host import NO_HOST, Host
from danube_raft.storage.auth_marker import AuthMarker
from danube_raft.wire import local
from danube_raft.wire.client import CLIENT_ID, OP, REQUEST_ID, TIMEOUT_MS, Request, check
from danube_raft.wire.codec import new_tuple
from danube_raft.wire.entry import entry_bytes
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS, MAX_TXN_OPERATIONS
from danube_raft.wire.status import KvStatus
from danube_raft.wire.watch_operations import STREAM_OPERATIONS

APPLIED_INDEX_REPORT_DELAY_MS = 200
APPLIED_REPORT_BYTES_DIVISOR = 16
"""Applied entries are reported after `APPLIED_INDEX_REPORT_DELAY_MS`, or when they reach
`unapplied_max_bytes / APPLIED_REPORT_BYTES_DIVISOR` bytes."""

APPLY_PROGRESS_INTERVAL_NS = 1_000_000_000
"""Interval between progress reports while many entries are applied. After a restart, a single message can contain
64 MiB of entries. Without the reports, the watchdog would kill the process on every start."""


def _message_bytes(message: FromClient) -> int:
    return len(message.body) + sum(map(len, message.envelope))


class KvServer(Handler):
    """Handler of the kv-server process. `create_job` creates background jobs, and `stopwatch` measures durations.

    `auth_marker` is None if the node has no data directory.
    """

    name = KV

    def __init__(
        self,
        boot: Boot,
        counters: Counter[str],
        files: SnapshotFiles,
        create_job: CreateJob = Job,
        stopwatch: Stopwatch = null_stopwatch,
        host: Host = NO_HOST,
        auth_marker: AuthMarker | None = None,
    ) -> None:
        config = boot.config
        replica = Replica(config, boot.identity, counters)
        self.replica = replica
        self.outbox = replica.outbox
        self._body_splitter = BodySplitter(config)
        self._default_timeout_ms = config.request_timeout_ms
        self._stopwatch = stopwatch
        self._apply_durations = Histogram()
        self._unreported_apply_times_ns: list[int] = []
        """Apply duration of each message since the last report."""
        self._progress_reported_at = 0
        """Stopwatch time of the last progress report during apply."""
        self._postponed_messages: list[FromClient] = []
        """Client messages that were received during a long-running operation."""
        self._applied_entry_count = 0
        self._snapshot_index = 0
        """Last index of the snapshot that the state was loaded from."""
        self._is_on_container_layer = host.is_on_container_layer(config.data_dir)
        self._applied_index_reporter = AppliedIndexReporter(config)

        self._create_services(boot, files, create_job, host)
        self._auth_guard = None if auth_marker is None else AuthGuard(replica, auth_marker)
        services_by_stage = sorted(self._services, key=lambda service: service.stage)
        replica.timers.update(dict.fromkeys(services_by_stage, NEVER))
        self._timers = replica.timers.items()
        self._timer_times = replica.timers.values()

        routes = build_routes(replica, self._services)
        self._request_handlers = {route.operation: route.handler for route in routes}
        assert len(self._request_handlers) == len(routes), "an operation has only one route"
        self.reads.query_handlers = {route.operation: route.query for route in routes if route.query is not None}
        self._message_handlers = self._collect_message_handlers()

    def _create_services(self, boot: Boot, files: SnapshotFiles, create_job: CreateJob, host: Host) -> None:
        replica = self.replica
        read_queue = ReadQueue(replica)
        jobs = JobService(replica, create_job, self._stopwatch, boot.pid)
        self._read_queue = read_queue
        self.jobs = jobs
        self._memory = MemoryMonitor(replica, host, jobs)
        memory_snapshot = MemorySnapshot(replica, jobs, self._memory.spare_bytes)
        self.snapshots = SnapshotService(
            replica, read_queue, files, jobs, memory_snapshot, self._discard_state, self._replace_state
        )

        self.access = Access(replica, boot.keys)
        self._request_log = RequestLog(replica, self.access)
        self.watches = WatchService(replica, self.access, host, self._memory.watches)

        self.writes = WriteService(replica, self.access, read_queue, self._stopwatch)
        catch_up = CatchUp(replica)
        self._shutdown = Shutdown(replica)
        self.admission = Admission(replica, self.access, self._memory, self.writes.batches, catch_up, self._shutdown)
        self._memory_waiters = MemoryWaiters(replica, self._try_serve)
        self.deletes = DeletePacer(replica, self.writes, self._request_log)
        self._housekeeping = Housekeeping(replica, self.writes, self._memory)
        self.reads = ReadService(replica, read_queue)
        self._polls = LongPollService(replica, read_queue, self.reads, self.watches, self._memory.spare_bytes)
        self._dropped_replies = DroppedReplies(replica, self._is_stream)

        self.tables = TableReporter(replica, self.access, read_queue.limit)
        self._status_service = StatusService(
            replica, boot.pid, self.report, self.access, self._memory, host, self.tables
        )
        self._usage_service = UsageService(replica, read_queue, self.access, self.watches, self._polls, host)
        self._level_raiser = LevelRaiser(replica, self.writes)
        self._intake = Intake(replica, self.access, self._on_client_message, self._stopwatch)

        self._services: tuple[Service, ...] = (
            self._intake,
            catch_up,
            self._shutdown,
            self._memory,
            jobs,
            DigestService(replica, self.writes, files.store, jobs, self._level_raiser),
            self._level_raiser,
            QuotaService(replica, self.writes),
            LevelConfirmation(replica, self.writes),
            self._housekeeping,
            self._memory_waiters,
            self.deletes,
            self.writes,
            LockService(replica, self.writes, read_queue),
            self.reads,
            self.snapshots,
            memory_snapshot,
            self.watches,
            self._polls,
            read_queue,
            self._dropped_replies,
            LeadershipService(replica),
            self._status_service,
            self._usage_service,
            MemberReportService(replica, self._status_service, self._usage_service),
            MemberService(replica),
            EtcdUrlAnnouncer(replica, self.writes),
            self.access,
            self._request_log,
        )

    def _collect_message_handlers(self) -> dict[type, list[Callable[[Any, int], None]]]:
        """Return the handlers of each consensus message. All handlers of a message are called."""
        handlers: dict[type, list[Callable[[Any, int], None]]] = {
            local.Committed: [self._apply_committed],
            local.Role: [self._on_role_changed],
            local.SpaceStatus: [self._on_space_status],
            local.Faults: [self._on_faults],
            local.FileCheck: [lambda _, now: self.snapshots.check_files(now)],
        }
        for service in self._services:
            for message_type, handler in service.messages.items():
                handlers.setdefault(message_type, []).append(handler)
        return handlers

    @property
    def ready(self) -> bool:
        """Whether the node has caught up, and no longer waits for the feature level."""
        return self.replica.caught_up and not self._level_raiser.is_waiting

    def start(self, now: int) -> None:
        """Find the snapshots and start all services. Raises DiskFailed."""
        self.snapshots.files.open()
        for service in self._services:
            service.start(now)

    def receive(self, edge: str, message: Any, now: int) -> None:
        """Process a message from a client, consensus or the supervisor."""
        if edge in (CLIENTS, INTERNAL_CLIENTS):
            if isinstance(message, FromClient):
                if self._postponed_messages:
                    # Preserve the order of each client's requests.
                    self._postponed_messages.append(message)
                elif edge == CLIENTS and (self._intake.waiting_counts or len(message.body) >= MIN_LARGE_BODY_BYTES):
                    self._intake.receive(message, now)
                else:
                    self._on_client_message(message, now)
            elif isinstance(message, ClientDisconnected):
                self.watches.connection_closed(message.identity)
                self._read_queue.connection_closed(message.identity)
                self.reads.heartbeats.connection_closed(message.identity)
            elif isinstance(message, ClientQueueFull):
                self.watches.connection_full(message.identity, now)
                self._dropped_replies.record(message, now)
        elif edge == CONSENSUS:
            for handler in self._message_handlers[type(message)]:
                handler(message, now)
        elif isinstance(message, local.SupervisorReport):
            self._status_service.supervisor_diagnostics = message.status

    def tick(self, now: int) -> None:
        """Run each service that is due, then send the responses."""
        if self._postponed_messages:
            postponed_messages = self._postponed_messages
            self._postponed_messages = []
            for message in postponed_messages:
                self._intake.receive(message, now)

        replica = self.replica
        if replica.next_tick_at <= now:
            for service, wake_at in self._timers:
                if wake_at <= now:
                    replica.timers[service] = NEVER
                    service.tick(now)
            replica.next_tick_at = min(self._timer_times)

        reporter = self._applied_index_reporter
        if reporter.deadline != NEVER and reporter.should_report(bool(self.outbox), now):
            machine = replica.machine
            applied = new_tuple(local.Applied, (machine.applied_index, machine.feature_level, self.watches.count > 0))
            self.outbox.append((CONSENSUS, applied))
        if replica.slow_log.log_rate_limiter.due_at <= now:
            replica.slow_log.log_rate_limiter.tick(now)
        if replica.replies.usage is not None:
            self._usage_service.finish_iteration(now)

        can_respond = self._auth_guard is None or self._auth_guard.can_respond()
        if replica.replies.unsent_by_envelope:
            replica.replies.flush(self.outbox if can_respond else [])

        replica.iterations += 1
        replica.apply_ms = 0
        replica.iteration_requests = 0

    def next_timer(self) -> int:
        """The earliest timer of all services."""
        if self._postponed_messages:
            return 0
        return min(
            self._applied_index_reporter.deadline,
            self.replica.slow_log.log_rate_limiter.due_at,
            self.replica.next_tick_at,
        )

    def can_exit(self, now: int) -> bool:
        """See Handler. A node that does not serve yet has no clients to wait for."""
        self.deletes.fail_queued_deletes()
        self._housekeeping.client_compactions.fail_all()
        return not self.replica.caught_up or self._shutdown.advance(self.writes.batches.waiting_commands, now)

    def close(self) -> None:
        """Stop all background jobs."""
        for service in self._services:
            service.close()
        if self._auth_guard is not None:
            self._auth_guard.close()

    # ---------------------------------------------------------------- clients

    def postpone(self, receive: Callable[[], Sequence[FromClient] | None]) -> None:
        """Buffer client messages for the next iteration. Called about once a second during a long-running operation.

        The port queues only a few unread messages, and then stops processing heartbeats too. If a client disconnects
        as a result, libzmq aborts this process on the next read (`Assertion failed: !_io_error`).
        """
        postponed_bytes = sum(map(_message_bytes, self._postponed_messages))
        while postponed_bytes <= self.replica.config.waiting_max_bytes:
            messages = receive()
            if messages is None:
                break
            self._postponed_messages += messages
            postponed_bytes += sum(map(_message_bytes, messages))

    def _is_stream(self, envelope: Envelope, request_id: int) -> bool:
        if self.watches.has_overflowed(envelope, request_id):
            return True
        return self.reads.heartbeats.is_open(envelope[0], request_id)

    def _on_client_message(self, message: FromClient, now: int) -> None:
        envelope, body, _, socket_fd, is_req_socket, host = message
        is_internal = envelope[0].startswith(INTERNAL_IDENTITY_PREFIX)
        key, sender = self.access.identify(message, is_internal)
        user = self.access.find_user(key)

        requests, undecodable = self._body_splitter.split(body)
        request_count = len(requests)
        replica = self.replica
        replica.requests += request_count
        replica.iteration_requests += request_count
        replica.received_bytes += len(body)

        usage_collector = replica.replies.usage
        for raw_request, size in requests:
            try:
                if user is UNKNOWN_USER:
                    self.access.authenticate(key)
                fields = (check if size <= MAX_TXN_OPERATIONS else self._check_large)(raw_request, is_internal)
                if fields[OP] not in self._request_handlers:
                    raise ProtocolVersion(f"{fields[OP]} is not a client operation")
                if is_req_socket and fields[OP] in STREAM_OPERATIONS:
                    raise InvalidArgument(
                        f"{fields[OP]} needs a DEALER socket, because a REQ socket receives exactly one response per "
                        "request; use watch_poll instead"
                    )
            except DanubeRaftError as error:
                self._reject_unparsed_request(message, key, raw_request, size, error)
            else:
                if is_monitoring(fields):
                    replica.monitoring_requests += 1
                elif usage_collector is not None:
                    sample_weight = next(usage_collector.request_weights)
                    if sample_weight or size >= LARGE_MESSAGE_BYTES:
                        usage_collector.count_request((envelope, key, socket_fd, fields), size, sample_weight)

                timeout_ms = fields[TIMEOUT_MS]
                if timeout_ms is None:
                    timeout_ms = self._default_timeout_ms
                elif timeout_ms > MAX_REQUEST_DURATION_MS:
                    timeout_ms = MAX_REQUEST_DURATION_MS

                connection = envelope[0], fields[CLIENT_ID] if key else None
                request = new_tuple(
                    ClientRequest,
                    (
                        fields,
                        envelope,
                        size,
                        now + timeout_ms,  # deadline
                        key,
                        socket_fd,
                        now,  # arrived_at
                        None,  # on_success
                        sender,
                        host,
                        None,  # logged_sender
                        is_internal,  # is_exempt
                        0,  # first_chunk_time_ms
                        connection if user is None else user,
                        connection,
                        is_internal,
                    ),
                )
                if not self._try_serve(request, now, self._memory_waiters.requests.waiting_commands > 0):
                    self._memory_waiters.add(request)

        if undecodable:
            self._reject_undecodable(envelope, undecodable)

    def _reject_undecodable(self, envelope: Envelope, parts: list[Undecodable]) -> None:
        replica = self.replica
        replica.counters["client_bodies_malformed"] += 1
        for request_id, reason in parts:
            error = InvalidArgument(f"the request {reason}; see docs/reference/protocol.md")
            replica.replies.add_error(envelope, request_id, replica.machine.revision, error)

    def _reject_unparsed_request(
        self, message: FromClient, key: str, raw_request: Any, size: int, error: DanubeRaftError
    ) -> None:
        """Count and reject a request that is unauthenticated or invalid."""
        replica = self.replica
        envelope = message.envelope
        if (usage := replica.replies.usage) is not None:
            usage.count_unparsed_request(envelope, key, message.descriptor, size)
        if isinstance(error, Unauthenticated):
            self._request_log.record_denial(envelope, key, message.host, error.message)
        replica.counters["client_requests_refused"] += 1

        replica.replies.add_error(envelope, raw_request[REQUEST_ID], replica.machine.revision, error)
        if raw_request[OP] == "watch_cancel":
            watch_id = raw_request[-1]
            if isinstance(watch_id, int):
                # A watch can outlive the token in its envelope, and the etcd port's watches never time out.
                self.watches.drop_watch((envelope, watch_id))

    def _check_large(self, raw_request: Any, is_internal: bool) -> Request:
        """Validate a request with more bytes than `MAX_TXN_OPERATIONS`. One body can hold seconds of this work."""
        self._report_progress()
        return check_large_request(raw_request, is_internal)

    def _try_serve(self, request: ClientRequest, now: int, has_waiters: bool = False) -> bool:
        """Serve, queue or reject a request. Returns False instead if it must wait for memory (`check_space`)."""
        try:
            rejection = self.admission.check(request)
            if request.key or self.replica.machine.users.accounts.is_enabled:
                self.access.check(request)
            if rejection is not None:
                self.admission.check_can_write()
                self.writes.propose_rejection(request, rejection)
                return True

            if not self.admission.check_space(request, has_waiters):
                return False
            self._request_handlers[request.fields[OP]](request, now)
        except DanubeRaftError as error:
            self.replica.counters["client_requests_refused"] += 1
            self.replica.reject(request, error)
        return True

    # ---------------------------------------------------------------- consensus

    def _apply_committed(self, message: local.Committed, now: int) -> None:
        replica = self.replica
        started_ns = self._stopwatch()
        self._progress_reported_at = started_ns
        window = self.writes.batches.window
        window.disk_latency_ms = message.disk_latency_ms
        window.foreign_lag_ms = message.foreign_lag_ms
        window.round_trip_ms = message.round_trip_ms
        window.fair_bytes_per_s = message.fair_bytes_per_s

        applied_bytes = 0
        # A garbage collection in the middle of a large delete would be slow. `gc_paused` costs too much here.
        was_gc_enabled = gc.isenabled()
        gc.disable()
        try:
            for entry in message.entries:
                if entry.index <= self._snapshot_index:
                    continue
                previous_state_bytes = replica.machine.history.state_bytes
                try:
                    self.writes.apply(entry, now)
                    for service in tuple(replica.listeners):
                        service.entry_applied(entry, now)
                    if replica.machine.history.state_bytes < previous_state_bytes:
                        for service in self._services:
                            service.state_shrunk(previous_state_bytes, now)
                except Exception as error:
                    error.add_note(f"while applying entry {entry.index} of term {entry.term}; stopping the node")
                    raise
                applied_bytes += entry_bytes(entry)
                self._applied_entry_count += 1
                self._report_progress()
        finally:
            if was_gc_enabled:
                gc.enable()

        replica.applied_bytes += applied_bytes
        self._applied_index_reporter.record_applied(applied_bytes, now)
        if replica.applied_bytes >= self.snapshots.wakeup_applied_bytes_threshold:
            self.snapshots.wake()
        if replica.machine.applied_work >= self.snapshots.wakeup_applied_work_threshold:
            self.snapshots.wake()
        if replica.applied_bytes >= self._memory.wakeup_applied_bytes_threshold:
            self._memory.wake()

        duration_ns = self._stopwatch() - started_ns
        duration_ms = duration_ns // 1_000_000
        self._unreported_apply_times_ns.append(duration_ns)
        started_at = now + replica.apply_ms
        replica.apply_ms += duration_ms
        self.writes.record_latencies(message.at_ms or now, started_at, started_at + duration_ms)

    def _report_progress(self) -> None:
        """Report progress if due. Called after each entry, and periodically while a large entry is applied."""
        if self._stopwatch() - self._progress_reported_at >= APPLY_PROGRESS_INTERVAL_NS:
            self.snapshots.files.report_progress()
            self._progress_reported_at = self._stopwatch()

    def _discard_state(self) -> None:
        """Free the state, so that the node never holds it beside the leader's. `_replace_state` must follow."""
        for service in self._services:
            service.discarding_state()
        self.replica.machine.release_memory()
        trim_heap()

    def _replace_state(self, machine: Machine, now: int) -> None:
        """Replace the state machine with one that was loaded from a snapshot."""
        self.replica.machine = machine
        machine.history.report_progress = self._report_progress
        self._snapshot_index = machine.applied_index
        for service in self._services:
            service.state_replaced(now)
        self.snapshots.files.on_state_loaded()

    def _on_faults(self, message: local.Faults, now: int) -> None:
        replica = self.replica
        could_read = replica.condition.can_read
        replica.condition = Condition(message)
        replica.is_draining = message.is_draining
        if message.is_draining:
            replica.condition.set_fault(BLOCKED_BY_DISK, is_active=False)

        if replica.condition.can_read != could_read:
            self._on_role_changed(replica.role, now)
        for service in self._services:
            service.condition_changed(now)

    def _on_space_status(self, message: local.SpaceStatus, now: int) -> None:
        self.replica.space = message
        for service in self._services:
            service.condition_changed(now)

    def _on_role_changed(self, role: local.Role, now: int) -> None:
        self.replica.role = role
        self.replica.leader_id = role.leader_id if self.replica.condition.can_read else 0
        self.replica.replies.term = role.term
        for service in self._services:
            service.role_changed(now)

    def faults(self) -> local.Faults:
        return self.replica.store_condition.message

    def report(self, now: int) -> KvStatus:
        replica = self.replica
        machine = self.replica.machine
        self._status_service.record_sample(self.writes.batches.durations, now)
        for duration_ns in self._unreported_apply_times_ns:
            self._apply_durations.observe(duration_ns)
        self._unreported_apply_times_ns.clear()

        status: KvStatus = {
            "applied_index": machine.applied_index,
            "revision": machine.revision,
            "keys": len(machine.history.records),
            "history_events": len(machine.history.events),
            "compaction_revision": machine.history.compaction_revision,
            "state_bytes": machine.quota_used_bytes,
            "history_bytes": total_history_bytes(machine),
            "state_memory_bytes": machine.memory_bytes,
            "feature_level": machine.feature_level,
            "quota_bytes": machine.quota_bytes,
            "configured_quota_bytes": replica.config.quota_bytes,
            "full": False,
            "low_memory": False,
            "on_container_layer": self._is_on_container_layer,
            "alarms": machine.alarms.active,
            "auth_enabled": machine.users.accounts.is_enabled,
            "auth_revision": machine.users.accounts.revision,
            "leases": len(machine.leases),
            "sessions": len(machine.sessions),
            "proposals_applied": self._applied_entry_count,
            "apply_seconds": self._apply_durations.report(),
            "slow_requests": replica.slow_log.total,
            "serves": self.replica.caught_up,
            "requests": replica.requests,
            "answers": max(0, replica.replies.count - replica.replies.frames - replica.replies.errors.total()),
            "request_errors": dict(replica.replies.errors),
            "client_received_bytes": replica.received_bytes,
            "client_sent_bytes": replica.replies.sent_bytes,
            "counters": dict(replica.counters),
        }

        for service in self._services:
            status.update(service.report())
        replica.store_condition.set_fault(FULL_STORE, is_active=machine.is_full)
        status.update(replica.store_condition.status_fields())
        return status


class AppliedIndexReporter:
    """Decides when to report applied entries to consensus, which returns their credit.

    The report is piggybacked on another message to consensus, or sent when enough bytes are applied or a timer expires.
    A separate report would wake the consensus process, which costs as much as the rest of a small write.
    """

    def __init__(self, config: Config) -> None:
        self._max_unreported_bytes = config.unapplied_max_bytes // APPLIED_REPORT_BYTES_DIVISOR
        self._unreported_bytes = 0
        self.deadline = NEVER
        """Deadline for the next report."""

    def record_applied(self, size: int, now: int) -> None:
        """Record that `size` bytes of entries were applied."""
        self._unreported_bytes += size
        if self.deadline == NEVER:
            self.deadline = now + APPLIED_INDEX_REPORT_DELAY_MS

    def should_report(self, can_piggyback: bool, now: int) -> bool:
        """Whether to report now, given that there is a `deadline`.

        `can_piggyback` is true if another message is being sent anyway, usually to consensus.
        """
        is_due = self._unreported_bytes >= self._max_unreported_bytes or now >= self.deadline
        if not (is_due or can_piggyback):
            return False

        self._unreported_bytes = 0
        self.deadline = NEVER
        return True
