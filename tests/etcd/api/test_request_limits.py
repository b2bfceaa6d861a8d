"""`--max-request-bytes` and `--max-txn-ops` beside a real etcd with the same flags.

The nightly test prints its measurements with `-s`.
"""

import json
import threading
import time
from contextlib import closing, contextmanager

import pytest

from danube_raft.etcd.api import messages, txn
from danube_raft.etcd.api.records import EtcdError
from danube_raft.etcd.api.request_limits import check_json_operation_count
from danube_raft.wire.limits import MAX_REQUEST_BYTES, MAX_TXN_DEPTH, MAX_TXN_OPERATIONS
from tests.etcd.api.calls import GrpcCall, call
from tests.support.etcd.endpoint import Endpoint
from tests.support.etcd.hosts import (
    DANUBE_RAFT,
    Hosts,
)
from tests.support.etcd.real_etcd_versions import installed_program

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]
LARGEST_VALUE_BYTES = MAX_REQUEST_BYTES - 64


@contextmanager
def running_cluster(command, directory, size, flags):
    """Yields the client addresses."""
    with Hosts(directory, size, flags=flags) as hosts:
        hosts.run(*command)
        yield hosts.addresses
        if command == DANUBE_RAFT:
            hosts.stop()


def puts(count, prefix=b"k", value=b"v"):
    return [{"request_put": {"key": b"%s%d" % (prefix, number), "value": value}} for number in range(count)]


def outcome(response):
    return (response["code"], response["message"]) if "code" in response else "ok"


def test_errors_at_the_limits_match_etcd(tmp_path):
    flags = {"max-request-bytes": 5_000, "max-txn-ops": 200}
    large_compare = {"key": b"k", "target": 3, "value": bytes(6_000)}
    requests = [
        *(("KV/Put", {"key": b"k", "value": bytes(size)}) for size in (4_975, 4_979, 529_281, 529_282)),
        ("KV/Put", {"value": bytes(6_000)}),
        ("KV/DeleteRange", {"key": bytes(3_000), "range_end": b"\1" * 3_000}),
        ("KV/Txn", {"compare": [large_compare]}),
        ("KV/Txn", {"compare": [large_compare], "success": puts(1)}),
        *(("KV/Txn", {"success": puts(count)}) for count in (200, 201)),
        *(("KV/Txn", {"success": [{"request_txn": {"failure": puts(count)}}]}) for count in (199, 200)),
    ]
    with (
        running_cluster(DANUBE_RAFT, tmp_path / "ours", 1, flags) as (ours,),
        running_cluster([installed_program("bin/server")], tmp_path / "etcd", 1, flags) as (etcd,),
    ):
        for transport in ("grpc", "json"):
            our_outcomes, etcd_outcomes = (
                [outcome(call(address, method, request, transport)) for method, request in requests]
                for address in (ours, etcd)
            )
            assert our_outcomes == etcd_outcomes
            assert our_outcomes.count("ok") == 4
        assert "4096 bytes" in call(ours, "KV/Put", {"key": bytes(4_097)})["message"]


def test_operations_are_limited_over_all_branches_despite_the_flag(tmp_path):
    nested = {"compare": [{"key": b"k"}] * 49, "failure": [{"request_range": {"key": b"k"}}] * 50}
    largest = {"failure": [{"request_txn": nested}] * (MAX_TXN_OPERATIONS // 100)}
    with running_cluster(DANUBE_RAFT, tmp_path, 1, {"max-txn-ops": 1_000_000}) as (address,):
        for transport in ("grpc", "json"):
            assert outcome(call(address, "KV/Txn", largest, transport)) == "ok"
            # The operation without a key shows that the count precedes the validation.
            code, text = outcome(call(address, "KV/Txn", largest | {"success": [{"request_put": {}}]}, transport))
            assert code == 3
            assert text.startswith("etcdserver: too many operations in txn request: the limit is 10000")


def test_oversized_transaction_that_etcd_rejects_too_gets_its_exact_error():
    request = messages.TxnRequest(success=[{"request_txn": {"success": puts(MAX_TXN_OPERATIONS)}}])
    with pytest.raises(EtcdError, match=r"^etcdserver: too many operations in txn request$"):
        next(txn.txn(request))


def test_json_is_counted_before_its_conversion():
    for malformed in ({"success": 7}, {"compare": [7, {"requestTxn": []}], "failure": [{"request_txn": None}]}):
        check_json_operation_count(malformed)
    for name in ("request_txn", "requestTxn"):
        with pytest.raises(EtcdError, match="the limit is 10000"):
            check_json_operation_count({"failure": [{name: {"compare": [7] * MAX_TXN_OPERATIONS}}]})


def timed_call(address, method, request):
    """The outcome of a call, and the seconds until its response has started."""
    data = request.SerializeToString()
    with closing(GrpcCall(address, method)) as open_call:
        started_at = time.monotonic()
        open_call.send_serialized(data)
        return outcome(open_call.receive()), time.monotonic() - started_at


def read_status(address):
    return json.loads(Endpoint(f"http://{address}").request("/v3/maintenance/status", "{}")[1])


@contextmanager
def light_load(address):
    """Put a key 20 times per second. Yields the outcomes and durations."""
    results, is_done = [], threading.Event()

    def run():
        while not is_done.wait(0.05):
            results.append(timed_call(address, "KV/Put", messages.PutRequest(key=b"light")))

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield results
    finally:
        is_done.set()
        thread.join()


def largest_requests():
    """Yield the name, the method, the request, and what the error of danube-raft must contain."""
    for size in (2_000_000, LARGEST_VALUE_BYTES):
        yield f"put of {size} bytes", "KV/Put", messages.PutRequest(key=b"k", value=bytes(size)), ""
    for count, value_bytes in ((129, 1), (MAX_TXN_OPERATIONS, 1), (MAX_TXN_OPERATIONS, 3_000)):
        request = messages.TxnRequest(success=puts(count, value=bytes(value_bytes)))
        yield f"{count} puts of {value_bytes} bytes", "KV/Txn", request, ""
    request = messages.TxnRequest(success=puts(MAX_TXN_OPERATIONS - MAX_TXN_DEPTH))
    for _ in range(MAX_TXN_DEPTH):
        request = messages.TxnRequest(success=[{"request_txn": request}])
    yield f"{MAX_TXN_OPERATIONS} operations at depth {MAX_TXN_DEPTH}", "KV/Txn", request, ""
    for size, limit in ((MAX_REQUEST_BYTES, MAX_REQUEST_BYTES), (40 << 20, MAX_REQUEST_BYTES + (512 << 10))):
        yield f"put of {size} bytes", "KV/Put", messages.PutRequest(key=b"k", value=bytes(size)), str(limit)
    yield "100000 puts", "KV/Txn", messages.TxnRequest(success=puts(100_000)), str(MAX_TXN_OPERATIONS)


@pytest.mark.nightly
@pytest.mark.parametrize("server", ["danube-raft", "etcd"])
def test_largest_requests_cause_no_election(server, tmp_path):
    command = [installed_program("bin/server")] if server == "etcd" else DANUBE_RAFT
    flags = {"max-request-bytes": 64 << 20, "max-txn-ops": 1_000_000}
    with running_cluster(command, tmp_path / "cluster", 3, flags) as addresses:
        statuses = [read_status(address) for address in addresses]
        follower = next(
            address
            for address, status in zip(addresses, statuses, strict=True)
            if status["leader"] != status["header"]["member_id"]
        )
        failures = []
        for name, method, request, expected_error in largest_requests():
            with light_load(follower) as results:
                result, seconds = timed_call(follower, method, request)
                for address in addresses:
                    call(address, "KV/Range", {"key": b"light"})
            stall_s = max((duration for _, duration in results), default=0)
            print(f"{server}: {name}: {result} in {seconds:.2f} s, longest stall {stall_s:.2f} s")
            # On a busy host, a small write can time out behind the largest ones, as in etcd.
            failures += [each for each, _ in results if each not in ("ok", (14, "etcdserver: request timed out"))]
            if not (expected_error in result[1] if expected_error else result == "ok"):
                failures.append((name, result))
        elections = int(read_status(follower)["raftTerm"]) - int(statuses[0]["raftTerm"])
        print(f"{server}: {elections} elections")
        assert server == "etcd" or (elections, failures) == (0, [])
