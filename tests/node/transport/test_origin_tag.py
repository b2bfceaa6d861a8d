"""The origin tag that a node chooses, and that libzmq's signature carries."""

import pytest

from danube_raft.config import Config
from danube_raft.node.key_delivery.listeners import fetch_origin_tag
from danube_raft.node.transport.first_start import STARTING_SIGNATURE
from danube_raft.node.transport.origin_tag import (
    MAX_TAG,
    NOT_RESTORED,
    UNKNOWN_ORIGIN,
    choose_origin_tag,
    compute_origin_tag,
    parse_origin_tag,
)
from danube_raft.node.transport.peers import bootstrap_endpoints
from danube_raft.wire.credentials import ClusterKey, NodeKeys
from danube_raft.wire.entry import (
    VOTER,
    BootstrapRecord,
    Configuration,
    Member,
    pack_configuration,
    unpack_configuration,
)
from tests.support.nodes.ports import free_ports


def build_record(**origin):
    configuration = Configuration((Member(1, VOTER, "a:1", "a:2"),), **origin)
    return BootstrapRecord(7, 1, pack_configuration(configuration), 1)


@pytest.mark.parametrize("tag", [NOT_RESTORED, UNKNOWN_ORIGIN, 2, MAX_TAG])
@pytest.mark.parametrize("keys", [None, NodeKeys((ClusterKey(bytes(32), bytes(32)),), bytes(32))], ids=["open", "key"])
def test_port_shows_its_tag_to_a_node_without_the_key(tag, keys):
    config = Config(raft_listen=f"127.0.0.1:{free_ports(1)[0]}")
    with bootstrap_endpoints(config, keys, origin_tag=tag):
        assert fetch_origin_tag(config.raft_address) == tag


@pytest.mark.parametrize("signature", [b"", b"\xff", b"HTTP/1.1 4", b"\xff" + bytes(8) + b"\x7f", STARTING_SIGNATURE])
def test_signature_without_a_tag_has_an_unknown_origin(signature):
    assert parse_origin_tag(signature) == UNKNOWN_ORIGIN


def test_restores_use_all_tags_but_the_reserved_ones():
    assert {compute_origin_tag(0, backup_id) for backup_id in range(1, 999)} == set(range(2, MAX_TAG + 1))


def test_restores_of_one_cluster_have_one_tag():
    first, second = (build_record(source_cluster_id=50, backup_id=backup_id) for backup_id in (60, 61))
    assert choose_origin_tag(first) == choose_origin_tag(second) > UNKNOWN_ORIGIN


@pytest.mark.parametrize("source_cluster_id", [0, 50])
def test_added_member_has_the_tag_of_its_cluster(source_cluster_id):
    founder_record = build_record(source_cluster_id=source_cluster_id, backup_id=60)
    origin = unpack_configuration(founder_record.configuration).keep_only_origin()
    added_record = build_record(source_cluster_id=origin.source_cluster_id)
    assert choose_origin_tag(added_record) == choose_origin_tag(founder_record)
    assert not origin.backup_id


def test_member_of_any_other_cluster_shows_that_it_was_not_restored():
    assert choose_origin_tag(None) == choose_origin_tag(build_record()) == NOT_RESTORED


def test_node_that_has_lost_its_record_has_an_unknown_origin():
    assert choose_origin_tag(BootstrapRecord(7, 1, pack_configuration(Configuration()), 1)) == UNKNOWN_ORIGIN
