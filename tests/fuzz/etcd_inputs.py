"""Fuzzer inputs for the etcd port. Each input is the entire content of one connection, and responses are not read.

    calls         gRPC: several requests with arbitrary field values
    frames        HTTP/2: frames with arbitrary types, flags and streams, sometimes after a valid request
    gateway       HTTP/1.1: requests to the JSON gateway, some with a few bytes changed
    websocket     WebSocket: frames of any type with watch and keep-alive requests, some with a few bytes changed

On that port, every local client is an admin. Writes therefore stay under the fuzzer's own prefix, and requests that
would legitimately disrupt other clients are omitted.
"""

import base64
import json
import struct

from hpack import Encoder

from danube_raft.etcd.api.gateway import GRPC_METHOD_BY_PATH
from danube_raft.etcd.api.messages import METHODS
from danube_raft.etcd.grpc.frames import PREFACE, FrameType, pack_frame
from tests.etcd.api.websocket_client import UPGRADE_HEADERS, upgrade_request

ETCD_KINDS = ("calls", "frames", "gateway", "websocket")
FUZZ_PREFIX = b"/fuzz"
FIRST_FUZZ_LEASE = 1 << 50
"""The lowest lease ID that the fuzzer grants and revokes."""
DISRUPTIVE_METHODS = ("Compact", "MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote", "MoveLeader", "Alarm")
READ_ONLY_METHODS = (
    "Range",
    "RangeStream",
    "Hash",
    "Watch",
    "LeaseLeases",
    "MemberList",
    "Status",
    "HashKV",
    "Leader",
    "Observe",
    "Check",
)
_KEYS = (
    b"",
    b"\0",
    b"/",
    FUZZ_PREFIX,
    FUZZ_PREFIX + b"/a",
    FUZZ_PREFIX + b"/\xff",
    FUZZ_PREFIX.ljust(4_096, b"k"),
    FUZZ_PREFIX.ljust(4_097, b"k"),
)
_NUMBERS = (0, 1, 2, 1_000, (1 << 31) - 1, FIRST_FUZZ_LEASE, (1 << 63) - 1)
_VALUES = (b"", b"v", bytes(200))
_ODD_JSON = (b"1e999", b"NaN", b"1.5", b"9" * 5_000, b'"\\ud800"', b"null", b"[]", b"[" * 5_000)
LIST_LENGTHS = (0, 1, 2, 130)
"""The possible lengths of a repeated field. Nested messages use only the shorter lengths."""


class EtcdInputs:
    """Generates inputs for the etcd port. Each public method returns the bytes of one connection."""

    def __init__(self, allow_large=True):
        self._large_values = (bytes(70_000), *([bytes(1_400_000)] if allow_large else []))
        self._methods = [
            (path, method) for path, method in METHODS.items() if path.rpartition("/")[2] not in DISRUPTIVE_METHODS
        ]

    # ---------------------------------------------------------------- messages

    def _fill_fields(self, rng, message, is_read, depth=0):
        """Set about half of the message's fields to random values of their types, recursively."""
        for field in message.DESCRIPTOR.fields:
            if rng.random() < 0.5:
                continue
            is_list = hasattr(getattr(message, field.name), "extend")
            for _ in range(rng.choice(LIST_LENGTHS[: 4 - depth]) if is_list else 1):
                if field.message_type is None:
                    value = self._choose_value(rng, field, is_read)
                    if is_list:
                        getattr(message, field.name).append(value)
                    else:
                        setattr(message, field.name, value)
                elif depth < 3:
                    child = getattr(message, field.name)
                    child = child.add() if is_list else child
                    child.SetInParent()
                    self._fill_fields(rng, child, is_read, depth + 1)
        return message

    def _choose_value(self, rng, field, is_read):
        if field.type == field.TYPE_BYTES:
            if field.name in ("key", "name"):
                return rng.choice(_KEYS if is_read else _KEYS[3:])
            if field.name == "range_end":
                return rng.choice((b"", b"\0", FUZZ_PREFIX + b"0") if is_read else (b"", FUZZ_PREFIX + b"0"))
            return rng.choice(self._large_values if rng.random() < 0.01 else _VALUES)
        if field.type == field.TYPE_STRING:
            return rng.choice(("", "a", "é" * 1_000))
        if field.type == field.TYPE_BOOL:
            return rng.random() < 0.5
        if field.type == field.TYPE_ENUM:
            return rng.choice((0, 1, 2, 3, 99))
        if not is_read and field.name in ("ID", "lease"):
            return FIRST_FUZZ_LEASE + rng.randrange(100)
        lowest = -1 if field.type in (field.TYPE_INT64, field.TYPE_INT32) else 0
        highest = (1 << 31) - 1 if field.type in (field.TYPE_INT32, field.TYPE_UINT32) else (1 << 63) - 1
        return min(rng.choice((*_NUMBERS, lowest)), highest)

    def _choose_request(self, rng, only_reads=False):
        """Return the path of a random gRPC method, and a random request message for it."""
        while True:
            path, method = rng.choice(self._methods)
            is_read = path.rpartition("/")[2] in READ_ONLY_METHODS
            if is_read or not only_reads:
                return path, self._fill_fields(rng, method.request(), is_read)

    # ---------------------------------------------------------------- HTTP/2

    def _request_frames(self, rng, encoder, stream_id, path, data):
        """Yield the HTTP/2 frames of one request."""
        headers = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", path),
            (":authority", "fuzz"),
            ("te", "trailers"),
        ]
        headers += [
            ("content-type", "application/grpc"),
            ("grpc-timeout", rng.choice(("1S", "100m", "99999999H"))),
        ]
        yield pack_frame(FrameType.HEADERS, 4, stream_id, encoder.encode(headers))
        chunks = [data[position : position + 16_384] for position in range(0, len(data), 16_384)] or [b""]
        ends_stream = rng.random() < 0.8
        for position, chunk in enumerate(chunks, 1):
            yield pack_frame(FrameType.DATA, int(ends_stream and position == len(chunks)), stream_id, chunk)

    def calls(self, rng, only_reads=False):
        encoder = Encoder()
        encoder.header_table_size = 0
        parts = [PREFACE, pack_frame(FrameType.SETTINGS, 0, 0, b"")]
        for stream_id in range(1, 2 * rng.choice((1, 3, 20)), 2):
            path, message = self._choose_request(rng, only_reads)
            packed = message.SerializeToString()
            size = len(packed) if rng.random() < 0.9 else rng.choice((0, len(packed) + 1, (1 << 32) - 1))
            parts += self._request_frames(rng, encoder, stream_id, path, struct.pack(">BL", 0, size) + packed)
        return b"".join(parts)

    def frames(self, rng):
        parts = [self.calls(rng, only_reads=True) if rng.random() < 0.5 else PREFACE]
        kind = rng.randrange(12)
        for _ in range(rng.choice((1, 10, 2_000))):
            if rng.random() < 0.2:
                kind = rng.randrange(12)
            data = rng.randbytes(rng.choice((0, 4, 5, 6, 8, 100)))
            parts.append(
                pack_frame(kind, rng.choice((0, 1, 4, 5, 8, 255)), rng.choice((0, 1, 2, 3, 101, (1 << 31) - 1)), data)
            )
        return b"".join(parts)

    # ---------------------------------------------------------------- JSON

    def gateway(self, rng):
        parts = []
        for _ in range(rng.choice((1, 5))):
            is_corrupted = rng.random() < 0.5
            method, message = self._choose_request(rng, only_reads=is_corrupted)
            paths = [path for path, name in GRPC_METHOD_BY_PATH.items() if name == method] or ["/health"]
            body = bytearray(json.dumps(_to_gateway_json(message)).encode())
            for _ in range(3 * is_corrupted):
                body[rng.randrange(len(body))] = rng.randrange(256)
            length = len(body) if rng.random() < 0.9 else rng.choice((0, -1, 1 << 62))
            parts.append(b"POST %b HTTP/1.1\r\nhost: fuzz\r\ncontent-length: %d\r\n\r\n" % (paths[0].encode(), length))
            parts.append(bytes(body))
        return b"".join(parts)

    def websocket(self, rng):
        path = rng.choice(("/v3/watch", "/v3/lease/keepalive"))
        names = [*UPGRADE_HEADERS, "Cookie", "Sec-WebSocket-Protocol", "Content-Length", "Expect"]
        values = (None, "", "0", "\xff", "Bearer,", "Bearer, \xff", "token=a; b", "100-continue", "close, upgrade")
        handshake = upgrade_request(path, {rng.choice(names): rng.choice(values)} if rng.random() < 0.3 else {})
        data = bytearray()
        for _ in range(rng.choice((1, 5, 20))):
            message = self._fill_fields(rng, METHODS[GRPC_METHOD_BY_PATH[path]].request(), path == "/v3/watch")
            text = json.dumps(_to_gateway_json(message)).encode() * rng.choice((0, 1, 1, 2))
            cut = rng.randint(0, len(text))
            frames = rng.choices(
                (
                    [(0x81, text)],
                    [(0x82, text)],
                    [(0x01, text[:cut]), (0x89, b"ping"), (0x80, text[cut:])],
                    [(0x81, b'{"ID": %b, "create_request": {"watch_id": %b}}' % ((rng.choice(_ODD_JSON),) * 2))],
                    [(rng.randrange(256), rng.randbytes(rng.choice((0, 1, 2, 200))))],
                ),
                weights=(10, 5, 5, 1, 1),
            )[0]
            for first_byte, payload in frames:
                size = len(payload)
                length = bytes([0x80 | size]) if size < 126 else struct.pack(">BH", 0xFE, min(size, 0xFFFF))
                # The mask is zero, as in Vitastor.
                data += bytes([first_byte]) + length + bytes(4) + payload
        for _ in range(rng.choice((0, 0, 3))):
            data[rng.randrange(len(data))] = rng.randrange(256)
        return handshake + data


def _to_gateway_json(message):
    """Convert a message to the gateway's JSON form, omitting repeated fields."""
    fields = {}
    for field, value in message.ListFields():
        if hasattr(value, "extend"):
            continue
        if field.message_type is not None:
            fields[field.name] = _to_gateway_json(value)
        else:
            fields[field.name] = base64.b64encode(value).decode() if isinstance(value, bytes) else value
    return fields
