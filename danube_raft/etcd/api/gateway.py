"""The JSON gateway: the etcd API over HTTP/1.1 or HTTP/2, for example `POST /v3/kv/range {"key": "L2E="}`.

Bytes are base64-encoded, 64-bit integers are strings, and zero values are omitted. Each response in a stream is one
line. An error has the fields `error`, `message` and `code`: APISIX reads `error`, and other clients read `message`.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from google.protobuf import json_format

from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.etcd.api.messages import METHODS, TxnRequest
from danube_raft.etcd.api.records import EtcdError
from danube_raft.etcd.api.request_limits import check_json_operation_count
from danube_raft.etcd.grpc.call import TOO_MANY_REQUESTS, LargeMessage, Status, describe_oversized_message
from danube_raft.etcd.grpc.exchange import Exchange, HeaderFields, ignore

_METHOD_BY_PATH: Final = {
    "kv/range": "KV/Range",
    "kv/put": "KV/Put",
    "kv/deleterange": "KV/DeleteRange",
    "kv/txn": "KV/Txn",
    "kv/compaction": "KV/Compact",
    "watch": "Watch/Watch",
    "lease/grant": "Lease/LeaseGrant",
    "lease/revoke": "Lease/LeaseRevoke",
    "kv/lease/revoke": "Lease/LeaseRevoke",
    "lease/keepalive": "Lease/LeaseKeepAlive",
    "lease/timetolive": "Lease/LeaseTimeToLive",
    "kv/lease/timetolive": "Lease/LeaseTimeToLive",
    "lease/leases": "Lease/LeaseLeases",
    "kv/lease/leases": "Lease/LeaseLeases",
    "cluster/member/list": "Cluster/MemberList",
    "cluster/member/add": "Cluster/MemberAdd",
    "cluster/member/remove": "Cluster/MemberRemove",
    "cluster/member/update": "Cluster/MemberUpdate",
    "cluster/member/promote": "Cluster/MemberPromote",
    "maintenance/alarm": "Maintenance/Alarm",
    "maintenance/status": "Maintenance/Status",
    "maintenance/defragment": "Maintenance/Defragment",
    "maintenance/snapshot": "Maintenance/Snapshot",
    "maintenance/hash": "Maintenance/HashKV",
    "maintenance/hashkv": "Maintenance/HashKV",
    "maintenance/transfer-leadership": "Maintenance/MoveLeader",
    "auth/status": "Auth/AuthStatus",
    "auth/authenticate": "Auth/Authenticate",
    "auth/enable": "Auth/AuthEnable",
    "auth/disable": "Auth/AuthDisable",
    "auth/user/add": "Auth/UserAdd",
    "auth/user/get": "Auth/UserGet",
    "auth/user/list": "Auth/UserList",
    "auth/user/delete": "Auth/UserDelete",
    "auth/user/changepw": "Auth/UserChangePassword",
    "auth/user/grant": "Auth/UserGrantRole",
    "auth/user/revoke": "Auth/UserRevokeRole",
    "auth/role/add": "Auth/RoleAdd",
    "auth/role/get": "Auth/RoleGet",
    "auth/role/list": "Auth/RoleList",
    "auth/role/delete": "Auth/RoleDelete",
    "auth/role/grant": "Auth/RoleGrantPermission",
    "auth/role/revoke": "Auth/RoleRevokePermission",
}
GRPC_METHOD_BY_PATH: Final = {
    **{f"/v3/{path}": f"/etcdserverpb.{method}" for path, method in _METHOD_BY_PATH.items()},
    **{f"/v3/lock/{name}": f"/v3lockpb.Lock/{name.capitalize()}" for name in ("lock", "unlock")},
    **{
        f"/v3/election/{name}": f"/v3electionpb.Election/{name.capitalize()}"
        for name in ("campaign", "proclaim", "leader", "observe", "resign")
    },
}
"""The gRPC method for each gateway path."""
HTTP_STATUS_BY_GRPC_STATUS: Final = {
    Status.INVALID_ARGUMENT: 400,
    Status.DEADLINE_EXCEEDED: 504,
    Status.NOT_FOUND: 404,
    Status.PERMISSION_DENIED: 403,
    Status.RESOURCE_EXHAUSTED: 429,
    Status.FAILED_PRECONDITION: 400,
    Status.OUT_OF_RANGE: 400,
    Status.UNIMPLEMENTED: 501,
    Status.INTERNAL: 500,
    Status.UNAVAILABLE: 503,
    Status.UNAUTHENTICATED: 401,
    Status.CANCELLED: 408,
    Status.DATA_LOSS: 500,
    Status.UNKNOWN: 500,
}
JSON_BYTES_PER_PROTOBUF_BYTE: Final = 3
"""A body may be this much larger than a gRPC message, because of base64 and the names of the fields."""
_JSON_HEADERS: Final = {"content-type": "application/json"}
_WHITESPACE_PATTERN: Final = re.compile(r"\s*")
_BASE64_PATTERN: Final = re.compile(r"[A-Za-z0-9+/_-]*={0,2}")


def encode_json(value: Any) -> bytes:
    """Compact JSON, without line breaks."""
    return json.dumps(value, separators=(",", ":")).encode()


def _encode_json_parts(message: ChunkedMessage) -> Iterator[bytes]:
    """Yield the JSON of a large message, converting one chunk at a time. This consumes the message."""
    summary = message.summary
    field_name = message.field_name
    fields = json_format.MessageToDict(summary, preserving_proto_field_name=True)
    if message.items:
        is_repeated = not hasattr(getattr(summary, field_name), "DESCRIPTOR")
        fields[field_name] = [None] if is_repeated else None

    # The items replace the only null. The colon or bracket before it cannot occur in base64.
    outline = encode_json(
        {field.name: fields[field.name] for field in summary.DESCRIPTOR.fields if field.name in fields}
    )
    head, *tail = re.split(rb"(?<=[:\[])null", outline) if message.items else (outline,)

    yield head
    for position, item in enumerate(message.take_items()):
        separator = b"," if position else b""
        if isinstance(item, bytes):
            chunk = json_format.MessageToDict(type(summary).FromString(item), preserving_proto_field_name=True)
            yield separator + encode_json(chunk[field_name])[1:-1]
        else:
            yield separator
            yield from _encode_json_parts(item)
    yield from tail


def respond(exchange: Exchange, status: int, body: bytes, fields: HeaderFields) -> None:
    """Send a whole response."""
    exchange.send_headers(status, {**fields, "content-length": str(len(body))})
    if exchange.headers.fields[":method"] != "HEAD":
        exchange.write(body)
    exchange.finish()


def respond_json(exchange: Exchange, status: int, value: Any) -> None:
    """Respond with a JSON value."""
    respond(exchange, status, encode_json(value), _JSON_HEADERS)


def respond_error(exchange: Exchange, http_status: int, status: Status, text: str) -> None:
    """Respond with an error."""
    respond_json(exchange, http_status, {"error": text, "code": int(status), "message": text})


def _require_unicode(message: Any) -> None:
    """Raise ParseError if any name or value has a lone surrogate, as etcd does. protobuf would raise SystemError."""
    try:
        json.dumps(message, ensure_ascii=False).encode()
    except UnicodeEncodeError:
        raise json_format.ParseError("the request contains invalid UTF-8 or an unpaired surrogate") from None


def _build_object(members: list[tuple[str, Any]]) -> dict[str, Any]:
    """Raise ParseError for a repeated name, because its first value, such as a list of conditions, would be lost."""
    json_object = dict(members)
    if len(json_object) < len(members):
        ((name, _),) = Counter(name for name, _ in members).most_common(1)
        raise _duplicate_field_error(name)
    return json_object


def _duplicate_field_error(name: str) -> json_format.ParseError:
    return json_format.ParseError(f"duplicate field {json.dumps(name[:64])}")


def _normalize_fields(descriptor: Any, message: dict[str, Any]) -> None:
    """Remove the line breaks from all bytes fields. Raise ParseError if one is not base64, or a field has two values.

    protobuf would drop invalid characters and so change the key, and it counts line breaks when it adds padding.
    """
    for name, value in message.items():
        field = descriptor.fields_by_name.get(name) or descriptor.fields_by_camelcase_name.get(name)
        if field is not None and field.name != name and field.name in message:
            raise _duplicate_field_error(name)
        if field is None or value is None:
            continue
        if field.type == field.TYPE_BYTES:  # No request has a repeated bytes field.
            if isinstance(value, str):
                value = value.replace("\n", "").replace("\r", "")
                message[name] = value
            if not (isinstance(value, str) and _BASE64_PATTERN.fullmatch(value)):
                raise json_format.ParseError(f"{name} must be base64")
        elif field.message_type is not None:
            elements = value if isinstance(value, list) else [value]
            for element in elements:
                if isinstance(element, dict):
                    _normalize_fields(field.message_type, element)


class JsonCall:
    """A call whose messages are JSON."""

    def __init__(self, exchange: Exchange, path: str) -> None:
        self.exchange = exchange
        self.on_message: Callable[[Any], None] = ignore
        self.on_end: Callable[[], None] = ignore
        self._method = METHODS[path]
        self._body = bytearray()
        self._max_protobuf_bytes = exchange.max_message_bytes
        exchange.max_message_bytes *= JSON_BYTES_PER_PROTOBUF_BYTE
        self._has_sent_headers = False

        exchange.on_data = self._receive
        exchange.on_end = self._on_request_end
        if (timeout_ms := exchange.headers.timeout_ms) is not None:
            # A gRPC client enforces its own deadline. A JSON client relies on the server.
            on_deadline = partial(self.finish, None, Status.DEADLINE_EXCEEDED, "context deadline exceeded")
            exchange.deadline_timer = asyncio.get_running_loop().call_later(timeout_ms / 1_000, on_deadline)

    def _receive(self, data: bytes) -> None:
        body_bytes = len(self._body) + len(data)
        max_bytes = self.exchange.max_message_bytes
        if body_bytes > max_bytes:
            self.finish(
                status=Status.RESOURCE_EXHAUSTED, text=f"the request body is too large: the limit is {max_bytes} bytes"
            )
        elif not self.exchange.set_partial_bytes(body_bytes):
            self.finish(status=Status.RESOURCE_EXHAUSTED, text=TOO_MANY_REQUESTS)
        else:
            self._body += data

    def _on_request_end(self) -> None:
        self._process_body(default_text="{}")
        self.on_end()

    def _process_body(self, default_text: str) -> None:
        """Process the request body, which may contain several concatenated JSON messages."""
        decoder = json.JSONDecoder(object_pairs_hook=_build_object)
        offset = 0
        body = self._body
        self._body = bytearray()
        self.exchange.set_partial_bytes(0)

        try:
            # Invalid UTF-8 becomes lone surrogates, so that it fails only the message that contains it.
            text = body.decode(errors="surrogateescape").strip() or default_text
            may_have_surrogate = not text.isascii() or "\\u" in text
            while offset < len(text) and not (self.exchange.is_finished or self.exchange.is_working):
                value, offset = decoder.raw_decode(text, offset)
                offset = _WHITESPACE_PATTERN.match(text, offset).end()  # type: ignore[union-attr]
                if may_have_surrogate:
                    _require_unicode(value)
                message = self._parse_message(value)

                size_bytes = message.ByteSize()
                self.exchange.message_bytes = size_bytes
                if size_bytes > self._max_protobuf_bytes:
                    error_text = describe_oversized_message(size_bytes, self._max_protobuf_bytes)
                    self.finish(status=Status.RESOURCE_EXHAUSTED, text=error_text)
                self.on_message(message)
        except (ValueError, TypeError, OverflowError, RecursionError, json_format.ParseError) as error:
            self.finish(status=Status.INVALID_ARGUMENT, text=str(error))
        except EtcdError as error:
            self.finish(status=error.status, text=error.text)

    def _parse_message(self, value: Any) -> Any:
        if not isinstance(value, dict):
            raise json_format.ParseError("the request must be a JSON object")
        if self._method.request is TxnRequest:
            check_json_operation_count(value)
        _normalize_fields(self._method.request.DESCRIPTOR, value)
        return json_format.ParseDict(value, self._method.request(), ignore_unknown_fields=True)

    def _to_json(self, message: bytes) -> Any:
        return json_format.MessageToDict(self._method.response.FromString(message), preserving_proto_field_name=True)

    def open(self) -> None:
        if self._method.is_server_streaming and not self._has_sent_headers:
            self._has_sent_headers = True
            self.exchange.send_headers(200, _JSON_HEADERS)

    def send_batch(self, messages: Sequence[bytes]) -> None:
        for message in messages:
            self.send(message)

    def send(self, message: bytes) -> None:
        self.open()
        self._write_line({"result": self._to_json(message)})

    def _write_line(self, value: Any) -> None:
        self.exchange.write(encode_json(value) + b"\n")

    def finish_with_parts(self, message: LargeMessage, on_progress: Callable[[int], None]) -> None:
        assert isinstance(message, ChunkedMessage)
        self.on_message = ignore
        self.on_end = ignore
        self.exchange.send_headers(200, _JSON_HEADERS)
        self.exchange.finish_with_parts(_encode_json_parts(message), on_progress)

    def finish(self, message: bytes | None = None, status: Status = Status.OK, text: str = "") -> None:
        self.on_message = ignore
        self.on_end = ignore
        if not self._has_sent_headers:
            if status:
                respond_error(self.exchange, HTTP_STATUS_BY_GRPC_STATUS[status], status, text)
            else:
                respond_json(self.exchange, 200, {} if message is None else self._to_json(message))
            return

        if message is not None:
            self.send(message)
        if status:
            # etcd 3.6 sends `code`. Clients written for earlier versions read `grpc_code` and `http_code`.
            error = {
                "code": int(status),
                "grpc_code": int(status),
                "http_code": HTTP_STATUS_BY_GRPC_STATUS[status],
                "message": text,
            }
            self._write_line({"error": error})
        self.exchange.finish()
