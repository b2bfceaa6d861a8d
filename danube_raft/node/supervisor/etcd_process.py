"""The process for etcd's clients. It is watched like the three others, but may end without them: then it starts again alone.

It also outlives a restart of the others, because some of its clients never begin a watch again.

The node is ready only when the port listens. The exception is a cluster below ETCD_LEVEL: a rolling upgrade waits for each node to be ready,
and the level rises only after the last node. A new cluster raises its level at once, so the node first waits LEVEL_WAIT_MS for that.
"""

from __future__ import annotations

import contextlib
import logging
import subprocess
from collections.abc import Callable

from danube_raft import errors
from danube_raft.node.boot import Boot
from danube_raft.node.handler import ETCD, ETCD_LEVEL
from danube_raft.node.supervisor.child import CAUSE_MS, Child
from danube_raft.node.supervisor.view import ProcessView, Restart
from danube_raft.node.transport.local_edge import LocalEdge
from danube_raft.node.transport.loop import drained
from danube_raft.wire.local import (
    FailureReport,
    MetricsReply,
    MetricsRequest,
    ProgressReport,
    Ready,
    StatusReport,
)

PAUSE_MIN_MS = 200
PAUSE_MAX_MS = 10_000
"""Between its end and its next start. The pause doubles each time, until the process was ready for PAUSE_MAX_MS."""
STUCK_MS = 10_000
LEVEL_WAIT_MS = 5_000

log = logging.getLogger("danube_raft.supervisor")


class EtcdProcess:
    """Starts, watches and stops the process."""

    def __init__(self, url: str, metrics: Callable[[], bytes]) -> None:
        self._metrics = metrics
        self.failure = ""
        """Why the process last exited; empty once its port listens."""
        self._url = url
        self._child: Child | None = None
        self._start_at = 0
        self._pause_ms = PAUSE_MIN_MS
        self._ready_at = 0
        self.boot: Boot | None = None
        """What the process gets when it starts; None: not yet."""

    @property
    def view(self) -> tuple[ProcessView, ...]:
        """The process, if it runs."""
        return () if self._child is None else (self._child.view,)

    @property
    def edges(self) -> tuple[LocalEdge, ...]:
        """The edges that `watch` reads."""
        return () if self._child is None else (self._child.edge,)

    def unready(self, feature_level: int, serving_ms: int) -> str:
        """Why the port keeps the node from being ready; empty if it does not. `serving_ms`: time since the node first served."""
        if not self._url or self._ready_at:
            return ""
        # Below ETCD_LEVEL the port does not listen anyway, so a process that runs again has recovered.
        has_recovered = feature_level < ETCD_LEVEL and any(view.report for view in self.view)
        if self.failure and not has_recovered:
            return f"the etcd port does not listen: {self.failure}"
        if feature_level >= ETCD_LEVEL:
            return "the etcd port does not listen yet"
        return f"the etcd port waits for feature level {ETCD_LEVEL}" if serving_ms < LEVEL_WAIT_MS else ""

    def watch(self, now: int, start: Callable[[str, Boot, int], Child]) -> Restart | None:
        """Start the process if it does not run, and find out whether it still does. The supervisor calls this about once a second.

        `start` starts a process: its name, what it gets, and after how many ms without progress it counts as stuck.
        Returns the restart that follows if the process has failed."""
        if not self._url or self.boot is None:
            return None
        child = self._child
        if child is None:
            if now >= self._start_at:
                self._child = start(ETCD, self.boot, STUCK_MS)
            return None
        has_exited = child.ended() is not None
        self._receive(child, now)
        # The exit can be visible before the error report arrives.
        if has_exited and child.process.returncode > 0 and child.error is None:
            child.edge.socket.poll(CAUSE_MS)
            self._receive(child, now)
        why = child.ended() if has_exited else None
        if why is None and child.view.is_stuck(now):
            why = f"{ETCD} (pid {child.process.pid}) made no progress for {now - child.view.progress_at} ms"
        if why is None:
            return None
        restart = Restart(why, process=ETCD, cause=child.failure())
        self._end(child, why, now)
        return restart

    def _end(self, child: Child, why: str, now: int) -> None:
        if self._ready_at and now - self._ready_at > PAUSE_MAX_MS:
            self._pause_ms = PAUSE_MIN_MS
        log.warning("%s; starting it again in %d ms", why, self._pause_ms)
        self.failure = why
        self._start_at, self._ready_at = now + self._pause_ms, 0
        self._pause_ms = min(2 * self._pause_ms, PAUSE_MAX_MS)
        self._close(child)

    def _receive(self, child: Child, now: int) -> None:
        for message in drained(child.edge):
            if isinstance(message, ProgressReport):
                child.view.progressed(now)
            elif isinstance(message, StatusReport):
                child.view.report = message.status
            elif isinstance(message, Ready):
                self._ready_at, child.view.ready = now, True
                self.failure = ""
                log.info("etcd's clients are served at %s", self._url)
            elif isinstance(message, MetricsRequest):
                # If the process has exited, `watch` finds out why.
                with contextlib.suppress(errors.Fatal):
                    child.edge.send([MetricsReply(self._metrics())])
            elif isinstance(message, FailureReport):
                child.error = errors.from_wire(message.code, message.message)

    def stop(self, wait_ms: int) -> None:
        """Let the process answer its last requests, and end it."""
        if self._child is not None:
            self._child.stop()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._child.process.wait(wait_ms / 1_000)
            self.kill()

    def kill(self) -> None:
        """End the process at once."""
        if self._child is not None:
            self._close(self._child)

    def _close(self, child: Child) -> None:
        child.process.kill()
        child.process.wait()
        child.close()
        self._child = None
