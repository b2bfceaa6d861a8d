"""The TLS context of the etcd port and of key delivery: its certificate, its CAs, and the text of a rejection.

Only OpenSSL verifies a chain. This module adds two things that the `ssl` module lacks, and both need the chain
that the other end presents, which is read from the handshake just before OpenSSL verifies it:

- A rejection names the certificate and the remedy.
- If several CAs have one subject, etcd tries each, but OpenSSL only the first unless the certificate has an authority
  key ID. Such CAs are therefore held back until the chain has arrived, and the CA that verifies it is then loaded.
  A held-back CA is in the CA file, so no choice can make the context trust more than that file.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from pathlib import Path
from typing import Any

from danube_raft.config.settings import Config
from danube_raft.config.tls import x509
from danube_raft.config.tls.certificate_faults import UNKNOWN_ISSUER_CODES, describe_load_error, describe_rejected_chain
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


class _Session(ssl.SSLObject):
    _presented_chain: tuple[bytes, ...] = ()

    def do_handshake(self) -> None:
        self._observe_messages(self._read_message)
        try:
            super().do_handshake()
        except ssl.SSLCertVerificationError as error:
            context: Any = self.context
            error.verify_message = describe_rejected_chain(
                error, self._presented_chain, context.cas, context.ca_setting, is_client=self.server_side
            )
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
            context.load_held_back_cas(self._presented_chain)


class TlsContext(ssl.SSLContext):
    """A context for `wrap_bio`, to be used by one thread. With `held_back_cas`, each connection needs its own."""

    sslobject_class = _Session
    ca_setting = ""
    cas: tuple[x509.Certificate, ...] = ()
    held_back_cas: tuple[x509.Certificate, ...] = ()

    def load_certificate(self, config: Config, prefix: str) -> None:
        """Load the files in the settings PREFIX_cert_file and PREFIX_key_file. Raises ConfigInvalid."""
        certificate = getattr(config, f"{prefix}_cert_file")
        key = getattr(config, f"{prefix}_key_file")
        try:
            # Without a password, OpenSSL would prompt for one.
            self.load_cert_chain(certificate, key or None, password="")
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
            pem = Path(path).read_bytes()
            self.cas = x509.parse_certificates(x509.split_pem(pem))
            # OpenSSL's own format can distrust a CA, so it must load such a file itself.
            is_fully_parsed = len(self.cas) == pem.count(b"CERTIFICATE-----") / 2
            if is_fully_parsed and b"BEGIN TRUSTED" not in pem:
                self.held_back_cas = _find_cas_with_shared_subject(self.cas)
            if not self.held_back_cas:
                self.load_verify_locations(path)
                return

            for ca in self.cas:
                context = ssl.SSLContext(self.protocol) if ca in self.held_back_cas else self
                context.load_verify_locations(cadata=ca.der)
        except (OSError, ValueError) as error:
            raise ConfigInvalid(
                f"{ca_setting} = {path!r} cannot be used: {error}; it must hold complete certificates in PEM format"
            ) from None

    def load_held_back_cas(self, chain: tuple[bytes, ...]) -> None:
        """Load the held-back CA that verifies `chain`, or else the CA that best explains its rejection."""
        if not self.held_back_cas:
            return
        names = {name for link in x509.parse_certificates(chain) for name in (link.subject, link.issuer)}
        candidates = [ca for ca in self.held_back_cas if ca.subject in names] or self.held_back_cas

        issuers = []
        for ca in sorted(candidates, key=lambda ca: ca.der not in chain):
            error_code = self._try_ca(ca, chain)
            if not error_code:
                issuers = [ca]
                break
            if error_code not in UNKNOWN_ISSUER_CODES:
                issuers.append(ca)
        self.load_verify_locations(cadata=b"".join(ca.der for ca in issuers or candidates))

    def _try_ca(self, ca: x509.Certificate, chain: tuple[bytes, ...]) -> int:
        """Return OpenSSL's error code for `chain` with only this CA, or 0."""
        context = ssl.SSLContext(self.protocol)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags = self.verify_flags
        context.load_verify_locations(cadata=ca.der)
        try:
            context.set_ciphers(f"ECDHE:{ANONYMOUS_CIPHERS}")
            present_chain(context, chain)
        except ssl.SSLError as error:
            return getattr(error, "verify_code", 0)
        return 0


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
    keys_by_subject: dict[bytes, set[bytes]] = {}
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
