"""The TLS context of the etcd port and of key delivery: its certificate, its CAs, and the text of a rejection.

Only OpenSSL verifies a chain. This module adds three things that the `ssl` module lacks, and they need the chain
that the other end presents, which is read from the handshake just before OpenSSL verifies it:

- A rejection names the certificate and the remedy.
- If several CAs have one subject, etcd tries each, but OpenSSL only the first unless the certificate has an authority
  key ID. Such CAs are therefore held back until the chain has arrived, and the CA that verifies it is then loaded.
  A held-back CA is in the CA file, so no choice can make the context trust more than that file.
- OpenSSL prefers a CA in the file to one in the chain, even if only the latter is valid, whereas etcd tries both. A CA
  that has expired or is not yet valid is therefore *inactive*: it is not loaded, and only explains a rejection.
"""

from __future__ import annotations

import ssl
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from danube_raft.config.settings import Config
from danube_raft.config.tls import x509
from danube_raft.config.tls.certificate_faults import (
    UNKNOWN_ISSUER_CODES,
    describe_inactive_issuer,
    describe_load_error,
    describe_rejected_chain,
)
from danube_raft.config.tls.pem_files import load_pem_files
from danube_raft.errors import ConfigInvalid
from danube_raft.wire.key_file_access import describe_read_error

ANONYMOUS_CIPHERS = "AECDH-AES256-SHA:@SECLEVEL=0"
"""An ephemeral key exchange without certificates, which only TLS 1.2 has."""
MAX_RECORD_BYTES = 16_384

_HANDSHAKE_RECORD = 22
_SERVER_HELLO_MESSAGE = 2
_CERTIFICATE_MESSAGE = 11
_SERVER_HELLO = b"\x03\x03" + bytes(33) + bytes.fromhex("c02f 00 0005 ff01000100")
"""TLS 1.2, no session ID, ECDHE-RSA-AES128-GCM-SHA256, no compression, and secure renegotiation (RFC 5746)."""
_OP_NO_RX_CERTIFICATE_COMPRESSION = 1 << 34 if ssl.OPENSSL_VERSION_INFO >= (3, 2) else 0
_VERIFY_NO_CHECK_TIME = 0x200000
_ANY_TIME_FLAGS = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN | _VERIFY_NO_CHECK_TIME


class _Session(ssl.SSLObject):
    _presented_chain: tuple[bytes, ...] = ()

    def do_handshake(self) -> None:
        self._observe_messages(self._read_message)
        try:
            super().do_handshake()
        except ssl.SSLCertVerificationError as error:
            context: Any = self.context
            context.explain_rejection(error, self._presented_chain)
            raise
        finally:
            # The callback would otherwise run for every record of the connection.
            self._observe_messages(None)

    def _observe_messages(self, callback: Any) -> None:
        context: Any = self.context
        context._msg_callback = callback  # noqa: SLF001 -- nothing public exposes a chain that fails
        self.context = context  # The assignment copies the callback to this session.

    def _read_message(self, _: Any, direction: str, version: int, record: int, message: int, data: bytes) -> None:
        if (direction, record, message) == ("read", _HANDSHAKE_RECORD, _CERTIFICATE_MESSAGE):
            self._presented_chain = _split_certificate_message(data, version == ssl.TLSVersion.TLSv1_3)
            context: Any = self.context
            context.load_activated_cas()
            context.load_held_back_cas(self._presented_chain)


class TlsContext(ssl.SSLContext):
    """A context for `wrap_bio`, to be used by one thread. With `held_back_cas`, each connection needs its own."""

    sslobject_class = _Session
    ca_setting = ""
    cas: tuple[x509.Certificate, ...] = ()
    held_back_cas: tuple[x509.Certificate, ...] = ()
    _inactive_cas: tuple[x509.Certificate, ...] = ()
    _loaded_at_s = 0.0

    def load_certificate(self, config: Config, prefix: str) -> None:
        """Load the files in the settings PREFIX_cert_file and PREFIX_key_file. Raises ConfigInvalid."""
        certificate = getattr(config, f"{prefix}_cert_file")
        key = getattr(config, f"{prefix}_key_file")
        try:
            # Without a password, OpenSSL would prompt for one.
            load_pem_files(partial(self.load_cert_chain, password=""), certificate, key or certificate)
        except (OSError, ValueError) as error:
            cause = describe_load_error(error, "" if key else f"{prefix}_key_file")
            if isinstance(error, PermissionError):
                cause = describe_read_error(error, certificate, key)
            raise ConfigInvalid(f"{prefix}_cert_file = {certificate!r} and its key cannot be used: {cause}") from None

    def require_certificate(self, config: Config, ca_setting: str) -> None:
        """Verify the other end with the CAs in that setting, or else with the system's. Raises ConfigInvalid."""
        path = getattr(config, ca_setting)
        self.ca_setting = ca_setting
        self.verify_mode = ssl.CERT_REQUIRED
        # As in etcd, every certificate in the file is a trust anchor, even an intermediate CA.
        self.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        self.options |= _OP_NO_RX_CERTIFICATE_COMPRESSION
        if not path:
            self.set_default_verify_paths()
            return

        try:
            self._load_ca_file(path)
        except (OSError, ValueError) as error:
            raise ConfigInvalid(
                f"{ca_setting} = {path!r} cannot be used: {error}; it must hold complete certificates in PEM format"
            ) from None

    def _load_ca_file(self, path: str) -> None:
        pem = Path(path).read_bytes()
        self.cas = x509.parse_certificates(x509.split_pem(pem))
        self._loaded_at_s = time.time()
        self._inactive_cas = find_inactive_cas(path, pem, self.cas, self._loaded_at_s)
        active_cas = tuple(ca for ca in self.cas if ca not in self._inactive_cas)

        # OpenSSL's own format can distrust a CA, so it must load such a file itself.
        is_fully_parsed = len(self.cas) == pem.count(b"CERTIFICATE-----") / 2
        if is_fully_parsed and b"BEGIN TRUSTED" not in pem:
            self.held_back_cas = tuple(ca for ca in _find_cas_with_shared_subject(self.cas) if ca in active_cas)
        if not self.held_back_cas and not self._inactive_cas:
            load_pem_files(self.load_verify_locations, path)
            return

        # A corrupt CA must be an error now, not during a handshake.
        _load_cas(ssl.SSLContext(self.protocol), self.held_back_cas)
        _load_cas(self, (ca for ca in active_cas if ca not in self.held_back_cas))

    def is_outdated(self) -> bool:
        """Whether a CA has expired or has become valid since the CA file was loaded."""
        now_s = time.time()
        return any(ca.is_valid_at(now_s) != ca.is_valid_at(self._loaded_at_s) for ca in self.cas)

    def load_activated_cas(self) -> None:
        """Load the inactive CAs that have become valid, so that their clients need not wait for a new context."""
        _load_cas(self, (ca for ca in self._inactive_cas if ca.is_valid_at(time.time())))

    def load_held_back_cas(self, chain: tuple[bytes, ...]) -> None:
        """Load the held-back CA that verifies `chain`, or else the CAs that explain its rejection."""
        if not self.held_back_cas:
            return
        names = {name for link in x509.parse_certificates(chain) for name in (link.subject, link.issuer)}
        candidates = [ca for ca in self.held_back_cas if ca.subject in names] or self.held_back_cas

        issuers = []
        for ca in sorted(candidates, key=lambda ca: ca.der not in chain):
            error_code = _try_ca(ca, chain, self.protocol, self.verify_flags)
            if not error_code:
                issuers = [ca]
                break
            if error_code not in UNKNOWN_ISSUER_CODES:
                issuers.append(ca)
        _load_cas(self, issuers)

    def explain_rejection(self, error: ssl.SSLCertVerificationError, chain: tuple[bytes, ...]) -> None:
        """Put the subject, the cause and the remedy into `error`."""
        if self._inactive_cas and error.verify_code in UNKNOWN_ISSUER_CODES:
            links = x509.parse_certificates(chain)
            for ca in self._inactive_cas:
                is_named = ca in links or any(link.names_issuer(ca) for link in links)
                if is_named and _try_ca(ca, chain, self.protocol, _ANY_TIME_FLAGS) not in UNKNOWN_ISSUER_CODES:
                    error.verify_code, error.verify_message = describe_inactive_issuer(links[0], ca, self.ca_setting)
                    return

        is_client = self.protocol == ssl.PROTOCOL_TLS_SERVER
        error.verify_message = describe_rejected_chain(error, chain, self.cas, self.ca_setting, is_client=is_client)


def find_inactive_cas(
    path: str, pem: bytes, cas: tuple[x509.Certificate, ...], now_s: float
) -> tuple[x509.Certificate, ...]:
    """Return the `cas` that have expired or are not yet valid, given their file and its content. Raises OSError.

    The result is empty unless OpenSSL finds the same CAs in the file, so the caller can load the others one by one.
    """
    inactive_cas = tuple(ca for ca in cas if not ca.is_valid_at(now_s))
    if not inactive_cas or b"BEGIN TRUSTED" in pem:
        return ()

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with suppress(ssl.SSLError):
        load_pem_files(context.load_verify_locations, path)
    return inactive_cas if context.cert_store_stats()["x509"] == len({ca.der for ca in cas}) else ()


def issuer_expiry(chain_pem: bytes, ca_pem: bytes) -> int | None:
    """Return until when a CA of a bundle vouches for a chain, as Unix time; None if the bundle is empty.

    Each CA is a trust anchor, so one valid issuer suffices. If the bundle has no issuer, any of its CAs may be in use.
    """
    chain = x509.split_pem(chain_pem)
    links = x509.parse_certificates(chain)
    cas = x509.parse_certificates(x509.split_pem(ca_pem))
    named_cas = [ca for ca in cas if any(link.names_issuer(ca) for link in links)]
    # Without key IDs, only the signature distinguishes the CAs of one name.
    issuers = [ca for ca in named_cas if len(named_cas) == 1 or _is_issuer(ca, chain)]
    return max(x509.list_expiries(issuers or named_cas or cas), default=None)


def _is_issuer(ca: x509.Certificate, chain: tuple[bytes, ...]) -> bool:
    """Whether `ca` verifies `chain` for a server or for a client, regardless of all dates."""
    protocols = (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER)
    with suppress(ssl.SSLError):
        return any(_try_ca(ca, chain, protocol, _ANY_TIME_FLAGS) == 0 for protocol in protocols)
    return False


def _try_ca(ca: x509.Certificate, chain: tuple[bytes, ...], protocol: int, verify_flags: int) -> int:
    """Return OpenSSL's error code for `chain` with only this CA, or 0. Raises SSLError if the CA is corrupt."""
    context = ssl.SSLContext(protocol)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags = ssl.VerifyFlags(verify_flags)
    _load_cas(context, [ca])
    try:
        context.set_ciphers(f"ECDHE:{ANONYMOUS_CIPHERS}")
        present_chain(context, chain)
    except ssl.SSLError as error:
        return getattr(error, "verify_code", 0)
    return 0


def _load_cas(context: ssl.SSLContext, cas: Iterable[x509.Certificate]) -> None:
    for ca in cas:
        context.load_verify_locations(cadata=ssl.DER_cert_to_PEM_cert(ca.der))


def read_revoked_serials(config: Config, crl_setting: str) -> frozenset[int]:
    """Read the serial numbers in that setting's file. As in etcd, its signature and dates are ignored.

    Raises ConfigInvalid.
    """
    path = getattr(config, crl_setting)
    try:
        return x509.parse_revoked_serials(Path(path).read_bytes()) if path else frozenset()
    except (OSError, ValueError) as error:
        raise ConfigInvalid(f"{crl_setting} = {path!r} cannot be used: {error}") from None


def _find_cas_with_shared_subject(cas: tuple[x509.Certificate, ...]) -> tuple[x509.Certificate, ...]:
    keys_by_subject: dict[str, set[bytes]] = {}
    for ca in cas:
        keys_by_subject.setdefault(ca.subject, set()).add(ca.public_key)
    return tuple(ca for ca in cas if len(keys_by_subject[ca.subject]) > 1)


def present_chain(context: ssl.SSLContext, chain: tuple[bytes, ...]) -> ssl.SSLObject:
    """Make OpenSSL verify a chain without its private key. `context` is useless afterwards. Raises SSLError.

    In TLS 1.2, the chain is sent in plaintext, and is verified before the other end has to prove that it has the key.
    """
    is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.maximum_version = ssl.TLSVersion.TLSv1_2

    incoming = ssl.MemoryBIO()
    if is_server:
        with suppress(ssl.SSLWantReadError):
            create_lenient_client().wrap_bio(ssl.MemoryBIO(), incoming).do_handshake()
    messages = b"" if is_server else bytes([_SERVER_HELLO_MESSAGE]) + _prefix_length(_SERVER_HELLO)
    certificate_list = _prefix_length(b"".join(map(_prefix_length, chain)))
    messages += bytes([_CERTIFICATE_MESSAGE]) + _prefix_length(certificate_list)
    for offset in range(0, len(messages), MAX_RECORD_BYTES):
        fragment = messages[offset : offset + MAX_RECORD_BYTES]
        incoming.write(bytes([_HANDSHAKE_RECORD, 3, 3]) + _prefix_length(fragment, 2))

    session = context.wrap_bio(incoming, ssl.MemoryBIO(), is_server)
    with suppress(ssl.SSLWantReadError):
        session.do_handshake()
    return session


def create_lenient_client() -> ssl.SSLContext:
    """Return a client context that accepts every server. It is for handshakes in memory only."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_ciphers("ALL:@SECLEVEL=0")
    return context


def _prefix_length(data: bytes, length_bytes: int = 3) -> bytes:
    return len(data).to_bytes(length_bytes) + data


def _split_certificate_message(message: bytes, is_tls_1_3: bool) -> tuple[bytes, ...]:
    """Return the certificates (RFC 8446, section 4.4.2). OpenSSL rejects a malformed message afterwards."""
    offset = 4  # the message's type and length
    if is_tls_1_3:
        offset += 1 + int.from_bytes(message[4:5])  # the request context
    offset += 3  # the length of the list

    chain = []
    while size := int.from_bytes(message[offset : offset + 3]):
        offset += 3 + size
        chain.append(message[offset - size : offset])
        if is_tls_1_3:
            offset += 2 + int.from_bytes(message[offset : offset + 2])  # the certificate's extensions
    return tuple(chain)
