"""Reports the node's state to systemd with the sd_notify(3) protocol, for units with `Type=notify`.

The node reports readiness when it first serves clients, including on its etcd port. The systemd watchdog monitors the
supervisor, which monitors the other processes.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress


class Systemd:
    """Sends notifications to systemd, or does nothing if systemd's environment variables are not set.

    The constructor removes those variables, so that child processes cannot send notifications. With `embedded`, nothing
    is sent, because the service is the application that started the node.
    """

    def __init__(self, *, embedded: bool = False) -> None:
        notify_socket = os.environ.pop("NOTIFY_SOCKET", "")
        address = "" if embedded else notify_socket
        self._address = "\0" + address[1:] if address.startswith("@") else address
        self._has_watchdog = os.environ.pop("WATCHDOG_USEC", "").isdigit()
        os.environ.pop("WATCHDOG_PID", None)
        self._status = ""
        self._next_watchdog_ping_at = 0
        self._must_resend_ready = False
        """Whether READY=1 must be retried because systemd's queue was full. systemd would otherwise wait forever."""

    def notify_ready(self) -> None:
        """Report that the node is serving."""
        self._must_resend_ready = not self._send("READY=1")

    def extend_start_timeout(self, duration_ms: int) -> None:
        """Keep systemd from ending the start within the next `duration_ms`."""
        self._send(f"EXTEND_TIMEOUT_USEC={duration_ms * 1_000}")

    def notify_stopping(self) -> None:
        """Report that the node is shutting down."""
        self._send("STOPPING=1")

    def ping_watchdog(self, now: int) -> None:
        """Send a watchdog keep-alive. Must be called at least once a second."""
        if self._must_resend_ready:
            self.notify_ready()
        if self._has_watchdog and now >= self._next_watchdog_ping_at:
            self._next_watchdog_ping_at = now + 200
            self._send("WATCHDOG=1")

    def notify_status(self, text: str) -> None:
        """Set the status line that `systemctl status` shows."""
        if text != self._status and self._send(f"STATUS={' '.join(text.split())}"):
            self._status = text

    def _send(self, message: str) -> bool:
        """Send a message without blocking or raising. Returns False if it must be retried."""
        if not self._address:
            return True
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as datagram_socket:
            datagram_socket.sendto(message.encode(errors="replace"), socket.MSG_DONTWAIT, self._address)
            return True
        return False
