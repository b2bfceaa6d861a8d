"""`danube_raft.Node`: a node embedded in an application.

The node runs in child processes, or in threads of the application with `threads=True`. It stops when the application
calls `stop`, leaves the `with` block, or dies.
"""

from __future__ import annotations

import selectors
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from danube_raft import errors
from danube_raft.client.sync.leadership import LeadershipHandle
from danube_raft.config import Config, load
from danube_raft.config.problems import Problems
from danube_raft.launch.embed.launcher import SupervisorProcess

if TYPE_CHECKING:
    from danube_raft.launch.embed.threads import ThreadedNode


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

        self._threaded_node: ThreadedNode | None = None
        if threads:
            # Imported lazily, because it requires Linux and clients import this module on every platform.
            from danube_raft.launch.embed.threads import ThreadedNode  # noqa: PLC0415

            self._threaded_node = ThreadedNode(self.config)
        self._supervisor: SupervisorProcess | None = None

    @property
    def endpoint(self) -> str:
        """The node's client address, as `host:port`, or as `unix:PATH` with `client_listen="local"`."""
        return self.config.client_endpoint

    def start(self, timeout_s: float = 30.0) -> Self:
        """Start the node, wait until it serves clients, and return it. Entering a `with` block calls this method.

        Args:
            timeout_s: How long to wait without progress, in seconds. A node that loads a large data set reports
                progress every 5 seconds, so use at least 10.

        Raises:
            Timeout: The node did not become ready in time.
            Fatal: The node failed to start, for example with `PortInUse` or `DataDirInUse`.
        """
        if self._threaded_node is not None:
            self._threaded_node.start(timeout_s)
            return self
        assert self._supervisor is None, "the node is already started"
        self._supervisor = SupervisorProcess(self.config)
        try:
            self._await_ready(self._supervisor, timeout_s)
        except errors.DanubeRaftError:
            self.stop()
            raise
        return self

    @staticmethod
    def _await_ready(supervisor: SupervisorProcess, timeout_s: float) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(supervisor.stdout, selectors.EVENT_READ)
            while selector.select(timeout_s):
                if not supervisor.read_status():
                    return
        raise errors.Timeout(f"the node did not become ready within {timeout_s} s")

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
        """Stop the node, and wait until all its processes or threads have exited. Idempotent."""
        if self._threaded_node is not None:
            self._threaded_node.stop()
            return
        supervisor = self._supervisor
        self._supervisor = None
        if supervisor is not None:
            supervisor.stop()
            supervisor.wait()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()
