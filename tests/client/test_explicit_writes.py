"""The clients and commands make a key permanent, or delete a prefix in steps, only if the caller says so."""

import json
import pickle
from base64 import b64encode
from contextlib import closing
from http.client import HTTPConnection

import pytest

from danube_raft import Key, MetadataStore, errors, when
from tests.support.nodes.real_node import RealNode, free_ports

MAX_KEYS = 20


def put_many(store, key, **options):
    def raise_error(_item, error):
        raise error

    store.put_many({key: "new"}, on_error=raise_error, **options)


WRITES = {
    "put": lambda store, key, **options: store.put(key, "new", **options),
    "swap": lambda store, key, **options: store.compare_and_swap(key, "old", "new", **options),
    "step": lambda store, key, **options: store.txn(when().then(Key(key).put("new", **options))),
    "pickled-step": lambda store, key, **options: store.txn(
        pickle.loads(pickle.dumps(when().then(Key(key).put("new", **options))))
    ),
    "put_many": put_many,
}


@pytest.fixture(scope="module")
def etcd_address():
    return f"127.0.0.1:{free_ports(1)[0]}"


@pytest.fixture(scope="module")
def node(tmp_path_factory, etcd_address):
    with RealNode(tmp_path_factory.mktemp("node") / "data", delete_max_keys=MAX_KEYS, etcd_listen=etcd_address) as node:
        yield node


@pytest.fixture
def store(node):
    with MetadataStore(node.endpoint) as store:
        yield store
        store.delete_prefix("/k", atomic=False)


def value_and_lease(store):
    record = store.get("/k")
    return record.value, record.lease


@pytest.mark.parametrize("kind", ["lease", "ttl"])
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_write_of_leased_key_must_say_what_becomes_of_the_lease(store, write, kind):
    if kind == "ttl":
        store.put_with_ttl("/k", "old", 60_000)
    else:
        store.put("/k", "old", lease=store.lease_grant(60_000))
    lease = store.get("/k").lease

    for options in ({}, {"lease": 0}):
        with pytest.raises(errors.InvalidArgument, match="the key /k would lose its lease or TTL"):
            write(store, "/k", **options)
    with pytest.raises(errors.InvalidArgument, match="not both"):
        write(store, "/k", lease=lease, keep_lease=True)
    with pytest.raises(errors.InvalidArgument, match="keep_lease must be true or false"):
        write(store, "/k", keep_lease="no")
    assert value_and_lease(store) == ("old", lease)

    write(store, "/k", keep_lease=True)
    assert value_and_lease(store) == ("new", lease)
    store.put("/k", "old", lease=lease)
    write(store, "/k", keep_lease=False)
    assert value_and_lease(store) == ("new", 0)


def test_keep_lease_needs_the_key_but_no_lease(store):
    with pytest.raises(errors.InvalidArgument, match="does not exist"):
        store.put("/k", "new", keep_lease=True)
    store.put("/k", "old")
    written = store.put("/k", "new", keep_lease=True, prev=True)
    assert (written.revision, written.version, written.previous.value) == (store.revision(), 2, "old")


def test_large_prefix_is_deleted_only_in_steps(store):
    store.put_many({f"/k/{number}": number for number in range(MAX_KEYS + 1)})
    with pytest.raises(errors.TooManyOperations, match="atomic=False"):
        store.delete_prefix("/k/")
    assert store.delete_prefix("/k/", atomic=False) == MAX_KEYS + 1


@pytest.mark.parametrize("command", [("put", "/k", "1"), ("cas", "/k", "1", "1")], ids=["put", "cas"])
def test_command_must_say_what_becomes_of_the_lease(node, store, command):
    def run(*options):
        return node.run(*command, *options, "--endpoints", node.endpoint)

    store.put_with_ttl("/k", 1, 60_000)
    lease = store.get("/k").lease
    assert "--keep-lease or --no-keep-lease" in run().stderr
    assert run("--keep-lease", "--ttl", "5").returncode == 2
    assert (run("--keep-lease").returncode, value_and_lease(store)) == (0, (1, lease))
    assert (run("--no-keep-lease").returncode, value_and_lease(store)) == (0, (1, 0))


def test_txn_command_must_say_what_becomes_of_the_lease(node, store):
    def run(fields):
        return node.run("txn", "--endpoints", node.endpoint, input=f'{{"then": [{{"put": "/k", {fields}}}]}}')

    store.put_with_ttl("/k", 1, 60_000)
    lease = store.get("/k").lease
    assert "would lose its lease" in run('"value": 2').stderr
    assert "keep_value needs" in run('"keep_value": true').stderr
    assert (run('"value": 2, "keep_lease": true').returncode, value_and_lease(store)) == (0, (2, lease))
    assert (run('"value": 3, "keep_lease": false').returncode, value_and_lease(store)) == (0, (3, 0))


def test_delete_command_takes_steps_only_when_asked(node, store):
    def run(*options):
        return node.run("delete", "/k/", *options, "--endpoints", node.endpoint)

    store.put_many({f"/k/{number}": number for number in range(MAX_KEYS + 1)})
    assert "--in-steps" in run("--prefix").stderr
    assert run("--in-steps").returncode == 2
    assert run("--prefix", "--in-steps", "-o", "simple").stdout == f"{MAX_KEYS + 1}\n"


def test_etcd_port_drops_leases_and_takes_steps_unasked(store, etcd_address):
    def post(method, **request):
        with closing(HTTPConnection(etcd_address, timeout=20)) as connection:
            connection.request("POST", f"/v3/kv/{method}", json.dumps(request, default=lambda b: b64encode(b).decode()))
            return json.load(connection.getresponse())

    put = {"key": b"/k", "value": b"2"}
    for form in ("put", "txn", "swap"):
        revision = store.put_with_ttl("/k", 1, 60_000).revision
        compare = [{"key": b"/k", "target": "MOD", "mod_revision": revision}] if form == "swap" else []
        if form == "put":
            post("put", **put)
        else:
            post("txn", compare=compare, success=[{"request_put": put}])
        assert value_and_lease(store) == (2, 0)

    store.put_many({f"/k/{number}": number for number in range(MAX_KEYS + 1)})
    assert post("deleterange", key=b"/k/", range_end=b"/k0")["deleted"] == str(MAX_KEYS + 1)


def test_put_with_ttl_ms_sets_and_renews_a_ttl(danube_node, open_store):
    with open_store(danube_node.endpoint) as store:
        store.put("/beat", 1)
        assert store.put("/beat", 2, ttl_ms=60_000, prev=True).previous.value == 1
        assert store.put("/beat", 2, ttl_ms=90_000).renewed
        assert store.lease_time_to_live(store.get("/beat").lease).ttl_ms == 90_000


@pytest.mark.parametrize("options", [{"ttl_ms": 0}, {"ttl_ms": 500, "lease": 7}, {"ttl_ms": 500, "keep_lease": True}])
def test_put_rejects_an_invalid_or_ambiguous_ttl(store, options):
    with pytest.raises(errors.InvalidArgument, match="ttl_ms"):
        store.put("/beat", 1, **options)
