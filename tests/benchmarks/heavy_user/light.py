"""The light user. Each of its clients uses one port of one node, and sends about 13 requests per second."""

from __future__ import annotations

import abc
import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from danube_raft.wire.client import FRAME_EVENTS, LINEARIZABLE
from tests.benchmarks.heavy_user.cases import PASSWORD
from tests.benchmarks.heavy_user.cluster import LIGHT_USER
from tests.benchmarks.heavy_user.connections import Address, Connection, Credentials, GrpcConnection, NativeConnection
from tests.benchmarks.heavy_user.requests import (
    ETCD_PORT,
    NATIVE,
    NO_RESPONSE,
    Call,
    Request,
    RequestError,
    grpc,
    grpc_stream,
    native,
)

INTERVAL_S = 0.25
RENEWAL_INTERVAL_S = 1.0
WATCH_ID = 2
_key_numbers = itertools.count()


@dataclass
class LightReport:
    """What the light user has experienced. A failed request counts in `slowest_s` too."""

    request_count: int = 0
    slowest_s: float = 0.0
    slowest_request: str = ""
    failures: Counter[str] = field(default_factory=Counter)
    lost_lease_count: int = 0

    async def measure(self, description: str, request: Awaitable[Any]) -> Any:
        """Return the result of a request, or None if it fails."""
        started_at = time.monotonic()
        try:
            return await request
        except RequestError as error:
            self.failures[f"{description}: {error}"] += 1
            return None
        finally:
            self.request_count += 1
            elapsed_s = time.monotonic() - started_at
            if elapsed_s > self.slowest_s:
                self.slowest_s = elapsed_s
                self.slowest_request = description


class LightClient(abc.ABC):
    """Puts, gets and watches a key, and holds a lease whose TTL is as long as the timeout of a request."""

    def __init__(self, connection: Connection, name: str, report: LightReport) -> None:
        self._connection = connection
        self._name = name
        self._report = report
        self._key = f"/b/{next(_key_numbers)}"
        self._lease: int | None = None
        self._watch: Call | None = None
        self._event_revisions: asyncio.Queue[int] = asyncio.Queue()

    def _measure(self, action: str, request: Awaitable[Any]) -> Awaitable[Any]:
        return self._report.measure(f"{action}, {self._name}", request)

    async def open(self) -> None:
        """Grant the lease, and start the watch."""
        self._lease, self._watch = await asyncio.gather(
            self._measure("grant", self._grant()), self._measure("watch", self._open_watch())
        )

    async def _open_watch(self) -> Call:
        watch = self._connection.send(self._build_watch(), self._on_watch_response)
        await self._connection.await_success(watch)
        return watch

    async def run(self, stop: asyncio.Event) -> None:
        """Send requests until `stop` is set, and each kind once more afterwards. Then close the connection."""

        async def repeat(action: Callable[[], Awaitable[None]], interval_s: float) -> None:
            while not stop.is_set():
                due_at = time.monotonic() + interval_s
                await action()
                with suppress(TimeoutError):
                    await asyncio.wait_for(stop.wait(), due_at - time.monotonic())
            await action()

        await asyncio.gather(
            repeat(self._write, INTERVAL_S), repeat(self._read, INTERVAL_S), repeat(self._hold, RENEWAL_INTERVAL_S)
        )
        await self._connection.close()

    async def _write(self) -> None:
        revision = await self._measure("put", self._put())
        if revision and self._watch:
            await self._measure("event", self._await_event(self._watch, revision))

    async def _await_event(self, watch: Call, revision: int) -> None:
        try:
            async with asyncio.timeout(self._connection.timeout_s):
                while await self._event_revisions.get() < revision:
                    pass
        except TimeoutError:
            if watch.error:
                self._watch = None
            raise RequestError(watch.error or NO_RESPONSE) from None

    async def _read(self) -> None:
        await self._measure("get", self._connection.fetch(self._build_get(is_linearizable=False)))
        await self._measure("linearizable get", self._connection.fetch(self._build_get(is_linearizable=True)))

    async def _hold(self) -> None:
        if self._lease is not None and await self._measure("renewal", self._renew(self._lease)) == 0:
            self._report.lost_lease_count += 1
            self._lease = None

    @abc.abstractmethod
    async def _grant(self) -> int:
        """Return a new lease."""

    @abc.abstractmethod
    async def _renew(self, lease: int) -> int:
        """Return the TTL of a lease, or 0 if it has expired."""

    @abc.abstractmethod
    async def _put(self) -> int:
        """Return the revision of a put."""

    @abc.abstractmethod
    def _build_get(self, *, is_linearizable: bool) -> Request: ...

    @abc.abstractmethod
    def _build_watch(self) -> Request: ...

    @abc.abstractmethod
    def _on_watch_response(self, response: Any) -> None: ...


class NativeClient(LightClient):
    """A client of the client port."""

    async def _grant(self) -> int:
        return (await self._connection.fetch(native("lease_grant", round(1_000 * self._connection.timeout_s))))[0]

    async def _renew(self, lease: int) -> int:
        return (await self._connection.fetch(native("lease_keep_alive", [lease])))[0][0]

    async def _put(self) -> int:
        return (await self._connection.fetch(native("put", self._key, b"light")))[0]

    def _build_get(self, *, is_linearizable: bool) -> Request:
        return native("get", self._key, consistency=LINEARIZABLE if is_linearizable else None)

    def _build_watch(self) -> Request:
        return native("watch_key", self._key, response_count=1, request_id=WATCH_ID)

    def _on_watch_response(self, response: Any) -> None:
        if response[0] == FRAME_EVENTS:
            self._event_revisions.put_nowait(response[2])
            self._connection.send(native("watch_credit", WATCH_ID))  # A node closes the watch of a silent client.


class EtcdClient(LightClient):
    """A client of the etcd port."""

    async def log_in(self) -> None:
        """Request a token. The client keeps using the token of its user."""
        login = grpc("Auth/Authenticate", name=LIGHT_USER, password=PASSWORD)
        await self._measure("login", self._connection.fetch(login))

    async def _grant(self) -> int:
        return (await self._connection.fetch(grpc("Lease/LeaseGrant", TTL=round(self._connection.timeout_s)))).ID

    async def _renew(self, lease: int) -> int:
        return max(0, (await self._connection.fetch(grpc_stream("Lease/LeaseKeepAlive", [{"ID": lease}]))).TTL)

    async def _put(self) -> int:
        return (await self._connection.fetch(grpc("KV/Put", key=self._key.encode(), value=b"light"))).header.revision

    def _build_get(self, *, is_linearizable: bool) -> Request:
        return grpc("KV/Range", key=self._key.encode(), serializable=not is_linearizable)

    def _build_watch(self) -> Request:
        return grpc_stream("Watch/Watch", [{"create_request": {"key": self._key.encode()}}])

    def _on_watch_response(self, response: Any) -> None:
        for event in response.events:
            self._event_revisions.put_nowait(event.kv.mod_revision)


class LightUser:
    """The clients of one case. `nodes` has the address of each node by its description."""

    def __init__(self, nodes: dict[str, Address], credentials: Credentials, timeout_s: float) -> None:
        self.report = LightReport()
        self._nodes = nodes
        self._credentials = credentials
        self._timeout_s = timeout_s
        self._stop = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Start a client on each port of each node."""
        clients = self._create_clients("")
        await asyncio.gather(*(client.open() for client in clients))
        self._tasks = [asyncio.create_task(client.run(self._stop)) for client in clients]

    async def visit(self) -> None:
        """Send each request once from new clients, which need a connection, a login, a session and a watch."""
        stop = asyncio.Event()
        stop.set()

        async def run_once(client: LightClient) -> None:
            if self._credentials.token and isinstance(client, EtcdClient):
                await client.log_in()
            await client.open()
            await client.run(stop)

        await asyncio.gather(*map(run_once, self._create_clients("new client, ")))

    async def stop(self) -> LightReport:
        """Stop the clients."""
        self._stop.set()
        await asyncio.gather(*self._tasks)
        return self.report

    def _create_clients(self, label: str) -> list[LightClient]:
        clients: list[LightClient] = []
        for node, address in self._nodes.items():
            options = address, self._credentials, self._timeout_s
            clients.append(EtcdClient(GrpcConnection(*options), f"{label}{ETCD_PORT}, {node}", self.report))
            if address.native:
                clients.append(NativeClient(NativeConnection(*options), f"{label}{NATIVE}, {node}", self.report))
        return clients
