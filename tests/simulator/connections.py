"""Long-lived connections between clients and nodes. Each is ordered in both directions and has its own identity.

They model TCP and ZeroMQ, with `client/core/link.py` at one end and `ClientPort` in `node/transport/` at the other:

- Each direction is ordered and lossless while the connection lives. During a partition, messages are queued and
  delivered later. After `partition_timeout_us`, the connection is dropped, and only the node is notified.
- Occasionally a connection becomes a *black hole*, as if a firewall had dropped its state. Nothing passes, and the
  client can detect this only by a timeout.
- A node that stops closes its connections. The client is notified a little later, once it is reachable. Messages in
  flight may be lost, but those that arrive are a prefix of those sent.
- A node detects a client's state only when it sends to it: the client is disconnected (`ClientDisconnected`), or has
  not read the last `queue_max_messages` messages (`ClientQueueFull`). There is no other notification that a client has
  exited.
- Identities are never reused, so a node cannot mistake a new connection for an old one.
"""

from collections import Counter, deque

from danube_raft.node.handler import ClientDisconnected, ClientQueueFull
from tests.simulator.schedule import MS, SECOND

LATENCY_US = 200
RECONNECT_INTERVAL_US = 20 * MS
"""The pause between attempts to connect to a closed port."""
RETRANSMIT_INTERVAL_US = 200 * MS
"""The pause between retransmissions during a partition."""
MAX_CLOSE_NOTIFICATION_DELAY_US = 300 * MS
"""The maximum delay until a client is notified that its node has stopped."""


class Route:
    """The network path between a client's host and a node. `partitioned_pairs` has the currently partitioned pairs."""

    __slots__ = ("_host_and_node", "_partitioned_pairs", "is_black_hole")

    def __init__(self, client_host, node_id, partitioned_pairs):
        self._host_and_node = (client_host, node_id)
        self._partitioned_pairs = partitioned_pairs
        self.is_black_hole = False

    def set_node(self, node_id):
        self._host_and_node = (self._host_and_node[0], node_id)

    @property
    def is_cut(self):
        return self.is_black_hole or self._host_and_node in self._partitioned_pairs


class _OneWayChannel:
    """One direction of a connection. Calls `on_timeout` if a partition blocks data beyond `partition_timeout_us`."""

    def __init__(self, connections, route, deliver, on_timeout):
        self.in_flight = deque()
        self._connections = connections
        self._route = route
        self._deliver = deliver
        self._on_timeout = on_timeout
        self._last_arrival_at = 0
        self._blocked_since = None
        self._is_delivery_scheduled = False

    def send(self, body):
        """Queue a message for in-order delivery."""
        connections = self._connections
        self._last_arrival_at = max(self._last_arrival_at, connections.schedule.now + connections.draw_latency_us())
        self.in_flight.append((self._last_arrival_at, body))
        if not self._is_delivery_scheduled:
            self._is_delivery_scheduled = True
            connections.schedule.at(self._last_arrival_at, self._deliver_due_messages)

    def _deliver_due_messages(self):
        scheduler = self._connections.schedule
        if self._route.is_cut and self.in_flight:
            self._connections.counts["watch_frames_delayed"] += 1
            if self._blocked_since is None:
                self._blocked_since = scheduler.now
            if scheduler.now - self._blocked_since > self._connections.partition_timeout_us:
                self._is_delivery_scheduled = False
                self._on_timeout()
            else:
                scheduler.after(RETRANSMIT_INTERVAL_US, self._deliver_due_messages)
            return
        self._blocked_since = None
        while self.in_flight and self.in_flight[0][0] <= scheduler.now:
            self._deliver(self.in_flight.popleft()[1])
        self._is_delivery_scheduled = bool(self.in_flight)
        if self.in_flight:
            scheduler.at(self.in_flight[0][0], self._deliver_due_messages)


class Connection:
    """One connection between a client and a node. `wake_client` is called whenever the client's end changes."""

    def __init__(self, connections, identity, client_host, endpoint, wake_client):
        self.connected = False
        """Whether the handshake has completed. It stays True after the connection is lost."""
        self.lost = False
        """Whether the client has been notified that the node closed the connection."""
        self.inbox = deque()
        """The messages that have arrived and that the client has not read yet."""
        self.envelope = (identity, b"")
        self._connections = connections
        self._endpoint = endpoint
        self._node = connections.nodes[endpoint]
        self._route = route = Route(client_host, self._node.node_id, connections.partitioned_pairs)
        self._wake_client = wake_client
        self._closed = False
        self._is_node_end_closed = False
        """Whether the node's next send would fail."""
        self._is_node_notified_of_close = False
        """Whether a send has failed, which reports the disconnect to the node."""
        self._client_to_node_channel = _OneWayChannel(
            connections, route, self._deliver_to_node, self._drop_on_partition_timeout
        )
        self._node_to_client_channel = _OneWayChannel(
            connections, route, self._deliver_to_client, self._drop_on_partition_timeout
        )
        connections.schedule.after(2 * connections.draw_latency_us(), self._try_handshake)

    @property
    def node_id(self):
        return self._node.node_id

    @property
    def is_cut(self):
        return self._route.is_cut

    # ---------------------------------------------------------------- the client's end

    def send(self, body):
        """Send a message to the node. Returns False if there is no connection."""
        if not self.connected or self.lost or self._closed:
            return False
        self._client_to_node_channel.send(body)
        return True

    def close(self):
        """Close the client's end. Messages in flight are still delivered."""
        self._closed = True
        self.inbox.clear()
        if self.connected:
            self._connections.schedule.after(2 * self._connections.draw_latency_us(), self._send_fin)

    def _send_fin(self):
        if self._is_node_end_closed or self._route.is_black_hole:
            return
        if self._route.is_cut or self._client_to_node_channel.in_flight:
            # Retry the FIN. If it never arrives, the node's own sends time out instead.
            self._connections.schedule.after(RETRANSMIT_INTERVAL_US, self._send_fin)
        else:
            self._close_node_end()

    def _try_handshake(self):
        if self._closed:
            return
        self._node = self._connections.nodes[self._endpoint]
        self._route.set_node(self.node_id)
        if self._node.is_serving and not self._route.is_cut:
            self.connected = True
            black_hole_delay_us = self._connections.draw_black_hole_delay_us()
            if black_hole_delay_us is not None:
                self._connections.schedule.after(black_hole_delay_us, self._become_black_hole)
            self._wake_client()
        else:
            self._connections.schedule.after(RECONNECT_INTERVAL_US, self._try_handshake)

    def _become_black_hole(self):
        self._connections.counts["watch_connections_black_holed"] += not self._closed
        self._route.is_black_hole = True

    # ---------------------------------------------------------------- the node's end

    @property
    def is_open_on_server_side(self):
        """Whether the node still considers the connection open."""
        return self.connected and not self._is_node_notified_of_close

    def send_to_client(self, body):
        """Send a message from the node. Returns the send failure, or None."""
        if self._is_node_end_closed:
            self._is_node_notified_of_close = True
            self._connections.counts["watchers_disconnected"] += 1
            return ClientDisconnected(self.envelope[0])
        if len(self._node_to_client_channel.in_flight) + len(self.inbox) >= self._connections.queue_max_messages:
            self._connections.counts["watcher_queues_full"] += 1
            return ClientQueueFull(self.envelope[0])
        self._node_to_client_channel.send(body)
        return None

    def _close_node_end(self):
        """Make all further sends of the node fail."""
        self._is_node_end_closed = True
        self._client_to_node_channel.in_flight.clear()

    def _drop_on_partition_timeout(self):
        """Drop the connection, because a partition has lasted too long."""
        self._connections.counts["watch_connections_timed_out"] += 1
        self._close_node_end()
        self._node_to_client_channel.in_flight.clear()

    def on_node_stopped(self, deliver_in_flight):
        """Close the connection of a stopped node. Its messages in flight are lost unless `deliver_in_flight` is set."""
        self._close_node_end()
        if not deliver_in_flight:
            self._node_to_client_channel.in_flight.clear()
        self._connections.schedule.after(
            self._connections.draw_close_notification_delay_us(), self._notify_client_of_close
        )

    def _notify_client_of_close(self):
        if self._closed or self._route.is_black_hole:
            return
        if self._route.is_cut or self._node_to_client_channel.in_flight:
            self._connections.schedule.after(RETRANSMIT_INTERVAL_US, self._notify_client_of_close)
        else:
            self.lost = True
            self._wake_client()

    def _deliver_to_node(self, body):
        if self._is_node_end_closed:
            # The node has dropped the connection, so it resets a client that sends after a long partition.
            self._notify_client_of_close()
        else:
            self._node.receive_from_client(self.envelope, body)

    def _deliver_to_client(self, body):
        if not self._closed:
            self.inbox.append(body)
            self._wake_client()


class Connections:
    """All client connections of a simulation. `counts` records the faults that affected them."""

    def __init__(self, schedule, rng, nodes, partitioned_pairs, queue_max_messages):
        self.schedule = schedule
        self.partition_timeout_us = rng.choice((500, 3_000, 20_000)) * MS
        self.queue_max_messages = queue_max_messages
        self._black_hole_chance = rng.choice((0.0, 0.0, 0.1))
        self.counts = Counter()
        self.nodes = nodes
        """By client address: the node that currently listens there."""
        self.partitioned_pairs = partitioned_pairs
        self._rng = rng
        self._connection_by_identity = {}
        self._connection_count = 0

    def heal(self):
        """Stop turning new connections into black holes. Existing black holes remain."""
        self._black_hole_chance = 0.0

    def draw_latency_us(self):
        """Draw the latency of one message."""
        return LATENCY_US // 2 + int(self._rng.expovariate(1 / LATENCY_US))

    def draw_close_notification_delay_us(self):
        """Draw the delay until a client is notified that its connection has closed."""
        return self._rng.randrange(100, self._rng.choice((1 * MS, MAX_CLOSE_NOTIFICATION_DELAY_US)))

    def draw_black_hole_delay_us(self):
        """Draw the time until a new connection becomes a black hole, or None if it never does."""
        if self._rng.random() >= self._black_hole_chance:
            return None
        return self._rng.randrange(5 * SECOND)

    def count_open_node_connections(self, node_id):
        """Return the number of connections that the node still considers open."""
        return sum(
            connection.node_id == node_id and connection.is_open_on_server_side
            for connection in self._connection_by_identity.values()
        )

    def open(self, client_host, endpoint, wake_client):
        """Start to connect. The connection's `connected` becomes True after the handshake."""
        self._connection_count += 1
        identity = b"connection-%d" % self._connection_count
        connection = Connection(self, identity, client_host, endpoint, wake_client)
        self._connection_by_identity[identity] = connection
        return connection

    def send_to_client(self, envelope, body):
        """Send a node's message over the connection in `envelope`. Returns the send failure, or None."""
        return self._connection_by_identity[envelope[0]].send_to_client(body)

    def on_node_stopped(self, node_id):
        for identity, connection in list(self._connection_by_identity.items()):
            if connection.node_id == node_id and connection.connected:
                connection.on_node_stopped(deliver_in_flight=self._rng.random() < 0.5)
                # A restarted node has no record of the connection.
                del self._connection_by_identity[identity]
