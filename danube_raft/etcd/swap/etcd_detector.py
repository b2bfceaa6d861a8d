"""Detects a rolling swap: a node that was started while etcd still runs on another member.

etcd and danube-raft cannot replicate to each other, so the node would wait forever. Threads query the members' peer
ports, because the node may be waiting either for the cluster key or for the members' reports. An etcd that disappears
within `SHUTDOWN_GRACE_S` does not count, because a tool that restarts all hosts at once stops them seconds apart.

This serves only the operator. Safety does not depend on it, because a member that runs etcd sends no report.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable

QUERY_INTERVAL_S = 0.5
SHUTDOWN_GRACE_S = 5.0


class EtcdDetector:
    """Queries addresses until it is closed. `descriptor` becomes readable once `etcd_address` is set.

    That happens when etcd runs at more than `tolerated_count` addresses. The count is 0 except after a restore from a
    snapshot, whose conversion needs only a majority of the members (`restores.py`).
    """

    def __init__(
        self, addresses: Iterable[str], is_etcd_running: Callable[[str], bool], tolerated_count: int = 0
    ) -> None:
        self._remaining_tolerance = tolerated_count
        self.etcd_address = ""
        self.descriptor = os.eventfd(0, os.EFD_CLOEXEC)
        self._is_etcd_running = is_etcd_running
        self._closing = threading.Event()
        self._descriptor_lock = threading.Lock()
        for address in addresses:
            threading.Thread(target=self._watch, args=(address,), name="etcd-detector", daemon=True).start()

    def close(self) -> None:
        """Stop querying. A thread ends when its query in flight does."""
        with self._descriptor_lock:
            self._closing.set()
            os.close(self.descriptor)

    def _watch(self, address: str) -> None:
        first_response_at = None
        while not self._closing.wait(QUERY_INTERVAL_S):
            query_started_at = time.monotonic()
            if not self._is_etcd_running(address):
                first_response_at = None
            elif first_response_at is None:
                first_response_at = query_started_at
            elif query_started_at - first_response_at >= SHUTDOWN_GRACE_S:
                with self._descriptor_lock:
                    self._remaining_tolerance -= 1
                    if self._remaining_tolerance < 0 and not self._closing.is_set():
                        self.etcd_address = address
                        os.eventfd_write(self.descriptor, 1)
                return
