"""Explains why OpenSSL has rejected a certificate, and what to do about it. It decides nothing."""

from __future__ import annotations

import ssl
import time
from datetime import UTC, datetime

from danube_raft.config.tls import x509

NOT_YET_VALID_CODE = 9
EXPIRED_CODE = 10
_SELF_SIGNED = 18
_INVALID_PURPOSE = 26
UNKNOWN_ISSUER_CODES = (2, 7, _SELF_SIGNED, 19, 20, 21)
"""OpenSSL's X509_V_ERR_… codes for a chain that leads to no trusted CA."""

_SMALL_KEY_REMEDY = "reissue it with an RSA key of at least 2048 bits, or with an ECDSA key"
SMALL_CA_KEY_REMEDY = "replace the CA with a CA whose RSA key has at least 2048 bits, and reissue its certificates"
_WEAK_DIGEST_REMEDY = "it or an intermediate CA is signed with SHA-1 or MD5, so reissue that certificate with SHA-256"
_INVALID_CA_REMEDY = "reissue the CA with basicConstraints CA:TRUE and the keyUsage keyCertSign"
_REMEDY_BY_CODE = {
    NOT_YET_VALID_CODE: "correct this host's clock, or wait until the certificate and its CAs are valid",
    EXPIRED_CODE: "renew it, or its CA if that has expired",
    24: _INVALID_CA_REMEDY,
    32: _INVALID_CA_REMEDY,
    34: "reissue it or its CA without that extension",
    66: _SMALL_KEY_REMEDY,
    67: SMALL_CA_KEY_REMEDY,
    68: _WEAK_DIGEST_REMEDY,
    79: _INVALID_CA_REMEDY,
}
_TEXT_BY_LOAD_ERROR = {
    "EE_KEY_TOO_SMALL": f"the key is too weak; {_SMALL_KEY_REMEDY}",
    "CA_KEY_TOO_SMALL": f"the key of a CA in the file is too weak; {SMALL_CA_KEY_REMEDY}",
    "CA_MD_TOO_WEAK": f"the signature is too weak; {_WEAK_DIGEST_REMEDY}",
    "KEY_VALUES_MISMATCH": "the key does not match; the file must start with the certificate of that key",
}


def describe_load_error(error: Exception, unset_key_setting: str = "") -> str:
    """Return the cause and the remedy of a failed `load_cert_chain`."""
    if text := _TEXT_BY_LOAD_ERROR.get(getattr(error, "reason", "")):
        return text
    if unset_key_setting:
        return f"{error}; set {unset_key_setting}, unless the key is in the same file"
    return f"{error}; both must be readable, complete and in PEM format, and the key must not be encrypted"


def describe_rejected_chain(
    error: ssl.SSLCertVerificationError,
    presented_chain: tuple[bytes, ...],
    cas: tuple[x509.Certificate, ...],
    ca_setting: str,
    *,
    is_client: bool,
) -> str:
    """Return the cause, the subject and the remedy. `is_client` is the role of the certificate's owner."""
    cause = error.verify_message.rstrip(".")
    code = error.verify_code
    chain = x509.parse_certificates(presented_chain)
    if not chain:
        return cause

    leaf = chain[0]
    if code == _INVALID_PURPOSE and not leaf.allows_signatures:
        remedy = "its keyUsage lacks digitalSignature, so reissue it with that usage"
    elif code == _INVALID_PURPOSE:
        purpose = "clientAuth" if is_client else "serverAuth"
        remedy = f"reissue it with the extendedKeyUsage {purpose} and without nsCertType; its CAs must allow that too"
    elif code not in UNKNOWN_ISSUER_CODES:
        remedy = _REMEDY_BY_CODE.get(code, "reissue it so that `openssl verify` accepts it")
    elif not names_trusted_issuer(chain, cas):
        remedy = f"add its CA to {ca_setting}, or append the missing intermediate CAs to the certificate's file"
    elif code == _SELF_SIGNED:
        remedy = "it has the subject of its CA and no authority key ID, so reissue it with another subject"
    else:
        remedy = (
            f"the CA of that name in {ca_setting} has another key, key ID or serial number than the certificate "
            "expects, so add the CA certificate that issued it, or reissue it"
        )
    return f"{cause} {_format_names(leaf)}; {remedy}"


def describe_inactive_issuer(leaf: x509.Certificate, ca: x509.Certificate, ca_setting: str) -> tuple[int, str]:
    """Return OpenSSL's code and the text for a certificate whose CA has expired or is not yet valid."""
    assert ca.validity is not None
    if time.time() < ca.validity.start:
        code, cause = NOT_YET_VALID_CODE, "certificate is not yet valid"
        ca_state = f"is valid from {_format_time(ca.validity.start)}"
        remedy = _REMEDY_BY_CODE[code]
    else:
        code, cause = EXPIRED_CODE, "certificate has expired"
        ca_state = f"expired on {_format_time(ca.validity.stop)}"
        remedy = "renew that CA with the same key, or reissue the certificate with a valid CA"

    if ca == leaf:
        return code, f"{cause} {_format_names(leaf)}; {_REMEDY_BY_CODE[code]}"
    reason = f"its CA {x509.format_name(ca.subject)} in {ca_setting} {ca_state}"
    return code, f"{cause} {_format_names(leaf)}, because {reason}; {remedy}"


def _format_names(certificate: x509.Certificate) -> str:
    return f"(subject {x509.format_name(certificate.subject)}, issuer {x509.format_name(certificate.issuer)})"


def _format_time(unix_s: int) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M} UTC"


def names_trusted_issuer(chain: tuple[x509.Certificate, ...], cas: tuple[x509.Certificate, ...]) -> bool:
    """Whether the chain claims to come from one of `cas`. A certificate that is marked as self-signed does not."""
    issuers = {link.issuer for link in chain if link.issuer != link.subject or not link.has_authority_key_id}
    return any(ca.subject in issuers for ca in cas)
