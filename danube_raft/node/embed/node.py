"""`danube_raft.Node`: a node that a program starts, uses and stops.

The node runs in processes of its own, or with `threads=True` inside the program. It ends when the program calls `stop`,
leaves the `with` block, or dies.
"""

from __future__ import annotations

import selectors
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from danube_raft import errors
from danube_raft.client.sync.leadership import LeadershipHandle
from danube_raft.config import Config, load
from danube_raft.node.embed.launcher import Launched

if TYPE_CHECKING:
    from danube_raft.node.embed.threads import ThreadedNode


class Node:
    """A node that belongs to this program.

    `config` is a configuration file. `settings` are the settings of `danube_raft.config.Config` by name, and override
    those of the file. Raises ConfigInvalid at once when one of them is bad. The node serves /health, /ready and /metrics
    only if `health_listen` is set, and never with `threads=True`.

        with Node(data_dir="/var/lib/broker/metadata") as node, MetadataStore(node.endpoint) as store:
            store.put("/clusters/main", {"name": "main"})
    """

    def __init__(self, config: str | Path | None = None, *, threads: bool = False, **settings: Any) -> None:
        self.config: Config = load(config, settings, {"health_listen": ""})
        self._threads: ThreadedNode | None = None
        if threads:
            for name in ("etcd_listen", "backup_dir"):
                if getattr(self.config, name):
                    raise errors.ConfigInvalid(f"{name} needs a process of its own: leave out threads=True")
            # Only Linux has all that it needs, and clients import this module on every system.
            from danube_raft.node.embed.threads import ThreadedNode  # noqa: PLC0415

            self._threads = ThreadedNode(self.config)
        self._launched: Launched | None = None

    @property
    def endpoint(self) -> str:
        """The address for clients, as host:port."""
        return self.config.client_address

    def start(self, timeout_s: float = 30.0) -> Self:
        """Start the node and wait until it serves clients. Raises the error that keeps it from starting, or Timeout.

        While a node loads much data, it reports every 5 seconds how far it is, and has `timeout_s` from then on. So give it at least 10.
        """
        if self._threads is not None:
            self._threads.start(timeout_s)
            return self
        assert self._launched is None, "a node is started once"
        self._launched = Launched(self.config)
        try:
            self._await_ready(self._launched, timeout_s)
        except errors.DanubeRaftError:
            self.stop()
            raise
        return self

    @staticmethod
    def _await_ready(launched: Launched, timeout_s: float) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(launched.stdout, selectors.EVENT_READ)
            while selector.select(timeout_s):
                if not launched.news():
                    return
        raise errors.Timeout(f"the node did not serve within {timeout_s} s")

    def leadership(self, *, key: str | None = None, key_file: str | Path | None = None) -> LeadershipHandle:
        """A live view of whether this node leads, and which node does. Close it after use. Once the node has stopped, the
        handle knows no leader. If the node has keys, the handle takes one as a store does."""
        if not self.config.cluster_key_file:
            key, key_file = None, ""
        return LeadershipHandle(self.endpoint, key=key, key_file=key_file)

    def stop(self) -> None:
        """Stop the node and wait until all its processes have ended. Idempotent."""
        if self._threads is not None:
            self._threads.stop()
            return
        launched, self._launched = self._launched, None
        if launched is not None:
            launched.stop()
            launched.wait()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()
