"""A certificate authority for peer certificates, with any validity period and a revocation list."""

import subprocess

from tests.support.suite.optional_tools import require_tool

_CA_CONFIG = """
[ca]
default_ca = peers
[peers]
database = index
serial = serial
new_certs_dir = .
certificate = ca.pem
private_key = ca-key.pem
default_md = sha256
default_crl_days = 1
copy_extensions = copy
unique_subject = no
policy = any
[any]
commonName = supplied
"""
_NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
CURRENT = ("20200101000000Z", "20900101000000Z")
EXPIRED = ("20200101000000Z", "20210101000000Z")
FUTURE = ("20890101000000Z", "20900101000000Z")


class PeerCa:
    """A self-signed CA, or an intermediate CA of `parent`, with its files in `directory`.

    A self-signed CA has the same serial number as the first certificate that it issues.
    """

    def __init__(self, directory, parent=None, *extensions):
        directory.mkdir(parents=True)
        self.directory = directory
        self.root_file = parent.root_file if parent else directory / "ca.pem"
        self._chain = ""
        for name, text in (("ca.cnf", _CA_CONFIG), ("index", ""), ("serial", "80\n" if parent is None else "1000\n")):
            (directory / name).write_text(text)
        if parent is None:
            subject = ("-subj", f"/CN={directory.name}", "-days", "30", "-set_serial", "0x80")
            self._openssl("req", "-x509", *_NEW_KEY, *subject, "-keyout", "ca-key.pem", "-out", "ca.pem")
            return
        parent.issue(directory.name, "", extension="\n".join(("basicConstraints=critical,CA:TRUE", *extensions)))
        for suffix in (".pem", "-key.pem"):
            (directory / f"ca{suffix}").write_text((parent.directory / f"{directory.name}{suffix}").read_text())
        self._chain = (directory / "ca.pem").read_text()

    def issue(self, name, hosts="IP:127.0.0.1", validity=CURRENT, extension="extendedKeyUsage=serverAuth,clientAuth"):
        """Issue a certificate with the common name `name`, and return the settings of a node that uses it."""
        lines = (*extension.splitlines(), *((f"subjectAltName={hosts}",) if hosts else ()))
        extensions = [argument for line in lines for argument in ("-addext", line)]
        self._openssl(
            "req", *_NEW_KEY, "-subj", f"/CN={name}", *extensions, "-keyout", f"{name}-key.pem", "-out", "csr"
        )
        dates = ("-startdate", validity[0], "-enddate", validity[1])
        self._openssl("ca", "-config", "ca.cnf", "-batch", "-notext", *dates, "-in", "csr", "-out", f"{name}.pem")
        with (self.directory / f"{name}.pem").open("a") as file:
            file.write(self._chain)
        return {
            "raft_cert_file": str(self.directory / f"{name}.pem"),
            "raft_key_file": str(self.directory / f"{name}-key.pem"),
            "raft_ca_file": str(self.root_file),
        }

    def revoke(self, *names):
        """Revoke certificates, and return the path of the list in DER format. `crl.pem` has it in PEM format."""
        for name in names:
            self._openssl("ca", "-config", "ca.cnf", "-revoke", f"{name}.pem")
        self._openssl("ca", "-config", "ca.cnf", "-gencrl", "-out", "crl.pem")
        self._openssl("crl", "-in", "crl.pem", "-outform", "DER", "-out", "crl.der")
        return str(self.directory / "crl.der")

    def _openssl(self, *arguments):
        command = (require_tool("openssl"), *arguments)
        subprocess.run(command, cwd=self.directory, check=True, capture_output=True, timeout=60)
