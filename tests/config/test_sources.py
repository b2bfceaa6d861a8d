"""The precedence of setting sources, and one-line errors for invalid settings."""

import random
from dataclasses import asdict
from pathlib import Path

import pytest
from cluster_keys import ClusterKeys
from danube_raft import Node
from danube_raft.config import Config, load, setting_descriptions
from danube_raft.errors import ConfigInvalid
from danube_raft.wire.credentials import UserKey, to_line


def write_config(tmp_path, content):
    path = tmp_path / "node.yaml"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


def test_flags_win_over_the_environment_and_that_over_the_file(tmp_path, monkeypatch):
    path = write_config(tmp_path, "heartbeat_ms: 11\nretry_min_ms: 12\nretry_max_ms: 13\n")
    monkeypatch.setenv("DANUBE_RAFT_RETRY_MAX_MS", "23")
    monkeypatch.setenv("DANUBE_RAFT_RETRY_MIN_MS", "22")
    config = load(path, {"retry_max_ms": 33, "data_dir": None})
    assert (config.heartbeat_ms, config.retry_min_ms, config.retry_max_ms) == (11, 22, 33)
    assert config.data_dir == Config().data_dir


def test_an_empty_file_sets_nothing(tmp_path):
    assert load(write_config(tmp_path, "# nothing\n")) == Config()


def test_a_child_process_gets_the_same_settings():
    config = Config(heartbeat_ms=50)
    assert Config.from_json(config.to_json()) == config


def test_every_setting_is_documented_and_its_default_is_allowed():
    assert load() == Config()
    assert set(setting_descriptions()) == set(asdict(Config()))
    assert all(setting_descriptions().values())


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("5", "setting: value"),
        ("hello", "setting: value"),
        ("[1, 2]", "setting: value"),
        ("5: 1", "setting: value"),
        ("a: [", "not valid YAML"),
        (b"\xff\xfe\x00", "not valid YAML"),
        ("heartbeat: 5", "unknown setting 'heartbeat'"),
        ("heartbeat_ms: [1]", "heartbeat_ms"),
        ("log_stuck_ms: 900", "progress_ms"),
        ("data_dir: !!python/object/apply:os.system [ls]", "not valid YAML"),
    ],
)
def test_a_bad_file_is_one_line(tmp_path, content, message):
    with pytest.raises(ConfigInvalid) as caught:
        load(write_config(tmp_path, content))
    assert message in caught.value.message
    assert "\n" not in caught.value.message


def test_a_file_that_cannot_be_read_says_why(tmp_path):
    with pytest.raises(ConfigInvalid, match="directory"):
        load(tmp_path)
    with pytest.raises(ConfigInvalid, match="No such file"):
        load(tmp_path / "missing.yaml")


@pytest.mark.parametrize(
    "address",
    ["", "host", ":7650", "host:", "host:0", "host:65536", "host:x", "host:\u0661", "localhost.example.com:7650",
     "10.0.0.1:7650", "0.0.0.0:7650", "[::]:7650", "*:7650"],
)  # fmt: skip
def test_addresses_that_cannot_be_listened_on_safely_are_refused(address):
    with pytest.raises(ConfigInvalid, match="raft_listen"):
        load(None, {"raft_listen": address})


@pytest.mark.parametrize("address", ["127.0.0.1:1", "127.8.8.8:1", "localhost:1", "[::1]:65535"])
def test_loopback_addresses_are_fine(address):
    assert load(None, {"raft_listen": address}).raft_address == address


def test_a_wildcard_needs_an_address_for_others_and_no_keys_need_a_word():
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
def test_seed_nodes_are_a_list_or_one_string(tmp_path, content):
    assert load(write_config(tmp_path, content)).seed_nodes == ("a:1", "b:2")


def test_seed_nodes_come_from_every_source(tmp_path, monkeypatch):
    path = write_config(tmp_path, "seed_nodes: [a:1]")
    assert load().seed_nodes == ()
    monkeypatch.setenv("DANUBE_RAFT_SEED_NODES", "b:1,b:2")
    assert load(path).seed_nodes == ("b:1", "b:2")
    assert load(path, {"seed_nodes": ["c:1", "[::1]:2"]}).seed_nodes == ("c:1", "[::1]:2")
    monkeypatch.setenv("DANUBE_RAFT_SEED_NODES", "")
    assert load().seed_nodes == ()


def test_a_child_process_gets_the_seed_nodes():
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
        (["0.0.0.0:1"], "seed_nodes = '0.0.0.0:1' is a wildcard"),
        ([f"a:{port}" for port in range(1, 9)], "seed_nodes lists 8 nodes: at most 7"),
        ([5], "seed_nodes = [5]: expected text"),
        (5, "seed_nodes = 5: expected a list of host:port"),
    ],
)
def test_bad_seed_nodes_are_one_line(seeds, message):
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
def test_programs_may_pass_values_of_similar_types(name, flag_value, value):
    parsed = getattr(load(flags={name: flag_value}), name)
    assert (parsed, type(parsed)) == (value, type(value))


@pytest.mark.parametrize(
    ("name", "flag_value"),
    [("heartbeat_ms", 50.5), ("heartbeat_ms", [50]), ("heartbeat_ms", float("nan")), ("expect_data", 2), ("data_dir", 5),
     ("seed_nodes", {"a": 1}), ("seed_nodes", b"a:1")],
)  # fmt: skip
def test_values_of_other_types_are_refused(name, flag_value):
    with pytest.raises(ConfigInvalid, match=f"^{name} = .*: expected "):
        load(flags={name: flag_value})


def test_a_node_that_joins_needs_the_address_of_another_one():
    """Without another seed node, the node would bootstrap a cluster of its own."""
    for seeds in ((), ("127.0.0.1:7650",)):
        with pytest.raises(ConfigInvalid, match="join = True needs seed_nodes"):
            load(flags={"join": True, "seed_nodes": seeds})
    assert load(flags={"join": True, "seed_nodes": ("127.0.0.1:7650", "h:1")}).join


def test_random_settings_are_taken_or_refused_in_one_line():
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
def test_what_nodes_send_to_each_other_has_to_fit_into_their_frames(name):
    """An oversized frame closes the connection, and so does every retry."""
    with pytest.raises(ConfigInvalid, match=f"{name} = .* does not fit into peer_frame_max_bytes"):
        load(flags={name: 4 << 20})


@pytest.mark.parametrize("name", ["client_frame_max_bytes", "peer_frame_max_bytes"])
def test_no_setting_makes_a_node_take_less_than_the_largest_request(name):
    """A node with a lower limit would reject the retry of a write that another node has applied."""
    small_limits = {"append_max_bytes": 1_024, "batch_max_bytes": 1_024, "snapshot_chunk_bytes": 1_024}
    with pytest.raises(ConfigInvalid, match=f"{name} = 1000000: expected [1-2],[0-9,]+ to [0-9,]+ bytes"):
        load(flags={**small_limits, name: 1_000_000})


@pytest.mark.parametrize("name", ["raft_advertise", "client_advertise"])
@pytest.mark.parametrize("address", ["0.0.0.0:7650", "tcp://host1:7650", "h\u00f6st:7650", "a,b:7650"])
def test_what_others_are_told_to_connect_to_has_to_be_an_address(name, address):
    """The address becomes part of the cluster configuration, where a mistake would persist."""
    with pytest.raises(ConfigInvalid, match=f"{name} = "):
        load(flags={name: address})


@pytest.mark.parametrize("address", ["nowhere", "10.0.0.1:7850", "0.0.0.0:7850", "localhost:0"])
def test_health_is_told_on_a_loopback_address_or_on_purpose(address):
    with pytest.raises(ConfigInvalid, match="health_listen = "):
        load(flags={"health_listen": address})


def test_health_may_be_told_to_others_on_purpose_or_to_nobody(monkeypatch):
    assert load(flags={"health_listen": "0.0.0.0:7850", "insecure": True}).health_listen == "0.0.0.0:7850"
    monkeypatch.setenv("DANUBE_RAFT_HEALTH_LISTEN", "")
    assert load().health_listen == ""


@pytest.mark.parametrize("name", ["raft_listen", "client_listen"])
def test_health_has_a_port_of_its_own(name):
    with pytest.raises(ConfigInvalid, match=f"health_listen and {name} are both"):
        load(flags={name: "127.0.0.1:7850"})


def test_log_lines_have_one_of_two_formats():
    assert load(flags={"log_format": "json"}).log_format == "json"
    with pytest.raises(ConfigInvalid, match="log_format = 'xml': expected text or json"):
        load(flags={"log_format": "xml"})


def test_a_caller_may_have_defaults_of_its_own_which_every_source_beats(tmp_path, monkeypatch):
    defaults = {"health_listen": ""}
    path = write_config(tmp_path, "health_listen: 127.0.0.1:1111")
    assert load(None, None, defaults).health_listen == ""
    assert load(path, None, defaults).health_listen == "127.0.0.1:1111"
    monkeypatch.setenv("DANUBE_RAFT_HEALTH_LISTEN", "127.0.0.1:2222")
    assert load(path, None, defaults).health_listen == "127.0.0.1:2222"
    assert load(path, {"health_listen": "127.0.0.1:3333"}, defaults).health_listen == "127.0.0.1:3333"


def test_an_embedded_node_listens_for_questions_only_if_it_is_told_to():
    """Applications may start several embedded nodes on one machine."""
    assert Node().config.health_listen == ""
    assert Node(health_listen="127.0.0.1:7850").config.health_listen == "127.0.0.1:7850"


def test_a_key_opens_other_addresses_and_excludes_insecure(tmp_path):
    file = ClusterKeys(tmp_path / "cluster.key").path
    settings = {"raft_listen": "db1:7650", "client_listen": "db1:7750", "health_listen": ""}
    with pytest.raises(ConfigInvalid, match="set cluster_key_file"):
        load(flags=settings)
    assert load(flags={**settings, "cluster_key_file": str(file)}).cluster_key_file == str(file)
    with pytest.raises(ConfigInvalid, match="insecure and cluster_key_file are mutually exclusive"):
        load(flags={**settings, "cluster_key_file": str(file), "insecure": True})


def test_a_key_file_that_is_of_no_use_is_explained(tmp_path):
    keys = ClusterKeys(tmp_path / "cluster.key")
    flags = {"cluster_key_file": str(keys.path)}
    keys.path.chmod(0o644)
    with pytest.raises(ConfigInvalid, match=r"is accessible to all users: chmod 600 .*cluster\.key"):
        load(flags=flags)
    keys.path.chmod(0o640)
    load(flags=flags)
    keys.path.write_text(to_line(UserKey(keys.admin, keys.admin)))
    with pytest.raises(ConfigInvalid, match="is an access key; a node needs the cluster key"):
        load(flags=flags)
    keys.path.unlink()
    with pytest.raises(ConfigInvalid, match=r"cannot read key file .*: No such file"):
        load(flags=flags)


def test_an_inaccessible_file_is_not_reported_as_missing(tmp_path):
    loop = tmp_path / "loop"
    loop.symlink_to(loop)
    with pytest.raises(ConfigInvalid, match=r"cluster_key_file = .*: cannot access the file: Too many levels"):
        load(flags={"cluster_key_file": str(loop)})
