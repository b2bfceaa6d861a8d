"""The Snapshot call omits its linearizable read only on a node that has no leader for longer than a failover takes."""

from types import SimpleNamespace

import pytest

from danube_raft.config import Config
from danube_raft.errors import NoLeader, Timeout
from danube_raft.etcd.api import snapshot
from danube_raft.etcd.api.records import EtcdError
from danube_raft.etcd.grpc.call import Status
from danube_raft.wire.client import REPLY_RESULT
from danube_raft.wire.cluster_operations import LeadershipPollOp, StatusOp

NO_LEADER, CATCHING_UP, SLOW_APPLY, HEALTHY = (NoLeader, 0), (NoLeader, 2), (Timeout, 2), (None, 2)
"""The error of a linearizable read, and the ID of the leader."""


class ScriptedClient:
    """Each linearizable read takes one second and uses the next condition. The last condition lasts."""

    link = SimpleNamespace(config=Config())
    is_read_only = False

    def __init__(self, conditions, monkeypatch):
        self.conditions = conditions
        self.seconds = self.leader_id = 0
        monkeypatch.setattr(snapshot, "monotonic", lambda: self.seconds)
        monkeypatch.setattr(snapshot, "POLL_INTERVAL_S", 0)

    async def request(self, node_request):
        if isinstance(node_request.operation, LeadershipPollOp):
            return (*[0] * REPLY_RESULT, self.leader_id, 1, "follower")
        if isinstance(node_request.operation, StatusOp):
            return (*[0] * REPLY_RESULT, {"read_only": self.is_read_only})
        error, self.leader_id = self.conditions[min(self.seconds, len(self.conditions) - 1)]
        self.seconds += 1
        if error is not None:
            raise EtcdError(Status.UNAVAILABLE, "unavailable", error.code)
        return ()


@pytest.mark.parametrize(
    ("conditions", "has_quorum", "seconds"),
    [
        ([HEALTHY], True, 1),
        ([NO_LEADER, NO_LEADER, CATCHING_UP, NO_LEADER, NO_LEADER, HEALTHY], True, 6),
        ([NO_LEADER], False, 3),
        ([CATCHING_UP, NO_LEADER], False, 4),
    ],
)
async def test_barrier_waits_out_a_failover(conditions, has_quorum, seconds, monkeypatch):
    client = ScriptedClient(conditions, monkeypatch)
    assert (await snapshot._catch_up_with_leader(client), client.seconds) == (has_quorum, seconds)


@pytest.mark.parametrize("condition", [CATCHING_UP, SLOW_APPLY])
async def test_lagging_node_with_a_leader_fails_the_call(condition, monkeypatch):
    with pytest.raises(EtcdError):
        await snapshot._catch_up_with_leader(ScriptedClient([condition], monkeypatch))


async def test_lagging_node_with_a_full_disk_names_the_cause(monkeypatch):
    client = ScriptedClient([SLOW_APPLY], monkeypatch)
    client.is_read_only = True
    with pytest.raises(EtcdError) as raised:
        await snapshot._catch_up_with_leader(client)
    assert "the disk of this node is full" in raised.value.text
    assert client.seconds == 1
