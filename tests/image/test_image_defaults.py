"""The settings of the `node` commands in the container image."""

import itertools
import json
import os
from pathlib import Path

import pytest

from danube_raft.config import load
from danube_raft.errors import ConfigInvalid
from danube_raft.storage.auth_marker import AuthMarker
from danube_raft.wire.credentials import ClusterKey, encode_key_file
from danube_raft_cli import container_image
from danube_raft_cli.container_image import load_in_image
from tests.support.suite.seeds import sample

STOCK = "image.yaml"
"""The image's configuration file."""
OLD_DIR = "./danube-data"
LOOPBACK = ("127.0.0.1:7650", "127.0.0.1:7750", "127.0.0.1:7850")
PUBLISHED = ("127.0.0.1:7650", "0.0.0.0:7750", "0.0.0.0:7850")
WILDCARDS = ("0.0.0.0:7650", "0.0.0.0:7750", "0.0.0.0:7850")
PEERS = {"seed_nodes": "a:7650,b:7650,c:7650", "raft_advertise": "a:7650"}
OWN_HOST, PROXY_HOST = "192.0.2.1", "192.0.2.2"
NATIVE_PORTS = ("raft", "client", "health")
ADDRESS_CHOICES = {
    "raft_listen": ("127.0.0.1:1", f"127.0.0.1:1, {OWN_HOST}:1", "0.0.0.0:1"),
    "client_listen": ("local", f"{OWN_HOST}:2", "[::]:2"),
    "health_listen": ("", "[::1]:3", "0.0.0.0:3"),
    "etcd_listen": (f"{OWN_HOST}:4", "http://0.0.0.0:4"),
    "etcd_http_listen": ("unix:///run/etcd.sock",),
    "etcd_metrics_listen": ("http://localhost:5", "http://[::]:5"),
    "raft_advertise": (f"{OWN_HOST}:7650",),
    "client_advertise": (f"{OWN_HOST}:7750", f"{PROXY_HOST}:7750"),
}


@pytest.fixture(autouse=True)
def _image(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("DANUBE_RAFT_")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(container_image, "IMAGE_FILE", tmp_path / "image.json")
    monkeypatch.setattr(os.path, "ismount", lambda _: False)
    Path("image.json").write_text(json.dumps({"config": STOCK, "volume": "volume"}))
    Path("volume").mkdir()
    Path(STOCK).write_text("# no settings\n")
    Path("own.yaml").write_text("log_level: debug\n")
    Path("cluster.key").touch(0o600)
    Path("cluster.key").write_text(encode_key_file([ClusterKey(bytes(32), bytes(32))]))


def listeners(config):
    return config.raft_listen, config.client_listen, config.health_listen


def create_store(directory):
    Path(directory, "log").mkdir(parents=True)


@pytest.mark.parametrize("file", [STOCK, None, "own.yaml"])
@pytest.mark.parametrize(
    ("flags", "expected", "client_address"),
    [
        ({}, LOOPBACK, "127.0.0.1:7750"),
        ({"insecure": True}, PUBLISHED, "127.0.0.1:7750"),
        ({"cluster_key_file": "cluster.key"}, PUBLISHED, "127.0.0.1:7750"),
        ({"cluster_key_file": "cluster.key", **PEERS}, WILDCARDS, "a:7750"),
        ({"cluster_key_file": "cluster.key", **PEERS, "client_advertise": "x:1"}, WILDCARDS, "x:1"),
        ({"insecure": True, **PEERS, "raft_listen": WILDCARDS[0]}, WILDCARDS, "a:7750"),
        ({"client_advertise": "x:1"}, LOOPBACK, "x:1"),
        ({"insecure": True, "client_listen": "[::]:9"}, (LOOPBACK[0], "[::]:9", WILDCARDS[2]), "127.0.0.1:9"),
        ({"insecure": True, "client_listen": "local", "health_listen": ""}, (LOOPBACK[0], "local", ""), ""),
    ],
)
def test_ports_open_only_with_key_or_insecure(file, flags, expected, client_address):
    config = load_in_image(file, flags)
    assert (listeners(config), config.client_address, config.data_dir) == (expected, client_address, "volume")


def is_wildcard(address):
    return "0.0.0.0" in address or "[::]" in address


def generate_address_settings():
    """Yield every valid combination of the choices, in which each setting may also be missing."""
    for values in itertools.product(*((None, *choices) for choices in ADDRESS_CHOICES.values())):
        settings = {name: value for name, value in zip(ADDRESS_CHOICES, values, strict=True) if value is not None}
        if "etcd_listen" in settings:
            settings |= {"etcd_advertise": f"{OWN_HOST}:4", "etcd_plaintext_passwords": True}
        elif settings.keys() & {"etcd_http_listen", "etcd_metrics_listen"}:
            continue
        if is_wildcard(settings.get("raft_listen", "")) and "raft_advertise" not in settings:
            continue
        if settings.get("client_listen") != "local" or "client_advertise" not in settings:
            yield settings


def load_from(source, file, settings):
    with pytest.MonkeyPatch.context() as patch:
        if source == "variables":
            for name, value in settings.items():
                patch.setenv(f"DANUBE_RAFT_{name.upper()}", str(value))
        if source == "file":
            Path(file or STOCK).write_text(json.dumps(settings))
        return load_in_image(file, settings if source == "flags" else {})


@pytest.mark.slow
@pytest.mark.parametrize("file", [STOCK, None, "own.yaml"])
@pytest.mark.parametrize("source", ["flags", "variables", "file"])
@pytest.mark.parametrize("access", [{"insecure": True}, {"cluster_key_file": "cluster.key"}])
def test_no_port_opens_wider_than_a_specified_address(file, source, access):
    for settings in sample(list(generate_address_settings()), 59):
        named = {name: value for name, value in settings.items() if name.endswith("_listen")}
        advertised = [
            f"{port}_listen"
            for port in NATIVE_PORTS
            if f"{port}_advertise" in settings and f"{port}_listen" not in named
        ]
        may_open = all(map(is_wildcard, filter(None, named.values())))
        if advertised and (not may_open or "insecure" in access):
            with pytest.raises(ConfigInvalid, match=f"^set {' and '.join(advertised)}: "):
                load_from(source, file, settings | access)
            continue

        config = load_from(source, file, settings | access)
        expected = dict.fromkeys(("etcd_listen", "etcd_http_listen", "etcd_metrics_listen"), "")
        for port, loopback, wildcard in zip(NATIVE_PORTS, LOOPBACK, WILDCARDS, strict=True):
            is_needed = port != "raft" or "raft_advertise" in settings
            expected[f"{port}_listen"] = wildcard if may_open and is_needed else loopback
        assert {name: getattr(config, name) for name in expected} == expected | named, settings


@pytest.mark.parametrize("file", [STOCK, None])
@pytest.mark.parametrize("client", [{}, {"client_listen": f"{OWN_HOST}:7750"}])
def test_node_with_a_specific_address_listens_as_on_a_host(file, client):
    flags = {"raft_listen": f"{OWN_HOST}:7650", "insecure": True, **client}
    assert listeners(load_in_image(file, flags)) == listeners(load(flags=flags))


@pytest.mark.parametrize(
    ("flags", "remedy"),
    [
        ({"insecure": True, **PEERS}, "set raft_listen: "),
        ({"insecure": True, "client_advertise": f"{OWN_HOST}:7750"}, "set client_listen: "),
        ({"insecure": True, "raft_listen": f"{OWN_HOST}:7650", "client_advertise": "a:1"}, "set client_listen: "),
        ({"insecure": True, "seed_nodes": PEERS["seed_nodes"]}, "set raft_advertise"),
    ],
)
def test_unreachable_node_is_rejected_with_the_missing_setting(flags, remedy):
    with pytest.raises(ConfigInvalid, match=remedy):
        load_in_image(None, flags)


@pytest.mark.parametrize("file", [STOCK, None])
def test_mounted_file_overrides_defaults_and_flags_override_it(file):
    Path(STOCK).write_text("data_dir: mine\nclient_listen: 127.0.0.1:1\nhealth_listen: 127.0.0.1:2\n")
    config = load_in_image(file, {"insecure": True, "health_listen": "127.0.0.1:3"})
    assert (config.data_dir, listeners(config)) == ("mine", (LOOPBACK[0], "127.0.0.1:1", "127.0.0.1:3"))


@pytest.mark.parametrize("file", [STOCK, None, "own.yaml"])
@pytest.mark.parametrize(("stores", "expected"), [([OLD_DIR], OLD_DIR), (["volume"], "volume"), ([], OLD_DIR)])
def test_container_keeps_the_directory_that_release_0_5_used(file, stores, expected):
    Path(OLD_DIR).mkdir()
    for store in stores:
        create_store(store)
    assert load_in_image(file, {}).data_dir == expected


def test_choice_between_two_stores_is_left_to_the_user():
    create_store(OLD_DIR)
    create_store("volume")
    with pytest.raises(ConfigInvalid, match="choose with --data-dir"):
        load_in_image(None, {})
    assert load_in_image(None, {"data_dir": "volume"}).data_dir == "volume"


def test_working_directory_on_a_volume_keeps_the_data(tmp_path, monkeypatch):
    monkeypatch.setattr(os.path, "ismount", tmp_path.samefile)
    assert load_in_image(None, {}).data_dir == OLD_DIR


def test_file_that_release_0_5_ignored_does_not_move_the_store():
    create_store(OLD_DIR)
    Path(STOCK).write_text("data_dir: volume\n")
    with pytest.raises(ConfigInvalid, match="choose with --data-dir"):
        load_in_image(None, {})
    assert load_in_image(STOCK, {}).data_dir == "volume"


@pytest.mark.parametrize("source", ["flag", "variable", "store"])
def test_command_with_own_data_dir_reads_the_mounted_file(monkeypatch, source):
    Path(STOCK).write_text("cluster_key_file: cluster.key\n")
    if source == "variable":
        monkeypatch.setenv("DANUBE_RAFT_DATA_DIR", OLD_DIR)
    if source == "store":
        create_store(OLD_DIR)
    config = load_in_image(None, {"data_dir": OLD_DIR} if source == "flag" else {})
    assert (Path(config.data_dir).name, config.cluster_key_file) == ("danube-data", "cluster.key")


def test_store_with_authentication_stays_on_loopback_without_key():
    """`insecure` may be set only for the etcd port, and the node would reject an open client port."""
    create_store(OLD_DIR)
    AuthMarker(Path(OLD_DIR)).write(True)
    assert not load_in_image(None, {"insecure": True}).is_exposed


def test_other_loopback_port_needs_no_key():
    assert listeners(load_in_image(STOCK, {"client_listen": "127.0.0.1:1"})) == (
        LOOPBACK[0],
        "127.0.0.1:1",
        LOOPBACK[2],
    )
