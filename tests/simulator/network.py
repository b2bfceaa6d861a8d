"""The simulated peer network. Each pair of nodes has one link per direction, with independent faults.

A link delays every frame, and may also drop, duplicate or reorder frames. In addition, it can be:

- *cut*: it silently drops everything.
- *clogged*: it delivers nothing for a while, and then everything at once.
- *down*: it rejects frames, like a TCP connection whose remote end is gone. A link also rejects frames while more than
  `QUEUE_FRAMES` of a lane are in flight. The sender is notified of a rejection immediately.

When a link goes down, its sender is notified a little later, and again after each refused connection attempt. When a
host vanishes, there is no notification. Frames are bytes, so a message that cannot be serialized cannot be sent.

Each direction has two lanes, as in `node/transport/peers.py`, and order is preserved only within a lane. Latencies are
drawn once per simulation, and range from a single rack to intercontinental links.
"""

from collections import Counter

from tests.simulator.schedule import MS

QUEUE_FRAMES = 96
"""Frames under way on one link before it takes no more."""

RECONNECT_US = 20 * MS
RECONNECT_MAX_US = 500 * MS
VANISHED_SHARE = 0.2
"""Of the nodes that stop: their host is gone as well."""


class Link:
    """One direction between two nodes."""

    __slots__ = (
        "arrives_at",
        "clogged",
        "cut",
        "down",
        "extra_us",
        "held",
        "loss",
        "losses",
        "repeats",
        "swaps",
        "under_way",
    )

    def __init__(self):
        self.arrives_at = [0, 0]
        self.under_way = [0, 0]
        self.losses = 0
        """How often its connection was lost."""
        self.held = []
        """What waits for the link to be free again: frames with their lanes."""
        self.heal()

    def heal(self):
        self.cut = self.down = False
        self.loss = self.repeats = self.swaps = 0.0
        self.extra_us = 0
        self.clogged = False


class Network:
    """All links between `ids`. `counts` says what really happened to frames. `deliver` takes the receiver and a frame; `closed`
    the sender and the receiver whose connection has closed, or could not be made."""

    def __init__(self, schedule, source, ids, deliver, closed=lambda _sender, _receiver: None):
        self._schedule = schedule
        self._random = source
        self._deliver = deliver
        self._closed = closed
        self._latency_us = source.choice((100, 300, 1 * MS, 10 * MS))
        self.links = {(a, b): Link() for a in ids for b in ids if a != b}
        self._ids = list(ids)
        self._stopped = set()
        """Nodes that are not running: links to them are down."""
        self.counts = Counter()

    def add(self, node_id):
        for other in self._ids:
            self.links[node_id, other], self.links[other, node_id] = Link(), Link()
        self._ids.append(node_id)
        self._stopped.add(node_id)

    def send(self, sender, receiver, frame, lane=0):
        """Send a frame on a lane (0 or 1); False if the link does not take it."""
        link = self.links[sender, receiver]
        if self._is_down((sender, receiver)) or link.under_way[lane] >= QUEUE_FRAMES:
            self.counts["refused"] += 1
            return False
        self.counts["sent"] += 1
        dropped = not link.cut and link.loss > 0 and self._random.random() < link.loss
        if link.cut or dropped:
            self.counts["lost"] += 1
            self.counts["dropped"] += dropped
            return True
        if link.clogged:
            self.counts["clogged"] += 1
            link.under_way[lane] += 1
            link.held.append((frame, lane))
            return True
        self._fly(link, receiver, frame, lane)
        if link.repeats and self._random.random() < link.repeats:
            self.counts["repeated"] += 1
            self._fly(link, receiver, frame, lane)
        return True

    def _fly(self, link, receiver, frame, lane):
        latency = self._latency_us + self._random.expovariate(1 / self._latency_us) / 2
        if link.extra_us:
            latency += self._random.randrange(link.extra_us)
            self.counts["delayed"] += 1
        arrives_at = self._schedule.now + round(latency)
        if link.swaps and self._random.random() < link.swaps:
            self.counts["overtaken"] += 1
            arrives_at += self._random.randrange(50 * MS)
        else:
            arrives_at = link.arrives_at[lane] = max(arrives_at, link.arrives_at[lane])
        link.under_way[lane] += 1
        self._schedule.at(arrives_at, self._arrive, link, receiver, frame, lane)

    def _arrive(self, link, receiver, frame, lane):
        link.under_way[lane] -= 1
        if link.cut:
            self.counts["lost"] += 1
        else:
            self._deliver(receiver, frame)

    def _release(self, ends):
        link = self.links[ends]
        held, link.held, link.clogged = link.held, [], False
        for frame, lane in held:
            link.under_way[lane] -= 1
            self._fly(link, ends[1], frame, lane)

    # ---------------------------------------------------------------- connections

    def start(self, node_id):
        self._stopped.discard(node_id)

    def stop(self, node_id):
        """The node has stopped. Its connections close, unless its host has vanished with it."""
        self._stopped.add(node_id)
        if self._random.random() >= VANISHED_SHARE:
            for ends in self.links:
                if ends[1] == node_id:
                    self._lose(ends)

    def _is_down(self, ends):
        return self.links[ends].down or ends[1] in self._stopped

    def _lose(self, ends):
        link = self.links[ends]
        link.losses += 1
        noticed_us = round(self._random.expovariate(1 / self._latency_us))
        self._schedule.after(noticed_us, self._connect, ends, link.losses, RECONNECT_US)

    def _connect(self, ends, loss, pause_us):
        if loss == self.links[ends].losses and self._is_down(ends):
            self._closed(*ends)
            self._schedule.after(pause_us, self._connect, ends, loss, min(2 * pause_us, RECONNECT_MAX_US))

    def _part(self, ends, down):
        link = self.links[ends]
        link.cut, link.down = not down, down
        if down:
            self._lose(ends)

    # ---------------------------------------------------------------- faults

    def heal(self):
        for ends in self.links:
            self._heal(ends)

    def _heal(self, ends):
        self.links[ends].heal()
        self._release(ends)

    def isolate(self, node_id, inward, outward, down):
        """Nothing reaches the node (`inward`) or leaves it (`outward`) any more."""
        for sender, receiver in self.links:
            if (inward and receiver == node_id) or (outward and sender == node_id):
                self._part((sender, receiver), down)

    def rejoin(self, node_id):
        for ends in self.links:
            if node_id in ends:
                self._heal(ends)

    def cut(self, sender, receiver, down):
        self._part((sender, receiver), down)

    def interrupt(self, pairs, lasts_us):
        """These connections break, and can be made again after so long."""
        for ends in pairs:
            self._part(ends, down=True)
            self._schedule.after(lasts_us, self._heal, ends)

    def leave_only(self, pairs, down):
        """Only the nodes of a pair hear each other any more."""
        for ends in self.links:
            if frozenset(ends) not in pairs:
                self._part(ends, down)

    def clog(self, pairs, lasts_us):
        for ends in pairs:
            self.links[ends].clogged = True
            self._schedule.after(lasts_us, self._release, ends)

    def divide(self, side, down):
        """Nothing passes between `side` and the others any more."""
        for sender, receiver in self.links:
            if (sender in side) != (receiver in side):
                self._part((sender, receiver), down)

    def disturb(self, loss, repeats, swaps, extra_us):
        for link in self.links.values():
            link.loss, link.repeats, link.swaps, link.extra_us = loss, repeats, swaps, extra_us
