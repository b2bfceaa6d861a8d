"""The address of an etcd server, TLS, and the errors that both transports of the import share.

A transport exchanges messages as dictionaries in the form of etcd's JSON gateway. Fields with default values are
absent. In a response, an integer may be a string and bytes may be base64, so read them with `int` and
`decode_bytes_field`.
"""

from __future__ import annotations

import base64
import re
import socket
import ssl
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import typer

DEFAULT_PORT = 2379

# Status codes of gRPC.
PERMISSION_DENIED = 7
RESOURCE_EXHAUSTED = 8
COMPACTED = 11
UNIMPLEMENTED = 12
UNAVAILABLE = 14
UNAUTHENTICATED = 16

Message = dict[str, Any]
ConnectCallback = Callable[[socket.socket], None]
"""Receives the socket of a stream, with which another thread can close the stream."""


class EtcdRequestError(Exception):
    """A request to etcd failed. `code` is the gRPC status; 0: etcd sent none."""

    def __init__(self, message: str, code: int = 0) -> None:
        super().__init__(message)
        self.code = code


class GrpcUnsupported(EtcdRequestError):
    """The server accepted the connection but does not speak gRPC, as with a proxy for JSON."""


class EtcdMethod(NamedTuple):
    """A call of the etcd API: its gRPC path, and its path below /v3/ in the gateway."""

    grpc: str
    gateway: str


class Server(NamedTuple):
    """One client address of etcd. `tls` is None for plain text."""

    host: str
    port: int
    tls: ssl.SSLContext | None

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def connection_error(self, error: Exception) -> EtcdRequestError:
        """Explain why the connection failed."""
        reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        if isinstance(error, ssl.SSLCertVerificationError):
            return EtcdRequestError(
                f"cannot verify the certificate of {self}: {error.verify_message}; check the address, and that "
                "ETCDCTL_CACERT has its CA, which must not have expired"
            )
        if "WRONG_VERSION_NUMBER" in reason or "RECORD_LAYER_FAILURE" in reason:
            return EtcdRequestError(f"{self} does not use TLS; use http://{self}")
        if "ALERT" in reason and ("CERTIFICATE" in reason or "UNKNOWN_CA" in reason):
            return EtcdRequestError(
                f"{self} requires a client certificate that it trusts; check ETCDCTL_CERT and ETCDCTL_KEY"
            )
        if isinstance(error, ConnectionResetError | BrokenPipeError | ssl.SSLEOFError):
            if self.tls:
                advice = f"check ETCDCTL_CERT and ETCDCTL_KEY, or use http://{self} if it has no TLS"
            else:
                advice = "if it uses TLS, set ETCDCTL_CACERT"
            return EtcdRequestError(f"{self} closed the connection without responding; {advice}")
        return EtcdRequestError(f"no response from {self}: {reason}")


def parse_server(address: str, environment: Mapping[str, str]) -> Server:
    """Parse `HOST:DEFAULT_PORT` or a URL. Without a scheme, etcdctl's certificate variables turn TLS on.

    Raises typer.BadParameter.
    """
    has_certificates = environment.get("ETCDCTL_CACERT") or environment.get("ETCDCTL_CERT")
    default_scheme = "https" if has_certificates else "http"
    url = address if "://" in address else f"{default_scheme}://{address}"
    usage_error = typer.BadParameter(f"--from-etcd {address!r}: expected HOST:PORT or https://HOST:PORT")
    try:
        parts = urlsplit(url)
        port = parts.port or DEFAULT_PORT
    except ValueError:
        raise usage_error from None

    if parts.scheme not in ("http", "https") or not parts.hostname or parts.path.strip("/") or re.search(r"\s", url):
        raise usage_error
    return Server(parts.hostname, port, _create_tls_context(environment) if parts.scheme == "https" else None)


def _create_tls_context(environment: Mapping[str, str]) -> ssl.SSLContext:
    from danube_raft.config.tls.pem_files import load_pem_files
    from danube_raft.wire.key_file_access import describe_read_error

    ca_file = environment.get("ETCDCTL_CACERT")
    try:
        context = _trust_ca_file(ca_file) if ca_file else ssl.create_default_context()
        if certificate := environment.get("ETCDCTL_CERT"):
            load_pem_files(context.load_cert_chain, certificate, environment.get("ETCDCTL_KEY") or certificate)
    except OSError as error:
        variable_names = "ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY"
        cause = describe_read_error(error, *(environment.get(f"ETCDCTL_{name}", "") for name in ("CERT", "KEY")))
        raise typer.BadParameter(f"cannot load the files in {variable_names}: {cause}") from None
    # Like etcdctl, accept a CA without a key usage, which Python 3.13 rejects by default, and an intermediate CA.
    context.verify_flags = context.verify_flags & ~ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def _trust_ca_file(path: str) -> ssl.SSLContext:
    """Return a context without the file's expired CAs, which OpenSSL would prefer to their renewals in a chain."""
    from danube_raft.config.tls import x509
    from danube_raft.config.tls.pem_files import load_pem_files
    from danube_raft.config.tls.tls_context import find_inactive_cas

    context = load_pem_files(lambda file: ssl.create_default_context(cafile=file), path)
    # A pipe cannot be read again.
    pem = Path(path).read_bytes() if Path(path).is_file() else b""
    cas = x509.parse_certificates(x509.split_pem(pem))
    inactive_cas = find_inactive_cas(path, pem, cas, time.time())
    active_pem = "".join(ssl.DER_cert_to_PEM_cert(ca.der) for ca in cas if ca not in inactive_cas)
    return ssl.create_default_context(cadata=active_pem) if inactive_cas and active_pem else context


def decode_bytes_field(field: bytes | str) -> bytes:
    """The content of a bytes field in a response."""
    return field if isinstance(field, bytes) else base64.b64decode(field)
