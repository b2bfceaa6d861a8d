"""Reads the parts of X.509 files (RFC 5280) that the `ssl` module does not expose. It verifies no signature."""

from __future__ import annotations

import base64
import contextlib
import ipaddress
import re
from datetime import UTC, datetime
from typing import NamedTuple

_INTEGER_TAG, _SEQUENCE_TAG, _TIME_TAGS = 0x02, 0x30, (0x17, 0x18)
_PEM_CRL_PATTERN = re.compile(rb"-----BEGIN X509 CRL-----(.*?)-----END X509 CRL-----", re.DOTALL)
_PEM_CERTIFICATE_PATTERN = re.compile(
    rb"^-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----(.*?)-----END", re.DOTALL | re.MULTILINE
)
_DER_VERSION_TAG, _UTC_TIME_TAG = 0xA0, 0x17
_EXTENSIONS_TAG = 0xA3
_EXTENDED_KEY_USAGE_OID = bytes.fromhex("551d25")
_CLIENT_AUTHENTICATION_OID = bytes.fromhex("2b06010505070302")


class DerElement(NamedTuple):
    """One value in DER encoding."""

    tag: int
    content: bytes


def split_der(der: bytes) -> list[DerElement]:
    """Split bytes into consecutive DER values. Raises ValueError."""
    elements, offset = [], 0
    while offset < len(der):
        tag, content_bytes = der[offset : offset + 2]
        offset += 2
        if content_bytes & 0x80:
            length_offset, offset = offset, offset + (content_bytes & 0x7F)
            content_bytes = int.from_bytes(der[length_offset:offset])
        if offset + content_bytes > len(der):
            raise ValueError("a DER value is truncated")
        elements.append(DerElement(tag, der[offset : offset + content_bytes]))
        offset += content_bytes
    return elements


def earliest_expiry(pem: bytes) -> int | None:
    """Return the earliest expiry of the certificates in a PEM file, as Unix time; None if it has none."""
    expiries = []
    for body in _PEM_CERTIFICATE_PATTERN.findall(pem):
        # OpenSSL also accepts some encodings that RFC 5280 forbids. They must not keep a node from serving.
        with contextlib.suppress(ValueError, IndexError):
            expiries.append(_parse_certificate_expiry(base64.b64decode(body)))
    return min(expiries, default=None)


def _parse_certificate_expiry(certificate: bytes) -> int:
    """Read `notAfter` (RFC 5280, section 4.1). The `ssl` module decodes only the certificates of peers and CAs."""
    certificate_element = split_der(certificate)[0]
    tbs_certificate = split_der(certificate_element.content)[0]
    fields = (element for element in split_der(tbs_certificate.content) if element.tag != _DER_VERSION_TAG)
    _serial, _algorithm, _issuer, validity, *_ = fields
    _not_before, (tag, time), *_ = split_der(validity.content)
    if tag == _UTC_TIME_TAG:
        time = (b"19" if time >= b"50" else b"20") + time
    return int(datetime.strptime(time.decode(), "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp())


def allows_client_authentication(certificate: bytes) -> bool:
    """Whether a DER certificate lists that purpose, or none (RFC 5280, section 4.2.1.12). Raises ValueError."""
    tbs_certificate, *_ = split_der(split_der(certificate)[0].content)
    for tag, content in split_der(tbs_certificate.content):
        for extension in split_der(split_der(content)[0].content) if tag == _EXTENSIONS_TAG else ():
            oid, *_, value = split_der(extension.content)
            if oid.content == _EXTENDED_KEY_USAGE_OID:
                purposes = split_der(split_der(value.content)[0].content)
                return any(purpose.content == _CLIENT_AUTHENTICATION_OID for purpose in purposes)
    return True


def parse_revoked_serials(data: bytes) -> frozenset[int]:
    """Return the serial numbers in one DER revocation list, or in any number of PEM lists. Raises ValueError."""
    try:
        pem_bodies = _PEM_CRL_PATTERN.findall(data)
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
        ip = ipaddress.ip_address(host.strip("[]").partition("%")[0])
    except ValueError:
        return None
    return getattr(ip, "ipv4_mapped", None) or ip


def is_valid_for_host(names: list[str], ips: list[str], host: str) -> bool:
    """Match a host as RFC 6125 specifies: a wildcard stands for one label."""
    if ip := parse_ip(host):
        return ip in map(parse_ip, ips)
    host = host.lower().removesuffix(".")
    return any(name.lower() in (host, "*." + host.partition(".")[2]) for name in names)
