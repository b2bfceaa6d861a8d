"""A recovery keeps the lineage of a cluster ID, and changes the ID."""

import pytest

from danube_raft.wire.limits import MAX_INTEGER
from danube_raft.wire.lineage import LINEAGE_COUNT, choose_recovered_id, is_same_lineage


@pytest.mark.parametrize("source_id", [0, 1, LINEAGE_COUNT, LINEAGE_COUNT + 1, 2**53 - 1 - LINEAGE_COUNT, 2**53 - 1])
@pytest.mark.parametrize("random_below", [lambda _: 0, lambda limit: limit - 1], ids=["lowest", "highest"])
def test_recovered_id_is_valid_new_and_of_the_same_lineage(source_id, random_below):
    cluster_id = choose_recovered_id(source_id, random_below)
    assert 0 < cluster_id <= MAX_INTEGER
    assert cluster_id != source_id
    assert is_same_lineage(cluster_id, source_id)
    assert not is_same_lineage(cluster_id, source_id + 1)
