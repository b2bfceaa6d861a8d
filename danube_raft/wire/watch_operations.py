"""The operations that open and control watches."""

from collections.abc import Sequence
from typing import Annotated, NamedTuple, TypeAlias

from danube_raft.wire import arguments, permissions
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.declarations import (
    WATCH,
    BoolArg,
    BoundArg,
    ConvertedField,
    EmptyResult,
    KeyArg,
    NonNegativeArg,
    Operation,
    OptionalBoundArg,
    OptionalPositiveArg,
    ResultT,
)
from danube_raft.wire.limits import WATCH_CREDIT_BYTES
from danube_raft.wire.permissions import RequiredPermission, RequiredPermissions
from danube_raft.wire.records import WireEvent

Prefixes: TypeAlias = AnyKey | tuple[AnyKey, ...]
PrefixesArg: TypeAlias = Annotated[
    ConvertedField[str | bytes | tuple[str | bytes, ...], Prefixes], arguments.check_prefixes
]

MAX_WATCHES_PER_ETCD_PORT = 200_000
"""Watches of all clients of the port. One call may have all of them, because the Go client opens only one."""
CONNECTION_SHARE_WEIGHT = 64
"""In the reserve for watches, what a connection without a user holds counts this many times, because one careless
client may have hundreds of connections."""
WATCH_MEMORY_FULL = "watch_memory"
"""The details of the Overloaded error with which a node rejects a watch for lack of memory."""
WINDOW_MARKER_ID = 0
"""The request ID of a marker that the kv-server sends to the etcd process (`watch_lanes.py`). That process returns the
marker's result as the credit of a watch with this ID."""

# ---------------------------------------------------------------- opening a watch


def _read_prefixes(prefixes: Prefixes) -> RequiredPermissions:
    prefix_list = prefixes if isinstance(prefixes, tuple) else (prefixes,)
    return tuple([RequiredPermission(permissions.READ, prefix, is_prefix=True) for prefix in prefix_list])


class WatchOp(Operation[EmptyResult], name="watch", kind=WATCH):
    """Watch one prefix or several. Read the replies with `client.read_watch_frame`.

    Result: stream of [0, events, their last revision, whether more events of that revision follow] and [1, revision],
    which means that all events up to that revision were delivered.
    """

    prefixes: PrefixesArg
    from_revision: OptionalPositiveArg = None
    credit_bytes: NonNegativeArg = WATCH_CREDIT_BYTES
    prev: BoolArg = False
    keys_only: BoolArg = False
    puts: BoolArg = True
    deletes: BoolArg = True
    latest: BoolArg = False

    def required_permissions(self) -> RequiredPermissions:
        return _read_prefixes(self.prefixes)


class WatchKeyOp(Operation[EmptyResult], name="watch_key", kind=WATCH):
    """Watch one key. Result: same as watch, for exactly this key."""

    key: KeyArg
    from_revision: OptionalPositiveArg = None
    credit_bytes: NonNegativeArg = WATCH_CREDIT_BYTES
    prev: BoolArg = False
    keys_only: BoolArg = False
    puts: BoolArg = True
    deletes: BoolArg = True
    latest: BoolArg = False

    def required_permissions(self) -> RequiredPermissions:
        return (RequiredPermission(permissions.READ, self.key),)


class WatchRangeOp(Operation[EmptyResult], name="watch_range", kind=WATCH):
    """Watch a range.

    Result: same as watch, for the keys from `start` (inclusive) to `end` (exclusive; nil: unbounded).
    """

    start: BoundArg
    end: OptionalBoundArg
    from_revision: OptionalPositiveArg = None
    credit_bytes: NonNegativeArg = WATCH_CREDIT_BYTES
    prev: BoolArg = False
    keys_only: BoolArg = False
    puts: BoolArg = True
    deletes: BoolArg = True
    latest: BoolArg = False

    def required_permissions(self) -> RequiredPermissions:
        return permissions.for_range(permissions.READ, start=self.start, end=self.end)


OpenWatchOp: TypeAlias = WatchOp | WatchKeyOp | WatchRangeOp


# ---------------------------------------------------------------- open watches, named by the ID of their request


class _WatchControlOp(Operation[ResultT], kind=WATCH, requires=permissions.ANY_USER):
    """A client can name only the watches of its own connection."""


class WatchCreditOp(_WatchControlOp[EmptyResult], name="watch_credit"):
    """Allow the node to send more bytes. Result: no response; keeps the watch alive."""

    watch: NonNegativeArg
    credit_bytes: NonNegativeArg = 0


class WatchCancelOp(_WatchControlOp[EmptyResult], name="watch_cancel"):
    """Close a watch. Result: nothing."""

    watch: NonNegativeArg


class WatchProgressOp(_WatchControlOp[EmptyResult], name="watch_progress"):
    """Request a progress mark. Result: a progress frame on the stream."""

    watch: NonNegativeArg


HEARTBEAT_INTERVAL_MS = 400
MAX_HEARTBEAT_INTERVAL_MS = 10_000
HEARTBEAT_STREAM_MS = 30_000


class WatchHeartbeatResult(NamedTuple):
    """The node has applied everything that was committed `elapsed_ms` after the request arrived."""

    elapsed_ms: int | None
    """None if the response only announces the interval."""
    interval_ms: int = HEARTBEAT_INTERVAL_MS
    """The time until the next heartbeat. The default is omitted on the wire."""


class WatchHeartbeatOp(_WatchControlOp[WatchHeartbeatResult], name="watch_heartbeat"):
    """Request periodic evidence that the node does not lag.

    Result: stream of elapsed_ms, which means that the node was up to date this long after the request arrived, and
    interval_ms if that is above 400.
    """


STREAM_OPERATIONS = frozenset(
    operation.declaration.name
    for operation in (WatchOp, WatchKeyOp, WatchRangeOp, WatchCreditOp, WatchProgressOp, WatchHeartbeatOp)
)
"""The operations that do not have exactly one response, which a REQ socket needs."""


class WatchPositionsResult(NamedTuple):
    """The progress of each watch, or None for an unknown watch."""

    revisions: Sequence[int | None]


class WatchPositionsOp(_WatchControlOp[WatchPositionsResult], name="watch_positions"):
    """Read the progress of watches.

    Result: for each watch, the revision up to which all its events were sent, or nil for an unknown watch; does not
    require a leader.
    """

    watches: Annotated[tuple[int, ...], arguments.check_watch_ids]


# ---------------------------------------------------------------- long polls


class WatchPollResult(NamedTuple):
    """Events, and where the next poll continues."""

    events: Sequence[WireEvent]
    after_revision: int
    has_more: bool
    spread_ms: int = 0
    """The time over which the clients of this node should spread their reconnects."""


class WatchPollOp(Operation[WatchPollResult], name="watch_poll", kind=WATCH, added_arguments=1):
    """Wait for events without a stream.

    Result: events, after_revision for the next request, whether more events are pending, and with `current`, spread_ms.
    """

    prefixes: PrefixesArg
    after_revision: NonNegativeArg
    wait_ms: NonNegativeArg = 0
    prev: BoolArg = False
    keys_only: BoolArg = False
    puts: BoolArg = True
    deletes: BoolArg = True
    latest: BoolArg = False
    current: BoolArg = False
    """Fail with NoLeader at a node that has lost its leader or lags."""

    def required_permissions(self) -> RequiredPermissions:
        return _read_prefixes(self.prefixes)
