"""Native clients and etcd clients that use one name share one lock."""

import random
import select
import subprocess
from collections import Counter
from typing import NamedTuple

import pytest

from danube_raft import MetadataStore
from danube_raft.client.record import Record, sort_lock_queue
from danube_raft.errors import LeaseNotFound, Timeout
from danube_raft.etcd.api import election, locks, messages, txn
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.records import EtcdError, to_node_lease_id
from danube_raft.etcd.grpc.call import Status
from danube_raft.kv import lock_index
from danube_raft.wire.client import LINEARIZABLE, REPLY_RESULT, REPLY_STATUS
from danube_raft.wire.lock_keys import is_waiter
from danube_raft.wire.records import CREATE_REVISION, KEY
from tests.etcd.api.gateway import reported_leader
from tests.etcd.api.stepped_link import SteppedLink
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import RealNode, until
from tests.support.stepped.stepped_node import SteppedNode

LEASES = (3, 10, 16, 11, 17, 0xB1, -1, -0x10, -(2**63), 2**63 - 1, 0x1000000000000A, 0x1ABCDEF0123456)
"""As etcd clients see them. Lease 3 has one key for all clients. The keys of 10 and 16, and of 11 and 17, collide."""
OTHER_SUFFIXES = (b"", b"db", b"feed", b"x/3", b"/3", b"x/1000000000000a", b"\xff", "٣".encode())
"""Data, and the waiters of nested locks."""
TTL_MS = 3_600_000
TIMEOUT_S = 30


def build_request(method, **fields):
    return messages.METHODS[method].request(**fields)


class Waiter(NamedTuple):
    kind: str
    lease: int
    outcomes: list
    """What the call has returned so far: True if it acquired the lock, or the code of its error."""


class MixedClients:
    """The clients of one lock on a stepped node."""

    def __init__(self, name):
        self.name, self.prefix = name, name.encode() + b"/"
        self.node = SteppedNode()
        self.node.advance(1_000)
        self.link = SteppedLink(self.node)
        self.tokens = []
        """The fencing tokens of the native holders."""
        for lease in LEASES:
            self.call("lease_grant", TTL_MS, to_node_lease_id(lease))

    def settle(self):
        self.node.advance(1)
        while self.link.deliver_replies():
            self.node.advance(1)

    def call(self, op, *arguments):
        replies = []
        self.link.request(b"", op, arguments, replies.append, LINEARIZABLE, 1_000)
        self.settle()
        assert replies[0][REPLY_STATUS] == 0, replies
        return replies[0][REPLY_RESULT:]

    def run(self, procedure):
        outcomes = []
        Client(self.link, b"").run(procedure, outcomes.append, outcomes.append)
        self.settle()
        return outcomes[0]

    def key(self, kind, lease):
        return self.prefix + (b"%d" % to_node_lease_id(lease) if kind == "native" else b"%x" % lease)

    def join(self, kind, lease):
        waiter, name = Waiter(kind, lease, []), self.name.encode()
        if kind == "native":
            self._join_natively(waiter)
        elif kind == "recipe":
            self._join_as_go_recipe(waiter)
        else:
            procedure = (
                locks.lock(build_request("/v3lockpb.Lock/Lock", name=name, lease=lease))
                if kind == "Lock"
                else election.campaign(build_request("/v3electionpb.Election/Campaign", name=name, lease=lease))
            )
            outcomes = waiter.outcomes
            Client(self.link, b"").run(
                procedure, lambda _: outcomes.append(True), lambda error: outcomes.append(error.status)
            )
        self.settle()
        return waiter

    def _join_natively(self, waiter):
        def on_reply(reply):
            is_acquired = not reply[REPLY_STATUS] and reply[REPLY_RESULT + 1] == 0
            waiter.outcomes.append(is_acquired or reply[REPLY_STATUS])
            if is_acquired:
                self.tokens.append(reply[REPLY_RESULT])

        self.link.request(b"", "lock", (self.name, to_node_lease_id(waiter.lease), 60_000), on_reply, None, 70_000)

    def _join_as_go_recipe(self, waiter):
        """Send the recipe's transaction. The Go client itself then waits for all older keys."""
        key = self.key(waiter.kind, waiter.lease)
        request = build_request(
            "/etcdserverpb.KV/Txn",
            compare=[{"key": key, "target": 1, "create_revision": 0}],
            success=[{"request_put": {"key": key, "lease": waiter.lease}}],
            failure=[{"request_range": {"key": key}}],
        )
        if isinstance(outcome := self.run(txn.txn(request)), EtcdError):
            waiter.outcomes.append(outcome.status)

    def read_queue(self):
        """Return the waiters' keys as the Python client, the command line and the web UI see them."""
        records = [Record(*record) for record in self.node.machine.history.records.values()]
        return [record.key.encode() for record in sort_lock_queue(self.name, records)]

    def read_lock_list(self):
        rows, _ = self.call("lock_list", self.prefix.decode())
        return [(holder[KEY].encode(), waiter_count) for name, holder, _, waiter_count in rows if name == self.name]

    def read_election_leader(self):
        request = build_request("/v3electionpb.Election/Leader", name=self.name.encode())
        outcome = self.run(election.get_leader(request))
        return None if isinstance(outcome, EtcdError) else outcome.kv.key


def change_queue(clients, queue, rng, counts):
    """Apply one random arrival or departure to the store and to the model. `queue` maps other keys to None."""
    choice, lease = rng.random(), rng.choice(LEASES)
    if choice < 0.55:
        kind = rng.choice(("native", "native", "Lock", "Campaign", "recipe"))
        key = clients.key(kind, lease)
        if key not in queue:
            queue[key] = clients.join(kind, lease)
        elif queue[key].lease != lease:
            error = LeaseNotFound.code if kind == "native" else Status.FAILED_PRECONDITION
            record = clients.node.machine.history.records[key.decode()]
            assert clients.join(kind, lease).outcomes == [error]
            assert clients.node.machine.history.records[key.decode()] == record
            counts["collision"] += 1
    elif choice < 0.6:
        key = clients.prefix + rng.choice(OTHER_SUFFIXES)
        clients.call("put", key, b"")
        queue.setdefault(key, None)
    elif choice < 0.65:
        clients.call("lease_revoke", to_node_lease_id(lease))
        clients.call("lease_grant", TTL_MS, to_node_lease_id(lease))
        for key in [key for key, waiter in queue.items() if waiter and waiter.lease == lease]:
            del queue[key]
    elif choice < 0.67:
        clients.call("compact", clients.node.machine.revision)
    elif queue:
        key = rng.choice((next(iter(queue)), rng.choice(list(queue))))
        # A Lock or Campaign call whose key is deleted must end first. Otherwise it would wait again with the next key.
        if queue[key] is None or queue[key].kind in ("native", "recipe") or queue[key].outcomes:
            clients.call("delete", key)
            del queue[key]


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
def test_lock_passes_in_arrival_order_among_all_kinds_of_clients(seed, monkeypatch):
    monkeypatch.setattr(lock_index, "MAX_UNINDEXED_KEYS", 16 * (seed % 2))
    rng, clients = random.Random(seed), MixedClients(("/job", "/job/", "job", "/é")[seed])
    queue, counts = {}, Counter()
    for _ in range(400):
        change_queue(clients, queue, rng, counts)
        waiter_keys, oldest_key = [key for key, waiter in queue.items() if waiter], next(iter(queue), None)
        for key in waiter_keys:
            kind, _, outcomes = queue[key]
            is_holder = key == (waiter_keys[0] if kind == "native" else oldest_key)
            assert outcomes == ([True] if is_holder and kind != "recipe" else []), (key, queue)
            counts[kind] += is_holder
        assert clients.read_queue() == waiter_keys
        assert clients.read_lock_list() == [(key, len(waiter_keys) - 1) for key in waiter_keys[:1]]
        assert clients.read_election_leader() == oldest_key
        if waiter_keys and queue[waiter_keys[0]].kind == "native":
            holder_record = clients.node.machine.history.records[waiter_keys[0].decode()]
            assert clients.tokens[-1] == holder_record[CREATE_REVISION]
    assert clients.tokens == sorted(set(clients.tokens))
    assert all(counts[name] for name in ("native", "Lock", "Campaign", "recipe", "collision")), counts


@pytest.mark.process
@pytest.mark.parametrize(("command", "value"), [(("lock", "/lock"), None), (("elect", "/election", "b1"), "b1")])
def test_python_client_waits_for_etcdctl_and_sees_it_as_leader(request, command, value):
    etcdctl_path, name = installed_program("bin/etcdctl"), command[1]
    etcd_address, endpoint = request.getfixturevalue("endpoints")
    with MetadataStore(endpoint) as store:
        first_lock = store.lock(name).open()
        with subprocess.Popen([etcdctl_path, "--endpoints", etcd_address, *command], stdout=subprocess.PIPE) as etcdctl:
            try:
                until(lambda: store.count(name + "/") == 2, "etcdctl to join the queue")
                assert store.election(name).leader().key == first_lock.key
                first_lock.close()
                until(lambda: select.select([etcdctl.stdout], [], [], 0)[0], "etcdctl to acquire the lock")
                leader = store.election(name).leader()
                assert (leader.key, leader.value) == (etcdctl.stdout.readline().decode().strip(), value)
                assert is_waiter(name + "/", leader.key, 0), "a generated lease ID is recognized without the lease"
                assert [lock.holder.value for lock in store.lock_list(name)[0]] == [value]
                with pytest.raises(Timeout):
                    store.lock(name, wait_ms=0).open()
                etcdctl.terminate()
                with store.lock(name, wait_ms=TIMEOUT_S * 1_000) as last_lock:
                    assert first_lock.token < leader.create_revision < last_lock.token
            finally:
                etcdctl.kill()


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory):
    """The etcd address and the native endpoint of a single node."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with RealNode(tmp_path_factory.mktemp("node") / "data", etcd_listen=address) as node:
        until(lambda: reported_leader(address), "the port")
        yield address, node.endpoint
