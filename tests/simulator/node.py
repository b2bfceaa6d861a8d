"""A simulated node: the real handlers of its three processes, with a disk, clocks and message routing.

- Messages between the three processes are ordered and never lost, but take time. They are serialized, as on real
  sockets.
- The processes share their fate. When one exits, the others exit a little later, and the node restarts with the next
  boot epoch. Unsynced writes may be lost; the disk, the epoch and the clocks persist.
- Facts are reported to the checks where messages cross a process or node boundary.
"""

from collections import Counter
from dataclasses import replace
from functools import partial
from typing import NamedTuple
from zlib import crc32

from danube_raft.errors import RemovedFromCluster
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.condition import BLOCKED_BY_DISK, FULL_DISK, LOW_SPACE, Condition
from danube_raft.node.handler import (
    CLIENTS,
    CONSENSUS,
    KV,
    LINKS,
    LOG,
    PEER_RECEIVED_BYTES,
    PEER_SENT_BYTES,
    PEERS,
    QUERIES,
    SUPERVISOR,
    FromClient,
    FromPeer,
    LinkDown,
    OpenPort,
    SendFailed,
    SetPeers,
)
from danube_raft.node.histogram import null_stopwatch
from danube_raft.node.kv_server.background.snapshot_files import SnapshotFiles
from danube_raft.node.log_writer.handler import LogWriter
from danube_raft.node.log_writer.snapshot_io import SnapshotIo
from danube_raft.wire import local, peer
from tests.simulator.checks.facts import (
    DiskInherited,
    EntriesApplied,
    EntriesDelivered,
    LogStartMoved,
    LowSpaceDetected,
    MessageNotSent,
    MessageReceived,
    MessageSent,
    NodeBooted,
    ReadIndexRequested,
    ReadIndexReturned,
    RoleReported,
    SnapshotLoaded,
    StartedReadOnly,
    StateExposed,
    Violation,
    WriteIssued,
    WriteSynced,
)
from tests.simulator.digest import state_digest
from tests.simulator.disk import LOW_FREE_BYTES, Disk
from tests.simulator.memory_files import MemorySnapshots
from tests.simulator.observed_handlers import ObservedConsensus, ObservedKvServer
from tests.simulator.process import MonotonicClock, Process
from tests.simulator.rolling_upgrade import OldKvServer
from tests.simulator.schedule import MS, SECOND
from tests.simulator.slow_jobs import make_job_factory
from tests.simulator.snapshot_steps import SnapshotSteps
from tests.simulator.supervisor import Supervisor
from tests.simulator.wall_clock import WallClock

_NO_SEND_FAILURES = []
_STARTING_ROLE = local.Role("starting", 0, 0, 0, 0, 0)


class RoutedFrame(NamedTuple):
    """A query or its reply, with the address that the query was sent to."""

    dialed_address: str
    sender: int
    frame: bytes


class Node:
    """One simulated node. `boot` starts it, and `crash` stops it."""

    is_supervised = False
    """Whether the real watchdog and restart policy decide on restarts. Set it before the first boot."""

    def __init__(self, member, config, bootstrap_record, env, rng, drift_ppm=0, predecessor=None):
        self.node_id = node_id = member.node_id
        self.network_id = node_id
        """Identifies the node in `Network`. It differs from the node ID only for a copy of another node."""
        self.address, self.client_address = member.raft_addr, member.client_addr
        self.bootstrap_record = bootstrap_record
        self.has_slow_background_jobs = True
        self._background_jobs = []
        """Keeps every background job alive, so that garbage collection cannot affect the run."""
        self.removal_reason = ""
        """Why the node has stopped permanently. Empty if it can start again."""
        self.may_have_lost_data = False
        """Whether the disk has lost acknowledged data, or the node was replaced. It must then give up its ID."""
        self.on_history_conflict = None
        """Receives this node when it exits with HistoryConflict. None: that is a failure of the run."""
        self.on_copy_detected = None
        """Receives this node when it exits with DataDirCopied. None: that is a failure of the run."""
        self.previous_node_ids = () if predecessor is None else (predecessor.node_id, *predecessor.previous_node_ids)
        """The earlier node IDs of this data directory."""
        if predecessor is None:
            self.disk = Disk(rng, self._on_log_change_durable, lambda: env.schedule.now)
        else:
            self.disk = predecessor.disk
            self.disk.on_durable = self._on_log_change_durable
            purged_index, entry_terms = self.disk.prepare_for_new_node_id(
                predecessor.node_id, bootstrap_record.cluster_id
            )
            env.report_fact(DiskInherited(node_id, predecessor.node_id, purged_index, entry_terms))
        self.is_up = self.is_serving = False
        """Whether the node is running, and whether its client port is open."""
        self.old_feature_level = 0
        """The highest feature level that its version supports; 0: it runs the newest version."""
        self.boot_epoch = 0
        self.counts = Counter()
        """Counts the effects that `run.py` checks for coverage."""
        self.role = _STARTING_ROLE
        """The role that consensus last reported in this boot."""
        self.condition, self.leader_low_space = Condition(), False  # as last reported in this boot
        self.read_only = False
        """Whether the node started on a full disk."""
        self.wall_clock = WallClock(env.schedule, rng)
        self.snapshot_steps = SnapshotSteps(node_id, self.disk, self.counts, env.report_fact)
        self._config = config
        self._env = env
        self._rng = rng
        self._clock = MonotonicClock(env.schedule, rng, drift_ppm)
        self.supervisor = Supervisor(self, env, self._clock)
        self._processes = {}
        self._last_ipc_arrival_times = {}
        self._peer_addresses = {}
        """By node ID: the address of each peer that consensus has requested a link to."""
        self._kv_server = self._consensus = None

    @property
    def machine(self):
        return self._kv_server.machine

    @property
    def is_ready(self):
        return self.is_up and self._kv_server.ready

    @property
    def watch_count(self):
        return self._kv_server.watches.count

    @property
    def peer_counters(self):
        """The counters that consensus shares with its transport in this boot."""
        return self._consensus._state.counters

    def _free_bytes(self):
        free_bytes = self.disk.free_bytes(self._env.schedule.now)
        if free_bytes == LOW_FREE_BYTES:
            self._env.report_fact(LowSpaceDetected(self.node_id))
        return free_bytes

    @property
    def clock_error_ms(self):
        """The accumulated drift of the node's monotonic clock."""
        return self._clock.error_ms()

    @property
    def configuration(self):
        """The newest configuration that the node has."""
        return self._consensus._known_nodes.configuration

    def set_seeds(self, addresses):
        """Takes effect at the next start."""
        self._config = replace(self._config, seed_nodes=tuple(addresses))

    def raise_append_limit(self, max_bytes):
        """Raise `append_max_bytes` to `max_bytes`, without a restart. Returns whether it was lower."""
        if self._config.append_max_bytes >= max_bytes:
            return False
        self._config = replace(self._config, append_max_bytes=max_bytes)
        if self.is_up and (core := self._consensus._state.core) is not None:
            core._state.config = replace(core._state.config, append_max_bytes=max_bytes)
        return True

    def raise_snapshot_chunk_size(self, chunk_bytes):
        """Raise `snapshot_chunk_bytes` to `chunk_bytes`, without a restart. Returns whether it was lower."""
        if self._config.snapshot_chunk_bytes >= chunk_bytes:
            return False
        self._config = replace(self._config, snapshot_chunk_bytes=chunk_bytes)
        if self.is_up:
            sender = self._consensus._snapshot_coordinator._sender
            sender._config = replace(sender._config, snapshot_chunk_bytes=chunk_bytes)
        return True

    def _increment_coverage_counter(self, counter_name):
        self.counts[counter_name] += 1

    # ---------------------------------------------------------------- lifecycle

    def boot(self):
        """Start the three processes under the next boot epoch."""
        assert not self.is_up
        self.boot_epoch, self.is_up, self.is_serving = self.boot_epoch + 1, True, False
        env = self._env
        identity = Identity(self.node_id, self.bootstrap_record.cluster_id, self.boot_epoch)
        config = replace(self._config, raft_advertise=self.address, client_advertise=self.client_address)
        env.trace.add(env.schedule.now, "boot", self.node_id, self.boot_epoch)
        env.report_fact(NodeBooted(self.node_id, self.boot_epoch))
        self.read_only = self.disk.disk_full_generation > 0
        if self.read_only:
            self._increment_coverage_counter("started_read_only")
            env.report_fact(StartedReadOnly(self.node_id))
        boot_info = Boot(config, identity, self.bootstrap_record, 1, self.read_only, self.previous_node_ids)
        snapshot_files = SnapshotFiles(self._open_snapshot_dir(), Counter(), read_only=self.read_only)
        create_job = make_job_factory(self._rng, self._background_jobs, lambda: self.has_slow_background_jobs)
        kv_server_class = OldKvServer if self.old_feature_level else ObservedKvServer
        # Without a cluster key, only a Unix socket serves the native clients after the login workload's `auth_enable`.
        kv_boot_info = boot_info._replace(keys=env.keys, config=replace(config, client_listen="local"))
        self._kv_server = kv_server_class(kv_boot_info, Counter(), snapshot_files, create_job)
        if self.old_feature_level:
            self._kv_server.max_feature_level = self.old_feature_level
        self._kv_server.on_snapshot_loaded = self._on_snapshot_loaded
        snapshot_io = SnapshotIo(self._open_snapshot_dir(), identity.cluster_id)
        self._consensus = ObservedConsensus(boot_info, self._rng, self.wall_clock.read, Counter())
        disk = self.disk
        log_writer = LogWriter(boot_info, disk, disk.mark, snapshot_io, null_stopwatch, self._free_bytes)
        handlers = {LOG: log_writer, CONSENSUS: self._consensus, KV: self._kv_server}
        self._last_ipc_arrival_times, self._peer_addresses = {}, {}
        self.role, self.condition, self.leader_low_space = _STARTING_ROLE, Condition(), False
        self._processes = {
            name: Process(env.schedule, self._rng, self._clock, handler, name, self._route_outbox)
            for name, handler in handlers.items()
        }
        for name, process in self._processes.items():
            process.on_delayed_by_pause = partial(self._increment_coverage_counter, f"paused {name}")
            if self.on_history_conflict is not None:
                process.on_history_conflict = partial(self.on_history_conflict, self)
        log_writer_process = self._processes[LOG]
        log_writer_process.iteration_duration_us, log_writer_process.finish_sync, log_writer_process.is_syncing = (
            disk.start_sync,
            disk.finish_sync,
            lambda: disk.is_busy,
        )
        for process in (log_writer_process, self._processes[KV]):
            process.is_disk_failure_expected, process.on_exit = disk.has_failed, self._on_process_exit
        self._processes[KV].on_state_lost = self.snapshot_steps.on_state_lost
        self._processes[CONSENSUS].on_receive = self._on_consensus_receive
        if self.on_copy_detected is not None:
            self._processes[CONSENSUS].on_copy_detected = partial(self.on_copy_detected, self)
        if env.assign_new_id is not None:
            for process in self._processes.values():
                process.on_removal_or_state_loss = self._on_removal_or_state_loss
        if self.is_supervised:
            self.supervisor.watch(config, self._processes)
        env.network.start(self.network_id)
        for process in self._processes.values():
            process.start(self._rng.randrange(1, 100 * MS))

    def crash(self):
        if not self.is_up:
            return
        env = self._env
        env.trace.add(env.schedule.now, "crash", self.node_id)
        self.is_up = self.is_serving = False
        self._increment_coverage_counter("crashed")
        for process in self._processes.values():
            process.is_alive = False
        env.network.stop(self.network_id)
        env.on_node_stopped(self.node_id)
        self.snapshot_steps.on_node_stopped()
        self.disk.crash()
        self.counts["applied_entries_lost"] += self.machine.applied_index > self.disk.log_bounds[-1]

    def _on_removal_or_state_loss(self, error):
        env = self._env
        env.trace.add(env.schedule.now, "left", self.node_id, type(error).__name__)
        if isinstance(error, RemovedFromCluster):
            self.stop_permanently("removed")
            return
        if not self.may_have_lost_data:
            raise Violation(f"node {self.node_id} discards its ID without any data loss: {error}")
        self.stop_permanently("Raft state lost")
        env.assign_new_id(self.node_id)

    def stop_permanently(self, reason):
        """Stop the node, and prevent all restarts."""
        self.removal_reason = reason
        self.crash()

    def kill(self, process_name):
        """Kill one process. As under the supervisor, the other processes then exit and the node restarts."""
        if self.is_up:
            self._env.trace.add(self._env.schedule.now, "kill", self.node_id, process_name)
            self._processes[process_name].is_alive = False
            self._increment_coverage_counter(f"killed {process_name}")
            self._on_process_exit()

    def _on_process_exit(self):
        boot_epoch = self.boot_epoch
        self._env.schedule.after(self._rng.randrange(1, 50 * MS), self._restart, boot_epoch)

    def _restart(self, boot_epoch):
        if not self.is_up or self.boot_epoch != boot_epoch:
            return
        if self.is_supervised:
            self.supervisor.restart()
        else:
            self.crash()
            self._env.schedule.after(self._rng.randrange(100 * MS, SECOND), self.boot_if_down, boot_epoch)

    def boot_if_down(self, boot_epoch):
        """Start the node, unless it has already been started since `boot_epoch` or has stopped permanently."""
        if not self.is_up and self.boot_epoch == boot_epoch and not self.removal_reason:
            self.boot()

    def pause(self, process_name):
        if self.is_up:
            self._processes[process_name].pause()

    def transfer_leadership(self, target_id):
        """Request a leadership transfer to `target_id`."""
        consensus = self._consensus
        if self.is_up:

            def start_transfer(now):
                self.counts["leadership_transfers"] += consensus.transfer_leadership(target_id, now)

            self._processes[CONSENSUS].run_callback(start_transfer)

    def resume(self):
        if self.is_up:
            for process in self._processes.values():
                process.resume()

    # ---------------------------------------------------------------- disk

    def _on_log_change_durable(self, change):
        if isinstance(change, local.Write):
            self._env.report_fact(WriteSynced(self.node_id, change))
        else:
            self._env.report_fact(LogStartMoved(self.node_id, *change))

    def _open_snapshot_dir(self):
        return MemorySnapshots(self.disk.directory, self.bootstrap_record.cluster_id)

    def _on_snapshot_loaded(self, machine):
        self._env.report_fact(SnapshotLoaded(self.node_id, machine.applied_index, state_digest(machine)))

    # ---------------------------------------------------------------- messages

    def receive_from_peer(self, frame):
        if self.is_up:
            envelope = (b"link",)
            if isinstance(frame, RoutedFrame):
                envelope, frame = (frame.dialed_address.encode(), b"%d" % frame.sender), frame.frame
            self.peer_counters[PEER_RECEIVED_BYTES] += len(frame)
            header, message = peer.unpack(frame)
            input_channel = QUERIES if isinstance(message, peer.NodeInfo) else PEERS
            self._processes[CONSENSUS].deliver([(input_channel, FromPeer(envelope, header, message))])

    def link_down(self, peer_id):
        """The connection to another node was closed or refused."""
        if self.is_up and peer_id in self._peer_addresses:
            self._env.trace.add(self._env.schedule.now, "link down", self.node_id, peer_id)
            self._increment_coverage_counter("links_down")
            self._processes[CONSENSUS].deliver([(LINKS, LinkDown(peer_id))])

    def receive_from_client(self, envelope, body):
        if self.is_serving:
            env, client_name = self._env, envelope[0].decode()
            env.trace.add(env.schedule.now, "request", self.node_id, client_name, crc32(body), payload=body)
            # The etcd port, which names its clients in the envelope, connects with the node's own key.
            is_etcd_port = env.keys is not None and len(envelope) > 2
            public_key = self._kv_server.replica.identity.key if is_etcd_port else env.public_key_for(envelope)
            self._processes[KV].deliver([(CLIENTS, FromClient(envelope, body, public_key))])

    def _route_outbox(self, sender_name, outbox):
        """Send every message in a process's outbox. Returns the send failures, each with the edge that reports it."""
        local_messages = {}
        send_failure_by_client = {}
        send_failures, has_responded = _NO_SEND_FAILURES, False
        for edge, message in outbox:
            if edge in self._processes:
                local_messages.setdefault(edge, []).append(message)
                self._report_local_message(sender_name, edge, message)
            elif edge == LINKS:
                if isinstance(message, SetPeers):
                    self._peer_addresses = dict(message.addresses)
                elif not self._send_to_peer(message):
                    send_failures = [*send_failures, (LINKS, SendFailed(*message))]
            elif edge == CLIENTS:
                has_responded = True
                self._send_to_client(message, send_failure_by_client)
            elif edge == QUERIES:
                self._send_query(message)
            elif edge == PEERS:
                (dialed_address, requester_id), reply = message
                self._send_routed(int(requester_id), dialed_address.decode(), reply)
            else:
                assert edge == SUPERVISOR, f"no route for the edge {edge}"
        if has_responded and self.machine.applied_index:
            self._env.report_fact(StateExposed(self.node_id, self.machine.applied_index, self.machine.applied_term))
        for edge, messages in local_messages.items():
            self._send_to_process(sender_name, edge, messages)
        return (
            [*send_failures, *((CLIENTS, failure) for failure in send_failure_by_client.values())]
            if send_failure_by_client
            else send_failures
        )

    def _report_local_message(self, sender_name, edge, message):
        report_to_checker = self._env.report_fact
        if isinstance(message, local.Write):
            self.counts["truncations"] += message.truncate_from > 0
            self.counts["entries_with_skewed_time"] += any(map(self.wall_clock.is_entry_time_skewed, message.entries))
            report_to_checker(WriteIssued(self.node_id, message))
        elif isinstance(message, local.Role) and edge == KV:
            self.role = message
            self._env.trace.add(self._env.schedule.now, "role", self.node_id, *message[:3])
            report_to_checker(RoleReported(self.node_id, message))
        elif isinstance(message, local.Committed):
            if message.entries:
                self.counts["read_only_commits"] += self.read_only
                report_to_checker(EntriesDelivered(self.node_id, message.entries))
        elif isinstance(message, local.Applied) and sender_name == KV:
            report_to_checker(EntriesApplied(self.node_id, message.index))
        elif isinstance(message, local.ReadIndex):
            report_to_checker(ReadIndexRequested(self.node_id, message.id))
        elif isinstance(message, local.ReadReady):
            self.counts["read_indexes_rejected" if message.index < 0 else "reads_confirmed"] += 1
            report_to_checker(ReadIndexReturned(self.node_id, message.id, message.index))
        elif isinstance(message, local.LogChunk):
            self.counts["log_chunks"] += 1
        elif isinstance(message, local.SpaceStatus):
            self.leader_low_space = message.leader_low_space
        elif isinstance(message, local.Faults):
            self.condition = Condition(message)
            if message.is_draining:
                self.condition.set_fault(BLOCKED_BY_DISK, is_active=False)
            self.counts["low_on_space"] += self.condition.has(LOW_SPACE, FULL_DISK)
        else:
            self.snapshot_steps.on_local_message(message, edge == LOG)

    def _on_consensus_receive(self, edge, message):
        if edge == PEERS:
            env = self._env
            self.snapshot_steps.on_peer_receive(message.header, message.message, env.schedule.now)
            env.report_fact(MessageReceived(self.node_id, env.schedule.now, message.header, message.message))

    def _send_to_process(self, sender_name, edge, messages):
        frame = local.pack(self.boot_epoch, messages)
        now = self._env.schedule.now
        self._env.trace.add(now, "local", self.node_id, sender_name, edge, crc32(frame), payload=messages)
        arrives_at = max(
            now + 30 + int(self._rng.random() * 100), self._last_ipc_arrival_times.get((sender_name, edge), 0)
        )
        self._last_ipc_arrival_times[sender_name, edge] = arrives_at
        self._env.schedule.at(arrives_at, self._deliver_to_process, self._processes[edge], sender_name, frame)

    @staticmethod
    def _deliver_to_process(process, sender, frame):
        if process.is_alive:
            process.deliver([(sender, message) for message in local.unpack(frame)[1]])

    def _send_to_peer(self, outgoing_message):
        header, message = outgoing_message
        env = self._env
        # The frame goes to whichever node now listens at that address.
        receiver = env.node_id_at(self._peer_addresses.get(header.receiver, ""))
        if receiver in (0, self.network_id):
            env.report_fact(MessageNotSent(header, message))
            return False
        self.counts["timeout_now_sent"] += isinstance(message, peer.TimeoutNow)
        self.counts["transfer_campaigns"] += isinstance(message, peer.RequestVote) and message.transfer
        frame = peer.pack(header, message)
        was_accepted = env.network.send(self.network_id, receiver, frame, peer.connection_for(message))
        env.trace.add(
            env.schedule.now,
            "peer",
            self.node_id,
            header.receiver,
            type(message).__name__,
            crc32(frame),
            was_accepted,
            payload=outgoing_message,
        )
        env.report_fact(MessageSent(header, message) if was_accepted else MessageNotSent(header, message))
        if was_accepted:
            self.peer_counters[PEER_SENT_BYTES] += len(frame)
            self.snapshot_steps.on_peer_send(message)
        return was_accepted

    def _send_query(self, query):
        receiver = self._env.node_id_at(query.address)
        if receiver:
            self.counts["queries_sent"] += 1
            self._send_routed(receiver, query.address, peer.pack(query.header, query.message))

    def _send_routed(self, receiver, dialed_address, frame):
        """Send a query or its reply. As on a real connection, the route does not depend on the frame's content."""
        routed_frame = RoutedFrame(dialed_address, self.network_id, frame)
        if receiver == self.network_id:
            self._env.schedule.after(100, self.receive_from_peer, routed_frame)
        else:
            self._env.network.send(self.network_id, receiver, routed_frame)

    def _send_to_client(self, message, client_failures):
        """Send a response. Like `ClientPort`, drop the iteration's later messages to a client after a failed send."""
        if isinstance(message, OpenPort):
            self.is_serving = True
            self._env.trace.add(self._env.schedule.now, "open", self.node_id)
            return
        envelope, body = message
        if envelope[0] not in client_failures:
            env = self._env
            env.trace.add(env.schedule.now, "response", self.node_id, envelope[0].decode(), crc32(body), payload=body)
            failure = env.send_to_client(self.node_id, envelope, body, self._processes[KV].output_created_at)
            if failure is not None:
                client_failures[envelope[0]] = failure
