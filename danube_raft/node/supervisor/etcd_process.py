"""Supervises the process that serves the etcd API.

The process has the watchdog and the backoff of the three core processes, but it is restarted alone, and without a
limit. It also survives a restart of the core processes, because some etcd clients never reopen a closed watch.

The node is ready only when the etcd port is listening.
"""

from __future__ import annotations

import contextlib
import logging
import subprocess
from collections.abc import Callable
from typing import cast

from danube_raft import errors
from danube_raft.node.boot import Boot
from danube_raft.node.handler import ETCD
from danube_raft.node.readiness import Reason, separate_remedy
from danube_raft.node.supervisor.child import ERROR_REPORT_WAIT_MS, Child
from danube_raft.node.supervisor.restarts import STABLE_UPTIME_MS, backoff_ms
from danube_raft.node.supervisor.view import ProcessView, Restart
from danube_raft.node.transport.local_edge import LocalEdge
from danube_raft.wire.local import MetricsReply, MetricsRequest, Ready, StatusReport
from danube_raft.wire.status import ProcessStatus

log = logging.getLogger("danube_raft.supervisor")


class EtcdProcess:
    """Starts, monitors and stops the etcd process."""

    def __init__(self, url: str, render_metrics: Callable[[], bytes]) -> None:
        self._render_metrics = render_metrics
        self.failure = ""
        """Why the process last exited; empty once its port listens."""
        self.error: errors.DanubeRaftError | None = None
        """The error that the process reported before its last exit."""
        self._url = url
        self._child: Child | None = None
        self._next_start_at = 0
        self._failure_count = 0
        self._ready_at = 0
        self.boot: Boot | None = None
        """The boot parameters for the process; None until the core processes have been started."""

    @property
    def view(self) -> tuple[ProcessView, ...]:
        """The view of the process, or an empty tuple if it is not running."""
        return () if self._child is None else (self._child.view,)

    @property
    def edges(self) -> tuple[LocalEdge, ...]:
        """The edges that `monitor` reads."""
        return () if self._child is None else (self._child.edge,)

    def unready_reason(self) -> Reason:
        """Why the port keeps the node from being ready; empty if it does not."""
        if not self._url or self._ready_at:
            return Reason("")
        if self.failure:
            remedy = "" if self.error is None else self.error.remedy
            return separate_remedy(f"the etcd port is not listening: {self.failure}", remedy)
        return Reason("the etcd port is not listening yet")

    def monitor(self, now: int, start_child: Callable[[str, Boot], Child]) -> Restart | None:
        """Start the process if it is not running, and check it for failure. Called about once a second.

        `start_child` spawns a process, given its name and its boot parameters.
        Returns the scheduled restart if the process has failed.
        """
        if not self._url or self.boot is None:
            return None
        child = self._child
        if child is None:
            if now >= self._next_start_at:
                self._child = start_child(ETCD, self.boot)
            return None

        has_exited = child.describe_exit() is not None
        self._receive(child, now)
        # The exit can be visible before the error report arrives.
        if has_exited and (child.process.returncode or 0) > 0 and child.error is None:
            child.edge.socket.poll(ERROR_REPORT_WAIT_MS)
            self._receive(child, now)

        if not has_exited and not child.view.is_stuck(now):
            return None
        cause = child.failure_cause()
        reason = child.describe_exit() or child.dump_stacks(now)
        restart = Restart(reason, process=ETCD, cause=cause, code=child.restart_code())
        self._schedule_restart(child, reason, now)
        return restart

    def _schedule_restart(self, child: Child, reason: str, now: int) -> None:
        was_stable = self._ready_at and now - self._ready_at > STABLE_UPTIME_MS
        self._failure_count = 1 if was_stable else self._failure_count + 1
        delay_ms = backoff_ms(self._failure_count)
        log.warning("%s; restarting it in %d ms", reason, delay_ms)
        self.failure = reason
        self.error = child.error
        self._next_start_at = now + delay_ms
        self._ready_at = 0
        self.kill()

    def _receive(self, child: Child, now: int) -> None:
        for message in child.drain_messages(now):
            if isinstance(message, StatusReport):
                child.view.report = cast("ProcessStatus", message.status)
            elif isinstance(message, Ready):
                self._ready_at = now
                child.view.ready = True
                self.failure = ""
                log.info("serving the etcd API at %s", self._url)
            elif isinstance(message, MetricsRequest):
                # If the process has exited, `monitor` determines the cause.
                with contextlib.suppress(errors.Fatal):
                    child.edge.send([MetricsReply(self._render_metrics())])

    def stop(self, wait_ms: int) -> None:
        """Give the process up to `wait_ms` to finish in-flight requests, then kill it."""
        if self._child is not None:
            self._child.stop()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._child.process.wait(wait_ms / 1_000)
            self.kill()

    def kill(self) -> None:
        """Kill the process immediately."""
        if self._child is not None:
            self._child.process.kill()
            self._child.process.wait()
            self._child.close()
            self._child = None
