"""The members for which a conversion waits."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from danube_raft.config import Config
from danube_raft.errors import ConfigInvalid
from danube_raft.etcd.files.membership import StoredMember
from danube_raft.etcd.swap.phase import list_other_addresses


def list_addresses(other_urls, other_name="b", **settings):
    members = StoredMember(1, "a", ("https://a:2380",)), StoredMember(2, other_name, other_urls)
    config = replace(Config(), **{"raft_advertise": "a:2380", "etcd_peer_urls": "https://a:2380", **settings})
    return list_other_addresses(config, SimpleNamespace(member_id=1, members=members, initial_data_sha256=b""))


def test_member_with_another_scheme_is_rejected():
    with pytest.raises(ConfigInvalid, match=r"member b \(2\) has the peer URL http://b:2380.* same scheme"):
        list_addresses(("http://b:2380",))


def test_scheme_is_ignored_where_it_does_not_select_tls():
    assert list_addresses(("http://b:2380", "https://b:2380")) == ("b:2380",)
    assert list_addresses(("http://b:2380",), other_name="") == ()
    assert list_addresses(("http://b:2380",), cluster_key_file="cluster.key") == ("b:2380",)
    assert list_addresses(("http://b:2380",), etcd_peer_urls="") == ("b:2380",)
