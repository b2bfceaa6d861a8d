"""The real log-writer, consensus and kv-server of a single voter, each on its own virtual CPU."""

import tempfile
from collections import Counter, deque

from danube_raft.config import Config
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.consensus.handler import Consensus
from danube_raft.node.handler import CLIENTS, CONSENSUS, INTERNAL_CLIENTS, KV, LOG, OpenPort
from danube_raft.node.kv_server.background.snapshot_files import SnapshotFiles
from danube_raft.node.kv_server.handler import KvServer
from danube_raft.node.log_writer.handler import LogWriter
from danube_raft.node.log_writer.snapshot_io import SnapshotIo
from danube_raft.node.memory_budget import fit_settings_to_memory
from danube_raft.node.system.host import Host
from danube_raft.node.transport.client_port import MAX_MERGED_REPLY_BYTES, split_by_caller
from danube_raft.wire import local
from tests.simulator.etcd_port.cpu import Cpu
from tests.simulator.etcd_port.memory import SpillingDatabase
from tests.simulator.memory_files import MemoryDirectory, MemoryMark, MemorySnapshots
from tests.simulator.memory_log import MemoryLog
from tests.simulator.schedule import MS

IDENTITY = Identity(node_id=1, cluster_id=77, boot_epoch=1)
WALL_CLOCK_ORIGIN_MS = 1_700_000_000_000
IPC_DELAY_US = 50
FSYNC_US = (1 * MS, 4 * MS)


class BusyProcess:
    """Drives a handler like `node/transport/loop.py`. `send(edge, messages)` runs on the process's time."""

    def __init__(self, schedule, cpu, config, handler, send):
        self.cpu = cpu
        self.frames_by_edge = {edge: deque() for edge in (CONSENSUS, LOG, KV, INTERNAL_CLIENTS)}
        self._schedule = schedule
        self._config = config
        self._handler = handler
        self._send = send
        self._wake_at = None
        self._report_at_ms = 0
        cpu.run(handler.start, schedule.now // MS)
        self._wake(schedule.now)

    def deliver(self, edge, frame):
        self.frames_by_edge[edge].append(frame)
        self._wake(self._schedule.now)

    def _wake(self, time_us):
        time_us = max(time_us, self.cpu.busy_until)
        if self._wake_at is None or time_us < self._wake_at:
            self._wake_at = time_us
            self._schedule.at(time_us, self._on_wake)

    def _on_wake(self):
        if self._wake_at == self._schedule.now:
            self._wake_at = None
            self.cpu.run(self._run_iteration)
            has_input = any(self.frames_by_edge.values())
            self._wake(0 if has_input else min(self._handler.next_timer(), self._report_at_ms) * MS)

    def _run_iteration(self):
        self.cpu.charge_system_call()
        now = self._schedule.now // MS
        for edge, frames in self.frames_by_edge.items():
            if frames:
                self._drain(edge, frames, now)

        now = self.cpu.now_us() // MS
        self._handler.tick(now)
        if now >= self._report_at_ms:
            self._report_at_ms = now + self._config.progress_ms
            self._handler.report(now)

        messages_by_edge = {}
        for edge, message in self._handler.outbox:
            messages_by_edge.setdefault(edge, []).append(message)
        self._handler.outbox.clear()
        for edge, messages in messages_by_edge.items():
            self._send(edge, messages)

    def _drain(self, edge, frames, now):
        deadline_us = self.cpu.now_us() + self._config.drain_max_ms * MS
        for _ in range(min(len(frames), self._config.drain_max_messages)):
            frame = frames.popleft()
            is_from_port = edge == INTERNAL_CLIENTS
            self.cpu.charge_system_call(len(frame.body if is_from_port else frame))
            for message in split_by_caller(frame) if is_from_port else local.unpack(frame)[1]:
                self._handler.receive(edge, message, now)
            if self.cpu.now_us() > deadline_us:
                return


class Node:
    """`on_reply` receives each body that the kv-server sends to the etcd process."""

    def __init__(self, schedule, rng, memory, exit_stack):
        self.boot = boot = Boot(fit_settings_to_memory(Config(), memory.read_limit()), IDENTITY, pid=1)
        self.is_serving = False
        self.on_reply = None
        self._schedule = schedule
        self._rng = rng

        directory = MemoryDirectory()
        memory.files = directory.files
        log_file = exit_stack.enter_context(tempfile.TemporaryFile(buffering=0))  # noqa: SIM115 -- the stack closes it
        log = MemoryLog(SpillingDatabase(log_file))
        snapshot_io = SnapshotIo(MemorySnapshots(directory, IDENTITY.cluster_id), IDENTITY.cluster_id)
        files = SnapshotFiles(MemorySnapshots(directory, IDENTITY.cluster_id), Counter())
        cpus = {name: Cpu(schedule, memory.record_usage) for name in (LOG, CONSENSUS, KV)}
        host = Host(memory_limit=memory.read_limit, transit_memory_bytes=memory.read_transit_bytes)
        self._kv_server = KvServer(boot, Counter(), files, stopwatch=cpus[KV].now_ns, host=host)
        handlers = {
            LOG: LogWriter(boot, log, MemoryMark(), snapshot_io, cpus[LOG].now_ns),
            CONSENSUS: Consensus(boot, rng, lambda: WALL_CLOCK_ORIGIN_MS + schedule.now // MS, Counter()),
            KV: self._kv_server,
        }

        self.processes = {}
        for name, handler in handlers.items():
            exit_stack.callback(handler.close)
            self.processes[name] = BusyProcess(
                schedule, cpus[name], boot.config, handler, lambda *args, sender=name: self._send(sender, *args)
            )

    @property
    def machine(self):
        return self._kv_server.replica.machine

    def _send(self, sender, edge, messages):
        cpu = self.processes[sender].cpu
        if edge in (CLIENTS, INTERNAL_CLIENTS):
            self._send_replies(cpu, messages)
        elif edge in self.processes:
            if sender == LOG:
                cpu.stall(self._rng.randint(*FSYNC_US))
            frame = bytes(local.pack(IDENTITY.boot_epoch, messages))
            cpu.charge_system_call(len(frame))
            self._schedule.at(cpu.now_us() + IPC_DELAY_US, self.processes[edge].deliver, sender, frame)

    def _send_replies(self, cpu, messages):
        """Merge adjacent replies, like `InternalPort`."""
        bodies = []
        for message in messages:
            if isinstance(message, OpenPort):
                self.is_serving = True
            elif bodies and len(bodies[-1]) + len(message[1]) <= MAX_MERGED_REPLY_BYTES:
                bodies[-1] += message[1]
            else:
                bodies.append(bytes(message[1]))
        for body in bodies:
            cpu.charge_system_call(len(body))
            self._schedule.at(cpu.now_us() + IPC_DELAY_US, self.on_reply, body)
