"""The credentials of a request: the name in the client's certificate, its token, and whether it needs either.

While authentication is disabled, the following callers are *open*, which means that they have unrestricted access:

    without a cluster key, or    all
    if the access policy says so
    with a cluster key           with `etcd_certificates_admin`, callers that present a certificate

A listener that other hosts reach without TLS ignores tokens, unless the policy (`config/access_policy.py`) accepts
plaintext passwords.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import Final

from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.flow.node_link import NodeLink
from danube_raft.etcd.api.procedure import INTERNAL_SUPERUSER
from danube_raft.etcd.api.records import gateway_certificate_error, plaintext_credentials_error
from danube_raft.etcd.grpc.exchange import Caller, Connection, Exchange
from danube_raft.etcd.grpc.headers import Headers
from danube_raft.node.handler import Credentials, pack_caller

_TOKEN_HEADERS: Final = frozenset(("token", "grpc-metadata-token", "authorization", "grpc-metadata-authorization"))
MAX_CACHED_CLIENTS: Final = 1_000
MAX_TOKEN_CHARACTERS: Final = 256
MALFORMED_TOKEN: Final = b"?"
"""Replaces a token that no node can have issued. The kv-server rejects it like any other invalid token."""


def _find_token_header(fields: Mapping[str, str]) -> str | None:
    return (
        fields.get("token")
        or fields.get("grpc-metadata-token")
        or fields.get("authorization", fields.get("grpc-metadata-authorization"))
    )


def _parse_token(header: str | None) -> bytes:
    if header is None:
        return b""
    token = header.removeprefix("Bearer ")
    if token.isascii() and token.replace(".", "").isalnum():
        return token.encode()
    return MALFORMED_TOKEN


class Callers:
    """Maps each request to its `Client`."""

    def __init__(self, link: NodeLink, has_cluster_key: bool) -> None:
        self._config = link.config
        self._link = link
        self.policy = link.config.access_policy
        self._is_open_to_all = not has_cluster_key or self.policy.allows_open_etcd_port
        self._client_cache: dict[tuple[Caller, str | None], Client] = {}

    def client_for_json_request(self, exchange: Exchange) -> Client:
        """The sender of a request to the JSON gateway."""
        caller = exchange.caller
        if not (caller.user and self.policy.rejects_certificate_users_in_gateway):
            return self.client_for_request(caller, exchange.headers)
        credentials = Credentials(has_open_access=True)
        user = pack_caller(credentials.pack(), caller.host.encode())
        return Client(self._link, user, credentials, caller.host, gateway_certificate_error, is_token_ignored=True)

    def find_user(self, connection: Connection, headers: Headers) -> Hashable:
        """The user in the ticket of a request."""
        return self.client_for_request(connection.caller, headers).holder or connection.id

    def client_for_request(self, caller: Caller, headers: Headers) -> Client:
        """The sender of a request."""
        fields = headers.fields
        token_header = None if _TOKEN_HEADERS.isdisjoint(fields) else _find_token_header(fields)
        if token_header is not None and len(token_header) > MAX_TOKEN_CHARACTERS:
            token_header = ""

        client = self._client_cache.get((caller, token_header))
        if client is None:
            if len(self._client_cache) >= MAX_CACHED_CLIENTS:
                self._client_cache.clear()
            client = self._new_client(caller, _parse_token(token_header))
            self._client_cache[caller, token_header] = client
        return client

    def _new_client(self, caller: Caller, token: bytes) -> Client:
        config = self._config
        has_open_access = self._is_open_to_all or (caller.user is not None and config.etcd_certificates_admin)

        accepts_passwords = caller.is_local or caller.uses_tls or self.policy.accepts_plaintext_passwords
        is_token_ignored = bool(token) and not accepts_passwords
        name = caller.user if caller.user and config.etcd_certificate_users else ""
        credentials = Credentials(has_open_access, b"" if is_token_ignored else token, name.encode())
        user = pack_caller(credentials.pack(), caller.host.encode())

        password_error = None if accepts_passwords else plaintext_credentials_error
        may_see_status = name and not token and self.policy.shows_status_to_any_certificate
        observer = INTERNAL_SUPERUSER if may_see_status else None
        # Only the kv-server verifies a token, so no token may give the holder of a certificate.
        holder = credentials.token.partition(b".")[0] or (credentials.name and b"." + credentials.name)
        return Client(
            self._link,
            user,
            credentials,
            caller.host,
            password_error,
            is_token_ignored,
            observer=observer,
            holder=holder,
        )
