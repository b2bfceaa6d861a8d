"""Calls to etcd through its JSON gateway, which needs only the standard library and passes HTTP/1.1 proxies.

The gateway can be turned off, and it rejects client certificates if etcd has users. `etcd_grpc.py` has neither problem.
"""

from __future__ import annotations

import json
from collections.abc import Generator
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection

from .etcd_server import UNAVAILABLE, ConnectCallback, EtcdMethod, EtcdRequestError, Message, Server

MAX_ERROR_EXCERPT_CHARS = 200
"""Characters of a response that is not JSON, in an error."""
GRPC_ADVICE = "the import needs gRPC: install danube-raft[etcd] and connect to etcd directly"


class Gateway:
    """The gateway of one server. Each call has its own connection."""

    def __init__(self, server: Server, timeout_s: float) -> None:
        self._server = server
        self._timeout_s = timeout_s

    def exchange(
        self, method: EtcdMethod, request: Message, token: str, on_connect: ConnectCallback | None = None
    ) -> Generator[Message]:
        """Send a request and yield its responses. With `on_connect`, they are a stream without a timeout."""
        host, port, tls = self._server
        connection: HTTPConnection
        if tls:
            connection = HTTPSConnection(host, port, timeout=self._timeout_s, context=tls)
        else:
            connection = HTTPConnection(host, port, timeout=self._timeout_s)
        headers = {"Content-Type": "application/json"}
        if token:
            headers["Authorization"] = token
        if tls:
            tls.set_alpn_protocols(["http/1.1"])

        try:
            with closing(connection):
                connection.request("POST", f"/v3/{method.gateway}", json.dumps(request), headers)
                if on_connect is not None:
                    connection.sock.settimeout(None)
                    on_connect(connection.sock)
                with connection.getresponse() as response:
                    is_stream = on_connect is not None and response.status == HTTPStatus.OK
                    for data in response if is_stream else [response.read()]:
                        yield self._decode_response(data, response.status)
        except (OSError, HTTPException) as error:
            raise self._server.connection_error(error) from None

    def _decode_response(self, data: bytes, status: int) -> Message:
        """Raises EtcdRequestError if the message is an error."""
        try:
            message = json.loads(data)
        except ValueError:
            message = None
        if not isinstance(message, dict):
            raise EtcdRequestError(
                self._explain_invalid_response(data[:MAX_ERROR_EXCERPT_CHARS].decode(errors="replace").strip(), status)
            )

        error = message.get("error")
        if isinstance(error, dict):
            code = error.get("grpc_code") or error.get("code") or UNAVAILABLE
            raise EtcdRequestError(error.get("message", "error"), code)
        if "code" in message:
            raise EtcdRequestError(message.get("message") or str(error), message["code"])

        result: Message = message.get("result", message)
        if not result.keys() & {"header", "events"}:
            raise EtcdRequestError(self._explain_invalid_response(str(message)[:MAX_ERROR_EXCERPT_CHARS], status))
        return result

    def _explain_invalid_response(self, text: str, status: int) -> str:
        if "CommonName" in text:
            return (
                f"the JSON gateway of {self._server} rejects client certificates because etcd has users; {GRPC_ADVICE}"
            )
        if "HTTPS" in text and not self._server.tls:
            return f"{self._server} uses TLS; set ETCDCTL_CACERT"
        if status == HTTPStatus.NOT_FOUND:
            return f"{self._server} has no JSON gateway; if it is etcd, {GRPC_ADVICE}"
        return f"the response of {self._server} is not from etcd 3.4 or newer: HTTP {status}, {text!r}"
