"""The environment that a simulation provides to each of its nodes."""

from collections.abc import Callable
from typing import NamedTuple

from danube_raft.node.handler import ClientDisconnected, ClientQueueFull, Envelope
from danube_raft.wire.credentials import NodeKeys
from tests.simulator.checks.facts import Fact
from tests.simulator.network import Network
from tests.simulator.schedule import Schedule
from tests.simulator.trace import Trace


class NodeEnvironment(NamedTuple):
    schedule: Schedule
    trace: Trace
    network: Network
    report_fact: Callable[[Fact], None]
    send_to_client: Callable[[int, Envelope, bytes, int], ClientDisconnected | ClientQueueFull | None]
    """Takes (node id, envelope, body, when it was made): an answer to a client.

    What it returns is told to the kv-server.
    """
    node_id_at: Callable[[str], int]
    """Takes an address: the id of the node that listens there; 0: none."""
    on_node_stopped: Callable[[int], None]
    """Takes the id of a node that has ended, and with it its connections."""
    public_key_for: Callable[[Envelope], str]
    """Takes an envelope: the public key of that connection. Empty where nodes run without keys."""
    keys: NodeKeys | None
    """The keys of the nodes."""
    assign_new_id: Callable[[int], None] | None = None
    """Takes the id of a node whose disk needs a new one; None: members never change."""
