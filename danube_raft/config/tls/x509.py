"""Reads the parts of X.509 files (RFC 5280) that the `ssl` module does not expose. It verifies no signature."""

from __future__ import annotations

import base64
import contextlib
import ipaddress
import re
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any, NamedTuple

from danube_raft.config.addresses import normalize_host
from danube_raft.config.tls.pem_files import normalize_pem

_INTEGER_TAG = 0x02
_SEQUENCE_TAG = 0x30
_TIME_TAGS = (0x17, 0x18)
_PEM_CRL_PATTERN = re.compile(rb"-----BEGIN X509 CRL-----(.*?)-----END X509 CRL-----", re.DOTALL)
_PEM_CERTIFICATE_PATTERN = re.compile(
    rb"^(?:\xef\xbb\xbf)?-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----(.*?)-----END", re.DOTALL | re.MULTILINE
)
_DER_VERSION_TAG = 0xA0
_UTC_TIME_TAG = 0x17
_EXTENSIONS_TAG = 0xA3
_KEY_ID_TAG = 0x80
_KEY_USAGE_OID = bytes.fromhex("551d0f")
_SUBJECT_KEY_ID_OID = bytes.fromhex("551d0e")
_AUTHORITY_KEY_ID_OID = bytes.fromhex("551d23")
_EXTENDED_KEY_USAGE_OID = bytes.fromhex("551d25")
_RSA_OID = bytes.fromhex("2a864886f70d010101")
_LABEL_BY_OID = {b"U\x04\x03": "CN", b"U\x04\x06": "C", b"U\x04\x0a": "O", b"U\x04\x0b": "OU"}
_CLIENT_AUTHENTICATION_OID = bytes.fromhex("2b06010505070302")
MAX_NAME_CHARS = 100


class DerElement(NamedTuple):
    """One value in DER encoding."""

    tag: int
    content: bytes


def split_der(der: bytes) -> list[DerElement]:
    """Split bytes into consecutive DER values. Raises ValueError."""
    elements = []
    offset = 0
    while offset < len(der):
        tag, content_bytes = der[offset : offset + 2]
        offset += 2
        if content_bytes & 0x80:
            # In the long form, the low bits are the size of the length, which follows.
            length_bytes = content_bytes & 0x7F
            content_bytes = int.from_bytes(der[offset : offset + length_bytes])
            offset += length_bytes

        if offset + content_bytes > len(der):
            raise ValueError("a DER value is truncated")
        elements.append(DerElement(tag, der[offset : offset + content_bytes]))
        offset += content_bytes
    return elements


class Certificate(NamedTuple):
    """The fields of a certificate, mostly encoded. The `ssl` module decodes only verified certificates and CAs."""

    der: bytes
    issuer: bytes
    validity: range | None
    """The seconds of Unix time in which it is valid; None if the dates are malformed."""
    subject: bytes
    public_key: bytes
    extension_by_oid: dict[bytes, bytes]

    @property
    def has_authority_key_id(self) -> bool:
        return _AUTHORITY_KEY_ID_OID in self.extension_by_oid

    def is_valid_at(self, unix_s: float) -> bool:
        """Malformed dates count as valid, which leaves the decision to OpenSSL."""
        return self.validity is None or int(unix_s) in self.validity

    def names_issuer(self, ca: Certificate) -> bool:
        """Whether the issuer matches `ca` by name, and also by key ID if both certificates have one."""
        if self.issuer != ca.subject:
            return False
        with contextlib.suppress(KeyError, ValueError, IndexError):
            authority_fields = split_der(split_der(self.extension_by_oid[_AUTHORITY_KEY_ID_OID])[0].content)
            ca_key_id = split_der(ca.extension_by_oid[_SUBJECT_KEY_ID_OID])[0].content
            return all(content == ca_key_id for tag, content in authority_fields if tag == _KEY_ID_TAG)
        return True

    @property
    def allows_signatures(self) -> bool:
        """Whether `keyUsage` has its first bit, or is absent."""
        usage = self.extension_by_oid.get(_KEY_USAGE_OID)
        return usage is None or usage[3:4] >= b"\x80"

    @property
    def rsa_key_bits(self) -> int:
        """0 for other kinds of keys."""
        with contextlib.suppress(ValueError, IndexError):
            algorithm, key = split_der(self.public_key)
            if _RSA_OID in algorithm.content:
                rsa_key = split_der(key.content[1:])[0]
                modulus = split_der(rsa_key.content)[0]
                return int.from_bytes(modulus.content).bit_length()
        return 0


def split_pem(pem: bytes) -> tuple[bytes, ...]:
    """Return the certificates in a PEM file in DER format, without those that are not valid Base64."""
    certificates = []
    for body in _PEM_CERTIFICATE_PATTERN.findall(normalize_pem(pem)):
        with contextlib.suppress(ValueError):
            certificates.append(base64.b64decode(body))
    return tuple(certificates)


def parse_certificates(ders: Iterable[bytes]) -> tuple[Certificate, ...]:
    """Parse DER certificates (RFC 5280, section 4.1), without those that are malformed."""
    certificates = []
    for der in ders:
        # OpenSSL also accepts some encodings that RFC 5280 forbids. They must not keep a node from serving.
        with contextlib.suppress(ValueError, IndexError):
            certificates.append(_parse_certificate(der))
    return tuple(certificates)


def _parse_certificate(der: bytes) -> Certificate:
    tbs_certificate, *_ = split_der(split_der(der)[0].content)
    fields = [field for field in split_der(tbs_certificate.content) if field.tag != _DER_VERSION_TAG]
    _serial, _algorithm, issuer, validity, subject, public_key, *_ = (field.content for field in fields)

    extension_by_oid = {}
    for tag, content in fields:
        if tag != _EXTENSIONS_TAG:
            continue
        for extension in split_der(split_der(content)[0].content):
            oid, *_, value = split_der(extension.content)
            extension_by_oid[oid.content] = value.content
    return Certificate(der, issuer, _parse_validity(validity), subject, public_key, extension_by_oid)


def _parse_validity(validity: bytes) -> range | None:
    try:
        not_before, not_after, *_ = split_der(validity)
        return range(_parse_time(not_before), _parse_time(not_after))
    except ValueError:
        return None


def _parse_time(element: DerElement) -> int:
    tag, time = element
    if tag == _UTC_TIME_TAG:
        time = (b"19" if time >= b"50" else b"20") + time
    return int(datetime.strptime(time.decode(), "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp())


def format_name(name: bytes) -> str:
    """Quote the main attributes of a subject or an issuer. The result is safe for a log line."""
    attributes = []
    with contextlib.suppress(ValueError):
        for attribute in (attribute for part in split_der(name) for attribute in split_der(part.content)):
            oid, value = split_der(attribute.content)
            if label := _LABEL_BY_OID.get(oid.content):
                attributes.append(f"{label}={value.content.decode(errors='replace')}")
    return repr(", ".join(attributes)[-MAX_NAME_CHARS:])


def earliest_expiry(pem: bytes) -> int | None:
    """Return the earliest expiry of the certificates in a PEM file, as Unix time; None if it has none."""
    return min(list_expiries(parse_certificates(split_pem(pem))), default=None)


def latest_expiry(pem: bytes) -> int | None:
    """Return the latest expiry of the certificates in a PEM file, as Unix time; None if it has none."""
    return max(list_expiries(parse_certificates(split_pem(pem))), default=None)


def list_expiries(certificates: Iterable[Certificate]) -> list[int]:
    """Return when each certificate expires, as Unix time."""
    return [certificate.validity.stop for certificate in certificates if certificate.validity is not None]


def allows_client_authentication(certificate: bytes) -> bool:
    """Whether a DER certificate lists that purpose, or none (RFC 5280, section 4.2.1.12). Raises ValueError."""
    usage = _parse_certificate(certificate).extension_by_oid.get(_EXTENDED_KEY_USAGE_OID)
    return usage is None or any(oid == _CLIENT_AUTHENTICATION_OID for _, oid in split_der(split_der(usage)[0].content))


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
    try:
        pem_bodies = _PEM_CRL_PATTERN.findall(normalize_pem(data))
        if len(pem_bodies) != data.count(b"-----BEGIN X509 CRL-----"):
            raise ValueError("a PEM block is truncated")  # noqa: TRY301 -- gets the common message below
        lists = [base64.b64decode(body) for body in pem_bodies] or [data]
        return frozenset(serial for der in lists for serial in _parse_revocation_list(der))
    except (ValueError, IndexError):
        raise ValueError("expected a complete certificate revocation list in DER or PEM format") from None


def _parse_revocation_list(der: bytes) -> list[int]:
    (certificate_list,) = split_der(der)
    signed_part, _algorithm, _signature = split_der(certificate_list.content)
    fields = [field for field in split_der(signed_part.content) if field.tag != _INTEGER_TAG]
    _algorithm, _issuer, this_update, *optional_fields = fields
    if this_update.tag not in _TIME_TAGS:
        raise ValueError("not a revocation list")
    entries = [entry for field in optional_fields if field.tag == _SEQUENCE_TAG for entry in split_der(field.content)]
    return [int.from_bytes(split_der(entry.content)[0].content, signed=True) for entry in entries]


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
