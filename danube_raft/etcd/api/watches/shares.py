"""Divides the watches of the port among its users, by the rule of `kv/fair_share.py`.

A watch counts from its create request until it is canceled, also while the node has no such watch. The node limits the
memory of all watches (`watch_memory.py`), but sees a watch only when it starts. After the node has rejected a user's
watch, the port therefore rejects that user's next requests itself, so that they do not pile up here.
"""

from __future__ import annotations

from collections.abc import Hashable
from time import monotonic

from danube_raft.etcd.api.client import Client
from danube_raft.kv.fair_share import has_room
from danube_raft.wire.watch_operations import CONNECTION_SHARE_WEIGHT, MAX_WATCHES_PER_ETCD_PORT

REJECTION_S = 0.2


def find_user(client: Client, connection_id: int) -> Hashable:
    """Return the login that a token names, or the name in the certificate, or else the connection."""
    login_id, _, _ = client.credentials.token.partition(b".")
    return login_id or client.credentials.name or connection_id


class WatchShares:
    """The number of watches of each user."""

    def __init__(self) -> None:
        self.total = 0
        self._counts_by_user: dict[Hashable, int] = {}
        self._rejected_until_by_user: dict[Hashable, float] = {}
        """Until when the node's rejection applies. Only for users who have watches."""

    def can_add_watch(self, user: Hashable) -> bool:
        """Whether the user may create a watch."""
        if user in self._rejected_until_by_user and monotonic() < self._rejected_until_by_user[user]:
            return False
        weight = CONNECTION_SHARE_WEIGHT if isinstance(user, int) else 1
        return has_room(MAX_WATCHES_PER_ETCD_PORT, self.total, weight * self._counts_by_user.get(user, 0))

    def record_rejection(self, user: Hashable) -> None:
        """Note that the node lacks the memory for a watch that `count` includes."""
        self._rejected_until_by_user[user] = monotonic() + REJECTION_S

    def count(self, user: Hashable, change: int) -> None:
        """Count watches that were created, or with a negative number, removed."""
        self.total += change
        if count := self._counts_by_user.pop(user, 0) + change:
            self._counts_by_user[user] = count
        else:
            self._rejected_until_by_user.pop(user, None)
