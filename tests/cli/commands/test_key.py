"""`danube-raft key` generates matching files that only their owner can read. Also covers access keys on the command
line.
"""

import pytest
from fake_node import FakeNode
from zmq.utils import z85

from danube_raft.wire import credentials
from danube_raft.wire.credentials import ClusterKey, UserKey


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    """The commands write into the directory in which they run."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def made(run, directory):
    """The same with the keys of a new cluster."""
    assert run("key", "new").code == 0
    return directory


def cluster(directory):
    """What the nodes would read."""
    return credentials.read_file(directory / "cluster.key", ClusterKey)


def admin(directory):
    """What the admin's client would read."""
    return credentials.read_file(directory / "admin.key", UserKey)


def fits(user, nodes):
    """Whether the nodes are proven to that user, and know it as their admin."""
    port = credentials.public_key(credentials.derive_secret(nodes.secret, credentials.CLIENT_PORT_LABEL))
    return (z85.encode(user.port).decode(), credentials.public_key(user.secret)) == (
        port,
        z85.encode(nodes.admin).decode(),
    )


def test_new_keys_fit_together_and_only_their_owner_can_read_them(run, directory):
    done = run("key", "new")
    assert (done.code, done.err) == (0, "")
    assert [text.partition(" contains ")[0] for text in done.out.splitlines()] == ["cluster.key", "admin.key"]
    assert {path.name: path.stat().st_mode & 0o777 for path in directory.iterdir()} == {
        "admin.key": 0o600,
        "cluster.key": 0o600,
    }
    (nodes,), (user,) = cluster(directory), admin(directory)
    assert fits(user, nodes)
    for path in directory.iterdir():
        assert path.read_text().strip() not in done.out


@pytest.mark.parametrize("name", ["cluster.key", "admin.key"])
def test_a_key_file_is_never_replaced(run, directory, name):
    (directory / name).write_text("precious")
    done = run("key", "new")
    assert (done.code, done.out) == (2, "")
    assert f"{name} already exists" in done.err
    assert [path.read_text() for path in directory.iterdir()] == ["precious"]


def test_the_key_of_a_cluster_is_replaced_in_two_steps(run, made):
    path = made / "cluster.key"
    path.chmod(0o640)
    path.write_text(f"# production\n{path.read_text()}")
    (old,) = cluster(made)
    assert "run `danube-raft key next` first" in run("key", "switch", "cluster.key").err
    assert run("key", "next", "cluster.key").code == 0
    first, new = cluster(made)
    assert first == old
    assert new.secret != old.secret
    assert new.admin == old.admin
    assert "already contains a new cluster key" in run("key", "next", "cluster.key").err
    assert run("key", "switch", "cluster.key").code == 0
    assert cluster(made) == (new, old)
    assert path.read_text().startswith("# production\n")
    assert path.stat().st_mode & 0o777 == 0o640, "a node may read it through its group"


def test_a_users_file_follows_the_nodes(run, made):
    """To both keys of the cluster, to the other order, and to the new one alone."""
    (user,) = admin(made)
    run("key", "next", "cluster.key")
    old, new = cluster(made)
    with FakeNode(secrets=[old.secret], known=[credentials.public_key(user.secret)]) as node:
        for nodes in ([old], [old, new], [new, old], [new]):
            node.down()
            node.secrets = [each.secret for each in nodes]
            node.up()
            done = run("key", "refresh", "admin.key", "--endpoints", node.endpoint)
            assert (done.code, done.err) == (0, "")
            assert ("first restart the nodes with the new key" in done.out) == (nodes == [old])
            assert all(map(fits, admin(made), nodes))
            assert len(admin(made)) == len(nodes)


def test_a_lost_admin_key_is_replaced(run, made):
    assert "admin.key already exists" in run("key", "admin", "cluster.key").err
    (before,) = admin(made)
    (made / "admin.key").unlink()
    run("key", "next", "cluster.key")
    assert run("key", "admin", "cluster.key").code == 0
    users, nodes = admin(made), cluster(made)
    assert all(map(fits, users, nodes))
    assert len(users) == len(nodes) == 2
    assert before.secret != users[0].secret


def test_users_are_for_clusters_with_keys(run, directory):
    done = run("user", "add", "broker", "--write", "*")
    assert (done.code, done.out) == (2, "")
    assert "run `danube-raft key new` and start the nodes with cluster.key first" in done.err
    assert not list(directory.iterdir())


def test_show_tells_what_a_file_is_for_and_keeps_its_secrets(run, made):
    (nodes,), (user,) = cluster(made), admin(made)
    of_nodes = run("key", "show", "cluster.key", "--output", "json").json
    of_admin = run("--key-file", "admin.key", "key", "show", "--output", "json").json
    assert of_admin == run("key", "show", "admin.key", "--output", "json").json
    assert of_nodes["client_port"] == of_admin["client_port"]
    assert of_nodes["admin"] == [of_admin["public_key"]] == [credentials.public_key(user.secret)]
    assert z85.encode(nodes.secret).decode() not in str(of_nodes)
    assert z85.encode(user.secret).decode() not in str(of_admin)
    assert run("key", "show", "admin.key", "--zmq").out.splitlines() == [
        f"ZMQ_CURVE_SERVERKEY: {of_admin['client_port'][0]}",
        f"ZMQ_CURVE_PUBLICKEY: {of_admin['public_key']}",
        f"ZMQ_CURVE_SECRETKEY: {z85.encode(user.secret).decode()}",
    ]
    assert "no access key found" in run("key", "show").err


def test_every_command_takes_a_key(run, made, monkeypatch):
    (nodes,), (user,) = cluster(made), admin(made)
    with FakeNode(secrets=[nodes.secret], known=[credentials.public_key(user.secret)]) as node:
        at = ("--endpoints", node.endpoint)
        assert run("put", "/a", "1", *at, "--key-file", "admin.key").code == 0
        assert run("--key-file", "admin.key", "get", "/a", *at).out == "1\n"
        with monkeypatch.context() as patch:
            patch.setattr("danube_raft_cli.bench.cpu_time.node_processes", lambda _: None)  # it has none
            assert run("bench", "put", "--total", "10", *at, "--key-file", "admin.key").code == 0
        done = run("get", "/a", *at)
        assert (done.code, done.out) == (4, "")
        assert done.err.endswith("requires an access key: set DANUBE_RAFT_KEY_FILE or --key-file\n")
        assert run("bench", "put", *at).code == 4
        monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", "admin.key")
        assert run("get", "/a", *at).out == "1\n"
        assert run("get", "/a", *at, "--key-file", "").code == 4
        (made / "admin.key").chmod(0o604)
        assert run("get", "/a", *at).code == 2
