"""PEM files load in every layout that etcd reads, and no layout makes a broken or disabled block count."""

import os
import re
import ssl
import stat
from pathlib import Path

import pytest

from danube_raft.config import Config
from danube_raft.config.tls.certificates import server_context
from danube_raft.config.tls.pem_files import load_pem_files
from danube_raft.config.tls.x509 import earliest_expiry, parse_revoked_serials, split_pem
from danube_raft.errors import ConfigInvalid
from danube_raft.etcd.api.tls import Certificates
from danube_raft.node.certificate_check import _shake_hands
from danube_raft_cli.migrate.etcd_server import _create_tls_context
from tests.support.credentials.certificate_kinds import KINDS, create_kind
from tests.support.credentials.issuer import Certificate, write_revocation_list

pytestmark = pytest.mark.needs_tools

LAYOUTS = {
    "empty line before END": lambda pem: pem.replace("\n-----END", "\n\n-----END"),
    "empty lines": lambda pem: pem.replace("\n", "\n\n"),
    "empty lines from Windows": lambda pem: "\ufeff" + pem.replace("\n", "\r\n\r\n"),
    "lines of spaces": lambda pem: pem.replace("\n", " \n \t\n"),
    "spaces for line breaks": lambda pem: re.sub(r"(?<!-)\n(?!-)", " ", pem),
    "header": lambda pem: re.sub(r"(BEGIN.*\n)", r"\1Comment: from the vault\n", pem),
}


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    return create_kind(tmp_path_factory.mktemp("pem") / "files", KINDS["intermediate in the chain"])


def copy_files(originals, directory, layout=str):
    for original in map(Path, originals):
        (directory / original.name).write_bytes(layout(original.read_text()).encode())
    return [str(directory / Path(original).name) for original in originals]


def port_config(files):
    return Config(etcd_cert_file=files[0], etcd_key_file=files[1], etcd_client_ca_file=files[2])


@pytest.mark.parametrize("name", LAYOUTS)
def test_layout_works_for_a_reload_and_for_the_import(originals, tmp_path, name):
    certificates = Certificates(port_config(copy_files(originals, tmp_path)))
    old_context, old_report = certificates.context, certificates.report
    files = copy_files(originals, tmp_path, LAYOUTS[name])
    certificates.refresh()
    assert certificates.context is not old_context
    assert certificates.report == old_report
    assert earliest_expiry(Path(files[0]).read_bytes())

    client = _create_tls_context(dict(zip(("ETCDCTL_CERT", "ETCDCTL_KEY", "ETCDCTL_CACERT"), files, strict=True)))
    client.check_hostname = False
    assert all(session.getpeercert() for session in _shake_hands(client, certificates.context))


def test_revocation_list_is_read_in_every_layout(originals):
    directory = Path(originals[0]).parent
    write_revocation_list(directory, Certificate.locate(directory, "ca"), [Certificate.locate(directory, "middle")], 2)
    serials = parse_revoked_serials((directory / "crl.der").read_bytes())
    assert serials
    for layout in LAYOUTS.values():
        assert parse_revoked_serials(layout((directory / "crl.pem").read_text()).encode()) == serials


@pytest.mark.parametrize("file_index", range(3))
def test_truncated_block_is_an_error_despite_empty_lines(originals, tmp_path, file_index):
    files = copy_files(originals, tmp_path, LAYOUTS["empty lines"])
    os.truncate(files[file_index], Path(files[file_index]).stat().st_size - 60)
    with pytest.raises(ConfigInvalid, match="complete"):
        server_context(port_config(files))


def test_commented_out_ca_stays_untrusted(originals, tmp_path):
    files = copy_files(originals, tmp_path, LAYOUTS["empty lines"])
    trusted = Path(files[2]).read_bytes()
    Path(files[2]).write_bytes(trusted + re.sub(rb"(?m)^", b"# ", Path(files[0]).read_bytes()))
    assert tuple(server_context(port_config(files)).get_ca_certs(binary_form=True)) == split_pem(trusted)


@pytest.mark.parametrize("has_memfd", [True, False])
def test_copy_of_a_private_key_is_private_and_unnamed(originals, tmp_path, monkeypatch, has_memfd):
    if not has_memfd:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    key_file = copy_files(originals, tmp_path, LAYOUTS["empty lines"])[1]

    def load(path):
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(originals[0], path)
        return Path(path), Path(path).stat()

    copy, status = load_pem_files(load, key_file)
    assert (stat.S_IMODE(status.st_mode), status.st_nlink) == (0o600, 0)
    assert not copy.exists()
    assert load_pem_files(load, originals[1])[0] == Path(originals[1])
