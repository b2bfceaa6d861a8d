"""The normal form of addresses."""

import pytest

from danube_raft.config import is_address, is_same_address, normalize_address
from danube_raft.config.addresses import certificate_name
from danube_raft.config.peer_urls import peer_url_address


@pytest.mark.parametrize(
    ("spelling", "normal_form", "name"),
    [
        ("Node-1.Example.:02380/", "node-1.example:2380", "node-1.example"),
        ("[2001:DB8:0:0::0001]:2380", "[2001:db8::1]:2380", "2001:db8::1"),
        ("[::FFFF:a00:1]:2380", "10.0.0.1:2380", "10.0.0.1"),
        ("[FE80::1%Eth0]:2380", "[fe80::1%Eth0]:2380", "fe80::1"),
    ],
)
def test_spellings_have_one_normal_form(spelling, normal_form, name):
    assert normalize_address(spelling) == normalize_address(normal_form) == normal_form
    assert certificate_name(spelling) == name


def test_zones_distinguish_addresses():
    assert not is_same_address("[fe80::1%a]:1", "[fe80::1%b]:1")


@pytest.mark.parametrize("host", ["[::0]", "[0:0:0:0:0:0:0:0]", "[::ffff:0.0.0.0]"])
def test_every_spelling_of_a_wildcard_is_no_address(host):
    assert not is_address(f"{host}:1")


def test_address_of_peer_url_keeps_what_a_connection_needs():
    assert peer_url_address("HTTP://Node.:1") == "node.:1"
    assert peer_url_address("http://[FE80::1%25Eth0]:1") == "[fe80::1%Eth0]:1"
