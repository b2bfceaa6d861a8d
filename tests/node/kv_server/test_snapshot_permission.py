"""The snapshot permission: what it allows, what a snapshot gives its holder, and where the permission is preserved."""

import pytest

from danube_raft.errors import NoLeader, PermissionDenied
from danube_raft.kv.restorer import restore
from danube_raft.kv.users import LOGIN_CREDENTIAL_PREFIX, key_of_user
from danube_raft.node.kv_server.clients.tokens import Tokens
from danube_raft.offline.recover import read_snapshot
from danube_raft.wire import local
from danube_raft.wire.declarations import WRITE
from danube_raft.wire.operations import OPERATIONS
from tests.support.compatibility.wire_samples import REQUESTS
from tests.support.etcd.etcd_files import write_snapshot_file
from tests.support.kv.kv_snapshots import encode_snapshot
from tests.support.stepped.authenticated_kv import KEYS, AuthenticatedKv
from tests.support.stepped.stepped_kv import CLUSTER_ID, FOLLOWER, NO_AUTOMATIC_SNAPSHOTS, SteppedKv, members
from tests.support.storage.saved_snapshots import save_snapshot

SNAPSHOT_OPERATIONS = {"snapshot_take", "snapshot_chunk"}
TOKEN_SECRET = bytes(range(100, 132))
BACKUP_KEY = "backup".ljust(40, "x")


@pytest.fixture
def node(tmp_path):
    node = AuthenticatedKv(tmp_path / "node")
    node.commit(members(1, 1))
    node.write("user_create", "root", b"$2a$10$the-hash", TOKEN_SECRET)
    node.write("user_grant_role", "root", "root")
    node.add_user("backup")
    node.write("user_set", "backup", (), (), False, True)
    return node


def denied_operations(node, key):
    node.bodies()
    for request_id, op in enumerate(REQUESTS, 1):
        if op in OPERATIONS:
            node.send_and_run(op, request_id, *REQUESTS[op][0], key=key)
    return {
        op
        for request_id, op in enumerate(REQUESTS, 1)
        if any(status == PermissionDenied.code for status, *_ in node.replies(request_id))
    }


def test_permission_adds_only_the_snapshot_operations(node):
    denied_without_permission = denied_operations(node, node.add_user("plain"))
    assert denied_without_permission > SNAPSHOT_OPERATIONS
    assert denied_operations(node, BACKUP_KEY) == denied_without_permission - SNAPSHOT_OPERATIONS
    node.write("user_set", "backup", (), ())
    assert denied_operations(node, BACKUP_KEY) == denied_without_permission


@pytest.mark.parametrize("credential", [BACKUP_KEY, key_of_user("backup")], ids=["access key", "etcd port"])
def test_snapshot_user_may_not_send_any_write(node, credential):
    for name, declaration in OPERATIONS.items():
        if declaration.kind == WRITE:
            with pytest.raises(PermissionDenied):
                node.machine.users.authorize(credential, declaration.parse(REQUESTS[name][1]))


def test_snapshot_lacks_what_signs_a_token(node, tmp_path):
    snapshot = encode_snapshot(node.machine)
    assert KEYS.cluster[0].secret not in snapshot
    account = restore([snapshot]).users.accounts.by_name["root"]
    token_without_cluster_key = Tokens(CLUSTER_ID, None).issue("root", account)
    assert node.kv.access.tokens.verify(token_without_cluster_key, node.machine.users) == LOGIN_CREDENTIAL_PREFIX
    # Without a cluster key, a user can get only this format.
    assert TOKEN_SECRET in snapshot
    assert TOKEN_SECRET not in write_snapshot_file(tmp_path, node.machine).read_bytes()


@pytest.mark.parametrize("save", [save_snapshot, write_snapshot_file])
def test_permission_survives_recovery_from_either_format(node, tmp_path, save):
    users = read_snapshot(save(tmp_path, node.machine)).machine.users
    assert users.by_name["backup"] == node.machine.users.by_name["backup"]
    permissions = users.by_key[BACKUP_KEY].permissions
    assert (permissions.snapshot, permissions.admin) == (True, False)


def test_restarted_node_checks_permission_without_quorum(node, tmp_path):
    plain_key = node.add_user("plain")
    snapshot = node.take_snapshot()
    restarted = SteppedKv(tmp_path / "node", NO_AUTOMATIC_SNAPSHOTS, keys=KEYS)
    restarted.receive_from_consensus(local.LoadSnapshot(snapshot.index, snapshot.term), FOLLOWER._replace(leader_id=0))
    restarted.send_and_run("snapshot_take", 1, key=BACKUP_KEY, consistency="stale")
    restarted.send_and_run("snapshot_take", 2, key=BACKUP_KEY)
    restarted.send_and_run("snapshot_take", 3, key=plain_key, consistency="stale")
    restarted.send_and_run("snapshot_chunk", 4, snapshot.index, snapshot.term, 0, key=plain_key, consistency="stale")
    assert [restarted.replies(request_id)[0][0] for request_id in range(1, 5)] == [0, *[NoLeader.code] * 3]
