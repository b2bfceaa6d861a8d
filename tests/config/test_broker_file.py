"""The configuration file of a Danube broker as the configuration of a node."""

import pytest

from danube_raft import Node
from danube_raft.config import load
from danube_raft.errors import ConfigInvalid

BLOCK = 'meta_store:\n  data_dir: ./raft\n  seed_nodes: ["0.0.0.0:7650", "0.0.0.0:7651", "0.0.0.0:7652"]\n'
LOCAL_SEEDS = ("127.0.0.1:7650", "127.0.0.1:7651", "127.0.0.1:7652")
REMOTE_BLOCK = "meta_store:\n  seed_nodes: [a:7651, b:7651]\n"
PATCHED_BLOCK = "meta_store:\n  data_dir: ./broker-id\n  endpoints: [a:7750, b:7750]\n"
SECTIONS = """\
cluster_name: orders
bootstrap_namespaces: [default]
auto_create_topics: true
admin_tls: false
auth: {mode: tls, jwt: {secret_key: "${SECRET}"}}
load_manager: {assignment_strategy: fair}
storage: {mode: local}
dispatch: {max_unacked_messages: 3}
policies: {max_message_size: 1000}
broker:
  host: "0.0.0.0"
  ports: {client: 6651, admin: 50052, raft: 7651}
"""


@pytest.fixture
def load_text(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def call(text, **flags):
        (tmp_path / "broker.yml").write_text(text)
        return load("broker.yml", flags)

    return call


def listeners(config):
    return config.raft_listen, config.client_listen, config.health_listen


def test_block_equals_the_flat_settings(load_text):
    assert load_text(BLOCK) == load(flags={"data_dir": "./raft", "seed_nodes": LOCAL_SEEDS})


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "10.0.0.1", "127.0.0.1"])
@pytest.mark.parametrize("flags", [{}, {"insecure": True}, {"seed_nodes": ""}])
def test_whole_file_with_local_seeds_listens_only_on_loopback(load_text, host, flags):
    config = load_text(SECTIONS.replace("0.0.0.0", host) + BLOCK, **flags)
    assert listeners(config) == ("127.0.0.1:7651", "127.0.0.1:7751", "127.0.0.1:7851")
    assert config.data_dir == "./raft"


def test_specified_addresses_override_the_derived_ones(load_text):
    config = load_text(SECTIONS + BLOCK + "  health_listen: ''\n", raft_listen="127.0.0.1:7652")
    assert listeners(config) == ("127.0.0.1:7652", "127.0.0.1:7752", "")
    assert listeners(Node("broker.yml", client_listen="local").config) == ("127.0.0.1:7651", "local", "")


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "[::]", "[0::0]", "*"])
def test_wildcard_seed_in_a_flag_means_loopback(wildcard):
    config = load(flags={"seed_nodes": f"{wildcard}:7650,localhost:7651"})
    assert config.seed_nodes == ("127.0.0.1:7650", "localhost:7651")


def test_remote_seeds_use_the_host_of_the_broker_only_with_consent(load_text):
    with pytest.raises(ConfigInvalid, match=r"set raft_advertise.*\(derived from broker.yml\)"):
        load_text(SECTIONS + REMOTE_BLOCK)
    with pytest.raises(ConfigInvalid, match="set cluster_key_file"):
        load_text(SECTIONS + REMOTE_BLOCK, raft_advertise="a:7651")
    text = SECTIONS + "  advertised_listeners: {broker_url: 'http://b:6651'}\n"
    config = load_text(text + REMOTE_BLOCK, insecure=True)
    assert (config.raft_listen, config.raft_address) == ("0.0.0.0:7651", "b:7651")
    assert load_text(text + BLOCK).raft_address == "127.0.0.1:7651"


def test_wildcard_broker_url_is_not_advertised(load_text):
    text = SECTIONS + "  advertised_listeners: {broker_url: 'http://0.0.0.0:6651'}\n"
    assert load_text(text + BLOCK).raft_address == "127.0.0.1:7651"


def test_patched_broker_keeps_its_directory(load_text):
    with pytest.raises(ConfigInvalid, match=r"\(1\) data_dir is not set.*--data-dir.*; \(2\) seed_nodes is not set"):
        load_text(PATCHED_BLOCK)
    assert load_text(PATCHED_BLOCK, data_dir="node", seed_nodes="a:1,b:1").data_dir == "node"
    assert load_text("data_dir: node\n" + PATCHED_BLOCK.replace(", b:7750", "")).data_dir == "node"
    assert load_text(BLOCK + "  endpoints: []\n").data_dir == "./raft"


def test_node_ignores_the_access_key_of_a_patched_broker(load_text):
    text, key_line = "data_dir: node\n" + PATCHED_BLOCK.replace(", b:7750", ""), "  key_file: broker.key\n"
    assert load_text(text + key_line) == load_text(text)
    with pytest.raises(ConfigInvalid, match="key_file"):
        load_text(BLOCK + key_line)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (BLOCK + "  seed_node: []\n", "unknown setting 'seed_node' in line 4 of broker.yml: did you mean seed_nodes?"),
        (BLOCK + "log_levl: info\n" + SECTIONS, "'log_levl' in line 4 of broker.yml: did you mean log_level?"),
        (BLOCK + "node: {log_level: info}\n", "settings cannot be nested"),
        (BLOCK + "  log_level: loud\n", "(line 4 of broker.yml)"),
        (BLOCK + "Data-Dir: other\n", "sets data_dir both at the top level (line 4) and in meta_store (line 2)"),
        (BLOCK + "<<: {data_dir: other}\n", "sets data_dir both at the top level and in meta_store (line 2)"),
        (BLOCK + "  data_dir: other\n", "sets data_dir twice, in lines 2 and 4"),
        (BLOCK.replace("meta_store", "metastore"), "did you mean meta_store?"),
        (BLOCK.replace("  ", ""), "must have indented lines"),
        (BLOCK.replace("0.0.0.0:7652", "c:7652"), "means this host, but another seed is not a loopback address"),
        (BLOCK.replace("0.0.0.0:7652", "0.0.0.0"), "seed_nodes = '0.0.0.0': expected host:port"),
        (BLOCK.replace("0.0.0.0:7652", "127.0.0.1:7650"), "lists '127.0.0.1:7650' more than once"),
        (BLOCK + SECTIONS.replace("7651", "soon"), "raft_listen = '127.0.0.1:soon': expected host:port"),
        (BLOCK + "raft_listen: 0.0.0.0:7651\n", "or listen on 127.0.0.1, as all seeds are on this host"),
        ("auth: {mode: tls}\n", "accepted only beside meta_store"),
    ],
)
def test_mistake_in_broker_file_is_reported(load_text, text, message):
    with pytest.raises(ConfigInvalid) as caught:
        load_text(text)
    assert message in caught.value.message
