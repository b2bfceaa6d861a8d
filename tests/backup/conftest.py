"""One real S3 server for the tests in this directory, a mock of S3, and age keys."""

import pytest
from pyrage import x25519

from tests.support.backup.s3_mock import S3Mock
from tests.support.backup.s3_server import S3Server
from tests.support.credentials.certificates import issue


@pytest.fixture(scope="session")
def shared_s3_server(tmp_path_factory):
    with S3Server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture(scope="session")
def trust_store(tmp_path_factory):
    directory = tmp_path_factory.mktemp("trust")
    issue(directory, "unused-ca", is_ca=True)
    (directory / "empty").mkdir()
    return {"SSL_CERT_FILE": str(directory / "unused-ca.pem"), "SSL_CERT_DIR": str(directory / "empty")}


@pytest.fixture
def _small_trust_store(trust_store, monkeypatch):
    """Every S3 client parses the trusted CAs, even for HTTP. The system's CAs cost more CPU time than its requests."""
    for name, value in trust_store.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def s3(shared_s3_server, monkeypatch, _small_trust_store):
    """The S3 server, which the `AWS_*` variables point to. Each test uses its own prefix."""
    shared_s3_server.use(monkeypatch)
    yield shared_s3_server
    shared_s3_server.ensure_gateway()


@pytest.fixture
def mock_s3(monkeypatch, _small_trust_store):
    """An empty mock of S3, which the `AWS_*` variables point to."""
    with S3Mock() as server:
        server.use(monkeypatch)
        yield server


@pytest.fixture
def key_files(tmp_path):
    """The paths of a recipients file and of its identity file."""
    identity = x25519.Identity.generate()
    (tmp_path / "recipients.txt").write_text(f"{identity.to_public()}\n")
    (tmp_path / "identity.txt").write_text(f"{identity}\n")
    return str(tmp_path / "recipients.txt"), str(tmp_path / "identity.txt")
