"""Reads the parts of X.509 files (RFC 5280) that the `ssl` module does not expose. It verifies no signature.

`cryptography` costs start time and memory, so it is imported only when there is a certificate to read.
"""

from __future__ import annotations

import base64
import contextlib
import ipaddress
import re
import warnings
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from danube_raft.config.addresses import normalize_host
from danube_raft.config.tls.pem_files import normalize_pem

_PEM_CRL_PATTERN = re.compile(rb"-----BEGIN X509 CRL-----(.*?)-----END X509 CRL-----", re.DOTALL)
_PEM_CERTIFICATE_PATTERN = re.compile(
    rb"^(?:\xef\xbb\xbf)?-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----(.*?)-----END", re.DOTALL | re.MULTILINE
)
MAX_NAME_CHARS = 100


@dataclass
class Certificate:
    """The fields of a certificate. The `ssl` module decodes only verified certificates and CAs.

    OpenSSL accepts encodings that `cryptography` rejects, and they must not keep a node from serving. A field that
    cannot be read therefore keeps its default, and no default makes a node trust a certificate.
    """

    der: bytes
    public_key: bytes
    """The whole certificate if its key cannot be read, so that the key equals no other."""
    issuer: str = "unknown"
    subject: str = "unreadable"
    validity: range | None = None
    """The seconds of Unix time in which it is valid."""
    key_id: bytes | None = None
    has_authority_key_id: bool = False
    authority_key_id: bytes | None = None
    allows_signatures: bool = True
    rsa_key_bits: int = 0
    """0 for other kinds of keys."""

    def is_valid_at(self, unix_s: float) -> bool:
        """Unreadable dates count as valid, which leaves the decision to OpenSSL."""
        return self.validity is None or int(unix_s) in self.validity

    def names_issuer(self, ca: Certificate) -> bool:
        """Whether the issuer matches `ca` by name, and also by key ID if both certificates have one."""
        has_key_ids = self.authority_key_id is not None and ca.key_id is not None
        return self.issuer == ca.subject and (not has_key_ids or self.authority_key_id == ca.key_id)


def split_pem(pem: bytes) -> tuple[bytes, ...]:
    """Return the certificates in a PEM file in DER format, without those that are not valid Base64."""
    certificates = []
    for body in _PEM_CERTIFICATE_PATTERN.findall(normalize_pem(pem)):
        with contextlib.suppress(ValueError):
            certificates.append(base64.b64decode(body))
    return tuple(certificates)


def parse_certificates(ders: Iterable[bytes]) -> tuple[Certificate, ...]:
    """Parse certificates in DER format."""
    return tuple(map(_parse_certificate, ders))


def _parse_certificate(der: bytes) -> Certificate:
    from cryptography import x509  # noqa: PLC0415
    from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey  # noqa: PLC0415
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat  # noqa: PLC0415

    _ignore_library_warnings()
    certificate = Certificate(der, public_key=der)
    # The library's errors have no common base class.
    with contextlib.suppress(Exception):
        # In a TRUSTED CERTIFICATE block, OpenSSL's trust settings follow the certificate.
        parsed = x509.load_der_x509_certificate(der[: 4 + int.from_bytes(der[2:4])])
        not_before, not_after = parsed.not_valid_before_utc, parsed.not_valid_after_utc
        certificate.validity = range(int(not_before.timestamp()), int(not_after.timestamp()))
        certificate.subject = parsed.subject.rfc4514_string()
        certificate.issuer = parsed.issuer.rfc4514_string()

        key = parsed.public_key()
        certificate.public_key = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        certificate.rsa_key_bits = key.key_size if isinstance(key, RSAPublicKey) else 0

        for extension in parsed.extensions:
            match extension.value:
                case x509.SubjectKeyIdentifier(digest=key_id):
                    certificate.key_id = key_id
                case x509.AuthorityKeyIdentifier(key_identifier=authority_key_id):
                    certificate.has_authority_key_id = True
                    certificate.authority_key_id = authority_key_id
                case x509.KeyUsage(digital_signature=allows_signatures):
                    certificate.allows_signatures = allows_signatures
    return certificate


def _ignore_library_warnings() -> None:
    """Silence what `cryptography` tells this module about certificates in wide use, such as CAs with serial number 0.

    Unlike `catch_warnings`, a filter is safe with threads. Adding it again has no effect.
    """
    warnings.filterwarnings("ignore", module=re.escape(__name__))


def format_name(name: str) -> str:
    """Quote a subject or an issuer. The result is safe for a log line."""
    return repr(name[:MAX_NAME_CHARS])


def earliest_expiry(pem: bytes) -> int | None:
    """Return the earliest expiry of the certificates in a PEM file, as Unix time; None if it has none."""
    return min(list_expiries(parse_certificates(split_pem(pem))), default=None)


def latest_expiry(pem: bytes) -> int | None:
    """Return the latest expiry of the certificates in a PEM file, as Unix time; None if it has none."""
    return max(list_expiries(parse_certificates(split_pem(pem))), default=None)


def list_expiries(certificates: Iterable[Certificate]) -> list[int]:
    """Return when each certificate expires, as Unix time."""
    return [certificate.validity.stop for certificate in certificates if certificate.validity is not None]


def list_hosts(certificate: Any) -> tuple[list[str], list[str]]:
    """Return the DNS names and the IP addresses in a certificate that the `ssl` module has decoded."""
    entries = certificate.get("subjectAltName", ())
    names = [value for kind, value in entries if kind == "DNS"]
    return names, [value.strip() for kind, value in entries if kind == "IP Address"]


def read_common_name(certificate: Any, *, prefers_last: bool = True) -> str:
    """Return the common name of a certificate that `ssl` has decoded. Of several names, etcd uses the last."""
    names: list[str] = [value for rdn in certificate["subject"] for name, value in rdn if name == "commonName"]
    if not names:
        return ""
    return names[-1] if prefers_last else names[0]


def parse_revoked_serials(data: bytes) -> frozenset[int]:
    """Return the serial numbers in one DER revocation list, or in any number of PEM lists. Raises ValueError."""
    from cryptography import x509  # noqa: PLC0415

    _ignore_library_warnings()
    try:
        pem_bodies = _PEM_CRL_PATTERN.findall(normalize_pem(data))
        if len(pem_bodies) != data.count(b"-----BEGIN X509 CRL-----"):
            raise ValueError("a PEM block is truncated")  # noqa: TRY301 -- gets the common message below
        lists = [base64.b64decode(body) for body in pem_bodies] or [data]
        return frozenset(entry.serial_number for der in lists for entry in x509.load_der_x509_crl(der))
    except (ValueError, x509.InvalidVersion) as error:
        raise ValueError(f"expected a complete certificate revocation list in DER or PEM format ({error})") from None


def parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return the IP address that `host` spells, or None if it is a name."""
    try:
        return ipaddress.ip_address(normalize_host(host).strip("[]").partition("%")[0])
    except ValueError:
        return None


def is_valid_for_host(names: list[str], ips: list[str], host: str) -> bool:
    """Match a host as RFC 6125 specifies: a wildcard stands for one label."""
    if ip := parse_ip(host):
        return ip in map(parse_ip, ips)
    host = normalize_host(host)
    label, _, domain = host.partition(".")
    return any(name.lower() == host or bool(label and domain and name.lower() == f"*.{domain}") for name in names)
