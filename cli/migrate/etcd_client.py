"""A client for any call of the etcd API, with failover and login.

It uses gRPC if the `etcd` extra is installed and the server speaks it, and the JSON gateway otherwise. Calls are
retried, so they must be idempotent. Threads may share a client.

Certificates and credentials come from etcdctl's environment variables: ETCDCTL_CACERT, ETCDCTL_CERT, ETCDCTL_KEY,
ETCDCTL_USER and ETCDCTL_PASSWORD.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Mapping
from threading import Lock
from typing import TYPE_CHECKING, Any

from .etcd_gateway import Gateway
from .etcd_server import (
    UNAUTHENTICATED,
    UNAVAILABLE,
    EtcdFailed,
    EtcdMethod,
    Message,
    NoGrpc,
    Opened,
    server_at,
)

if TYPE_CHECKING:
    from .etcd_grpc import Grpc

AUTHENTICATE = EtcdMethod("/etcdserverpb.Auth/Authenticate", "auth/authenticate")
LOGINS = 3
"""Logins for one call. A new token is already stale if a user or role changes right after the login."""
_TOKEN_ERRORS = ("invalid auth token", "user name is empty", "revision of auth store is old")


class EtcdClient:
    """The servers of one etcd cluster. If one is unavailable, the client tries the next."""

    def __init__(self, addresses: str, timeout_ms: int, variables: Mapping[str, str] = os.environ) -> None:
        self.servers = [server_at(address.strip(), variables) for address in addresses.split(",")]
        self._timeout_s = timeout_ms / 1_000
        self._current = 0
        self._grpc: dict[int, Grpc] = {}
        """By index in `servers`. A server is removed once it turns out to have only a gateway."""
        try:
            from . import etcd_grpc
        except ImportError:
            pass
        else:
            self._grpc = {at: etcd_grpc.Grpc(each, self._timeout_s) for at, each in enumerate(self.servers)}
        name, _, password = variables.get("ETCDCTL_USER", "").partition(":")
        self._user = {"name": name, "password": variables.get("ETCDCTL_PASSWORD") or password}
        self._token = None if name else ""
        """None: the next call logs in first."""
        self._logging_in = Lock()

    def call(self, method: EtcdMethod, **fields: Any) -> Message:
        """Send a unary request and return its response. Raises EtcdFailed."""
        failovers, logins = len(self.servers), LOGINS
        while True:
            at, token = self._current, None
            try:
                token = self._valid_token(at)
                return self._call(at, method, fields, token)
            except EtcdFailed as error:
                if needs_token(error) and not self._user["name"]:
                    raise EtcdFailed(f"{error}; set ETCDCTL_USER to NAME:PASSWORD", error.code) from None
                if needs_token(error) and logins:
                    logins -= 1
                    if self._token == token:
                        self._token = None
                elif error.code in (0, UNAVAILABLE) and failovers:
                    failovers -= 1
                    self._current = (at + 1) % len(self.servers)
                else:
                    raise

    def stream(self, method: EtcdMethod, request: Message, opened: Opened) -> Generator[Message]:
        """Yield the responses to a request.

        It uses the server, transport and token of the last `call`, and is not retried.
        """
        at = self._current
        transport = self._grpc.get(at) or Gateway(self.servers[at], self._timeout_s)
        return transport.exchange(method, request, self._token or "", opened)

    def close(self) -> None:
        """Close the idle connections."""
        for transport in self._grpc.values():
            transport.close()

    def _valid_token(self, at: int) -> str:
        with self._logging_in:
            token = self._token
            if token is None:
                try:
                    token = str(self._call(at, AUTHENTICATE, self._user, "")["token"])
                except EtcdFailed as error:
                    if "authentication is not enabled" not in str(error):
                        raise
                    token = ""
                self._token = token
            return token

    def _call(self, at: int, method: EtcdMethod, request: Message, token: str) -> Message:
        if grpc := self._grpc.get(at):
            try:
                return self._only(at, list(grpc.exchange(method, request, token)))
            except NoGrpc:
                pass
        gateway = Gateway(self.servers[at], self._timeout_s)
        response = self._only(at, list(gateway.exchange(method, request, token)))
        if grpc:
            self._grpc.pop(at, None)
            grpc.close()
        return response

    def _only(self, at: int, responses: list[Message]) -> Message:
        if len(responses) != 1:
            raise EtcdFailed(f"{self.servers[at]} sent {len(responses)} responses to one request")
        return responses[0]


def needs_token(error: EtcdFailed) -> bool:
    """Whether the request had no token or a stale token."""
    return error.code == UNAUTHENTICATED or any(text in str(error) for text in _TOKEN_ERRORS)
