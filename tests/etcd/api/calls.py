"""Calls over gRPC and JSON with results in one form, so that tests can compare two servers.

A message is a dict as in the JSON gateway, except that the bytes of a request are not in base64. A failure is
`{"code": …, "message": …}`. The IDs and the term in a header differ between clusters, so only their presence is kept.
"""

import gzip
import hashlib
import http.client
import json
import socket
from base64 import b64decode, b64encode
from contextlib import closing
from select import select
from urllib.parse import unquote

from google.protobuf.json_format import MessageToDict, ParseDict
from h2 import events
from h2.connection import H2Connection

from danube_raft.etcd.api.gateway import GRPC_METHOD_BY_PATH
from danube_raft.etcd.api.messages import METHODS
from tests.support.nodes.real_node import START_S

GRPC_PATHS = {path.removeprefix("/").rpartition(".")[2]: path for path in METHODS}
"""By short name, such as `KV/Range`."""
JSON_PATHS = {method: path for path, method in GRPC_METHOD_BY_PATH.items()}
WINDOW_BYTES = 16 << 20
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}


def _to_json(message):
    return json.dumps(message, default=lambda data: b64encode(data).decode())


def _mask_cluster_fields(message):
    if isinstance(message, list):
        return [_mask_cluster_fields(each) for each in message]
    if not isinstance(message, dict):
        return message
    varying_fields = ("cluster_id", "member_id", "raft_term")
    return {name: name in varying_fields or _mask_cluster_fields(value) for name, value in message.items()}


def encode_request(method, request):
    message = METHODS[GRPC_PATHS[method]].request()
    return ParseDict(json.loads(_to_json(request)), message, max_recursion_depth=999).SerializeToString()


def decode_response(method, data):
    return _mask_cluster_fields(MessageToDict(method.response.FromString(data), preserving_proto_field_name=True))


def connect(address):
    """`address` is `host:port`, or an object that opens the connection itself, such as `etcd_member.Endpoint`."""
    if not isinstance(address, str):
        return address.connect()
    host, port = address.split(":")
    connection = socket.create_connection((host, int(port)), START_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


class GrpcCall:
    """One call on a connection of its own."""

    def __init__(self, address, method, metadata=None, use_gzip=False):
        self._socket = connect(address)
        self._name, self._method, self._use_gzip = method, METHODS[GRPC_PATHS[method]], use_gzip
        self._h2, self._data, self._headers = H2Connection(), bytearray(), {}
        self._h2.initiate_connection()
        headers = {":method": "POST", ":scheme": "http", ":authority": str(address), ":path": GRPC_PATHS[method]}
        headers |= {"content-type": "application/grpc", "te": "trailers", **(metadata or {})}
        headers |= {"grpc-encoding": "gzip"} if use_gzip else {}
        self._h2.send_headers(1, list(headers.items()))
        self._h2.increment_flow_control_window(WINDOW_BYTES)
        self._h2.increment_flow_control_window(WINDOW_BYTES, 1)

    def close(self):
        self._socket.close()

    def send(self, request):
        self.send_serialized(encode_request(self._name, request))

    def send_serialized(self, data):
        data = gzip.compress(data, 1) if self._use_gzip else data
        data = memoryview(bytes([self._use_gzip]) + len(data).to_bytes(4) + data)
        while data and b"grpc-status" not in self._headers:
            if (size := min(self._h2.local_flow_control_window(1), self._h2.max_outbound_frame_size)) > 0:
                self._h2.send_data(1, bytes(data[:size]), len(data) <= size and not self._method.is_client_streaming)
                data = data[size:]
            else:
                self._read()
        self._socket.sendall(self._h2.data_to_send())

    def _read(self):
        self._socket.sendall(self._h2.data_to_send())
        data = self._socket.recv(1 << 20)
        assert data, "the server closed the connection"
        for event in self._h2.receive_data(data):
            if isinstance(event, events.DataReceived):
                self._data += event.data
                self._h2.acknowledge_received_data(event.flow_controlled_length, 1)
            elif isinstance(event, events.ResponseReceived | events.TrailersReceived):
                self._headers.update(event.headers)

    def is_readable(self, timeout_s):
        """Whether a response has started to arrive within that time."""
        while not self._data and select([self._socket], [], [], timeout_s)[0]:
            self._read()
        return bool(self._data)

    def receive(self, decode=decode_response):
        """The next response or the failure; None: the call has succeeded."""
        while len(self._data) < (end := 5 + int.from_bytes(self._data[1:5])):
            assert self._headers.get(b":status", b"200") == b"200", "the response is not gRPC"
            if (code := self._headers.get(b"grpc-status")) == b"0":
                return None
            if code:
                return {"code": int(code), "message": unquote(self._headers[b"grpc-message"])}
            self._read()
        data = gzip.decompress(self._data[5:end]) if self._data[0] else bytes(self._data[5:end])
        del self._data[:end]
        return decode(self._method, data)


class JsonCall:
    """A call through the JSON gateway, with a single request. A failure also has the HTTP status."""

    def __init__(self, address, method, metadata=None):
        self._connection = http.client.HTTPConnection(str(address), timeout=START_S)
        self._connection.sock = connect(address)
        self._path = JSON_PATHS[GRPC_PATHS[method]]
        self._headers = {f"Grpc-Metadata-{name}": value for name, value in (metadata or {}).items()}
        self._response = None

    def close(self):
        if self._response:
            self._response.close()
        self._connection.close()

    def send(self, request):
        self._connection.request("POST", self._path, _to_json(request), self._headers)
        self._response = self._connection.getresponse()

    def receive(self):
        message = json.loads(self._response.readline())
        if "message" in message:
            # The port repeats the message in this field, for clients of earlier releases of etcd.
            message.pop("error", None)
        if self._response.status != 200:
            message["http"] = self._response.status
        return _mask_cluster_fields(message.get("result", message))


def start_call(address, method, request, transport="grpc", metadata=None):
    """Send a request over `grpc`, `gzip` or `json`. Returns a context manager for the call."""
    if transport == "json":
        open_call = JsonCall(address, method, metadata)
    else:
        open_call = GrpcCall(address, method, metadata, transport == "gzip")
    open_call.send(request)
    return closing(open_call)


def call(address, method, request, transport="grpc", metadata=None):
    """The first response to a request, or the failure."""
    with start_call(address, method, request, transport, metadata) as open_call:
        return open_call.receive()


def call_ok(address, method, request, metadata=None):
    response = call(address, method, request, metadata=metadata)
    assert "code" not in response, (method, response)
    return response


def login(address, name):
    return {"token": call_ok(address, "Auth/Authenticate", {"name": name, "password": f"{name}pw"})["token"]}


def download(open_call):
    """The file, from a call whose responses have not been read yet."""
    parts = []
    while not parts or "remaining_bytes" in parts[-1]:
        parts.append(open_call.receive())
    database = b"".join(b64decode(part["blob"]) for part in parts)
    digest = b64decode(open_call.receive()["blob"])
    assert hashlib.sha256(database).digest() == digest
    return database + digest
