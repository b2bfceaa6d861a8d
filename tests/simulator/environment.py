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
    """Takes (node ID, envelope, body, creation time) of a response.

    Returns a send failure for the kv-server, or None.
    """
    node_id_at: Callable[[str], int]
    """Returns the ID of the node that listens at an address, or 0."""
    on_node_stopped: Callable[[int], None]
    """Takes the ID of a node that has stopped, and closes its client connections."""
    public_key_for: Callable[[Envelope], str]
    """Returns the public key of an envelope's connection. Empty if authentication is disabled."""
    keys: NodeKeys | None
    """The nodes' keys, or None if authentication is disabled."""
    assign_new_id: Callable[[int], None] | None = None
    """Takes the ID of a node that has lost data, and restarts it under a new ID. None if the membership is fixed."""
