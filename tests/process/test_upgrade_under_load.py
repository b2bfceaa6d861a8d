"""A rolling upgrade of a cluster with users under load. `scripts/bench upgrade` replaces more nodes."""

from contextlib import ExitStack, suppress
from doctest import ELLIPSIS, OutputChecker
from threading import Event

import pytest

from danube_raft import Key, MetadataStore, when
from danube_raft.errors import (
    InvalidArgument,
    NewerFormat,
    PermissionDenied,
    Rejected,
    Uncertain,
)
from tests.benchmarks.upgrade import (
    await_level,
    check_digests,
    check_downgrade_rejected,
    check_ids,
    hold_level,
    raise_level,
    released_cluster,
    replace_node,
    run_under_client_load,
)
from tests.process import permission_matrix
from tests.process.release_scripts import COMMAND_LINE, DOWNGRADE_REMEDIES, REMEDY, run_script
from tests.support.compatibility.release import CHECKOUT, UPGRADE_SOURCES, load_release
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.real_node import START_S, until
from tests.support.suite.seeds import is_long_run

pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]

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
"""What the command line of the release prints at each stage; `...` stands for what differs."""
ADMIN_RECORD = {"admin": True, "keys": {}, "read": ["*"], "write": ["*"]}
FORBIDDEN_CALLS = (
    lambda store: store.get("/größe/STAGE"),
    lambda store: store.get_prefix("/"),
    lambda store: store.put("/tor/é", 1),
    lambda store: store.txn(when(Key("/größe/first").is_absent()).then(Key("/größe/first").put(1))),
    lambda store: store.allocate_monotonic_id("zähler"),
    lambda store: store.set_user("guest", write=["*"]),
)
CHANGE_MS = 60_000
BUSY_TIMEOUT_MS = 30_000
"""The request timeout while nodes restart under load. An election on a busy machine can outlast the default."""
INTRUDER_PAUSE_S = 3.0
"""The pause between two rounds of an intruder."""
CLIENT_VARIABLES = {"UPGRADE_TIME_SCALE": "4", "UPGRADE_PAUSE_S": "0.05" if is_long_run() else "2.5"}
"""The cost of the load grows with the duration of the test, and so with the load on the machine."""


@pytest.fixture(params=UPGRADE_SOURCES)
def old_release(request):
    return load_release(request.param)


def check_commands(old_release, directory, stage, number):
    """The session of this stage. `number` is how often it has run."""
    check_session(old_release, directory, STAGE_SESSION.replace("STAGE", stage).replace("NUMBER", str(number)))


def check_session(old_release, directory, session):
    """The command line of the release prints this."""
    commands = "".join(line[2:] for line in session.splitlines(keepends=True) if line.startswith("$ "))
    output = run_script(old_release, directory, COMMAND_LINE, stdin=commands)
    assert OutputChecker().check_output(session, output, ELLIPSIS), output


def intrude(endpoints, key_file, stop_event):
    """Repeatedly send requests that this user has no permission for. Returns the number of rounds."""
    rounds = 0
    with MetadataStore(endpoints, key_file=str(key_file), timeout_ms=BUSY_TIMEOUT_MS) as store:
        while not stop_event.wait(INTRUDER_PAUSE_S if rounds else 0):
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
    """One node is downgraded in between. If the feature level then rises, nodes of the release are rejected.

    Throughout, no request of either version's clients fails, and every user keeps exactly its permissions.
    """
    keys = ClusterKeys(tmp_path / "cluster.key")
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(keys.write_admin(tmp_path / "admin.key")))
    cluster = released_cluster(tmp_path, old_release, nodes=4, cluster_key_file=keys.path, heartbeat_ms=300)
    late_node = cluster.nodes.pop()
    cluster.endpoints.pop()
    cluster.update_seeds()
    first, middle, last = cluster.nodes
    late_node.arguments = first.arguments
    monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", ",".join(cluster.endpoints))
    monkeypatch.setenv("DANUBE_RAFT_TIMEOUT", f"{BUSY_TIMEOUT_MS}ms")

    # The matrix is costly, so it checks one node of each version.
    matrix = permission_matrix.PermissionMatrix(tmp_path, [first, last])

    def upgrade():
        check_commands(old_release, tmp_path, "before", 1)
        for release in (CHECKOUT, old_release):
            take_snapshot(first)
            replace_node(first, release)
            check_digests(cluster)
        for node in (middle, last):
            replace_node(node, CHECKOUT)
        check_commands(old_release, tmp_path, "mixed", 2)
        matrix.check([first, last], has_etcd_ports=True)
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
        if old_release.feature_level < CHECKOUT.feature_level:
            assert check_downgrade_rejected(first, old_release).endswith(DOWNGRADE_REMEDIES)
            check_new_node(cluster, late_node, old_release, threads)
