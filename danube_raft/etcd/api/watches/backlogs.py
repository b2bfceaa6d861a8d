"""Decides when a client is so far behind that its watches must pause.

Credit limits the unread events of one watch, so a few hundred watches can still fill the buffers at which the port
resets a call or closes a connection (`grpc/limits.py`). Shortly before that, each watch that gets another frame is
paused instead. It restarts from the node's history when its client has read enough.

A compaction can overtake a paused watch, so the pause begins late, and spares clients that only have a short peak.
HTTP/1.1 clients cannot use the port's watch reserve, so they pause only at the limit of their own connection.
"""

from __future__ import annotations

from typing import Final

from danube_raft.etcd.grpc import limits
from danube_raft.etcd.grpc.exchange import Exchange

MIN_BACKLOG_BYTES = 1 << 20
"""A connection with less unsent data never pauses, however much the others hold."""
PAUSE_SHARE: Final = 16 / 17
"""Of the limits of a connection and of the port. The pause thus begins at 256 and 576 MiB."""


class Backlogs:
    """The connections whose watches are behind. Each is known through one of its calls."""

    def __init__(self) -> None:
        self._exchanges_by_connection: dict[object, Exchange] = {}

    def must_pause(self, exchange: Exchange) -> bool:
        """Whether this call's connection is near its limit, or is slow and has over an equal share of a full port.

        A slow client thus leaves the others their shares. If they need that room, the port closes its connection.
        """
        if not _has_backlog(exchange):
            return False
        exchanges = {key: each for key, each in self._exchanges_by_connection.items() if _has_backlog(each)}
        exchanges[exchange.connection] = exchange
        self._exchanges_by_connection = exchanges
        total_bytes = sum(each.connection_unsent_bytes for each in exchanges.values())
        own_bytes = exchange.connection_unsent_bytes
        port_bytes = PAUSE_SHARE * (limits.MAX_PORT_BUFFER_BYTES + limits.WATCH_RESERVE_BYTES)
        exceeds_share = total_bytes > port_bytes and own_bytes > port_bytes / len(exchanges)
        return (exceeds_share and exchange.is_connection_slow) or own_bytes > PAUSE_SHARE * limits.MAX_UNSENT_BYTES


def _has_backlog(exchange: Exchange) -> bool:
    return not exchange.is_finished and exchange.connection_unsent_bytes > MIN_BACKLOG_BYTES
