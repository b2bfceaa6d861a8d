"""`danube-raft key` generates matching files that only their owner can read. Also covers access keys on the command
line.
"""

import errno
from contextlib import ExitStack
from unittest.mock import Mock

import pytest
from zmq.utils import z85

from danube_raft.client.core.port_diagnosis import PortState
from danube_raft.errors import NoConnection
from danube_raft.wire import credentials
from danube_raft.wire.credentials import ClusterKey, UserKey
from danube_raft_cli.commands import key as key_commands
from danube_raft_cli.commands import key_refresh
from tests.support.client.fake_node import FakeNode


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    """The commands write into the directory in which they run."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def key_dir(run, directory):
    """The working directory, with the key files of a new cluster."""
    assert run("key", "new").code == 0
    return directory


def read_cluster_keys(directory):
    """Parse cluster.key."""
    return credentials.read_file(directory / "cluster.key", ClusterKey)


def read_admin_keys(directory):
    """Parse admin.key."""
    return credentials.read_file(directory / "admin.key", UserKey)


def is_admin_key_for(user, nodes):
    """Whether the access key authenticates the nodes, and the cluster key names it as the admin."""
    port = credentials.public_key(credentials.derive_secret(nodes.secret, credentials.CLIENT_PORT_LABEL))
    return (z85.encode(user.port).decode(), credentials.public_key(user.secret)) == (
        port,
        z85.encode(nodes.admin).decode(),
    )


def test_key_new_writes_matching_cluster_and_admin_keys_with_mode_600(run, directory):
    result = run("key", "new")
    assert (result.code, result.err) == (0, "")
    assert [text.partition(" contains ")[0] for text in result.out.splitlines()] == ["cluster.key", "admin.key"]
    assert {path.name: path.stat().st_mode & 0o777 for path in directory.iterdir()} == {
        "admin.key": 0o600,
        "cluster.key": 0o600,
    }
    (nodes,), (user,) = read_cluster_keys(directory), read_admin_keys(directory)
    assert is_admin_key_for(user, nodes)
    for path in directory.iterdir():
        assert path.read_text().strip() not in result.out


@pytest.mark.parametrize("name", ["cluster.key", "admin.key"])
def test_key_new_never_overwrites_a_file(run, directory, name):
    (directory / name).write_text("precious")
    result = run("key", "new")
    assert (result.code, result.out) == (2, "")
    assert f"{name} already exists" in result.err
    assert [path.read_text() for path in directory.iterdir()] == ["precious"]


def test_key_next_then_key_switch_commands_rotate_the_cluster_key(run, key_dir):
    path = key_dir / "cluster.key"
    path.chmod(0o640)
    path.write_text(f"# production\n{path.read_text()}")
    (old,) = read_cluster_keys(key_dir)
    assert "run `danube-raft key next` first" in run("key", "switch", "cluster.key").err
    assert run("key", "next", "cluster.key").code == 0
    first, new = read_cluster_keys(key_dir)
    assert first == old
    assert new.secret != old.secret
    assert new.admin == old.admin
    assert "already contains a new cluster key" in run("key", "next", "cluster.key").err
    assert run("key", "switch", "cluster.key").code == 0
    assert read_cluster_keys(key_dir) == (new, old)
    assert path.read_text().startswith("# production\n")
    assert path.stat().st_mode & 0o777 == 0o640, "a node may read it through its group"


@pytest.mark.parametrize("has_tag", [True, False])
def test_key_retire_deletes_the_old_key_only_after_the_switch(run, key_dir, has_tag, monkeypatch):
    monkeypatch.setattr(key_refresh, "find_port_key", lambda _, __, keys: keys[0])
    run("key", "next", "cluster.key")
    old, new = read_cluster_keys(key_dir)
    if not has_tag:
        new = new._replace(secret=bytes(32))
        key_commands.rewrite_key_file(key_dir / "cluster.key", [old, new])
    result = run("key", "retire", "cluster.key")
    assert (result.code, read_cluster_keys(key_dir)) == (2, (old, new))
    assert "danube-raft key switch" in result.err
    run("key", "switch", "cluster.key")
    for key_index, code in ((1, 2), (0, 0)):
        assert read_cluster_keys(key_dir) == (new, old)
        monkeypatch.setattr(key_refresh, "find_port_key", lambda _, __, keys, index=key_index: keys[index])
        assert run("key", "retire", "cluster.key").code == code
    assert (key_dir / "cluster.key").read_text() == credentials.encode_key_file([new])


@pytest.mark.slow
@pytest.mark.parametrize("states", ["new new", "new old", "down", "new down", "foreign", "unencrypted"])
def test_key_retire_needs_the_new_key_at_the_running_nodes(run, key_dir, states, monkeypatch):
    monkeypatch.setattr("danube_raft.client.core.port_diagnosis.RESPONSE_TIMEOUT_S", 10)
    monkeypatch.setattr(key_refresh.MetadataStore, "whoami", Mock(side_effect=NoConnection("no access key")))
    run("key", "next", "cluster.key")
    run("key", "switch", "cluster.key")
    new, old = read_cluster_keys(key_dir)
    secrets = {"new": [new.secret, old.secret], "old": [old.secret, new.secret], "foreign": [bytes(32)]}
    with ExitStack() as stack:
        nodes = [stack.enter_context(FakeNode(secrets=secrets.get(state, []))) for state in states.split()]
        if "down" in states:
            nodes[-1].close_port()
        result = run("key", "retire", "cluster.key", "--endpoints", ",".join(node.endpoint for node in nodes))
    assert (result.code, read_cluster_keys(key_dir)) == (
        (0, (new,)) if states in ("new new", "new down") else (2, (new, old))
    )
    assert [node.endpoint in result.err for node in nodes] == [state != "new" for state in states.split()]


@pytest.mark.parametrize(("order", "code"), [(1, 0), (-1, 2)])
def test_key_retire_queries_a_port_that_it_cannot_probe(run, key_dir, monkeypatch, order, code):
    monkeypatch.setattr(key_refresh, "diagnose_client_port", lambda *_: PortState.UNKNOWN)
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", "admin.key")
    (key_dir / "admin.key").unlink()
    for command in ("next", "switch", "admin"):
        run("key", command, "cluster.key")
    keys = read_cluster_keys(key_dir)[::order]
    with FakeNode(secrets=[key.secret for key in keys], authorized_keys=[z85.encode(keys[0].admin).decode()]) as node:
        assert run("key", "retire", "cluster.key", "--endpoints", node.endpoint).code == code


def test_key_refresh_updates_access_key_file_at_each_rotation_step(run, key_dir):
    """The nodes accept the old key, both keys, both in reverse order, and finally only the new key."""
    (user,) = read_admin_keys(key_dir)
    run("key", "next", "cluster.key")
    old, new = read_cluster_keys(key_dir)
    with FakeNode(secrets=[old.secret], authorized_keys=[credentials.public_key(user.secret)]) as node:
        for nodes in ([old], [old, new], [new, old], [new]):
            node.close_port()
            node.secrets = [each.secret for each in nodes]
            node.open_port()
            result = run("key", "refresh", "admin.key", "--endpoints", node.endpoint)
            assert (result.code, result.err) == (0, "")
            assert ("first restart the nodes with the new key" in result.out) == (nodes == [old])
            assert all(map(is_admin_key_for, read_admin_keys(key_dir), nodes))
            assert len(read_admin_keys(key_dir)) == len(nodes)


def test_key_admin_replaces_a_lost_admin_key(run, key_dir):
    assert "admin.key already exists" in run("key", "admin", "cluster.key").err
    (old_admin_key,) = read_admin_keys(key_dir)
    (key_dir / "admin.key").unlink()
    run("key", "next", "cluster.key")
    result = run("key", "admin", "cluster.key")
    assert result.code == 0
    assert "--can-stop" not in result.out, "that option needs the lost key"
    users, nodes = read_admin_keys(key_dir), read_cluster_keys(key_dir)
    assert all(map(is_admin_key_for, users, nodes))
    assert len(users) == len(nodes) == 2
    assert old_admin_key.secret != users[0].secret


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_key_files_with_byte_order_mark_are_read_and_updated(run, key_dir, encoding):
    (old,) = read_cluster_keys(key_dir)
    for path in (key_dir / "admin.key", key_dir / "cluster.key"):
        expected = run("key", "show", path.name).out
        path.write_text(f"\ufeff# café\n{path.read_text()}", encoding, newline="\r\n")
        result = run("key", "show", path.name)
        assert (result.code, result.out) == (0, expected)
    assert run("key", "next", "cluster.key").code == 0
    assert read_cluster_keys(key_dir)[:-1] == (old,)
    assert (key_dir / "cluster.key").read_bytes().startswith("# café\ndanube-cluster:".encode())


def test_key_show_names_the_cause_of_an_unreadable_file(run, key_dir):
    path = key_dir / "cluster.key"
    path.write_bytes(path.read_bytes() + path.read_text().encode("utf-16-le"))
    assert "save it as UTF-8" in run("key", "show", path.name).err
    path.write_text("secret")
    assert "starts with danube-cluster: or danube-user:" in run("key", "show", path.name).err


def test_key_new_on_a_full_disk_leaves_no_file(run, directory, monkeypatch):
    monkeypatch.setattr(key_commands, "_fsync", Mock(side_effect=[None, OSError(errno.ENOSPC, "disk full")]))
    assert run("key", "new").code == 1
    assert not list(directory.iterdir())


@pytest.mark.parametrize(("error", "code"), [(OSError(errno.EROFS, "read-only"), 1), (KeyboardInterrupt, 130)])
def test_key_admin_without_updated_cluster_key_leaves_no_file(run, key_dir, monkeypatch, error, code):
    (key_dir / "admin.key").unlink()
    monkeypatch.setattr(key_commands, "rewrite_key_file", Mock(side_effect=error))
    assert run("key", "admin", "cluster.key").code == code
    assert not (key_dir / "admin.key").exists()


def test_user_add_without_access_key_is_rejected(run, directory):
    result = run("user", "add", "broker", "--write", "*")
    assert (result.code, result.out) == (2, "")
    assert "run `danube-raft key new` and start the nodes with cluster.key first" in result.err
    assert not list(directory.iterdir())


def test_key_show_prints_secrets_only_with_zmq_option(run, key_dir):
    (nodes,), (user,) = read_cluster_keys(key_dir), read_admin_keys(key_dir)
    cluster_fields = run("key", "show", "cluster.key", "--output", "json").json
    admin_fields = run("--key-file", "admin.key", "key", "show", "--output", "json").json
    assert admin_fields == run("key", "show", "admin.key", "--output", "json").json
    assert cluster_fields["client_port"] == admin_fields["client_port"]
    assert cluster_fields["admin"] == [admin_fields["public_key"]] == [credentials.public_key(user.secret)]
    assert z85.encode(nodes.secret).decode() not in str(cluster_fields)
    assert z85.encode(user.secret).decode() not in str(admin_fields)
    assert run("key", "show", "admin.key", "--zmq").out.splitlines() == [
        f"ZMQ_CURVE_SERVERKEY: {admin_fields['client_port'][0]}",
        f"ZMQ_CURVE_PUBLICKEY: {admin_fields['public_key']}",
        f"ZMQ_CURVE_SECRETKEY: {z85.encode(user.secret).decode()}",
    ]
    assert "no access key found" in run("key", "show").err


def test_commands_read_access_key_from_option_or_environment(run, key_dir, monkeypatch):
    (nodes,), (user,) = read_cluster_keys(key_dir), read_admin_keys(key_dir)
    with FakeNode(secrets=[nodes.secret], authorized_keys=[credentials.public_key(user.secret)]) as node:
        endpoint_option = ("--endpoints", node.endpoint)
        assert run("put", "/a", "1", *endpoint_option, "--key-file", "admin.key").code == 0
        assert run("--key-file", "admin.key", "get", "/a", *endpoint_option).out == "1\n"
        with monkeypatch.context() as patch:
            patch.setattr(
                "danube_raft_cli.bench.cpu_time.node_processes", lambda _: None
            )  # a fake node has no processes
            assert run("bench", "put", "--total", "10", *endpoint_option, "--key-file", "admin.key").code == 0
        result = run("get", "/a", *endpoint_option)
        assert (result.code, result.out) == (4, "")
        assert result.err.endswith("requires an access key: set DANUBE_RAFT_KEY_FILE or --key-file\n")
        assert run("bench", "put", *endpoint_option).code == 4
        monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", "admin.key")
        assert run("get", "/a", *endpoint_option).out == "1\n"
        assert run("get", "/a", *endpoint_option, "--key-file", "").code == 4
        (key_dir / "admin.key").chmod(0o604)
        assert run("get", "/a", *endpoint_option).code == 2
