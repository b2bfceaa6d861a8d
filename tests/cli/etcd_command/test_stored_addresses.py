"""Set-ups in which a real etcd is healthy although its flags are stale, missing or oddly spelled, and moves."""

import os
import shutil
import signal

import psutil
import pytest

from danube_raft.net import can_bind_ipv6
from danube_raft_cli.etcd_command.options import parse_command_line
from danube_raft_cli.etcd_command.translation import build_config
from tests.support.credentials.peer_ca import PeerCa
from tests.support.etcd.hosts import DANUBE_RAFT, Hosts, format_flags
from tests.support.etcd.real_etcd_versions import ETCD_VERSIONS, etcd_program
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import START_S, until
from tests.support.suite.skip_policy import NO_IPV6

pytestmark = pytest.mark.process

SCHEMES = ["http", "https"]


def create_hosts(directory, count, scheme="http", advertised_host="127.0.0.1", listen_host="127.0.0.1", zeros=""):
    hosts = Hosts(directory, count, scheme)
    if scheme == "https":
        files = PeerCa(directory / "ca").issue("peer", "DNS:localhost,IP:127.0.0.1,IP:::1").values()
    for host in hosts:
        host.peer_url = f"{scheme}://{advertised_host}:{zeros}{host.peer_port}"
        host.flags["listen-peer-urls"] = f"{scheme}://{listen_host}:{host.peer_port}"
        if scheme == "https":
            host.use_certificate(*files, "peer-")
    hosts.apply_names_and_peer_urls()
    return hosts


def remove_initial_flags(hosts):
    for host in hosts:
        host.flags = {name: value for name, value in host.flags.items() if not name.startswith("initial-")}


def read_member_id(host):
    return host.read_state()[1]


def update_peer_url(host, member_id, through):
    """Give the member a new port. It listens there after its next start."""
    host.peer_url = f"{host.peer_url.rpartition(':')[0]}:{free_ports(1)[0]}"
    through.call("cluster/member/update", ID=member_id, peerURLs=[host.peer_url])
    host.flags["listen-peer-urls"] = host.peer_url


def restart(host, *program):
    host.stop()
    host.start(*program)
    host.await_serving()


def assert_healthy(hosts):
    for host in hosts:
        host.put("key", host.name)
        assert sorted(member["peerURLs"] for member in host.list_members()) == sorted([h.peer_url] for h in hosts)


def resolve_addresses(host):
    config = build_config(parse_command_line(format_flags(host.flags)))
    return config.etcd_peer_urls, len(config.seed_nodes)


@pytest.mark.parametrize(
    ("version", "scheme"),
    [(ETCD_VERSIONS[-1], "http"), *(pytest.param(v, "https", marks=pytest.mark.nightly) for v in ETCD_VERSIONS)],
)
def test_stored_urls_win_over_stale_and_missing_flags(tmp_path, version, scheme):
    with create_hosts(tmp_path, 2, scheme) as hosts:
        hosts.run(etcd_program(version))
        update_peer_url(hosts[0], read_member_id(hosts[0]), through=hosts[0])
        remove_initial_flags(hosts[1:])
        restart(hosts[0], etcd_program(version))
        assert_healthy(hosts)
        assert [resolve_addresses(host) for host in hosts] == [(host.peer_url, 2) for host in hosts]
        hosts.stop()
        hosts.run(*DANUBE_RAFT)
        assert_healthy(hosts)
        restart(hosts[1], *DANUBE_RAFT)
        assert_healthy(hosts)
        assert [resolve_addresses(host) for host in hosts] == [(host.peer_url, 2) for host in hosts]


def test_flags_win_over_the_bootstrap_addresses_after_the_log_is_lost(tmp_path):
    with create_hosts(tmp_path, 2) as hosts:
        hosts.run(*DANUBE_RAFT)
    host = hosts[0]
    old_url = host.peer_url
    new_url, other_url = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    host.flags["listen-peer-urls"] = host.flags["initial-advertise-peer-urls"] = new_url
    host.flags["initial-cluster"] = f"{host.name}={new_url},other={other_url}"
    assert resolve_addresses(host) == (old_url, 2)
    shutil.rmtree(host.data_dir / "member/danube-raft/log")
    assert resolve_addresses(host) == (new_url, 3)


@pytest.mark.nightly
@pytest.mark.parametrize("scheme", SCHEMES)
def test_member_update_moves_a_node_in_any_order(tmp_path, scheme):
    with create_hosts(tmp_path, 3, scheme) as hosts:
        hosts.run(*DANUBE_RAFT)
        ids = [read_member_id(host) for host in hosts]
        remove_initial_flags(hosts[1:])

        update_peer_url(hosts[0], ids[0], through=hosts[0])
        assert_healthy(hosts)
        restart(hosts[0], *DANUBE_RAFT)
        assert_healthy(hosts)

        hosts[1].stop()
        update_peer_url(hosts[1], ids[1], through=hosts[0])
        restart(hosts[1], *DANUBE_RAFT)
        assert_healthy(hosts)
        # The supervisor restarts its processes with the address that the node had at its start.
        children = psutil.Process(hosts[1].process.pid).children(recursive=True)
        for child in children:
            os.kill(child.pid, signal.SIGKILL)
        until(lambda: hosts[1].log.count("because its peer URLs were updated") == 2, "the restart", START_S)
        assert_healthy(hosts)

        for host, member_id in zip(hosts, ids, strict=True):
            update_peer_url(host, member_id, through=hosts[0])
        assert_healthy(hosts)
        hosts.stop()
        hosts.run(*DANUBE_RAFT)
        assert_healthy(hosts)
        assert [read_member_id(host) for host in hosts] == ids


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("scheme", "advertised_host", "listen_host", "zeros"),
    [
        ("https", "LocalHost", "127.0.0.1", ""),
        ("https", "localhost", "127.0.0.1", "0"),
        ("http", "[::1]", "0.0.0.0", ""),
        ("https", "[0:0::0001]", "[::0]", ""),
        ("https", "[::FFFF:127.0.0.1]", "[::ffff:127.0.0.1]", ""),
    ],
)
def test_swap_works_with_any_spelling(tmp_path, scheme, advertised_host, listen_host, zeros):
    if advertised_host.startswith("[") and not can_bind_ipv6("::1"):
        pytest.skip(NO_IPV6)
    with create_hosts(tmp_path, 2, scheme, advertised_host, listen_host, zeros) as hosts:
        hosts.run(etcd_program(ETCD_VERSIONS[-1]))
        assert_healthy(hosts)
        hosts.stop()
        hosts.run(*DANUBE_RAFT)
        assert_healthy(hosts)


def add_unreachable_first_url(host):
    """Nothing listens at the new URL, and no certificate is valid for it."""
    urls = [host.peer_url.replace("127.0.0.1", "127.0.0.10"), host.peer_url]
    host.flags["initial-advertise-peer-urls"] = ",".join(urls)
    return urls


@pytest.mark.nightly
@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("is_swap", [True, False])
def test_cluster_works_although_no_first_url_does(tmp_path, scheme, is_swap):
    with create_hosts(tmp_path, 3, scheme) as hosts:
        urls = {host.name: add_unreachable_first_url(host) for host in hosts}
        for host in hosts:
            host.flags["initial-cluster"] = ",".join(f"{name}={url}" for name in urls for url in urls[name])

        def assert_serving():
            for host in hosts:
                host.put("key", host.name)
                assert {member["name"]: member["peerURLs"] for member in host.list_members()} == urls

        if is_swap:
            hosts.run(etcd_program(ETCD_VERSIONS[-1]))
            assert_serving()
            hosts.stop()
        hosts.run(*DANUBE_RAFT)
        assert_serving()

        first, _, replaced = hosts
        member_id = read_member_id(replaced)
        replaced.stop()
        shutil.rmtree(replaced.data_dir)
        first.call("cluster/member/remove", ID=member_id)
        first.call("cluster/member/add", peerURLs=urls[replaced.name])
        replaced.flags["initial-cluster-state"] = "existing"
        restart(replaced, *DANUBE_RAFT)
        until(lambda: all(member.get("name") for member in first.list_members()), "the new member", START_S)
        assert_serving()

        hosts.stop()
        remove_initial_flags(hosts)
        for host in hosts:
            (host.data_dir / "cluster.key").unlink(missing_ok=True)
        hosts.run(*DANUBE_RAFT)
        assert_serving()
