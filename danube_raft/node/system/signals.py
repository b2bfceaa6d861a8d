"""Stop requests: the signals and other events that shut a node down.

| Event                                                 | Reaction                                                  |
|-------------------------------------------------------|-----------------------------------------------------------|
| SIGTERM or SIGINT                                     | graceful shutdown; exit code 0                            |
| SIGHUP because the node's terminal was closed         | graceful shutdown; exit code 129, as it was not requested |
| SIGHUP under `nohup`, or to a node without a terminal | none: for a service, SIGHUP means reload or reopen logs   |
| the embedding application stops the node or exits     | graceful shutdown; exit code 0                            |

`unused_signals.py` lists the signals that a node ignores.
"""

from __future__ import annotations

import logging
import os
import select
import signal
import socket
import threading

SIGHUP_EXIT_CODE = 128 + 1
"""The exit code after SIGHUP, as a shell reports it."""
STALL_DUMP_SIGNAL = signal.SIGRTMIN
"""Makes a stalled child dump its stacks. Other tools must not send it by accident, so it is not SIGUSR1."""
PARENT_CHECK_INTERVAL_MS = 500
"""How often a node checks that the embedding application is still alive."""

log = logging.getLogger("danube_raft.supervisor")


class StopRequest:
    """Waits for a stop request and logs its cause. From then on, `descriptor` is readable.

    `application_pipe` closes when the embedding application stops the node or exits. Create this object in the main
    thread.
    """

    def __init__(self, application_pipe: int | None = None) -> None:
        self.exit_code = 0
        self._parent_app_pipe_fd = application_pipe
        self._application_pid = os.getppid()

        self._signal_reader, signal_writer = socket.socketpair()
        signal_writer.setblocking(False)
        signal.set_wakeup_fd(signal_writer.detach(), warn_on_full_buffer=False)
        # A shell script starts background jobs with SIGINT ignored. A node must stop on SIGINT even then.
        for signum in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signum, lambda _number, _frame: None)
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
            signal.signal(signal.SIGHUP, (lambda _number, _frame: None) if _has_terminal() else signal.SIG_IGN)

        self._stop_event_read_socket, self._stop_event_write_socket = socket.socketpair()
        self.descriptor = self._stop_event_read_socket.fileno()
        threading.Thread(target=self._wait, name="danube-raft-stop", daemon=True).start()

    def _wait(self) -> None:
        log.info("stopping: %s", self._wait_for_stop_reason())
        self._stop_event_write_socket.close()

    def _wait_for_stop_reason(self) -> str:
        """Wait for a stop request and return its description."""
        poller = select.poll()
        poller.register(self._signal_reader, select.POLLIN)
        if self._parent_app_pipe_fd is not None:
            poller.register(self._parent_app_pipe_fd, select.POLLIN)
        timeout_ms = None if self._parent_app_pipe_fd is None else PARENT_CHECK_INTERVAL_MS

        while True:
            ready_descriptors = {descriptor for descriptor, _ in poller.poll(timeout_ms)}
            if self._signal_reader.fileno() in ready_descriptors:
                stop_signal = signal.Signals(self._signal_reader.recv(1)[0])
                self.exit_code = SIGHUP_EXIT_CODE if stop_signal is signal.SIGHUP else 0
                return f"received {stop_signal.name}"
            # A child that the application forked may hold the pipe open after the application has died.
            if ready_descriptors or os.getppid() != self._application_pid:
                return "the application that started the node has stopped it or exited"


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY | os.O_CLOEXEC))
    except OSError:
        return False
    return True
