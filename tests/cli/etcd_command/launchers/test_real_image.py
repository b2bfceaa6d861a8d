"""Both targets of the Containerfile, built by buildah and run with a read-only root."""

import os
import stat

import pytest

from tests.cli.etcd_command.launchers.containers import run

pytestmark = [pytest.mark.nightly, pytest.mark.process]

CHECKED_HASH_FLAGS = (3).to_bytes(4, "little")
LOCAL_VARIABLES = (
    "DANUBE_RAFT_RAFT_ADVERTISE=127.0.0.1:7650",
    "DANUBE_RAFT_CLIENT_ADVERTISE=127.0.0.1:7750",
    "DANUBE_RAFT_INSECURE=true",
)


def await_success(container, *command):
    container.await_condition(lambda: container.execute(*command).returncode == 0, " ".join(command))


def test_every_module_has_bytecode(images):
    root = images.mount(images.build("etcd"))
    sources = [*root.glob("usr/local/lib/python*/**/*.py"), *root.glob("opt/danube-raft/lib/**/*.py")]
    assert {"asyncio", "danube_raft", "zmq"} <= {source.parent.name for source in sources}
    for source in sources:
        (bytecode,) = source.parent.glob(f"__pycache__/{source.stem}.cpython-*.pyc")
        assert bytecode.read_bytes()[4:8] == CHECKED_HASH_FLAGS, bytecode


def test_default_image_becomes_healthy_and_compiles_nothing(images, engine, tmp_path):
    image, volume = images.build(), tmp_path / "volume"
    volume.mkdir()
    os.chown(volume, 1000, 1000)
    node = engine.start(image, {"/var/lib/danube-raft": volume}, variables=(*LOCAL_VARIABLES, "PYTHONVERBOSE=1"))
    _, *health_check = images.read_config(image)["Healthcheck"]["Test"]
    await_success(node, *health_check)
    assert "Read-only file system" in node.execute("mkdir", "/tmp/file").stderr
    assert node.execute("danube-raft", "put", "/key", "value").returncode == 0
    # Python quotes the path of bytecode, but not the path of a source that it has compiled.
    for output in (node.execute(*health_check).stderr, node.log):
        assert "code object from '/" in output
        assert "code object from /" not in output
    assert node.terminate() == 0


@pytest.mark.parametrize("user", ["0:0", "1000:1000"], ids=["owner", "other"])
def test_etcd_image_repairs_its_secrets_after_chmod_777(images, engine, tmp_path, user):
    image, volume = images.build("etcd"), tmp_path / "volume"
    volume.mkdir()
    variables = (
        *("ETCD_NAME=one", "ETCD_DATA_DIR=/var/lib/etcd", "ETCD_AUTO_TLS=true", "ETCD_PEER_AUTO_TLS=true"),
        *(f"ETCD_{name}_CLIENT_URLS=https://127.0.0.1:2379" for name in ("LISTEN", "ADVERTISE")),
        *(f"ETCD_{name}_PEER_URLS=https://127.0.0.1:2380" for name in ("LISTEN", "INITIAL_ADVERTISE")),
    )
    etcdctl = ("etcdctl", "--endpoints=https://127.0.0.1:2379", "--insecure-skip-tls-verify")
    node = engine.start(image, {"/var/lib/etcd": volume}, variables=variables)
    await_success(node, *etcdctl, "put", "key", "value")
    assert node.terminate() == 0
    paths = [volume / name for name in ("cluster.key", "member/danube-raft/node.key", "fixtures/client/key.pem")]
    secrets = [path.read_bytes() for path in paths]

    run("chmod", "-R", "777", volume)
    node = engine.start(image, {"/var/lib/etcd": volume}, variables=variables, user=user)
    await_success(node, *etcdctl, "endpoint", "health")
    assert node.execute(*etcdctl, "get", "key").stdout == "key\nvalue\n"
    assert [(path.read_bytes(), stat.S_IMODE(path.stat().st_mode)) for path in paths] == [
        (secret, 0o600) for secret in secrets
    ]
    assert node.log.count("was accessible to other users (mode 0777)") == len(paths)
    assert node.terminate() == 0
