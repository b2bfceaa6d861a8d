"""Members with different request limits, and the rules that keep a large request from harming them."""

from dataclasses import replace
from itertools import permutations, product

import pytest

from danube_raft import errors
from danube_raft.config import MIB, Config
from danube_raft.node.condition import Condition
from danube_raft.node.handler import Credentials, pack_caller
from danube_raft.node.kv_server import admission
from danube_raft.node.kv_server.handler import KvServer
from danube_raft.node.system.memory import MemoryLimit
from danube_raft.wire import features
from danube_raft.wire.client import REPLY_RESULT, REPLY_STATUS
from danube_raft.wire.limits import (
    DEFAULT_MAX_REQUEST_BYTES,
    DEFAULT_MAX_TXN_STEPS,
    MAX_COMMAND_BYTES,
    MAX_TXN_OPERATIONS,
)
from danube_raft.wire.local import SpaceStatus
from tests.support.stepped.authenticated_kv import AuthenticatedKv
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster
from tests.support.stepped.stepped_kv import ENVELOPE
from tests.support.stepped.stepped_node import SteppedNode

RAISED = Config(max_request_bytes=32 * MIB, max_txn_ops=1_000)
LARGE_PUT = "put", "/k", bytes(DEFAULT_MAX_REQUEST_BYTES)
LARGE_TXN = "txn", (), tuple(("put", f"/k{number}", b"") for number in range(DEFAULT_MAX_TXN_STEPS + 1))
NESTED_TXN = "txn", (), (LARGE_TXN,)
LARGE_WRITES = [
    pytest.param(LARGE_PUT, errors.RequestTooLarge, id="bytes"),
    pytest.param(LARGE_TXN, errors.TooManyOperations, id="steps"),
    pytest.param(NESTED_TXN, errors.TooManyOperations, id="nested"),
]


def serving_node(config, node_type=SteppedNode):
    node = node_type(config)
    node.advance(3_000)
    assert node.machine.feature_level >= features.LARGE_REQUESTS
    return node


def start_cluster(*configs):
    cluster = SteppedCluster([MemoryNode(number, config, 1_000) for number, config in enumerate(configs, 1)], 1_000)
    cluster.await_leader()
    cluster.advance(3_000)
    return cluster


@pytest.mark.parametrize(("write", "error"), LARGE_WRITES)
def test_all_attempts_of_a_write_agree_despite_unequal_limits(write, error):
    """Released clients report the statuses 2 to 10 as "never applied", whatever became of earlier attempts."""
    cluster = start_cluster(RAISED, Config(), Config())
    raised, default, _ = cluster.running_nodes()
    statuses = []
    for serial, (nodes, is_concurrent) in enumerate(product(permutations((raised, default)), (False, True)), 1):
        revision, request_ids = raised.machine.revision, []
        for node in nodes:
            request_ids.append(node.send(*write, client_id=7, serial=serial))
            if not is_concurrent:
                cluster.advance(100)
        cluster.advance(100)
        (first,), (second,) = map(MemoryNode.pop_replies, nodes, request_ids)
        assert (first[REPLY_STATUS], first[REPLY_RESULT:]) == (second[REPLY_STATUS], second[REPLY_RESULT:])
        assert default.machine.revision == raised.machine.revision == revision + (first[REPLY_STATUS] == 0)
        statuses.append(first[REPLY_STATUS])
    assert statuses[::2] == [0, error.code]


def test_user_gets_the_limit_only_for_a_permitted_write(tmp_path):
    node = AuthenticatedKv(tmp_path)
    keys = node.add_user("alice", write=("/",)), node.add_user("bob", read=("/",))
    for request_id, key in enumerate(keys, 1):
        node.send_and_run(LARGE_TXN[0], request_id, *LARGE_TXN[1:], key=key, client_id=7, serial=1)
    assert node.replies(2)[0][0] == errors.PermissionDenied.code
    node.settle()
    (reply,) = node.replies(1)
    assert (reply[0], "limit of 128" in str(reply)) == (errors.TooManyOperations.code, True)
    assert node.machine.sessions.may_have_applied_request((keys[0], 7), 1)


def test_pending_rejection_is_charged_for_the_write_that_it_retains():
    node = serving_node(Config(waiting_max_bytes=8 * MIB))
    request_ids = [node.send(*LARGE_PUT, client_id=7, serial=serial) for serial in (1, 2)]
    node.settle()
    statuses = [node.pop_replies(request_id)[0][REPLY_STATUS] for request_id in request_ids]
    assert statuses == [errors.RequestTooLarge.code, errors.Overloaded.code]


def test_read_only_node_proposes_no_rejection(tmp_path):
    node = AuthenticatedKv(tmp_path)
    key = node.add_user("alice", write=("/",))
    node.receive_from_consensus(Condition.from_status({"read_only": True}).message)
    node.receive_from_consensus(SpaceStatus(read_only_index=node.machine.applied_index))
    node.send_and_run(LARGE_TXN[0], 1, *LARGE_TXN[1:], key=key, client_id=7, serial=1)
    assert [reply[0] for reply in node.replies(1)] == [errors.NoSpace.code]


def test_exposed_node_rejects_enabling_auth_only_through_the_log(monkeypatch):
    node = serving_node(Config())
    assert (
        node.call("user_create", "root", b"hash", bytes(32))[0] == node.call("user_grant_role", "root", "root")[0] == 0
    )
    monkeypatch.setattr(Config, "is_exposed", True)
    assert node.call("auth_enable")[0] == errors.InvalidArgument.code
    assert node.call("auth_enable", client_id=7, serial=1)[0] == errors.Timeout.code
    node.machine.users.accounts.exposed_members.add(node.node_id)
    assert node.call("auth_enable", client_id=7, serial=1)[0] == errors.InvalidArgument.code
    assert node.machine.sessions.may_have_applied_request(7, 1)


def test_lowered_limits_do_not_apply_to_native_clients():
    node = serving_node(Config(max_request_bytes=10, max_txn_ops=1))
    assert node.call("txn", (), LARGE_TXN[2][1:])[0] == 0


def test_frames_fit_a_request_despite_the_settings_of_earlier_releases():
    config = replace(RAISED, client_frame_max_bytes=2 * MIB, peer_frame_max_bytes=4 * MIB)
    assert config.client_frame_limit_bytes > config.max_request_bytes
    assert Config(peer_frame_max_bytes=4 * MIB).peer_message_limit_bytes > MAX_COMMAND_BYTES


def test_pending_large_write_does_not_shut_out_small_ones():
    node = serving_node(replace(RAISED, waiting_max_bytes=MIB))
    request_ids = [node.send(*LARGE_PUT), node.send("put", "/small", b"")]
    node.settle()
    assert [node.pop_replies(request_id)[0][2] for request_id in request_ids] == [0, 0]


def test_large_write_needs_memory_for_its_copies():
    class SmallNode(SteppedNode):
        def read_memory_limit(self):
            return MemoryLimit(240 * MIB, "cgroup")

    node = serving_node(RAISED, SmallNode)
    assert node.call("put", "/k", bytes(4 * MIB))[0] == errors.NoSpace.code
    assert node.call("put", "/k", bytes(3 * MIB))[0] == 0


def test_node_reports_progress_between_large_requests(monkeypatch):
    reports = []
    monkeypatch.setattr(KvServer, "_report_progress", lambda _: reports.append(None))
    node = serving_node(Config())
    reports.clear()
    assert node.call("txn", (), (("unknown", bytes(MAX_TXN_OPERATIONS)),))[0] == errors.InvalidArgument.code
    assert reports


def spread_operations(count):
    """The arguments of a transaction with `count` operations in all kinds of lists. Few of them run."""
    conditions, gets = (("exists", "/k", True),) * 100, (("get", "/k"),) * 99
    nested_count, rest = divmod(count - 200, 199)
    return conditions, (("txn", conditions[1:], gets, ()),) * nested_count + gets[:rest], (("txn", (), (), gets),)


@pytest.mark.parametrize("op", ["txn", "read_txn"])
@pytest.mark.parametrize("session", [{}, {"client_id": 7, "serial": 1}])
def test_operations_are_limited_over_all_branches_despite_the_setting(op, session):
    node = serving_node(Config(max_txn_ops=1_000_000))
    assert node.call(op, *spread_operations(MAX_TXN_OPERATIONS))[0] == 0
    reply = node.call(op, *spread_operations(MAX_TXN_OPERATIONS + 1), **session)
    assert (reply[0], "limit of 10000 operations" in str(reply)) == (errors.TooManyOperations.code, True)


def test_oversized_transaction_is_not_validated():
    node = serving_node(Config())
    assert (
        node.call("txn", 7, ((), ("txn",), ("txn", 7, (None,) * MAX_TXN_OPERATIONS)))[0]
        == errors.TooManyOperations.code
    )
    assert node.call("txn", (), (None,) * 20_000, client_id=0, serial=1)[0] == errors.InvalidArgument.code


@pytest.mark.parametrize("is_admitted_first", [True, False])
def test_attempts_of_an_oversized_write_agree_with_a_member_without_the_limit(is_admitted_first, monkeypatch):
    """A member of 0.11.0 admits such a write, and all members apply it."""
    cluster = start_cluster(Config(), Config(), Config())
    old_node, new_node, _ = cluster.running_nodes()
    write = "txn", (), (("put", "/new", b""), ("txn", *spread_operations(MAX_TXN_OPERATIONS)))
    statuses = []
    for node in (old_node, new_node) if is_admitted_first else (new_node, old_node):
        with monkeypatch.context() as patch:
            if node is old_node:
                patch.setattr(admission, "is_oversized_txn", lambda _: False)
            statuses.append(cluster.call(node, *write, client_id=7, serial=1)[0])
    cluster.advance(100)
    assert statuses == [0 if is_admitted_first else errors.TooManyOperations.code] * 2
    assert {"/new" in node.machine.history.records for node in cluster.running_nodes()} == {is_admitted_first}


def test_user_cannot_claim_the_exemption_of_the_etcd_port(tmp_path):
    node = AuthenticatedKv(tmp_path)
    user_key = node.add_user("alice", read=("/",))
    reads = "read_txn", 1, (), (("get", "/k"),) * (DEFAULT_MAX_TXN_STEPS + 1)
    envelope = ENVELOPE[0], pack_caller(Credentials(True).pack()), b""
    for key in (user_key, node.kv.replica.identity.key):
        node.send_and_run(*reads, key=key, envelope=envelope, consistency="stale")
    assert [reply[0] for reply in node.replies(1)] == [errors.TooManyOperations.code, 0]


def test_read_is_not_the_retry_of_a_write():
    node = serving_node(Config())
    assert node.call("put", "/k", b"", client_id=7, serial=1)[0] == 0
    reads = "read_txn", (), (("get", "/k"),) * (DEFAULT_MAX_TXN_STEPS + 1)
    assert node.call(*reads, client_id=7, serial=1)[0] == errors.TooManyOperations.code
