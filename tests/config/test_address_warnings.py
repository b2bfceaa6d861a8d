"""Warnings about valid addresses that are usually a mistake."""

import pytest

from danube_raft.config import load
from danube_raft.config.address_warnings import list_address_warnings
from tests.support.host.deployment import read_guide_settings


@pytest.mark.parametrize(
    ("changes", "warned_settings"),
    [
        ({}, []),
        ({"client_advertise": "balancer:7750"}, []),
        ({"client_listen": "127.0.0.1:7750", "client_advertise": "127.0.0.1:7750"}, []),
        ({"client_listen": "local", "client_advertise": ""}, []),
        ({"raft_listen": "127.0.0.1:7650,10.0.0.1:7650"}, []),
        ({"raft_listen": "[::1]:7650"}, ["raft_listen"]),
        ({"client_listen": "127.0.0.1:7750"}, ["client_listen"]),
        ({"client_advertise": "HOST2:7750"}, ["client_advertise"]),
    ],
)
def test_only_suspicious_addresses_cause_a_warning(changes, warned_settings):
    config = load(flags=read_guide_settings() | {"cluster_key_file": "", "insecure": True} | changes)
    assert [warning.split()[0] for warning in list_address_warnings(config)] == warned_settings
