"""A distributed key-value store for cluster metadata, replicated with Raft.

`MetadataStore` is the synchronous client, `AsyncMetadataStore` is the asyncio client, and `Node` embeds a node in an
application. Public names are imported lazily, so that `import danube_raft` is fast, and node processes and the command
line load only the modules that they need.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from danube_raft import errors
    from danube_raft.client.aio.election import AsyncElection, AsyncObserver
    from danube_raft.client.aio.leadership import AsyncLeadershipHandle
    from danube_raft.client.aio.lease import AsyncLease, AsyncLock
    from danube_raft.client.aio.mirror import AsyncConnection, AsyncMirror
    from danube_raft.client.aio.store import AsyncMetadataStore
    from danube_raft.client.aio.watch import AsyncWatch
    from danube_raft.client.core.leader_view import Leadership
    from danube_raft.client.record import (
        AuditRecord,
        Event,
        LeaseInfo,
        Listing,
        LockInfo,
        MetaOptions,
        PutResult,
        QueuePosition,
        Record,
        Revision,
        RevisionsBefore,
        SwapResult,
        VersionedValue,
    )
    from danube_raft.client.state import State
    from danube_raft.client.sync.election import Election, Observer
    from danube_raft.client.sync.leadership import LeadershipHandle
    from danube_raft.client.sync.lease import Lease, Lock
    from danube_raft.client.sync.mirror import Connection, Mirror
    from danube_raft.client.sync.store import MetadataStore
    from danube_raft.client.sync.watch import Watch
    from danube_raft.client.transaction import Condition, Counter, Key, Keys, Outcome, Prefix, Step, Txn, when
    from danube_raft.errors import DanubeRaftError, Fatal, Rejected, Uncertain
    from danube_raft.launch.embed.node import Node
    from danube_raft.version import __version__
    from danube_raft.wire.client import Consistency

    # mypy accepts an alias of a NamedTuple in a `case` pattern only if the alias is an import.
    # isort: split
    from danube_raft.client.record import PutResult as Written
    from danube_raft.client.record import QueuePosition as Place
    from danube_raft.client.record import SwapResult as Swapped
    from danube_raft.client.record import VersionedValue as Versioned

__all__ = [
    "AsyncConnection", "AsyncElection", "AsyncLeadershipHandle", "AsyncLease", "AsyncLock", "AsyncMetadataStore",
    "AsyncMirror", "AsyncObserver", "AsyncWatch", "AuditRecord", "Condition", "Connection", "Consistency", "Counter",
    "DanubeRaftError", "Election", "Event", "Fatal", "Key", "Keys", "Leadership", "LeadershipHandle", "Lease",
    "LeaseInfo", "Listing", "Lock", "LockInfo", "MetaOptions", "MetadataStore", "Mirror", "Node", "Observer", "Outcome",
    "Place", "Prefix", "PutResult", "QueuePosition", "Record", "Rejected", "Revision", "RevisionsBefore", "State",
    "Step", "SwapResult", "Swapped", "Txn", "Uncertain", "Versioned", "VersionedValue", "Watch", "Written",
    "__version__", "errors", "when",
]  # fmt: skip

_MODULES = (
    "errors", "client.record", "client.state", "client.transaction", "client.core.leader_view", "client.sync.watch",
    "client.sync.store",
)  # fmt: skip
"""The modules to search for a public name, cheapest import first. The tables below list the exceptions."""
_ASYNC_MODULES = ("client.aio.watch", "client.aio.store")
_MODULES_BY_NAME = {
    "AsyncObserver": ("client.aio.election",),
    "Consistency": ("wire.client",),
    "Node": ("launch.embed.node",),
    "Observer": ("client.sync.election",),
    "__version__": ("version",),
}


def __getattr__(name: str) -> Any:
    if name == "errors":
        return importlib.import_module("danube_raft.errors")
    if name in __all__:
        default_modules = _ASYNC_MODULES if name.startswith("Async") else _MODULES
        for module in _MODULES_BY_NAME.get(name, default_modules):
            namespace = vars(importlib.import_module(f"danube_raft.{module}"))
            if name in namespace:
                globals()[name] = namespace[name]
                return namespace[name]
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
