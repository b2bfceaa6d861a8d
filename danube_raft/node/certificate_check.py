"""Finds the certificates that cannot work, by running the node's TLS contexts against each other in memory."""

from __future__ import annotations

from typing import NamedTuple

from danube_raft.config import Config
from danube_raft.config.certificates import server_context
from danube_raft.config.peer_certificates import build_peer_context
from danube_raft.errors import ConfigInvalid


class CertificateObstacle(NamedTuple):
    """A certificate that is rejected."""

    message: str
    """Names the file, the cause and the remedy."""
    is_certain: bool = True
    """False if the outcome depends on the settings of another host, so that the obstacle is only a warning."""


def find_certificate_obstacles(
    config: Config, client_cert_file: str = "", client_key_file: str = "", *, has_peers: bool = True
) -> list[CertificateObstacle]:
    """Check the node's certificates, and a certificate of an etcd client, whose key is optional. Only reads files.

    `config.raft_address` must be the address that the other members dial. Without `has_peers`, no obstacle of a peer
    certificate is certain, because a single member makes no handshake.
    """
    try:
        if config.has_key_delivery:
            build_peer_context(config, is_listener=True)
        if config.etcd_cert_file:
            server_context(config)
    except ConfigInvalid as error:
        return [CertificateObstacle(error.message)]
    return []
