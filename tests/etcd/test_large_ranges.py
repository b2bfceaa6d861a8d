"""A large range is sent in parts: the client gets the same message, and the port holds it only once."""

import json
import tracemalloc
from collections import deque

import pytest
from google.protobuf import json_format
from http2_client import Client

from danube_raft.grpc import limits
from danube_raft.grpc.call import GrpcCall
from danube_raft.grpc.exchange import UNKNOWN_CALLER
from danube_raft.grpc.http1 import Http1
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.gateway import JsonCall
from danube_raft.node.etcd.records import CHUNK_BYTES, ChunkedRange

RANGE_PATH = "/etcdserverpb.KV/Range"
JSON_REQUEST = b"POST /v3/kv/range HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n"


def chunked_range(record_count, value_bytes=CHUNK_BYTES // 2, more=True):
    response = ChunkedRange()
    response.add((f"/k{number}", bytes(value_bytes), 2, 3, 1, 0) for number in range(record_count))
    response.add(())
    response.summary.header.revision, response.summary.count, response.summary.more = 3, record_count, more
    return response


class PausingConnection:
    """An HTTP/1.1 connection whose transport pauses after each write."""

    def __init__(self, request=JSON_REQUEST):
        self.output, self.exchanges = [], []
        self.server = Http1(self._write, self.exchanges.append, UNKNOWN_CALLER, pytest.fail)
        self.server.receive(request)

    def _write(self, data):
        self.output.append(data)
        self.server.is_paused = True

    def resume(self):
        self.server.is_paused = False
        self.server.resume()


@pytest.mark.parametrize("record_count", [3, 4, 41])
def test_grpc_parts_form_one_message_even_above_the_unsent_limit(record_count, monkeypatch):
    monkeypatch.setattr(limits, "MAX_UNSENT_BYTES", 100_000)
    response, client = chunked_range(record_count), Client()
    message = response.SerializeToString()
    stream_id = client.request()
    GrpcCall(client.exchanges[0], bytes).finish_with_parts(response.take_parts())
    client.h2.increment_flow_control_window(len(message))
    client.h2.increment_flow_control_window(len(message), stream_id)
    client.step()
    _, body, trailers, _ = client.response(stream_id)
    assert (body, trailers["grpc-status"]) == (len(message).to_bytes(5, "big") + message, "0")
    assert client.server.unsent_bytes == 0


def test_parts_are_rejected_while_other_responses_fill_the_queue(monkeypatch):
    monkeypatch.setattr(limits, "MAX_UNSENT_BYTES", 100_000)
    client = Client()
    _, second_id = client.request(), client.request()
    for exchange in client.exchanges:
        GrpcCall(exchange, bytes).finish_with_parts(deque([b"", *[bytes(1_000)] * 200]))
    client.step()
    assert list(client.resets()) == [second_id]


@pytest.mark.parametrize("more", [False, True])
@pytest.mark.parametrize("record_count", [3, 4, 9])
def test_json_parts_form_the_same_text_and_wait_for_the_transport(record_count, more):
    response, connection = chunked_range(record_count, more=more), PausingConnection(JSON_REQUEST * 2)
    message = messages.RangeResponse.FromString(response.SerializeToString())
    text = json.dumps(json_format.MessageToDict(message, preserving_proto_field_name=True), separators=(",", ":"))
    JsonCall(connection.exchanges[0], RANGE_PATH).finish_with_parts(response.take_parts())
    assert len(connection.output) == 1, "only the headers"
    while connection.server.queued_parts:
        assert len(connection.exchanges) == 1
        connection.resume()
    head, _, body = b"".join(connection.output).partition(b"\r\n\r\n")
    assert body.decode() == text
    assert b"content-length: %d" % len(text) in head
    connection.resume()
    assert len(connection.exchanges) == 2


@pytest.mark.parametrize("protocol", ["grpc", "json"])
def test_port_holds_one_copy_and_frees_it_with_the_connection(protocol):
    client, connection = Client(), PausingConnection()
    client.request()
    call = GrpcCall(client.exchanges[0], bytes) if protocol == "grpc" else JsonCall(connection.exchanges[0], RANGE_PATH)
    size_bytes = 200 * CHUNK_BYTES
    tracemalloc.start()
    try:
        call.finish_with_parts(chunked_range(200, CHUNK_BYTES).take_parts())
        client.server.connection_lost()
        connection.server.connection_lost()
        current_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1.5 * size_bytes
    assert current_bytes < size_bytes / 10
