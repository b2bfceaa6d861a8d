"""Follows the guides under a real systemd, with Debian's etcd package. `scripts/nightly launchers` runs these tests."""

import json
import re
import textwrap
import time
from pathlib import Path

import pytest

from tests.cli.etcd_command.launchers.debian_host import boot_hosts
from tests.support.nodes.real_node import until

pytestmark = [pytest.mark.nightly, pytest.mark.process]

GUIDES = Path(__file__).parents[4] / "docs"
DATA_DIR = "/var/lib/etcd/default"
START_TIMEOUT_S = 15
"""Replaces systemd's 90 s, so that the test need not wait as long."""
CHECK = "danube-raft-etcd --check"
REMEDY = "add the line SystemCallFilter=sched_setscheduler"
HARDENING = """\
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX
ProcSubset=pid
ProtectProc=invisible
ProtectSystem=strict
ReadWritePaths=/var/lib/etcd
ProtectHome=yes
PrivateTmp=yes
PrivateDevices=yes
PrivateIPC=yes
PrivateUsers=yes
ProtectClock=yes
ProtectControlGroups=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
NoNewPrivileges=yes
CapabilityBoundingSet=
LockPersonality=yes
MemoryDenyWriteExecute=yes
RemoveIPC=yes
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
UMask=0077
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallFilter=~@privileged @resources
"""


def guide_block(text, guide="from-etcd/move.md"):
    """The only code block of the guide that contains `text`. The hosts have no sudo, and run everything as root."""
    blocks = re.findall(r"^ *```\w[^\n]*\n(.*?)^ *```$", (GUIDES / guide).read_text(), re.DOTALL | re.MULTILINE)
    (block,) = (block for block in blocks if text in block)
    return textwrap.dedent(block).replace("sudo ", "")


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """Holds /opt of all hosts, with the installed package."""
    directory = tmp_path_factory.mktemp("systemd")
    with boot_hosts(directory, 1) as (host,):
        host.run(guide_block("-m venv").replace("/path/to/", ""))
        assert "danube-raft" in host.run(guide_block("danube-raft-etcd --version"))
    return directory


def configure_etcd(hosts, directives):
    """Start a cluster of Debian's etcd. Returns the variables that the guide's commands need on each host."""
    peer_urls = {f"host{number}": f"http://127.0.0.{number}:2380" for number in range(1, len(hosts) + 1)}
    initial_cluster = ",".join(f"{name}={url}" for name, url in peer_urls.items())
    variables_by_host = {}
    for host, (name, peer_url) in zip(hosts, peer_urls.items(), strict=True):
        client_url = peer_url.replace("2380", "2379")
        host.write(
            "/etc/default/etcd",
            f"ETCD_NAME={name}\nETCD_INITIAL_CLUSTER={initial_cluster}\n"
            f"ETCD_LISTEN_PEER_URLS={peer_url}\nETCD_INITIAL_ADVERTISE_PEER_URLS={peer_url}\n"
            f"ETCD_LISTEN_CLIENT_URLS={client_url}\nETCD_ADVERTISE_CLIENT_URLS={client_url}\n",
        )
        set_directives(host, directives)
        host.run("systemctl start --no-block etcd")
        variables_by_host[host] = {
            "DATA_DIR": DATA_DIR,
            "NAME": name,
            "PEER_URL": peer_url,
            "INITIAL_CLUSTER": initial_cluster,
            "TOKEN": "etcd-cluster",
            "ETCDCTL_ENDPOINTS": client_url,
        }
    for host in hosts:
        host.await_state("etcd", "active")
    return variables_by_host


def set_directives(host, directives):
    host.write("/etc/systemd/system/etcd.service.d/test.conf", f"[Service]\n{directives}")
    host.run("systemctl daemon-reload")


def fetch(host, url):
    return host.run(f"python3 -c 'import urllib.request as r; print(r.urlopen(\"{url}\").read().decode())'")


def start_etcd_again(hosts):
    for host in hosts:
        host.run(guide_block("--rename --remove"))
        host.run("systemctl start --no-block etcd")
    for host in hosts:
        host.await_state("etcd", "active")
        assert "danube-raft" not in host.run("etcd --version")


def test_hardened_cluster_swaps_and_returns_with_new_writes(directory):
    with boot_hosts(directory, 2) as hosts:
        first, second = hosts
        directives = f"{HARDENING}SystemCallFilter=sched_setscheduler\nTimeoutStartSec={START_TIMEOUT_S}\n"
        variables = configure_etcd(hosts, directives)
        first.run("etcdctl put before 1")
        members = first.run("etcdctl member list")
        for host in hosts:
            assert "found no obstacle" in host.run(guide_block(CHECK))
        for host in hosts:
            host.run("systemctl stop etcd")

        first.run(guide_block("--rename --add"))
        deadline = time.monotonic() + START_TIMEOUT_S + 3
        until(lambda: time.monotonic() > deadline, "the start timeout has passed")
        status = first.run("systemctl status --full --lines 0 etcd", check=False)
        assert re.search(r"Status: .*waiting for .*host2", status), first.journal()
        assert (first.show("etcd", "ActiveState"), first.show("etcd", "NRestarts")) == ("activating", "0")
        second.run(guide_block("--rename --add"))
        for host in hosts:
            host.await_state("etcd", "active")

        assert first.run("etcdctl member list") == members
        assert len(json.loads(first.run("etcdctl endpoint status --cluster --write-out json"))) == 2
        first.run("etcdctl put after 2")
        first.run(guide_block(" doctor "))
        assert 'process_cpu_seconds_total{process="kv-server"}' in fetch(first, "http://127.0.0.1:2379/metrics")
        second.run("systemctl restart etcd")

        first.run(guide_block("etcdctl snapshot save back.db"))
        first.run("cp --preserve back.db /opt")
        second.run("mv /opt/back.db .")
        for host in hosts:
            assert not re.search(r"Traceback|restarting (it|the core)", host.journal())
            host.run("systemctl stop etcd")
            assert host.show("etcd", "Result") == "success"
        for host in hosts:
            host.run(guide_block("snapshot restore").replace("etcdutl", "etcdctl"), **variables[host])
        start_etcd_again(hosts)
        assert second.run("etcdctl get --prefix ''", **variables[second]).split() == ["after", "2", "before", "1"]


def test_member_with_debians_defaults_swaps_and_returns_without_writes(directory):
    with boot_hosts(directory, 1) as (host,):
        host.run("systemctl start etcd; etcdctl put before 1")
        assert "found no obstacle" in host.run(guide_block(CHECK))
        host.run("systemctl stop etcd")
        host.run(guide_block("--rename --add"))
        host.await_state("etcd", "active")
        assert re.findall(r"\b\d+\b", host.run(guide_block("grep revision"), DATA_DIR=DATA_DIR)) == ["2", "2"]
        host.run("systemctl stop etcd")
        host.run(guide_block("FENCE="), DATA_DIR=DATA_DIR)
        start_etcd_again([host])
        assert host.run("etcdctl get before --print-value-only") == "1"


@pytest.mark.parametrize(
    "directives",
    [HARDENING, "SystemCallFilter=~@privileged @resources\nSystemCallErrorNumber=EPERM\n"],
    ids=["kill", "fail"],
)
def test_denied_system_call_is_named_before_data_changes(directory, directives):
    with boot_hosts(directory, 1) as (host,):
        configure_etcd([host], directives)
        assert re.search(f"obstacle: etcd.service: .*{REMEDY}", host.run(guide_block(CHECK), check=False))
        host.run("systemctl stop etcd")
        list_files = f"find {DATA_DIR} -type f -exec sha256sum {{}} +"
        files = host.run(list_files)
        host.run(guide_block("--rename --add"))
        host.await_state("etcd", "failed")
        until(lambda: REMEDY in host.journal(), "the error is logged")
        assert host.run(list_files) == files
        set_directives(host, f"{directives}SystemCallFilter=sched_setscheduler\n")
        host.run("systemctl start etcd")


def test_documented_unit_serves_takes_backups_and_restarts_processes(directory):
    with boot_hosts(directory, 1) as (host,):
        host.run(guide_block("useradd", "operate/deploy.md"))
        host.run("/opt/danube-raft/bin/danube-raft key new")
        host.run(guide_block("install -m 0400", "operate/deploy.md"))
        host.run("install -d -o danube-raft /mnt/backups/danube-raft")
        settings = guide_block("seed_nodes:", "operate/deploy.md").replace(", host2:7650, host3:7650", "")
        settings += "etcd_listen: 127.0.0.1:2379\nbackup_dir: /mnt/backups/danube-raft\n"
        host.write("/etc/danube-raft.yaml", settings)
        host.write("/etc/systemd/system/danube-raft.service", guide_block("[Service]", "operate/deploy.md"))
        host.run(guide_block("systemctl enable", "operate/deploy.md"))
        host.await_state("danube-raft", "active")
        client = "DANUBE_RAFT_KEY_FILE=admin.key /opt/danube-raft/bin/danube-raft"
        host.run(f"{client} put /a 1")
        until(lambda: host.run("find /mnt/backups -name '*.snap'"), "the first backup", 90)
        host.run(f"kill -KILL {re.search(r'kv-server=([0-9]+)', host.journal())[1]}")
        until(lambda: host.journal().count("ready log-writer=") == 2, "the restart")
        assert "1" in host.run(f"{client} get /a")
        host.run("systemd-analyze security --threshold 20 danube-raft")
        assert host.show("danube-raft", "NRestarts") == "0"
        host.run("systemctl stop danube-raft")
        assert host.show("danube-raft", "Result") == "success"
