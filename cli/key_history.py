"""The retained changes of a key or a prefix, for `danube-raft history` and the web UI.

The history is read through a watch that starts at the oldest retained revision and stops at the revision that was
current when the read started. A watch is the only read that returns deletes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from danube_raft.errors import Compacted, Timeout
from danube_raft.wire.client import Consistency

if TYPE_CHECKING:
    from danube_raft.client.record import Event
    from danube_raft.client.sync.store import MetadataStore

STALL_TIMEOUT_MS = 30_000
"""The read fails if the watch makes no progress for this long."""


def compaction_revision(store: MetadataStore) -> int:
    """The newest revision whose changes are compacted; 0 if there is none."""
    return int(store.status().get("compaction_revision", 0))


def retained_changes(
    store: MetadataStore,
    key: str | bytes | Sequence[str | bytes],
    *,
    prefix: bool = False,
    from_revision: int = 0,
    to_revision: int = 0,
    keys_only: bool = False,
    include_puts: bool = True,
    consistency: Consistency = "linearizable",
    on_compacted: Callable[[int], None] = lambda _: None,
) -> Iterator[Event]:
    """Yield the retained changes of `key` from `from_revision` on, oldest first, including deletes.

    The read stops after `to_revision`, by default the current revision. With `prefix`, `key` is one prefix or several.
    Raises Compacted if a compaction overtakes the read after the first event, and Timeout if no node serves the watch.
    If compacted changes are missing from the result, `on_compacted` finally receives their newest revision.
    """
    last_revision = to_revision or store.revision(consistency=consistency)
    first_revision = max(from_revision, compaction_revision(store) + 1)
    has_yielded_event = False

    while first_revision <= last_revision:
        try:
            with store.watch(
                key,
                from_revision=first_revision,
                keys_only=keys_only,
                puts=include_puts,
                exact=not prefix,
                consistency=consistency,
            ) as watch:
                while (previous_revision := watch.revision) < last_revision:
                    for event in watch.changes(STALL_TIMEOUT_MS, up_to=last_revision):
                        if event.revision <= last_revision:
                            has_yielded_event = True
                            yield event
                    if watch.revision == previous_revision:
                        raise Timeout(f"reading the history stalled at revision {previous_revision} of {last_revision}")
        except Compacted as error:
            if has_yielded_event:
                raise
            first_revision = max(first_revision, error.details) + 1
        else:
            break

    if first_revision > max(from_revision, 1):
        on_compacted(first_revision - 1)
