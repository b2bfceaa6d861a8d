"""The procedures that change the members.

Each trial needs a new cluster, so a fake node relays the requests of the real commands to a stepped cluster. The hosts
1 to 3 are its voters, and have their numbers as node IDs. The nodes on the hosts 4 and 5 wait to be added.
"""

from danube_raft import errors
from danube_raft.wire.entry import LEARNER, VOTER
from tests.cli.procedures.procedure import Procedure, Trial
from tests.support.stepped.etcd_member_cluster import EtcdMemberCluster

REPLACE = "members add host4:2380 --replace host3:2380"


class RelayedCluster(EtcdMemberCluster):
    """Time passes only while the cluster serves a request."""

    def __init__(self):
        super().__init__(seed_nodes=tuple(f"host{host}:2380" for host in (1, 2, 3)))
        self.waiting_hosts = {"host4:2380": 4, "host5:2380": 5}
        self.change("transfer", 1)

    def serve(self, *arguments):
        code, _, result, *_ = self.call(self.until(self.newest_leader), "change_members", *arguments)
        if code:
            return errors.from_wire(code, result)
        if not result["node_id"] and result["raft_addr"] in self.waiting_hosts:
            # A stepped node has no bootstrap phase, so it starts when the leader would invite it.
            self.start(self.waiting_hosts.pop(result["raft_addr"]))
        self.advance(300)
        return (result,)

    def read_state(self):
        return self.configuration, self.until(self.newest_leader).node_id

    def has_members(self, voters, learners):
        """Whether the members are exactly the running nodes of these hosts."""
        hosts = {node.node_id: host for host, node in self.node_by_host.items() if node.node_id not in self.down}
        kinds = {hosts.get(member.node_id): member.kind for member in self.configuration.members}
        return kinds == dict.fromkeys(voters, VOTER) | dict.fromkeys(learners, LEARNER)


def swap_disk(cluster):
    cluster.down.add(3)
    cluster.waiting_hosts["host3:2380"] = 3


def row(name, voters, *missing_targets, learners=(), leader=None, given=(), command=None):
    """`name` is the command line, unless there is a `command`. The steps in `given` run before the trial."""

    def prepare(node, run_fake, monkeypatch):
        cluster = RelayedCluster()
        monkeypatch.setattr(node, "_change_members", cluster.serve)
        monkeypatch.setattr("danube_raft.client.core.operation.MEMBER_CHANGE_POLL_INTERVAL_MS", 0)
        monkeypatch.setenv("DANUBE_RAFT_TIMEOUT", "20s")
        for step in given:
            if callable(step):
                step(cluster)
            else:
                assert run_fake(*step.split()).code == 0

        def is_intended():
            return cluster.has_members(voters, learners) and leader in (None, cluster.read_state()[1])

        yield Trial([command or name], cluster.read_state, is_intended, missing_targets)

    return Procedure(
        name, prepare, bool(missing_targets), max_interruptions=4 if name == REPLACE else 1, may_reject_repetition=False
    )


PROCEDURES = [
    row("members add host4:2380", {1, 2, 3, 4}, "members add host4"),
    row(
        REPLACE,
        {1, 2, 4},
        "members add host4:2380 --replace typo:2380",
        "members add host4:2380 --replace 99",
        "members add host4:2380 --replace host4:2380",
        "members add host2:2380 --replace host3:2380",
        "members add host3:2380 --replace host3:2380",
        "members add host3:2380 --replace 3",
        "members add host1:2380 --replace HOST1:2380",
    ),
    row("members add --replace of the leader", {2, 3, 4}, command="members add host4:2380 --replace 1"),
    row("members add --replace by client address", {1, 2, 4}, command="members add host4:2380 --replace host3:7750"),
    row("members add --replace after a removal", {1, 2, 4}, given=["members remove 3"], command=REPLACE),
    row(
        "members add --replace after another replacement",
        {1, 4, 5},
        "members add host5:2380 --replace host3:2380",
        given=[REPLACE],
        command="members add host5:2380 --replace host2:2380",
    ),
    row(
        "members add --replace of the only voter by a learner",
        {2},
        given=["members remove 3", "members demote 2"],
        command="members add host2:2380 --replace 1",
    ),
    row("members add host3:2380 --replace host3:2380", {1, 2, 3}, given=[swap_disk]),
    row("members add host3:2380 --replace 3", {1, 2, 3}, given=[swap_disk]),
    row("members remove host3:2380", {1, 2}, "members remove typo:2380", "members remove 99 --force"),
    row("members remove host3:7750", {1, 2}, "members remove typo:7750"),
    row("members demote 3", {1, 2}, "members demote 99", learners={3}),
    row("members promote 3", {1, 2, 3}, "members promote 99", given=["members demote 3"]),
    row("members transfer 2", {1, 2, 3}, "members transfer 99", leader=2),
]
