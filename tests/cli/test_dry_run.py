"""`--dry-run` of `delete` and `import` changes nothing, and predicts what the real run then does."""

import base64
import json
import random
from types import SimpleNamespace

import pytest

from danube_raft import MetadataStore
from danube_raft.wire.byte_key import key_bytes
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import embedded_node, until

HOUR_MS = 3_600_000
KEYS = [f"{prefix}{name}" for prefix in ("/a", "/a/", "/b/", "/counters/", "/users/") for name in "xyü"]
PREFIXES = ["/", "/a", "/a/", "/a/x", "/c", "/counters/", "/counters/x", "/danube-raft/", "/users/", "/none", ""]
BOOKKEEPING_PREFIX = b"/danube-raft/"


@pytest.fixture
def store(live_node):
    with MetadataStore(live_node.endpoint, raw=True, consistency="linearizable") as store:
        yield store


def write_randomly(store, rng):
    """`/counters/x` is a counter, and its neighbours only look like one."""
    for key in rng.sample([*KEYS, b"/a/\xff"], 8):
        if key == "/counters/x":
            store.allocate_monotonic_id("x", rng.randint(1, 9))
        else:
            lease = store.lease_grant(HOUR_MS) if rng.random() < 0.2 else 0
            store.put(key, b"%d" % rng.randint(1, 9), lease=lease, keep_lease=False)


def read_state(store):
    records = {key_bytes(record.key): record.mod_revision for record in store.get_prefix("")}
    return records, store.revision(), [lease.lease for lease in store.lease_list()], store.users(), store.roles()


def parse_keys(preview, *actions):
    keys = [key for action in actions for key in preview.get(action, ())]
    return {key.encode() if isinstance(key, str) else base64.b64decode(key["base64"]) for key in keys}


def check_prediction(run, store, *command):
    """Run a command dry and then for real, and return the result of the dry run."""
    old_state = read_state(store)
    preview = run(*command, "--dry-run", "-o", "json")
    assert read_state(store) == old_state
    result = run(*command, "-o", "json")
    assert (preview.code, bool(preview.out)) == (result.code, bool(result.out)), (command, preview, result)
    if not result.out:
        assert preview.err.splitlines()[-1] == result.err.splitlines()[-1]
        return preview

    fields = {name: value for name, value in result.json.items() if name not in ("state", "only_here")}
    assert {name: preview.json[name] for name in fields} == fields, command
    old, new = old_state[0], read_state(store)[0]
    written = {key for key in new if new[key] != old.get(key) and not key.startswith(BOOKKEEPING_PREFIX)}
    assert parse_keys(preview.json, "delete") == old.keys() - new.keys()
    assert parse_keys(preview.json, "create", "update", "advance") == written
    assert parse_keys(preview.json, "update") <= old.keys()
    assert not parse_keys(preview.json, "create") & old.keys()
    return preview


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.slow
def test_delete_does_what_its_dry_run_predicts(run_live, store, seed):
    rng = random.Random(seed)
    store.set_user("ann")
    store.allocate_monotonic_id("x")
    for prefix in rng.sample(PREFIXES, len(PREFIXES))[:6]:
        write_randomly(store, rng)
        check_prediction(run_live, store, "delete", rng.choice(KEYS))
        check_prediction(run_live, store, "delete", prefix, "--prefix")


@pytest.mark.parametrize(
    "arguments", [("", "--prefix"), ("",), ("/danube-raft/users/bob",), ("/a", "--in-steps"), ("k" * 70_000,)], ids=len
)
def test_dry_run_rejects_an_invalid_delete(run_live, store, arguments):
    assert check_prediction(run_live, store, "delete", *arguments).code != 0


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
def test_import_does_what_its_dry_run_predicts(run_live, store, tmp_path, seed):
    rng = random.Random(seed)
    store.set_user("ann")
    path = tmp_path / "dump.json"
    for options in ((), ("--skip-unsupported",), ("--lease-ttl", "1h")):
        write_randomly(store, rng)
        dump = json.loads(run_live("export", rng.choice(("", "/a", "/counters/"))).out)
        dump["kvs"] += [
            {"key": base64.b64encode(key).decode(), "value": "MQ==", "lease": rng.choice((0, 0, 0, 7))}
            for key in (b"/new/%d" % rng.randrange(99), b"k" * rng.choice((5, 70_000)))
        ]
        path.write_text(json.dumps(dump))
        store.delete_prefix(rng.choice(("/a/", "/b/", "/counters/")))
        check_prediction(run_live, store, "import", str(path), *options)


def test_dry_run_lists_the_counters_that_an_import_advances(run_live, store, tmp_path):
    with embedded_node(tmp_path / "data") as source:
        run_live("next-id", "imported", "--count", "5", "--endpoints", source.endpoint)
        (tmp_path / "dump").write_text(run_live("export", "", "--endpoints", source.endpoint).out)
    for keys in (["/counters/imported"], []):
        assert check_prediction(run_live, store, "import", str(tmp_path / "dump")).json["advance"] == keys


@pytest.fixture
def etcd(run_live, tmp_path):
    """The etcd port of another node, and a store for its keys."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with (
        embedded_node(tmp_path / "etcd", threads=False, etcd_listen=address) as node,
        MetadataStore(node.endpoint, raw=True) as source,
    ):
        until(lambda: run_live("import", "--from-etcd", address, "--dry-run").code == 0, "the etcd port")
        yield address, source


@pytest.mark.process
def test_import_from_etcd_does_what_its_dry_run_predicts(run_live, store, etcd):
    address, source = etcd
    rng = random.Random(1)
    source.add_role("reader")
    source.create_user("bob")
    source.grant_role("bob", "reader")
    previews = []
    for prefix in ("/none", "/a", "/b/"):
        write_randomly(source, rng)
        source.delete_prefix(prefix)
        previews.append(check_prediction(run_live, store, "import", "--from-etcd", address).json)
    assert all(any(preview[name] for preview in previews) for name in ("create", "update", "delete", "refused"))
    assert run_live("import", "--from-etcd", address, "--follow", "--dry-run").code == 2


def test_dry_run_needs_the_permission_to_write(run, tmp_path, monkeypatch):
    key_file = ClusterKeys(tmp_path / "admin.cluster").write_admin(tmp_path / "admin.key")
    monkeypatch.chdir(tmp_path)
    with (
        embedded_node(tmp_path / "data", cluster_key_file=str(tmp_path / "admin.cluster")) as node,
        MetadataStore(node.endpoint, key_file=key_file) as admin,
    ):
        monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", node.endpoint)
        monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(key_file))
        admin.put("/a/x", 1)
        (tmp_path / "dump").write_text(run("export", "/a/").out)
        assert run("user", "add", "viewer", "--read", "*").code == 0
        for command in (("delete", "/a/", "--prefix"), ("delete", "/a/x")):
            result = run(*command, "--dry-run", "--key-file", "viewer.key")
            assert (result.code, result.out) == (1, "")
            assert "may not" in result.err
        result = run("import", "dump", "--dry-run", "--key-file", "viewer.key")
        assert (result.code, "refused /a/x: you lack the permission" in result.out) == (1, True)


def test_dry_run_lists_keys_as_text_and_warns_of_a_large_delete(run_live, store, monkeypatch):
    monkeypatch.setattr("danube_raft.config.settings.Config", lambda: SimpleNamespace(delete_max_keys=1))
    store.put_many([("/text/a", b"1"), ("/text/b\n", b"1")])
    result = run_live("delete", "/text/", "--prefix", "--dry-run")
    assert result.out == "delete  /text/a\ndelete  /text/b\\n\ndry run: 2 to delete; nothing was changed\n"
    assert "needs --in-steps" in result.err
    assert run_live("delete", "/text/", "--prefix", "--in-steps", "--dry-run") == (0, result.out, "")
