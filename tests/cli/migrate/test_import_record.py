"""The record of an import, in a store that its past versions have filled."""

from types import SimpleNamespace

import pytest

from danube_raft import Key, MetadataStore
from danube_raft.errors import NoSpace
from danube_raft_cli.migrate.import_record import ImportRecord
from tests.support.nodes.real_node import embedded_node

SOURCE = SimpleNamespace(cluster_id=lambda: 1, revision=lambda: 1, servers=["etcd:2379"])


@pytest.mark.slow
@pytest.mark.parametrize("has_other_client", [False, True])
def test_full_store_is_compacted_only_if_its_history_is_imported(tmp_path, has_other_client):
    with embedded_node(tmp_path, quota_bytes=1 << 20) as node, MetadataStore(node.endpoint, raw=True) as store:
        if has_other_client:
            store.put("/other", b"")
        record, steps = ImportRecord(SOURCE, store), [Key("/a").put(bytes(600_000))]
        for _ in range(2):
            record.commit(steps)
        if has_other_client:
            with pytest.raises(NoSpace):
                record.commit(steps)
        else:
            record.commit(steps)
