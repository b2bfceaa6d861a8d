"""Issues and revokes all certificates of the tests, with `openssl`.

A certificate has the extensions that the caller names, and the key identifiers that `openssl` adds. The modules that
use this one only choose the content: `certificates.py` for the etcd port, `peer_ca.py` for peers, and
`certificate_kinds.py` and `setup_certificates.py` for unusual deployments.
"""

import secrets
import subprocess
import time
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from tests.support.suite.optional_tools import require_tool

CURRENT = ("20200101000000Z", "20900101000000Z")
EXPIRED = ("20200101000000Z", "20210101000000Z")
FUTURE = ("20890101000000Z", "20900101000000Z")
_CA_CONFIG = """
[ca]
default_ca = any_ca
[any]
commonName = supplied
[any_ca]
database = index
serial = serial
new_certs_dir = .
policy = any
"""


class Certificate(NamedTuple):
    file: Path
    key_file: Path

    @classmethod
    def locate(cls, directory, name):
        return cls(directory / f"{name}.pem", directory / f"{name}-key.pem")


def compute_validity(days):
    """A validity period that starts now."""
    return tuple(time.strftime("%Y%m%d%H%M%SZ", time.gmtime(time.time() + day * 86_400)) for day in (0, days))


def issue_certificate(
    directory, name, issuer=None, *, subject="", key="P-256", digest="sha256", validity=CURRENT, serial=0, **extensions
):
    """Create NAME.pem and NAME-key.pem, signed by the `Certificate` of `issuer` or self-signed.

    `key` is a NIST curve, `Ed25519`, `RSA-BITS`, or the path of a key to reuse. By default, the common name is `name`
    and the serial number is random. An extension without a value is omitted.
    """
    certificate = Certificate.locate(directory, name)
    if isinstance(key, Path) or key.startswith("RSA"):
        pem = key.read_text() if isinstance(key, Path) else _generate_rsa_key(key, (directory.name, name))
        certificate.key_file.write_text(pem)
        key_options = ("-key", certificate.key_file)
    else:
        algorithm = (key,) if key == "Ed25519" else ("ec", "-pkeyopt", f"ec_paramgen_curve:{key}")
        key_options = ("-newkey", *algorithm, "-nodes", "-keyout", certificate.key_file)
    request = run_openssl("req", "-new", *key_options, "-subj", f"/CN={subject or name}")
    lines = "".join(f"{extension}={value}\n" for extension, value in extensions.items() if value)
    with _open_ca(digest, request=request, extensions=lines, serial=f"{serial or secrets.randbits(64):016x}\n") as ca:
        ca(
            *("-notext", "-in", "request", "-startdate", validity[0], "-enddate", validity[1]),
            *("-out", certificate.file, "-keyfile", (issuer or certificate).key_file),
            *(("-cert", issuer.file) if issuer else ("-selfsign",)),
            *(("-extfile", "extensions") if lines else ()),
        )
    return certificate


def write_revocation_list(directory, issuer, certificates, version):
    """Create crl.pem and crl.der, in version 1 or 2 of the format."""
    signer = ("-cert", issuer.file, "-keyfile", issuer.key_file)
    config = _CA_CONFIG + ("crlnumber = number\n" if version == 2 else "")
    with _open_ca("sha256", config=config, number="01\n") as ca:
        for certificate in certificates:
            ca(*signer, "-revoke", certificate.file)
        ca(*signer, "-gencrl", "-crldays", "1", "-out", directory / "crl.pem")
    run_openssl("crl", "-in", "crl.pem", "-outform", "DER", "-out", "crl.der", cwd=directory)


def run_openssl(*arguments, cwd=None):
    command = (require_tool("openssl"), *arguments)
    result = subprocess.run(command, cwd=cwd, check=False, capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stderr
    return result.stdout


@cache
def _generate_rsa_key(kind, owner):
    """Each owner keeps its key across tests, because an RSA key takes long to generate."""
    return run_openssl("genpkey", "-algorithm", "RSA", "-pkeyopt", f"rsa_keygen_bits:{kind.removeprefix('RSA-')}")


@contextmanager
def _open_ca(digest, **files):
    """Yield a function that runs `openssl ca` beside these files. No other command accepts any validity period."""
    with TemporaryDirectory() as directory:
        for name, text in {"config": _CA_CONFIG, "index": "", **files}.items():
            Path(directory, name).write_text(text)
        yield partial(run_openssl, "ca", "-config", "config", "-batch", "-md", digest, cwd=directory)
