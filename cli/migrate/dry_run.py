"""What `--dry-run` of `delete` and `import` share: they ask the cluster whether it would accept a write, and list keys.

The nodes check the permissions and limits of both branches of a transaction. A write in the branch that is never taken
is therefore validated, but changes nothing and creates no revision. Only reserved keys need a check of their own.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from danube_raft.client.transaction import Step, when
from danube_raft.errors import InvalidArgument
from danube_raft.kv.results import RESERVED_KEY, error_message
from danube_raft.wire import features
from danube_raft.wire.arguments import COUNTERS_PREFIX, LEGACY_USERS_PREFIX, RESERVED_PREFIXES
from danube_raft.wire.byte_key import has_prefix

from ..copying.key_kinds import find_counters
from ..output import Format, format_key, key_to_json, print_line, show, warn

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore

RESERVED_KEY_MESSAGE = error_message(InvalidArgument.code, RESERVED_KEY)


def check_steps(store: MetadataStore, steps: Iterable[Step[Any]]) -> None:
    """Raise the error for a missing permission, an invalid argument or an exceeded limit. Applies no step."""
    store.txn(when().otherwise(*steps))


def find_reserved_keys(store: MetadataStore, keys: Collection[str | bytes]) -> set[str | bytes]:
    """Return the counters, users and other keys that no put or delete can change."""
    is_base_level = store.status().get("feature_level", features.BASE) == features.BASE
    prefixes = (COUNTERS_PREFIX, LEGACY_USERS_PREFIX) if is_base_level else RESERVED_PREFIXES
    records = store.get_many([key for key in keys if has_prefix(key, COUNTERS_PREFIX)], consistency="linearizable")
    counters = find_counters(store, filter(None, records))
    if None in counters.values():
        warn(f"this user may not see which keys below {COUNTERS_PREFIX} are counters, so they count as ordinary keys")
    return {key for key in keys if has_prefix(key, prefixes) or counters.get(key)}


def show_changes(
    output_format: Format,
    keys_by_action: Mapping[str, Sequence[str | bytes]],
    fields: Mapping[str, Any],
    notes: Iterable[str] = (),
) -> None:
    """List every change. JSON adds `fields`, which the real run prints too, and the other formats add `notes`."""
    json_keys = {action: list(map(key_to_json, keys)) for action, keys in keys_by_action.items()}
    rows = [(action, format_key(key)) for action, keys in keys_by_action.items() for key in keys]
    totals = ", ".join(f"{len(keys):,} to {action}" for action, keys in keys_by_action.items())
    show(output_format, {**fields, **json_keys}, ("ACTION", "KEY"), rows, map("  ".join, rows))
    if output_format is not Format.JSON:
        for text in (*notes, f"dry run: {totals}; nothing was changed"):
            print_line(text)
