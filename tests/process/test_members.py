"""Real nodes join a cluster, leave it and return, while clients write.

Lost disks, new addresses and transfers are cases of test_cluster_faults.py.
"""

import json
import shlex
import shutil
from contextlib import closing
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from history import History
from history_checks import check_history
from ports import free_ports
from real_cluster import RealCluster
from real_node import WAIT_S, until

from danube_raft import MetadataStore
from danube_raft.errors import Rejected

# The timeout uses a signal, so that a test that times out still stops its nodes.
pytestmark = [pytest.mark.process, pytest.mark.timeout(300, method="signal")]

CHANGE_MS = 30_000
REMOVED_EXIT_CODE = 17


def enable_http(*nodes):
    """Give each node an HTTP port from its next start on."""
    for node, port in zip(nodes, free_ports(len(nodes)), strict=True):
        node.environment["DANUBE_RAFT_HEALTH_LISTEN"] = f"127.0.0.1:{port}"


def unready_reasons(node):
    """Return why the node is not ready; empty if it is ready or does not respond yet."""
    try:
        with urlopen(f"http://{node.environment['DANUBE_RAFT_HEALTH_LISTEN']}/ready", timeout=WAIT_S):
            return ""
    except HTTPError as error:
        with error:
            return " ".join(json.load(error)["reasons"])
    except OSError:
        return ""


def assert_exits_as_removed(node):
    assert node.process.wait(WAIT_S) == REMOVED_EXIT_CODE, node.log_path.read_text()
    assert "it logs the command that adds it" in node.log_path.read_text().splitlines()[-1]


def test_cluster_grows_to_five_and_shrinks_under_load(tmp_path):
    with closing(RealCluster(tmp_path, 5)) as cluster:
        one, two, three, four, five = cluster.nodes
        seeds, one.arguments = one.arguments, ()
        enable_http(two)
        one.start()
        two.spawn()
        three.spawn()
        advice = until(lambda: "members add" in (reason := unready_reasons(two)) and reason, "the command that adds it")
        command = advice[advice.index("danube-raft members add") :]
        assert two.count_in_log(command)
        with one.store(timeout_ms=CHANGE_MS) as store:
            with pytest.raises(Rejected, match=r"was started without seed nodes.*Restart it with --seed-nodes"):
                store.add_member(two.raft_endpoint)
            one.stop()
            one.arguments = seeds
            one.start()

            history = History("members", cluster.endpoints, permanent_endpoints=[one.endpoint])
            try:
                history.start()
                result = two.run(*shlex.split(command)[1:])
                assert "is a voter now" in result.stdout, result
                store.add_member(three.raft_endpoint)
                two.await_ready()
                three.await_ready()
                cluster.await_voters([one, two, three])

                for node in (four, five):
                    node.arguments = (*seeds, "--join")
                cluster.restart(four, five)
                cluster.await_voters(cluster.nodes)

                store.transfer_leadership(five.raft_endpoint)
                for node in (five, four, three, two):
                    store.remove_member(node.raft_endpoint)
                    assert_exits_as_removed(node)
                cluster.await_voters([one])
                history.finish()
            finally:
                history.close()
            check_history(history)
            assert history.errors() == []

            two.spawn()
            assert_exits_as_removed(two)
            shutil.rmtree(two.data_dir)
            two.arguments = (*seeds, "--join")
            two.start()
            cluster.await_voters([one, two])
            assert [change.action for change in store.member_history()].count("removed") == 4


def test_node_with_seed_in_another_cluster_is_not_ready(tmp_path):
    with closing(RealCluster(tmp_path, 2)) as cluster:
        one, two = cluster.nodes
        seeds, one.arguments, two.arguments = one.arguments, (), ()
        enable_http(two)
        cluster.restart(one, two)
        assert not unready_reasons(two)
        two.stop()
        two.arguments = seeds
        two.start()
        reason = until(lambda: unready_reasons(two), "the other cluster to be noticed")
        assert f"the seed node {one.raft_endpoint} belongs to another cluster" in reason
        with MetadataStore(two.endpoint) as store:
            store.put("/still", "served")
