"""The simulated peer network. Each pair of nodes has one link per direction, with independent faults.

A link delays every frame, and may also drop, duplicate or reorder frames. In addition, it can be:

- *cut*: it silently drops everything.
- *clogged*: it delivers nothing for a while, and then everything at once.
- *down*: it rejects frames, like a TCP connection whose remote end is gone. A link also rejects frames while more than
  `MAX_IN_FLIGHT_FRAMES_PER_LANE` of a lane are in flight. The sender is notified of a rejection immediately.

When a link goes down, its sender is notified a little later, and again after each refused connection attempt. When a
host vanishes, there is no notification. Frames are bytes, so a message that cannot be serialized cannot be sent.

Each direction has two lanes, as in `node/transport/peers.py`, and order is preserved only within a lane. Latencies are
drawn once per simulation, and range from a single rack to intercontinental links.
"""

from collections import Counter

from tests.simulator.schedule import MS

MAX_IN_FLIGHT_FRAMES_PER_LANE = 96
"""The maximum number of frames in flight on one lane of a link."""

RECONNECT_MIN_DELAY_US = 20 * MS
MAX_RECONNECT_DELAY_US = 500 * MS
HOST_VANISH_CHANCE = 0.2
"""The chance that a node's host vanishes when the node stops, so that its peers get no connection reset."""


class Link:
    """One direction between two nodes."""

    __slots__ = (
        "clogged_frames",
        "disconnect_count",
        "draw_delay_us",
        "drop_chance",
        "duplicate_chance",
        "in_flight",
        "is_clogged",
        "is_cut",
        "is_down",
        "last_arrival_at",
        "max_extra_delay_us",
        "reorder_chance",
    )

    def __init__(self):
        self.last_arrival_at = [0, 0, 0]
        self.in_flight = [0, 0, 0]
        self.disconnect_count = 0
        """The number of times that the link's connection was lost."""
        self.clogged_frames = []
        """(frame, lane) of each frame that is held back until the link is unclogged."""
        self.heal()

    def heal(self):
        self.is_cut = self.is_down = False
        self.drop_chance = self.duplicate_chance = self.reorder_chance = 0.0
        self.max_extra_delay_us = 0
        self.draw_delay_us = None
        """If set, returns an additional delay for each frame."""
        self.is_clogged = False


class Network:
    """The links between all nodes. `counts` records what happened to the frames.

    `deliver_frame(receiver, frame)` is called when a frame arrives. `on_connection_closed(sender, receiver)` is called
    when a connection closes or a connection attempt fails.
    """

    def __init__(self, scheduler, rng, node_ids, deliver_frame, on_connection_closed=lambda _sender, _receiver: None):
        self._schedule = scheduler
        self._rng = rng
        self._deliver_frame = deliver_frame
        self._on_connection_closed = on_connection_closed
        self._latency_us = rng.choice((100, 300, 1 * MS, 10 * MS))
        self.links = {(sender, receiver): Link() for sender in node_ids for receiver in node_ids if sender != receiver}
        self._node_ids = list(node_ids)
        self._stopped_node_ids = set()
        """Nodes that are not running: links to them are down."""
        self.counts = Counter()

    def add_node(self, node_id):
        for other in self._node_ids:
            self.links[node_id, other], self.links[other, node_id] = Link(), Link()
        self._node_ids.append(node_id)
        self._stopped_node_ids.add(node_id)

    def send(self, sender, receiver, frame, lane=0):
        """Send a frame on lane 0 or 1. Returns False if the link rejects it."""
        link = self.links[sender, receiver]
        if self._is_link_down((sender, receiver)) or link.in_flight[lane] >= MAX_IN_FLIGHT_FRAMES_PER_LANE:
            self.counts["frames_rejected"] += 1
            return False
        self.counts["sent"] += 1
        is_randomly_dropped = not link.is_cut and link.drop_chance > 0 and self._rng.random() < link.drop_chance
        if link.is_cut or is_randomly_dropped:
            self.counts["lost"] += 1
            self.counts["dropped"] += is_randomly_dropped
            return True
        if link.is_clogged:
            self.counts["clogged"] += 1
            link.in_flight[lane] += 1
            link.clogged_frames.append((frame, lane))
            return True
        self._transmit(link, receiver, frame, lane)
        if link.duplicate_chance and self._rng.random() < link.duplicate_chance:
            self.counts["duplicated"] += 1
            self._transmit(link, receiver, frame, lane)
        return True

    def _transmit(self, link, receiver, frame, lane):
        latency_us = self._latency_us + self._rng.expovariate(1 / self._latency_us) / 2
        if link.draw_delay_us is not None:
            latency_us += link.draw_delay_us()
        if link.max_extra_delay_us:
            latency_us += self._rng.randrange(link.max_extra_delay_us)
            self.counts["delayed"] += 1
        arrives_at = self._schedule.now + round(latency_us)
        if link.reorder_chance and self._rng.random() < link.reorder_chance:
            self.counts["reordered"] += 1
            arrives_at += self._rng.randrange(50 * MS)
        else:
            arrives_at = link.last_arrival_at[lane] = max(arrives_at, link.last_arrival_at[lane])
        link.in_flight[lane] += 1
        self._schedule.at(arrives_at, self._on_frame_arrival, link, receiver, frame, lane)

    def _on_frame_arrival(self, link, receiver, frame, lane):
        link.in_flight[lane] -= 1
        if link.is_cut:
            self.counts["lost"] += 1
        else:
            self._deliver_frame(receiver, frame)

    def _release_held_frames(self, link_node_ids):
        link = self.links[link_node_ids]
        frames, link.clogged_frames, link.is_clogged = link.clogged_frames, [], False
        for frame, lane in frames:
            link.in_flight[lane] -= 1
            self._transmit(link, link_node_ids[1], frame, lane)

    # ---------------------------------------------------------------- connections

    def start(self, node_id):
        self._stopped_node_ids.discard(node_id)

    def stop(self, node_id):
        """The node has stopped. Its connections close, unless its host has vanished with it."""
        self._stopped_node_ids.add(node_id)
        if self._rng.random() >= HOST_VANISH_CHANCE:
            for pair in self.links:
                if pair[1] == node_id:
                    self._disconnect(pair)

    def _is_link_down(self, pair):
        return self.links[pair].is_down or pair[1] in self._stopped_node_ids

    def _disconnect(self, pair):
        link = self.links[pair]
        link.disconnect_count += 1
        detection_delay_us = round(self._rng.expovariate(1 / self._latency_us))
        self._schedule.after(
            detection_delay_us, self._retry_connect, pair, link.disconnect_count, RECONNECT_MIN_DELAY_US
        )

    def _retry_connect(self, pair, disconnect_count, retry_delay_us):
        if disconnect_count == self.links[pair].disconnect_count and self._is_link_down(pair):
            self._on_connection_closed(*pair)
            self._schedule.after(
                retry_delay_us,
                self._retry_connect,
                pair,
                disconnect_count,
                min(2 * retry_delay_us, MAX_RECONNECT_DELAY_US),
            )

    def _sever(self, pair, reset):
        link = self.links[pair]
        link.is_cut, link.is_down = not reset, reset
        if reset:
            self._disconnect(pair)

    # ---------------------------------------------------------------- faults

    def heal(self):
        for pair in self.links:
            self._heal_link(pair)

    def _heal_link(self, pair):
        self.links[pair].heal()
        self._release_held_frames(pair)

    def isolate(self, node_id, inward, outward, reset):
        """Sever the node's `inward` and `outward` links. With `reset`, senders are notified; otherwise it is silent."""
        for sender, receiver in self.links:
            if (inward and receiver == node_id) or (outward and sender == node_id):
                self._sever((sender, receiver), reset)

    def rejoin(self, node_id):
        for pair in self.links:
            if node_id in pair:
                self._heal_link(pair)

    def cut(self, sender, receiver, reset):
        self._sever((sender, receiver), reset)

    def interrupt(self, node_id_pairs, duration_us):
        """Reset the connections of these pairs, and reject new connections for `duration_us`."""
        for pair in node_id_pairs:
            self._sever(pair, reset=True)
            self._schedule.after(duration_us, self._heal_link, pair)

    def cut_all_links_except(self, pairs, reset):
        """Sever all links except those between the two nodes of each pair."""
        for pair in self.links:
            if frozenset(pair) not in pairs:
                self._sever(pair, reset)

    def clog(self, pairs, duration_us):
        for pair in pairs:
            self.links[pair].is_clogged = True
            self._schedule.after(duration_us, self._release_held_frames, pair)

    def partition(self, side_node_ids, reset):
        """Sever all links between the nodes in `side_node_ids` and the other nodes."""
        for sender, receiver in self.links:
            if (sender in side_node_ids) != (receiver in side_node_ids):
                self._sever((sender, receiver), reset)

    def degrade(self, drop_chance, duplicate_chance, reorder_chance, max_extra_delay_us):
        for link in self.links.values():
            link.drop_chance, link.duplicate_chance, link.reorder_chance, link.max_extra_delay_us = (
                drop_chance,
                duplicate_chance,
                reorder_chance,
                max_extra_delay_us,
            )
