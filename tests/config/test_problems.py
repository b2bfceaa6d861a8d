"""One start reports all errors of a configuration, each worded as if it were alone, and none that only follows."""

import os
import random
import re
import shlex
from pathlib import Path

import pytest

from danube_raft import Node
from danube_raft.config import load
from danube_raft.errors import ConfigInvalid
from danube_raft.launch.swap_check import Findings
from danube_raft_cli.etcd_command.flags import FLAGS
from danube_raft_cli.etcd_command.main import read_options
from danube_raft_cli.etcd_command.options import FlagSyntaxError
from danube_raft_cli.etcd_command.translation import build_config
from tests.support.credentials import certificates
from tests.support.suite.seeds import series

ETCD_TLS = {"etcd_listen": "127.0.0.1:2379", "etcd_cert_file": "node.pem", "etcd_key_file": "node-key.pem"}
FAULTS = {
    "Raft port": [
        ({"raft_listen": "nowhere"}, "raft_listen = 'nowhere': expected host:port"),
        ({"raft_advertise": "nowhere"}, "raft_advertise = 'nowhere': expected host:port"),
        ({"raft_advertise": "${POD}:1"}, "unexpanded placeholder"),
    ],
    "client port": [
        ({"client_listen": "7750"}, "client_listen = '7750': expected host:port"),
        ({"client_advertise": "0.0.0.0:1"}, "client_advertise = '0.0.0.0:1' is a wildcard"),
        ({"client_listen": "local", "client_advertise": "a:1"}, "client_advertise must be empty"),
    ],
    "seeds": [
        ({"seed_nodes": "a,b", "join": "true"}, "seed_nodes = 'a': expected host:port"),
        ({"seed_nodes": "a:1,A:1"}, "more than once"),
    ],
    "key": [
        ({"health_listen": "10.0.0.1:1"}, "set cluster_key_file"),
        ({"health_listen": "10.0.0.1:1", "insecure": "maybe"}, "insecure = 'maybe': expected true or false"),
        ({"health_listen": "10.0.0.1:1", "cluster_key_file": "missing"}, "cannot read key file missing"),
        ({"health_listen": "10.0.0.1:1", "cluster_keyfile": "k"}, "did you mean cluster_key_file?"),
        ({"health_listen": "10.0.0.1:1", "raft_key_file": "k", "raft_ca_file": "c"}, "needs raft_cert_file"),
        ({"raft_cert_file": "missing", "raft_ca_file": "ca.pem"}, "raft_cert_file = 'missing': no such file"),
        ({"raft_cert_file": "junk", "raft_ca_file": "ca.pem"}, "raft_cert_file = 'junk' and its key cannot be used"),
    ],
    "etcd certificate": [
        ({"etcd_key_file": "missing"}, "etcd_key_file = 'missing': no such file"),
        ({"etcd_key_file": "ca-key.pem"}, "etcd_cert_file = 'node.pem' and its key cannot be used"),
    ],
    "etcd CA": [
        ({"etcd_client_ca_file": "junk"}, "etcd_client_ca_file = 'junk' cannot be used"),
        ({"etcd_allowed_hostnames": "a", "etcd_certificates_admin": "true"}, "needs etcd_client_ca_file"),
    ],
    "revocation": [({"etcd_client_crl_file": "junk"}, "etcd_client_crl_file = 'junk' cannot be used")],
    "etcd URLs": [
        ({"etcd_http_listen": "ftp://a"}, "etcd_http_listen = 'ftp://a': expected"),
        ({"etcd_advertise": "ftp://a"}, "etcd_advertise = 'ftp://a': expected"),
        ({"etcd_metrics_listen": "127.0.0.1:2379"}, "are both 127.0.0.1:2379"),
    ],
    "TLS version": [({"tls_min_version": "1.2"}, "expected TLS1.2 or TLS1.3")],
    "TLS suites": [({"tls_cipher_suites": "RC4"}, "unknown suite 'RC4'")],
    "directories": [
        ({"data_dir": "", "backup_dir": "b"}, "data_dir must not be empty"),
        ({"data_dir": "$HOME/d", "backup_dir": "danube-data/b"}, "unexpanded placeholder"),
        ({"data_dir": "d", "backup_dir": "d/b"}, "is inside data_dir"),
    ],
    "elections": [
        ({"election_min_ms": "9s"}, "must be below election_max_ms"),
        ({"election_min_ms": "9s", "election_max_ms": "long"}, "election_max_ms = 'long'"),
        ({"heartbeat_ms": "900"}, "at most a third"),
    ],
    "progress": [({"progress_ms": "1500", "kv_stuck_ms": "4s"}, "at least three times progress_ms")],
    "batches": [({"batch_max_bytes": "60MiB"}, "batch_max_bytes = 62914560 does not fit")],
    "chunks": [({"snapshot_chunk_bytes": "60MiB"}, "snapshot_chunk_bytes = 62914560 does not fit")],
    "history": [
        ({"history_max_events": "5", "history_retention_ms": "1h"}, "must be at least 10"),
        ({"history_max_events": "50", "history_retention_ms": "24"}, "specify a unit"),
    ],
    "quota": [({"quota_bytes": "5"}, "must be at least"), ({"quota_bytes": "-5"}, "quota_bytes = '-5'")],
    "log level": [({"log_level": "loud"}, "log_level = 'loud'")],
    "log format": [({"log_format": "xml"}, "log_format = 'xml'")],
    "peer URLs": [({"etcd_peer_urls": "a:1"}, "etcd_peer_urls = 'a:1'")],
    "unknown name": [({"zzz": "1"}, "unknown setting 'zzz'")],
}
"""Faults of different groups are independent. Many have a second setting that would add an error which only follows."""

CLIENT_TLS = "--listen-client-urls https://127.0.0.1:2 --advertise-client-urls https://127.0.0.1:2"
ETCD_FAULTS = {
    "clients": [
        (CLIENT_TLS, "requires --cert-file and --key-file"),
        (f"{CLIENT_TLS} --cert-file missing --key-file node-key.pem", "etcd_cert_file = 'missing': no such file"),
        (f"{CLIENT_TLS} --cert-fille node.pem --key-file node-key.pem", "did you mean --cert-file?"),
        ("--listen-client-urls http://127.0.0.1:2", "--advertise-client-urls is required"),
        ("--listen-client-urls http://127.0.0.1:2 ETCD_ADVERTISE_CLIENT_URLS=a", "for ETCD_ADVERTISE_CLIENT_URLS"),
    ],
    "peers": [("--initial-cluster b=http://127.0.0.1:1", "couldn't find local name")],
    "timing": [
        ("--heartbeat-interval 900", "at least 5 times"),
        ("--heartbeat-interval 900 --election-timeout 5s", "invalid value '5s' for --election-timeout"),
    ],
    "compaction": [("--auto-compaction-retention often", "invalid value 'often'")],
    "tokens": [("--auth-token basic", "must start with simple or jwt")],
    "quota": [("ETCD_QUOTA_BACKEND_BYTES=big", "invalid value 'big' for ETCD_QUOTA_BACKEND_BYTES")],
    "conflict": [("--max-txn-ops 200 ETCD_MAX_TXN_OPS=300", "conflicting environment variable")],
    "unknown flag": [("--zzz 1", "not defined: -zzz")],
    "own setting": [("DANUBE_RAFT_SLOW_REQUEST_MS=soon", "slow_request_ms = 'soon'")],
}


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    path = tmp_path_factory.mktemp("problems")
    certificates.issue(path, "ca", is_ca=True)
    certificates.issue(path, "node", "ca")
    (path / "junk").write_text("junk")
    return path


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith(("ETCD_", "DANUBE_RAFT_"))]:
        monkeypatch.delenv(name)


def split_errors(error):
    """The errors in the message, without the lines of the file, which depend on the other settings."""
    text = re.sub(r"line \d+ of", "line of", str(error))
    assert "\n" not in text
    if not (match := re.fullmatch(r"the configuration has (\d+) errors: \(1\) (.*)", text)):
        return [text]
    errors = re.split(r"; \(\d+\) ", match[2])
    assert len(errors) == int(match[1]) > 1
    return errors


def errors_of_settings(faults, source_by_name):
    values = {name: value for settings in (ETCD_TLS, *faults) for name, value in settings.items()}
    flags, lines = {}, ["#"]
    with pytest.MonkeyPatch.context() as patch, Path("node.yaml").open("w") as file:
        for name, value in values.items():
            source = source_by_name.get(name, "flag")
            # An unknown variable is only a warning.
            if source == "variable" and name not in ("zzz", "cluster_keyfile"):
                patch.setenv(f"DANUBE_RAFT_{name.upper()}", value)
            elif source == "file":
                lines.append(f"{name}: '{value}'")
            else:
                flags[name] = value
        print(*lines, sep="\n", file=file, flush=True)
        with pytest.raises(ConfigInvalid) as caught:
            load(file.name, flags)
    assert type(caught.value) is ConfigInvalid
    return split_errors(caught.value)


def errors_of_etcd(command_lines):
    words = shlex.split(" ".join(command_lines))
    variables = [word for word in words if word.startswith(("ETCD_", "DANUBE_RAFT_"))]
    with pytest.MonkeyPatch.context() as patch:
        for variable in variables:
            patch.setenv(*variable.split("="))
        with pytest.raises((ConfigInvalid, FlagSyntaxError)) as caught:
            build_config(read_options([word for word in words if word not in variables]))
    return split_errors(caught.value), type(caught.value)


def choose_faults(generator, groups):
    return [generator.choice(faults)[0] for faults in generator.sample(list(groups.values()), generator.randint(2, 8))]


@pytest.mark.slow
@pytest.mark.needs_tools
def test_each_fault_alone_is_one_error(directory, monkeypatch):
    monkeypatch.chdir(directory)
    for settings, text in (fault for faults in FAULTS.values() for fault in faults):
        (error,) = errors_of_settings([settings], {})
        assert text in error
    for command_line, text in (fault for faults in ETCD_FAULTS.values() for fault in faults):
        (error,), _ = errors_of_etcd([command_line])
        assert text in error


@pytest.mark.needs_tools
@pytest.mark.parametrize("seed", series(30, long=2_000))
def test_independent_faults_are_reported_together(directory, monkeypatch, seed):
    monkeypatch.chdir(directory)
    generator = random.Random(seed)
    faults = choose_faults(generator, FAULTS)
    sources = {name: generator.choice(("file", "variable", "flag")) for settings in faults for name in settings}
    sources = {name: source for name, source in sources.items() if name not in ETCD_TLS}
    expected = [error for fault in faults for error in errors_of_settings([fault], sources)]
    assert sorted(errors_of_settings(faults, sources)) == sorted(expected)


@pytest.mark.needs_tools
@pytest.mark.parametrize("seed", series(15, long=1_000))
def test_independent_faults_of_etcd_flags_are_reported_together(directory, monkeypatch, seed):
    monkeypatch.chdir(directory)
    faults = choose_faults(random.Random(seed), ETCD_FAULTS)
    alone = [errors_of_etcd([fault]) for fault in faults]
    errors, error_type = errors_of_etcd(faults)
    assert sorted(errors) == sorted(error for (error,), _ in alone)
    # The type determines the exit code.
    assert (error_type is FlagSyntaxError) == any(kind is FlagSyntaxError for _, kind in alone)


def test_each_unreadable_flag_of_etcd_is_one_error():
    rejected_count = 0
    for name, flag in FLAGS.items():
        try:
            flag.type.parse("?")
        except ValueError:
            (error,), error_type = errors_of_etcd([f"--{name}=?"])
            assert (error.partition(":")[0], error_type) == (f"invalid value '?' for --{name}", FlagSyntaxError)
            rejected_count += 1
    assert rejected_count > 50


def test_open_ports_need_both_addresses_and_one_key():
    flags = {"raft_listen": "0.0.0.0:7650", "client_listen": "0.0.0.0:7750", "health_listen": "0.0.0.0:7850"}
    with pytest.raises(ConfigInvalid) as caught:
        load(flags=flags)
    remedies = [re.search(r"set (\w+)", error)[1] for error in split_errors(caught.value)]
    assert remedies == ["raft_advertise", "client_advertise", "cluster_key_file"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a: [", ["is not valid YAML", "quota_bytes = 'x'"]),
        ("join: no\njoin: yes\nlog_level: x\ninsecure: yes", ["sets join twice", "quota_bytes", "log_level"]),
        ("meta_stor:\n  insecure: true", ["did you mean meta_store?", "quota_bytes"]),
    ],
)
def test_broken_file_hides_only_what_it_may_set(tmp_path, text, expected):
    (tmp_path / "node.yaml").write_text(text)
    with pytest.raises(ConfigInvalid) as caught:
        load("node.yaml", {"quota_bytes": "x", "health_listen": "10.0.0.1:1"})
    for error, part in zip(split_errors(caught.value), expected, strict=True):
        assert part in error


def test_embedded_node_adds_what_threads_cannot_do():
    with pytest.raises(ConfigInvalid) as caught:
        Node(threads=True, backup_dir="b", convert_etcd_data=True, log_level="x")
    assert [error.split()[0] for error in split_errors(caught.value)] == [
        "log_level",
        "backup_dir",
        "convert_etcd_data",
    ]


def test_file_of_etcd_reports_all_keys(tmp_path):
    (tmp_path / "etcd.yml").write_text("heartbeat-interval: x\nmax-txn-ops: y\nauth-token: basic\n")
    errors, _ = errors_of_etcd(["--config-file etcd.yml"])
    assert [re.search(r"(\S+) in etcd.yml", error)[1] for error in errors] == [
        "heartbeat-interval",
        "max-txn-ops",
        "auth-token",
    ]


def test_swap_check_lists_each_error_as_an_obstacle(monkeypatch):
    monkeypatch.setenv("DANUBE_RAFT_SLOW_REQUEST_MS", "soon")
    findings = Findings()
    with findings.guard():
        build_config(read_options(["--auth-token", "basic", "--heartbeat-interval", "900"]), findings.guard)
        pytest.fail("the check went on with a default in place of an unreadable value")
    assert [obstacle.split()[0] for obstacle in findings.obstacles] == [
        "--election-timeout",
        "--auth-token",
        "slow_request_ms",
    ]
