"""Hand-written facts for a small cluster, in the order in which a simulation would report them."""

from danube_raft.wire import local, peer
from danube_raft.wire.entry import KIND_BATCH, KIND_NOOP, NO_ORIGIN, Entry, HardState
from tests.simulator.checks.facts import (
    EntriesApplied,
    EntriesDelivered,
    MessageSent,
    NodeBooted,
    ReadIndexRequested,
    ReadIndexReturned,
    RoleReported,
    WriteIssued,
    WriteSynced,
)
from tests.simulator.checks.online import OnlineChecks


def entry(index, term, payload=b"", stamp=0):
    return Entry(index, term, KIND_BATCH if payload else KIND_NOOP, stamp, 0, NO_ORIGIN, payload)


class FactStream:
    """Facts of a cluster of three."""

    def __init__(self):
        self.checks = OnlineChecks((1, 2, 3))
        self.seqs = {1: 0, 2: 0, 3: 0}
        for node in (1, 2, 3):
            self.checks.report_fact(NodeBooted(node, 1))

    def write(self, node, *entries, state=None, truncate_from=0, sync=True):
        self.seqs[node] += 1
        write = local.Write(self.seqs[node], truncate_from, entries, state)
        self.checks.report_fact(WriteIssued(node, write))
        if sync:
            self.checks.report_fact(WriteSynced(node, write))

    def role(self, node, role, term, leader, commit=0):
        self.checks.report_fact(RoleReported(node, local.Role(role, term, leader, 0, 0, commit)))

    def send(self, sender, receiver, term, message):
        self.checks.report_fact(MessageSent(peer.Header(77, sender, receiver, term, 1), message))

    def elect(self, node, term, *entries):
        """The node and one other vote for it. It becomes leader and writes these entries."""
        self.write(node, state=HardState(term, node))
        replicas = self.checks.view.replicas
        eligible_voters = [node_id for node_id in (1, 2, 3) if replicas[node_id].hard_state.term < term]
        for voter in eligible_voters[:1]:
            self.write(voter, state=HardState(term, node))
        self.write(node, *entries)
        self.role(node, "leader", term, node)


def valid_stream():
    """Node 1 leads term 1. Entries 1 and 2 are on nodes 1 and 2 and are committed. Node 3 has only entry 1."""
    stream = FactStream()
    stream.elect(1, 1, entry(1, 1), entry(2, 1, b"x"))
    stream.write(2, state=HardState(1, 1))
    stream.send(2, 1, 1, peer.VoteReply(True))
    stream.send(1, 2, 1, peer.AppendEntries(0, 0, 0, 0, (entry(1, 1), entry(2, 1, b"x"))))
    stream.write(2, entry(1, 1), entry(2, 1, b"x"))
    stream.send(2, 1, 1, peer.AppendReply(True, 2, 0, 0, True))
    stream.checks.report_fact(EntriesDelivered(1, (entry(1, 1), entry(2, 1, b"x"))))
    stream.checks.report_fact(EntriesApplied(1, 2))
    stream.send(1, 2, 1, peer.AppendEntries(2, 1, 2, 0, ()))
    stream.checks.report_fact(ReadIndexRequested(1, 1))
    stream.checks.report_fact(ReadIndexReturned(1, 1, 2))
    stream.write(3, entry(1, 1), state=HardState(1, 0))
    stream.send(3, 1, 1, peer.AppendReply(True, 1, 0, 0, True))
    return stream
