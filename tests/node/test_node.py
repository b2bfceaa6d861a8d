"""A complete node, stepped manually: writes, reads, time, power loss and bad input as seen by clients."""

import random
from dataclasses import replace

import msgpack
import pytest

from danube_raft import errors
from danube_raft.config import Config
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.node.handler import (
    CLIENTS,
    CONSENSUS,
    INTERNAL_IDENTITY_PREFIX,
    KV,
    LOG,
    ClientDisconnected,
    FromClient,
    FromPeer,
)
from danube_raft.node.kv_server.data.watches import OVERFLOW_ERROR_RETRY_MS
from danube_raft.wire import local, peer
from danube_raft.wire.client import pack_request
from danube_raft.wire.codec import pack
from tests.support.stepped.stepped_node import CLUSTER_ID, ENVELOPE, NODE_ID, SteppedNode
from tests.support.suite.seeds import series

DAY_MS = 86_400_000


def ready_node():
    """A node that has raised its feature level, and proposes nothing further of its own."""
    node = SteppedNode(replace(Config(), digest_ms=0))
    node.advance(1_000)
    assert node.kv.ready
    node.sent.clear()
    return node


@pytest.mark.slow
def test_single_node_reports_itself_as_leader():
    node = ready_node()
    status = node.call("status")[2]
    assert node.open
    assert (status["role"], status["leader_id"], status["node_id"]) == ("leader", NODE_ID, NODE_ID)
    assert status["applied_index"] == status["commit_index"] == status["durable_index"] == status["last_index"] > 0
    (member,) = node.call("members")[2]
    assert (member["node_id"], member["kind"], member["is_leader"]) == (NODE_ID, "voter", True)


def test_put_is_acknowledged_only_after_fsync():
    node = SteppedNode()
    number = node.send("put", "/a", b"1")
    node.paused = {LOG}
    node.settle()
    assert node.pop_replies(number) == []
    node.paused = set()
    node.settle()
    assert len(node.pop_replies(number)) == 1


def test_client_port_opens_after_log_replay():
    node = SteppedNode(replace(Config(), read_log_max_bytes=1_024, log_cache_bytes=1 << 20))
    for number in range(50):
        node.call("put", f"/k{number}", b"v" * 300)
    node.power_loss()
    assert node.open
    assert node.call("range", "/k", None, None, None, False, True)[5] == 50


# ---------------------------------------------------------------- writes are applied exactly once


def test_retried_write_returns_its_first_result():
    node = SteppedNode()
    session = {"client_id": 9, "serial": 1, "low_water": 1}
    first = node.call("put", "/a", b"1", **session)
    node.call("put", "/a", b"2")
    assert (
        node.call("put", "/a", b"1", **session)[:1] + node.call("put", "/a", b"1", **session)[2:]
        == first[:1] + first[2:]
    )
    assert node.call("get", "/a")[2][1] == b"2"
    node.power_loss()
    assert node.call("put", "/a", b"1", **session)[2:] == first[2:], "sessions are part of the log"


def test_retried_failed_write_returns_same_error():
    node = SteppedNode()
    for _ in range(2):
        response = node.call("compact", 9, client_id=5, serial=1)
        assert response == (errors.FutureRevision.code, 1, "the store is at revision 1", 1)


def test_batch_proposed_twice_is_applied_once():
    node = ready_node()
    number = node.send("put", "/a", b"1")
    node.paused = {LOG}
    node.settle()
    node.advance(2 * node.config.propose_retry_ms)
    assert node.sent[local.Propose] >= 2
    node.paused = set()
    node.settle()
    ((*_, version, _),) = node.pop_replies(number)
    assert version == 1
    assert node.call("get", "/a")[2][4] == 1
    assert node.sent[local.Write] == 1, "a batch is appended only once per term"


def test_proposed_write_fails_with_uncertain_error_at_deadline():
    node = SteppedNode()
    number = node.send("put", "/a", b"1", timeout_ms=300)
    node.paused = {LOG}
    node.settle()
    node.advance(400)
    ((_, _, status, *_),) = node.pop_replies(number)
    assert status == errors.Uncertain.code
    node.paused = set()
    node.settle()
    assert node.pop_replies(number) == [], "a request gets only one response"
    assert node.call("get", "/a")[2][1] == b"1"


def test_sole_voter_with_hung_disk_fails_writes_and_serves_reads():
    node = SteppedNode()
    node.send("put", "/a", b"1", timeout_ms=60_000)
    node.paused = {LOG}
    node.settle()
    node.advance(node.config.election_max_ms + 2 * node.config.heartbeat_ms)
    assert (node.status()["role"], node.status()["writes_stalled"]) == ("leader", True)
    number = node.send("put", "/b", b"1", timeout_ms=100)
    node.settle()
    node.advance(200)
    ((_, _, status, *_),) = node.pop_replies(number)
    assert status == errors.Uncertain.code
    assert node.call("get", "/a", consistency="linearizable")[::2] == (0, None)
    node.paused = set()
    node.advance(1_000)
    assert node.status()["role"] == "leader"
    assert node.call("get", "/a")[2][1] == b"1"
    assert node.call("get", "/b")[2][1] == b"1"


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(10, long=150))
def test_power_losses_lose_no_acknowledged_write(seed):
    """Power fails between any two iterations, and a random part of the unsynced data survives."""
    rng = random.Random(seed)
    node = SteppedNode(seed=seed)
    acknowledged = {}
    sent = {}
    for value in range(120):
        key = f"/k{rng.randrange(5)}"
        sent[node.send("put", key, b"%d" % value)] = (key, value)
        for _ in range(rng.randrange(6)):
            node.step(rng.choice([LOG, CONSENSUS, KV]))
        for number in list(sent):
            for reply in node.pop_replies(number):
                assert reply[2] == 0
                written_key, written_value = sent.pop(number)
                acknowledged[written_key] = max(acknowledged.get(written_key, -1), written_value)
        if rng.random() < 0.1:
            sent.clear()
            node.power_loss(rng.randrange(3))
            for written_key, written_value in acknowledged.items():
                assert int(node.call("get", written_key)[2][1]) >= written_value
    assert len(acknowledged) == 5


def test_failed_disk_write_is_never_acknowledged():
    node = SteppedNode()
    node.disk.database.fail_next_write()
    number = node.send("put", "/a", b"1")
    with pytest.raises(errors.DiskFailed):
        node.settle()
    assert node.pop_replies(number) == []


# ---------------------------------------------------------------- time


def test_ttl_key_expires_on_time_with_one_event():
    node = SteppedNode()
    watch = node.send("watch", "/broker")
    node.call("put_with_ttl", "/broker/1", b"x", 1_000)
    node.advance(999)
    assert node.call("get", "/broker/1")[2] is not None
    node.advance(2 + node.config.expiry_check_ms)
    assert node.call("get", "/broker/1")[2] is None
    assert [(kind, key) for kind, key, _ in node.events(watch)] == [(0, "/broker/1"), (1, "/broker/1")]


def test_ttl_renewal_keeps_key_and_version():
    node = SteppedNode()
    for _ in range(5):
        assert node.call("put_with_ttl", "/broker/1", b"x", 1_000)[0] == 0
        node.advance(700)
    assert node.call("get", "/broker/1")[2][4] == 1
    node.advance(1_000)
    assert node.call("get", "/broker/1")[2] is None


@pytest.mark.parametrize("jump_ms", [DAY_MS, -DAY_MS])
def test_wall_clock_jump_does_not_affect_ttl(jump_ms):
    node = SteppedNode()
    node.call("put_with_ttl", "/t", b"x", 1_000)
    node.wall_ms += jump_ms
    node.call("put", "/other", b"y")
    node.advance(900)
    assert node.call("get", "/t")[2] is not None
    node.advance(300)
    assert node.call("get", "/t")[2] is None


def test_process_pause_does_not_expire_leases():
    """Time during which the leader was paused does not count against any lease."""
    node = SteppedNode()
    node.call("put_with_ttl", "/t", b"x", 2_000)
    node.now += 60_000
    node.settle()
    node.advance(500)
    assert node.call("get", "/t")[2] is not None
    node.advance(3_000)
    assert node.call("get", "/t")[2] is None


def test_lease_keeps_remaining_ttl_after_power_loss():
    node = SteppedNode()
    node.call("put_with_ttl", "/t", b"x", 2_000)
    node.advance(1_500)
    node.call("put", "/mark", b"y")
    node.power_loss()
    node.advance(400)
    assert node.call("get", "/t")[2] is not None
    node.advance(300)
    assert node.call("get", "/t")[2] is None


def test_idle_leader_persists_elapsed_ttl_only_while_leases_exist():
    node = SteppedNode()
    node.call("put_with_ttl", "/t", b"x", 10_000)
    node.advance(9_000)
    node.power_loss()
    node.advance(1_000 + node.config.lease_checkpoint_ms + 2 * node.config.expiry_check_ms)
    assert node.call("get", "/t")[2] is None
    write_count = node.sent[local.Write]
    node.advance(60_000)
    assert node.sent[local.Write] == write_count, "without leases an idle leader writes nothing"


def test_apply_exception_names_entry_and_stops_node(monkeypatch):
    node = ready_node()

    def fail(*_):
        raise RuntimeError("a bug")

    monkeypatch.setattr(node.machine, "apply", fail)
    node.send("put", "/a", b"1")
    with pytest.raises(RuntimeError, match="a bug") as caught:
        node.settle()
    assert f"entry {node.machine.applied_index + 1} of term 2" in caught.value.__notes__[0]


# ---------------------------------------------------------------- watches


def test_watch_pauses_until_client_grants_flow_control_credit():
    node = SteppedNode()
    watch = node.send("watch", "/a", None, 1)
    for value in range(3):
        node.call("put", "/a", b"%d" % value)
    assert [revision for *_, revision in node.events(watch)] == [2]
    node.send("watch_credit", watch, 1_000)
    node.settle()
    assert [revision for *_, revision in node.events(watch)] == [3, 4]


def test_watch_starts_with_progress_frame():
    node = SteppedNode()
    node.call("put", "/a", b"1")
    watch = node.send("watch", "/a", 2)
    node.settle()
    assert [reply[7] for reply in node.pop_replies(watch)] == [1, 0]


@pytest.mark.parametrize("key", ["/a", "/ä", b"/\xff"])
def test_key_watch_ignores_longer_keys(key):
    node = SteppedNode()
    for _ in range(20):
        node.advance(100)
    assert node.call("status")[2]["feature_level"] == FEATURE_LEVEL
    longer_key = key + ("2" if isinstance(key, str) else b"2")
    live_watch, prefix = node.send("watch_key", key), node.send("watch", key)
    node.call("put", longer_key, b"1")
    node.call("put", key, b"2")
    node.call("delete_prefix", key)
    late_watch = node.send("watch_key", key, 2)
    node.settle()
    assert list(node.events(live_watch)) == list(node.events(late_watch)) == [(0, key, 3), (1, key, 4)]
    assert len(list(node.events(prefix))) == 4


def test_watch_without_keep_alive_is_closed_with_timeout():
    node = SteppedNode()
    watch = node.send("watch", "/a")
    node.settle()
    node.pop_replies(watch)
    node.advance(node.config.watch_keep_alive_ms + node.config.watch_progress_ms + 1)
    replies = node.pop_replies(watch)
    assert replies[-1][2] == errors.Timeout.code
    assert node.call("status")[2]["watchers"] == 0


def test_idle_watches_of_the_etcd_process_cost_one_frame_per_interval():
    """That frame reveals a lost connection."""
    node, envelope = SteppedNode(), (INTERNAL_IDENTITY_PREFIX + b"1",)
    watches = [node.send("watch", "/a", envelope=envelope) for _ in range(20)]
    node.settle()
    node.advance(node.config.watch_keep_alive_ms + node.config.watch_progress_ms + 1)
    assert [len(node.pop_replies(watch, envelope)) for watch in watches] == [5] + [1] * 19
    assert node.call("status")[2]["watchers"] == 20


def test_watch_gets_progress_notifications_when_other_keys_change():
    node = SteppedNode()
    watch = node.send("watch", "/a")
    node.settle()
    assert [reply[7:] for reply in node.pop_replies(watch)] == [(1, 1)]
    node.call("put", "/b", b"1")
    node.advance(node.config.watch_progress_ms + 1)
    assert [reply[7:] for reply in node.pop_replies(watch)] == [(1, 2)]
    node.send("watch_progress", watch)
    node.settle()
    assert [reply[7:] for reply in node.pop_replies(watch)] == [(1, 2)]


def test_disconnect_closes_the_clients_watches():
    node = SteppedNode()
    node.send("watch", "/a")
    node.settle()
    node.kv.receive(CLIENTS, ClientDisconnected(ENVELOPE[0]), node.now)
    assert node.call("status")[2]["watchers"] == 0
    # Regression: the deadline of their next progress mark woke the process in a busy loop.
    node.advance(node.config.watch_progress_ms + 1)


def test_full_client_queue_closes_watch_and_resends_overloaded_error():
    node = SteppedNode()
    watch = node.send("watch", "/a")
    node.settle()
    node.pop_replies(watch)
    node.full_connections = {ENVELOPE[0]}
    other_envelope = (b"other", b"")
    node.send("put", "/a", b"1", envelope=other_envelope)
    node.settle()
    node.advance(5 * OVERFLOW_ERROR_RETRY_MS)
    node.full_connections = set()
    node.send("put", "/a", b"2", envelope=other_envelope)
    node.settle()
    assert node.pop_replies(watch) == [], "nothing follows the lost frame"
    node.advance(OVERFLOW_ERROR_RETRY_MS)
    assert [reply[2] for reply in node.pop_replies(watch)] == [errors.Overloaded.code]
    node.advance(10 * OVERFLOW_ERROR_RETRY_MS)
    assert node.pop_replies(watch) == []
    new_watch = node.send("watch", "/a", 2)
    node.settle()
    assert [revision for *_, revision in node.events(new_watch)] == [2, 3]


def test_watch_resumes_without_gap_after_power_loss():
    node = SteppedNode()
    for value in range(5):
        node.call("put", "/a", b"%d" % value)
    node.power_loss()
    watch = node.send("watch", "/a", 4)
    node.settle()
    assert [revision for *_, revision in node.events(watch)] == [4, 5, 6]


def test_watch_from_compacted_revision_gets_compacted_error():
    node = SteppedNode(replace(Config(), history_max_events=20))
    for value in range(60):
        node.call("put", "/a", b"%d" % value)
    node.advance(Config().expiry_check_ms)
    status = node.call("status")[2]
    assert status["compaction_revision"] > 0
    assert status["history_events"] <= 26
    code, _, message, revision = node.call("watch", "/a", 2)
    assert (code, revision) == (errors.Compacted.code, status["compaction_revision"])
    assert "compacted" in message


def test_long_poll_waits_for_event_or_timeout():
    node = SteppedNode()
    empty_poll = node.send("watch_poll", "/a", 1, 500)
    node.settle()
    assert node.pop_replies(empty_poll) == []
    node.advance(501)
    ((*_, events, after, more),) = node.pop_replies(empty_poll)
    assert (events, after, more) == ((), 1, False)
    number = node.send("watch_poll", "/a", 1, 500)
    node.settle()
    node.call("put", "/b", b"0")
    assert node.pop_replies(number) == []
    node.call("put", "/a", b"1")
    ((*_, events, after, more),) = node.pop_replies(number)
    assert [(kind, record[0], record[3]) for kind, record, _ in events] == [(0, "/a", 3)]
    assert (after, more) == (3, False)


# ---------------------------------------------------------------- bad input


def test_garbage_requests_are_rejected_and_counted():
    node = SteppedNode()
    rng = random.Random(1)
    valid_request = pack_request("put", 1, "/a", b"1")
    for _ in range(2_000):
        corrupted = bytearray(valid_request)
        corrupted[rng.randrange(len(valid_request))] = rng.randrange(256)
        node.kv.receive(CLIENTS, FromClient((b"noise", b""), bytes(corrupted)), node.now)
        node.kv.receive(CLIENTS, FromClient((b"noise", b""), rng.randbytes(rng.randrange(60))), node.now)
    node.settle()
    counters = node.call("status")[2]["counters"]
    assert counters["client_bodies_malformed"] > 500
    assert counters["client_requests_refused"] > 500
    assert node.call("put", "/fine", b"1")[0] == 0


@pytest.mark.parametrize(
    ("body", "error"),
    [
        (b"\xc1", errors.InvalidArgument),
        (b"", errors.InvalidArgument),
        (pack([2, "get", 7, None]), errors.ProtocolVersion),
        (pack([1, "fly", 7]), errors.ProtocolVersion),
        (pack([1, "get", 7]), errors.InvalidArgument),
        (pack([1, "get", "id", None, None, None, None, None, None, "/a"]), errors.InvalidArgument),
        (pack_request("put", 7, "/a", "text"), errors.InvalidArgument),
        (pack_request("put", 7, "", b""), errors.KeyEmpty),
        (pack_request("put", 7, "k" * 5_000, b""), errors.RequestTooLarge),
        (pack_request("put", 7, "/a", b"v" * 1_600_000), errors.RequestTooLarge),
        (pack_request("expire", 7, [[1, 1]]), errors.ProtocolVersion),
        (pack_request("put_with_ttl", 7, "/a", b"", 0), errors.InvalidArgument),
        (pack_request("watch", 7, "/a", 0), errors.InvalidArgument),
        (pack_request("get", 7, "/a", min_revision=(CLUSTER_ID + 1, 5)), errors.ClusterIdMismatch),
        (pack_request("put", 7, "/a", b"", min_revision=(CLUSTER_ID + 1, 5)), errors.ClusterIdMismatch),
    ],
)
def test_each_kind_of_bad_request_gets_its_error(body, error):
    node = SteppedNode()
    node.kv.receive(CLIENTS, FromClient(ENVELOPE, body), node.now)
    node.settle()
    codes = [reply[2] for reply in node.replies.get(ENVELOPE, [])]
    assert codes == [error.code]
    assert node.call("put", "/fine", b"1")[0] == 0


@pytest.mark.parametrize("item", [b"\x01", b"\xc0", b"\x90", b"\x93\x01\xa0\xa0"])
def test_message_with_many_invalid_items_gets_one_error_reply(item):
    """Rejecting each item separately meant two million responses to one message, and no progress in the meantime."""
    node = SteppedNode()
    node.kv.receive(CLIENTS, FromClient(ENVELOPE, item * (1_000_000 // len(item))), node.now)
    node.settle()
    assert [reply[1:3] for reply in node.replies.pop(ENVELOPE)] == [(0, errors.InvalidArgument.code)]
    assert node.call("status")[2]["counters"]["client_bodies_malformed"] == 1


def test_internal_value_error_is_not_a_bad_request(monkeypatch):
    """Decoding raises ValueError for bad bytes, but a ValueError from our own code must stop the node."""
    node = SteppedNode()

    def fail(*_):
        raise ValueError("a bug")

    monkeypatch.setitem(node.kv._request_handlers, "get", fail)
    node.send("get", "/a")
    with pytest.raises(ValueError, match="a bug"):
        node.settle()


def test_requests_per_client_message_are_limited():
    node = SteppedNode(replace(Config(), body_max_requests=3))
    node.kv.receive(CLIENTS, FromClient(ENVELOPE, pack_request("get", 5, "/a", consistency="session") * 3), node.now)
    node.settle()
    assert [reply[1:3] for reply in node.replies.pop(ENVELOPE)] == [(5, 0)] * 3
    node.kv.receive(CLIENTS, FromClient(ENVELOPE, pack_request("get", 5, "/a", consistency="session") * 4), node.now)
    node.settle()
    assert [reply[1:3] for reply in node.replies.pop(ENVELOPE)] == [(5, 0)] * 3 + [(0, errors.InvalidArgument.code)]
    assert node.call("get", "/a")[0] == 0


def test_malformed_request_drops_only_rest_of_its_client_message():
    node = SteppedNode()
    body = pack_request("put", 1, "/a", b"1") + pack_request("get", 2, "/a") + b"\xc1" + pack_request("get", 3, "/a")
    node.kv.receive(CLIENTS, FromClient(ENVELOPE, body), node.now)
    node.settle()
    assert sorted((reply[1], reply[2]) for reply in node.replies[ENVELOPE]) == [(0, 2), (1, 0), (2, 0)]


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (("put", 2, "/a", {"partitions": 3}), "contains a map: a value must be bytes"),
        (("put", 2, "/a", {}), "contains a map: a value must be bytes"),
        (("txn", 2, [], [["put", "/a", {"partitions": 3}]]), "contains a map: a value must be bytes"),
        (("put", 2, "/a", msgpack.Timestamp(1)), "contains an extension type, such as a timestamp: a value must be"),
        (("put", 2, "/a", msgpack.ExtType(5, b"x")), "contains an extension type"),
        (("put", 2, "/a", "NOT UTF-8"), "contains a string that is not UTF-8"),
        (("put", 2, "/a", [0] * 100_001), "contains an array of more than 100,000 items"),
        (("put", 2, "/a", [1, 2]), "value must be bytes"),
        (("put", 2, "/a", "text"), "value must be bytes"),
    ],
)
def test_value_of_wrong_type_is_rejected_alone_with_its_cause(arguments, cause):
    node = SteppedNode()
    request = pack_request(*arguments).replace(b"NOT UTF-8", b"\xff" * 9)
    body = pack_request("get", 1, "/a") + request + pack_request("get", 3, "/a")
    node.kv.receive(CLIENTS, FromClient(ENVELOPE, body), node.now)
    node.settle()
    replies = sorted(node.replies[ENVELOPE])
    assert [reply[1:3] for reply in replies] == [(1, 0), (2, errors.InvalidArgument.code), (3, 0)]
    assert cause in replies[1][7]


def test_undecodable_requests_count_towards_limit_of_message():
    node = SteppedNode(replace(Config(), body_max_requests=3))
    node.kv.receive(CLIENTS, FromClient(ENVELOPE, pack_request("put", 5, "/a", {}) * 1_000), node.now)
    node.settle()
    assert [reply[1] for reply in node.replies[ENVELOPE]] == [5, 5, 5, 0]


def test_messages_from_non_members_are_rejected_and_counted():
    node = SteppedNode()
    for header in (peer.Header(5, 2, NODE_ID, 9, 1), peer.Header(CLUSTER_ID, 2, NODE_ID, 9, 1),
                   peer.Header(CLUSTER_ID, 2, 3, 9, 1), peer.Header(CLUSTER_ID, NODE_ID, NODE_ID, 9, 1)):  # fmt: skip
        node.queue_peer_message(FromPeer((b"p",), header, peer.RequestVote(99, 9, False)))
    node.settle()
    status = node.call("status")[2]
    assert status["counters"]["peer_messages_refused"] == 4
    assert (status["role"], status["term"]) == ("leader", 2)


def test_member_returns_node_info_and_rejects_bootstrap_proposal():
    node = SteppedNode()
    header = peer.Header(0, 8, 0, 0, 1)
    node.queue_peer_message(FromPeer((b"p", b""), header, peer.GetNodeInfo(41)))
    node.queue_peer_message(FromPeer((b"p", b""), header, peer.PrepareInit(5, b"", 0)))
    node.settle()
    (_, info), (_, prepare_reply) = [(envelope, peer.unpack(body)[1]) for envelope, body in node.peer_replies]
    assert (info.node_id, info.cluster_id, info.initialised, info.nonce) == (NODE_ID, CLUSTER_ID, True, 41)
    assert not prepare_reply.promised
    assert str(CLUSTER_ID) in prepare_reply.reason


def test_writes_beyond_queue_limit_get_overloaded():
    node = SteppedNode(replace(Config(), waiting_max_commands=10))
    request_ids = [node.send("put", f"/k{n}", b"v") for n in range(15)]
    node.settle()
    codes = [node.pop_replies(number)[0][2] for number in request_ids]
    assert codes == [0] * 2 + [errors.Overloaded.code] * 13, "one client gets a quarter"
