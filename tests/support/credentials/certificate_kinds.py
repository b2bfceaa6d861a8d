"""Unusual certificates from real deployments, and what etcd and the node make of each.

Every certificate is for 127.0.0.1, and serves as both a server's and a client's.
"""

import subprocess
from typing import NamedTuple

from tests.support.credentials.peer_ca import CURRENT, EXPIRED
from tests.support.suite.optional_tools import require_tool

_CA_CONFIG = """
[ca]
default_ca = any_ca
[any_ca]
database = index
serial = serial
new_certs_dir = .
default_md = sha256
unique_subject = no
policy = any
[any]
commonName = supplied
"""
_KEY_OPTIONS = {
    **{curve: ("EC", "-pkeyopt", f"ec_paramgen_curve:{curve}") for curve in ("P-256", "P-521")},
    **{f"RSA-{bits}": ("RSA", "-pkeyopt", f"rsa_keygen_bits:{bits}") for bits in (1024, 2048)},
    "Ed25519": ("ED25519",),
}
CA = {"basicConstraints": "critical,CA:TRUE", "keyUsage": "keyCertSign"}
LEAF = {"subjectAltName": "IP:127.0.0.1", "extendedKeyUsage": "serverAuth,clientAuth", "keyUsage": "digitalSignature"}
NO_KEY_ID = {"authorityKeyIdentifier": "none"}


class Kind(NamedTuple):
    """`leaf`, `ca` and `middle` are the arguments of `_issue`. `trusted` and `chain` list the content of the files."""

    cause: str = ""
    """Part of the node's message; empty if the node accepts the certificate."""
    etcd_versions: tuple = ("3.4", "3.7")
    """Which of those two versions accept it."""
    leaf: dict = {}  # noqa: RUF012 -- never modified
    ca: dict = {}  # noqa: RUF012
    middle: dict | None = None
    other_ca: dict | None = None
    trusted: tuple = ("ca",)
    chain: tuple = ("leaf",)
    key_format: str = "PKCS#8"
    decorate: object = str


_TWO_CAS = {"other_ca": {}, "trusted": ("other", "ca")}
KINDS = {
    "ordinary": Kind(),
    "no extensions but the host": Kind(leaf={"extendedKeyUsage": None, "keyUsage": None, **NO_KEY_ID}),
    "extra purposes": Kind(leaf={"extendedKeyUsage": "critical,serverAuth,clientAuth,codeSigning,1.2.3.4"}),
    "CA without keyUsage": Kind(ca={"keyUsage": None}),
    "CA with non-critical constraints": Kind(ca={"basicConstraints": "CA:TRUE"}),
    "version 1 CA": Kind(ca={"basicConstraints": None, "keyUsage": None}),
    "CA signed with SHA-1": Kind(ca={"digest": "sha1"}),
    "leaf that is a CA": Kind(leaf={"basicConstraints": "CA:TRUE"}),
    "intermediate in the chain": Kind(middle={}, chain=("leaf", "middle")),
    "chain in the wrong order": Kind(middle={}, chain=("leaf", "ca", "middle")),
    "intermediate in the CA file": Kind(middle={}, trusted=("ca", "middle")),
    "intermediate as the only anchor": Kind(middle={}, trusted=("middle",)),
    "leaf as the only anchor": Kind(trusted=("leaf",)),
    "self-signed leaf": Kind(leaf={"issuer": None}, trusted=("leaf",)),
    "Ed25519": Kind(leaf={"key": "Ed25519"}, ca={"key": "Ed25519"}),
    "P-521": Kind(leaf={"key": "P-521"}, ca={"key": "P-521"}),
    "PKCS#1 key": Kind(leaf={"key": "RSA-2048"}, key_format="traditional"),
    "SEC 1 key": Kind(key_format="traditional"),
    "CRLF and text around PEM": Kind(decorate=lambda pem: f"Bag Attributes\n{pem}\nend\n".replace("\n", "\r\n")),
    "expired CA before its renewal": Kind(other_ca={"validity": EXPIRED, "key_of": "ca"}, trusted=("other", "ca")),
    "expired CA before its successor": Kind(leaf=NO_KEY_ID, other_ca={"validity": EXPIRED}, trusted=("other", "ca")),
    "second CA of a subject": Kind(leaf=NO_KEY_ID, **_TWO_CAS),
    "second CA of a subject, with key ID": Kind(**_TWO_CAS),
    "first CA of a subject": Kind(leaf=NO_KEY_ID, other_ca={}, trusted=("ca", "other")),
    "intermediate of the second CA": Kind(middle=NO_KEY_ID, chain=("leaf", "middle"), **_TWO_CAS),
    "subject of the CA, with key ID": Kind(leaf={"subject": "ca"}),
    "subject of the CA": Kind("reissue it with another subject", leaf={"subject": "ca", **NO_KEY_ID}),
    "no digitalSignature": Kind("digitalSignature", leaf={"keyUsage": "keyEncipherment"}),
    "any purpose": Kind("with the extendedKeyUsage", leaf={"extendedKeyUsage": "anyExtendedKeyUsage"}),
    "nsCertType": Kind("without nsCertType", leaf={"nsCertType": "server"}),
    "RSA-1024": Kind("at least 2048 bits", leaf={"key": "RSA-1024"}),
    "CA with RSA-1024": Kind("replace the CA", ca={"key": "RSA-1024"}),
    "serial number of a replaced CA": Kind(
        "add the CA certificate that issued it",
        leaf={"authorityKeyIdentifier": "keyid,issuer:always"},
        other_ca={"key_of": "ca"},
        trusted=("other",),
    ),
    "SHA-1": Kind("with SHA-256", ("3.4",), leaf={"digest": "sha1"}),
    "CA without basicConstraints": Kind("", (), ca={"basicConstraints": None}),
    "CA without keyCertSign": Kind("keyCertSign", (), ca={"keyUsage": "digitalSignature"}),
    "server purpose only": Kind("extendedKeyUsage clientAuth", (), leaf={"extendedKeyUsage": "serverAuth"}),
    "unknown critical extension": Kind("without that extension", (), leaf={"1.2.3.4": "critical,ASN1:NULL"}),
    "expired, of the second CA": Kind("renew it", (), leaf={"validity": EXPIRED, **NO_KEY_ID}, **_TWO_CAS),
    "third CA of a subject": Kind(
        "add the CA certificate that issued it", (), leaf=NO_KEY_ID, other_ca={}, trusted=("other", "another")
    ),
}


def create_kind(directory, kind, hosts=LEAF["subjectAltName"]):
    """Create the files in a new directory, and return the paths of the certificate, its key and the CA file."""
    directory.mkdir(parents=True)
    (directory / "ca.cnf").write_text(_CA_CONFIG)
    (directory / "index").touch()
    _issue(directory, "ca", **CA | kind.ca)
    for name in {"other", "another"} & {*kind.trusted}:
        _issue(directory, name, subject="ca", **CA | kind.other_ca)
    if kind.middle is not None:
        _issue(directory, "middle", issuer="ca", **CA | kind.middle)
    issuer = "ca" if kind.middle is None else "middle"
    _issue(directory, "leaf", **LEAF | {"issuer": issuer, "subjectAltName": hosts} | kind.leaf)
    key = (directory / "leaf.key").read_text()
    if kind.key_format == "traditional":
        key = _openssl(directory, "pkey", "-in", "leaf.key", "-traditional")
    chain, trusted = (
        "".join((directory / f"{name}.crt").read_text() for name in names) for names in (kind.chain, kind.trusted)
    )
    paths = [directory / name for name in ("cert.pem", "key.pem", "trusted.pem")]
    for path, text in zip(paths, (chain, key, trusted), strict=True):
        path.write_text(kind.decorate(text))
    return tuple(map(str, paths))


def _issue(directory, name, *, issuer=None, key="P-256", key_of=None, digest="sha256", validity=CURRENT, **extensions):
    subject, key_file = extensions.pop("subject", name), f"{key_of or name}.key"
    if not key_of:
        _openssl(directory, "genpkey", "-algorithm", *_KEY_OPTIONS[key], "-out", key_file)
    _openssl(directory, "req", "-new", "-key", key_file, "-subj", f"/CN={subject}", "-out", "csr")
    lines = "".join(f"{extension}={value}\n" for extension, value in extensions.items() if value)
    (directory / "extensions").write_text(lines)
    _openssl(
        directory,
        *("ca", "-config", "ca.cnf", "-batch", "-notext", "-rand_serial", "-md", digest, "-in", "csr"),
        *("-startdate", validity[0], "-enddate", validity[1], "-out", f"{name}.crt"),
        *(("-extfile", "extensions") if lines else ()),
        *(("-cert", f"{issuer}.crt", "-keyfile", f"{issuer}.key") if issuer else ("-selfsign", "-keyfile", key_file)),
    )


def _openssl(directory, *arguments):
    command = (require_tool("openssl"), *arguments)
    return subprocess.run(command, cwd=directory, check=True, capture_output=True, text=True, timeout=60).stdout
