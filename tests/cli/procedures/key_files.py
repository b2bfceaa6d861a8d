"""The procedures that change `cluster.key` and access key files."""

import secrets
from functools import partial
from pathlib import Path

from zmq.utils import z85

from danube_raft.wire.credentials import CLIENT_PORT_LABEL, ClusterKey, UserKey, derive_secret, public_key, read_file
from tests.cli.procedures.procedure import Procedure, Trial
from tests.support.client.fake_node import FakeNode
from tests.support.credentials.cluster_keys import ClusterKeys

CLUSTER_FILE, ADMIN_FILE = Path("cluster.key"), Path("admin.key")
NEXT, SWITCH = "key next cluster.key", "key switch cluster.key"
RETIRE = "key retire cluster.key --endpoints {}"


def read_key_files():
    return {path.name: path.read_bytes() for path in Path().glob("*.key")}


def read_secrets():
    return [key.secret for key in read_file(CLUSTER_FILE, ClusterKey)]


def is_admin_key_current():
    return ADMIN_FILE.exists() and [
        (z85.encode(key.port).decode(), public_key(key.secret)) for key in read_file(ADMIN_FILE, UserKey)
    ] == [
        (public_key(derive_secret(key.secret, CLIENT_PORT_LABEL)), z85.encode(key.admin).decode())
        for key in read_file(CLUSTER_FILE, ClusterKey)
    ]


def prepare_new():
    yield Trial(["key new"], read_key_files, is_admin_key_current, remedy=())


def prepare_next():
    old = ClusterKeys(CLUSTER_FILE).cluster.secret
    yield Trial([NEXT], read_key_files, lambda: read_secrets()[:-1] == [old], ["key next typo.key"], remedy=())


def prepare_switch(run):
    ClusterKeys(CLUSTER_FILE)
    ClusterKeys(Path("single.key"))
    run(*NEXT.split())
    old, new = read_secrets()
    missing_targets = ["key switch typo.key", "key switch single.key"]
    yield Trial([SWITCH], read_key_files, lambda: read_secrets() == [new, old], missing_targets, remedy=())


def prepare_untagged_switch():
    keys, new = ClusterKeys(CLUSTER_FILE), secrets.token_bytes(32)
    keys.write(keys.cluster, keys.cluster._replace(secret=new))

    def is_intended():
        first_line, *_, last_line = CLUSTER_FILE.read_text().splitlines()
        return read_secrets() == [new, keys.cluster.secret] and "#" not in first_line + last_line

    yield Trial([SWITCH, "key admin cluster.key"], read_key_files, is_intended, remedy=())


def prepare_retire(run):
    with create_node() as node:
        CLUSTER_FILE.write_text(f"# production\n{CLUSTER_FILE.read_text()}")
        run(*NEXT.split())
        _, new = read_secrets()
        run(*SWITCH.split())
        roll_out(node)
        steps = [RETIRE.format(node.endpoint)]
        yield Trial(steps, read_key_files, lambda: read_secrets() == [new], ["key retire typo.key"], remedy=())


def prepare_admin():
    ClusterKeys(CLUSTER_FILE)
    yield Trial(["key admin cluster.key"], read_key_files, is_admin_key_current, ["key admin typo.key"], remedy=())


def prepare_admin_replacement():
    stolen = ClusterKeys(CLUSTER_FILE).write_admin(ADMIN_FILE).read_text()
    steps = [partial(ADMIN_FILE.unlink, missing_ok=True), "key admin cluster.key"]
    yield Trial(steps, read_key_files, lambda: is_admin_key_current() and ADMIN_FILE.read_text() != stolen, remedy=())


def create_node():
    keys = ClusterKeys(CLUSTER_FILE)
    keys.write_admin(ADMIN_FILE)
    return FakeNode(secrets=read_secrets(), authorized_keys=[public_key(keys.admin)])


def roll_out(node):
    node.close_port()
    node.secrets = read_secrets()
    node.open_port()


def prepare_refresh(run, unsecured_socket):
    with create_node() as node:
        run(*NEXT.split())
        roll_out(node)
        missing_targets = [
            f"key refresh typo.key --endpoints {node.endpoint}",
            f"key refresh admin.key --endpoints {unsecured_socket}",
        ]
        steps = [f"key refresh admin.key --endpoints {node.endpoint}"]
        yield Trial(steps, read_key_files, is_admin_key_current, missing_targets, remedy=())


def prepare_rotation():
    with create_node() as node:
        (stolen,) = node.secrets
        restart, refresh = partial(roll_out, node), f"key refresh admin.key --endpoints {node.endpoint}"
        steps = [NEXT, restart, refresh, SWITCH, restart, RETIRE.format(node.endpoint), restart, refresh]
        yield Trial(steps, read_key_files, lambda: stolen not in node.secrets and is_admin_key_current(), remedy=steps)


PROCEDURES = [
    Procedure("key new", prepare_new, has_target=False),
    Procedure("key next", prepare_next),
    Procedure("key switch", prepare_switch),
    Procedure("key switch in a file from 0.6.0", prepare_untagged_switch, has_target=False),
    Procedure("key refresh", prepare_refresh),
    Procedure("key admin", prepare_admin),
    Procedure("key retire", prepare_retire),
    Procedure("guide: replace admin.key", prepare_admin_replacement, has_target=False),
    Procedure("guide: rotate the cluster key", prepare_rotation, has_target=False, max_interruptions=8),
]
