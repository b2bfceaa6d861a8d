"""The URLs of the etcd port, and the checks of its settings."""

import re

import pytest

from danube_raft.config import Config
from danube_raft.config.etcd_port import check_etcd_access, check_etcd_addresses
from danube_raft.config.etcd_urls import make_socket_paths_absolute, parse_urls
from danube_raft.config.problems import collect_problems
from danube_raft.errors import ConfigInvalid

LOCAL = "http://127.0.0.1:2379"
REMOTE = "http://192.0.2.1:2379"


@pytest.mark.parametrize(
    ("text", "scheme", "address", "is_local"),
    [
        ("http://192.0.2.1:1", "http", "192.0.2.1:1", False),
        ("HTTPS://[::1]:0", "https", "[::1]:0", True),
        ("http://localhost:1", "http", "127.0.0.1:1", True),
        ("http://0.0.0.0:1", "http", "[::]:1", False),
        ("0.0.0.0:1", "http", "0.0.0.0:1", False),
        ("unix:///run/a%20b", "unix", "/run/a b", True),
        ("unixs:/run/a", "unixs", "/run/a", True),
        ("unix://localhost:1", "unix", "localhost:1", True),
    ],
)
def test_url_gives_scheme_and_bind_address(text, scheme, address, is_local):
    (url,) = parse_urls("etcd_listen", text, has_certificate=False)
    assert (url.scheme, url.address, url.is_local) == (scheme, address, is_local)


def test_certificate_adds_tls_only_to_a_plain_address():
    urls = parse_urls("etcd_listen", "a:1, http://a:2,a:1", has_certificate=True)
    assert [(url.advertised_form, url.uses_tls) for url in urls] == [("https://a:1", True), ("http://a:2", False)]


@pytest.mark.parametrize(
    "text",
    ["a", "a:1,", "ftp://a:1", "http://a", "http://a:1/", "http://a:65536", "unix://", "unix:///a/", "unix://a%00"],
)
def test_malformed_url_error_names_the_setting(text):
    with pytest.raises(ConfigInvalid, match="etcd_http_listen"):
        parse_urls("etcd_http_listen", text, has_certificate=False)


def test_absolute_socket_paths_survive_special_characters(tmp_path, monkeypatch):
    directory = tmp_path / "a,b %41"
    directory.mkdir()
    monkeypatch.chdir(directory)
    text = make_socket_paths_absolute(parse_urls("etcd_listen", "unixs://s:1,unix:///s,a:1", has_certificate=False))
    assert [url[1:] for url in parse_urls("etcd_listen", text, has_certificate=False)] == [
        ("unixs", f"{directory}/s:1"),
        ("unix", "/s"),
        ("http", "a:1"),
    ]


def test_advertised_urls_are_sorted_and_default_to_listen_urls():
    assert Config(etcd_listen="http://b:1,a:1").etcd_urls == ("http://a:1", "http://b:1")
    assert Config(etcd_listen=LOCAL, etcd_advertise="https://c:1").etcd_urls == ("https://c:1",)


def check_etcd_port(config):
    with collect_problems(None) as problems, problems.guard():
        listeners = check_etcd_addresses(config, problems)
        check_etcd_access(config, problems)
    return listeners


def test_check_returns_each_tcp_listener_once():
    config = Config(
        etcd_listen=f"{LOCAL},https://localhost:2379,unix:///s", etcd_metrics_listen="[::1]:1", etcd_cert_file="c"
    )
    assert check_etcd_port(config) == [("etcd_listen", "127.0.0.1:2379"), ("etcd_metrics_listen", "[::1]:1")]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"etcd_listen": "", "etcd_metrics_listen": LOCAL}, "etcd_metrics_listen needs etcd_listen"),
        ({"etcd_listen": "http://0.0.0.0:1"}, "set etcd_advertise"),
        ({"etcd_advertise": "0.0.0.0:1"}, "is a wildcard"),
        ({"etcd_socket_mode": "680"}, "three octal digits"),
        ({"etcd_listen": "unixs:///s"}, "needs etcd_cert_file"),
        ({"etcd_client_ca_file": "ca"}, "etcd_cert_file must be set"),
        ({"etcd_allowed_hostnames": "a"}, "needs etcd_client_ca_file"),
        ({"etcd_listen": "unix:///s", "etcd_http_listen": "unix:/s"}, "are both /s"),
        ({"etcd_listen": f"{LOCAL},{REMOTE}"}, "set cluster_key_file"),
        ({"etcd_metrics_listen": REMOTE}, "set cluster_key_file"),
        ({"etcd_http_listen": REMOTE, "cluster_key_file": "k", "etcd_cert_file": "c"}, "must authenticate: use https"),
    ],
)
def test_unusable_or_unprotected_listener_is_rejected(values, message):
    with pytest.raises(ConfigInvalid, match=re.escape(message)):
        check_etcd_port(Config(**{"etcd_listen": LOCAL} | values))


@pytest.mark.parametrize(
    "values",
    [
        {"etcd_listen": REMOTE, "insecure": True},
        {"etcd_listen": REMOTE, "etcd_access_rules": True, "etcd_advertise": "http://0.0.0.0:2379"},
        {"etcd_listen": REMOTE, "cluster_key_file": "k", "etcd_plaintext_passwords": True},
        {"etcd_listen": "unix:///s", "cluster_key_file": "k", "etcd_metrics_listen": REMOTE},
    ],
)
def test_reachable_plaintext_listener_is_accepted_if_chosen(values):
    assert [address for _, address in check_etcd_port(Config(**values))] == ["192.0.2.1:2379"]
