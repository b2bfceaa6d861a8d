"""A peer network that behaves like TCP under lasting faults. `network.py` is more hostile, and serves to check safety.

A *path* is one direction between two nodes, and has the faults. It carries one connection per lane.

- A connection delivers its frames in order. A lost packet is retransmitted with exponential backoff, and holds up the
  later frames of its connection.
- A frame that has not arrived after `LINK_TIMEOUT_MS` resets its connection, which loses the queued frames. On a path
  that drops large packets, the new connection therefore works until the next large frame.
- Without a connection, or with a full queue, a frame is rejected. The sender reconnects with the product's backoff. It
  is notified whenever the control connection is lost or refused.
- A path has unlimited bandwidth, unless it leads through a bottleneck (`bottleneck.py`). Frames then wait in the queue
  of their connection, and do not time out there. They also wait while the path drops the frame before them.
- A fault affects only the connections of its path. A cut that also starves the reverse connections of their ACKs is a
  cut of both paths.
"""

from collections import Counter, deque

from danube_raft.node.transport import dealer
from danube_raft.wire import peer
from tests.simulator.bottleneck import Bottleneck
from tests.simulator.schedule import MS, SECOND

LANE_COUNT = 3
PACKET_BYTES = 1_448
MIN_RETRANSMISSION_US = 200 * MS
SYN_RETRANSMISSION_US = SECOND
HANDSHAKE_ROUND_TRIPS = 3
"""One for TCP, and two for ZeroMQ."""
SOCKET_BUFFER_BYTES = 1 << 20
UNLIMITED_BYTES = 1 << 62


class Path:
    def __init__(self, sender, receiver):
        self.sender, self.receiver = sender, receiver
        self.connections = [_Connection(self, lane) for lane in range(LANE_COUNT)]
        self.bottleneck = None
        self.heal()

    def heal(self):
        self.is_cut = False
        self.sends_resets = False
        """Whether the cut resets connections, instead of dropping their packets silently."""
        self.delay_us = 0
        self.loss_chance = 0.0
        self.max_frame_bytes = UNLIMITED_BYTES


class _Connection:
    def __init__(self, path, lane):
        self.path, self.lane = path, lane
        self.is_open = False
        self.generation = 0
        """Rises when the connection closes, which makes its scheduled events stale."""
        self.segments = deque()
        self.waiting_segments = deque()
        """The last of `segments`, which have not passed the bottleneck."""
        self.queued_bytes = 0

    @property
    def is_full(self):
        return len(self.segments) >= dealer.MAX_SEND_QUEUE_MESSAGES and self.queued_bytes >= SOCKET_BUFFER_BYTES


class _Segment:
    """A frame that has not been delivered yet."""

    __slots__ = ("frame", "has_arrived", "missing_packets", "times_out_at")

    def __init__(self, frame):
        self.frame = frame
        self.missing_packets = 1 + _size_of(frame) // PACKET_BYTES
        self.has_arrived = False
        self.times_out_at = 0
        """0 until the first transmission."""


def _size_of(frame):
    return len(getattr(frame, "frame", frame))


class TcpNetwork:
    """Has the arguments of `Network`, and the methods that a node calls."""

    def __init__(self, scheduler, rng, node_ids, deliver_frame, on_connection_closed):
        self._schedule = scheduler
        self._rng = rng
        self._deliver_frame = deliver_frame
        self._on_connection_closed = on_connection_closed
        self._latency_us = rng.choice((100, 300, 1 * MS, 10 * MS))
        self._running_node_ids = set()
        self.paths = {
            (sender, receiver): Path(sender, receiver)
            for sender in node_ids
            for receiver in node_ids
            if sender != receiver
        }
        self.counts = Counter()
        self.sent_bytes = Counter()
        """By (sender, receiver): the size of the frames that the path has accepted."""

    def add_bottleneck(self, pairs, bytes_per_s):
        """Let the paths of these (sender, receiver) pairs share a bandwidth."""
        bottleneck = Bottleneck(self._schedule, bytes_per_s, self._on_bottleneck_passed)
        for pair in pairs:
            assert self.paths[pair].bottleneck is None, "the path already has a bottleneck"
            self.paths[pair].bottleneck = bottleneck

    def are_all_connections_working(self):
        """Whether every connection is open, and none waits for a retransmission."""
        return all(
            connection.is_open and not any(each.times_out_at and each.missing_packets for each in connection.segments)
            for path in self.paths.values()
            for connection in path.connections
        )

    # ---------------------------------------------------------------- frames

    def send(self, sender, receiver, frame, lane=peer.CONTROL):
        """Returns False if the connection rejects the frame."""
        connection = self.paths[sender, receiver].connections[lane]
        if not connection.is_open or connection.is_full:
            self.counts["frames_rejected"] += 1
            return False
        segment = _Segment(frame)
        connection.segments.append(segment)
        connection.queued_bytes += _size_of(frame)
        self.sent_bytes[sender, receiver] += _size_of(frame)
        if connection.path.bottleneck is None:
            self._start_transmission(connection, segment)
        else:
            connection.waiting_segments.append(segment)
            if len(connection.waiting_segments) == 1:
                self._enter_bottleneck(connection)
        return True

    @staticmethod
    def _enter_bottleneck(connection):
        if connection.waiting_segments:
            connection.path.bottleneck.start_transfer(connection, _size_of(connection.waiting_segments[0].frame))

    def _on_bottleneck_passed(self, connection):
        self._start_transmission(connection, connection.waiting_segments[0])

    def _start_transmission(self, connection, segment):
        segment.times_out_at = self._schedule.now + dealer.LINK_TIMEOUT_MS * MS
        backoff_us = MIN_RETRANSMISSION_US + self._round_trip_us(connection.path)
        self._transmit(connection, connection.generation, segment, backoff_us)

    def _transmit(self, connection, generation, segment, backoff_us):
        if generation != connection.generation:
            return
        path, schedule = connection.path, self._schedule
        if not path.is_cut and _size_of(segment.frame) <= path.max_frame_bytes:
            segment.missing_packets = path.loss_chance and sum(
                self._rng.random() < path.loss_chance for _ in range(segment.missing_packets)
            )
            if connection.waiting_segments and connection.waiting_segments[0] is segment:
                connection.waiting_segments.popleft()
                self._enter_bottleneck(connection)
        if not segment.missing_packets:
            latency_us = self._latency_us + round(self._rng.expovariate(2 / self._latency_us)) + path.delay_us
            schedule.after(latency_us, self._arrive, connection, generation, segment)
        elif schedule.now + backoff_us < segment.times_out_at:
            self.counts["retransmissions"] += 1
            schedule.after(backoff_us, self._transmit, connection, generation, segment, 2 * backoff_us)
        else:
            schedule.at(segment.times_out_at, self._reset, connection, generation)

    def _arrive(self, connection, generation, segment):
        segment.has_arrived = True
        while generation == connection.generation and connection.segments and connection.segments[0].has_arrived:
            frame = connection.segments.popleft().frame
            connection.queued_bytes -= _size_of(frame)
            self._deliver_frame(connection.path.receiver, frame)

    def _round_trip_us(self, path):
        return 2 * self._latency_us + path.delay_us + self.paths[path.receiver, path.sender].delay_us

    # ---------------------------------------------------------------- connections

    def start(self, node_id):
        self._running_node_ids.add(node_id)
        for path in self.paths.values():
            if path.sender == node_id:
                for connection in path.connections:
                    self._connect(connection, connection.generation, dealer.RECONNECT_INTERVAL_MS * MS)

    def stop(self, node_id):
        self._running_node_ids.discard(node_id)
        for path in self.paths.values():
            for connection in path.connections:
                if path.sender == node_id:
                    self._close(connection)
                elif path.receiver == node_id and connection.is_open and not path.is_cut:
                    delay_us = self._latency_us + self.paths[node_id, path.sender].delay_us
                    self._schedule.after(delay_us, self._reset, connection, connection.generation)

    def cut(self, sender, receiver, reset):
        path = self.paths[sender, receiver]
        path.is_cut, path.sends_resets = True, reset
        # Keep-alive probes detect a silent cut even on an idle connection.
        delay_us = self._latency_us if reset else dealer.LINK_TIMEOUT_MS * MS
        for connection in path.connections:
            if connection.is_open:
                self._schedule.after(delay_us, self._reset_if_cut, connection, connection.generation)

    def heal(self):
        for path in self.paths.values():
            path.heal()

    def _reset_if_cut(self, connection, generation):
        if connection.path.is_cut:
            self._reset(connection, generation)

    def _reset(self, connection, generation):
        if generation == connection.generation:
            self.counts["connections_reset"] += 1
            self._close(connection)
            self._retry(connection, connection.generation, dealer.RECONNECT_INTERVAL_MS * MS)

    @staticmethod
    def _close(connection):
        connection.is_open = False
        connection.generation += 1
        connection.segments.clear()
        connection.queued_bytes = 0
        if connection.waiting_segments:
            connection.waiting_segments.clear()
            connection.path.bottleneck.cancel_transfer(connection)

    def _retry(self, connection, generation, backoff_us):
        if generation != connection.generation:
            return
        if connection.lane == peer.CONTROL:
            self._on_connection_closed(connection.path.sender, connection.path.receiver)
        next_backoff_us = min(2 * backoff_us, dealer.MAX_RECONNECT_MS * MS)
        self._schedule.after(backoff_us, self._connect, connection, generation, next_backoff_us)

    def _connect(self, connection, generation, backoff_us):
        if generation != connection.generation:
            return
        path, timeout_us = connection.path, dealer.CONNECT_TIMEOUT_MS * MS
        response_us = round_trip_us = self._round_trip_us(path)
        while response_us < timeout_us and self._rng.random() < path.loss_chance:
            response_us += SYN_RETRANSMISSION_US
        if response_us >= timeout_us or (path.is_cut and not path.sends_resets):
            self._schedule.after(timeout_us, self._retry, connection, generation, backoff_us)
        elif not self._is_reachable(path):
            self._schedule.after(response_us, self._retry, connection, generation, backoff_us)
        else:
            handshake_us = response_us + (HANDSHAKE_ROUND_TRIPS - 1) * round_trip_us
            self._schedule.after(handshake_us, self._finish_handshake, connection, generation, backoff_us)

    def _finish_handshake(self, connection, generation, backoff_us):
        if not self._is_reachable(connection.path):
            self._retry(connection, generation, backoff_us)
        elif generation == connection.generation:
            connection.is_open = True

    def _is_reachable(self, path):
        return not path.is_cut and path.receiver in self._running_node_ids
