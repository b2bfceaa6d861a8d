"""Queries addresses to identify the nodes that listen there.

Links lead to known nodes, whereas a query (`PeerQuery`) goes to whichever node listens at the address. With a cluster
key, the reply shows only that the node possesses that key; it does not authenticate the node's ID.
"""

from __future__ import annotations

from typing import NamedTuple

from danube_raft.node.consensus.collaborator import ConsensusState
from danube_raft.node.consensus.peers.routes import Routes
from danube_raft.node.handler import QUERIES, NotRaftPort, PeerQuery
from danube_raft.wire import peer

QUERY_INTERVAL_MS = 400
MAX_REPLY_AGE_MS = 2_000
"""The maximum age of a reply on which a decision may be based."""
MAX_POLL_AGE_MS = 5_000
"""How long after the last poll an address still counts as awaited."""
MAX_CACHED_ADDRESSES = 64


class QueryResult(NamedTuple):
    """The result of a query. `info` is None if the listener is not a node. `received_at` is the time of the reply."""

    received_at: int
    info: peer.NodeInfo | None


class AddressQueries:
    """Sends queries, and caches the last reply from each address passed to `poll`."""

    def __init__(self, state: ConsensusState, routes: Routes) -> None:
        self._state = state
        self._routes = routes
        self._last_query_time_by_address: dict[str, int] = {}
        self._query_results_by_address: dict[str, QueryResult] = {}

    def identify(self, address: str, nonce: int = 1) -> None:
        """Query `address`, and the other addresses of its member."""
        for dial_address in self._routes.list_addresses(address):
            self.send(dial_address, 0, peer.GetNodeInfo(nonce))

    def identify_boot(self, address: str) -> None:
        """Query `address` with this boot's nonce, which shows that the reply is not from before this boot."""
        self.identify(address, self._state.boot_nonce)

    def send(self, address: str, receiver: int, message: peer.Message) -> None:
        """Send a message to node `receiver` (0: any) at `address`."""
        self._state.outbox.append((QUERIES, PeerQuery(address, self._state.make_header(receiver, 0), message)))

    def poll(self, address: str, now: int) -> QueryResult | None:
        """Return the last reply from `address`, however old, and query again, at most once per `QUERY_INTERVAL_MS`."""
        if len(self._last_query_time_by_address) > MAX_CACHED_ADDRESSES:
            self._last_query_time_by_address.clear()
            self._query_results_by_address.clear()
        if now - self._last_query_time_by_address.get(address, -QUERY_INTERVAL_MS) >= QUERY_INTERVAL_MS:
            self._last_query_time_by_address[address] = now
            self.identify(address)
        return self._query_results_by_address.get(address)

    def poll_recent(self, address: str, now: int) -> QueryResult | None:
        """Like `poll`, but return None for a reply that is older than `MAX_REPLY_AGE_MS`."""
        result = self.poll(address, now)
        return result if result and now - result.received_at <= MAX_REPLY_AGE_MS else None

    def unresponsive_addresses(self, now: int) -> set[str]:
        """The addresses that were recently passed to `poll` and have no recent reply."""
        results = self._query_results_by_address
        return {
            address
            for address, queried_at in self._last_query_time_by_address.items()
            if now - queried_at <= MAX_POLL_AGE_MS
            and (address not in results or queried_at - results[address].received_at > MAX_REPLY_AGE_MS)
        }

    def record_reply(self, address: str, info: peer.NodeInfo | NotRaftPort, now: int) -> None:
        if address in self._last_query_time_by_address:
            node_info = None if isinstance(info, NotRaftPort) else info
            self._query_results_by_address[address] = QueryResult(now, node_info)
