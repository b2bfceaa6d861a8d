"""The features that `scripts/bench features` times, and the sizes that a seed draws for them.

Each feature has a small and a large size. A size depends only on the seed and on its feature, so a run of a few
features has the same rows as the whole table.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import NamedTuple

from danube_raft.wire.limits import DEFAULT_MAX_TXN_STEPS

Bounds = tuple[int, int]
"""The lowest and the highest size that may be drawn."""

GROWTH = 10
"""The factor by which `--tenfold` multiplies the large size."""
ONE, SEVERAL = (1, 1), (8, 12)
SMALL_STORE_KEYS, LARGE_STORE_KEYS = (500, 1_500), (45_000, 55_000)
VALUE_BYTES = (180, 220)
MAX_STEPS = DEFAULT_MAX_TXN_STEPS
MAX_REQUEST_BYTES = 1_500_000
"""A little below etcd's default limit."""
STORED_KEYS, LISTED_KEYS, CLIENTS = "keys in the store", "keys read", "concurrent clients"
SAMPLE_READERS = ("list", "list-keys", "list-old", "count", "watch-backlog", "mirror")
"""The features for which a driver may need a prefix with exactly `size` keys."""
ETCD_SYNC_PERIOD_S = 0.1
"""etcd serves the watches that have a backlog on a timer with this period."""
PAUSE_COUNT = 4


class Feature(NamedTuple):
    """One operation, and what its size counts."""

    operation: str
    unit: str
    small: Bounds
    large: Bounds
    limit: int | None = None
    """The highest size that the stores accept by default."""
    min_seconds: float = 0
    """The length of the shortest measurement that is fair."""


def _with_clients(operation: str) -> Feature:
    return Feature(operation, CLIENTS, ONE, SEVERAL)


def _with_range(operation: str) -> Feature:
    return Feature(operation, LISTED_KEYS, (50, 150), (7_000, 13_000))


def _with_value(operation: str) -> Feature:
    return Feature(operation, "value bytes", (2_000, 6_000), (100_000, 300_000), MAX_REQUEST_BYTES)


def _with_steps(operation: str) -> Feature:
    return Feature(operation, "steps", (3, 8), (80, 120), MAX_STEPS)


def _with_store(operation: str) -> Feature:
    return Feature(operation, STORED_KEYS, SMALL_STORE_KEYS, LARGE_STORE_KEYS)


FEATURES = {
    "get": _with_clients("a linearizable get"),
    "get-serializable": _with_clients("a local get"),
    "put": _with_clients("a put"),
    "put-value": _with_value("a put of a large value"),
    "get-value": _with_value("a get of a large value"),
    "list": _with_range("list the first data keys"),
    "list-keys": _with_range("list them without values"),
    "list-old": _with_range("list them at an old revision"),
    "count": _with_range("count them"),
    "list-limit": Feature("list all data keys with a limit", LISTED_KEYS, (5, 20), (300, 700)),
    "pages": Feature("read data keys in pages of 500", LISTED_KEYS, (1_000, 2_000), (20_000, 40_000)),
    "txn-gets": _with_steps("a transaction of gets"),
    "txn-puts": _with_steps("a transaction of puts"),
    "update": Feature("read a key, and write it back if it is unchanged", "value bytes", (100, 300), (3_000, 5_000)),
    "delete-prefix": Feature("delete a prefix", "keys", (50, 150), (2_000, 4_000)),
    "lease": Feature("grant a lease, put its keys in a transaction, revoke it", "keys", (1, 3), (50, 100), MAX_STEPS),
    "renew": _with_clients("renew the client's lease"),
    # On etcd, a contender's watch starts at the current revision, so a handover may wait for the timer of backlogs.
    "lock": Feature("acquire and release a lock", "contenders", ONE, SEVERAL),
    "elect": Feature("campaign and resign", "contenders", ONE, (3, 5)),
    "watch-new": Feature("establish watches on different keys", "watches", (10, 30), (700, 1_300)),
    "watch-event": Feature("a put, until all watchers have its event", "watchers", ONE, (70, 130)),
    "watch-backlog": Feature(
        "watch from an old revision until caught up",
        "events",
        (50, 150),
        (3_000, 6_000),
        # On etcd, a pause and its operation take one period, so the last pause begins within this time.
        min_seconds=(PAUSE_COUNT - 0.5) * ETCD_SYNC_PERIOD_S,
    ),
    "mirror": Feature("list a prefix and watch it, until the copy is current", "keys", (50, 150), (5_000, 10_000)),
    "members": _with_clients("list the members"),
    "status": _with_clients("read a node's status"),
    "snapshot": _with_store("download a snapshot in etcd's format"),
    "export": _with_store("write all data keys as JSON"),
    "backup": _with_store("save a snapshot in the store's own format"),
    "restore": _with_store("create a node's data from a backup"),
    "start": Feature("start a single node, until it serves a get", STORED_KEYS, (0, 0), LARGE_STORE_KEYS),
    "import": Feature("put the keys of a JSON file", "keys", SMALL_STORE_KEYS, (15_000, 25_000)),
}


class Case(NamedTuple):
    """A feature at one size, on a store with `data_keys` keys."""

    feature: str
    size: int
    data_keys: int

    @property
    def has_concurrent_clients(self) -> bool:
        """Whether several clients repeat the operation independently."""
        return FEATURES[self.feature].unit == CLIENTS and self.size > 1

    @property
    def exceeds_limit(self) -> bool:
        """Whether a store with default settings would reject the operation."""
        limit = FEATURES[self.feature].limit
        return limit is not None and self.size > limit


def _draw(seed: int, name: str, bounds: Bounds) -> int:
    return random.Random(f"{seed} {name} {bounds}").randint(*bounds)


def draw_value_bytes(seed: int) -> int:
    """The size of an ordinary value."""
    return _draw(seed, "value", VALUE_BYTES)


def draw_pauses(seed: int, job_number: int) -> list[float]:
    """Pauses in seconds that are spread evenly over the period of etcd's timer, from a random offset.

    Without a pause, an operation would begin just after the timer has ended the one before, and wait a whole period.
    A user waits half of it on average. Independent draws would need many more operations to approach that mean.
    """
    offset = random.Random(f"{seed} pauses {job_number}").random()
    return [(offset + index) * ETCD_SYNC_PERIOD_S / PAUSE_COUNT for index in range(PAUSE_COUNT)]


def _draw_sizes(seed: int, name: str, is_tenfold: bool) -> tuple[int, int]:
    feature = FEATURES[name]
    drawn_name = STORED_KEYS if feature.unit == STORED_KEYS else name
    large = _draw(seed, drawn_name, feature.large)
    if is_tenfold:
        return large, large * GROWTH
    return _draw(seed, drawn_name, feature.small), large


def _build_case(seed: int, name: str, size: int) -> Case:
    unit = FEATURES[name].unit
    usual_keys = _draw(seed, STORED_KEYS, LARGE_STORE_KEYS)
    if unit == STORED_KEYS:
        return Case(name, size, size)
    if unit == LISTED_KEYS:
        return Case(name, size, max(size, usual_keys))
    return Case(name, size, usual_keys)


def draw_cases(seed: int, names: Iterable[str], is_tenfold: bool = False) -> list[Case]:
    """Two cases of each feature, in the order in which they must run.

    The store only grows. Features that copy it come first, because etcd's file keeps the space of deleted keys.
    """
    cases = [_build_case(seed, name, size) for name in names for size in _draw_sizes(seed, name, is_tenfold)]
    return sorted(cases, key=lambda case: (case.data_keys, FEATURES[case.feature].unit != STORED_KEYS))
