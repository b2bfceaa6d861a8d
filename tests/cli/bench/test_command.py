"""`bench` reports accurate figures: what it counts, what it excludes, and that it never hangs."""

import contextlib
import os
import re
import resource
import signal
from pathlib import Path

import pytest

from danube_raft import MetadataStore, errors
from danube_raft.client.core.keyring import Keyring
from danube_raft.wire import client as wire
from danube_raft.wire import codec
from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES
from danube_raft_cli.bench.command import TargetNodes, _select_endpoints
from danube_raft_cli.bench.load import LoadGenerator
from tests.support.client.fake_node import DROP, HOLD, OK, FakeNode, put_event, reject_with

FIGURES = {
    "system",
    "measures",
    "mode",
    "clients",
    "connections",
    "leader",
    "at",
    "ops",
    "ops_per_s",
    "p50_ms",
    "p99_ms",
    "max_ms",
    "errors",
    "nodes_cpu_us_per_op",
    "generator_cpu_us_per_op",
}
CLEANUP_WARNING = (
    r"warning: cannot delete the keys below (/danube-raft-bench/\w+/) .*; run: danube-raft delete \1 --prefix"
)


@pytest.fixture(autouse=True)
def stub_node_lookups(monkeypatch):
    """A fake node has no processes, and its scripted responses are meant for the load."""
    monkeypatch.setattr("danube_raft_cli.bench.cpu_time.node_processes", lambda _: None)
    monkeypatch.setattr(
        "danube_raft_cli.commands.node.query_statuses", lambda _, names: [[{"endpoint": name} for name in names]]
    )


def run_bench(run, mode, *arguments):
    """Run a short benchmark with JSON output."""
    defaults = {"--clients": "8", "--connections": "3", "--total": "100", "--keys": "20", "-o": "json"}
    options = [word for name, value in defaults.items() if name not in arguments for word in (name, value)]
    return run("bench", mode, *options, *arguments)


def test_put_benchmark_uses_sessions_and_the_requested_keys_and_values(run_fake, node):
    result = run_bench(run_fake, "put", "--value-size", "10")
    assert (result.code, result.err) == (0, "")
    figures = result.json
    assert set(figures) == FIGURES
    assert figures["measures"] == "server-capacity"
    assert (figures["system"], figures["mode"], figures["clients"], figures["connections"]) == (
        "danube-raft",
        "put",
        8,
        3,
    )
    assert (figures["ops"], figures["errors"]) == (96, 0)
    assert 0 < figures["p50_ms"] <= figures["p99_ms"] <= figures["max_ms"]
    puts = node.requests_for("put")
    assert len(puts) == 96
    assert {put[wire.ARGS + 1] for put in puts} == {b'"vvvvvvvv"'}
    paths, names = zip(*[put[wire.ARGS].rsplit("/", 1) for put in puts], strict=True)
    assert len(set(paths)) == 1
    assert set(names) <= {f"t{number}" for number in range(20)}
    for client in {put[wire.CLIENT_ID] for put in puts}:
        client_puts = [put for put in puts if put[wire.CLIENT_ID] == client]
        serials = [put[wire.SERIAL] for put in client_puts]
        assert len(serials) == 12
        assert serials == sorted(set(serials))
        assert [put[wire.LOW_WATER] for put in client_puts] == serials, "one request of a client is in flight at a time"


@pytest.mark.parametrize("mode", ["put", "get", "watch"])
def test_benchmark_deletes_its_own_keys_and_preserves_others(run, mode):
    with BroadcastingNode() as node, MetadataStore(node.endpoint) as store:
        store.put("/topics/default/t0", "a user's")
        assert run_bench(run, mode, "--endpoints", node.endpoint).code == 0
        assert {key: record[1] for key, record in node.records.items()} == {"/topics/default/t0": b'"a user\'s"'}


def test_benchmark_runs_with_keep_option_reuse_the_same_keys(run_fake, node):
    for _ in range(2):
        assert run_bench(run_fake, "get", "--keep").code == 0
        assert sorted(node.records) == sorted(f"/danube-raft-bench/kept/t{number}" for number in range(20))


@pytest.mark.parametrize("signal_number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_benchmark_deletes_its_keys_after_the_last_put(run_fake, node, signal_number):
    def interrupt(_):
        os.kill(os.getpid(), signal_number)

    node.script += [OK] * 30 + [interrupt]
    result = run_bench(run_fake, "put", "--total", "1000000")
    assert (result.code, result.out, result.err) == (130, "", "")
    assert node.records == {}
    # Each connection sends its delete after its own puts, but the connections are not ordered among themselves.
    operations = [request[wire.OP] for request in node.requests]
    assert [operation for operation in operations if operation != "put"][-4:] == ["delete"] * 3 + ["delete_prefix"]
    assert operations[-2:] == ["delete", "delete_prefix"]


def test_failed_cleanup_warns_with_the_delete_command(run_fake, node):
    node.script += [OK] * 96 + [reject_with(errors.PermissionDenied("not you"))] * 9
    result = run_bench(run_fake, "put")
    assert result.code == 0
    assert re.search(CLEANUP_WARNING, result.err)


def test_interrupted_benchmark_does_not_wait_for_unresponsive_nodes(run_fake, node, monkeypatch):
    monkeypatch.setattr("danube_raft_cli.bench.keyspace.INTERRUPTED_CLEANUP_TIMEOUT_MS", 50)
    node.script += [lambda _: os.kill(os.getpid(), signal.SIGINT)] + [DROP] * 999
    result = run_bench(run_fake, "put", "--timeout", "1h")
    assert (result.code, result.out) == (130, "")
    assert re.search(CLEANUP_WARNING, result.err)


def test_get_mode_preloads_keys_and_uses_requested_consistency(run_fake, node):
    figures = run_bench(run_fake, "get", "--consistency", "linearizable").json
    assert (figures["mode"], figures["ops"], figures["errors"]) == ("get-linearizable", 96, 0)
    assert len({put[wire.ARGS] for put in node.requests_for("put")}) == 20
    gets = [get for get in node.requests_for("get") if get[wire.CONSISTENCY]]
    assert len(gets) == 96
    assert {get[wire.CONSISTENCY] for get in gets} == {"linearizable"}
    assert {get[wire.MIN_REVISION] for get in gets} == {(node.cluster_id, 21)}


def test_rejected_request_is_counted_not_retried_and_fails_run(run_fake, node):
    node.script += [reject_with(errors.Overloaded("full"))] * 5
    result = run_bench(run_fake, "put")
    assert result.code == 1
    assert (result.json["ops"], result.json["errors"]) == (91, 5)
    assert len(node.requests_for("put")) == 96
    assert "5 requests failed, the first with Overloaded: full" in result.err


def test_lost_response_aborts_the_benchmark(run_fake, node):
    node.script += [DROP] * 2
    result = run_bench(run_fake, "put", "--timeout", "1s")
    assert (result.code, result.out) == (1, "")
    assert "2 requests got no response within 1 s" in result.err


def test_duplicate_response_aborts_the_benchmark(run_fake, node):
    def reply_twice(request):
        return 2 * codec.pack((1, request[wire.REQUEST_ID], 0, 1, 1, 1, 2, 2, 1, None))

    node.script.append(reply_twice)
    result = run_bench(run_fake, "put")
    assert result.code == 1
    assert "is waiting for request" in result.err


def test_malformed_response_aborts_the_benchmark(run_fake, node):
    node.script.append(lambda _: b"\xc1")
    result = run_bench(run_fake, "put")
    assert result.code == 1
    assert "not valid MessagePack" in result.err


class BroadcastingNode(FakeNode):
    """Sends every put to every watch, up to the revision `mute_after`."""

    mute_after = 1_000_000

    def _put(self, key, value, prev, ttl=0):
        result = super()._put(key, value, prev, ttl)
        if self.revision <= self.mute_after:
            event = put_event(key, value, self.revision)
            for request_id in list(self.streams):
                frame = (wire.FRAME_EVENTS, (event,), self.revision, False)
                self._stream(request_id, [self._reply(0, 0, *frame)[2:]])
        return result


def test_every_watcher_receives_every_put(run):
    with BroadcastingNode() as node:
        result = run_bench(run, "watch", "--watchers", "5", "--endpoints", node.endpoint)
        assert (result.code, result.err) == (0, "")
        assert set(result.json) == FIGURES | {"events", "events_wanted", "events_per_s"}
        assert result.json["events"] == result.json["events_wanted"] == 480
        assert len(node.requests_for("watch")) == 5


def test_watch_requests_of_one_connection_are_batched_in_one_message():
    """A socket queues only 1,000 messages, and `bench` treats a full queue as a lost connection."""
    with (
        BroadcastingNode() as node,
        contextlib.closing(LoadGenerator([node.endpoint], 1, 2_000, Keyring(key_file=""))) as load,
    ):
        load.watch(["/topics/"] * 50)
        assert len(node.requests_for("watch")) == 50
        assert len(node.bodies) == 2  # the first message reads the revision


class CreditRequiringNode(BroadcastingNode):
    """Withholds a response or the events until every watcher has sent credit, which a real node also requires."""

    def __init__(self, held_kind):
        super().__init__()
        self._held_kind = held_kind
        self._credited = set()
        self._held_frames = []
        if held_kind == "answer":
            self.script += [OK, OK, OK, HOLD]  # one read, two watches, the first put

    def _stream(self, watch, tails):
        if self._held_kind == "events":
            self._held_frames.append((watch, tails))
        else:
            super()._stream(watch, tails)

    def _watch(self, op, connection, request_id, args):
        if op == "watch_credit":
            self._credited.add(args[0])
            if self._credited == set(self.streams):
                self._release()
                for watch, tails in self._held_frames:
                    super()._stream(watch, tails)
                self._held_frames.clear()
        return super()._watch(op, connection, request_id, args)


@pytest.mark.parametrize("held_kind", ["answer", "events"])
def test_watchers_send_flow_control_credit_as_keep_alive(run, monkeypatch, held_kind):
    """Credit is sent while puts are in flight, and also while only events are outstanding."""
    monkeypatch.setattr("danube_raft_cli.bench.load.KEEP_ALIVE_INTERVAL_S", 0.0)
    monkeypatch.setattr("danube_raft_cli.bench.command.WATCH_IDLE_TIMEOUT_S", 30.0)
    with CreditRequiringNode(held_kind) as node:
        result = run_bench(run, "watch", "--watchers", "2", "--endpoints", node.endpoint, "--timeout", "30s")
        assert (result.code, result.err) == (0, "")


def test_missing_watch_events_fail_the_benchmark(run, monkeypatch):
    monkeypatch.setattr("danube_raft_cli.bench.command.WATCH_IDLE_TIMEOUT_S", 0.2)
    with BroadcastingNode() as node:
        node.mute_after = 50
        result = run_bench(run, "watch", "--watchers", "5", "--endpoints", node.endpoint)
        assert result.code == 1
        assert result.json["events"] == 245
        assert "watchers received only 245 of 480 events" in result.err


def test_watch_error_fails_the_benchmark(run, threads):
    with BroadcastingNode() as node:
        node.mute_after = 0

        def fail():
            node.until(lambda: node.requests_for("put"))
            node.fail_stream(errors.Compacted("gone", 3))

        threads.submit(fail)
        result = run_bench(run, "watch", "--watchers", "2", "--endpoints", node.endpoint, "--timeout", "30s")
        assert result.code == 1
        assert "Compacted" in result.err


def test_duplicate_watch_event_fails_the_benchmark(run):
    class DuplicatingNode(BroadcastingNode):
        def _stream(self, watch, tails):
            super()._stream(watch, tails * 2)

    with DuplicatingNode() as node:
        result = run_bench(run, "watch", "--watchers", "2", "--endpoints", node.endpoint)
        assert (result.code, result.out) == (1, "")
        assert "the revision of a watch decreased" in result.err


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("put", "--consistency", "stale"), "--consistency"),
        (("watch", "--consistency", "stale"), "--consistency"),
        (("get", "--watchers", "5"), "--watchers"),
        (("put", "--value-size", str(DEFAULT_MAX_REQUEST_BYTES - 50)), "--value-size"),
        (("get", "--value-size", str(10**15)), "--value-size"),
        (("put", "--value-size", "300000", "--clients", "20", "--connections", "2"), "--connections"),
        (("put", "--timeout", "1000h"), "--timeout"),
    ],
)
def test_invalid_options_are_rejected_before_any_request(run_fake, node, arguments, text):
    result = run_bench(run_fake, *arguments)
    assert (result.code, result.out, result.err.count("\n")) == (2, "", 1)
    assert text in result.err
    assert not node.requests


def test_largest_accepted_value_size_just_fits_the_request_size_limit(run_fake, node):
    accepted_size, rejected_size = DEFAULT_MAX_REQUEST_BYTES - 200, DEFAULT_MAX_REQUEST_BYTES
    while rejected_size - accepted_size > 1:
        size = (accepted_size + rejected_size) // 2
        if run_fake("bench", "put", "--total", "1", "--keys", "10", "--value-size", str(size)).code == 2:
            rejected_size = size
        else:
            accepted_size = size
    put = max(node.requests_for("put"), key=lambda put: len(put[wire.ARGS + 1]))
    assert len(put[wire.ARGS + 1]) == accepted_size
    # The generator encodes each ID in 5 bytes and `pack` in 1. It omits one argument, which takes 1 byte here.
    request_bytes = len(codec.pack(put)) + 3 * 4 - 1
    assert DEFAULT_MAX_REQUEST_BYTES - 4 <= request_bytes <= DEFAULT_MAX_REQUEST_BYTES


def test_too_many_connections_print_one_line_error(run_fake):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # Other tests of this process may have left descriptors open.
    fd_limit = len(list(Path("/proc/self/fd").iterdir())) + 200
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(fd_limit, hard), hard))
    try:
        result = run_fake("bench", "put", "--connections", "2000", "--total", "2000")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert (result.code, result.out, result.err.count("\n")) == (1, "", 1)
    assert "Too many open files" in result.err


def test_at_option_selects_endpoints_by_raft_role(monkeypatch):
    """A put costs more at a follower, so a result depends on the node."""
    statuses = {
        "a:1": {"role": "follower", "leader_id": 2},
        "b:1": {"role": "leader", "leader_id": 2},
        "c:1": {"error": "no response"},
        "d:1": {"role": "candidate", "leader_id": 0},
    }
    monkeypatch.setattr(
        "danube_raft_cli.commands.node.query_statuses",
        lambda _, names: [[{"endpoint": name, **statuses[name]} for name in names]],
    )

    class Store:
        def members(self):
            return [{"client_addr": name} for name in ("a:1", "b:1")]

    selections = {target.value: _select_endpoints(Store(), "a:1,c:1", target) for target in TargetNodes}
    assert selections == {
        "all": (("a:1", "c:1"), None),
        "leader": (["b:1"], "b:1"),
        "follower": (["a:1"], "b:1"),
    }
    with pytest.raises(errors.NoLeader, match="d:1 has no leader"):
        _select_endpoints(Store(), "d:1", TargetNodes.ALL)
