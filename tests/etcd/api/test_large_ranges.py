"""A large response is sent in parts: the client gets the same message, and the port holds it only once."""

import json
import tracemalloc

import h11
import pytest
from google.protobuf import json_format

from danube_raft.etcd.api import messages
from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.etcd.api.gateway import JsonCall
from danube_raft.etcd.files.protobuf_records import CHUNK_BYTES
from danube_raft.etcd.grpc.call import GrpcCall
from danube_raft.etcd.grpc.exchange import MAX_PART_BYTES, UNKNOWN_CALLER, ignore
from danube_raft.etcd.grpc.http1 import Http1
from tests.etcd.api.event_loop import next_iteration
from tests.support.etcd.http2_client import Client

RANGE_PATH = "/etcdserverpb.KV/Range"
JSON_REQUEST = b"POST /v3/kv/range HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n"


def chunked_range(record_count, value_bytes=CHUNK_BYTES // 2):
    response = ChunkedMessage(messages.RangeResponse(header={"revision": 3}, count=record_count, more=True), "kvs")
    # The base64 of these keys is "null".
    response.add_records((b"\x9e\xe9e", bytes(value_bytes), 2, 3, number + 1, 0, 0) for number in range(record_count))
    response.add_records(())
    return response


def chunked_txn(record_count):
    def operation(kind, element):
        return ChunkedMessage(messages.ResponseOp(), kind, [element])

    put = ChunkedMessage(messages.ResponseOp(response_put={"header": {"revision": 4}}))
    nested = ChunkedMessage(messages.TxnResponse(), "responses", [operation("response_range", chunked_range(0))])
    operations = [put, operation("response_range", chunked_range(record_count)), operation("response_txn", nested)]
    return ChunkedMessage(messages.TxnResponse(succeeded=True), "responses", operations)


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

    def read_body(self):
        parser = h11.Connection(h11.CLIENT)
        parser.send(h11.Request(method="POST", target="/", headers={"host": "a"}.items()))
        parser.receive_data(b"".join(self.output))
        return b"".join(event.data for event in iter(parser.next_event, h11.EndOfMessage()) if type(event) is h11.Data)


@pytest.mark.parametrize("create_message", [chunked_range, chunked_txn])
@pytest.mark.parametrize("record_count", [3, 41])
async def test_grpc_parts_form_one_message_even_above_the_unsent_limit(create_message, record_count):
    message, client, progress = create_message(record_count).SerializeToString(), Client(), []
    client.server.buffers.memory.response_bytes = 100_000
    stream_id = client.request()
    GrpcCall(client.exchanges[0], bytes).finish_with_parts(create_message(record_count), progress.append)
    assert client.server.unsent_bytes <= MAX_PART_BYTES
    client.h2.increment_flow_control_window(len(message))
    client.h2.increment_flow_control_window(len(message), stream_id)
    while client.server.streams or client.sent:
        await next_iteration()
        client.step()
    _, body, trailers, _ = client.response(stream_id)
    assert (body, trailers["grpc-status"]) == (len(message).to_bytes(5, "big") + message, "0")
    assert (client.server.unsent_bytes, sum(progress)) == (0, len(body))


@pytest.mark.parametrize("create_message", [chunked_range, chunked_txn])
@pytest.mark.parametrize("record_count", [0, 3, 9])
async def test_json_parts_form_the_same_text_and_wait_for_the_transport(create_message, record_count):
    response, connection = create_message(record_count), PausingConnection(JSON_REQUEST * 2)
    message = type(response.summary).FromString(create_message(record_count).SerializeToString())
    text = json.dumps(json_format.MessageToDict(message, preserving_proto_field_name=True), separators=(",", ":"))
    JsonCall(connection.exchanges[0], RANGE_PATH).finish_with_parts(response, ignore)
    await next_iteration()
    assert len(connection.output) <= 2, "only the headers and one part"
    while len(connection.exchanges) == 1:
        connection.resume()
        await next_iteration()
    assert connection.read_body().decode() == text


@pytest.mark.parametrize("protocol", ["grpc", "json"])
async def test_port_holds_one_copy_and_frees_it_with_the_connection(protocol):
    client, connection = Client(), PausingConnection()
    client.request()
    call = GrpcCall(client.exchanges[0], bytes) if protocol == "grpc" else JsonCall(connection.exchanges[0], RANGE_PATH)
    size_bytes = 200 * CHUNK_BYTES
    tracemalloc.start()
    try:
        call.finish_with_parts(chunked_range(200, CHUNK_BYTES), ignore)
        client.server.connection_lost()
        connection.server.connection_lost()
        await next_iteration()
        current_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1.2 * size_bytes
    assert current_bytes < size_bytes / 10
