"""The bootstrap phase over real sockets: late links, malformed frames, and releasing the port afterwards."""

import socket
import threading
from collections import Counter
from contextlib import closing
from dataclasses import replace

import pytest
import zmq

from danube_raft.config import Config
from danube_raft.errors import ConfigInvalid, PortInUse
from danube_raft.launch.start import ensure_cluster, locked_data_dir
from danube_raft.node.handler import AUTHENTICATOR, PEERS, FromPeer, PeerQuery, SendFailed, SetPeers, ToPeer
from danube_raft.node.transport.local_edge import open_context
from danube_raft.node.transport.peer_query import MAX_QUEUED_QUERIES, QuerySocket, query_seeds
from danube_raft.node.transport.peers import PeerLinks, bootstrap_endpoints
from danube_raft.wire import peer
from danube_raft.wire.credentials import ClusterKey, NodeKeys
from danube_raft.wire.entry import BootstrapRecord
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.host.fake_resolver import FakeResolver
from tests.support.nodes.ports import free_ports

WAIT_S = 20.0
HEADER = peer.Header(0, 1, 0, 0, 0)


def make_configs(directory, count):
    ports = free_ports(count)
    seeds = tuple(f"127.0.0.1:{port}" for port in ports)
    return [
        replace(Config(), data_dir=str(directory / f"n{n}"), raft_listen=seed, seed_nodes=seeds)
        for n, seed in enumerate(seeds)
    ]


def test_seed_link_receives_replies_and_drops_malformed(tmp_path):
    config_1, config_2 = make_configs(tmp_path, 2)
    edge = f"seed:{config_2.raft_listen}"
    with bootstrap_endpoints(config_1) as own_endpoints:
        assert set(own_endpoints) == {PEERS, edge}
        link = own_endpoints[edge]
        request = ToPeer(HEADER, peer.GetNodeInfo(7))
        assert link.send([request]) == [SendFailed(*request)]
        with bootstrap_endpoints(config_2) as seed_endpoints:
            port = seed_endpoints[PEERS]
            assert link.socket.poll(WAIT_S * 1000, zmq.POLLOUT)
            assert link.send([request]) == []
            assert port.socket.poll(WAIT_S * 1000)
            (received,) = port.receive()
            assert received[1:3] == request
            reply = peer.PrepareInitReply(True, "", 5)
            port.send([(received.envelope, b"\xc1"), (received.envelope, peer.pack(HEADER, reply))])
            assert link.socket.poll(WAIT_S * 1000)
            assert link.receive() == ()
            assert link.socket.poll(WAIT_S * 1000)
            assert link.receive() == (FromPeer((), HEADER, reply),)
            assert link.receive() is None


def test_raft_port_is_free_after_bootstrap(tmp_path):
    config_1, config_2 = make_configs(tmp_path, 2)
    host, port = config_1.raft_listen.split(":")
    for _ in range(20):
        with bootstrap_endpoints(config_1), bootstrap_endpoints(config_2) as seed_endpoints:
            link = seed_endpoints[f"seed:{config_1.raft_listen}"]
            assert link.socket.poll(WAIT_S * 1000, zmq.POLLOUT)
            with pytest.raises(PortInUse), bootstrap_endpoints(config_1):
                pass
        with socket.socket() as listener:
            # Like any server. A socket that is still listening blocks the bind regardless.
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind((host, int(port)))
            listener.listen()


def test_invalid_seed_address_raises_and_leaks_nothing(tmp_path):
    (config_1,) = make_configs(tmp_path, 1)
    invalid_config = replace(config_1, seed_nodes=(config_1.raft_listen, "no host:1"))
    for _ in range(2):
        with (
            pytest.raises(ConfigInvalid, match="seed_nodes = 'no host:1': cannot connect"),
            bootstrap_endpoints(invalid_config),
        ):
            pass


class BootstrapThread:
    """`ensure_cluster` in a thread, as the supervisor runs it."""

    def __init__(self, config):
        self._stop_writer, self._stop_reader = socket.socketpair()
        self.result = None
        self.stored_state = (0, None)
        self._config = config
        self.thread = threading.Thread(target=self._run)
        self.thread.start()

    def _run(self):
        with locked_data_dir(self._config, inheritable=False) as data_dir:
            self.result = ensure_cluster(self._config, data_dir, (self._stop_reader.fileno(),))
            identity = data_dir.read_identity()
            self.stored_state = (identity.cluster_id, data_dir.read_bootstrap_record())

    def join(self, *, stop):
        if stop:
            self._stop_writer.close()
        self.thread.join(WAIT_S)
        assert not self.thread.is_alive()
        self._stop_writer.close()
        self._stop_reader.close()


def test_node_with_unfinished_bootstrap_fails_to_start_without_seeds(tmp_path):
    config_1, _ = make_configs(tmp_path, 2)
    bootstrap = BootstrapThread(config_1)
    bootstrap.join(stop=True)
    assert (bootstrap.result, bootstrap.stored_state) == (False, (0, None))
    with locked_data_dir(config_1, inheritable=False) as data_dir:
        data_dir.save_bootstrap_record(BootstrapRecord(77, 5, b"\x93\x90\x90\x90", 1))
        without_seeds = replace(config_1, seed_nodes=())
        with pytest.raises(ConfigInvalid, match="has already agreed to join cluster 77: start it with its seed_nodes"):
            ensure_cluster(without_seeds, data_dir, ())


def test_existing_member_starts_regardless_of_seed_nodes_setting(tmp_path):
    (config_1,) = make_configs(tmp_path, 1)
    bootstrap = BootstrapThread(config_1)
    bootstrap.join(stop=False)
    assert bootstrap.result
    cluster_id, bootstrap_record = bootstrap.stored_state
    assert bootstrap_record.cluster_id == cluster_id > 0
    with locked_data_dir(config_1, inheritable=False) as data_dir:
        for seeds in ((), ("a:1",)):
            assert ensure_cluster(replace(config_1, seed_nodes=seeds), data_dir, ())
        identity = data_dir.read_identity()
        assert identity.cluster_id == cluster_id


def reply_to_queries(endpoints, reply, stop_event):
    """Reply to every query that arrives at the Raft port while the test runs."""
    authenticator, port = endpoints[AUTHENTICATOR], endpoints[PEERS]
    while not stop_event.is_set():
        zmq.select([authenticator.socket, port.socket], [], [], 0.02)
        authenticator.receive()
        for item in port.receive() or ():
            port.send([(item.envelope, peer.pack(HEADER, reply))])


@pytest.mark.parametrize("key_count", [1, 2])
def test_probing_seed_node_succeeds_only_with_its_active_cluster_key(tmp_path, key_count):
    """During a cluster key rotation, a seed may already use the next key."""
    keys = ClusterKeys(tmp_path / "cluster.key")
    next_key = ClusterKey(bytes(32), keys.cluster.admin)
    query_keys = (keys.cluster, next_key)[:key_count]
    (config_1,) = make_configs(tmp_path, 1)
    info = peer.NodeInfo(1, 7, config_1.raft_listen, "h:1", (), True, 1, 1)
    stop_event = threading.Event()
    with bootstrap_endpoints(config_1, NodeKeys((next_key, keys.cluster), bytes(32))) as endpoints:
        seed = threading.Thread(target=reply_to_queries, args=(endpoints, info, stop_event))
        seed.start()
        try:
            replies = query_seeds(config_1, query_keys, 1_000 if key_count == 1 else round(WAIT_S * 1000))
        finally:
            stop_event.set()
            seed.join()
    assert replies == ({config_1.raft_listen: info} if key_count == 2 else {})


def test_queries_use_the_last_ip_address_while_the_resolver_hangs(tmp_path, monkeypatch):
    (config,) = make_configs(tmp_path, 1)
    query = PeerQuery(config.raft_listen.replace("127.0.0.1", "localhost"), HEADER, peer.GetNodeInfo(1))
    with (
        bootstrap_endpoints(config) as endpoints,
        zmq.Context() as context,
        closing(QuerySocket(context, config, Counter())) as queries,
    ):
        port = endpoints[PEERS]
        queries.send([query])
        assert queries.socket.poll(WAIT_S * 1000)
        queries.receive()
        assert port.socket.poll(WAIT_S * 1000)
        port.receive()
        monkeypatch.setattr("danube_raft.node.transport.peer_query.resolve_in_background", lambda *_: None)
        queries.send([query] * (MAX_QUEUED_QUERIES + 1))
        assert port.socket.poll(WAIT_S * 1000)


@pytest.mark.parametrize("later_ips", [[], ["127.0.0.2"]], ids=["DNS outage", "other result"])
def test_query_reaches_the_node_that_the_link_is_connected_to(tmp_path, monkeypatch, later_ips):
    (config,) = make_configs(tmp_path, 1)
    resolver, address = FakeResolver(monkeypatch), config.raft_listen.replace("127.0.0.1", "member")
    resolver.addresses["member"] = ["127.0.0.1"]
    with (
        bootstrap_endpoints(config) as endpoints,
        open_context() as context,
        closing(PeerLinks(context, Counter())) as links,
        closing(QuerySocket(context, config, Counter(), (), links.find_connected_ip)) as queries,
    ):
        links.send([SetPeers(((2, address),))])
        assert links.socket.poll(WAIT_S * 1000)
        links.receive()
        assert links._links[2].dealers[peer.CONTROL].socket.poll(WAIT_S * 1000, zmq.POLLOUT)
        resolver.addresses["member"] = later_ips
        queries.send([PeerQuery(address, HEADER, peer.GetNodeInfo(1))])
        assert zmq.select([endpoints[PEERS].socket, queries.socket], [], [], WAIT_S)[0] == [endpoints[PEERS].socket]
        assert links.socket.poll(WAIT_S * 1000), "an idle link must not keep queries at an outdated IP address"
