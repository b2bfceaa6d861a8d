"""The HTTP server of the web UI. It acts with its user's access key, so it must keep all other users out:

- It listens on loopback only, and every path starts with a random token that other users of the host do not have.
- The token never appears in a command line, which all users can read. The browser gets it from a private file.
- The Host header must name a loopback address, which prevents DNS rebinding.
- Writes are JSON POST requests, which a browser does not send across origins without a CORS preflight.
- The Content-Security-Policy allows only this server's scripts and connections to this server. A value that contains
  markup would be harmless even if the web UI parsed it as HTML.
"""

from __future__ import annotations

import json
import re
import secrets
import sys
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from importlib import resources
from socketserver import TCPServer, ThreadingMixIn
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from danube_raft.errors import DanubeRaftError, InvalidArgument, PortInUse, Uncertain, code_name
from danube_raft.wire.limits import MAX_REQUEST_BYTES

from ..consistency import suggest_stale_get
from ..json_text import parse_input_json
from .api import UiApi
from .dump_file import FILE_TOO_LARGE_MESSAGE, MAX_FILE_BYTES

MAX_BODY_BYTES = 6 * MAX_REQUEST_BYTES
"""JSON escaping expands one byte of a value to at most six bytes."""
MAX_UPLOAD_BODY_BYTES = MAX_FILE_BYTES * 3 // 2
"""Base64 expands a file by a third."""
_UPLOAD_ENDPOINTS = ("preview_import", "import")
IDLE_TIMEOUT_S = 30
_LOOPBACK_HOST_PATTERN = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d+)?")
CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
"""The Content-Security-Policy.

Data from the store is never sent with the media type of a script or style, so it cannot run as one.
"""
_MEDIA_TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript"}


def _static_files() -> dict[str, tuple[str, bytes]]:
    """The media type and content of each file that the browser loads, by the name in its URL."""
    files = {
        file.name: (media_type, file.read_bytes())
        for file in resources.files(__package__).iterdir()
        if (media_type := _MEDIA_TYPES.get(file.name.rpartition(".")[2]))
    }
    files[""] = files.pop("page.html")
    return files


class UiServer(ThreadingMixIn, TCPServer):
    """The HTTP server. The constructor starts listening, and raises PortInUse if it cannot."""

    daemon_threads = True
    allow_reuse_address = True
    request_queue_size = 64
    _is_closed = False

    def __init__(self, port: int, api: UiApi) -> None:
        try:
            super().__init__(("127.0.0.1", port), _RequestHandler)
        except OSError as error:
            raise PortInUse(f"cannot listen on 127.0.0.1:{port}: {error.strerror}; choose another --port") from None
        self.api = api
        self.files = _static_files()
        self.token = secrets.token_urlsafe(24)
        self.address = f"http://127.0.0.1:{self.server_address[1]}/{self.token}/"

    def server_close(self) -> None:
        self._is_closed = True
        super().server_close()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore disconnected browsers, and requests that outlive the server. Any other error is a bug.

        A request that is still running when the command exits fails, because Python no longer starts threads for it.
        """
        if not self._is_closed and not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class _RequestHandler(BaseHTTPRequestHandler):
    server: UiServer
    server_version = "danube-raft"
    sys_version = ""
    timeout = IDLE_TIMEOUT_S

    def _route(self) -> tuple[str, dict[str, str]] | None:
        """Return the path after the token and the query, or None if a response has already been sent."""
        url = urlsplit(self.path)
        token, slash, name = url.path.removeprefix("/").partition("/")
        is_loopback_host = _LOOPBACK_HOST_PATTERN.fullmatch(self.headers.get("Host", ""))
        if is_loopback_host and secrets.compare_digest(token.encode(), self.server.token.encode()):
            if slash:
                return name, dict(parse_qsl(url.query, keep_blank_values=True))
            self._send(HTTPStatus.SEE_OTHER, "text/plain", b"", Location=f"/{self.server.token}/")
            return None
        self._send(HTTPStatus.NOT_FOUND, "text/plain", b"Not found. Open the URL that `danube-raft ui` printed.\n")
        return None

    def do_GET(self) -> None:
        match self._route():
            case (name, _) if name in self.server.files:
                self._send(HTTPStatus.OK, *self.server.files[name])
            case ("ping", _):
                self._send_json(HTTPStatus.OK, {})
            case (name, query):
                self._dispatch(self.server.api.read_handlers.get(name), query)

    def do_POST(self) -> None:
        route = self._route()
        if route is None:
            return

        name, _ = route
        if name in _UPLOAD_ENDPOINTS:
            max_bytes = MAX_UPLOAD_BODY_BYTES
            too_large_message = FILE_TOO_LARGE_MESSAGE
        else:
            max_bytes = MAX_BODY_BYTES
            too_large_message = f"the value is too large: no node accepts more than {MAX_REQUEST_BYTES >> 20} MiB"

        content_length = self.headers.get("Content-Length", "")
        has_valid_length = content_length.isascii() and content_length.isdigit()
        if self.headers.get_content_type() != "application/json" or not has_valid_length:
            self._send_json(HTTPStatus.BAD_REQUEST, {"error": "a write requires a JSON body and a Content-Length"})
        elif len(content_length) > 10 or int(content_length) > max_bytes:
            self._send_json(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, {"error": too_large_message})
        else:
            self._dispatch(self.server.api.write_handlers.get(name), self.rfile.read(int(content_length)))

    def _dispatch(self, handler: Any, payload: dict[str, str] | bytes) -> None:
        if handler is None:
            self._send_json(HTTPStatus.NOT_FOUND, {"error": "unknown API endpoint"})
            return
        try:
            response = handler(_parse_body(payload) if isinstance(payload, bytes) else payload)
        except DanubeRaftError as error:
            failure = {
                "error": suggest_stale_get(error.message),
                "kind": code_name(type(error)),
                "is_uncertain": isinstance(error, Uncertain),
            }
            self._send_json(HTTPStatus.CONFLICT, failure)
        else:
            self._send_json(HTTPStatus.OK, response)

    def _send_json(self, status: HTTPStatus, value: Any) -> None:
        self._send(status, "application/json", json.dumps(value, separators=(",", ":")).encode())

    def _send(self, status: HTTPStatus, media_type: str, body: bytes, **headers: str) -> None:
        self.send_response(status)
        headers |= {
            "Content-Type": f"{media_type}; charset=utf-8",
            "Content-Length": str(len(body)),
            "Content-Security-Policy": CONTENT_SECURITY_POLICY,
            "Cache-Control": "no-store",
            "Referrer-Policy": "no-referrer",
            "X-Content-Type-Options": "nosniff",
        }
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Do not log requests, because their paths contain the token."""


def _parse_body(body: bytes) -> dict[str, str]:
    """Parse the body of a write request. Raises InvalidArgument."""
    try:
        fields = parse_input_json(body)
    except (ValueError, RecursionError):
        fields = None
    if not isinstance(fields, dict) or not all(isinstance(value, str) for value in fields.values()):
        raise InvalidArgument("the request body must be a JSON object with string values")
    return fields
