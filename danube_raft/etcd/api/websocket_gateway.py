"""The JSON gateway over WebSocket, for the two methods whose requests are streams: Watch and LeaseKeepAlive.

A message from the client holds any number of JSON requests, and each response is one text message. As in etcd, the
token may also be in the cookie `token`, or in the subprotocols `Bearer, TOKEN`.

The router has already rejected web pages. A browser would send the cookie and its certificate for any of them.
"""

from __future__ import annotations

from typing import Any, Final

from danube_raft.etcd.api.gateway import JsonCall, encode_json, respond_error
from danube_raft.etcd.grpc.call import Status
from danube_raft.etcd.grpc.exchange import Exchange, HeaderFields, RequestHandler
from danube_raft.etcd.grpc.http1 import Http1Exchange

BEARER_SUBPROTOCOL: Final = "Bearer"


def serve_websocket(request: Exchange, serve: RequestHandler) -> None:
    """Respond to a complete request for a WebSocket, and pass the WebSocket to `serve`."""
    assert isinstance(request, Http1Exchange)
    try:
        from danube_raft.etcd.grpc.websocket import HandshakeError, accept_websocket  # noqa: PLC0415 -- most nodes never need it
    except ModuleNotFoundError:
        respond_error(request, 501, Status.UNIMPLEMENTED, "WebSocket requires wsproto: pip install 'danube-raft[etcd]'")
        return

    fields = request.headers.fields
    subprotocol, _, token = fields.get("sec-websocket-protocol", "").partition(",")
    if subprotocol.strip() != BEARER_SUBPROTOCOL:
        subprotocol = ""
        token = ""
    token = _token_in_cookie(fields) or token.strip()
    if token:
        fields = {**fields, "token": token}

    try:
        accept_websocket(request, serve, subprotocol.strip(), fields)
    except HandshakeError as error:
        respond_error(request, 400, Status.INVALID_ARGUMENT, f"invalid WebSocket handshake: {error}")


def _token_in_cookie(fields: HeaderFields) -> str:
    cookies = (cookie.strip().partition("=") for cookie in fields.get("cookie", "").split(";"))
    return next((value.strip('"') for name, _, value in cookies if name == "token"), "")


class WebSocketCall(JsonCall):
    """A call whose messages are JSON in WebSocket messages. Only closing the WebSocket ends its requests."""

    def _on_request_end(self) -> None:
        self._process_body(default_text="")

    def _write_line(self, value: Any) -> None:
        self.exchange.write(encode_json(value))
