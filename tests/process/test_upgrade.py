"""Compatibility of each release with this checkout.

The tests cover clients of one version with nodes of the other, mixed clusters, and a rolling upgrade of a cluster with
users under load. `scripts/bench upgrade` replaces more nodes.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from doctest import ELLIPSIS, OutputChecker
from pathlib import Path
from threading import Event
from types import SimpleNamespace

import pytest
from cluster_keys import ClusterKeys
from compatibility_fixtures import FIXTURES_DIR
from ports import free_ports
from real_cluster import RealCluster
from real_node import PROCESSES, START_S, RealNode, until
from release import CHECKOUT, OLDEST_AND_NEWEST, RELEASES, load_release
from seeds import is_long_run

from danube_raft import Key, MetadataStore, Prefix, when
from danube_raft.client.core.operation import Request
from danube_raft.errors import (
    InvalidArgument,
    NewerFormat,
    PermissionDenied,
    Rejected,
    RequestTooLarge,
    Uncertain,
)
from danube_raft.wire import limits
from danube_raft.wire.limits import FIRST_NEGATIVE_LEASE_ID
from danube_raft_cli.migrate.import_record import ImportRecord
from tests.bench.upgrade import (
    await_level,
    check_digests,
    check_downgrade_rejected,
    check_ids,
    hold_level,
    raise_level,
    reach_level,
    released_cluster,
    replace_node,
    run_under_client_load,
)
from tests.process import permission_matrix
from tests.test_readme import Shell, run_page

pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]

ROOT = Path(__file__).parents[2]
HOSTS = "host1:7750,host2:7750,host3:7750"
"""The endpoints in the pages."""
PYTHON_GUIDES = ("python.md", "python-recipes.md", "python-testing.md", "python-porting.md")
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
"""What every release prints with a new node of its own; `...` stands for what differs each time.

`<<<` comes before standard input.
"""
USERS = """
$ user add broker --write /größe --write /locks --write /counters
broker.key is the key of user broker...
$ user add guest --read /tor
guest.key is the key of user guest...
$ user add greedy --write '/users*'
greedy.key is the key of user greedy...
$ user add all --write '*'
all.key is the key of user all...
$ put /tor/é '["ü"]'
OK
""".lstrip()
STAGE_SESSION = """
$ --key-file broker.key put /größe/STAGE '{"é": 1}'
OK
$ --key-file broker.key get /größe/STAGE --consistency linearizable
{"é":1}
$ --key-file broker.key next-id zähler
NUMBER
$ --key-file broker.key lock /locks/größe -- echo mine
mine
$ --key-file broker.key put /tor/é 1
error: PermissionDenied: ...
exit code 1
$ --key-file guest.key get /tor/é
["ü"]
$ --key-file guest.key get /größe/STAGE
error: PermissionDenied: ...
exit code 1
$ user add STAGE --read /tor/STAGE
STAGE.key is the key of user STAGE...
$ user set STAGE --read /tor
$ --key-file STAGE.key get /tor/é
["ü"]
$ user list --output json
{..."STAGE":{"admin":false,..."read":["/tor"]...
$ digest
...
index ...: all states agree
""".lstrip()
"""What the command line of every release prints at each stage; `...` stands for what differs."""
ADMIN_RECORD = {"admin": True, "keys": {}, "read": ["*"], "write": ["*"]}
FORBIDDEN_CALLS = (
    lambda store: store.get("/größe/STAGE"),
    lambda store: store.get_prefix("/"),
    lambda store: store.put("/tor/é", 1),
    lambda store: store.txn(when(Key("/größe/first").is_absent()).then(Key("/größe/first").put(1))),
    lambda store: store.allocate_monotonic_id("zähler"),
    lambda store: store.set_user("guest", write=["*"]),
)
LARGE_READ = when().then(Key("/visited").put(True), Prefix("/many/").get())
ALARM = Request("alarm", (1, "nospace", False), tuple)
"""Only the etcd port sends this operation, so the client has no method for it."""
REMEDY = "use the version that the other nodes run"
DOWNGRADE_REMEDIES = (REMEDY, "start the version of danube-raft that wrote it, or a later one")
"""An old release rejects either a log entry or, if the node has taken a snapshot since, that snapshot."""
CHANGE_MS = 60_000
BUSY_TIMEOUT_MS = 30_000
"""The request timeout while nodes restart under load. An election on a busy machine can outlast the default."""
INTRUDER_PAUSE_S = 3.0
"""The pause between two rounds of an intruder."""
CLIENT_VARIABLES = {"UPGRADE_TIME_SCALE": "4", "UPGRADE_PAUSE_S": "0.05" if is_long_run() else "1.5"}
"""The cost of the load grows with the duration of the test, and so with the load on the machine."""
COMMAND_LINE = """
import functools, io, shlex, sys
import danube_raft_cli.main
from danube_raft_cli.main import main

danube_raft_cli.main.get_command = functools.cache(danube_raft_cli.main.get_command)
sys.stderr = sys.stdout
for line in sys.stdin.read().splitlines():
    print("$", line, flush=True)
    command, _, text = line.partition(" <<< ")
    sys.stdin = io.TextIOWrapper(io.BytesIO(text.encode()))
    try:
        main(shlex.split(command))
    except SystemExit as end:
        if end.code:
            print("exit code", end.code)
"""
"""Runs the command line once for each line of standard input. A process for each would take half a second."""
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


@pytest.fixture(params=OLDEST_AND_NEWEST)
def old_release(request):
    return load_release(request.param)


@contextmanager
def shell_and_node(directory, release, node_release, program="danube-raft"):
    """Yield a shell with the clients of `release`, and a node of `node_release` with keys generated by `program`."""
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
    shell = Shell(directory, {HOSTS: node.endpoint}, environment)
    shell.run("the keys", program, "key", "new")
    with node:
        with node.store(key_file=directory / "admin.key") as store:
            until(lambda: store.status().get("feature_level", 1) == node_release.feature_level, "the feature level")
        yield shell, node


def check_clients(shell, snapshot_status, *pages):
    """The command line prints what the release prints, and the examples in the Python guides work."""
    session = f"{SESSION}$ snapshot status backup.snap\n{snapshot_status}\n"
    commands = re.findall(r"^\$ (.*\n)", session, re.MULTILINE)
    (shell.directory / "commands").write_text("".join(commands))
    output = shell.run("the session", "bash", "-c", 'python -c "$0" < commands', COMMAND_LINE)
    assert OutputChecker().check_output(session, output, ELLIPSIS), output
    needs_no_host = None
    for page in pages:
        run_page(page, shell, needs_no_host)


def code_directories(node):
    """Return the source directories of a node's processes, which print their stacks on SIGUSR1."""
    # One process at a time, because concurrent stack dumps interleave within a line of the shared log.
    for count, name in enumerate(PROCESSES, 1):
        until(lambda name=name: node.child(name), f"a running {name}").send_signal(signal.SIGUSR1)
        until(lambda count=count: node.count_in_log(r" in _run_module_as_main\n") == count, f"the stack of {name}")
    return set(re.findall(r'File "(.*)/danube_raft/', node.log_path.read_text()))


@pytest.mark.parametrize("version", RELEASES)
def test_clients_of_older_releases_work_with_current_node(version, tmp_path):
    old_release = load_release(version)
    with shell_and_node(tmp_path, old_release, CHECKOUT) as (shell, node):
        modules = "import danube_raft, danube_raft_cli; print(danube_raft.__path__, danube_raft_cli.__path__)"
        assert shell.run("Python", "python", "-c", modules).count(old_release.variables["PYTHONPATH"]) == 2
        assert code_directories(node) == {str(ROOT)}
        docs = Path(old_release.variables["PYTHONPATH"]) / "docs"
        # A snapshot file of a newer version is the only thing that old clients cannot use.
        rejection = f"error: ...{REMEDY}...\nexit code ..."
        check_clients(shell, rejection, docs / ("python.md" if old_release.feature_level < 3 else "guides/python.md"))


@pytest.mark.parametrize("version", RELEASES)
def test_current_clients_work_with_node_of_older_release(version, tmp_path, warm_cli):
    old_release = load_release(version)
    with shell_and_node(tmp_path, CHECKOUT, old_release, warm_cli.path) as (shell, node):
        assert code_directories(node) == {old_release.variables["PYTHONPATH"]}
        for name in PYTHON_GUIDES:
            text = (ROOT / "docs/guides" / name).read_text()
            for level in range(old_release.feature_level + 1, CHECKOUT.feature_level + 1):
                text = text.replace(f"```python with feature level {level}", "```python not run: needs a later node")
            (tmp_path / name).write_text(EMBEDDED_NODE_EXAMPLE.sub("", text))
        # Feature level 2 adds the mark of the counter and a second record of the user.
        keys = 4 if old_release.feature_level == 1 else 6
        check_clients(shell, f"...keys: {keys}...", *(tmp_path / name for name in PYTHON_GUIDES))
        check_restore_of_leased_key(shell, node, warm_cli)


def check_restore_of_leased_key(shell, node, warm_cli):
    """Earlier releases lack negative lease IDs, `keep_lease` or the limits of the history in their status."""
    with node.store(key_file=shell.directory / "admin.key") as store:
        lease = store.lease_grant(600_000)
        revision = store.put("/leased", "good", lease=lease).revision
        store.put("/leased", "bad", lease=lease)
        shell.run("the restore", warm_cli.path, "restore", "/leased", "--revision", str(revision), "--yes")
        record = store.get("/leased", consistency="linearizable")
    assert (record.value, record.lease) == ("good", lease)


@pytest.mark.parametrize("data", ["new", "0.2.0"])
def test_clients_of_older_releases_read_watch_and_mirror_every_key(data, tmp_path, warm_cli):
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
        for version in RELEASES:
            name = "v" + version.replace(".", "")
            views = json.loads(run_script(load_release(version), tmp_path, READ_EVERYTHING, name, **client))
            listed, from_now, from_start = views["listed"], views.pop("from now"), views.pop("from start")
            assert views == dict.fromkeys(views, listed)
            assert listed.items() <= from_start.items()
            assert from_now.items() <= listed.items()
            assert {f"/danube-raft/counters/{name}", f"/danube-raft/users/{name}"} <= from_now.keys()
            assert {"/danube-raft/counters/recorded", "/danube-raft/imports/1"} <= listed.keys()


def test_nodes_of_both_versions_form_one_cluster(old_release, tmp_path, monkeypatch):
    """Each node leads once and serves forwarded requests.

    Then the release runs on data that this checkout created.
    """
    keys = ClusterKeys(tmp_path / "cluster.key")
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(keys.write_admin(tmp_path / "admin.key")))
    # Release 0.1.0 lacks the second setting, and deletes all at once.
    cluster = RealCluster(tmp_path, cluster_key_file=keys.path, delete_max_keys=50, digest_ms=0)
    cluster.nodes[0].release = old_release.variables
    with cluster, cluster.store(consistency="linearizable") as store:
        for leader in cluster.nodes:
            store.transfer_leadership(leader.raft_endpoint)
            for node in cluster.nodes:
                store.txn(when().then(*(Key(f"/many/{number}").put(number) for number in range(100))))
                with node.store() as node_store:
                    assert node_store.delete_prefix("/many/") == 100
                    node_store.put(f"/written/{leader.name}/{node.name}", 1)
        check_digests(cluster)
        for node in cluster.nodes[1:]:
            replace_node(node, old_release)
        check_digests(cluster)
        assert store.count("/") == len(cluster.nodes) ** 2


def check_level_3_is_rejected(node):
    """The write in the transaction would show in the digest of a replica that applied it."""
    with node.store() as store:
        with pytest.raises(RequestTooLarge):
            store.txn(LARGE_READ)
        with pytest.raises(Rejected):
            store.lease_grant(CHANGE_MS, lease=FIRST_NEGATIVE_LEASE_ID)
        with pytest.raises(Rejected):
            store._send(ALARM)


def purge_log(node):
    """Take snapshots until all present entries have left the log of the node."""
    with node.store() as store:
        applied = store.status()["applied_index"]

        def is_purged():
            store.put("/filler", 0)
            store.snapshot_take()
            return store.status()["purged_index"] >= applied

        until(is_purged, "a purged log")


def test_feature_level_3_requires_all_nodes_upgraded_and_operator_action(tmp_path):
    """Before the level rises, all nodes reject what needs it.

    Afterwards, release 0.2.0 rejects both the log and the snapshots.
    """
    old_release = load_release("0.2.0")
    cluster = RealCluster(tmp_path, digest_ms=0, snapshot_tail_entries=10)
    first, second, third = cluster.nodes
    first.release = old_release.variables
    with cluster, cluster.store(1, consistency="linearizable") as store:
        reach_level(cluster, 2)
        for start in range(0, limits.LEVEL_2_MAX_READ_RECORDS + 1, 100):
            store.txn(when().then(*(Key(f"/many/{number}").put(0) for number in range(start, start + 100))))
        for leader in (first, second):
            store.transfer_leadership(leader.raft_endpoint)
            for node in (first, third):
                check_level_3_is_rejected(node)
            check_digests(cluster)
        hold_level(cluster, old_release)
        replace_node(first, CHECKOUT)
        # A rise that the first digest had caused would precede the second one in the log.
        check_digests(cluster)
        check_digests(cluster)
        await_level(cluster, 2)
        check_level_3_is_rejected(first)

        raise_level(cluster)
        assert store.txn(LARGE_READ)
        assert store.lease_grant(CHANGE_MS, lease=FIRST_NEGATIVE_LEASE_ID) == FIRST_NEGATIVE_LEASE_ID
        store._send(ALARM)
        check_digests(cluster)

        assert not list(first.data_dir.glob("snapshots/*.snap"))
        assert check_downgrade_rejected(first, old_release).endswith(DOWNGRADE_REMEDIES)
        first.release = CHECKOUT.variables
        first.start()
        check_digests(cluster)
        purge_log(first)
        assert re.search(r"a newer version wrote \S+\.snap", check_downgrade_rejected(first, old_release))


def check_commands(old_release, directory, stage, number):
    """The session of this stage. `number` is how often it has run."""
    check_session(old_release, directory, STAGE_SESSION.replace("STAGE", stage).replace("NUMBER", str(number)))


def check_session(old_release, directory, session):
    """The command line of the release prints this."""
    commands = "".join(line[2:] for line in session.splitlines(keepends=True) if line.startswith("$ "))
    output = run_script(old_release, directory, COMMAND_LINE, stdin=commands)
    assert OutputChecker().check_output(session, output, ELLIPSIS), output


def run_script(release, directory, script, *arguments, stdin="", **variables):
    """Run Python source with a release, and return its output. `stdin` is its standard input."""
    result = subprocess.run(
        [sys.executable, "-c", script, *arguments],
        input=stdin,
        env=os.environ | release.variables | variables,
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def intrude(endpoints, key_file, stop_event):
    """Repeatedly send requests that this user has no permission for. Returns the number of rounds."""
    rounds = 0
    with MetadataStore(endpoints, key_file=str(key_file), timeout_ms=BUSY_TIMEOUT_MS) as store:
        while not stop_event.wait(INTRUDER_PAUSE_S):
            for name in ("guest", "greedy"):
                # As soon as the level has risen, one of them may write there.
                with suppress(Rejected, Uncertain):
                    store.put(f"/users/{name}", ADMIN_RECORD)
            for attempt in FORBIDDEN_CALLS:
                # A node that stops may leave a write without a response.
                with pytest.raises((PermissionDenied, Uncertain)):
                    attempt(store)
            rounds += 1
    return rounds


def take_snapshot(node):
    """The next version on this node then starts from a snapshot, however little the clients have written."""
    with node.store(timeout_ms=BUSY_TIMEOUT_MS) as store:
        index, _ = store.snapshot_take()
        until(lambda: store.snapshot_take(index)[1], "the snapshot")


def check_new_node(cluster, node, old_release, threads):
    """A node of the release can no longer join.

    Both sides report the remedy, and the node joins once it is upgraded.
    """
    node.release = old_release.variables
    node.spawn()
    until(lambda: node.count_in_log("members add"), "the command that adds the node")
    responses = []
    with cluster.store(timeout_ms=CHANGE_MS) as store:
        add_future = threads.submit(store.add_member, node.raft_endpoint, progress=responses.append)
        assert node.process.wait(START_S) == NewerFormat.exit_code
        assert node.log_path.read_text().splitlines()[-1].endswith(REMEDY)
        until(
            lambda: any("install the version" in response["waiting"] for response in responses),
            "the leader's response",
        )
        assert len(store.members()) == len(cluster.nodes)
        node.release = CHECKOUT.variables
        node.start()
        assert add_future.result(START_S)["kind"] == "voter"


# The clients compete with every step for the CPU, so a busy machine needs minutes. Each step has its own deadline.
@pytest.mark.timeout(900, method="signal")
def test_rolling_upgrade_with_users_fails_no_request(old_release, tmp_path, monkeypatch, threads):
    """One node is downgraded in between. Then the feature level rises, and nodes of the release are rejected.

    Throughout, no request of either version's clients fails, and every user keeps exactly its permissions.
    """
    keys = ClusterKeys(tmp_path / "cluster.key")
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(keys.write_admin(tmp_path / "admin.key")))
    cluster = released_cluster(tmp_path, old_release, nodes=4, cluster_key_file=keys.path)
    late_node = cluster.nodes.pop()
    cluster.endpoints.pop()
    cluster.update_seeds()
    first, middle, last = cluster.nodes
    late_node.arguments = first.arguments
    monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", ",".join(cluster.endpoints))
    monkeypatch.setenv("DANUBE_RAFT_TIMEOUT", f"{BUSY_TIMEOUT_MS}ms")

    # Below level 2 no etcd port opens. The matrix is costly, so each stage checks one node of each version.
    has_etcd_ports = old_release.feature_level > 1
    matrix = permission_matrix.PermissionMatrix(tmp_path, [first, last] if has_etcd_ports else [last])

    def upgrade():
        check_commands(old_release, tmp_path, "before", 1)
        matrix.check([first], has_etcd_ports)
        for release in (CHECKOUT, old_release):
            take_snapshot(first)
            replace_node(first, release)
            check_digests(cluster)
        for node in (middle, last):
            replace_node(node, CHECKOUT)
        check_commands(old_release, tmp_path, "mixed", 2)
        matrix.check([first, last], has_etcd_ports)
        replace_node(first, CHECKOUT)
        await_level(cluster, old_release.feature_level)
        raise_level(cluster)
        check_commands(old_release, tmp_path, "raised", 3)
        matrix.check([last], has_etcd_ports=True)

    with ExitStack() as stack:
        stack.push(late_node)
        stack.enter_context(cluster)
        hold_level(cluster, old_release)
        check_session(old_release, tmp_path, USERS + permission_matrix.USERS)
        stop_event = Event()
        stack.callback(stop_event.set)
        intruders = [
            threads.submit(intrude, endpoints, tmp_path / f"{name}.key", stop_event)
            for name, endpoints in {"guest": cluster.endpoints, "greedy": cluster.endpoints[::-1]}.items()
        ]
        variables = CLIENT_VARIABLES | {"DANUBE_RAFT_KEY_FILE": str(tmp_path / "broker.key")}
        check_ids(run_under_client_load(cluster, old_release, "/größe/", upgrade, **variables).ids)
        stop_event.set()
        assert min(intruder.result(START_S) for intruder in intruders) > 1
        with cluster.store() as store:
            assert store.get("/größe/first") is None
            users = {name: (user["admin"], user["read"], user["write"]) for name, user in store.users().items()}
            assert users["guest"] == (False, ["/tor"], [])
            assert users["greedy"] == (False, [], ["/users*"])
        with cluster.store(key_file=str(tmp_path / "all.key")) as store:
            for name in ("all", "new"):
                with pytest.raises(InvalidArgument):
                    store.put(f"/danube-raft/users/{name}", ADMIN_RECORD)
            assert not store.whoami()["admin"]
        assert check_downgrade_rejected(first, old_release).endswith(DOWNGRADE_REMEDIES)
        check_new_node(cluster, late_node, old_release, threads)
