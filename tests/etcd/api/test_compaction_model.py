"""etcd's Compact against a model, in a store that keeps running out of space.

- Nothing is compacted unless a client asks for it, and nothing above the revision that the client names.
- That revision itself is compacted only if the store lacks space. It then holds no value that etcd would have freed.
"""

import random
from itertools import pairwise

import pytest

from danube_raft.config import MIB
from danube_raft.errors import Compacted, NoSpace
from danube_raft.etcd.api import kv, messages
from danube_raft.etcd.api.records import EtcdError
from danube_raft.kv.limits import QUOTA_BYTES_PER_VERSION
from danube_raft.node.handler import LOG
from danube_raft.wire.client import REPLY_NODE_ID, REPLY_STATUS
from danube_raft.wire.local import FreeSpace
from danube_raft.wire.records import KEY, VALUE
from tests.support.stepped.stepped_node import SteppedNode
from tests.support.suite.seeds import series

KEYS = [f"/{folder}/{number}" for folder in "ab" for number in range(3)]
QUOTAS_BYTES = 1_000, 2_000
"""Far below the lowest quota that a client can set, so that small values fill the store."""
STEP_COUNT = 120


class Model:
    """Every state that the store has had, by revision."""

    def __init__(self):
        self.states = [{}, {}]
        self.compaction_revision = 0
        self.quota_bytes = QUOTAS_BYTES[0]
        self.is_disk_low = False

    @property
    def revision(self):
        return len(self.states) - 1

    @property
    def used_bytes(self):
        states = self.states[self.compaction_revision :]
        versions = list(states[0].items())
        for before, after in pairwise(states):
            versions += [(key, after.get(key, b"")) for key in before | after if before.get(key) != after.get(key)]
        return sum(QUOTA_BYTES_PER_VERSION + len(key) + len(value) for key, value in versions)

    @property
    def lacks_space(self):
        return self.is_disk_low or self.used_bytes >= self.quota_bytes

    def write(self, state):
        if state != self.states[-1]:
            self.states.append(state)

    def compact(self, revision):
        """Returns the outcome."""
        if revision > self.revision:
            return "future"
        before = self.compaction_revision
        if self.lacks_space and revision > max(before, 1):
            self.compaction_revision = revision
            return "last revision"
        self.compaction_revision = max(before, revision - 1)
        return "compacted" if 0 < before == self.compaction_revision else "earlier revisions"


def serve_compact(node, revision):
    """Run the port's procedure on the node. Returns the text of its error, or None."""
    procedure, reply = kv.compact(messages.CompactionRequest(revision=revision)), None
    try:
        while True:
            operation, consistency, *_ = procedure.send(reply)
            request_id = node.send(operation.declaration.name, *operation.to_wire(), consistency=consistency)
            node.settle()
            while not (replies := node.pop_replies(request_id)):
                node.advance(10)
            (reply,) = replies
            assert reply[REPLY_STATUS] == 0
    except StopIteration:
        return None
    except EtcdError as error:
        return str(error)


def take_step(rng, node, model, outcomes):
    state, action = model.states[-1], rng.random()
    if action < 0.4:
        key, value = rng.choice(KEYS), rng.randbytes(rng.choice((8, 200, 500)))
        assert node.call("put", key, value)[0] == (NoSpace.code if model.lacks_space else 0)
        if not model.lacks_space:
            model.write(state | {key: value})
    elif action < 0.6:
        prefix = rng.choice(KEYS)[: rng.choice((1, 3, 4, 4))]
        assert node.call("delete_prefix", prefix)[0] == 0
        model.write({key: value for key, value in state.items() if not key.startswith(prefix)})
    elif action < 0.85:
        revision = max(0, model.revision + rng.choice((1, 0, 0, 0, 0, -1, -3)))
        outcome, error = model.compact(revision), serve_compact(node, revision)
        assert outcome in error if outcome in ("future", "compacted") else error is None
        outcomes.add(outcome)
    elif action < 0.9:
        node.machine.stored_quota_bytes = model.quota_bytes = rng.choice(QUOTAS_BYTES)
    elif action < 0.95:
        model.is_disk_low = rng.random() < 0.3
    else:
        revision = max(1, model.revision - 1)
        assert node.call("compact", revision)[0] == (Compacted.code if revision < model.compaction_revision else 0)
        model.compaction_revision = max(model.compaction_revision, revision)


@pytest.mark.parametrize("seed", series((0, 1, 112), long=200))
def test_compaction_frees_space_and_drops_only_the_named_history(seed):
    rng, node, model, outcomes = random.Random(seed), SteppedNode(), Model(), set()
    node.advance(3_000)
    node.machine.stored_quota_bytes = model.quota_bytes
    for _ in range(STEP_COUNT):
        take_step(rng, node, model, outcomes)
        node.advance(rng.choice((0, 0, 150)))
        node.consensus.receive(LOG, FreeSpace(MIB if model.is_disk_low else 1 << 40), node.now)
        node.settle()
        assert node.machine.quota_used_bytes == model.used_bytes
        for revision in range(max(1, model.compaction_revision - 1), model.revision + 1):
            status, _, records, *_ = node.call("range", "/", None, None, revision)
            if revision < model.compaction_revision:
                assert status == Compacted.code
            else:
                assert {record[KEY]: record[VALUE] for record in records} == model.states[revision]
    node.close()
    assert outcomes & {"last revision", "earlier revisions"}


@pytest.mark.parametrize(
    ("low_nodes", "compaction_revision"), [(["other follower"], 3), (["this follower"], 3), (["leader"], 4)]
)
def test_low_disk_of_a_follower_keeps_the_named_revision(monkeypatch, low_nodes, compaction_revision):
    node, parse_status = SteppedNode(), kv.parse_status
    node.advance(3_000)
    for _ in range(4):
        node.call("put", "/a", b"")

    def parse_status_of_follower(reply):
        node_ids = {"this follower": reply[REPLY_NODE_ID], "other follower": 1001, "leader": 1002}
        low_node_ids = [node_ids[name] for name in low_nodes]
        return parse_status(reply) | {"leader_id": node_ids["leader"], "low_space_node_ids": low_node_ids}

    monkeypatch.setattr(kv, "parse_status", parse_status_of_follower)
    assert serve_compact(node, 4) is None
    assert node.machine.history.compaction_revision == compaction_revision
    node.close()
