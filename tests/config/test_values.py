"""Parsing of setting values: each is interpreted as written, or the error explains what to write instead."""

import pytest

from danube_raft.config import Config, load
from danube_raft.errors import ConfigInvalid

SOURCES = ("file", "variable", "argument")


def load_one(source, name, text, tmp_path, monkeypatch):
    """Load one setting whose value is `text` from `source`. In a file, the value is not quoted."""
    if source == "variable":
        monkeypatch.setenv(f"DANUBE_RAFT_{name.upper()}", text)
        return getattr(load(), name)
    if source == "argument":
        return getattr(load(flags={name: text}), name)
    (tmp_path / "node.yaml").write_text(f"{name}: {text}\n")
    return getattr(load(tmp_path / "node.yaml"), name)


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("slow_request_ms", "10s", 10_000),
        ("slow_request_ms", "1.5 s", 1_500),
        ("slow_request_ms", "5m", 300_000),
        ("slow_request_ms", "1h", 3_600_000),
        ("slow_request_ms", "250MS", 250),
        ("slow_request_ms", "1_000", 1_000),
        ("slow_request_ms", "0150", 150),
        ("slow_request_ms", '"150"', 150),
        ("slow_request_ms", "0x64", 100),
        ("slow_request_ms", "no", 0),
        ("digest_ms", "off", 0),
        ("snapshot_log_bytes", "64MiB", 64 << 20),
        ("snapshot_log_bytes", "64 mib", 64 << 20),
        ("snapshot_log_bytes", "64Mi", 64 << 20),
        ("snapshot_log_bytes", "64MB", 64_000_000),
        ("snapshot_log_bytes", "1.5GiB", 3 << 29),
        ("snapshot_log_bytes", "6.7108864e+07", 64 << 20),
        ("expect_data", "yes", True),
        ("expect_data", "No", False),
        ("expect_data", "on", True),
        ("expect_data", "'true'", True),
        ("expect_data", "1.0", True),
        ("log_level", "INFO", "info"),
        ("log_level", "warn", "warning"),
        ("log_level", "\u00a0Error", "error"),
        ("log_format", "JSON", "json"),
        ("seed_nodes", "a:1,b:1", ("a:1", "b:1")),
        ("seed_nodes", "a:1", ("a:1",)),
        ("seed_nodes", '"a:1, b:1"', ("a:1", "b:1")),
        ("data_dir", "2026-01-01", "2026-01-01"),
    ],
)  # fmt: skip
def test_setting_is_parsed_identically_from_every_config_source(source, name, text, value, tmp_path, monkeypatch):
    assert load_one(source, name, text, tmp_path, monkeypatch) == value


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("slow_request_ms", "1.000", "ambiguous number: use 1 or 1000"),
        ("slow_request_ms", "1.500s", "ambiguous number: use 1.5s or 1500s"),
        ("slow_request_ms", "0.0001s", "expected a duration such as 500ms, 10s or 5m"),
        ("slow_request_ms", "1,000", "'1,000': expected a duration"),
        ("slow_request_ms", "1 000", "'1 000': expected a duration"),
        ("slow_request_ms", "1.000.000", "'1.000.000': expected a duration"),
        ("slow_request_ms", "“150”", "'“150”': expected a duration"),
        ("client_listen", "“127.0.0.1:7751”", "expected straight quotes"),
        ("seed_nodes", "“a:1”, “b:1”", "expected straight quotes"),
        ("data_dir", "“/srv/no such place”", "'“/srv/no such place”': expected straight quotes"),
        ("slow_request_ms", "10:00", "expected a duration"),
        ("slow_request_ms", "64MiB", "expected a duration"),
        ("slow_request_ms", "yes", "expected a duration"),
        ("heartbeat_ms", "off", "expected 10 to 10,000 ms"),
        ("slow_request_ms", "2h", "expected 0 to 3,600,000 ms"),
        ("snapshot_log_bytes", "64m", "use 64MiB (binary) or 64MB (decimal)"),
        ("snapshot_log_bytes", "10s", "expected a size such as 64MiB"),
        ("snapshot_log_bytes", "99", "expected at least 100 bytes"),
        ("inflight_max_messages", "0", "expected 1 to 10,000 messages"),
        ("inflight_max_messages", "5k", "expected a whole number"),
        ("connections_max", "-1", "expected at least 0 ("),
        ("expect_data", "maybe", "expected true or false"),
        ("log_level", "trace", "expected debug, info, warning or error"),
        ("data_dir", "${DATA_DIR}/node", "contains an unexpanded placeholder"),
        ("data_dir", "$HOME/data", "contains an unexpanded placeholder"),
        ("raft_advertise", "$(POD).danube-raft:7650", "contains an unexpanded placeholder"),
        ("seed_nodes", "a:1,${OTHER}:1", "contains an unexpanded placeholder"),
        ("raft_advertise", "<host>:7650", "expected host:port"),
    ],
)  # fmt: skip
def test_invalid_or_ambiguous_value_is_rejected_with_remedy(source, name, text, message, tmp_path, monkeypatch):
    with pytest.raises(ConfigInvalid) as caught:
        load_one(source, name, text, tmp_path, monkeypatch)
    assert caught.value.message.startswith(f"{name} = ")
    assert message in caught.value.message
    origin = {"file": "line 1 of ", "variable": f"variable DANUBE_RAFT_{name.upper()}", "argument": ""}[source]
    assert origin in caught.value.message


def test_empty_yaml_value_is_accepted_only_for_optional_addresses(tmp_path):
    """A template may have dropped the value. Without its seeds, the node would bootstrap a cluster of its own."""
    file = tmp_path / "node.yaml"
    file.write_text("health_listen:\nraft_advertise: ~\n")
    assert (load(file).health_listen, load(file).raft_address) == ("", Config().raft_listen)
    for name, fix in {
        "seed_nodes": r"use \[\] for a single-node cluster",
        "cluster_key_file": 'use "" to run without a cluster key',
        "data_dir": "specify a value, or remove the setting",
        "heartbeat_ms": "specify a value, or remove the setting",
    }.items():
        file.write_text(f"{name}:\n")
        with pytest.raises(ConfigInvalid, match=f"{name} has no value: {fix}"):
            load(file)
    file.write_text("seed_nodes: []\n")
    assert load(file).seed_nodes == ()


def test_tilde_expands_to_home_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/me")
    assert load(flags={"data_dir": "~/data"}).data_dir == "/home/me/data"
    with pytest.raises(ConfigInvalid, match="cannot determine the home directory"):
        load(flags={"data_dir": "~nobody-has-this-name/data"})


@pytest.mark.parametrize("name", ["~/data", "data ", '"data"', "$HOME/data"])
def test_data_dir_is_not_expanded_if_literal_path_exists(tmp_path, monkeypatch, name):
    """Release 0.1.0 stored data in such directories. A node that expanded the path would start without its data."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).mkdir(parents=True)
    assert load(flags={"data_dir": name}).data_dir == name


def test_data_dir_flag_accepts_pathlib_path(tmp_path):
    assert load(flags={"data_dir": tmp_path / "node"}).data_dir == str(tmp_path / "node")


def test_config_file_path_expands_tilde(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "node.yaml").write_text("log_level: debug")
    assert load("~/node.yaml").log_level == "debug"
    with pytest.raises(ConfigInvalid, match="configuration file '~nobody-has-this-name/x': cannot determine the home"):
        load("~nobody-has-this-name/x")
