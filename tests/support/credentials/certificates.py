"""Creates test certificates with `openssl`, using either the documented commands or custom parameters."""

import re
import ssl
import subprocess
from pathlib import Path

from tests.support.suite.optional_tools import require_tool

TLS_GUIDE = Path(__file__).parents[3] / "docs/from-etcd/serve.md"


def _run(directory, *command):
    require_tool("openssl")
    subprocess.run(command, cwd=directory, check=True, capture_output=True, timeout=60)


def create_as_documented(directory):
    """Create ca.pem, host1.pem and broker.pem, with their keys."""
    (commands,) = re.findall(r"test_etcd_certificates.py does it\n(.*?)```", TLS_GUIDE.read_text(), re.DOTALL)
    _run(directory, "bash", "-ec", commands)


def issue(directory, name, issuer=None, *, days=30, is_ca=False):
    """Create NAME.pem and NAME-key.pem for localhost, signed by the CA `issuer` or self-signed."""
    _run(
        directory,
        *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
        *("-days", str(days), "-subj", f"/CN={name}", "-keyout", f"{name}-key.pem", "-out", f"{name}.pem"),
        *("-addext", f"basicConstraints=critical,CA:{str(is_ca).upper()}"),
        *("-addext", f"keyUsage=critical,{'keyCertSign' if is_ca else 'digitalSignature'}"),
        *("-addext", "subjectAltName=DNS:localhost"),
        *(("-CA", f"{issuer}.pem", "-CAkey", f"{issuer}-key.pem") if issuer else ()),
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
