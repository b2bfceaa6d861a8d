"""A simulation in which attempts of writes wait for longer than their sessions live.

    the writes are applied  ──►  their keys are overwritten  ──►  the sessions expire  ──►  the attempts continue

Invariant: each key ends with the second value, at version 2. Afterwards the idle clients and a new client can write.
The seed chooses the paused node, the number of writes, and whether the node's clock stops, as in a paused VM.
"""

from dataclasses import replace
from functools import partial

from danube_raft.kv import limits
from danube_raft.node.handler import CONSENSUS, PROCESSES
from danube_raft.wire.records import VALUE, VERSION
from tests.simulator.application import Application
from tests.simulator.checks.facts import Violation
from tests.simulator.client import Client
from tests.simulator.history import OK, REJECTED
from tests.simulator.scenario import Scenario
from tests.simulator.schedule import MS, SECOND

PLACES = ("client socket", "consensus", "network", "client")
"""Where the attempts wait: at a paused node, behind its kv-server, on the way to it, or in a paused client."""
PAUSE_US = limits.SESSION_IDLE_TIMEOUT_MS * MS + 30 * SECOND
TIMEOUT_MS = 50_000
"""Long enough for several elections."""
PAUSED_CLIENT_TIMEOUT_MS = 2_000


class PausableClient(Client):
    """A client in a VM. While it is paused, its clock stops and it loses all responses."""

    _paused_at = None
    _paused_us = 0

    def pause(self):
        self._paused_at = self._schedule.now
        self._timer_generation += 1

    def resume(self):
        self._paused_us += self._schedule.now - self._paused_at
        self._paused_at = None
        self._schedule_wakeup(self._call)

    def receive_reply(self, body, node_id, sent_at):
        if self._paused_at is None:
            super().receive_reply(body, node_id, sent_at)

    def _now_ms(self):
        return (self._schedule.now - self._paused_us) / MS

    def _schedule_wakeup(self, call):
        self._timer_generation += 1
        delay_us = round((call.wake_at - self._now_ms()) * MS)
        self._schedule.after(max(delay_us, 0) + 1, self._send_next_attempt_or_wait, self._timer_generation)


class LongPauseSimulation(Scenario):
    name = "long pause"

    def __init__(self, seed, place):
        super().__init__(seed)
        self._place = place
        self._held_endpoint = None
        self._held_sends = []

    def _choose_config(self, node_count):
        """Rare heartbeats make the pause cheap."""
        config = super()._choose_config(node_count)
        return replace(config, heartbeat_ms=2_000, election_min_ms=6_000, election_max_ms=9_000)

    def _send_request(self):
        """There is no background load."""

    def _send_to_node(self, client_number, endpoint, body):
        send = partial(super()._send_to_node, client_number, endpoint, body)
        if endpoint != self._held_endpoint:
            return send()
        self._held_sends.append(send)
        return True

    def run(self):
        """Raises Violation, or whatever the product raises."""
        self._start_nodes(self._fleet.started_nodes)
        self._wait_for("the cluster to start", self._has_reached_feature_level)
        endpoint, node = self._rng.choice(list(self._nodes_by_endpoint().items()))
        others = [other for other in self._nodes_by_endpoint() if other != endpoint]
        writers = {f"/paused/{number}": self._connect([endpoint, *others]) for number in range(self._rng.randint(3, 9))}
        for key, writer in writers.items():
            self._call(writer, *self._rng.choice((("get", (key,)), ("put", ("/first", b"")))))

        self._pause(endpoint, node)
        for key, writer in writers.items():
            writer.invoke(
                "put", (key, b"old"), None, PAUSED_CLIENT_TIMEOUT_MS if self._place == "client" else TIMEOUT_MS
            )
            if self._place == "client":
                writer.pause()
        other_node, overwriter = self._nodes_by_endpoint()[others[0]], self._connect(others)
        self._wait_for("the writes", lambda: writers.keys() <= other_node.machine.history.records.keys())
        for key in writers:
            self._call(overwriter, "put", (key, b"new"))
        self.schedule.run_until(self.schedule.now + PAUSE_US)
        self._call(self._connect(others), "put", ("/later", b""))
        if len(other_node.machine.sessions) != 1:
            raise Violation("the sessions have not expired")

        self._resume(node, writers.values())
        self.schedule.run_until(self.schedule.now + (TIMEOUT_MS + 1_000) * MS)
        for key, writer in writers.items():
            record = other_node.machine.history.records[key]
            if (record[VALUE], record[VERSION]) != (b"new", 2):
                raise Violation(f"a write was applied twice: {record}")
            if writer.operations[-1].outcome == REJECTED:
                raise Violation(f"an applied write was reported as rejected: {writer.operations[-1]}")
        for client in (overwriter, *writers.values(), self._connect(others)):
            self._call(client, "put", ("/last", b""))

    def _has_reached_feature_level(self):
        nodes = self._fleet.started_nodes
        return all(node.is_ready and node.machine.feature_level == limits.FEATURE_LEVEL for node in nodes)

    def _pause(self, endpoint, node):
        self._held_endpoint = endpoint if self._place == "network" else None
        for process_name in {"client socket": PROCESSES, "consensus": (CONSENSUS,)}.get(self._place, ()):
            node.pause(process_name)

    def _resume(self, node, writers):
        if self._place == "client socket" and self._rng.random() < 0.5:
            node._clock._offset_us -= PAUSE_US
        node.resume()
        self._held_endpoint = None
        for send in self._held_sends:
            send()
        for writer in writers if self._place == "client" else ():
            writer.resume()

    def _connect(self, endpoints):
        number, application = next(self._client_number_counter), Application(self._rng)
        client = PausableClient(number, endpoints, self.schedule, application, self._send_to_node, lambda _: None)
        self._clients[client.envelope] = client
        return client

    def _call(self, client, op, args):
        client.invoke(op, args, None, TIMEOUT_MS)
        self._wait_for(f"the response to {op}", lambda: not client.is_busy)
        if client.operations[-1].outcome != OK:
            raise Violation(f"a request has failed: {client.operations[-1]}")
