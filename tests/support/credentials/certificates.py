"""Creates test certificates with `openssl`, using either the documented commands or custom parameters."""

import re
import ssl
import subprocess
from pathlib import Path

from tests.support.credentials.issuer import Certificate, compute_validity, issue_certificate
from tests.support.suite.optional_tools import require_tool

TLS_GUIDE = Path(__file__).parents[3] / "docs/from-etcd/serve.md"


def create_as_documented(directory):
    """Create ca.pem, host1.pem and broker.pem, with their keys."""
    (commands,) = re.findall(r"test_etcd_certificates.py does it\n(.*?)```", TLS_GUIDE.read_text(), re.DOTALL)
    require_tool("openssl")
    subprocess.run(["bash", "-ec", commands], cwd=directory, check=True, capture_output=True, timeout=60)


def issue(directory, name, issuer=None, *, days=30, is_ca=False):
    """Create NAME.pem and NAME-key.pem for localhost, signed by the CA `issuer` or self-signed."""
    issue_certificate(
        directory,
        name,
        issuer and Certificate.locate(directory, issuer),
        validity=compute_validity(days),
        basicConstraints=f"critical,CA:{str(is_ca).upper()}",
        keyUsage=f"critical,{'keyCertSign' if is_ca else 'digitalSignature'}",
        subjectAltName="DNS:localhost",
    )


def settings(directory, name="host1", authority="ca"):
    """Return the settings of a node that uses these certificates."""
    return {
        "etcd_cert_file": str(directory / f"{name}.pem"),
        "etcd_key_file": str(directory / f"{name}-key.pem"),
        "etcd_client_ca_file": str(directory / f"{authority}.pem"),
    }


def client_context(directory, name=None):
    """Return a client context that trusts ca.pem and verifies as strictly as Python 3.13."""
    context = ssl.create_default_context(cafile=directory / "ca.pem")
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    if name:
        context.load_cert_chain(directory / f"{name}.pem", directory / f"{name}-key.pem")
    return context
