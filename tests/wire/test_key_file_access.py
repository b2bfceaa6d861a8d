"""The error for a secret of another user names both users, and its remedy works at the first attempt."""

import os
import re
import ssl
import subprocess
from types import SimpleNamespace

import pytest
import typer

from danube_raft.backup.encryption import read_identities
from danube_raft.config import Config, load
from danube_raft.config.tls.tls_context import TlsContext
from danube_raft.errors import ConfigInvalid, DanubeRaftError
from danube_raft.wire.credentials import ClusterKey, encode_key_file, read_file
from danube_raft_cli.commands.key import _is_cluster_key_file
from danube_raft_cli.migrate.etcd_server import _create_tls_context
from tests.support.host.other_user import USER, as_user, needs_root, public_directory

pytestmark = needs_root

KEY = ClusterKey(bytes(32), bytes(32))
OWNER = 4242
READERS = {
    "node": lambda path: load(flags={"cluster_key_file": str(path)}),
    "key show": _is_cluster_key_file,
    "age": read_identities,
    "tls": lambda path: TlsContext(ssl.PROTOCOL_TLS_SERVER).load_certificate(Config(etcd_cert_file=str(path)), "etcd"),
    "import": lambda path: _create_tls_context({"ETCDCTL_CERT": str(path)}),
}


@pytest.fixture
def secret():
    with public_directory() as directory:
        path = directory / "my secret"
        path.write_text(encode_key_file([KEY]))
        os.chown(path, OWNER, OWNER)
        path.chmod(0o600)
        yield path


def read_error(path):
    with as_user(), pytest.raises(ConfigInvalid) as error:
        read_file(path, ClusterKey)
    return error.value.message


@pytest.mark.parametrize(("owner", "mode"), [(OWNER, 0o600), (OWNER, 0o444), (USER.pw_uid, 0o200)])
def test_remedy_makes_key_file_usable(secret, owner, mode):
    os.chown(secret, owner, OWNER)
    secret.chmod(mode)
    message = read_error(secret)
    assert f"user {owner} and group {OWNER} (mode {mode:04o}), and this process runs as user {USER.pw_uid};" in message
    subprocess.run(["sh", "-c", re.search("`(.*)`", message)[1]], check=True)
    with as_user():
        assert read_file(secret, ClusterKey) == (KEY,)


@pytest.mark.parametrize("reader", READERS)
def test_every_reader_of_a_secret_names_owner_and_remedy(secret, reader):
    if reader == "age":
        pytest.importorskip("pyrage")
    with as_user(), pytest.raises((DanubeRaftError, typer.BadParameter), match=f"user {OWNER} .*chown {USER.pw_uid} "):
        READERS[reader](secret)


def test_private_directory_is_named_instead_of_the_file(secret):
    secret.parent.chmod(0o700)
    with as_user(), pytest.raises(ConfigInvalid, match=f"{secret.parent} is owned by user 0 .*move the file"):
        READERS["node"](secret)


def test_kubernetes_secret_gets_a_remedy_for_the_manifest(secret, monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
    secret.chmod(0o644)
    assert "set `defaultMode: 0440` on the secret's volume, and `fsGroup: " in read_error(secret)
