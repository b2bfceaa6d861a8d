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
from zlib import crc32

from danube_raft.errors import RemovedFromCluster
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.handler import (
    CLIENTS,
    CONSENSUS,
    KV,
    LINKS,
    LOG,
    PEERS,
    PROBES,
    SUPERVISOR,
    FromClient,
    FromPeer,
    LinkDown,
    OpenPort,
    SendFailed,
    SetPeers,
)
from danube_raft.node.histogram import null_stopwatch
from danube_raft.node.kv_server.snapshot_files import SnapshotFiles
from danube_raft.node.log_writer.handler import LogWriter
from danube_raft.node.log_writer.snapshot_io import SnapshotIo
from danube_raft.wire import local, peer
from tests.simulator.checks.facts import (
    Applied,
    Begun,
    Booted,
    Delivered,
    Filled,
    Inherited,
    Issued,
    Loaded,
    ReadAnswered,
    ReadAsked,
    Received,
    Refused,
    Sent,
    StartedReadOnly,
    Synced,
    Told,
    Violation,
)
from tests.simulator.digest import digest
from tests.simulator.disk import FULL_BYTES, Disk
from tests.simulator.memory_files import MemorySnapshots
from tests.simulator.process import Clock, Process
from tests.simulator.schedule import MS, SECOND
from tests.simulator.seen import SeenConsensus, SeenKvServer
from tests.simulator.snapshot_steps import SnapshotSteps
from tests.simulator.unhurried import beginner
from tests.simulator.updates import OldKvServer
from tests.simulator.wall_clock import WallClock

_BULK = (peer.AppendEntries, peer.SnapshotChunk, peer.ForwardBatch)
_NOBODY = []
_STARTING = local.Role("starting", 0, 0, 0, 0, 0)


class Node:
    """One node of the world. `boot` starts it; `crash` ends it."""

    def __init__(self, member, config, founding, around, source, drift_ppm=0, before=None):
        self.node_id = node_id = member.node_id
        self.address, self.client_address = member.raft_addr, member.client_addr
        self.founding = founding
        self.has_slow_jobs = True
        self._begun = []
        """What it knows of its cluster before its log says it."""
        self.gone = ""
        """Why it never starts again; empty: it does."""
        self.may_be_lost = False
        """Whether its disk has lost promises, or another node has taken its place: it must not go on."""
        self.on_history_conflict = None
        """Receives this node when it exits with HistoryConflict. None: that is a failure of the run."""
        self.replaces = () if before is None else (before.node_id, *before.replaces)
        """Earlier ids of its data directory."""
        self.disk = Disk(source, self._safe) if before is None else before.disk
        if before is not None:
            self.disk.synced = self._safe
            purged, terms = self.disk.renew(before.node_id, founding.cluster_id)
            around.tell(Inherited(node_id, before.node_id, purged, terms))
        self.up = self.open = False
        """Whether it runs, and whether clients are served."""
        self.old_level = 0
        """The highest feature level that its version supports; 0: it runs the newest version."""
        self.boots = 0
        self.counts = Counter()
        """What happened here that a run should have met."""
        self.role = _STARTING
        """As consensus last told it, in this boot."""
        self.low_space = False  # as is this
        self.read_only = False
        """Whether it has started on a full disk."""
        self.wall_clock = WallClock(around.schedule, source)
        self.steps = SnapshotSteps(node_id, self.disk, self.counts, around.tell)
        self._config = config
        self._around = around
        self._random = source
        self._clock = Clock(around.schedule, source, drift_ppm)
        self._processes = {}
        self._arrivals = {}
        self._linked = {}
        """Nodes to which consensus wants a link, and their addresses."""
        self._kv = None
        self._consensus = None

    @property
    def machine(self):
        return self._kv.machine

    @property
    def is_ready(self):
        return self.up and self._kv.ready

    @property
    def watches(self):
        return self._kv.watches.count

    def _free_bytes(self):
        free_bytes = self.disk.free_bytes(self._around.schedule.now)
        if free_bytes == FULL_BYTES:
            self._around.tell(Filled(self.node_id))
        return free_bytes

    @property
    def clock_error_ms(self):
        """How far its monotonic clock has gone astray since it began."""
        return self._clock.error_ms()

    def _count(self, what):
        self.counts[what] += 1

    # ---------------------------------------------------------------- life

    def boot(self):
        """Start the three processes under the next boot epoch."""
        assert not self.up
        self.boots, self.up, self.open = self.boots + 1, True, False
        around = self._around
        identity = Identity(self.node_id, self.founding.cluster_id, self.boots)
        config = replace(self._config, raft_advertise=self.address, client_advertise=self.client_address)
        around.trace.add(around.schedule.now, "boot", self.node_id, self.boots)
        around.tell(Booted(self.node_id, self.boots))
        self.read_only = self.disk.no_room > 0
        if self.read_only:
            self._count("started_read_only")
            around.tell(StartedReadOnly(self.node_id))
        start = Boot(config, identity, self.founding, 1, self.read_only, self.replaces)
        saved = SnapshotFiles(self._snapshots(), Counter(), read_only=self.read_only)
        begin = beginner(self._random, self._begun, lambda: self.has_slow_jobs)
        make = OldKvServer if self.old_level else SeenKvServer
        self._kv = make(start._replace(keys=around.keys), Counter(), saved, begin)
        if self.old_level:
            self._kv.level = self.old_level
        self._kv.loaded = self._loaded
        stage = SnapshotIo(self._snapshots(), identity.cluster_id)
        self._consensus = SeenConsensus(start, self._random, self.wall_clock.read, Counter())
        if self.old_level:
            # Like releases up to 0.3.0, so that its followers use the history check for an old leader.
            self._consensus._boot_nonce = 0
        disk = self.disk
        log_writer = LogWriter(start, disk, disk.mark, stage, null_stopwatch, self._free_bytes)
        handlers = {LOG: log_writer, CONSENSUS: self._consensus, KV: self._kv}
        self._arrivals, self._linked = {}, {}
        self.role, self.low_space = _STARTING, False
        self._processes = {
            name: Process(around.schedule, self._random, self._clock, handler, name, self._emit)
            for name, handler in handlers.items()
        }
        for name, process in self._processes.items():
            process.held_back = partial(self._count, f"held {name}")
            if self.on_history_conflict is not None:
                process.on_history_conflict = partial(self.on_history_conflict, self)
        writer = self._processes[LOG]
        writer.lasts_us, writer.finish, writer.is_busy = disk.sync_us, disk.finish, lambda: disk.is_busy
        for process in (writer, self._processes[KV]):
            process.may_fail, process.failed = disk.has_failed, self._process_ended
        self._processes[KV].state_lost = self.steps.state_lost
        self._processes[CONSENSUS].takes = self._takes
        if around.renew is not None:
            for process in self._processes.values():
                process.left = self._left
        around.network.start(self.node_id)
        for process in self._processes.values():
            process.start(self._random.randrange(1, 100 * MS))

    def crash(self):
        if not self.up:
            return
        around = self._around
        around.trace.add(around.schedule.now, "crash", self.node_id)
        self.up = self.open = False
        self._count("crashed")
        for process in self._processes.values():
            process.alive = False
        around.network.stop(self.node_id)
        around.stopped(self.node_id)
        self.steps.stopped()
        self.disk.crash()

    def _left(self, error):
        around = self._around
        around.trace.add(around.schedule.now, "left", self.node_id, type(error).__name__)
        if isinstance(error, RemovedFromCluster):
            self.leave("removed")
            return
        if not self.may_be_lost:
            raise Violation(f"node {self.node_id} discards its ID without any data loss: {error}")
        self.leave("promises lost")
        around.renew(self.node_id)

    def leave(self, why):
        """It ends for good, and nobody starts it again."""
        self.gone = why
        self.crash()

    def kill(self, name):
        """One process is killed; the supervisor ends the others and starts all three again."""
        if self.up:
            self._around.trace.add(self._around.schedule.now, "kill", self.node_id, name)
            self._processes[name].alive = False
            self._count(f"killed {name}")
            self._process_ended()

    def _process_ended(self):
        boot = self.boots
        self._around.schedule.after(self._random.randrange(1, 50 * MS), self._restart, boot)

    def _restart(self, boot):
        if self.up and self.boots == boot:
            self.crash()
            self._around.schedule.after(self._random.randrange(100 * MS, SECOND), self.boot_again, boot)

    def boot_again(self, boot):
        """Start, unless somebody else has done it since that boot."""
        if not self.up and self.boots == boot and not self.gone:
            self.boot()

    def pause(self, name):
        if self.up:
            self._processes[name].pause()

    def hand_over(self, to):
        """Ask for leadership to be handed to `to`."""
        consensus = self._consensus
        if self.up:

            def step(now):
                self.counts["handed_over"] += consensus.hand_over(to, now)

            self._processes[CONSENSUS].do(step)

    def resume(self):
        if self.up:
            for process in self._processes.values():
                process.resume()

    # ---------------------------------------------------------------- disk

    def _safe(self, change):
        if isinstance(change, local.Write):
            self._around.tell(Synced(self.node_id, change))
        else:
            self._around.tell(Begun(self.node_id, *change))

    def _snapshots(self):
        return MemorySnapshots(self.disk.folder, self.founding.cluster_id)

    def _loaded(self, machine):
        self._around.tell(Loaded(self.node_id, machine.applied_index, digest(machine)))

    # ---------------------------------------------------------------- messages

    def from_peer(self, frame):
        if self.up:
            header, message = peer.unpack(frame)
            edge = PROBES if isinstance(message, peer.NodeInfo) else PEERS
            # The envelope of a question is the id of the node that asks; that of a reply is the address that was asked.
            envelope = message.raft_addr if isinstance(message, peer.NodeInfo) else str(header.sender)
            self._processes[CONSENSUS].deliver([(edge, FromPeer((envelope.encode(),), header, message))])

    def link_down(self, peer_id):
        """The connection to another node was closed or refused."""
        if self.up and peer_id in self._linked:
            self._around.trace.add(self._around.schedule.now, "link down", self.node_id, peer_id)
            self._count("links_down")
            self._processes[CONSENSUS].deliver([(LINKS, LinkDown(peer_id))])

    def from_client(self, envelope, body):
        if self.open:
            around, name = self._around, envelope[0].decode()
            around.trace.add(around.schedule.now, "request", self.node_id, name, crc32(body), seen=body)
            # The etcd port, which names its clients in the envelope, connects with the node's own key.
            is_port = around.keys is not None and len(envelope) > 2
            key = self._kv.replica.identity.key if is_port else around.key_of(envelope)
            self._processes[KV].deliver([(CLIENTS, FromClient(envelope, body, key))])

    def _emit(self, name, said):
        """Send everything; returns what links did not take."""
        between = {}
        troubled = {}
        trouble = _NOBODY
        for edge, message in said:
            if edge in self._processes:
                between.setdefault(edge, []).append(message)
                self._tell(name, edge, message)
            elif edge == LINKS:
                if isinstance(message, SetPeers):
                    self._linked = dict(message.addresses)
                elif not self._send(message):
                    trouble = [*trouble, (LINKS, SendFailed(*message))]
            elif edge == CLIENTS:
                self._answer(message, troubled)
            elif edge == PROBES:
                self._ask(message)
            elif edge == PEERS:
                (asker,), reply = message
                self._around.network.send(self.node_id, int(asker), reply)
            else:
                assert edge == SUPERVISOR, f"nobody takes what is said to {edge}"
        for edge, messages in between.items():
            self._pass_on(name, edge, messages)
        return [*trouble, *((CLIENTS, each) for each in troubled.values())] if troubled else trouble

    def _tell(self, name, edge, message):
        tell = self._around.tell
        if isinstance(message, local.Write):
            self.counts["truncations"] += message.truncate_from > 0
            self.counts["misdated"] += any(map(self.wall_clock.misdates, message.entries))
            tell(Issued(self.node_id, message))
        elif isinstance(message, local.Role) and edge == KV:
            self.role = message
            self._around.trace.add(self._around.schedule.now, "role", self.node_id, *message[:3])
            tell(Told(self.node_id, message))
        elif isinstance(message, local.Committed):
            if message.entries:
                self.counts["passive_commits"] += self.read_only
                tell(Delivered(self.node_id, message.entries))
        elif isinstance(message, local.Applied) and name == KV:
            tell(Applied(self.node_id, message.index))
        elif isinstance(message, local.ReadIndex):
            tell(ReadAsked(self.node_id, message.id))
        elif isinstance(message, local.ReadReady):
            self.counts["reads_refused" if message.index < 0 else "reads_confirmed"] += 1
            tell(ReadAnswered(self.node_id, message.id, message.index))
        elif isinstance(message, local.LogChunk):
            self.counts["log_chunks"] += 1
        elif isinstance(message, local.DiskSpaceStatus):
            self.low_space = message.low
            self.counts["low_on_space"] += message.low
        else:
            self.steps.said(message, edge == LOG)

    def _takes(self, edge, message):
        if edge == PEERS:
            around = self._around
            self.steps.received(message.header, message.message, around.schedule.now)
            around.tell(Received(self.node_id, around.schedule.now, message.header, message.message))

    def _pass_on(self, name, edge, messages):
        frame = local.pack(self.boots, messages)
        now = self._around.schedule.now
        self._around.trace.add(now, "local", self.node_id, name, edge, crc32(frame), seen=messages)
        arrives_at = max(now + 30 + int(self._random.random() * 100), self._arrivals.get((name, edge), 0))
        self._arrivals[name, edge] = arrives_at
        self._around.schedule.at(arrives_at, self._arrive, self._processes[edge], name, frame)

    @staticmethod
    def _arrive(process, sender, frame):
        if process.alive:
            process.deliver([(sender, message) for message in local.unpack(frame)[1]])

    def _send(self, to_peer):
        header, message = to_peer
        around = self._around
        # Whoever listens there gets it.
        receiver = around.find(self._linked.get(header.receiver, ""))
        if receiver in (0, self.node_id):
            around.tell(Refused(header, message))
            return False
        self.counts["told_to_campaign"] += isinstance(message, peer.TimeoutNow)
        self.counts["campaigns_when_told"] += isinstance(message, peer.RequestVote) and message.transfer
        frame = peer.pack(header, message)
        lane = 1 if isinstance(message, _BULK) else 0
        taken = around.network.send(self.node_id, receiver, frame, lane)
        around.trace.add(
            around.schedule.now,
            "peer",
            self.node_id,
            header.receiver,
            type(message).__name__,
            crc32(frame),
            taken,
            seen=to_peer,
        )
        around.tell(Sent(header, message) if taken else Refused(header, message))
        if taken:
            self.steps.sent(message)
        return taken

    def _ask(self, question):
        receiver = self._around.find(question.address)
        if receiver not in (0, self.node_id):
            self.counts["asked"] += 1
            self._around.network.send(self.node_id, receiver, peer.pack(question.header, question.message))

    def _answer(self, message, troubled):
        """As `ClientPort` does: what follows in a turn to a connection that did not take something is dropped."""
        if isinstance(message, OpenPort):
            self.open = True
            self._around.trace.add(self._around.schedule.now, "open", self.node_id)
            return
        envelope, body = message
        if envelope[0] not in troubled:
            heard = self._around.reply(self.node_id, envelope, body, self._processes[KV].said_at)
            if heard is not None:
                troubled[envelope[0]] = heard
