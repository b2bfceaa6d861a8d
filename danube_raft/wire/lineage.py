"""The lineage of a cluster: the part of its ID that every recovery keeps.

A bootstrap chooses all 53 bits of a cluster ID at random. `node recover` keeps the low 26 bits of the cluster whose
state it uses, and chooses only the others. The header of any reply therefore shows whether a cluster descends from the
same bootstrap as another, after any number of recoveries and from any kind of backup. Two unrelated clusters share a
lineage with a probability of 1 in 67 million, and two recoveries an ID with 1 in 134 million.

Clients of release 0.12.0 follow any cluster of their lineage. That includes another restore of the same backup, so
later clients read what a cluster replaces instead (`client/core/cluster.py`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

LINEAGE_COUNT: Final = 1 << 26
_IDS_PER_LINEAGE: Final = 1 << 27


def is_same_lineage(cluster_id: int, other_id: int) -> bool:
    """Whether one cluster is a recovery of the other, or both are recoveries of a third."""
    return cluster_id % LINEAGE_COUNT == other_id % LINEAGE_COUNT


def choose_recovered_id(source_id: int, random_below: Callable[[int], int]) -> int:
    """Return a nonzero ID in the lineage of `source_id` that differs from it."""
    cluster_id = source_id % LINEAGE_COUNT + LINEAGE_COUNT * (1 + random_below(_IDS_PER_LINEAGE - 2))
    return cluster_id + LINEAGE_COUNT if cluster_id == source_id else cluster_id
