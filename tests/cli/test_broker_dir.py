"""No command changes the directory of a Danube broker, and each names the cause."""

from unittest.mock import Mock

import pytest

from danube_raft import Node
from danube_raft.config import load
from danube_raft.errors import ConfigInvalid
from danube_raft_cli.etcd_command.main import read_options
from danube_raft_cli.etcd_command.translation import build_config


def fingerprint(root):
    """The content and the metadata of every file. A change of permissions or owner changes `st_ctime_ns`."""
    return {
        path: (path.is_file() and path.read_bytes(), path.lstat().st_mtime_ns, path.lstat().st_ctime_ns)
        for path in (root, *root.rglob("*"))
    }


@pytest.fixture
def root(tmp_path, monkeypatch):
    """The working directory, with several directories of brokers. The test must leave it unchanged."""
    for name in (
        "data/raft/node_id", "data/raft/raft-log.redb", "patched/node_id", "mixed/raft-log.redb", "mixed/format.json",
        "shared/node_id", "shared/format.json",
    ):  # fmt: skip
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("7")
    (tmp_path / "link").symlink_to("data/raft")
    (tmp_path / "broker.yml").write_text("meta_store:\n  data_dir: data/raft\n")
    monkeypatch.chdir(tmp_path)
    # If the check failed, these would run until they are stopped.
    for function in ("danube_raft.launch.start.serve", "danube_raft.launch.embed.local_cluster.running"):
        monkeypatch.setattr(function, lambda *_arguments, **_options: pytest.fail("a node was started"))
    # It would replace the signal handlers of pytest's process, and children would inherit an ignored SIGHUP.
    monkeypatch.setattr("danube_raft.node.system.signals.StopRequest", Mock())
    before = fingerprint(tmp_path)
    yield tmp_path
    assert fingerprint(tmp_path) == before


@pytest.mark.usefixtures("root")
@pytest.mark.parametrize(
    "command",
    ["node start", "node start --set convert_etcd_data=true", "node verify", "node recover",
     "node recover --from broker.yml", "cluster start"],
)  # fmt: skip
def test_command_rejects_every_directory_of_a_broker(run, command):
    for directory, cause, remedy in (
        ("data/raft", "holds Danube's embedded store", "danube-raft-migrate"),
        ("link", "holds Danube's embedded store", "danube-raft-migrate"),
        ("data", "holds Danube's embedded store", "danube-raft-migrate"),
        ("data/raft/new/node1", "is inside Danube's embedded store", "choose a separate directory"),
        ("patched", "holds the ID of a Danube broker", "choose a separate directory"),
    ):
        result = run(*command.split(), "--data-dir", directory)
        assert (result.code, result.err.count("\n")) == (2, 1)
        assert f"'{directory}' {cause}" in result.err
        assert remedy in result.err


@pytest.mark.usefixtures("root")
@pytest.mark.parametrize("command", ["node start --config broker.yml", "doctor --data-dir data/raft"])
def test_config_file_and_client_command_name_the_embedded_store(run, command):
    result = run(*command.split())
    assert result.code == 2
    assert "'data/raft' holds Danube's embedded store" in result.err


@pytest.mark.usefixtures("root")
@pytest.mark.parametrize("threads", [False, True])
def test_embedded_node_rejects_the_embedded_store(threads):
    with pytest.raises(ConfigInvalid, match=r"holds Danube's embedded store.*\(line 2 of broker.yml\)"):
        Node("broker.yml", threads=threads)


@pytest.mark.usefixtures("root")
def test_etcd_command_rejects_the_embedded_store():
    with pytest.raises(ConfigInvalid, match="holds Danube's embedded store"):
        build_config(read_options(["--data-dir", "data/raft"]))


@pytest.mark.usefixtures("root")
@pytest.mark.parametrize("directory", ["shared", "mixed", "data/node1"])
def test_existing_store_and_sibling_directory_are_accepted(directory):
    """Releases up to 0.5.0 created a store beside a broker's files."""
    assert load(flags={"data_dir": directory}).data_dir == directory
