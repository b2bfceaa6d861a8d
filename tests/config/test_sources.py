"""The precedence of setting sources, and one-line errors for invalid settings."""

import random
from dataclasses import asdict
from pathlib import Path

import pytest

from danube_raft import Node
from danube_raft.config import Config, load, setting_descriptions
from danube_raft.errors import ConfigInvalid
from danube_raft.wire.credentials import UserKey, encode_key_line
from tests.support.credentials.cluster_keys import ClusterKeys


def write_config(tmp_path, content):
    path = tmp_path / "node.yaml"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


def test_flags_override_environment_which_overrides_file(tmp_path, monkeypatch):
    path = write_config(tmp_path, "heartbeat_ms: 11\nretry_min_ms: 12\nretry_max_ms: 13\n")
    monkeypatch.setenv("DANUBE_RAFT_RETRY_MAX_MS", "23")
    monkeypatch.setenv("DANUBE_RAFT_RETRY_MIN_MS", "22")
    config = load(path, {"retry_max_ms": 33, "data_dir": None})
    assert (config.heartbeat_ms, config.retry_min_ms, config.retry_max_ms) == (11, 22, 33)
    assert config.data_dir == Config().data_dir


def test_comment_only_file_yields_defaults(tmp_path):
    assert load(write_config(tmp_path, "# nothing\n")) == Config()


def test_config_round_trips_through_json():
    config = Config(heartbeat_ms=50)
    assert Config.from_json(config.to_json()) == config


def test_dumped_config_can_be_loaded():
    config = load(flags={"snapshot_log_bytes": "1MiB"})
    assert load(flags=asdict(config)) == config


def test_every_setting_is_documented_and_has_valid_default():
    assert load() == Config()
    assert set(setting_descriptions()) == set(asdict(Config()))
    assert all(setting_descriptions().values())


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("5", "setting: value"),
        ("hello", "setting: value"),
        ("[1, 2]", "setting: value"),
        ("[5]: 1", "setting: value"),
        ("a: [", "not valid YAML"),
        (b"\xff\xfe\x00", "not valid YAML"),
        ("heartbeat: 5", "unknown setting 'heartbeat'"),
        ("heartbeat_ms: [1]", "heartbeat_ms"),
        ("log_stuck_ms: 900", "progress_ms"),
        ("data_dir: !!python/object/apply:os.system [ls]", "not valid YAML"),
    ],
)
def test_invalid_config_file_raises_one_line_error(tmp_path, content, message):
    with pytest.raises(ConfigInvalid) as caught:
        load(write_config(tmp_path, content))
    assert message in caught.value.message
    assert "\n" not in caught.value.message


def test_unreadable_file_error_names_the_cause(tmp_path):
    with pytest.raises(ConfigInvalid, match="directory"):
        load(tmp_path)
    with pytest.raises(ConfigInvalid, match="No such file"):
        load(tmp_path / "missing.yaml")


@pytest.mark.parametrize(
    "address",
    ["", "host", ":7650", "host:", "host:0", "host:65536", "host:x", "host:\u0661", "localhost.example.com:7650",
     "10.0.0.1:7650", "0.0.0.0:7650", "[::]:7650", "*:7650"],
)  # fmt: skip
def test_invalid_or_unprotected_public_listen_address_is_rejected(address):
    with pytest.raises(ConfigInvalid, match="raft_listen"):
        load(None, {"raft_listen": address})


@pytest.mark.parametrize("address", ["127.0.0.1:1", "127.8.8.8:1", "localhost:1", "[::1]:65535"])
def test_loopback_listen_addresses_are_accepted(address):
    assert load(None, {"raft_listen": address}).raft_address == address


def test_wildcard_listen_without_cluster_key_requires_insecure():
    settings = {"raft_listen": "0.0.0.0:7650", "raft_advertise": "db1:7650"}
    with pytest.raises(ConfigInvalid, match="insecure"):
        load(None, settings)
    assert load(None, {**settings, "insecure": True}).raft_address == "db1:7650"


@pytest.mark.parametrize(
    "content",
    [
        "seed_nodes: [a:1, b:2]",
        "seed_nodes:\n  - a:1\n  - b:2",
        "seed_nodes: a:1,b:2",
        "seed_nodes: 'a:1, b:2'",
    ],
)
def test_seed_nodes_accept_list_or_comma_separated_string(tmp_path, content):
    assert load(write_config(tmp_path, content)).seed_nodes == ("a:1", "b:2")


def test_seed_nodes_can_be_set_in_every_config_source(tmp_path, monkeypatch):
    path = write_config(tmp_path, "seed_nodes: [a:1]")
    assert load().seed_nodes == ()
    monkeypatch.setenv("DANUBE_RAFT_SEED_NODES", "b:1,b:2")
    assert load(path).seed_nodes == ("b:1", "b:2")
    assert load(path, {"seed_nodes": ["c:1", "[::1]:2"]}).seed_nodes == ("c:1", "[::1]:2")
    monkeypatch.setenv("DANUBE_RAFT_SEED_NODES", '""')
    assert load().seed_nodes == ()


def test_seed_nodes_round_trip_through_json():
    config = Config(seed_nodes=("a:1", "b:2"))
    assert Config.from_json(config.to_json()) == config


@pytest.mark.parametrize(
    ("seeds", "message"),
    [
        (["here"], "seed_nodes = 'here': expected host:port"),
        (["a:1", "b:0"], "seed_nodes = 'b:0': expected host:port"),
        (["tcp://a:1"], "seed_nodes = 'tcp://a:1': expected host:port"),
        (["::1:7650"], "seed_nodes = '::1:7650': expected host:port"),
        (["my host:1"], "seed_nodes = 'my host:1': expected host:port"),
        ("a:1,", "seed_nodes = '': expected host:port"),
        (["a:1", "b:1", "a:1"], "seed_nodes lists 'a:1' more than once"),
        (["0.0.0.0:1", "b:1"], "seed_nodes = '0.0.0.0:1' is a wildcard"),
        ([f"a:{port}" for port in range(1, 9)], "seed_nodes lists 8 nodes: at most 7"),
        ([5], "seed_nodes = [5]: expected text"),
        (5, "seed_nodes = 5: expected a list of host:port"),
    ],
)
def test_invalid_seed_nodes_raise_one_line_error(seeds, message):
    with pytest.raises(ConfigInvalid) as caught:
        load(None, {"seed_nodes": seeds})
    assert caught.value.message.startswith(message)
    assert "\n" not in caught.value.message


@pytest.mark.parametrize(
    ("name", "flag_value", "value"),
    [
        ("heartbeat_ms", 50.0, 50),
        ("expect_data", 1, True),
        ("expect_data", 0.0, False),
        ("seed_nodes", {"a:1"}, ("a:1",)),
        ("data_dir", Path("/a"), "/a"),
    ],
)
def test_flags_accept_compatible_python_types(name, flag_value, value):
    parsed = getattr(load(flags={name: flag_value}), name)
    assert (parsed, type(parsed)) == (value, type(value))


@pytest.mark.parametrize(
    ("name", "flag_value"),
    [("heartbeat_ms", 50.5), ("heartbeat_ms", [50]), ("heartbeat_ms", float("nan")), ("expect_data", 2),
     ("data_dir", 5), ("seed_nodes", {"a": 1}), ("seed_nodes", b"a:1")],
)  # fmt: skip
def test_flags_reject_incompatible_python_types(name, flag_value):
    with pytest.raises(ConfigInvalid, match=f"^{name} = .*: expected "):
        load(flags={name: flag_value})


def test_join_setting_requires_seed_node_other_than_own_address():
    """Without another seed node, the node would bootstrap a cluster of its own."""
    for seeds in ((), ("127.0.0.1:7650",)):
        with pytest.raises(ConfigInvalid, match="join = True needs seed_nodes"):
            load(flags={"join": True, "seed_nodes": seeds})
    assert load(flags={"join": True, "seed_nodes": ("127.0.0.1:7650", "h:1")}).join


@pytest.mark.slow
def test_random_settings_load_or_raise_one_line_error():
    rng = random.Random(20261123)
    values = [0, -1, 1, 1 << 40, "x", "", "7", None, True, 1.5, [], {}, b"x", "\ud800"]
    messages = []
    for _ in range(300):
        flags = {rng.choice(list(setting_descriptions())): rng.choice(values) for _ in range(2)}
        try:
            load(None, flags)
        except ConfigInvalid as error:
            messages.append(error.message)
    assert 0 < len(messages) < 300
    assert not any("\n" in message for message in messages)


@pytest.mark.parametrize("name", ["append_max_bytes", "batch_max_bytes", "snapshot_chunk_bytes"])
def test_message_size_limits_must_fit_into_peer_frame(name):
    """An oversized frame closes the connection, and so does every retry."""
    with pytest.raises(ConfigInvalid, match=f"{name} = .* does not fit into peer_frame_max_bytes"):
        load(flags={name: 4 << 20})


@pytest.mark.parametrize("name", ["client_frame_max_bytes", "peer_frame_max_bytes"])
def test_frame_limit_below_max_request_size_is_rejected(name):
    """A node with a lower limit would reject the retry of a write that another node has applied."""
    small_limits = {"append_max_bytes": 1_024, "batch_max_bytes": 1_024, "snapshot_chunk_bytes": 1_024}
    with pytest.raises(ConfigInvalid, match=f"{name} = 1000000: expected [1-2],[0-9,]+ to [0-9,]+ bytes"):
        load(flags={**small_limits, name: 1_000_000})


@pytest.mark.parametrize("name", ["raft_advertise", "client_advertise"])
@pytest.mark.parametrize("address", ["0.0.0.0:7650", "tcp://host1:7650", "h\u00f6st:7650", "a,b:7650"])
def test_invalid_advertise_address_is_rejected(name, address):
    """The address becomes part of the cluster configuration, where a mistake would persist."""
    with pytest.raises(ConfigInvalid, match=f"{name} = "):
        load(flags={name: address, "seed_nodes": "a:1,b:1"})


@pytest.mark.parametrize("address", ["nowhere", "10.0.0.1:7850", "0.0.0.0:7850", "localhost:0"])
def test_invalid_or_unprotected_public_health_address_is_rejected(address):
    with pytest.raises(ConfigInvalid, match="health_listen = "):
        load(flags={"health_listen": address})


def test_health_listen_accepts_wildcard_address_or_empty_string(monkeypatch):
    assert load(flags={"health_listen": "0.0.0.0:7850", "insecure": True}).health_listen == "0.0.0.0:7850"
    monkeypatch.setenv("DANUBE_RAFT_HEALTH_LISTEN", "")
    assert load().health_listen == ""


@pytest.mark.parametrize("name", ["raft_listen", "client_listen"])
def test_health_listen_must_not_share_a_port(name):
    with pytest.raises(ConfigInvalid, match=f"health_listen and {name} are both"):
        load(flags={name: "127.0.0.1:7850"})


def test_log_format_accepts_only_text_or_json():
    assert load(flags={"log_format": "json"}).log_format == "json"
    with pytest.raises(ConfigInvalid, match="log_format = 'xml': expected text or json"):
        load(flags={"log_format": "xml"})


def test_every_config_source_overrides_defaults_passed_to_load(tmp_path, monkeypatch):
    defaults = {"health_listen": ""}
    path = write_config(tmp_path, "health_listen: 127.0.0.1:1111")
    assert load(None, None, defaults).health_listen == ""
    assert load(path, None, defaults).health_listen == "127.0.0.1:1111"
    monkeypatch.setenv("DANUBE_RAFT_HEALTH_LISTEN", "127.0.0.1:2222")
    assert load(path, None, defaults).health_listen == "127.0.0.1:2222"
    assert load(path, {"health_listen": "127.0.0.1:3333"}, defaults).health_listen == "127.0.0.1:3333"


def test_embedded_node_disables_health_endpoint_by_default():
    """Applications may start several embedded nodes on one machine."""
    assert Node().config.health_listen == ""
    assert Node(health_listen="127.0.0.1:7850").config.health_listen == "127.0.0.1:7850"


def test_cluster_key_allows_non_loopback_address_but_not_insecure_flag(tmp_path):
    file = ClusterKeys(tmp_path / "cluster.key").path
    settings = {"raft_listen": "db1:7650", "client_listen": "db1:7750", "health_listen": ""}
    with pytest.raises(ConfigInvalid, match="set cluster_key_file"):
        load(flags=settings)
    assert load(flags={**settings, "cluster_key_file": str(file)}).cluster_key_file == str(file)
    with pytest.raises(ConfigInvalid, match="insecure and cluster_key_file are mutually exclusive"):
        load(flags={**settings, "cluster_key_file": str(file), "insecure": True})


def test_unusable_cluster_key_file_raises_clear_error(tmp_path):
    keys = ClusterKeys(tmp_path / "cluster.key")
    flags = {"cluster_key_file": str(keys.path)}
    keys.path.chmod(0o644)
    with pytest.raises(ConfigInvalid, match=r"is accessible to all users: chmod 600 .*cluster\.key"):
        load(flags=flags)
    keys.path.chmod(0o640)
    load(flags=flags)
    keys.path.write_text(encode_key_line(UserKey(keys.admin, keys.admin)))
    with pytest.raises(ConfigInvalid, match="is an access key; a node needs the cluster key"):
        load(flags=flags)
    keys.path.unlink()
    with pytest.raises(ConfigInvalid, match=r"cannot read key file .*: No such file"):
        load(flags=flags)


def test_inaccessible_file_is_not_reported_as_missing(tmp_path):
    loop = tmp_path / "loop"
    loop.symlink_to(loop)
    with pytest.raises(ConfigInvalid, match=r"cluster_key_file = .*: cannot access the file: Too many levels"):
        load(flags={"cluster_key_file": str(loop)})
