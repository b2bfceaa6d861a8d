"""The clients of `scripts/bench soak`.

Both stores get the same load through etcd's Go client (`etcd/load/soak.go`) and the JSON gateway. danube-raft also gets
visitors on its native port. A *visitor* is a client that connects, works briefly and leaves. Each has its own key,
which disappears with its lease.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from danube_raft import AsyncMetadataStore, MetadataStore
from examples import req_client
from tests.benchmarks import clients
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.soak_clusters import AgingCluster, AgingDanube
from tests.etcd.api import calls
from tests.support.etcd.hosts import encode
from tests.support.nodes.real_node import WAIT_S
from tests.support.nodes.server_process import kill_at_exit

LOAD = clients.Load("soak", clients=8, instances=3)
"""Few clients share few log entries, so the log ages about as fast as the machine allows."""
VISITOR_PREFIX = "/soak/visitors/"
VISITOR_TTL_S = 3
COUNTER_KEY = "/soak/counter"


class Work(NamedTuple):
    """The requests of one round."""

    puts: int
    renewals: int
    visitors: int
    """The visitors with the Go client."""
    other_visitors: int
    """The visitors of each other kind."""


def send_work(cluster: AgingCluster, work: Work) -> int:
    """Send the requests, and return the number of failures. They are printed to standard error."""
    parameters = LOAD._asdict() | work._asdict() | {"endpoints": ",".join(cluster.etcd_endpoints)}
    command = [*clients.load_command(clients.GO, cluster.name, cluster.tree), json.dumps(parameters)]
    failure_count = _run_go_load(command)
    for number in range(work.other_visitors):
        node = number % cluster.node_count
        _visit_with_json(cluster, node)
        if isinstance(cluster, AgingDanube):
            endpoint = cluster.native_endpoints[node]
            _visit_with_sync_client(endpoint)
            asyncio.run(_visit_with_asyncio_client(endpoint))
            _visit_with_req_example(endpoint)
    return failure_count


def _run_go_load(command: list[str | Path]) -> int:
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        kill_at_exit(process.pid)
        try:
            output, _ = process.communicate(timeout=clients.OVERTIME_S)
        finally:
            process.kill()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return json.loads(output)["failures"]


def _generate_visitor_key() -> str:
    return f"{VISITOR_PREFIX}{uuid.uuid4()}"


def _visit_with_json(cluster: AgingCluster, node: int) -> None:
    key = _generate_visitor_key()
    request = {"create_request": {"key": key.encode()}}
    with calls.start_call(cluster.etcd_endpoints[node], "Watch/Watch", request, "json") as watch:
        watch.receive()
        lease_id = cluster.call("lease/grant", node, TTL=VISITOR_TTL_S)["ID"]
        cluster.call("kv/put", node, key=encode(key), lease=lease_id)
        watch.receive()


def _visit_with_sync_client(endpoint: str) -> None:
    key = _generate_visitor_key()
    with MetadataStore(endpoint, raw=True) as store:
        with store.watch(key) as watch:
            store.put_with_ttl(key, b"", VISITOR_TTL_S * 1_000)
            next(watch)
        with store.lock(_generate_visitor_key(), ttl_ms=10_000):
            store.get(key, consistency="linearizable")


async def _visit_with_asyncio_client(endpoint: str) -> None:
    key = _generate_visitor_key()
    async with AsyncMetadataStore(endpoint, raw=True) as store:
        await store.put_with_ttl(key, b"", VISITOR_TTL_S * 1_000)
        await store.get(key)


def _visit_with_req_example(endpoint: str) -> None:
    key = _generate_visitor_key()
    with closing(req_client.Client([endpoint])) as client:
        client.call("put", key, b"")
        client.read(key)
        client.call("delete", key)


@contextmanager
def open_lifelong_watches(cluster: AgingCluster) -> Iterator[Callable[[], None]]:
    """Watch a counter on each client port of the first node.

    Yields a function that writes the counter, and raises GuaranteeViolation unless that is each watch's next event.
    """
    request = {"create_request": {"key": COUNTER_KEY.encode()}}
    with ExitStack() as stack:
        etcd_watch = stack.enter_context(calls.start_call(cluster.etcd_endpoints[0], "Watch/Watch", request))
        etcd_watch.receive()
        native_watch = None
        if isinstance(cluster, AgingDanube):
            store = stack.enter_context(MetadataStore(cluster.native_endpoints[0], raw=True))
            native_watch = stack.enter_context(store.watch(COUNTER_KEY))

        def check() -> None:
            revision = int(cluster.call("kv/put", key=encode(COUNTER_KEY))["header"]["revision"])
            response = etcd_watch.receive()
            if [int(event["kv"]["mod_revision"]) for event in response.get("events", ())] != [revision]:
                raise GuaranteeViolation(f"the etcd watch expected revision {revision}, and received {response}")
            if native_watch is not None:
                events = native_watch.changes(int(WAIT_S * 1_000))
                if [event.record.mod_revision for event in events] != [revision]:
                    raise GuaranteeViolation(f"the native watch expected revision {revision}, and received {events}")

        yield check
