"""From etcd's flags, variables and configuration file to settings, without starting a node."""

import os
import shlex
from dataclasses import fields

import pytest

from danube_raft.config import MIB, Config
from danube_raft.errors import ConfigInvalid
from danube_raft.etcd.grpc.limits import MIN_CONCURRENT_CALLS
from danube_raft.launch.start import _log_open_ports
from danube_raft_cli.etcd_command import topology
from danube_raft_cli.etcd_command.flags import FLAGS, MAX_CONCURRENT_STREAMS, Treatment
from danube_raft_cli.etcd_command.main import read_options, split_check_flag
from danube_raft_cli.etcd_command.translation import build_config, name_flags_in_error
from tests.support.credentials import certificates

THREE_MEMBERS = "a=http://127.0.0.1:1,b=http://127.0.0.2:1,c=http://127.0.0.3:1"
MEMBER_A = "--name a --listen-peer-urls http://127.0.0.1:1 --initial-advertise-peer-urls http://127.0.0.1:1"
CLIENT_TLS = (
    "--listen-client-urls https://127.0.0.1:2 --advertise-client-urls https://127.0.0.1:2 "
    "--cert-file {0}/node.pem --key-file {0}/node-key.pem"
)
CLEAN_FILE = """\
name: a
data-dir: /var/lib/a
heartbeat-interval: 200
quota-backend-bytes: 4294967296
auto-compaction-retention: "2"
watch-progress-notify-interval: 5000000000
listen-client-urls: http://127.0.0.1:2,http://127.0.0.2:2
log-outputs: [stderr]
proxy: 'off'
client-transport-security:
  client-cert-auth: false
"""


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith(("ETCD_", "DANUBE_RAFT_"))]:
        monkeypatch.delenv(name)


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    directory = tmp_path_factory.mktemp("pki")
    certificates.issue(directory, "ca", is_ca=True)
    certificates.issue(directory, "node", "ca")
    return directory


def translate(command_line=""):
    """The settings, and all lines that the command would log."""
    options = read_options(shlex.split(command_line))
    return build_config(options), "\n".join(options.notices + options.warnings)


def config_of(command_line=""):
    return translate(command_line)[0]


def config_of_file(tmp_path, content):
    (tmp_path / "etcd.yml").write_bytes(content if isinstance(content, bytes) else content.encode())
    return config_of("--config-file etcd.yml")


def plant_etcd_data(directory):
    (directory / "member" / "wal").mkdir(parents=True)
    (directory / "member" / "wal" / "0.wal").touch()


def test_table_names_only_existing_settings_and_true_limits():
    assert {flag.setting for flag in FLAGS.values()} - {field.name for field in fields(Config)} == {""}
    assert MAX_CONCURRENT_STREAMS == MIN_CONCURRENT_CALLS
    assert all(flag.note for flag in FLAGS.values() if flag.treatment is not Treatment.TRANSLATED)


def test_copied_flags_have_the_defaults_of_their_settings():
    config = config_of()
    for flag in (flag for flag in FLAGS.values() if flag.is_copied):
        # An empty whitelist means `*`.
        assert str(getattr(config, flag.setting)).lower() == flag.default.lower().strip("*"), flag.name


@pytest.mark.parametrize(
    ("url", "flags", "has_warning"),
    [
        ("http://0.0.0.0:1", "", True),
        ("http://127.0.0.1:1,http://0.0.0.0:2", "", True),
        ("http://0.0.0.0:1", "--peer-auto-tls", True),
        ("http://127.0.0.1:1", "", False),
        ("https://0.0.0.0:1", "--peer-auto-tls", False),
    ],
)
def test_only_reachable_plaintext_peer_port_logs_a_warning(caplog, url, flags, has_warning):
    advertised_url = url.partition(":")[0] + "://127.0.0.1:1"
    flags += f" --name a --listen-peer-urls {url} --initial-advertise-peer-urls {advertised_url}"
    _log_open_ports(config_of(flags))
    levels = [record.levelname for record in caplog.records if "neither encryption nor" in record.message]
    assert levels == ["WARNING"] * has_warning


def test_no_flags_give_the_defaults_of_etcd_and_two_ports():
    config, log = translate()
    assert (config.member_name, config.data_dir, config.seed_nodes, log) == ("default", "default.etcd", (), "")
    assert (config.etcd_listen, config.raft_listen) == ("http://localhost:2379", "localhost:2380")
    assert (config.client_listen, config.health_listen, config.etcd_metrics_listen) == ("local", "", "")
    assert (config.heartbeat_ms, config.election_min_ms, config.election_max_ms) == (100, 1_000, 2_000)
    assert (config.history_max_events, config.quota_bytes, config.set_quota_at_start) == (0, 0, False)


@pytest.mark.parametrize(
    ("command_line", "expected"),
    [
        ("-name=x", {"data_dir": "x.etcd", "member_name": "x"}),
        ("--auto-compaction-retention 2", {"history_retention_ms": 7_200_000}),
        ("--auto-compaction-retention 1h30m", {"history_retention_ms": 5_400_000}),
        ("--auto-compaction-retention 1ms", {"history_retention_ms": 1_000}),
        ("--auto-compaction-mode revision --auto-compaction-retention 1000", {"history_retention_revisions": 1_000}),
        ("--quota-backend-bytes 4294967296", {"quota_bytes": 4_096 * MIB, "set_quota_at_start": True}),
        ("--quota-backend-bytes -1", {"quota_bytes": 1 << 40}),
        ("--quota-backend-bytes 99999999999", {"quota_bytes": 99_999_999_999}),
        ("--quota-backend-bytes 5", {"quota_bytes": MIB}),
        ("--heartbeat-interval 1000 --election-timeout 5000", {"heartbeat_ms": 1_000, "election_max_ms": 10_000}),
        ("--heartbeat-interval 1 --election-timeout 5", {"heartbeat_ms": 10, "election_min_ms": 50}),
        ("--heartbeat-interval 10000 --election-timeout 50000", {"election_max_ms": 100_000}),
        ("--experimental-watch-progress-notify-interval=5s", {"etcd_progress_ms": 5_000}),
        ("--auth-token jwt,priv-key=/k,sign-method=RS256,ttl=10m", {"etcd_token_ttl_ms": 600_000}),
        ("--auth-token jwt,priv-key=/k", {"etcd_token_ttl_ms": 300_000, "etcd_token_renewal": False}),
        ("", {"etcd_token_ttl_ms": 300_000, "etcd_token_renewal": True}),
        ("--auth-token-ttl 0", {"etcd_token_ttl_ms": 300_000}),
        ("--auth-token-ttl 7", {"etcd_token_ttl_ms": 7_000, "etcd_token_renewal": True}),
        ("--log-level warn --log-format console", {"log_level": "warning", "log_format": "text"}),
        ("--listen-peer-urls http://localhost:0", {"raft_listen": "localhost:0", "raft_advertise": "localhost:2380"}),
        (
            f"{MEMBER_A} --initial-cluster {THREE_MEMBERS} --initial-cluster-state existing",
            {"seed_nodes": ("127.0.0.1:1", "127.0.0.2:1", "127.0.0.3:1"), "may_bootstrap": False},
        ),
        (f"{MEMBER_A} --initial-cluster a=http://localhost:1,b=http://127.0.0.2:1", {"raft_advertise": "localhost:1"}),
    ],
)
def test_flags_become_settings(command_line, expected):
    config = config_of(command_line)
    assert {name: getattr(config, name) for name in expected} == expected


@pytest.mark.parametrize(
    ("command_line", "message"),
    [
        ("--force-new-cluster", "node recover"),
        ("--discovery-srv example.invalid", "cannot use discovery"),
        ("--proxy on", "v2 proxy"),
        ("--bcrypt-cost 11", "cost 10"),
        ("--max-concurrent-streams 100", "from 10,000 up"),
        ("--enable-log-rotation", "not rotated"),
        ("--auth-token jwt,pub-key=/k", "another issuer"),
        ("--auth-token=", "simple or jwt"),
        ("--election-timeout 499", "at least 5 times --heartbeat-interval"),
        ("--auto-compaction-retention 1d", "hours, or a duration"),
        ("--listen-client-urls http://127.0.0.1:2", "--advertise-client-urls is required"),
        ("--listen-peer-urls http://host:2", "expected IP in URL"),
        ("--listen-peer-urls http://[::1]:1,https://[::1]:2 --peer-auto-tls", "only http URLs or only https"),
        ("--listen-peer-urls unix://peer:1", "only http URLs or only https"),
        ("--listen-peer-urls https://127.0.0.1:1", "requires --peer-cert-file"),
        ("--listen-metrics-urls https://127.0.0.1:1", "requires --cert-file"),
        ("--initial-advertise-peer-urls http://127.0.0.1:1", "specify the same URLs"),
        (f"--name d --initial-cluster {THREE_MEMBERS}", 'couldn\'t find local name "d"'),
        (f"{MEMBER_A} --initial-cluster {THREE_MEMBERS},d=http://127.0.0.3:1", "duplicate URL"),
        (f"{MEMBER_A} --initial-cluster {THREE_MEMBERS},127.0.0.4:1", "not NAME=URL"),
        (f"{MEMBER_A} --initial-cluster {THREE_MEMBERS},d=https://127.0.0.4:1", "same scheme"),
        ("--debug true", "needs an equals sign"),
        ("grpc-proxy start", "not implemented"),
    ],
)
def test_unsafe_or_inconsistent_flags_are_rejected(command_line, message):
    with pytest.raises(ConfigInvalid, match=message):
        translate(command_line)


@pytest.mark.parametrize(
    "flag",
    [
        "--unsafe-no-fsync", "--force-new-cluster=false", "--proxy=off", "--bcrypt-cost=4",
        "--enable-v2=true", "--strict-reconfig-check=false", "--cors=*",
        "--feature-gates=InitialCorruptCheck=true", "--discovery-password=secret", "--peer-cert-file=/missing",
        "--cert-file=/missing",
    ],
)  # fmt: skip
def test_ignored_flag_is_logged_once_and_changes_nothing(flag):
    config, log = translate(f"{flag} {flag}")
    assert config == config_of()
    assert log.count(f"{flag.partition('=')[0]} is ignored") == 1
    assert "secret" not in log


@pytest.mark.parametrize(
    "stale_flags", ["--initial-cluster other=http://127.0.0.9:1", "--initial-cluster junk", "--discovery-srv x.invalid"]
)
def test_bootstrap_flags_are_not_checked_once_data_exists(tmp_path, stale_flags):
    with pytest.raises(ConfigInvalid):
        translate(f"{MEMBER_A} {stale_flags}")
    plant_etcd_data(tmp_path / "a.etcd")
    assert config_of(f"{MEMBER_A} {stale_flags}").raft_address == "127.0.0.1:1"


def test_bootstrap_flags_are_checked_if_member_dir_is_empty(tmp_path):
    (tmp_path / "a.etcd" / "member" / "wal").mkdir(parents=True)
    with pytest.raises(ConfigInvalid, match="cannot use discovery"):
        translate(f"{MEMBER_A} --discovery-srv x.invalid")


def test_new_member_check_uses_data_dir_of_own_file(tmp_path, monkeypatch):
    plant_etcd_data(tmp_path / "old")
    monkeypatch.setenv("DANUBE_RAFT_CONFIG", "own.yaml")
    (tmp_path / "own.yaml").write_text("data_dir: old\n")
    assert config_of(f"{MEMBER_A} --initial-cluster junk --data-dir new").data_dir == "old"
    (tmp_path / "own.yaml").write_text("data_dir: new\n")
    with pytest.raises(ConfigInvalid, match="not NAME=URL"):
        translate(f"{MEMBER_A} --initial-cluster junk --data-dir old")
    for value in ("", "[a]"):
        (tmp_path / "own.yaml").write_text(f"data_dir: {value}\n")
        with pytest.raises(ConfigInvalid, match="data_dir"):
            translate()


def test_own_file_may_be_a_pipe(monkeypatch):
    read_end, write_end = os.pipe()
    os.write(write_end, b"data_dir: piped\n")
    os.close(write_end)
    with os.fdopen(read_end):
        monkeypatch.setenv("DANUBE_RAFT_CONFIG", f"/dev/fd/{read_end}")
        assert config_of().data_dir == "piped"


def test_token_notice_mentions_random_id_only_for_new_member(tmp_path):
    assert "random ID" in translate("--initial-cluster-token t")[1]
    plant_etcd_data(tmp_path / "default.etcd")
    assert "because the member keeps its cluster ID\n" in translate("--initial-cluster-token t")[1]


@pytest.mark.needs_tools
def test_peer_cert_auth_notice_states_whether_peers_are_checked(pki):
    https = MEMBER_A.replace("http:", "https:")
    files = f"--peer-cert-file {pki}/node.pem --peer-key-file {pki}/node-key.pem --peer-trusted-ca-file {pki}/ca.pem"
    for flag in ("--peer-client-cert-auth", "--peer-client-cert-auth=false"):
        log = translate(f"{https} {files} {flag}")[1]
        assert log == "peer certificates are always required, with or without --peer-client-cert-auth"
    assert "prove no identity" in translate(f"{https} --peer-auto-tls --peer-client-cert-auth")[1]
    log = translate(f"{MEMBER_A} {files} --peer-client-cert-auth")[1]
    assert "--peer-client-cert-auth is ignored, because no peer URL uses TLS" in log


def test_wildcard_listener_advertises_the_default_interface(tmp_path, monkeypatch):
    monkeypatch.setattr(topology, "ROUTE_TABLE", tmp_path / "route")
    command_line = "--name a --listen-peer-urls http://0.0.0.0:7"
    topology.ROUTE_TABLE.write_text("Iface\tDestination\tGateway\nlo\t0000007F\t00000000\n")
    assert config_of(command_line).etcd_peer_urls == "http://localhost:2380"
    topology.ROUTE_TABLE.write_text("Iface\tDestination\tGateway\nlo\t00000000\t0100007F\n")
    assert config_of(command_line).etcd_peer_urls == "http://127.0.0.1:7"


@pytest.mark.needs_tools
def test_peer_certificate_replaces_insecure(pki):
    config = config_of(
        f"{MEMBER_A.replace('http:', 'https:')} --peer-cert-file {pki}/node.pem --peer-key-file {pki}/node-key.pem "
        f"--peer-trusted-ca-file {pki}/ca.pem --peer-cert-allowed-cn x,y --peer-client-cert-auth=false"
    )
    assert (config.has_cluster_key, config.insecure) == (True, False)
    assert (config.raft_ca_file, config.raft_allowed_cns) == (f"{pki}/ca.pem", "x,y")


@pytest.mark.needs_tools
def test_trusted_ca_identifies_users_only_with_client_cert_auth(pki):
    with_ca = f"{CLIENT_TLS.format(pki)} --trusted-ca-file {pki}/ca.pem"
    for command_line, has_users in ((with_ca, False), (f"{with_ca} --client-cert-auth", True)):
        config = config_of(command_line)
        assert (config.etcd_client_ca_file, config.etcd_certificate_users) == (f"{pki}/ca.pem", has_users)
    with pytest.raises(ConfigInvalid, match="requires --trusted-ca-file"):
        translate(f"{CLIENT_TLS.format(pki)} --client-cert-auth")


def test_foreign_variables_are_tolerated_and_not_disclosed(monkeypatch):
    variables = {
        "ETCD_PORT": "tcp://127.0.0.1:2379", "ETCD_SERVICE_HOST": "127.0.0.1", "ETCD_ROOT_PASSWORD": "secret",
        "ETCD_VERSION": "3.5.0", "ETCD_UNSUPPORTED_ARCH": "arm64", "ETCD_WAL_DIR": "", "ETCD_NAME": "x",
    }  # fmt: skip
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    config, log = translate()
    assert config.member_name == "x"
    assert "ETCD_ROOT_PASSWORD" in log
    assert "secret" not in log
    with pytest.raises(ConfigInvalid, match="ETCD_NAME is shadowed by the flag --name"):
        translate("--name x")


def test_own_variables_and_file_override_the_flags(tmp_path, monkeypatch):
    (tmp_path / "own.yaml").write_text("election_max_ms: 9s\ndata_dir: elsewhere\n")
    monkeypatch.setenv("DANUBE_RAFT_CONFIG", "own.yaml")
    monkeypatch.setenv("DANUBE_RAFT_HEARTBEAT_MS", "20")
    config, log = translate(f"--heartbeat-interval 50 --data-dir d {MEMBER_A} --initial-cluster {THREE_MEMBERS}")
    assert (config.heartbeat_ms, config.election_max_ms, config.data_dir) == (20, 9_000, "elsewhere")
    assert log.splitlines() == [
        "--heartbeat-interval is overridden by the environment variable DANUBE_RAFT_HEARTBEAT_MS",
        "--data-dir is overridden by data_dir in own.yaml",
    ]


@pytest.mark.parametrize(
    ("flag", "warning_count"), [("--max-concurrent-streams=10000", 0), ("--max-concurrent-streams=10001", 1)]
)
def test_limit_above_the_fixed_limit_is_a_warning(flag, warning_count):
    options = read_options([flag])
    build_config(options)
    assert (len(options.warnings), len(options.notices)) == (warning_count, 1 - warning_count)


@pytest.mark.parametrize(
    ("value", "expected_bytes", "expected_ops", "warning_count"),
    [(0, 1_572_864, 128, 0), (100, 100, 100, 0), (10**6, 10**6, 10**6, 1), (2**64 - 1, 2**64 - 1, 2**64 - 1, 2)],
)
def test_request_limits_start_with_any_value(value, expected_bytes, expected_ops, warning_count):
    options = read_options([f"--max-request-bytes={value}", f"--max-txn-ops={value}"])
    config = build_config(options)
    assert (config.max_request_bytes, config.max_txn_ops) == (expected_bytes, expected_ops)
    assert len(options.warnings) == warning_count


@pytest.mark.parametrize("path", ["~/etcd", '"quoted"', "from-windows\r", "${DIR}"])
def test_existing_data_dir_is_taken_literally_like_etcd(tmp_path, monkeypatch, path):
    plant_etcd_data(tmp_path / path)
    monkeypatch.setenv("ETCD_DATA_DIR", path)
    assert config_of().data_dir == path


@pytest.mark.needs_tools
def test_error_about_a_setting_names_its_variable(pki, monkeypatch):
    monkeypatch.setenv("ETCD_TRUSTED_CA_FILE", "/missing")
    options = read_options(shlex.split(CLIENT_TLS.format(pki)))
    with pytest.raises(ConfigInvalid) as raised:
        build_config(options)
    assert "etcd_client_ca_file comes from ETCD_TRUSTED_CA_FILE" in name_flags_in_error(options, raised.value.message)


def test_config_file_replaces_flags_and_variables(tmp_path, monkeypatch):
    config = config_of_file(tmp_path, CLEAN_FILE)
    assert (config.data_dir, config.heartbeat_ms, config.etcd_progress_ms) == ("/var/lib/a", 200, 5_000)
    assert (config.history_retention_ms, config.etcd_advertise) == (7_200_000, "http://localhost:2379")
    monkeypatch.setenv("ETCD_CONFIG_FILE", "etcd.yml")
    monkeypatch.setenv("ETCD_ELECTION_TIMEOUT", "junk")
    assert config_of("--force-new-cluster --name b") == config


@pytest.mark.parametrize(
    "content",
    [
        b"\xef\xbb\xbf" + CLEAN_FILE.replace("\n", "  \r\n").encode(),
        CLEAN_FILE.encode("utf-16"),
        "---\n# comment\nname: overridden\nwal-dir:\ncors:\nlisten-metrics-urls: ''\n" + CLEAN_FILE + "\n...\n",
        CLEAN_FILE.replace("'off'", "off").replace("false", "no").replace('"2"', "2").replace("name:", "Name:"),
        CLEAN_FILE.replace("4294967296", "4.294967296e+09").replace("5000000000", "5s"),
        CLEAN_FILE.replace(": ", ":\t").replace("200", "200\t# comment").replace("stderr]", "\n\tstderr\n\t]\t"),
        CLEAN_FILE.replace("'off'", "''") + "initial-cluster-state: ''\n---\nname: second-document\n",
    ],
    ids=["windows", "utf-16", "comments-and-duplicates", "unquoted", "floats", "tabs", "template"],
)
def test_saved_variants_of_config_file_mean_the_same(tmp_path, content):
    assert config_of_file(tmp_path, content) == config_of_file(tmp_path, CLEAN_FILE)


def test_keys_that_etcd_ignores_have_no_effect_but_warn(tmp_path):
    (tmp_path / "etcd.yml").write_text("data_dir: /elsewhere\nclient-cert-auth: true\n")
    config, log = translate("--config-file etcd.yml")
    assert config == config_of()
    assert "data_dir, client-cert-auth" in log


@pytest.mark.needs_tools
def test_security_sections_of_config_file_reach_the_settings(tmp_path, pki):
    section = f"{{cert-file: {pki}/node.pem, key-file: {pki}/node-key.pem, trusted-ca-file: {pki}/ca.pem, %s}}"
    config = config_of_file(
        tmp_path,
        "name: a\nlisten-client-urls: https://127.0.0.1:2\nlisten-peer-urls: https://127.0.0.1:1\n"
        "initial-advertise-peer-urls: https://127.0.0.1:1\ntls-min-version: TLS1.3\n"
        f"client-transport-security: {section % 'client-cert-auth: true'}\n"
        f"peer-transport-security: {section % 'allowed-cn: [x, y]'}\n",
    )
    assert config.etcd_client_ca_file == config.raft_ca_file == f"{pki}/ca.pem"
    assert (config.etcd_certificate_users, config.raft_allowed_cns, config.tls_min_version) == (True, "x,y", "TLS1.3")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("ETCD_NAME=a\n", "`key: value`"),
        ("name: a\n\tdata-dir: b\n", r"\\t. that cannot start any token .line 2"),
        ("heartbeat-interval: fast\n", "'fast' for heartbeat-interval in etcd.yml"),
        ("listen-client-urls: [http://127.0.0.1:2]\n", "commas between several URLs"),
        ("peer-transport-security: true\n", "must be a section"),
        ("client-transport-security: {allowed-cn: [x]}\n", "more clients"),
        ("peer-transport-security: {allowed-cn: ['Example, Inc']}\n", "one name per item"),
        ("peer-transport-security: {allowed-cn: 'Example, Inc'}\n", "one name per item"),
        ("client-transport-security: {allowed-hostname: ['']}\n", "one name per item"),
        ("force-new-cluster: yes\n", "force-new-cluster in etcd.yml is not supported"),
    ],
)
def test_bad_config_file_error_names_the_cause(tmp_path, content, message):
    with pytest.raises(ConfigInvalid, match=message):
        config_of_file(tmp_path, content)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("discovery-password:hunter2", "line 2.*could not find expected ':'"),
        ("discovery-password hunter2", "line 2.*could not find expected ':'"),
        ("discovery-password: 'hunter2", "line 2.*found unexpected end of stream"),
        ("discovery-password: *hunter2", "found undefined alias .line 2"),
        ("a: &hunter2 1\nb: &hunter2 2", "found duplicate anchor .line 2"),
        ("cors:\n- !hunter2", "could not determine a constructor.*line 3"),
        ("discovery-password: !!int hunter2", "does not match its tag"),
        ("discovery-password: !!bool hunter2", "does not match its tag"),
    ],
)
def test_yaml_error_does_not_quote_a_password(tmp_path, line, cause):
    with pytest.raises(ConfigInvalid, match=cause) as raised:
        config_of_file(tmp_path, f"name: a\n{line}\ndata-dir: d\n")
    assert "hunter2" not in raised.value.message


@pytest.mark.parametrize(
    ("urls", "addresses"),
    [
        ("http://0.0.0.0:1", "[::]:1"),
        ("http://0.0.0.0:1,http://[::1]:2", "[::]:1,[::1]:2"),
        ("http://0.0.0.0:1,http://[::1]:1", "0.0.0.0:1,[::1]:1"),
    ],
)
def test_peer_wildcard_covers_ipv6_unless_another_url_needs_the_port(urls, addresses):
    assert build_config(read_options(["--name=a", "--listen-peer-urls", urls])).raft_listen == addresses


@pytest.mark.parametrize(
    ("flags", "certificate"),
    [
        ("", None),
        ("--check", ""),
        ("--check=true", ""),
        ("-check=1", ""),
        ("--check --check=false", None),
        ("--check=client.pem", "client.pem"),
        ("--check=./true", "./true"),
    ],
)
def test_check_flag_takes_a_boolean_or_a_certificate(flags, certificate):
    assert split_check_flag(["--name=a", *flags.split()]) == (["--name=a"], certificate)


@pytest.mark.needs_tools
@pytest.mark.parametrize("flag", ["", "--peer-client-cert-auth", "--peer-trusted-ca-file {0}/ca.pem"])
def test_source_address_of_a_peer_is_checked_only_where_etcd_does(pki, flag):
    flags = f"{MEMBER_A.replace('http:', 'https:')} --peer-cert-file {pki}/node.pem --peer-key-file {pki}/node-key.pem"
    assert config_of(f"{flags} {flag.format(pki)}").raft_skip_client_san == (not flag)


def test_wal_dir_becomes_a_setting():
    assert config_of("--wal-dir /wal").etcd_wal_dir == "/wal"
    assert config_of("--wal-dir=") == config_of()
