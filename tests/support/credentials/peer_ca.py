"""A certificate authority for peer certificates, with any validity period and a revocation list."""

import itertools

from tests.support.credentials.issuer import CURRENT, Certificate, issue_certificate, write_revocation_list

ROOT_SERIAL = 0x80


class PeerCa:
    """A self-signed CA, or an intermediate CA of `parent`, with its files in `directory`.

    A self-signed CA has the same serial number as the first certificate that it issues.
    """

    def __init__(self, directory, parent=None, **extensions):
        directory.mkdir(parents=True)
        self.directory = directory
        self.root_file = parent.root_file if parent else directory / "ca.pem"
        self._serials, self._revoked = itertools.count(0x1000 if parent else ROOT_SERIAL), []
        extensions["basicConstraints"] = "critical,CA:TRUE"
        if parent:
            self._certificate = parent._sign(directory.name, **extensions)
        else:
            self._certificate = issue_certificate(
                directory, "ca", subject=directory.name, serial=ROOT_SERIAL, **extensions
            )
        self._chain = self._certificate.file.read_text() if parent else ""

    def issue(self, name, hosts="IP:127.0.0.1", validity=CURRENT, purposes="serverAuth,clientAuth"):
        """Issue a certificate with the common name `name`, and return the settings of a node that uses it."""
        file, key_file = self._sign(name, validity=validity, extendedKeyUsage=purposes, subjectAltName=hosts)
        return {"raft_cert_file": str(file), "raft_key_file": str(key_file), "raft_ca_file": str(self.root_file)}

    def revoke(self, *names, version=1):
        """Revoke certificates, and return the path of the list in DER format. `crl.pem` has it in PEM format."""
        self._revoked += [Certificate.locate(self.directory, name) for name in names]
        write_revocation_list(self.directory, self._certificate, self._revoked, version)
        return str(self.directory / "crl.der")

    def _sign(self, name, **content):
        certificate = issue_certificate(self.directory, name, self._certificate, serial=next(self._serials), **content)
        with certificate.file.open("a") as file:
            file.write(self._chain)
        return certificate
