"""With authentication enabled and no cluster key, the connection decides who is served, whatever the envelope says."""

import pytest

from danube_raft.errors import Unauthenticated
from danube_raft.node.handler import SUPERUSER, pack_caller
from tests.support.stepped.stepped_kv import NO_AUTOMATIC_SNAPSHOTS, SteppedKv


@pytest.fixture
def node(tmp_path):
    node = SteppedKv(tmp_path, NO_AUTOMATIC_SNAPSHOTS)
    node.serve()
    return node


def test_envelope_of_the_etcd_process_grants_nothing_on_the_client_port(node):
    node.machine.users.accounts.is_enabled = True
    node.send_and_run("get", 1, "/a", envelope=(b"client", pack_caller(SUPERUSER), b""))
    assert node.replies(1)[0][0] == Unauthenticated.code


def test_request_that_waited_since_before_auth_enable_is_rejected(node):
    node.send_and_run("leadership_poll", 1, node.kv.replica.role.term, node.kv.replica.leader_id, 100)
    assert not node.replies(1)
    node.machine.users.accounts.is_enabled = True
    node.advance(200)
    assert node.replies(1)[0][0] == Unauthenticated.code
