"""Unusual certificates from real deployments, and what etcd and the node make of each.

Every certificate is for 127.0.0.1, and serves as both a server's and a client's.
"""

from typing import NamedTuple

from tests.support.credentials.issuer import EXPIRED, FUTURE, issue_certificate, run_openssl

CA = {"basicConstraints": "critical,CA:TRUE", "keyUsage": "keyCertSign"}
LEAF = {"subjectAltName": "IP:127.0.0.1", "extendedKeyUsage": "serverAuth,clientAuth", "keyUsage": "digitalSignature"}
NO_KEY_ID = {"authorityKeyIdentifier": "none"}


class Kind(NamedTuple):
    """`leaf`, `ca` and `middle` are arguments of `issue_certificate`. `trusted` and `chain` list the files' content."""

    cause: str = ""
    """Part of the node's message; empty if the node accepts the certificate."""
    etcd_versions: tuple = ("3.4", "3.7")
    """Which of those two versions accept it."""
    leaf: dict = {}  # noqa: RUF012 -- never modified
    ca: dict = {}  # noqa: RUF012
    middle: dict | None = None
    other_middle: dict | None = None
    """An intermediate CA with the subject of `middle`, and by default with its key."""
    other_ca: dict | None = None
    other_ca_shares_key: bool = False
    trusted: tuple = ("ca",)
    chain: tuple = ("leaf",)
    key_format: str = "PKCS#8"
    decorate: object = str


_TWO_CAS = {"other_ca": {}, "trusted": ("other", "ca")}
_TWO_MIDDLES = {"middle": {}, "trusted": ("ca", "other-middle"), "chain": ("leaf", "middle")}
_OLD_MIDDLE = {"other_middle": {"validity": EXPIRED}}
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
    "empty line after every line": Kind(**_TWO_MIDDLES, **_OLD_MIDDLE, decorate=lambda pem: pem.replace("\n", "\n\n")),
    "renewal of an expired intermediate": Kind(**_TWO_MIDDLES, **_OLD_MIDDLE),
    "successor of an expired intermediate": Kind(
        leaf=NO_KEY_ID, other_middle={"validity": EXPIRED, "key": "P-256"}, **_TWO_MIDDLES
    ),
    "intermediate whose renewal is not yet valid": Kind(other_middle={"validity": FUTURE}, **_TWO_MIDDLES),
    "expired CA before its renewal": Kind(
        other_ca={"validity": EXPIRED}, other_ca_shares_key=True, trusted=("other", "ca")
    ),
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
        other_ca={},
        other_ca_shares_key=True,
        trusted=("other",),
    ),
    "successor of a valid intermediate": Kind(
        "add the CA certificate that issued it", leaf=NO_KEY_ID, other_middle={"key": "P-256"}, **_TWO_MIDDLES
    ),
    "SHA-1": Kind("with SHA-256", ("3.4",), leaf={"digest": "sha1"}),
    "CA without basicConstraints": Kind("", (), ca={"basicConstraints": None}),
    "CA without keyCertSign": Kind("keyCertSign", (), ca={"keyUsage": "digitalSignature"}),
    "server purpose only": Kind("extendedKeyUsage clientAuth", (), leaf={"extendedKeyUsage": "serverAuth"}),
    "unknown critical extension": Kind("without that extension", (), leaf={"1.2.3.4": "critical,ASN1:NULL"}),
    "expired, of the second CA": Kind("renew it", (), leaf={"validity": EXPIRED, **NO_KEY_ID}, **_TWO_CAS),
    "renewed intermediate that is not sent": Kind(
        "its CA 'CN=middle' in", (), **_TWO_MIDDLES | _OLD_MIDDLE | {"chain": ("leaf",)}
    ),
    "renewed intermediate of an expired CA": Kind(
        "expired on 2021-01-01", (), ca={"validity": EXPIRED}, **_TWO_MIDDLES, **_OLD_MIDDLE
    ),
    "expired CA beside its successor": Kind(
        "expired on 2021-01-01", (), leaf=NO_KEY_ID, ca={"validity": EXPIRED}, **_TWO_CAS
    ),
    "third CA of a subject": Kind(
        "add the CA certificate that issued it", (), leaf=NO_KEY_ID, other_ca={}, trusted=("other", "another")
    ),
}


def create_kind(directory, kind, hosts=LEAF["subjectAltName"]):
    """Create the files in a new directory, and return the paths of the certificate, its key and the CA file."""
    directory.mkdir(parents=True)
    ca = issue_certificate(directory, "ca", **CA | kind.ca)
    for name in {"other", "another"} & {*kind.trusted}:
        key = ca.key_file if kind.other_ca_shares_key else "P-256"
        issue_certificate(directory, name, subject="ca", key=key, **CA | kind.other_ca)
    issuer = ca if kind.middle is None else issue_certificate(directory, "middle", ca, **CA | kind.middle)
    if kind.other_middle is not None:
        arguments = CA | {"subject": "middle", "key": issuer.key_file} | kind.other_middle
        issue_certificate(directory, "other-middle", ca, **arguments)
    leaf = issue_certificate(directory, "leaf", **LEAF | {"issuer": issuer, "subjectAltName": hosts} | kind.leaf)
    key = leaf.key_file.read_text()
    if kind.key_format == "traditional":
        key = run_openssl("pkey", "-in", leaf.key_file, "-traditional")
    chain, trusted = (
        "".join((directory / f"{name}.pem").read_text() for name in names) for names in (kind.chain, kind.trusted)
    )
    paths = [directory / name for name in ("cert.pem", "key.pem", "trusted.pem")]
    for path, text in zip(paths, (chain, key, trusted), strict=True):
        path.write_text(kind.decorate(text))
    return tuple(map(str, paths))
