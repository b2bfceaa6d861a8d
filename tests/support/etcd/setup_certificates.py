"""Kinds of certificates that etcd accepts, for the generated set-ups in `swap_setups.py`."""

from tests.support.credentials.issuer import Certificate, issue_certificate

KEY_ALGORITHMS = {
    **{key: key for key in ("P-384", "P-521", "Ed25519", "RSA-2048", "RSA-1024")},
    "no digitalSignature": "RSA-2048",
}
NO_KEY_IDS = {"subjectKeyIdentifier": "none", "authorityKeyIdentifier": "none"}
CA_EXTENSIONS = {"basicConstraints": "critical,CA:TRUE", "keyUsage": "critical,keyCertSign,cRLSign"}
LEAF_EXTENSIONS = {"keyUsage": "critical,digitalSignature,keyEncipherment", "extendedKeyUsage": "serverAuth,clientAuth"}
LEAF_CHANGES = {
    "subject of the CA": NO_KEY_IDS,
    "two CAs with one subject": NO_KEY_IDS,
    "no digitalSignature": {"keyUsage": "critical,keyEncipherment"},
    "any purpose": {"extendedKeyUsage": "anyExtendedKeyUsage"},
    "no usages": {"keyUsage": "", "extendedKeyUsage": ""},
    "leaf is a CA": CA_EXTENSIONS | {"keyUsage": ""},
}
KINDS = (
    *dict.fromkeys((*KEY_ALGORITHMS, *LEAF_CHANGES)),
    "wildcard",
    "intermediate",
    "only the intermediate is trusted",
    "only the leaves are trusted",
    "self-signed",
    "unrelated CA first",
    "one file",
    "text and CRLF",
)


class Authority:
    """Issues certificates of one kind. `trusted_file` is the file with which etcd and its clients verify them."""

    def __init__(self, directory, kind):
        directory.mkdir()
        self._directory, self._kind, self._chain = directory, kind, ""
        self._issuer = issue_certificate(directory, "ca", **CA_EXTENSIONS)
        trusted = [self._issuer]
        if kind in ("two CAs with one subject", "unrelated CA first"):
            subject = "old" if kind == "unrelated CA first" else "ca"
            trusted.insert(0, issue_certificate(directory, "old", subject=subject, **CA_EXTENSIONS))
        elif "intermediate" in kind:
            self._issuer = issue_certificate(directory, "intermediate", self._issuer, **CA_EXTENSIONS)
            if kind == "intermediate":
                self._chain = self._issuer.file.read_text()
            else:
                trusted = [self._issuer]
        self._trusts_leaves = kind in ("self-signed", "only the leaves are trusted")
        self.trusted_file = directory / "trusted.pem"
        self.trusted_file.write_text("" if self._trusts_leaves else "".join(ca.file.read_text() for ca in trusted))

    def issue(self, name, hosts=(), purposes=None):
        """Issue a certificate. `hosts` are subject alternative names such as `DNS:a`."""
        kind = self._kind
        if kind == "wildcard":
            hosts = [f"DNS:*.{host.partition('.')[2]}" if host.endswith(".etcd") else host for host in hosts]
        extensions = LEAF_EXTENSIONS | ({"extendedKeyUsage": purposes} if purposes else {}) | LEAF_CHANGES.get(kind, {})
        certificate = issue_certificate(
            self._directory,
            name,
            None if kind == "self-signed" else self._issuer,
            subject="ca" if kind == "subject of the CA" else name,
            key=KEY_ALGORITHMS.get(kind, "P-256"),
            **extensions | {"subjectAltName": ",".join(dict.fromkeys(hosts))},
        )
        text = certificate.file.read_text() + self._chain
        if self._trusts_leaves:
            self.trusted_file.write_text(self.trusted_file.read_text() + text)
        if kind == "one file":
            text = certificate.key_file.read_text() + text
            certificate = Certificate(certificate.file, certificate.file)
        elif kind == "text and CRLF":
            text = f"Bag Attributes\n    friendlyName: Zürich\n{text}".replace("\n", "\r\n")
            self.trusted_file.write_text(f"# Zürich\n{self._issuer.file.read_text()}", encoding="utf-8")
        certificate.file.write_text(text, encoding="utf-8")
        return certificate
