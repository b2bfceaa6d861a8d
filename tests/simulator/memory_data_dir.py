"""The durable bootstrap state in memory: a replacement for `DataDir` in tests and in the simulator.

It has the same rules and assertions as `DataDir`. Like a disk, it outlives the node that uses it. `on_step` is called
with the name of each change, before and after the change is durable, and may raise to crash the node at that point.
"""

from danube_raft.storage.data_dir import SavedIdentity
from danube_raft.wire.entry import Configuration, unpack_configuration


class MemoryDataDir:
    """The durable bootstrap state of the node `node_id`."""

    def __init__(self, node_id, on_step=lambda _step: None):
        self._identity = SavedIdentity(node_id)
        self._bootstrap_record = None
        self._on_step = on_step
        self.boot_epoch = 0

    def read_identity(self):
        return self._identity

    def read_bootstrap_record(self):
        return self._bootstrap_record

    def save_bootstrap_record(self, bootstrap_record):
        """Record `bootstrap_record`, replacing any earlier bootstrap record."""
        assert self._identity.cluster_id == 0, "a cluster member never saves a bootstrap record"
        self._on_step("before promise")
        self._bootstrap_record = bootstrap_record
        self._on_step("after promise")

    def join_cluster(self, cluster_id):
        bootstrap_record = self._bootstrap_record
        assert bootstrap_record is None or bootstrap_record.cluster_id == cluster_id, (
            "the bootstrap record names another cluster"
        )
        assert self._identity.cluster_id in (0, cluster_id), "a node never changes its cluster"
        self._on_step("before join")
        self._identity = self._identity._replace(cluster_id=cluster_id)
        self._on_step("after join")
        return self._identity

    def read_undecided_restore(self):
        record = self._bootstrap_record
        is_undecided = record is not None and record.initialiser == self._identity.node_id and not self.boot_epoch
        return unpack_configuration(record.configuration) if is_undecided else Configuration()

    def join_sibling(self, bootstrap_record):
        assert (
            0
            != self.read_undecided_restore().backup_id
            == unpack_configuration(bootstrap_record.configuration).backup_id
        )
        self._on_step("before join")
        self._bootstrap_record = bootstrap_record
        self._identity = self._identity._replace(cluster_id=bootstrap_record.cluster_id)
        self._on_step("after join")
