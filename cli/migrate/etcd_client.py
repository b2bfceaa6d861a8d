"""A client for any call of the etcd API, with failover and login.

It uses gRPC if the `etcd` extra is installed and the server speaks it, and the JSON gateway otherwise. Calls are
retried, so they must be idempotent. Threads may share a client.

Certificates and credentials come from etcdctl's environment variables: ETCDCTL_CACERT, ETCDCTL_CERT, ETCDCTL_KEY,
ETCDCTL_USER and ETCDCTL_PASSWORD.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Mapping
from contextlib import suppress
from threading import Lock
from typing import TYPE_CHECKING, Any

from .etcd_gateway import Gateway
from .etcd_server import (
    UNAUTHENTICATED,
    UNAVAILABLE,
    ConnectCallback,
    EtcdMethod,
    EtcdRequestError,
    GrpcUnsupported,
    Message,
    parse_server,
)

if TYPE_CHECKING:
    from .etcd_grpc import GrpcTransport

AUTHENTICATE = EtcdMethod("/etcdserverpb.Auth/Authenticate", "auth/authenticate")
MAX_LOGIN_ATTEMPTS = 3
"""Logins for one call. A new token is already stale if a user or role changes right after the login."""
_TOKEN_ERRORS = ("invalid auth token", "user name is empty", "revision of auth store is old")


class EtcdClient:
    """The servers of one etcd cluster. If one is unavailable, the client tries the next."""

    def __init__(self, addresses: str, timeout_ms: int, environment: Mapping[str, str] = os.environ) -> None:
        self.servers = [parse_server(address.strip(), environment) for address in addresses.split(",")]
        self._timeout_s = timeout_ms / 1_000
        self._server_index = 0
        self._grpc_transports: dict[int, GrpcTransport] = {}
        """By index in `servers`. A server is removed once it turns out to have only a gateway."""
        with suppress(ImportError):
            from . import etcd_grpc

            self._grpc_transports = {
                server_index: etcd_grpc.GrpcTransport(server, self._timeout_s)
                for server_index, server in enumerate(self.servers)
            }

        name, _, password = environment.get("ETCDCTL_USER", "").partition(":")
        self._credentials = {"name": name, "password": environment.get("ETCDCTL_PASSWORD") or password}
        self._token = None if name else ""
        """None: the next call logs in first."""
        self._login_lock = Lock()

    def call(self, method: EtcdMethod, **fields: Any) -> Message:
        """Send a unary request and return its response. Raises EtcdRequestError."""
        failovers_left = len(self.servers)
        logins_left = MAX_LOGIN_ATTEMPTS
        while True:
            server_index = self._server_index
            token = None
            try:
                token = self._get_token_or_log_in(server_index)
                return self._call(server_index, method, fields, token)
            except EtcdRequestError as error:
                if is_token_error(error) and not self._credentials["name"]:
                    raise EtcdRequestError(f"{error}; set ETCDCTL_USER to NAME:PASSWORD", error.code) from None
                if is_token_error(error) and logins_left:
                    logins_left -= 1
                    if self._token == token:
                        self._token = None
                elif error.code in (0, UNAVAILABLE) and failovers_left:
                    failovers_left -= 1
                    self._server_index = (server_index + 1) % len(self.servers)
                else:
                    raise

    def stream(self, method: EtcdMethod, request: Message, on_connect: ConnectCallback) -> Generator[Message]:
        """Yield the responses to a request.

        It uses the server, transport and token of the last `call`, and is not retried.
        """
        server_index = self._server_index
        transport = self._grpc_transports.get(server_index) or Gateway(self.servers[server_index], self._timeout_s)
        return transport.exchange(method, request, self._token or "", on_connect)

    def close(self) -> None:
        """Close the idle connections."""
        for transport in self._grpc_transports.values():
            transport.close()

    def _get_token_or_log_in(self, server_index: int) -> str:
        with self._login_lock:
            token = self._token
            if token is None:
                try:
                    token = str(self._call(server_index, AUTHENTICATE, self._credentials, "")["token"])
                except EtcdRequestError as error:
                    if "authentication is not enabled" not in str(error):
                        raise
                    token = ""
                self._token = token
            return token

    def _call(self, server_index: int, method: EtcdMethod, request: Message, token: str) -> Message:
        if grpc_transport := self._grpc_transports.get(server_index):
            with suppress(GrpcUnsupported):
                return self._expect_single_response(server_index, list(grpc_transport.exchange(method, request, token)))
        gateway = Gateway(self.servers[server_index], self._timeout_s)
        response = self._expect_single_response(server_index, list(gateway.exchange(method, request, token)))
        if grpc_transport:
            self._grpc_transports.pop(server_index, None)
            grpc_transport.close()
        return response

    def _expect_single_response(self, server_index: int, responses: list[Message]) -> Message:
        if len(responses) != 1:
            raise EtcdRequestError(f"{self.servers[server_index]} sent {len(responses)} responses to one request")
        return responses[0]


def is_token_error(error: EtcdRequestError) -> bool:
    """Whether the request had no token or a stale token."""
    return error.code == UNAUTHENTICATED or any(text in str(error) for text in _TOKEN_ERRORS)
