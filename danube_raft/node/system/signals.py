"""Stop requests: the signals and other events that shut a node down.

| Event                                                 | Reaction                                                  |
|-------------------------------------------------------|-----------------------------------------------------------|
| SIGTERM or SIGINT                                     | graceful shutdown; exit code 0                            |
| SIGHUP because the node's terminal was closed         | graceful shutdown; exit code 129, as it was not requested |
| SIGHUP under `nohup`, or to a node without a terminal | none: for a service, SIGHUP means reload or reopen logs   |
| the embedding application stops the node or exits     | graceful shutdown; exit code 0                            |
"""

from __future__ import annotations

import logging
import os
import select
import signal
import socket
import threading

CLOSED_TERMINAL = 128 + 1
"""The exit code after SIGHUP, as a shell reports it."""
PROGRAM_CHECK_MS = 500
"""How often a node checks that the embedding application is still alive."""

log = logging.getLogger("danube_raft.supervisor")


class StopRequest:
    """Waits for a stop request and logs its cause. From then on, `descriptor` is readable.

    `program_pipe` closes when the embedding application stops the node or exits. Create this object in the main thread.
    """

    def __init__(self, program_pipe: int | None = None) -> None:
        self.exit_code = 0
        self._program_pipe = program_pipe
        self._program = os.getppid()
        self._signals, writable = socket.socketpair()
        writable.setblocking(False)
        signal.set_wakeup_fd(writable.detach(), warn_on_full_buffer=False)
        # A shell script starts background jobs with SIGINT ignored. A node must stop on SIGINT even then.
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda _number, _frame: None)
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
            signal.signal(signal.SIGHUP, (lambda _number, _frame: None) if _has_terminal() else signal.SIG_IGN)
        self._requested, self._request = socket.socketpair()
        self.descriptor = self._requested.fileno()
        threading.Thread(target=self._wait, name="danube-raft-stop", daemon=True).start()

    def _wait(self) -> None:
        log.info("stopping: %s", self._reason())
        self._request.close()

    def _reason(self) -> str:
        """Wait for a stop request and return its description."""
        poller = select.poll()
        poller.register(self._signals, select.POLLIN)
        if self._program_pipe is not None:
            poller.register(self._program_pipe, select.POLLIN)
        pause = None if self._program_pipe is None else PROGRAM_CHECK_MS
        while True:
            ready = {descriptor for descriptor, _ in poller.poll(pause)}
            if self._signals.fileno() in ready:
                received = signal.Signals(self._signals.recv(1)[0])
                self.exit_code = CLOSED_TERMINAL if received is signal.SIGHUP else 0
                return f"received {received.name}"
            # A child that the application forked may hold the pipe open after the application has died.
            if ready or os.getppid() != self._program:
                return "the application that started the node has stopped it or exited"


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY | os.O_CLOEXEC))
    except OSError:
        return False
    return True
