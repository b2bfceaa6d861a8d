"""Retention of the history by age and by revisions."""

import random
from dataclasses import replace

import pytest

from danube_raft.config import Config, load
from danube_raft.errors import ConfigInvalid
from danube_raft.kv import history
from danube_raft.node.kv_server.cleanup import retention
from danube_raft.node.kv_server.cleanup.retention import MAX_SAMPLES, check_interval_ms, effective_max_events
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster
from tests.support.stepped.stepped_node import SteppedNode
from tests.support.suite.seeds import series

AGE_MS = 6_000
CHECK_MS = 500
DAY_MS = 86_400_000
CONFIG = replace(Config(), history_check_ms=CHECK_MS, heartbeat_ms=300, digest_ms=0)
WARNING = "compacted before its configured retention"


def is_cut_short(node):
    return node.kv.report(node.now)["history_cut_short"]


def write(node, count, value=b""):
    for number in range(count):
        node.call("put", f"/k{number % 3}", value)


class RetentionModel:
    """A cluster under faults, and the true time at which each revision first existed on any node."""

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.age_ms, self.revision_count = rng.choice([(AGE_MS, 0), (AGE_MS, 0), (0, 7), (AGE_MS, 7)])
        self.config = replace(
            CONFIG,
            history_retention_ms=self.age_ms,
            history_retention_revisions=self.revision_count,
            snapshot_log_bytes=rng.choice((1_024, 1 << 20)),
        )
        self.cluster = SteppedCluster([MemoryNode(node_id, self.config, 1_000) for node_id in (1, 2, 3)], 1_000)
        self.created_at = {}
        self._step = self.cluster.step
        self.cluster.step = self._step_and_check

    def _step_and_check(self):
        is_busy, now = self._step(), self.cluster.now
        histories = [node.machine.history for node in self.cluster.running_nodes()]
        for revision in range(len(self.created_at), max(each.revision for each in histories) + 1):
            self.created_at[revision] = now
        if compacted := max(each.compaction_revision for each in histories):
            # etcd's clients can read the next revision. It must have been current at the start of the retention.
            assert now - self.created_at[compacted + 1] >= self.age_ms, f"revision {compacted} is too young"
            assert compacted + 1 <= max(self.created_at) - self.revision_count
        return is_busy

    def restart(self, node_id):
        node = self.cluster.nodes[node_id]
        node.close()
        self.cluster.nodes[node_id] = MemoryNode(node_id, self.config, self.cluster.now, node.surviving_disk())

    def run_random_step(self):
        cluster, rng = self.cluster, self.rng
        node = cluster.nodes[rng.choice((1, 2, 3))]
        action = rng.choices(("write", "restart", "restart all", "partition", "clock", "pause"), (24, 2, 1, 3, 3, 1))[0]
        if action == "write":
            for number in range(rng.randint(1, 4)):
                node.send("put", f"/k{number}", b"", timeout_ms=2_000)
        elif action.startswith("restart"):
            for node_id in (1, 2, 3) if action == "restart all" else (node.node_id,):
                self.restart(node_id)
        elif action == "partition":
            cluster.partitioned = set() if cluster.partitioned else {(cluster.leader() or node).node_id}
        elif action == "clock":
            node.wall_ms += rng.choice((-1, 1)) * 30 * DAY_MS
        else:
            cluster.now += rng.randint(1, 2 * AGE_MS)
        cluster.advance(rng.choice((1, 100, 700, 1_500)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(3, long=40))
def test_retention_matches_model_under_faults(seed):
    model = RetentionModel(seed)
    cluster = model.cluster
    cluster.await_leader()
    for _ in range(70):
        model.run_random_step()
    cluster.partitioned = set()
    cluster.advance(5_000)
    leader = cluster.await_leader()
    for _ in range(10):
        assert cluster.call(leader, "put", "/last", b"")[0] == 0
    cluster.advance(model.age_ms + 3 * CHECK_MS)
    retained = leader.machine.history
    assert retained.compaction_revision == retained.revision - model.revision_count - 1
    assert not any(is_cut_short(node) for node in cluster.running_nodes())


def test_failover_does_not_restart_the_retention():
    config = replace(CONFIG, history_retention_ms=5 * AGE_MS)
    cluster = SteppedCluster([MemoryNode(node_id, config, 1_000) for node_id in (1, 2, 3)], 1_000)
    old_leader = cluster.await_leader()
    revision = [cluster.call(old_leader, "put", "/a", b"")[1] for _ in range(3)][-1]
    expires_at = cluster.now + 5 * AGE_MS + 3 * CHECK_MS
    cluster.advance(2 * AGE_MS)
    cluster.down.add(old_leader.node_id)
    leader = cluster.await_leader()
    cluster.advance(expires_at - cluster.now)
    assert leader.machine.history.compaction_revision == revision - 1


@pytest.mark.parametrize(
    "settings",
    [{"history_retention_ms": DAY_MS}, {"history_retention_revisions": 1_000}, {"history_max_events": 0}],
)
def test_event_limit_does_not_cut_a_retention_short(settings):
    node = SteppedNode(replace(CONFIG, **{"history_max_events": 10, **settings}))
    write(node, 40)
    node.advance(3 * CHECK_MS)
    assert node.machine.history.compaction_revision == 0
    assert effective_max_events(replace(Config(), **settings)) > Config().history_max_events


def test_expired_history_is_compacted_in_bounded_steps(monkeypatch):
    monkeypatch.setattr(history, "MAX_EVENTS_PER_COMPACTION", 3)
    node = SteppedNode(replace(CONFIG, history_retention_revisions=1, history_check_ms=AGE_MS))
    node.advance(1_000)
    write(node, 10)
    node.call("txn", (), tuple(("put", f"/t{number}", b"") for number in range(5)))
    write(node, 2)
    targets = []
    node.machine.history.before_compaction = targets.append
    node.advance(2 * AGE_MS)
    assert targets == [4, 7, 10, 11, 12]


@pytest.mark.parametrize("settings", [{"history_retention_ms": AGE_MS}, {"history_retention_revisions": 30}])
def test_byte_limit_cuts_retention_short_visibly(settings, caplog):
    node = SteppedNode(replace(CONFIG, history_max_bytes=20_000, **settings))
    node.advance(1_000)
    for _ in range(3):
        write(node, 20, bytes(2_000))
        node.advance(CHECK_MS)
        assert node.machine.history.event_bytes <= 25_000
        assert is_cut_short(node)
    assert caplog.text.count(WARNING) == 1
    write(node, 31)
    node.advance(AGE_MS + 2 * CHECK_MS)
    assert not is_cut_short(node)


def test_byte_limit_without_a_retention_is_no_warning(caplog):
    node = SteppedNode(replace(CONFIG, history_max_bytes=20_000, history_max_events=0))
    write(node, 40, bytes(2_000))
    node.advance(CHECK_MS)
    assert 20_000 - 2_500 <= node.machine.history.event_bytes <= 25_000
    assert WARNING not in caplog.text


def test_large_revisions_outlast_the_limits_for_a_bounded_time(monkeypatch):
    monkeypatch.setattr(retention, "LARGE_REVISION_BYTES", 10_000)
    monkeypatch.setattr(retention, "LARGE_REVISION_GRACE_MS", 2 * CHECK_MS)
    node = SteppedNode(replace(CONFIG, history_max_bytes=2_000))
    for _ in range(12):
        write(node, 1, bytes(10_000))
        node.advance(CHECK_MS)
        assert 1 <= len(node.machine.history.events) <= 5
    node.advance(5 * CHECK_MS)
    assert not node.machine.history.events


@pytest.mark.parametrize(
    ("deleted_mib", "apply_ms", "grace_ms"),
    [(7, 900, 0), (32, 10, 1_025), (900, 10, 15_000), (32, 900, 7_200), (32, 9_000, 60_000)],
)
def test_grace_of_a_delete_grows_with_its_size_and_duration(deleted_mib, apply_ms, grace_ms):
    versions = history.History()
    versions.put(None, ("/a", b"", 2, 2, 1, 0, 0))
    grace = retention.DeleteGrace(versions)
    versions.delete(["/a"], 3)
    versions.reclaimable_bytes = deleted_mib << 20
    grace.observe(versions, 0, apply_ms)
    grace.observe(versions, apply_ms + grace_ms - 1, 0)
    assert grace.limit_compaction(versions, 3) == (2 if grace_ms else 3)
    grace.observe(versions, apply_ms + grace_ms, 0)
    assert grace.limit_compaction(versions, 3) == 3


def test_check_interval_bounds_delay_and_sample_count():
    intervals = [check_interval_ms(Config(history_retention_ms=age_ms)) for age_ms in (0, 60_000, DAY_MS, 365 * DAY_MS)]
    assert intervals == [300_000, 6_000, 300_000, 365 * DAY_MS // MAX_SAMPLES]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"history_retention_ms": 24}, "specify a unit"),
        ({"history_max_events": 9}, "at least 10"),
        ({"history_retention_ms": DAY_MS, "history_max_events": 500}, "has no effect"),
        ({"history_retention_revisions": 5, "history_max_events": 500}, "has no effect"),
    ],
)
def test_surprising_settings_are_rejected(settings, message):
    with pytest.raises(ConfigInvalid, match=message):
        load(flags=settings)
