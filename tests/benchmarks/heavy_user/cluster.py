"""Three nodes of danube-raft or etcd, their users, and the data of the heavy user."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from danube_raft.wire.credentials import CLIENT_PORT_LABEL, derive_secret, public_key
from tests.benchmarks.danube_cluster import use_checkout
from tests.benchmarks.heavy_user import cases
from tests.benchmarks.heavy_user.cases import Context
from tests.benchmarks.heavy_user.connections import Address, Connection, Credentials, GrpcConnection, NativeConnection
from tests.benchmarks.heavy_user.requests import Request, RequestError, grpc, native, prefix_bounds
from tests.support.compatibility.release import Release
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.etcd.hosts import Hosts
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import START_S, until

LIGHT_USER = "b"
ACCESS_KEY_COUNT = 4
SETUP_CONCURRENCY = 16
SETUP_ATTEMPTS = 20
LEASE_TTL_S = 86_400


class Nodes(NamedTuple):
    """A running cluster. The leader's address comes first. `admin` has no token, and is empty without a cluster key."""

    addresses: list[Address]
    admin: Credentials = Credentials()


class Users(NamedTuple):
    """The credentials of all users."""

    admin: Credentials = Credentials()
    heavy: Credentials = Credentials()
    light: Credentials = Credentials()


@contextmanager
def start_danube(directory: Path, version: Release | Path, *, has_authentication: bool) -> Iterator[Nodes]:
    """Start nodes of a release or of another checkout, with the default settings."""
    settings = {}
    admin = Credentials()
    store_options = {}
    if has_authentication:
        keys = ClusterKeys(directory / "cluster.key")
        # As in etcd, the users are created through the etcd port, and their tokens last for the whole run.
        settings = {"cluster_key_file": keys.path, "etcd_access_rules": True, "etcd_token_ttl_ms": "1d"}
        admin = Credentials("", (keys.admin,), public_key(derive_secret(keys.cluster.secret, CLIENT_PORT_LABEL)))
        store_options["key_file"] = str(keys.write_admin(directory / "admin.key"))

    with closing(RealCluster(directory, etcd=True, log_level="warning", **settings)) as cluster:
        for node in cluster.nodes:
            if isinstance(version, Release):
                node.release = version.variables
            else:
                use_checkout(node, version)
        cluster.restart(*cluster.nodes)

        def is_leader(node: Any) -> bool:
            with node.store(timeout_ms=round(1_000 * START_S), **store_options) as store:
                status = store.status()
            return status["role"] == "leader" and status["feature_level"] > 1

        leader = until(lambda: next(filter(is_leader, cluster.nodes), None), "a leader to raise the level", START_S)
        nodes = sorted(cluster.nodes, key=lambda node: node is not leader)
        yield Nodes([Address(node.endpoint, node.environment["DANUBE_RAFT_ETCD_LISTEN"]) for node in nodes], admin)


@contextmanager
def start_etcd(directory: Path, program: Path) -> Iterator[Nodes]:
    """Start etcd. It keeps its whole history, so it gets a large quota."""
    flags = {"log-level": "error", "quota-backend-bytes": 8 << 30, "auth-token-ttl": 86_400}
    with Hosts(directory, 3, flags=flags) as hosts:
        hosts.start(program)
        leader = hosts.await_leader()
        addresses = dict(zip(hosts, hosts.addresses, strict=True))
        yield Nodes([Address(None, addresses[host]) for host in sorted(hosts, key=lambda host: host is not leader)])


@asynccontextmanager
async def connect(
    kind: type[NativeConnection | GrpcConnection], address: Address, credentials: Credentials
) -> AsyncIterator[Any]:
    """A patient connection, for everything that is not measured."""
    connection = kind(address, credentials, START_S)
    try:
        yield connection
    finally:
        await connection.close()


async def _fetch_patiently(connection: Connection, request: Request) -> Any:
    """Retry a request that a busy node has failed. A failed precondition shows that an earlier attempt was applied."""
    for attempt in range(1, SETUP_ATTEMPTS):
        try:
            return await connection.fetch(request)
        except RequestError as error:
            if attempt > 1 and str(error) == "FAILED_PRECONDITION":
                return None
            if str(error) not in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "Overloaded", "Timeout"):
                error.add_note(f"in {request.operation}")
                raise
        await asyncio.sleep(0.1 * attempt)
    return await connection.fetch(request)


async def _fetch_all(connection: Connection, requests: Iterable[Request], concurrency: int = SETUP_CONCURRENCY) -> None:
    remaining = iter(requests)

    async def fetch_remaining() -> None:
        for request in remaining:
            await _fetch_patiently(connection, request)

    await asyncio.gather(*(fetch_remaining() for _ in range(concurrency)))


async def create_users(nodes: Nodes) -> Users:
    """Enable authentication. Each user gets a password, a role for its prefix, and on danube-raft access keys."""
    leader = nodes.addresses[0]
    requests = []
    for name in ("root", cases.USER, LIGHT_USER):
        requests += [grpc("Auth/RoleAdd", name=name), grpc("Auth/UserAdd", name=name, password=cases.PASSWORD)]
        if name != "root":
            permission = prefix_bounds(f"/{name}/") | {"permType": "READWRITE"}
            requests.append(grpc("Auth/RoleGrantPermission", name=name, perm=permission))
        requests.append(grpc("Auth/UserGrantRole", user=name, role=name))
    async with connect(GrpcConnection, leader, Credentials()) as connection:
        await _fetch_all(connection, [*requests, grpc("Auth/AuthEnable")], concurrency=1)

    secret_keys = {"root": nodes.admin.secret_keys, cases.USER: (), LIGHT_USER: ()}
    if leader.native:
        async with connect(NativeConnection, leader, nodes.admin) as connection:
            for name in (cases.USER, LIGHT_USER):
                secret_keys[name] = tuple(secrets.token_bytes(32) for _ in range(ACCESS_KEY_COUNT))
                await connection.fetch(native("user_set", name, (), (f"/{name}/", f"/counters/{name}")))
                for number, secret_key in enumerate(secret_keys[name]):
                    await connection.fetch(native("user_key_add", name, f"host{number}", public_key(secret_key)))

    credentials = []
    async with connect(GrpcConnection, leader, Credentials()) as connection:
        for name, keys in secret_keys.items():
            login = await _fetch_patiently(connection, grpc("Auth/Authenticate", name=name, password=cases.PASSWORD))
            credentials.append(Credentials(login.token, keys, nodes.admin.server_key))
    return Users(*credentials)


class Data:
    """The keys and leases that the cases read. The admin writes the keys, which takes etcd far less time."""

    def __init__(self, address: Address, users: Users, context: Context) -> None:
        self._address = address
        self._users = users
        self._context = context
        self._has_recent_history = False

    async def create(self) -> None:
        """Write everything. A node lets the user of an access key use only the leases that it has granted."""
        context = self._context
        leases = range(cases.KEYS_LEASE, cases.KEYS_LEASE + 1 + context.scale(cases.LEASE_COUNT))
        async with connect(GrpcConnection, self._address, self._users.heavy) as connection:
            await _fetch_all(connection, (grpc("Lease/LeaseGrant", ID=each, TTL=LEASE_TTL_S) for each in leases), 500)

        async with connect(GrpcConnection, self._address, self._users.admin) as connection:
            await self._put_keys(connection)
            keys = [f"{cases.VALUES}{number}".encode() for number in range(cases.VALUE_COUNT)]
            await _fetch_all(connection, (grpc("KV/Put", key=key, value=context.large_value) for key in keys), 2)
            await _fetch_patiently(connection, grpc("KV/Put", key=cases.LEADER_KEY))
            leader = await _fetch_patiently(connection, grpc("KV/Range", key=cases.LEADER_KEY))
        self._context = context._replace(election_revision=leader.kvs[0].create_revision)

    async def _put_keys(self, connection: Connection) -> None:
        keys = [cases.name_key(number) for number in range(self._context.scale(cases.KEY_COUNT))]
        batches = (keys[start : start + cases.MAX_TXN_OPS] for start in range(0, len(keys), cases.MAX_TXN_OPS))
        await _fetch_all(connection, (cases.put_keys(batch, cases.KEYS_LEASE) for batch in batches))

    async def prepare(self, case: cases.Case) -> Context:
        """Delete what the previous case has written, and return the context of the next one."""
        async with connect(GrpcConnection, self._address, self._users.admin) as connection:
            cleanup = await _fetch_patiently(connection, grpc("KV/DeleteRange", **prefix_bounds(cases.SCRATCH)))
            if case.needs_history and not self._has_recent_history:
                self._context = self._context._replace(old_revision=cleanup.header.revision)
                await self._put_keys(connection)
            self._has_recent_history = case.needs_history
            latest = await _fetch_patiently(connection, grpc("KV/Range", key=cases.LEADER_KEY))
        context = self._context._replace(revision=latest.header.revision)

        if self._address.native:
            async with connect(NativeConnection, self._address, self._users.admin) as connection:
                leader_id, term, *_ = await _fetch_patiently(connection, native("leadership_poll"))
                context = context._replace(cluster_id=connection.cluster_id, term=term, leader_id=leader_id)
        return context
