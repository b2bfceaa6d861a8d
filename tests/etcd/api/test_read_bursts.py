"""Bursts of lists and very large ranges at their real sizes, on one node and on one real etcd.

With `-s`, the tests print the duration, the peak memory and the latency of a concurrent small get.
"""

import json
import selectors
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from urllib.parse import unquote
from urllib.request import urlopen

import hpack
import psutil
import pytest

from danube_raft.etcd.api import messages
from danube_raft.etcd.grpc.frames import END_HEADERS, END_STREAM, PREFACE, FrameType, pack_frame
from tests.etcd.api.single_servers import running_node
from tests.support.etcd.hosts import (
    real_etcd,
)
from tests.support.nodes.real_node import until

pytestmark = [pytest.mark.nightly, pytest.mark.process, pytest.mark.timeout(600)]

MAX_WINDOW = 2**31 - 1
FLEET = {"key": b"fleet/", "range_end": b"fleet0"}
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}


class Connection:
    """A gRPC client that costs much less CPU time than the server. It keeps only the end of each response."""

    def __init__(self, address):
        host, port = address.split(":")
        self.socket = socket.create_connection((host, int(port)), 120)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        settings = pack_frame(FrameType.SETTINGS, 0, 0, (4).to_bytes(2) + MAX_WINDOW.to_bytes(4))
        self.socket.sendall(PREFACE + settings + pack_frame(FrameType.WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4)))
        self._decoder, self._buffer, self._stream_id, self._unacknowledged_bytes = hpack.Decoder(), b"", -1, 0
        self.sizes, self.outcomes = {}, []
        """The received bytes of each open call, and the size or the error of each completed call."""

    def close(self):
        self.socket.close()

    def start(self, method, **fields):
        path, self._stream_id = f"/etcdserverpb.KV/{method}", self._stream_id + 2
        headers = {":method": "POST", ":scheme": "http", ":authority": "a", ":path": path}
        encoder = hpack.Encoder()
        encoder.header_table_size = 0
        block = encoder.encode({**headers, "content-type": "application/grpc", "te": "trailers"})
        data = messages.METHODS[path].request(**fields).SerializeToString()
        data = len(data).to_bytes(5) + data
        frames = [pack_frame(FrameType.HEADERS, END_HEADERS, self._stream_id, block)]
        frames += [
            pack_frame(FrameType.DATA, end >= len(data), self._stream_id, data[end - 16_384 : end])
            for end in range(16_384, len(data) + 16_384, 16_384)
        ]
        self.sizes[self._stream_id] = 0
        self.socket.sendall(b"".join(frames))

    def receive(self, max_bytes=1 << 20):
        received = self.socket.recv(max_bytes)
        if not received:
            raise ConnectionResetError("the server closed the connection")
        data, offset = self._buffer + received, 0
        while (end := offset + 9 + int.from_bytes(data[offset : offset + 3])) <= len(data):
            kind, flags, stream_id = data[offset + 3], data[offset + 4], int.from_bytes(data[offset + 5 : offset + 9])
            if kind == FrameType.DATA:
                self.sizes[stream_id] += end - offset - 9
                self._unacknowledged_bytes += end - offset - 9
            elif kind == FrameType.HEADERS:
                fields = dict(self._decoder.decode(data[offset + 9 : end]))
                if flags & END_STREAM:
                    size = self.sizes.pop(stream_id)
                    self.outcomes.append(size if fields["grpc-status"] == "0" else unquote(fields["grpc-message"]))
            elif kind == FrameType.RST_STREAM and self.sizes.pop(stream_id, None) is not None:
                self.outcomes.append("reset")
            elif kind in (FrameType.SETTINGS, FrameType.PING) and not flags:
                self.socket.sendall(pack_frame(kind, 1, 0, data[offset + 9 : end] if kind == FrameType.PING else b""))
            offset = end
        self._buffer = data[offset:]
        if self._unacknowledged_bytes > 1 << 28:
            self.socket.sendall(pack_frame(FrameType.WINDOW_UPDATE, 0, 0, self._unacknowledged_bytes.to_bytes(4)))
            self._unacknowledged_bytes = 0

    def call(self, method, **fields):
        self.start(method, **fields)
        while self.sizes:
            self.receive()
        return self.outcomes.pop()


class Server:
    def __init__(self, name, address, pid):
        self.name, self.address, self._process = name, address, psutil.Process(pid)

    def fill(self, prefix, key_count, value_bytes):
        """Each request fits in the initial window of etcd."""
        batch_size = min(128, 60_000 // (value_bytes + 30))
        with closing(Connection(self.address)) as connection:
            for first in range(0, key_count, batch_size):
                keys = [prefix + b"%07d" % number for number in range(first, min(key_count, first + batch_size))]
                puts = [{"request_put": {"key": key, "value": bytes(value_bytes)}} for key in keys]
                assert type(connection.call("Txn", success=puts)) is int

    def _sample(self, is_done, sizes_mib, latencies_ms):
        processes = [self._process, *self._process.children(recursive=True)]
        with closing(Connection(self.address)) as connection:
            while True:
                sizes_mib.append(sum(process.memory_info().rss for process in processes) >> 20)
                started_at = time.monotonic()
                assert type(connection.call("Range", key=b"small")) is int
                latencies_ms.append(1_000 * (time.monotonic() - started_at))
                if is_done.wait(0.02):
                    return

    def measure(self, title, connection_count, calls_per_connection, method, **fields):
        """Returns the outcomes of the calls, and the growth of the resident memory in MiB."""
        is_done, sizes_mib, latencies_ms = threading.Event(), [], []
        sampler = threading.Thread(target=self._sample, args=(is_done, sizes_mib, latencies_ms))
        connections = [Connection(self.address) for _ in range(connection_count)]
        sampler.start()
        try:
            until(lambda: latencies_ms, "the first sample")
            started_at = time.monotonic()
            with selectors.DefaultSelector() as selector:
                for connection in connections:
                    selector.register(connection.socket, selectors.EVENT_READ, connection)
                    for _ in range(calls_per_connection):
                        connection.start(method, **fields)
                while selector.get_map():
                    events = selector.select(120)
                    assert events, "no response"
                    for key, _ in events:
                        key.data.receive()
                        if not key.data.sizes:
                            selector.unregister(key.fileobj)
        finally:
            is_done.set()
            sampler.join()
            for connection in connections:
                connection.close()
        outcomes = [outcome for connection in connections for outcome in connection.outcomes]
        errors = [outcome for outcome in outcomes if type(outcome) is str]
        latencies_ms.sort()
        print(
            f"\n{self.name}: {title}: {len(outcomes) - len(errors)} served, {len(errors)} failed {set(errors) or ''} "
            f"in {time.monotonic() - started_at:.1f} s; RSS {sizes_mib[0]} to {max(sizes_mib)} MiB; small get p50 "
            f"{latencies_ms[len(latencies_ms) // 2]:.0f} ms, max {latencies_ms[-1]:.0f} ms"
        )
        return outcomes, max(sizes_mib) - sizes_mib[0]

    def expect(self, title, shape, min_response_bytes, max_growth_mib, method, **fields):
        outcomes, growth_mib = self.measure(title, *shape, method, **fields)
        assert all(type(outcome) is int and outcome >= min_response_bytes for outcome in outcomes)
        assert self.name == "etcd" or growth_mib <= max_growth_mib


@contextmanager
def running_server(directory, **settings):
    with running_node(directory, **settings) as (node, address):
        yield Server("danube-raft", address, node.process.pid)


@pytest.fixture(params=["danube-raft", "etcd"])
def server(request, tmp_path):
    if request.param == "etcd":
        with real_etcd(tmp_path, 1) as etcd:
            yield Server("etcd", etcd.addresses[0], etcd[0].process.pid)
    else:
        with running_server(tmp_path) as node:
            yield node


def test_burst_of_lists(server):
    server.fill(b"fleet/", 2_000, 5_000)
    server.expect("60 lists of 10 MB", (60, 1), 10**7, 150, "Range", **FLEET)
    if server.name == "etcd":
        return
    server.expect("600 lists on 600 connections", (600, 1), 10**7, 150, "Range", **FLEET)
    server.expect("600 lists on one connection", (1, 600), 10**7, 150, "Range", **FLEET)
    server.expect("600 pages of 0.9 MB", (600, 1), 900_000, 150, "Range", **FLEET, limit=180)
    server.expect("60 lists in a Txn", (60, 1), 10**7, 150, "Txn", success=[{"request_range": FLEET}])
    server.expect("60 streams", (60, 1), 10**7, 150, "RangeStream", **FLEET)
    unread_connections = [Connection(server.address) for _ in range(10)]
    for connection in unread_connections:
        connection.start("Range", **FLEET)
    server.expect("one list behind 10 clients that do not read", (1, 1), 10**7, 150, "Range", **FLEET)
    for connection in unread_connections:
        connection.close()


def test_burst_of_json_lists_and_of_writes_that_list(server):
    server.fill(b"fleet/", 2_000, 5_000)

    def count_records(_):
        with urlopen(f"http://{server.address}/v3/kv/range", b'{"key": "AA==", "range_end": "AA=="}', 120) as response:
            return len(json.load(response)["kvs"])

    with ThreadPoolExecutor(30) as pool:
        assert list(pool.map(count_records, range(30))) == [2_000] * 30
    steps = [{"request_put": {"key": b"a"}}, {"request_range": FLEET}]
    server.expect("60 lists in a Txn that writes", (60, 1), 10**7, 200, "Txn", success=steps)


def test_store_of_285_mb(server):
    server.fill(b"fleet/", 1_000, 30_000)
    server.fill(b"rest/", 8_500, 30_000)
    newest = {**ALL_KEYS, "sort_target": 3, "sort_order": 2, "limit": 1}
    server.expect("the newest key", (1, 1), 30_000, 30, "Range", **newest)
    server.expect("the newest key in a Txn", (1, 1), 30_000, 30, "Txn", success=[{"request_range": newest}])
    server.expect("30 MB in a Txn", (1, 1), 3 * 10**7, 50, "Txn", success=[{"request_range": FLEET}])
    steps = [{"request_put": {"key": b"a"}}, {"request_range": FLEET}]
    server.expect("30 MB in a Txn that writes", (1, 1), 3 * 10**7, 200, "Txn", success=steps)
    server.expect("285 MB", (1, 1), 285 * 10**6, 330, "Range", **ALL_KEYS)
    server.expect("285 MB in a Txn", (1, 1), 285 * 10**6, 330, "Txn", success=[{"request_range": ALL_KEYS}])
    server.expect("delete of 285 MB with prev_kv", (1, 1), 285 * 10**6, 350, "DeleteRange", **ALL_KEYS, prev_kv=True)


def test_txn_with_150_000_records(server):
    server.fill(b"fleet/", 150_000, 10)
    compare, steps = {**FLEET, "target": 0, "version": 1}, [{"request_range": FLEET}]
    server.expect("150,000 records in a Txn", (1, 1), 4 * 10**6, 50, "Txn", compare=[compare], success=steps)
    server.expect("delete of 150,000 with prev_kv", (1, 1), 4 * 10**6, 150, "DeleteRange", **FLEET, prev_kv=True)


def test_range_above_the_memory_limit_names_the_cause(tmp_path):
    with running_server(tmp_path, memory_limit_bytes=400 << 20) as node:
        node.fill(b"fleet/", 3_000, 30_000)
        node.expect("90 MB under a limit of 400 MiB", (1, 1), 9 * 10**7, 120, "Range", **FLEET)
        (error,), _ = node.measure("270 MB under that limit", 1, 1, "Txn", success=[{"request_range": FLEET}] * 3)
        assert "this node does not have the memory" in error


def list_behind_slow_readers(server, reader_count, path=None):
    """Clients read 70 MB each at 1 MB/s, with gRPC or from a path of the gateway. Returns how many were aborted."""
    is_done = threading.Event()

    def read_slowly():
        if path:
            with urlopen(f"http://{server.address}/v3/{path}", b'{"key": "AA==", "range_end": "AA=="}', 15) as response:
                while not is_done.wait(0.05):
                    assert response.read(50_000)
            return False
        with closing(Connection(server.address)) as connection:
            connection.start("Range", **FLEET)
            with suppress(ConnectionError):
                while connection.sizes:
                    connection.receive(1 << 20 if is_done.wait(0.05) else 50_000)
            return not connection.outcomes or type(connection.outcomes[0]) is str

    with ThreadPoolExecutor(reader_count) as pool:
        readers = [pool.submit(read_slowly) for _ in range(reader_count)]
        timer = threading.Timer(20, is_done.set)
        timer.start()
        try:
            is_done.wait(5)
            title = f"1.5 MB behind {reader_count} slow readers of {path or 'Range'}"
            server.expect(title, (1, 1), 1_500_000, 150, "Range", **FLEET, limit=50)
            assert not is_done.is_set(), "the list took more than 15 s"
        finally:
            timer.cancel()
            is_done.set()
    aborted_count = sum(reader.result() for reader in readers)
    print(f"{aborted_count} slow readers were aborted")
    return aborted_count


@pytest.mark.parametrize("path", [None, "kv/range"])
def test_slow_readers_delay_no_list(server, path):
    server.fill(b"fleet/", 2_340, 30_000)
    assert list_behind_slow_readers(server, 2, path) == 0


def test_slow_readers_starve_no_list_under_a_memory_limit(tmp_path):
    with running_server(tmp_path, memory_limit_bytes=512 << 20) as node:
        node.fill(b"fleet/", 2_340, 30_000)
        for reader_count in (2, 20):
            assert list_behind_slow_readers(node, reader_count) < reader_count
