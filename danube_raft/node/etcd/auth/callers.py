"""The credentials of a request: the name in the client's certificate, its token, and whether it needs either.

While authentication is disabled, the following callers are *open*, which means that they have unrestricted access:

    without a cluster key    all
    with a cluster key       all callers of a loopback port without a client CA; with `etcd_certificates_admin`, also
                             callers that present a certificate

A port that other hosts reach without TLS ignores tokens, unless `etcd_plaintext_passwords` is set.
"""

from __future__ import annotations

from typing import Final

from danube_raft.config import split_address
from danube_raft.config.addresses import is_loopback
from danube_raft.grpc.exchange import Caller, Exchange
from danube_raft.node.etcd.service import Client
from danube_raft.node.handler import Credentials, pack_caller
from danube_raft.node.transport.node_link import NodeLink

MAX_CACHED_CLIENTS: Final = 1_000
MAX_TOKEN_CHARACTERS: Final = 256
MALFORMED_TOKEN: Final = b"?"
"""Replaces a token that no node can have issued. The kv-server rejects it like any other invalid token."""


def _parse_token(header: str | None) -> bytes:
    if header is None:
        return b""
    token = header.removeprefix("Bearer ")
    return token.encode() if token.isascii() and token.replace(".", "").isalnum() else MALFORMED_TOKEN


class Callers:
    """Maps each request to its `Client`."""

    def __init__(self, link: NodeLink, has_cluster_key: bool) -> None:
        config = link.config
        self._link = link
        listens_on_loopback = is_loopback(split_address("etcd_listen", config.etcd_listen)[0])
        self.accepts_passwords = listens_on_loopback or bool(config.etcd_cert_file) or config.etcd_plaintext_passwords
        """Whether clients may send passwords and tokens to this port."""
        self._is_anonymous_admin_by_default = not has_cluster_key or (
            listens_on_loopback and not config.etcd_client_ca_file
        )
        self._is_cert_user_admin_by_default = not has_cluster_key or config.etcd_certificates_admin
        self._client_cache: dict[tuple[Caller, str | None], Client] = {}

    def client_for_request(self, exchange: Exchange) -> Client:
        """The sender of a request."""
        fields = exchange.headers.fields
        token_header = fields.get("token") or fields.get("grpc-metadata-token") or fields.get("authorization")
        if token_header is not None and len(token_header) > MAX_TOKEN_CHARACTERS:
            token_header = ""
        client = self._client_cache.get((exchange.caller, token_header))
        if client is None:
            if len(self._client_cache) >= MAX_CACHED_CLIENTS:
                self._client_cache.clear()
            client = self._client_cache[exchange.caller, token_header] = self._new_client(
                exchange.caller, _parse_token(token_header)
            )
        return client

    def _new_client(self, caller: Caller, token: bytes) -> Client:
        has_open_access = (
            self._is_anonymous_admin_by_default if caller.user is None else self._is_cert_user_admin_by_default
        )
        is_token_ignored = bool(token) and not self.accepts_passwords
        credentials = Credentials(has_open_access, b"" if is_token_ignored else token, (caller.user or "").encode())
        user = pack_caller(credentials.pack(), caller.host.encode())
        return Client(self._link, user, credentials, caller.host, is_token_ignored)
