"""Reports the node's state to systemd with the sd_notify(3) protocol, for units with `Type=notify`.

The node reports readiness when it first serves clients, including on its etcd port. The systemd watchdog monitors the
supervisor, which monitors the other processes.

Until then, the node extends the start timeout. A restart would not bring the other members sooner, and would repeat
a conversion or the loading of the data from the beginning.
"""

from __future__ import annotations

import os
import select
import socket
import threading
from collections.abc import Callable
from contextlib import suppress

START_REPORT_INTERVAL_MS = 500
START_TIMEOUT_EXTENSION_MS = 90_000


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
        self._is_ready = False
        self._next_watchdog_ping_at = 0
        self._must_resend_ready = False
        """Whether READY=1 must be retried because systemd's queue was full. systemd would otherwise wait forever."""

    def notify_ready(self) -> None:
        """Report that the node is serving."""
        self._is_ready = True
        self._must_resend_ready = not self._send("READY=1")

    def report_start(self, describe_wait: Callable[[], str], stop_descriptor: int) -> None:
        """Extend the start timeout and show `describe_wait()`, if any, until the node is ready or must stop."""

        def report() -> None:
            poller = select.poll()
            poller.register(stop_descriptor, select.POLLIN)
            while not self._is_ready:
                self._send(f"EXTEND_TIMEOUT_USEC={START_TIMEOUT_EXTENSION_MS * 1_000}")
                if wait_reason := describe_wait():
                    self.notify_status(wait_reason)
                if poller.poll(START_REPORT_INTERVAL_MS):
                    return

        if self._address:
            threading.Thread(target=report, name="danube-raft-systemd", daemon=True).start()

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
