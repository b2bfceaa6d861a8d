"""The bootstrap phase over real sockets: late links, malformed frames, and releasing the port afterwards."""

import socket
import threading
from dataclasses import replace

import pytest
import zmq
from cluster_keys import ClusterKeys
from ports import free_ports

from danube_raft.config import Config
from danube_raft.errors import ConfigInvalid, PortInUse
from danube_raft.node.handler import AUTHENTICATOR, PEERS, FromPeer, SendFailed, ToPeer
from danube_raft.node.start import ensure_cluster, locked_data_dir
from danube_raft.node.transport.peer_probe import probe_seeds
from danube_raft.node.transport.peers import bootstrap_endpoints
from danube_raft.wire import peer
from danube_raft.wire.credentials import ClusterKey, NodeKeys
from danube_raft.wire.entry import FoundingRecord

WAIT_S = 20.0
HEADER = peer.Header(0, 1, 0, 0, 0)


def configs(directory, count):
    ports = free_ports(count)
    seeds = tuple(f"127.0.0.1:{port}" for port in ports)
    return [
        replace(Config(), data_dir=str(directory / f"n{n}"), raft_listen=seed, seed_nodes=seeds)
        for n, seed in enumerate(seeds)
    ]


def test_a_question_is_answered_on_the_link_that_asked_and_the_rest_is_refused(tmp_path):
    one, two = configs(tmp_path, 2)
    edge = f"seed:{two.raft_listen}"
    with bootstrap_endpoints(one) as mine:
        assert set(mine) == {PEERS, edge}
        link = mine[edge]
        question = ToPeer(HEADER, peer.GetNodeInfo(7))
        assert link.send([question]) == [SendFailed(*question)]
        with bootstrap_endpoints(two) as theirs:
            port = theirs[PEERS]
            assert link.socket.poll(WAIT_S * 1000, zmq.POLLOUT)
            assert link.send([question]) == []
            assert port.socket.poll(WAIT_S * 1000)
            (asked,) = port.receive()
            assert asked[1:3] == question
            answer = peer.PrepareInitReply(True, "", 5)
            port.send([(asked.envelope, b"\xc1"), (asked.envelope, peer.pack(HEADER, answer))])
            assert link.socket.poll(WAIT_S * 1000)
            assert link.receive() == ()
            assert link.socket.poll(WAIT_S * 1000)
            assert link.receive() == (FromPeer((), HEADER, answer),)
            assert link.receive() is None


def test_the_port_is_free_as_soon_as_the_phase_is_over(tmp_path):
    one, two = configs(tmp_path, 2)
    host, port = one.raft_listen.split(":")
    for _ in range(20):
        with bootstrap_endpoints(one), bootstrap_endpoints(two) as theirs:
            link = theirs[f"seed:{one.raft_listen}"]
            assert link.socket.poll(WAIT_S * 1000, zmq.POLLOUT)
            with pytest.raises(PortInUse), bootstrap_endpoints(one):
                pass
        with socket.socket() as probe:
            # Like any server. A socket that is still listening blocks the bind regardless.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, int(port)))
            probe.listen()


def test_a_seed_that_is_no_address_is_one_error_and_leaves_nothing_open(tmp_path):
    (one,) = configs(tmp_path, 1)
    bad = replace(one, seed_nodes=(one.raft_listen, "no host:1"))
    for _ in range(2):
        with (
            pytest.raises(ConfigInvalid, match="seed_nodes = 'no host:1': cannot connect"),
            bootstrap_endpoints(bad),
        ):
            pass


class Waiting:
    """`ensure_cluster` in a thread, as the supervisor runs it."""

    def __init__(self, config):
        self._stop, self._stopped = socket.socketpair()
        self.result = None
        self.found = (0, None)
        self._config = config
        self.thread = threading.Thread(target=self._run)
        self.thread.start()

    def _run(self):
        with locked_data_dir(self._config, inheritable=False) as data_dir:
            self.result = ensure_cluster(self._config, data_dir, (self._stopped.fileno(),))
            identity = data_dir.identity()
            self.found = (identity.cluster_id, data_dir.founding())

    def end(self, *, stop):
        if stop:
            self._stop.close()
        self.thread.join(WAIT_S)
        assert not self.thread.is_alive()
        self._stop.close()
        self._stopped.close()


def test_a_stop_ends_the_wait_at_once_and_a_promise_binds_the_next_start(tmp_path):
    one, _ = configs(tmp_path, 2)
    waiting = Waiting(one)
    waiting.end(stop=True)
    assert (waiting.result, waiting.found) == (False, (0, None))
    with locked_data_dir(one, inheritable=False) as data_dir:
        data_dir.promise(FoundingRecord(77, 5, b"\x93\x90\x90\x90", 1))
        alone = replace(one, seed_nodes=())
        with pytest.raises(ConfigInvalid, match="has already agreed to join cluster 77: start it with its seed_nodes"):
            ensure_cluster(alone, data_dir, ())


def test_a_node_that_belongs_to_a_cluster_starts_whatever_its_seeds_are(tmp_path):
    (one,) = configs(tmp_path, 1)
    waiting = Waiting(one)
    waiting.end(stop=False)
    assert waiting.result
    cluster_id, founding = waiting.found
    assert founding.cluster_id == cluster_id > 0
    with locked_data_dir(one, inheritable=False) as data_dir:
        for seeds in ((), ("a:1",)):
            assert ensure_cluster(replace(one, seed_nodes=seeds), data_dir, ())
        identity = data_dir.identity()
        assert identity.cluster_id == cluster_id


def answer_all(endpoints, reply, enough):
    """Reply to every probe that arrives at the Raft port while the test runs."""
    authenticator, port = endpoints[AUTHENTICATOR], endpoints[PEERS]
    while not enough.is_set():
        zmq.select([authenticator.socket, port.socket], [], [], 0.02)
        authenticator.receive()
        for item in port.receive() or ():
            port.send([(item.envelope, peer.pack(HEADER, reply))])


@pytest.mark.parametrize("held", [1, 2])
def test_with_keys_a_seed_answers_whoever_knows_one_of_them(tmp_path, held):
    """During a cluster key rotation, a seed may already use the next key."""
    keys = ClusterKeys(tmp_path / "cluster.key")
    after = ClusterKey(bytes(32), keys.cluster.admin)
    ours = (keys.cluster, after)[:held]
    (one,) = configs(tmp_path, 1)
    info = peer.NodeInfo(1, 7, one.raft_listen, "h:1", (), True, 1, 1)
    enough = threading.Event()
    with bootstrap_endpoints(one, NodeKeys((after, keys.cluster), bytes(32))) as endpoints:
        seed = threading.Thread(target=answer_all, args=(endpoints, info, enough))
        seed.start()
        try:
            found = probe_seeds(one, ours, 1_000 if held == 1 else round(WAIT_S * 1000))
        finally:
            enough.set()
            seed.join()
    assert found == ({one.raft_listen: info} if held == 2 else {})
