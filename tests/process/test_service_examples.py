"""The long-running examples continue after a lost lease and an outage.

These are examples/broker.py, and the election loop and the web service of the Python guide. The code of the guide is
read from the page, and only its endpoints and durations are replaced.
"""

import asyncio
import json
import threading
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest

from danube_raft import AsyncMetadataStore, MetadataStore, Node, errors
from danube_raft.pytest_plugin import TEST_NODE_SETTINGS
from examples import broker
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, until
from tests.support.suite.doc_pages import ROOT, code_blocks

pytestmark = pytest.mark.process

TTL_MS = 1_000
TIMEOUT_MS = 500


class Faults:
    """A node that fails on request, and the log of the example that uses it."""

    def __init__(self, directory, caplog):
        self.endpoint, raft_address = (f"127.0.0.1:{port}" for port in free_ports(2))
        self._create_node = partial(
            Node,
            data_dir=str(directory),
            threads=True,
            client_listen=self.endpoint,
            raft_listen=raft_address,
            **TEST_NODE_SETTINGS,
        )
        self.node = self._create_node().start()
        self._caplog = caplog

    def read(self, prefix):
        with MetadataStore(self.endpoint, timeout_ms=30_000) as store:
            return store.get_prefix(prefix)

    def wait_for_new_lease(self, prefix, old_lease=0):
        return until(
            lambda: [record.lease for record in self.read(prefix) if record.lease > old_lease],
            f"a new lease under {prefix}",
        )[-1]

    def check_recovery(self, prefix):
        """The example registers under `prefix` again after a revocation, and after an outage beyond its timeout."""
        lease = self.wait_for_new_lease(prefix)
        with MetadataStore(self.endpoint, timeout_ms=30_000) as store, suppress(errors.LeaseNotFound):
            store.lease_revoke(lease)
        lease = self.wait_for_new_lease(prefix, lease)
        self.node.stop()
        self._caplog.clear()
        until(lambda: self._caplog.text.count("again after") >= 2, "the loss, and a failed attempt to register")
        self.node = self._create_node().start()
        self.wait_for_new_lease(prefix, lease)


@pytest.fixture
def faults(tmp_path, caplog):
    faults = Faults(tmp_path / "data", caplog)
    yield faults
    faults.node.stop()


def load_from_guide(function_name, endpoint, ttl_ms=TTL_MS, timeout_ms=TIMEOUT_MS):
    """Run the block that defines a function, and return its globals."""
    (code,) = (
        block.code for block in code_blocks(ROOT / "docs/build/python.md") if f"def {function_name}(" in block.code
    )
    code = code.replace("host1:7750,host2:7750,host3:7750", endpoint).replace("sleep(1)", "sleep(0.05)")
    code = code.replace("ttl_ms=10_000", f"ttl_ms={ttl_ms}").replace("timeout_ms=2_000", f"timeout_ms={timeout_ms}")
    namespace = {"errors": errors}
    exec(code, namespace)
    return namespace


async def test_broker_registers_and_campaigns_after_outage(faults, monkeypatch):
    monkeypatch.setattr(broker, "TIMEOUT_MS", TIMEOUT_MS)
    async with asyncio.TaskGroup() as tasks:
        program = tasks.create_task(broker.main("b1", faults.endpoint, str(broker.LEASE_S * 1_000 / TTL_MS)))
        await asyncio.to_thread(faults.check_recovery, "/brokers/")
        async with AsyncMetadataStore(faults.endpoint, timeout_ms=30_000) as store:
            await store.put("/topics/dead/orders", "assigned")
        await asyncio.to_thread(until, lambda: faults.read("/topics/b1/orders"), "the leader to move the topic")
        program.cancel()


async def test_failed_task_does_not_leave_broker_cancelled(faults, monkeypatch):
    async def fail(*_):
        raise errors.Uncertain

    monkeypatch.setattr(broker.Broker, "lead", fail)
    async with AsyncMetadataStore(faults.endpoint, timeout_ms=30_000) as store:
        with pytest.RaisesGroup(errors.Uncertain):
            await broker.Broker("b1", store, 1).run()
    assert not asyncio.current_task().cancelling()


async def test_broker_retries_failed_tasks_unless_access_is_denied(monkeypatch):
    failures = [ExceptionGroup("tasks", [ExceptionGroup("saves", [errors.Uncertain()])]), errors.PermissionDenied()]

    async def fail(_):
        raise failures.pop(0)

    monkeypatch.setattr(broker.Broker, "run", fail)
    with pytest.RaisesGroup(errors.PermissionDenied, allow_unwrapped=True):
        await broker.main("b1", f"127.0.0.1:{free_ports(1)[0]}", "1000")


def test_election_loop_leads_again_after_outage(faults, threads):
    namespace = load_from_guide("lead", faults.endpoint)
    stopped = threading.Event()

    with MetadataStore(faults.endpoint, timeout_ms=TIMEOUT_MS) as store:
        program = threads.submit(namespace["lead"], store, "b1", lambda _fence: stopped.wait(0.01), stopped.is_set)
        try:
            faults.check_recovery("/app/leader/")
        finally:
            stopped.set()
        program.result(WAIT_S)


@asynccontextmanager
async def serve(app):
    """Run the lifespan of an ASGI application in its own task, as a server does."""
    to_app, from_app = asyncio.Queue(), asyncio.Queue()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(app({"type": "lifespan"}, to_app.get, from_app.put))
        await to_app.put({"type": "lifespan.startup"})
        assert await from_app.get() == {"type": "lifespan.startup.complete"}
        yield
        await to_app.put({"type": "lifespan.shutdown"})
        assert await from_app.get() == {"type": "lifespan.shutdown.complete"}


async def get_json(app, path):
    """Return the body of a response, or None if the store timed out, as it may on a busy machine."""
    from_app = asyncio.Queue()
    scope = {"type": "http", "method": "GET", "path": path, "query_string": b"", "headers": []}
    try:
        await app(scope, asyncio.Future, from_app.put)
    except (errors.Timeout, errors.NoConnection):
        return None
    assert (await from_app.get())["status"] == 200
    return json.loads((await from_app.get())["body"])


async def test_web_service_registers_again_and_keeps_serving(faults):
    app = load_from_guide("lifespan", faults.endpoint)["app"]
    async with serve(app):
        await asyncio.to_thread(faults.check_recovery, "/app/web/")
        while not (instances := await get_json(app, "/instances")):
            pass
        assert instances == ["/app/web/w1"]


async def test_web_service_deregisters_at_shutdown(faults):
    async with serve(load_from_guide("lifespan", faults.endpoint, ttl_ms=600_000, timeout_ms=30_000)["app"]):
        await asyncio.to_thread(faults.wait_for_new_lease, "/app/web/")
    assert await asyncio.to_thread(faults.read, "/app/web/") == []
