"""Tells systemd how the node is, if systemd has started it with `Type=notify`: the protocol of sd_notify(3).

The node is ready when it serves for the first time, on its etcd port too. The watchdog covers the supervisor, which covers the other processes.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress


class Systemd:
    """Takes systemd's variables out of the environment, so that no child speaks for the node. Without them it does nothing.

    `embedded`: a program has started the node. That program is the service, and the node must not report it as ready or stopping.
    """

    def __init__(self, *, embedded: bool = False) -> None:
        inherited = os.environ.pop("NOTIFY_SOCKET", "")
        address = "" if embedded else inherited
        self._address = "\0" + address[1:] if address.startswith("@") else address
        self._is_watched = os.environ.pop("WATCHDOG_USEC", "").isdigit()
        os.environ.pop("WATCHDOG_PID", None)
        self._status = ""
        self._alive_at = 0
        self._owes_ready = False
        """systemd's queue was full. Without the message it would wait for ever."""

    def ready(self) -> None:
        """The node serves."""
        self._owes_ready = not self._send("READY=1")

    def stopping(self) -> None:
        """The node was told to stop."""
        self._send("STOPPING=1")

    def alive(self, now: int) -> None:
        """The supervisor runs. Call this once a second or more often."""
        if self._owes_ready:
            self.ready()
        if self._is_watched and now >= self._alive_at:
            self._alive_at = now + 200
            self._send("WATCHDOG=1")

    def status(self, text: str) -> None:
        """One line for `systemctl status`."""
        if text != self._status and self._send(f"STATUS={' '.join(text.split())}"):
            self._status = text

    def _send(self, message: str) -> bool:
        """Whether nothing is left to send. The node must not wait for systemd, nor end with it."""
        if not self._address:
            return True
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.sendto(message.encode(errors="replace"), socket.MSG_DONTWAIT, self._address)
            return True
        return False
