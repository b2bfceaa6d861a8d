"""Ensures that an exposed node (`Config.is_exposed`) never responds from a state with authentication enabled."""

from __future__ import annotations

import logging
from _queue import SimpleQueue
from concurrent.futures import ThreadPoolExecutor, wait

from danube_raft.errors import DiskFailed
from danube_raft.node.kv_server.service import Replica
from danube_raft.storage.auth_marker import AuthMarker

MAX_AUTH_MARKER_WAIT_S = 0.05
"""Responses wait this long for the marker. On a slower disk, it is written in the background."""

log = logging.getLogger("danube_raft.kv_server")


class AuthGuard:
    """Keeps the marker in the data directory up to date, and stops an exposed node when authentication is enabled.

    Both wait until the node has caught up, because a later entry of the log may disable authentication again.
    """

    def __init__(self, replica: Replica, auth_marker: AuthMarker) -> None:
        self._replica = replica
        self._auth_marker = auth_marker
        self._is_auth_marked_on_disk = auth_marker.read()
        self._is_reachable_without_key = replica.config.is_exposed
        self._marker_writer = ThreadPoolExecutor(1, "auth-marker")
        # An embedding application may have patched `queue` with gevent, whose queues fail between threads.
        self._marker_writer._work_queue = SimpleQueue()  # noqa: SLF001 -- the executor has no such parameter

    def can_respond(self) -> bool:
        """Whether the responses of this iteration may be sent. Raises ConfigInvalid if the node must exit."""
        is_auth_enabled = self._replica.machine.users.accounts.is_enabled
        if is_auth_enabled != self._is_auth_marked_on_disk and self._replica.caught_up:
            self._is_auth_marked_on_disk = is_auth_enabled
            wait([self._marker_writer.submit(self._write_marker, is_auth_enabled)], MAX_AUTH_MARKER_WAIT_S)
        if not (is_auth_enabled and self._is_reachable_without_key):
            return True
        if self._replica.caught_up:
            self.close()
            raise self._auth_marker.exposed_without_auth_error()
        return False

    def _write_marker(self, is_auth_enabled: bool) -> None:
        try:
            self._auth_marker.write(is_auth_enabled)
        except DiskFailed as error:
            log.warning("cannot record whether authentication is enabled: %s", error.message)

    def close(self) -> None:
        """Wait until the marker is written."""
        self._marker_writer.shutdown()
