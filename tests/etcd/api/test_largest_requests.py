"""The largest value and the largest revision pass from a real etcd through every path of a node, and back to etcd.

`clients/rust/tests/store.rs` has the same for the Rust client. With `-s`, the test prints the time of each stage.
"""

import json
import os
import subprocess
import sys
import threading
import time
from contextlib import closing, contextmanager, suppress
from functools import partial
from urllib.request import ProxyHandler, Request, build_opener
from zlib import crc32

import pytest

from danube_raft import Key, MetadataStore, when
from danube_raft.client.value import RAW
from danube_raft.etcd.api.messages import METHODS
from danube_raft.wire.limits import MAX_REQUEST_BYTES, MAX_TXN_OPERATIONS
from danube_raft_cli.ui.api import UiApi
from danube_raft_cli.ui.server import UiServer
from tests.etcd.api.calls import GRPC_PATHS, GrpcCall
from tests.etcd.api.single_servers import running_etcd
from tests.support.compatibility.release import load_release
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts
from tests.support.etcd.real_etcd_versions import ETCD_VERSIONS, etcd_program, installed_program
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import RealNode, until

pytestmark = [pytest.mark.process, pytest.mark.nightly]

LIMIT_FLAGS = {"max-request-bytes": MAX_REQUEST_BYTES, "max-txn-ops": MAX_TXN_OPERATIONS}
VALUE_BYTES = MAX_REQUEST_BYTES - 256
KEYS = [f"/keys/{number:06}" for number in range(MAX_TXN_OPERATIONS)]
SMALL_VALUE_BYTES = MAX_REQUEST_BYTES // MAX_TXN_OPERATIONS - 30
WAIT_S = 300
RELEASED_CLIENT = """
import sys
from danube_raft import MetadataStore
from danube_raft.client.value import RAW

with MetadataStore(sys.argv[1], codec=RAW, timeout_ms=300_000) as store:
    with store.watch("/", from_revision=6, prev=True) as watch:
        events = watch.changes(300_000) + watch.changes(300_000)
    print(len(events), len(store.get("/value").value), sum(map(len, store.pages("/keys/"))))
"""


def large_value(letter):
    return letter * VALUE_BYTES


def small_value(letter):
    return letter * SMALL_VALUE_BYTES


@contextmanager
def stage(name):
    started_at = time.monotonic()
    yield
    print(f"{name}: {time.monotonic() - started_at:.1f} s", flush=True)


class ProtobufCall(GrpcCall):
    """A call whose messages are not converted to JSON, which would take most of the test's time."""

    def __init__(self, address, method, **fields):
        super().__init__(address, method, {"grpc-timeout": f"{WAIT_S}S"})
        self._socket.settimeout(WAIT_S)
        request = METHODS[GRPC_PATHS[method]].request(**fields).SerializeToString()
        data = memoryview(b"\0" + len(request).to_bytes(4) + request)
        while data and b"grpc-status" not in self._headers:
            if size := min(self._h2.local_flow_control_window(1), self._h2.max_outbound_frame_size):
                self._h2.send_data(1, bytes(data[:size]), len(data) <= size and method != "Watch/Watch")
                data = data[size:]
            else:
                self._read()

    def receive(self):
        while len(self._data) < (end := 5 + int.from_bytes(self._data[1:5])):
            if self._headers.get(b"grpc-message") == b"etcdserver: request timed out":
                raise TimeoutError
            assert b"grpc-status" not in self._headers, self._headers
            self._read()
        response = self._method.response.FromString(bytes(self._data[5:end]))
        del self._data[:end]
        return response


def call_etcd(address, method, **fields):
    with closing(ProtobufCall(address, method, **fields)) as call:
        return call.receive()


def write_through_etcd_port(address, letter):
    """Returns the sizes of the previous values."""
    put = call_etcd(address, "KV/Put", key=b"/value", value=large_value(letter), prev_kv=True)
    steps = [{"request_put": {"key": key.encode(), "value": small_value(letter), "prev_kv": True}} for key in KEYS]
    txn = call_etcd(address, "KV/Txn", success=steps)
    return len(put.prev_kv.value), sum(len(response.response_put.prev_kv.value) for response in txn.responses)


def write_to_real_etcd(address, letter, revision):
    # On a busy host, etcd needs more than its own timeout of 7 s for the transaction, and applies it nevertheless.
    with suppress(TimeoutError):
        write_through_etcd_port(address, letter)
    until(lambda: call_etcd(address, "Maintenance/Status").header.revision == revision, "etcd to apply", WAIT_S)


def open_etcd_watch(address, prefix, start_revision, fragment=False):
    request = {"key": prefix, "range_end": prefix + b"\xff", "prev_kv": True, "fragment": fragment}
    watch = ProtobufCall(address, "Watch/Watch", create_request={**request, "start_revision": start_revision})
    assert watch.receive().created
    return watch


def read_fragments(watch):
    """The number of events and their checksum, for each fragment of the next response."""
    with closing(watch):
        responses = [watch.receive()]
        while responses[-1].fragment:
            responses.append(watch.receive())
    return [
        (len(each.events), crc32(b"".join(event.SerializeToString() for event in each.events))) for each in responses
    ]


def replay_through_etcd_port(address):
    """Without fragments, because etcd needs quadratic time to split a revision."""
    return [read_fragments(open_etcd_watch(address, *start)) for start in ((b"/value", 4), (b"/keys/", 5))]


def hash_keys(address):
    response = call_etcd(address, "KV/Range", key=b"/", range_end=b"0")
    return response.header.revision, response.count, crc32(b"".join(kv.SerializeToString() for kv in response.kvs))


def assert_state(store, letter):
    assert store.get("/value").value == large_value(letter), "the large value differs"
    assert [record.value for page in store.pages("/keys/") for record in page].count(small_value(letter)) == len(KEYS)


def check_python_client(store, address):
    """Writes revisions 6 and 7."""
    etcd_watches = [open_etcd_watch(address, prefix, 0, fragment=True) for prefix in (b"/value", b"/keys/")]
    with store.watch("/", prev=True) as watch, store.mirror("/") as mirror:
        store.put_many([("/value", large_value(b"c"))])
        outcome = store.txn(when().then(*(Key(key).put(small_value(b"c")) for key in KEYS)))
        assert (outcome.revision, len(outcome.results)) == (7, len(KEYS))
        for count, make_value in ((1, large_value), (len(KEYS), small_value)):
            values = [(event.previous.value, event.record.value) for event in watch.changes(WAIT_S * 1_000)]
            assert values.count((make_value(b"b"), make_value(b"c"))) == count
        mirror.wait(7, WAIT_S * 1_000)
        assert (mirror["/value"].value, mirror[KEYS[-1]].value) == (large_value(b"c"), small_value(b"c"))
    event_counts = [[count for count, _ in read_fragments(watch)] for watch in etcd_watches]
    assert [(len(counts), sum(counts)) for counts in event_counts] == [(1, 1), (2, len(KEYS))]
    assert_state(store, b"c")


def run_command(endpoint, directory, *arguments, stdin=b""):
    command = [sys.executable, "-m", "danube_raft_cli", *map(str, arguments)]
    settings = {"DANUBE_RAFT_ENDPOINTS": endpoint, "DANUBE_RAFT_TIMEOUT": f"{WAIT_S}s", "XDG_STATE_HOME": directory}
    with stage(f"danube-raft {arguments[0]}"):
        result = subprocess.run(
            command, input=stdin, env=os.environ | settings, capture_output=True, timeout=WAIT_S, check=False
        )
    assert result.returncode == 0, result.stderr[:2_000]
    return result.stdout


def check_web_ui(store, endpoint):
    with UiServer(0, UiApi(store, endpoint)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        revision = str(store.get("/value").mod_revision)
        fields = {"key": "/value", "revision": revision, "value": "u" * VALUE_BYTES, "force": "1"}
        request = Request(f"{server.address}put", json.dumps(fields).encode(), {"Content-Type": "application/json"})
        opener = build_opener(ProxyHandler({}))
        opener.open(request, timeout=WAIT_S).close()
        with opener.open(f"{server.address}export?prefix=/value", timeout=WAIT_S) as response:
            assert json.load(response)["count"] == 1
        server.shutdown()
    assert len(store.get("/value").value.strip(b"u")) == 0


def check_commands(store, run, directory):
    run("snapshot", "save", directory / "backup.snap")
    run("put", "/value", "-", "--raw", stdin=large_value(b"d"))
    assert len(run("get", "/value", "--raw").strip(b"d")) == 0
    steps = [{"put": key, "value": "d" * (SMALL_VALUE_BYTES - 2)} for key in KEYS]
    run("txn", stdin=json.dumps({"then": steps}).encode())
    assert run("history", "/", "--prefix", "--summary")
    dump = run("export", "/", "--revision", 3)
    run("restore", "/", "--from", directory / "backup.snap", "--yes")
    assert_state(store, b"c")
    run("restore", "/value", "--revision", 5, "--yes")
    assert len(store.get("/value").value.strip(b"b")) == 0
    run("import", "-", stdin=dump)
    assert_state(store, b"a")


@pytest.mark.timeout(1_800)
def test_largest_value_and_revision_pass_every_path(tmp_path):
    endpoint, learner_endpoint = (f"127.0.0.1:{port}" for port in free_ports(2))
    history = {"DANUBE_RAFT_HISTORY_MAX_BYTES": "1GiB"}
    with Hosts(tmp_path, 1) as hosts:
        (host,) = hosts
        host.flags |= LIMIT_FLAGS
        with stage("etcd: writes and watches"):
            hosts.run(etcd_program(ETCD_VERSIONS[-1]))
            write_to_real_etcd(host.address, b"a", 3)
            write_to_real_etcd(host.address, b"b", 5)
            events, state = replay_through_etcd_port(host.address), hash_keys(host.address)
            hosts.stop()
        with stage("conversion from etcd"):
            host.start(*DANUBE_RAFT, DANUBE_RAFT_CLIENT_LISTEN=endpoint, **history)
            host.await_serving()
            assert hash_keys(host.address) == state
        with stage("etcd watches"):
            assert replay_through_etcd_port(host.address) == events

        with MetadataStore(endpoint, codec=RAW, timeout_ms=WAIT_S * 1_000) as store:
            with stage("Python client"):
                check_python_client(store, host.address)
            with stage("Python client of 0.11.0"):
                command = [sys.executable, "-c", RELEASED_CLIENT, endpoint]
                output = subprocess.check_output(
                    command, env=os.environ | load_release("0.11.0").variables, timeout=WAIT_S
                )
                assert list(map(int, output.split())) == [1 + len(KEYS), VALUE_BYTES, len(KEYS)]
            run = partial(run_command, endpoint, tmp_path)
            check_commands(store, run, tmp_path)
            with stage("web UI"):
                check_web_ui(store, endpoint)
            with stage("etcd port: writes with previous values"):
                assert write_through_etcd_port(host.address, b"e") == (VALUE_BYTES, len(KEYS) * SMALL_VALUE_BYTES)
            state = hash_keys(host.address)

            with stage("snapshot install"):
                learner = hosts.add(isLearner=True)
                learner.flags |= LIMIT_FLAGS
                learner.start(*DANUBE_RAFT, DANUBE_RAFT_CLIENT_LISTEN=learner_endpoint, **history)
                with MetadataStore(learner_endpoint, timeout_ms=WAIT_S * 1_000) as learner_store:
                    until(lambda: learner_store.status()["revision"] == state[0], "the snapshot install", WAIT_S)
            run("digest")

        with stage("snapshot for etcd"):
            command = [installed_program("bin/etcdctl"), f"--endpoints={host.address}", "snapshot", "save"]
            subprocess.run([*command, tmp_path / "back.db"], capture_output=True, timeout=WAIT_S, check=True)
    with running_etcd(tmp_path / "back", tmp_path / "back.db") as address:
        assert hash_keys(address) == state
        with RealNode(tmp_path / "imported", max_request_bytes=MAX_REQUEST_BYTES) as node:
            run_command(node.endpoint, tmp_path, "import", "--from-etcd", address)
            with node.store(codec=RAW, timeout_ms=WAIT_S * 1_000) as store:
                assert_state(store, b"e")
