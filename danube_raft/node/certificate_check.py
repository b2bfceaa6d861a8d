"""Finds the certificates that cannot work, by running the node's TLS contexts against each other in memory.

The node stands in for its peers, which normally have the same CAs and settings. An obstacle is certain only if no
settings of another host could remove it. A client verifies the etcd port's certificate with its own CAs and rules,
which are unknown here, so that certificate only has to complete a handshake.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from danube_raft.config import Config
from danube_raft.config.addresses import certificate_name, is_loopback
from danube_raft.config.peer_urls import configured_etcd_member, list_dial_addresses
from danube_raft.config.tls import x509
from danube_raft.config.tls.certificate_faults import (
    EXPIRED_CODE,
    NOT_YET_VALID_CODE,
    SMALL_CA_KEY_REMEDY,
    UNKNOWN_ISSUER_CODES,
    describe_load_error,
    names_trusted_issuer,
)
from danube_raft.config.tls.certificates import describe_client_rejection, server_context
from danube_raft.config.tls.peer_certificates import build_peer_context, own_certificate_prefix
from danube_raft.config.tls.tls_context import create_lenient_client, present_chain, read_revoked_serials
from danube_raft.errors import ConfigInvalid
from danube_raft.net import lookup
from danube_raft.node.key_delivery.channel import describe_host_mismatch, describe_rejection

MAX_HANDSHAKE_ROUND_TRIPS = 4
MIN_RSA_KEY_BITS = 2_048

log = logging.getLogger("danube_raft.bootstrap")


class CertificateObstacle(NamedTuple):
    """A certificate that is rejected."""

    message: str
    """Names the file, the cause and the remedy."""
    is_certain: bool = True
    """False if the outcome depends on the settings of another host, so that the obstacle is only a warning."""
    is_expired: bool = False
    """A starting node waits for the renewal of its peer certificate, because it reloads the file."""
    is_likely: bool = False
    """Uncertain, but a healthy etcd is no evidence against it, because etcd's rules differ. It fails `--check`."""


def find_certificate_obstacles(
    config: Config, client_cert_file: str = "", *, has_peers: bool = True
) -> list[CertificateObstacle]:
    """Check the node's certificates and an etcd client's, whose private key is not needed. Changes nothing.

    `config.raft_address` must be the address that the other members dial. Without `has_peers`, no obstacle of a peer
    certificate is certain, because a single member makes no handshake.
    """
    obstacles: list[CertificateObstacle] = []
    for check in (_check_peer_certificates(config, has_peers), _check_port(config, client_cert_file)):
        try:
            obstacles.extend(check)
        except ConfigInvalid as error:
            obstacles.append(CertificateObstacle(error.message))
        except OSError as error:
            obstacles.append(CertificateObstacle(f"cannot read {error.filename}: {error.strerror or error}"))
    return list(dict.fromkeys(obstacles))


def check_certificates(config: Config, *, needs_peers: bool) -> None:
    """Raise ConfigInvalid for the certain obstacles that no renewal removes, and log the others."""
    messages = []
    for obstacle in find_certificate_obstacles(config, has_peers=needs_peers):
        if obstacle.is_certain and not obstacle.is_expired:
            messages.append(obstacle.message)
        else:
            log.warning("%s", obstacle.message)
    if messages:
        raise ConfigInvalid(". ".join(messages))


def _check_peer_certificates(config: Config, has_peers: bool) -> Iterator[CertificateObstacle]:
    if not config.raft_cert_file:
        return
    for is_listener in (True, False):
        setting = f"{own_certificate_prefix(config, is_listener=is_listener)}_cert_file"
        path = getattr(config, setting)
        for cause, is_certain, is_expired, is_likely in _list_peer_faults(config, path, is_listener):
            verb = "reject" if is_certain else "with this node's settings reject"
            message = f"peers {verb} {setting} = {path!r}{cause}"
            yield CertificateObstacle(message, is_certain and has_peers, is_expired, is_likely and has_peers)


def _list_peer_faults(config: Config, path: str, is_listener: bool) -> Iterator[CertificateObstacle]:
    """Yield each cause for which a peer rejects the certificate of one role."""
    chain = x509.split_pem(Path(path).read_bytes())
    verifier = build_peer_context(config, is_listener=not is_listener)
    owner = build_peer_context(config, is_listener=is_listener)
    # Each role is reported separately.
    owner.verify_mode = ssl.CERT_NONE

    try:
        if is_listener:
            client, server = _shake_hands(verifier, owner)
        else:
            client, server = _shake_hands(owner, verifier)
    except ssl.SSLCertVerificationError as error:
        is_foreign = error.verify_code in UNKNOWN_ISSUER_CODES and not names_trusted_issuer(
            x509.parse_certificates(chain), verifier.cas
        )
        # A certificate becomes valid by waiting, and the peers have their own clocks.
        is_certain = not is_foreign and error.verify_code != NOT_YET_VALID_CODE
        # Hosts normally trust the same system CAs, and Go may find an issuer among them where OpenSSL does not.
        is_likely = is_foreign and not config.raft_ca_file
        is_expired = error.verify_code == EXPIRED_CODE
        yield CertificateObstacle(f": {error.verify_message}", is_certain, is_expired, is_likely)
        if is_foreign and config.raft_ca_file != path:
            # The peers may trust a CA that this node does not. The other faults would remain.
            yield from _list_peer_faults(replace(config, raft_ca_file=path), path, is_listener)
        return
    except ssl.SSLError as error:
        yield CertificateObstacle(f": {_describe_handshake_error(error)}")
        return

    session = client if is_listener else server
    addresses = list_dial_addresses(config.raft_address, [configured_etcd_member(config, 0).peer_urls])
    if is_listener:
        mismatches = [describe_host_mismatch(session, certificate_name(each)) for each in addresses]
        if all(mismatches):
            yield CertificateObstacle(f", {mismatches[0]}")

    if rejection := describe_rejection(config, session):
        yield CertificateObstacle(f", {rejection}", is_certain=False)
    elif config.raft_client_cert_file and not is_listener:
        yield from _list_address_faults(config, session, addresses)


def _list_address_faults(
    config: Config, session: ssl.SSLObject, addresses: tuple[str, ...]
) -> Iterator[CertificateObstacle]:
    """A peer matches a waiting node's client certificate against the address that it has dialed."""
    routes = [(certificate_name(ip), certificate_name(address)) for address in addresses for ip in lookup(address)]
    rejections = [describe_rejection(config, session, ip, host) for ip, host in routes]
    if rejections and all(rejections):
        # A host often resolves its own name to a loopback address, unlike its peers.
        is_likely = all(is_loopback(host) or not is_loopback(ip) for ip, host in routes)
        yield CertificateObstacle(f", {rejections[0]}", is_certain=False, is_likely=is_likely)


def _check_port(config: Config, client_cert_file: str) -> Iterator[CertificateObstacle]:
    if not (config.etcd_listen and config.has_etcd_certificate):
        return
    server = server_context(config)
    for ca in server.cas:
        if 0 < ca.rsa_key_bits < MIN_RSA_KEY_BITS:
            yield CertificateObstacle(
                f"the etcd port rejects all certificates of the CA {x509.format_name(ca.subject)} in "
                f"etcd_client_ca_file, because its key is too weak; {SMALL_CA_KEY_REMEDY}",
                is_certain=False,
            )

    if not config.etcd_cert_file:
        return
    server.verify_mode = ssl.CERT_NONE
    for version in (ssl.TLSVersion.TLSv1_3, ssl.TLSVersion.TLSv1_2):
        client = create_lenient_client()
        client.maximum_version = version
        try:
            if version >= server.minimum_version:
                _shake_hands(client, server)
        except ssl.SSLError as error:
            is_certain = version == ssl.TLSVersion.TLSv1_3
            failure = "cannot be used" if is_certain else "cannot be used with clients of TLS 1.2"
            message = f"etcd_cert_file = {config.etcd_cert_file!r} {failure}: {_describe_handshake_error(error)}"
            yield CertificateObstacle(message, is_certain)
            if is_certain:
                return

    if client_cert_file and (cause := _describe_client_fault(config, client_cert_file)):
        yield CertificateObstacle(f"the etcd port rejects the client certificate {client_cert_file!r}: {cause}")


def _describe_client_fault(config: Config, certificate_file: str) -> str:
    chain = x509.split_pem(Path(certificate_file).read_bytes())
    if not chain:
        return "the file holds no certificate in PEM format"
    if not config.etcd_client_ca_file:
        return ""

    server = server_context(config)
    try:
        # `present_chain` uses TLS 1.2, for which the settings may leave no suite.
        server.set_ciphers("ECDHE")
        session: Any = present_chain(server, chain)
    except ssl.SSLCertVerificationError as error:
        return error.verify_message
    except ssl.SSLError as error:
        return _describe_handshake_error(error)
    links = [link.get_info() for link in session._sslobj.get_unverified_chain()]  # noqa: SLF001 -- public since 3.13
    return describe_client_rejection(config, links, read_revoked_serials(config, "etcd_client_crl_file"))


def _shake_hands(client: ssl.SSLContext, server: ssl.SSLContext) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Return the sessions of the client and the server. Raises the SSLError of the end that fails first."""
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    sessions = client.wrap_bio(to_client, to_server), server.wrap_bio(to_server, to_client, server_side=True)
    for session in sessions * MAX_HANDSHAKE_ROUND_TRIPS:
        with suppress(ssl.SSLWantReadError):
            session.do_handshake()
    return sessions


def _describe_handshake_error(error: ssl.SSLError) -> str:
    if "KEY_TOO_SMALL" in str(error) or "MD_TOO_WEAK" in str(error):
        return describe_load_error(error)
    cause = (error.reason or str(error)).lower().replace("_", " ")
    return (
        f"no handshake is possible ({cause}); use an RSA, ECDSA or "
        "Ed25519 key with the keyUsage digitalSignature, and tls_cipher_suites that match the key"
    )
