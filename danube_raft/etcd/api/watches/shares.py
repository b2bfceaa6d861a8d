"""Divides the watches of the port among its users, by the rule of `kv/fair_share.py`.

A watch counts from its create request until it is canceled, also while the node has no such watch. The node limits the
memory of all watches (`watch_memory.py`), but sees a watch only when it starts. After the node has rejected a user's
watch, the port therefore rejects that user's next requests itself, so that they do not pile up here.
"""

from __future__ import annotations

from collections.abc import Hashable
from time import monotonic
from typing import Final

from danube_raft.etcd.api.service import Client
from danube_raft.kv.fair_share import has_room
from danube_raft.wire.watch_operations import CONNECTION_SHARE_WEIGHT, MAX_WATCHES_PER_ETCD_PORT

TOO_MANY_REQUESTS: Final = "etcdserver: too many requests"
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
        self._rejections_by_user: dict[Hashable, tuple[float, str]] = {}
        """Until when the node's rejection applies, and its reason. Only for users who have watches."""

    def find_rejection(self, user: Hashable) -> str:
        """Return why the user may not create a watch, or an empty string."""
        held_count = self._counts_by_user.get(user, 0)
        weight = CONNECTION_SHARE_WEIGHT if isinstance(user, int) else 1
        if not has_room(MAX_WATCHES_PER_ETCD_PORT, self.total, weight * held_count):
            return TOO_MANY_REQUESTS
        if user in self._rejections_by_user:
            rejected_until, reason = self._rejections_by_user[user]
            if monotonic() < rejected_until:
                return reason
        return ""

    def record_rejection(self, user: Hashable, reason: str) -> None:
        """Note that the node lacks the memory for a watch that `count` includes."""
        self._rejections_by_user[user] = monotonic() + REJECTION_S, reason

    def count(self, user: Hashable, change: int) -> None:
        """Count watches that were created, or with a negative number, removed."""
        self.total += change
        if count := self._counts_by_user.pop(user, 0) + change:
            self._counts_by_user[user] = count
        else:
            self._rejections_by_user.pop(user, None)
