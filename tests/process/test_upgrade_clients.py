"""Clients of one version work with nodes of the other: the last release against this checkout, and the reverse."""

import json
import os
import re
import runpy
import shutil
import signal
import sys
from contextlib import closing, contextmanager
from doctest import ELLIPSIS, OutputChecker
from pathlib import Path
from types import SimpleNamespace

import pytest

from danube_raft.wire.features import NO_USER_COPIES
from danube_raft_cli.migrate.import_record import ImportRecord
from tests.process.release_scripts import COMMAND_LINE, REMEDY, run_script
from tests.support.compatibility.compatibility_fixtures import FIXTURES_DIR
from tests.support.compatibility.release import CHECKOUT, RELEASES, UPGRADE_SOURCES, load_release
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import PROCESSES, RealNode, until
from tests.support.nodes.warm_cli import run_warm
from tests.support.suite.doc_pages import Shell, run_page

pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]

ROOT = Path(__file__).parents[2]
LAST_RELEASE = list(RELEASES)[-1]
HOSTS = "host1:7750,host2:7750,host3:7750"
"""The endpoints in the pages."""
PYTHON_GUIDES = ("python.md", "recipes.md")
EMBEDDED_NODE_EXAMPLE = re.compile(r"^with Node\(.*\n(?: .*\n)+", re.MULTILINE)
"""It starts a node of this checkout, and does not use the node of the release."""
SESSION = """
$ put /config/limits '{"topics": 1000}'
OK
$ put /config/limits - --prev <<< {"topics": 2000}
OK
{"topics":1000}
$ cas /config/owner --absent b1
swapped
$ cas /config/owner b2 b3
not swapped: "b1"
exit code 1
$ get /config/ --prefix --output table
KEY             VALUE            VERSION  REVISION  LEASE
/config/limits  {"topics":2000}  2        3
/config/owner   "b1"             1        4
$ txn <<< {"compare": [{"key": "/a", "exists": false}], "then": [{"put": "/a", "value": 1}], "else": [{"get": "/a"}]}
the conditions held
put	/a	version 1
$ txn <<< {"compare": [{"key": "/a", "exists": false}], "then": [{"put": "/a", "value": 1}], "else": [{"get": "/a"}]}
the conditions did not hold
get	/a	1
exit code 1
$ ls /
/a
/config/
$ delete /config/owner
1
$ get /config/owner
error: key '/config/owner' does not exist
exit code 3
$ export /a
{"kvs":[{"key":"L2E=","create_revision":5,"mod_revision":5,"version":1,"value":"MQ=="}],"count":1}
$ import - <<< {"kvs": [{"key": "L2E=", "value": "Mg=="}]}
imported: 1
$ next-id jobs --count 5
1
$ next-id jobs
6
$ lock /locks/backup -- echo "nobody else makes a backup now"
nobody else makes a backup now
$ elect /leaders/jobs --value host1:8080 -- echo "this host leads"
this host leads
$ lease grant 30s
3
$ put /brokers/b1 ready --lease 3
OK
$ lease keep-alive 3 --once
OK
$ lease list
3	left: ... of 30 s	keys: 1
$ lease revoke 3
1
$ watch /config/ --prefix --from-revision 1 --exec 'echo "$DANUBE_RAFT_EVENT $DANUBE_RAFT_EVENT_KEY"; false'
put /config/limits
error: ...
exit code 1
$ user add broker --write /topics
broker.key is the key of user broker...
$ --key-file broker.key put /config/limits b2
error: PermissionDenied: ...
exit code 1
$ snapshot save backup.snap
file: backup.snap
...
$ members --output json
[{..."kind":"voter","is_leader":true,"reachable":true,...}]
$ digest
...
index ...: all states agree
""".lstrip()
"""What each version prints with a new node of its own; `...` stands for what differs each time.

`<<<` comes before standard input.
"""
WRITING_COMMANDS = (
    "snapshot save backup.snap",
    "bench put --total 1 --keep",
    "lock /locks/command -- true",
    "elect /leaders/command -- true",
)
READ_EVERYTHING = """
import json, os, sys
from danube_raft import Key, MetadataStore, when

def watched(watch, last):
    values = {}
    while last not in values:
        # The sample requests of the recording wrote raw values to these two keys.
        events = [event for event in watch.changes(20_000) if event.record and event.key not in ("/a", "/locks/a/3")]
        values.update({event.key: event.record.value for event in events})
    return values

endpoints = os.environ["DANUBE_RAFT_ENDPOINTS"]
with MetadataStore(endpoints) as store, store.watch("/") as from_now, store.mirror("/") as early:
    name = sys.argv[1]
    store.allocate_monotonic_id(name)
    store.set_user(name, read="/")
    with store.lock(f"/locks/{name}"), store.election(f"/leaders/{name}").campaign("host1"):
        store.put(f"/last/{name}", 1)
        early.wait(store.revision())
        listed = store.get_prefix("/")
        keys = [record.key for record in listed]
        with store.watch("/", from_revision=1) as from_start, store.mirror("/") as late:
            print(json.dumps({
                "listed": {record.key: record.value for record in listed},
                "one by one": {key: store.get(key).value for key in keys},
                "in transactions": {key: store.txn(when().then(Key(key).get()))[0].value for key in keys},
                "early mirror": {key: record.value for key, record in early.items()},
                "late mirror": {key: record.value for key, record in late.items()},
                "from start": watched(from_start, f"/last/{name}"),
                "from now": watched(from_now, f"/last/{name}"),
            }))
"""
"""Makes the store write its own records, and prints the decoded values of all keys for each way of reading them."""


@contextmanager
def shell_and_node(directory, release, node_release):
    """Yield a shell with the clients of `release`, and a node of `node_release` with keys generated by `release`."""
    client, raft = free_ports(2)
    node = RealNode(directory / "node", cluster_key_file=directory / "cluster.key")
    node.release = node_release.variables
    environment = {
        **release.variables,
        "DANUBE_RAFT_ENDPOINTS": node.endpoint,
        "DANUBE_RAFT_KEY_FILE": "admin.key",
        # For a node that a program starts.
        "DANUBE_RAFT_CLUSTER_KEY_FILE": "cluster.key",
        "DANUBE_RAFT_CLIENT_LISTEN": f"127.0.0.1:{client}",
        "DANUBE_RAFT_RAFT_LISTEN": f"127.0.0.1:{raft}",
    }
    shell = Shell(directory, {HOSTS: node.endpoint}, environment, forks_python=True)
    command = sys.executable, "-m", "danube_raft_cli", "key", "new"
    run_warm(command, timeout=60, check=True, cwd=directory, env=shell.environment)
    with node:
        with node.store(key_file=directory / "admin.key") as store:
            until(lambda: store.status()["feature_level"] == node_release.feature_level, "the feature level")
        yield shell, node


def check_clients(release, shell, snapshot_status, *pages):
    """The command line prints what the release prints, and the examples in the Python guides work."""
    session = f"{SESSION}$ snapshot status backup.snap\n{snapshot_status}\n"
    commands = re.findall(r"^\$ (.*\n)", session, re.MULTILINE)
    output = run_script(release, shell.directory, COMMAND_LINE, stdin="".join(commands), **shell.environment)
    assert OutputChecker().check_output(session, output, ELLIPSIS), output
    needs_no_host = None
    for page in pages:
        run_page(page, shell, needs_no_host)


def expect_key_count(node_release):
    """The pattern for the status of the session's snapshot. A lower level also stores a copy of the user's record."""
    return f"...keys: {5 if node_release.feature_level >= NO_USER_COPIES else 6}..."


def code_directories(node):
    """Return the source directories of a node's processes, which print their stacks on SIGUSR1."""
    # One process at a time, because concurrent stack dumps interleave within a line of the shared log.
    for count, name in enumerate(PROCESSES, 1):
        until(lambda name=name: node.child(name), f"a running {name}").send_signal(signal.SIGUSR1)
        until(lambda count=count: node.count_in_log(r" in _run_module_as_main\n") == count, f"the stack of {name}")
    return set(re.findall(r'File "(.*)/danube_raft/', node.log_path.read_text()))


@pytest.mark.parametrize("version", UPGRADE_SOURCES)
def test_clients_of_last_release_work_with_current_node(version, tmp_path):
    old_release = load_release(version)
    with shell_and_node(tmp_path, old_release, CHECKOUT) as (shell, node):
        modules = "import danube_raft, danube_raft_cli; print(danube_raft.__path__, danube_raft_cli.__path__)"
        assert shell.run("Python", sys.executable, "-c", modules).count(old_release.variables["PYTHONPATH"]) == 2
        assert code_directories(node) == {str(ROOT)}
        docs = Path(old_release.variables["PYTHONPATH"]) / "docs"
        # A snapshot file of a higher feature level is the only thing that old clients cannot use.
        rejection = f"error: ...{REMEDY}...\nexit code ..."
        snapshot_status = (
            rejection if old_release.feature_level < CHECKOUT.feature_level else expect_key_count(CHECKOUT)
        )
        check_clients(old_release, shell, snapshot_status, docs / "build/python.md")
        check_req_example(docs.parent / "examples/req_client.py", shell, node)


@pytest.mark.parametrize("version", UPGRADE_SOURCES)
def test_current_clients_work_with_node_of_last_release(version, tmp_path, warm_cli):
    old_release = load_release(version)
    with shell_and_node(tmp_path, CHECKOUT, old_release) as (shell, node):
        assert code_directories(node) == {old_release.variables["PYTHONPATH"]}
        for name in PYTHON_GUIDES:
            text = (ROOT / "docs/build" / name).read_text()
            for level in range(old_release.feature_level + 1, CHECKOUT.feature_level + 1):
                text = text.replace(f"```python with feature level {level}", "```python not run: needs a later node")
            (tmp_path / name).write_text(EMBEDDED_NODE_EXAMPLE.sub("", text))
        check_clients(CHECKOUT, shell, expect_key_count(old_release), *(tmp_path / name for name in PYTHON_GUIDES))
        check_restore_of_leased_key(shell, node, warm_cli)
        check_req_example(ROOT / "examples/req_client.py", shell, node)


def check_req_example(path, shell, node):
    command = sys.executable, "-m", "danube_raft_cli", "key", "show", "--zmq", "--output", "json"
    curve = json.loads(shell.run("the access key", *command))
    with closing(runpy.run_path(str(path))["Client"]([node.endpoint], curve)) as client:
        changes = client.watch("/req/", client.read("/req/")[1])
        for value in (b"1", b"2"):
            client.call("put", "/req/a", value)
            assert next(changes) == (0, "/req/a", value)


def check_restore_of_leased_key(shell, node, warm_cli):
    with node.store(key_file=shell.directory / "admin.key") as store:
        lease = store.lease_grant(600_000)
        revision = store.put("/leased", "good", lease=lease).revision
        store.put("/leased", "bad", lease=lease)
        shell.run("the restore", warm_cli.path, "restore", "/leased", "--revision", str(revision), "--yes")
        record = store.get("/leased", consistency="linearizable")
    assert (record.value, record.lease) == ("good", lease)


@pytest.mark.parametrize("data", ["new", "0.2.0"])
def test_clients_of_last_release_read_watch_and_mirror_every_key(data, tmp_path, warm_cli):
    """Every record that the store or its commands write is JSON. The data of 0.2.0 has an empty counter mark."""
    keys = ClusterKeys(tmp_path / "cluster.key")
    admin = str(keys.write_admin(tmp_path / "admin.key"))
    node = RealNode(tmp_path / "node", cluster_key_file=keys.path, backup_dir=tmp_path / "backups")
    if data != "new":
        shutil.copytree(FIXTURES_DIR / data / "node", node.data_dir)
    client = {"DANUBE_RAFT_ENDPOINTS": node.endpoint, "DANUBE_RAFT_KEY_FILE": admin}
    with node, node.store(key_file=admin, raw=True) as store:
        store.digest()
        until(lambda: store.status()["feature_level"] == CHECKOUT.feature_level, "the feature level")
        if data == "new":
            store.allocate_monotonic_id("recorded")
        else:
            assert store.delete("/a"), "the recording has a raw value there"
        ImportRecord(SimpleNamespace(cluster_id=lambda: 1, revision=lambda: 1, servers=["etcd:2379"]), store)
        for command in WRITING_COMMANDS:
            warm_cli.run(*command.split(), check=True, env=os.environ | client, cwd=tmp_path)
        views = json.loads(run_script(load_release(LAST_RELEASE), tmp_path, READ_EVERYTHING, "old", **client))
        listed, from_now, from_start = views["listed"], views.pop("from now"), views.pop("from start")
        assert views == dict.fromkeys(views, listed)
        assert listed.items() <= from_start.items()
        assert from_now.items() <= listed.items()
        assert {"/danube-raft/counters/old", "/danube-raft/users/old"} <= from_now.keys()
        assert {"/danube-raft/counters/recorded", "/danube-raft/imports/1"} <= listed.keys()
