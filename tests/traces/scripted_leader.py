"""One real consensus process between two scripted voters, whose links, disks and load change at random.

It reaches the rules for the choice of the leader far more often per second of CPU time than a simulated cluster does.
"""

import random

from danube_raft.node.handler import KV
from danube_raft.wire import local, peer
from tests.support.stepped.scripted_voters import UNREACHABLE_MS, follow, lead

PHASE_COUNT = 12
TRANSFER_CAUSES = (peer.OPERATOR_REQUEST, peer.SLOW_CPU, peer.SLOW_NETWORK, peer.STALLED_DISK)


def run_scripted_leader(seed, record):
    """`record(*details)` receives each event. Every transfer fails, so that node 2 stays the leader for long."""
    rng = random.Random(seed)
    peers = _elect(rng)
    node = peers.node
    _record_popped_messages(node, record)

    for _ in range(PHASE_COUNT):
        for change in rng.sample(CHANGES, rng.choice((1, 1, 2))):
            change(peers, rng)

        ends_at = node.now + rng.choice((100, 400, 1_200, 3_500, 3_500, 12_000))
        while transfer := peers.run(ends_at - node.now):
            record(node.now, "transfer", transfer, node.handler._state.core.leadership.transfer_target)
        record(node.now, "local", node.sent)

        if node.handler.report(node.now)["role"] != "leader":
            return


def _record_popped_messages(node, record):
    """The voters keep neither the receiver and the time of a message, nor the messages that follow a transfer."""
    pop_sent = node.pop_sent

    def pop_and_record(kind):
        messages = pop_sent(kind)
        for message in messages:
            record(node.now, "sent", message)
        return messages

    node.pop_sent = pop_and_record


def _elect(rng):
    if rng.random() < 0.5:
        return lead(bytes_per_ms=rng.choice((0, 0, 2_000)))

    peers = follow(reply_fields={"backoff_ms": rng.choice((0, 2_000, 8_000))})
    peers.run(2_000)
    peers.node.receive_from_peer(1, peer.TimeoutNow(rng.choice(TRANSFER_CAUSES)))
    peers.node.term += 1
    peers.node.receive_from_peer(3, peer.VoteReply(True))
    peers.node.sent.clear()
    return peers


def _heal(peers, _rng):
    peers.round_trip_ms = {1: 0, 3: 0}
    peers.between_ms = 1
    peers.disk_ms = 0
    peers.mtu_ids = ()
    peers.lagging_ids = ()
    peers.reply_fields = {}
    peers.reply_fields_by_node = {}


def _delay_links(peers, rng):
    peers.round_trip_ms = {node_id: rng.choice((0, 90, 150, 300, 700)) for node_id in (1, 3)}


def _cut_link(peers, rng):
    peers.round_trip_ms = {rng.choice((1, 3)): rng.choice((0, 0, 200))}


def _drop_large_packets(peers, rng):
    peers.mtu_ids = rng.choice(((1,), (3,), (1, 3)))


def _slow_rivals(peers, rng):
    peers.between_ms = rng.choice((1, 100, 500, UNREACHABLE_MS))
    peers.disk_ms = rng.choice((0, 0, 200, 2_000))


def _unsteady_link(peers, rng):
    peers.reply_fields_by_node = {1: {"worst_ms": rng.choice(((0, 400, 1), (0, 1, 400)))}}


def _lag(peers, rng):
    peers.lagging_ids = rng.choice(((1,), (3,)))
    peers.node.receive(KV, local.Propose(1, b"batch"))


def _change_load(peers, rng):
    peers.bytes_per_ms = rng.choice((0, 300, 2_000, 20_000))
    peers.reply_fields = {"write_wait_ms": rng.choice((0, 200, 1_500))}


def _stall_disk(peers, rng):
    peers.node.is_disk_stalled = rng.random() < 0.4
    peers.node.receive(KV, local.Propose(1, b"batch"))


def _pause(peers, rng):
    for _ in range(rng.choice((1, 2, 5))):
        peers.node.now += rng.choice((120, 180, 250, 400, 900))
        peers.node.tick()


CHANGES = (
    _heal, _heal, _heal, _delay_links, _delay_links, _cut_link, _drop_large_packets, _slow_rivals, _unsteady_link, _lag,
    _change_load, _stall_disk, _pause,
)  # fmt: skip
