"""Long-lived connections between clients and nodes. Each is ordered in both directions and has its own identity.

They model TCP and ZeroMQ, with `client/core/link.py` at one end and `ClientPort` in `node/transport/` at the other:

- Each direction is ordered and lossless while the connection lives. During a partition, messages are queued and
  delivered later. After `patience_us`, the connection is dropped, and only the node is notified.
- Occasionally a connection becomes *dead*, as if a firewall had dropped its state. Nothing passes, and the client can
  detect this only by a timeout.
- A node that stops closes its connections. The client is notified a little later, once it is reachable. Messages in
  flight may be lost, but those that arrive are a prefix of those sent.
- A node detects a client's state only when it sends to it: the client is disconnected (`ClientDisconnected`), or has
  not read the last `queue_messages` messages (`ClientQueueFull`). There is no other notification that a client has
  exited.
- Identities are never reused, so a node cannot mistake a new connection for an old one.
"""

from collections import Counter, deque

from danube_raft.node.handler import ClientDisconnected, ClientQueueFull
from tests.simulator.schedule import MS, SECOND

LATENCY_US = 200
TRY_AGAIN_US = 20 * MS
"""Between two attempts to connect to a port that is not open."""
REPEAT_US = 200 * MS
"""Between two attempts to get through where the network is cut."""
HEAR_MAX_US = 300 * MS
"""How long a client may need to hear that its node has stopped."""


class Way:
    """Between the machine of a client and a node. `cuts` has the pairs that are cut at the moment."""

    __slots__ = ("_cuts", "_ends", "dead")

    def __init__(self, machine, node_id, cuts):
        self._ends = (machine, node_id)
        self._cuts = cuts
        self.dead = False

    def lead_to(self, node_id):
        self._ends = (self._ends[0], node_id)

    @property
    def cut(self):
        return self.dead or self._ends in self._cuts


class _Lane:
    """One direction. `broken` is called when it was cut for longer than `patience_us` with something to carry."""

    def __init__(self, connections, way, deliver, broken):
        self.waiting = deque()
        self._connections = connections
        self._way = way
        self._deliver = deliver
        self._broken = broken
        self._last_at = 0
        self._blocked_at = None
        self._moving = False

    def send(self, body):
        """Behind all that was sent before."""
        connections = self._connections
        self._last_at = max(self._last_at, connections.schedule.now + connections.latency())
        self.waiting.append((self._last_at, body))
        if not self._moving:
            self._moving = True
            connections.schedule.at(self._last_at, self._move)

    def _move(self):
        schedule = self._connections.schedule
        if self._way.cut and self.waiting:
            self._connections.counts["watch_frames_held_up"] += 1
            if self._blocked_at is None:
                self._blocked_at = schedule.now
            if schedule.now - self._blocked_at > self._connections.patience_us:
                self._moving = False
                self._broken()
            else:
                schedule.after(REPEAT_US, self._move)
            return
        self._blocked_at = None
        while self.waiting and self.waiting[0][0] <= schedule.now:
            self._deliver(self.waiting.popleft()[1])
        self._moving = bool(self.waiting)
        if self.waiting:
            schedule.at(self.waiting[0][0], self._move)


class Connection:
    """One connection, as its client sees it. `wake` is called when anything has changed here."""

    def __init__(self, connections, identity, machine, endpoint, wake):
        self.connected = False
        """Whether there is, or was, a node at the other end."""
        self.lost = False
        """Whether the client has heard that the node has gone."""
        self.inbox = deque()
        """What has arrived and was not taken."""
        self.envelope = (identity, b"")
        self._connections = connections
        self._endpoint = endpoint
        self._node = connections.nodes[endpoint]
        self._way = way = Way(machine, self._node.node_id, connections.cuts)
        self._wake = wake
        self._closed = False
        self._gone = False
        """Whether the node would find nobody."""
        self._told = False
        """Whether it has been told so."""
        self._to_node = _Lane(connections, way, self._arrive_at_node, self._break)
        self._to_client = _Lane(connections, way, self._arrive_at_client, self._break)
        connections.schedule.after(2 * connections.latency(), self._shake_hands)

    @property
    def node_id(self):
        return self._node.node_id

    @property
    def cut(self):
        return self._way.cut

    # ---------------------------------------------------------------- the client's end

    def send(self, body):
        """False: there is no connection."""
        if not self.connected or self.lost or self._closed:
            return False
        self._to_node.send(body)
        return True

    def close(self):
        """The client leaves; what it has sent still arrives."""
        self._closed = True
        self.inbox.clear()
        if self.connected:
            self._connections.schedule.after(2 * self._connections.latency(), self._say_goodbye)

    def _say_goodbye(self):
        if self._gone or self._way.dead:
            return
        if self._way.cut or self._to_node.waiting:
            # Not heard yet: if it never is, the node's own attempts to send end it.
            self._connections.schedule.after(REPEAT_US, self._say_goodbye)
        else:
            self._give_up()

    def _shake_hands(self):
        if self._closed:
            return
        self._node = self._connections.nodes[self._endpoint]
        self._way.lead_to(self.node_id)
        if self._node.open and not self._way.cut:
            self.connected = True
            dies_after = self._connections.life()
            if dies_after is not None:
                self._connections.schedule.after(dies_after, self._die)
            self._wake()
        else:
            self._connections.schedule.after(TRY_AGAIN_US, self._shake_hands)

    def _die(self):
        self._connections.counts["watch_connections_dead"] += not self._closed
        self._way.dead = True

    # ---------------------------------------------------------------- the node's end

    @property
    def known(self):
        """Whether the node has reason to believe that somebody is there."""
        return self.connected and not self._told

    def answer(self, body):
        """The node sends; what it hears of that."""
        if self._gone:
            self._told = True
            self._connections.counts["watchers_told_gone"] += 1
            return ClientDisconnected(self.envelope[0])
        if len(self._to_client.waiting) + len(self.inbox) >= self._connections.queue_messages:
            self._connections.counts["watchers_told_slow"] += 1
            return ClientQueueFull(self.envelope[0])
        self._to_client.send(body)
        return None

    def _give_up(self):
        """From now on the node finds nobody here."""
        self._gone = True
        self._to_node.waiting.clear()

    def _break(self):
        """Nothing got through for too long."""
        self._connections.counts["watch_connections_broken"] += 1
        self._give_up()
        self._to_client.waiting.clear()

    def node_stopped(self, keep):
        """The node is gone; `keep`: what it has sent still arrives."""
        self._give_up()
        if not keep:
            self._to_client.waiting.clear()
        self._connections.schedule.after(self._connections.hearing(), self._hear_end)

    def _hear_end(self):
        if self._closed or self._way.dead:
            return
        if self._way.cut or self._to_client.waiting:
            self._connections.schedule.after(REPEAT_US, self._hear_end)
        else:
            self.lost = True
            self._wake()

    def _arrive_at_node(self, body):
        if self._gone:
            # Nobody is there any more: that is what a client hears that sends again after a long cut.
            self._hear_end()
        else:
            self._node.from_client(self.envelope, body)

    def _arrive_at_client(self, body):
        if not self._closed:
            self.inbox.append(body)
            self._wake()


class Connections:
    """All of a world. `counts` says what happened to them."""

    def __init__(self, schedule, source, nodes, cuts, queue_messages):
        self.schedule = schedule
        self.patience_us = source.choice((500, 3_000, 20_000)) * MS
        self.queue_messages = queue_messages
        self._dead_chance = source.choice((0.0, 0.0, 0.1))
        self.counts = Counter()
        self.nodes = nodes
        """By client address: who listens there now."""
        self.cuts = cuts
        self._random = source
        self._by_identity = {}
        self._made = 0

    def heal(self):
        """None dies silently any more; those that are dead stay so."""
        self._dead_chance = 0.0

    def latency(self):
        """Of one message, in microseconds."""
        return LATENCY_US // 2 + int(self._random.expovariate(1 / LATENCY_US))

    def hearing(self):
        """How long it takes to hear of an end, in microseconds."""
        return self._random.randrange(100, self._random.choice((1 * MS, HEAR_MAX_US)))

    def life(self):
        """After how long a new connection dies, in microseconds; None: never by itself."""
        if self._random.random() >= self._dead_chance:
            return None
        return self._random.randrange(5 * SECOND)

    def known(self, node_id):
        """How many connections the node has reason to believe in."""
        return sum(each.node_id == node_id and each.known for each in self._by_identity.values())

    def open(self, machine, endpoint, wake):
        """Begin to connect; `connected` says when it is done."""
        self._made += 1
        identity = b"connection-%d" % self._made
        connection = Connection(self, identity, machine, endpoint, wake)
        self._by_identity[identity] = connection
        return connection

    def answer(self, envelope, body):
        """A node sends over one of them; what it hears of that."""
        return self._by_identity[envelope[0]].answer(body)

    def node_stopped(self, node_id):
        for identity, connection in list(self._by_identity.items()):
            if connection.node_id == node_id and connection.connected:
                connection.node_stopped(keep=self._random.random() < 0.5)
                # A node that starts again knows nothing of it.
                del self._by_identity[identity]
