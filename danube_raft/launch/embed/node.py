"""`danube_raft.Node`: a node embedded in an application.

The node runs in child processes, or in threads of the application with `threads=True`. Both backends (`backend.py`)
share this life cycle, in which each `start` begins a new run with a new backend:

    start() --> starting --> running          `start` raises if the run ends while it is starting.
                   |            |
                   +--> ended <-+             by `stop`, a failed start, or the node's own exit

The first event that ends a run is its cause, which `wait` returns. A run also ends when the application dies.

A run belongs to the process that started it. A forked child can neither stop it nor wait for it.
"""

from __future__ import annotations

import os
import threading
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from danube_raft import errors
from danube_raft.client.sync.leadership import LeadershipHandle
from danube_raft.config import Config, load
from danube_raft.config.problems import Problems
from danube_raft.launch.embed.backend import Backend
from danube_raft.launch.embed.processes import ProcessBackend


class _Run:
    """A node from one start to its end."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._owner_pid = os.getpid()
        self._causes: list[errors.DanubeRaftError | None] = []
        """Only the first counts. Appending needs no lock, which a signal handler could not wait for."""

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the process that started the node."""
        return os.getpid() != self._owner_pid

    @property
    def is_active(self) -> bool:
        """Whether the node is starting or running."""
        return not self._backend.await_exit(0)

    def await_ready(self, timeout_s: float) -> None:
        """Wait until the node serves clients. Otherwise, end the run and raise."""
        try:
            is_ready = self._backend.await_ready(timeout_s)
        except TimeoutError:
            timeout = errors.Timeout(f"the node did not become ready within {timeout_s} s")
            self._causes.append(timeout)
            self._backend.stop()
            if reason := self._backend.read_wait_reason():
                timeout.message += f": {reason}"
                timeout.args = (timeout.message,)
            raise timeout from None
        except BaseException:
            self.stop()
            raise

        if not is_ready or self._causes:
            raise self._finish() or errors.Fatal("the node was stopped before it became ready")

    def wait(self, timeout_s: float | None) -> errors.DanubeRaftError | None:
        """Wait for the end, and return its cause."""
        if not self._backend.await_exit(timeout_s):
            raise errors.Timeout(f"the node is still running after {timeout_s} s")
        return self._finish()

    def stop(self) -> None:
        """End the run, unless it has ended."""
        if not self._backend.await_exit(0):
            self._causes.append(None)
        self._finish()

    def _finish(self) -> errors.DanubeRaftError | None:
        self._backend.stop()
        if not self._causes:
            self._causes.append(self._backend.read_exit_error())
        return self._causes[0]


class Node:
    """A node embedded in the application. It stops when the application exits.

    ```python
    with Node(data_dir="/var/lib/broker/metadata") as node, MetadataStore(node.endpoint) as store:
        store.put("/clusters/main", {"name": "main"})
    ```

    The node serves `/health`, `/ready` and `/metrics` only if `health_listen` is set, and never with `threads=True`.

    Args:
        config: Path of a configuration file.
        threads: Run the node in threads of this process instead of in child processes. This is slower, and does not
            support `etcd_listen` or `backup_dir`.
        **settings: Node settings by name, which override the configuration file.

    Raises:
        ConfigInvalid: Settings are unknown or invalid. The message lists all errors.
    """

    def __init__(self, config: str | Path | None = None, *, threads: bool = False, **settings: Any) -> None:
        problems = Problems()
        self.config: Config = load(config, settings, {"health_listen": ""}, problems=problems)
        """The effective settings of the node."""
        for name in ("etcd_listen", "backup_dir", "convert_etcd_data"):
            if threads and getattr(self.config, name):
                problems.add(f"{name} requires a separate process: remove threads=True")
        problems.raise_if_any()

        self._thread_config: Config | None = None
        if threads:
            # The threads share the application's working directory, which may change.
            self._thread_config = replace(self.config, data_dir=str(Path(self.config.data_dir).absolute()))
        self._run: _Run | None = None
        """The latest run."""
        self._launch_locks: dict[int, threading.RLock] = {}
        self._stop_count = 0

    def __getstate__(self) -> dict[str, Any]:
        """A copy has the settings, but does not share a run."""
        return vars(self) | {"_run": None, "_launch_locks": {}}

    @property
    def endpoint(self) -> str:
        """The node's client address, as `host:port`, or as `unix:PATH` with `client_listen="local"`."""
        return self.config.client_endpoint

    def start(self, timeout_s: float = 30.0) -> Self:
        """Start the node, wait until it serves clients, and return it. Entering a `with` block calls this method.

        A node that has ended, for whatever cause, can be started again.

        Args:
            timeout_s: How long to wait without progress, in seconds. A node that loads a large data set reports
                progress every 5 seconds, so use at least 10.

        Raises:
            Timeout: The node did not become ready in time. The message names the peers that it was waiting for.
            Fatal: The node failed to start, for example with `PortInUse` or `DataDirInUse`, or `stop` was called.
            AssertionError: The node is already started. With `threads=True`, the call has no effect instead.
        """
        stop_count = self._stop_count
        with self._launch_lock:
            if previous_run := self._own_run():
                if previous_run.is_active:
                    if self._thread_config is not None:
                        return self
                    raise AssertionError("the node is already started")
                previous_run.stop()
            run = _Run(self._launch())
            self._run = run

        # The lock does not hold back a signal handler or a greenlet that calls `stop` during the launch.
        if self._stop_count != stop_count:
            run.stop()
        run.await_ready(timeout_s)
        return self

    def _launch(self) -> Backend:
        if self._thread_config is None:
            return ProcessBackend(self.config)
        # Imported lazily, because it requires Linux and clients import this module on every platform.
        from danube_raft.launch.embed.threads import ThreadBackend  # noqa: PLC0415

        return ThreadBackend(self._thread_config)

    def wait(self, timeout_s: float | None = None) -> errors.DanubeRaftError | None:
        """Wait until the node has ended, and return the cause. Any number of threads may call this method.

        Args:
            timeout_s: How long to wait, in seconds. None waits indefinitely, and 0 polls.

        Returns:
            None if `stop` ended the node, or if it was never started. Otherwise, the node's error, such as
            `RemovedFromCluster`, or a `Fatal` that names the signal or the exit code.

        Raises:
            Timeout: The node is still running.
            Fatal: The caller is a forked child of the process that started the node.
        """
        run = self._run
        if run is None:
            return None
        if run.is_inherited:
            raise errors.Fatal("cannot wait for the node in a forked child of the process that started it")
        return run.wait(timeout_s)

    @property
    def _launch_lock(self) -> threading.RLock:
        """Held until a launched node has its run. Each process has its own, because a fork may copy a held lock."""
        return self._launch_locks.setdefault(os.getpid(), threading.RLock())

    def _own_run(self) -> _Run | None:
        run = self._run
        return None if run is None or run.is_inherited else run

    def leadership(self, *, key: str | None = None, key_file: str | Path | None = None) -> LeadershipHandle:
        """Open a handle that tracks the Raft leader, as seen by this node. Close the handle after use.

        After the node stops, the handle reports an unknown leader. If the node has a cluster key, `key` and `key_file`
        select the access key, as in `MetadataStore`.
        """
        if not self.config.has_cluster_key:
            key = None
            key_file = ""
        return LeadershipHandle(self.endpoint, key=key, key_file=key_file)

    def stop(self) -> None:
        """Stop the node, and wait until all its processes or threads have exited. Idempotent.

        In a forked child, this method does not affect the parent's node.
        """
        self._stop_count += 1
        with self._launch_lock:
            run = self._own_run()
        if run is not None:
            run.stop()

    def __enter__(self) -> Self:
        run = self._own_run()
        return self if run is not None and run.is_active else self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()
