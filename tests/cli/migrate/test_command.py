"""`import` and `export` round-trip etcdctl's output, and never skip a key silently."""

import base64
import io
import json
import os
import subprocess
import sys

import pytest

from danube_raft import MetadataStore
from danube_raft.kv.users import User
from tests.support.compatibility.release import load_release
from tests.support.nodes.real_node import RealNode

ETCDCTL_OUTPUT = json.loads("""
{"header":{"cluster_id":12101053776118486841,"member_id":15985099378392235387,"revision":6,"raft_term":2},"kvs":[
{"key":"L2ZlL2E=","create_revision":2,"mod_revision":2,"version":1,"value":"eyJ4IjoxfQ=="},
{"key":"L2ZlL2VtcHR5","create_revision":3,"mod_revision":3,"version":1},
{"key":"L2ZlL2xlYXNlZA==","create_revision":4,"mod_revision":4,"version":1,"value":"aGk=","lease":9041999501068569863},
{"key":"L2ZlL8O8","create_revision":6,"mod_revision":6,"version":1,"value":"w7w="},
{"key":"L2ZlL/8=","create_revision":5,"mod_revision":5,"version":1,"value":"YmFk"}],"count":5}
""")
"""Real output of `etcdctl get --prefix "" --write-out json`, with line breaks added for readability."""


def dump_entry(key, value):
    """A key in the dump format."""
    return {"key": base64.b64encode(key).decode(), "value": base64.b64encode(value).decode()}


def counter_entry(key, value):
    return dump_entry(key, value) | {"counter": True}


def test_etcdctl_dump_is_imported_and_rejected_keys_are_listed(live_node, run_live, tmp_path):
    kvs = [
        *ETCDCTL_OUTPUT["kvs"],
        *(dump_entry(f"/fe/many/{number:03}".encode(), b"\x00\xff") for number in range(300)),
        dump_entry(b"/counters/a", b"one"),
        dump_entry(b"/fe/" + b"x" * 5_000, b"1"),
    ]
    file = tmp_path / "etcd.json"
    file.write_text(json.dumps({**ETCDCTL_OUTPUT, "kvs": kvs}))
    result = run_live("import", str(file))
    assert (result.code, "--lease-ttl" in result.err, run_live("get", "/fe/a").code) == (2, True, 3)
    result = run_live("import", str(file), "--skip-unsupported", "-o", "json")
    assert (result.code, result.json["imported"], result.json["without_lease_ttl"]) == (0, 305, 1)
    rejected = list(result.json["refused"].items())
    assert [key[:11] for key, _ in rejected] == ["/fe/leased", "/fe/xxxxxxx"]
    assert [reason.split()[-1] for _, reason in rejected] == ["it)", "bytes"]
    code, out, _ = run_live("import", str(file), "--lease-ttl", "50s")
    assert (code, [line[:20] for line in out.splitlines()[:2]]) == (1, ["imported: 306", "refused /fe/xxxxxxxx"])
    with MetadataStore(live_node.endpoint, raw=True) as store:
        records = {record.key: record for record in store.get_prefix("/fe/")}
        assert [records[f"/fe/{name}"].raw for name in ("a", "empty", "ü", "many/299")] == [
            b'{"x":1}', b"", "ü".encode(), b"\x00\xff"
        ]  # fmt: skip
        lease = store.lease_time_to_live(records["/fe/leased"].lease)
        assert (len(records), lease.ttl_ms, lease.keys) == (305, 50_000, 1)


def dump_text(*kvs, **fields):
    """The output of etcdctl or `export` for these keys."""
    return json.dumps({"kvs": kvs, "count": len(kvs), **fields})


def test_missing_dump_file_is_named_in_error(run):
    assert run("import", "keys.json").err == "error: keys.json: No such file or directory\n"


@pytest.mark.slow
def test_import_advances_counters_and_never_lowers_them(live_node, run_live, tmp_path):
    """No ID that the old cluster allocated is allocated again."""
    high_id = 63_000_000_000_000  # as in a cluster that was recovered from a backup
    file = tmp_path / "export.json"
    file.write_text(
        dump_text(counter_entry(b"/counters/fe-far", b"%d" % high_id), counter_entry(b"/counters/fe/near", b"7"))
    )
    with MetadataStore(live_node.endpoint) as store:
        for expected in (8, 9):
            result = run_live("import", str(file))
            assert (result.code, result.out) == (0, "imported: 2\n")
            assert store.allocate_monotonic_id("fe/near") == expected
        assert store.allocate_monotonic_id("fe-far") == high_id + 1


def test_import_rejects_oversized_or_unnamed_counters(run_live, tmp_path):
    file = tmp_path / "export.json"
    names = [counter_entry(b"/counters/fe-%d" % each, b"9" * digits) for each, digits in enumerate((16, 5_000))]
    file.write_text(dump_text(*names, counter_entry(b"/counters/", b"1")))
    result = run_live("import", str(file), "-o", "json")
    assert (result.code, result.json["imported"], len(result.json["refused"])) == (1, 0, 3)


@pytest.mark.parametrize("prefixes", [(b"/danube-raft/users/",), (b"/users/", b"/danube-raft/users/")])
def test_import_counts_each_user_once_even_if_its_record_is_duplicated(run_live, tmp_path, prefixes):
    file = tmp_path / "export.json"
    file.write_text(dump_text(*(dump_entry(prefix + b"ann", User().to_json()) for prefix in prefixes)))
    assert run_live("import", str(file), "-o", "json").json["users"] == 1


def test_import_of_full_export_skips_users_and_locks(live_node, run_live, tmp_path):
    """Users and locks belong to the old cluster. No client would release a lock in the new cluster."""
    with MetadataStore(live_node.endpoint, raw=True) as store, store.lock("/whole/lock"):
        store.set_user("fe", ["/fe"])
        store.put("/whole/key", b"\xff")
        store.put("/whole/line\nend", b"", lease=store.lease_grant(60_000))
        store.allocate_monotonic_id("whole")
        records = run_live("export").json["kvs"]
        store.remove_user("fe")
        own_records = [
            item for item in records if b"whole" in (key := base64.b64decode(item["key"])) or key.endswith(b"/users/fe")
        ]
    file = tmp_path / "export.json"
    file.write_text(dump_text(*own_records))
    result = run_live("import", str(file), "--lease-ttl", "1m")
    assert run_live("import", str(file), "--skip-unsupported").code == 0
    summary, user, lock = result.out.splitlines()
    assert (result.code, summary) == (1, "imported: 3")
    assert user.startswith("refused /danube-raft/users/fe: ")
    assert lock.startswith("refused /whole/lock/")
    with MetadataStore(live_node.endpoint, raw=True) as store:
        assert store.get_bulk("/whole/lock") == []
        assert [record.raw for record in store.get_prefix("/whole/line")] == [b""]


def test_key_that_looks_like_a_counter_or_user_stays_ordinary(run_live, tmp_path):
    file = tmp_path / "etcd.json"
    entries = [dump_entry(b"/counters/page-views", b"41"), dump_entry(b"/users/bo", User().to_json())]
    file.write_text(json.dumps({"header": ETCDCTL_OUTPUT["header"], "kvs": entries}))
    assert run_live("import", str(file)) == (0, "imported: 2\n", "")
    assert run_live("put", "/counters/page-views", "42").code == 0

    # An export without marks may have had a real counter.
    file.write_text(dump_text(*entries))
    result = run_live("import", str(file))
    assert (result.code, "next-id NAME" in result.err) == (1, True)
    assert run_live("import", str(file)).code == 1, "the key is unchanged, but still no counter"
    assert run_live("delete", "/counters/page-views").code == 0
    assert run_live("next-id", "page-views").out == "1\n"
    assert run_live("import", str(file))[::2] == (0, "")
    assert run_live("next-id", "page-views").out == "42\n"


def test_counter_and_ordinary_key_never_replace_each_other(run_live, tmp_path):
    run_live("next-id", "kind-a")
    run_live("put", "/counters/kind-b", "text")
    file = tmp_path / "export.json"
    ordinary_entry = dump_entry(b"/counters/kind-a", b"9") | {"counter": False}
    file.write_text(dump_text(ordinary_entry, counter_entry(b"/counters/kind-b", b"9"), dump_entry(b"/kind-c", b"1")))
    result = run_live("import", str(file), "-o", "json")
    assert (result.code, result.json["imported"]) == (1, 1)
    assert result.json["refused"].keys() == {"/counters/kind-a", "/counters/kind-b"}
    assert (run_live("next-id", "kind-a").out, run_live("get", "/counters/kind-b").out) == ("2\n", '"text"\n')


@pytest.mark.process
def test_export_of_an_earlier_release_is_imported(run_live, live_node, tmp_path):
    node = RealNode(tmp_path / "data")
    node.release = load_release("0.10.0").variables
    with node, node.store() as store, store.lock("/old/lock"):
        store.allocate_monotonic_id("old", 7)
        store.put("/counters/old-views", 7)
        store.put_with_ttl("/old/b", "held", 60_000)
        command = (sys.executable, "-m", "danube_raft_cli", "export", "--endpoints", node.endpoint)
        exported = subprocess.check_output(command, env=os.environ | node.release, cwd=tmp_path, timeout=60)
    (tmp_path / "old.json").write_bytes(exported)
    assert run_live("import", str(tmp_path / "old.json")).code == 2
    assert run_live("import", str(tmp_path / "old.json"), "--lease-ttl", "1m", "--skip-unsupported")[::2] == (0, "")
    with MetadataStore(live_node.endpoint) as store:
        assert [(record.key, record.value) for record in store.get_prefix("/old/")] == [("/old/b", "held")]
        assert (store.allocate_monotonic_id("old"), store.delete("/counters/old-views")) == (8, True)


@pytest.mark.process
def test_holder_of_the_lock_command_is_not_imported(run_live, spawn_cli, tmp_path):
    export_command = (sys.executable, "-m", "danube_raft_cli", "export", "/command-lock/")
    exported, _ = spawn_cli("lock", "/command-lock", "--", *export_command).communicate(timeout=60)
    (tmp_path / "lock.json").write_text(exported)
    result = run_live("import", str(tmp_path / "lock.json"), "-o", "json")
    assert (result.code, result.json["imported"], result.json["locks"]) == (1, 0, 1)


@pytest.mark.parametrize("options", [(), ("--lease-ttl", "1h")])
@pytest.mark.parametrize("has_cluster_id", [True, False])
def test_import_leaves_a_leader_with_its_live_lease(run_live, live_node, tmp_path, options, has_cluster_id):
    with MetadataStore(live_node.endpoint) as store, store.election("/live/leader").campaign("b1"):
        before = store.get_prefix("/live/")
        exported = run_live("export", "/live/")
        (tmp_path / "live.json").write_text(exported.out if has_cluster_id else dump_text(*exported.json["kvs"]))
        assert run_live("import", str(tmp_path / "live.json"), *options).code == 0
        after = store.get_prefix("/live/")
    assert [(each.lease, each.create_revision) for each in after] == [(before[0].lease, before[0].create_revision)]


def test_lease_id_of_another_cluster_means_nothing(run_live, live_node, tmp_path):
    with MetadataStore(live_node.endpoint) as store:
        store.put_with_ttl("/collision", "target", 60_000)
        entry = dump_entry(b"/collision", b"1") | {"lease": store.get("/collision").lease, "ttl_ms": 3_600_000}
        (tmp_path / "other.json").write_text(json.dumps({"kvs": [entry], "cluster_id": 7}))
        assert run_live("import", str(tmp_path / "other.json")).code == 0
        assert store.lease_time_to_live(store.get("/collision").lease).left_ms > 60_000


def test_repeated_import_renews_its_ttls(run_live, live_node, tmp_path):
    (tmp_path / "keys.json").write_text(dump_text(dump_entry(b"/renewed", b"1") | {"lease": 7}))
    with MetadataStore(live_node.endpoint) as store:
        for ttl in ("1m", "1h"):
            assert run_live("import", str(tmp_path / "keys.json"), "--lease-ttl", ttl).code == 0
        assert store.lease_time_to_live(store.get("/renewed").lease).ttl_ms == 3_600_000


def test_key_keeps_the_lease_that_has_survived_a_recovery(run_live, live_node, tmp_path):
    with MetadataStore(live_node.endpoint) as store:
        store.put("/survivor", 2, lease=(lease := store.lease_grant(60_000)))
        entry = dump_entry(b"/survivor", b"1") | {"lease": lease, "ttl_ms": 60_000}
        (tmp_path / "keys.json").write_text(dump_text(entry, cluster_id=store.status()["cluster_id"] ^ 1 << 40))
        assert run_live("import", str(tmp_path / "keys.json")).code == 0
        assert (store.get("/survivor").value, store.get("/survivor").lease) == (1, lease)


def test_holder_of_a_read_write_lock_is_not_imported(run_live, tmp_path):
    entry = dump_entry(b"/rw/write/1700000000000000001", b"") | {"lease": 7, "ttl_ms": 60_000}
    (tmp_path / "keys.json").write_text(dump_text(entry))
    assert run_live("import", str(tmp_path / "keys.json"), "-o", "json").json["locks"] == 1


def test_equal_lease_id_of_another_cluster_takes_no_key_from_its_client(run_live, live_node, tmp_path):
    with MetadataStore(live_node.endpoint) as store:
        store.put("/equal-id", "target", lease=(lease := store.lease_grant(60_000)))
        entry = dump_entry(b"/equal-id", b"1") | {"lease": lease, "ttl_ms": 60_000}
        (tmp_path / "other.json").write_text(json.dumps({"kvs": [entry], "cluster_id": 7}))
        assert (run_live("import", str(tmp_path / "other.json")).code, store.get("/equal-id").value) == (1, "target")


def test_import_leaves_a_service_that_has_registered_again(run_live, live_node, tmp_path):
    with MetadataStore(live_node.endpoint) as store:
        store.put("/again/a", "old", lease=store.lease_grant(60_000))
        (tmp_path / "keys.json").write_text(run_live("export", "/again/").out)
        store.put("/again/a", "new", lease=(lease := store.lease_grant(60_000)))
        result = run_live("import", str(tmp_path / "keys.json"))
        assert (result.code, "refused /again/a: the live lease of another client" in result.out) == (1, True)
        assert (store.get("/again/a").value, store.get("/again/a").lease) == ("new", lease)
        assert run_live("import", str(tmp_path / "keys.json"), "--include-leased").code == 0
        assert store.get("/again/a").value == "old"


def test_key_that_ends_during_the_export_is_not_imported(run_live, live_node, tmp_path, monkeypatch):
    read_lease = MetadataStore.lease_time_to_live
    with MetadataStore(live_node.endpoint) as store:
        store.put_with_ttl("/ending/a", 1, 60_000)
        store.put_with_ttl("/ending/b", 1, 60_000)

        def read_after_expiry(self, lease):
            store.delete("/ending/a")
            return read_lease(self, lease)

        monkeypatch.setattr(MetadataStore, "lease_time_to_live", read_after_expiry)
        (tmp_path / "ending.json").write_text(run_live("export", "/ending/").out)
        store.delete_prefix("/ending/")
        store.put("/ending/a", "later")
        assert run_live("import", str(tmp_path / "ending.json")).code == 0
        assert {each.key: each.value for each in store.get_prefix("/ending/")} == {"/ending/a": "later", "/ending/b": 1}


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_export_of_consul_is_imported(run_live, live_node, tmp_path, is_wrapped):
    items = [
        {"key": "consul/", "flags": 0, "value": ""},
        {"key": "consul/L2E=", "flags": 0, "value": "MQ=="},
        {"key": "consul/ü", "flags": 0, "value": "/wA="},
        {"key": "consul/lock", "flags": 3304740253564472344, "value": ""},
    ]
    (tmp_path / "consul.json").write_text(json.dumps({"kvs": items} if is_wrapped else items, indent="\t"))
    result = run_live("import", str(tmp_path / "consul.json"), "-o", "json")
    assert (result.code, result.json["imported"], list(result.json["refused"])) == (1, 3, ["consul/lock"])
    with MetadataStore(live_node.endpoint, raw=True) as store:
        values = {record.key: record.raw for record in store.get_prefix("consul/")}
        store.delete_prefix("consul/")
    assert values == {"consul/": b"", "consul/L2E=": b"1", "consul/ü": b"\xff\0"}


@pytest.mark.process
def test_copy_takes_a_ttl_for_a_clients_lease_on_a_node_of_the_last_release(run, tmp_path):
    node = RealNode(tmp_path / "data")
    node.release = load_release("0.12.0").variables
    with node, node.store() as store:
        store.put_with_ttl("/a", 1, 60_000)
        store.put_with_ttl("/b", 1, 60_000)
        (tmp_path / "keys.json").write_text(run("export", "--endpoints", node.endpoint).out)
        store.delete_prefix("/")
        store.put_with_ttl("/a", 2, 60_000)
        result = run("import", str(tmp_path / "keys.json"), "--endpoints", node.endpoint, "-o", "json")
        assert (result.code, list(result.json["refused"]), store.get("/b").value) == (1, ["/a"], 1)


def test_export_warns_of_ttl_that_it_cannot_read(run_live, live_node):
    with MetadataStore(live_node.endpoint) as store:
        revision = store.put_with_ttl("/unread/a", 1, 60_000).revision
        stale_result = run_live("export", "/unread/", "--consistency", "stale")
        store.delete("/unread/a")
    for result in (stale_result, run_live("export", "/unread/", "--revision", str(revision))):
        assert (result.code, "ttl_ms" in result.json["kvs"][0], "--lease-ttl" in result.err) == (0, False, True)


def test_keys_only_dump_is_rejected_without_empty_values_option(live_node, run_live, tmp_path):
    """`etcdctl get --keys-only` prints the same as for empty values."""
    file = tmp_path / "keys.json"
    file.write_text(dump_text({"key": dump_entry(b"/keys-only", b"")["key"], "version": 1}))
    with MetadataStore(live_node.endpoint) as store:
        store.put("/keys-only", 1)
        result = run_live("import", str(file))
        assert (result.code, result.out) == (2, "")
        assert "--keys-only" in result.err
        assert [record.raw for record in store.get_prefix("/keys-only")] == [b"1"]
        assert run_live("import", str(file), "--empty-values").code == 0
        assert [record.raw for record in store.get_prefix("/keys-only")] == [b""]


@pytest.mark.parametrize(("fields", "missing"), [({"count": 9}, 8), ({"more": True}, 1), ({"count": "9"}, 8)])
def test_dump_truncated_by_limit_reports_missing_keys(run_live, tmp_path, fields, missing):
    file = tmp_path / "some.json"
    file.write_text(dump_text(dump_entry(b"/limited", b"1"), **fields))
    result = run_live("import", str(file), "-o", "json")
    assert (result.code, result.json["imported"], result.json["missing"]) == (1, 1, missing)
    result = run_live("import", str(file))
    assert f"missing from the file: {missing} of the keys" in result.out


def test_duplicate_key_is_imported_only_if_values_match(run_live, tmp_path):
    """The pages of `etcdctl get --from-key` overlap by one key."""
    file = tmp_path / "pages.json"
    file.write_text(
        dump_text(*[dump_entry(b"/twice/a", b"1")] * 2, dump_entry(b"/twice/b", b"1"), dump_entry(b"/twice/b", b"2"))
    )
    result = run_live("import", str(file))
    assert result.code == 1
    assert (
        result.out
        == "imported: 1\nrefused /twice/b: the key appears more than once in the file, with different values\n"
    )


def test_export_output_can_be_imported(live_node, run_live, monkeypatch):
    with MetadataStore(live_node.endpoint, raw=True) as store:
        for number in range(3):
            store.put(f"/export/{number}", bytes([number, 255]))
        exported = run_live("export", "/export/")
        assert (exported.json["count"], exported.json["kvs"][0]["version"]) == (3, 1)
        before = store.get_bulk("/export/")
        store.delete_prefix("/export/")
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(exported.out.encode())))
        assert run_live("import", "-").out == "imported: 3\n"
        assert store.get_bulk("/export/") == before


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[1]",
        '[{"key": "L2E=", "value": "MQ=="}]',
        "{}",
        '{"key": "/a", "value": 1}',
        '{"kvs": 1}',
        '{"kvs": null}',
        '{"kvs": [], "count": "all"}',
        '{"kvs": [{"key": "?"}]}',
        '{"kvs": [1]}',
        '{"kvs": [{"key": "L2E=", "value": "MQ=="}], "kvs": []}',
        '{"kvs": [{"key": "L2E=", "value": "MQ==", "value": "Mg=="}]}',
        '{"kvs": [{"key": "L2E=", "value": "MQ==", "ttl_ms": 5}]}',
        '{"kvs": [{"key": "L2E=", "value": "MQ==", "lease": 1, "ttl_ms": -5}]}',
        '{"kvs": [{"key": "L2E=", "value": "MQ==", "counter": "false"}]}',
        '{"kvs": [{"key": "L2E=", "value": "MQ==", "own_ttl": 1}]}',
    ],
)
def test_invalid_dump_is_usage_error(run, tmp_path, text):
    (tmp_path / "file").write_text(text)
    result = run("import", str(tmp_path / "file"))
    assert (result.code, result.out, result.err.count("\n")) == (2, "", 1)


def test_rejected_import_write_is_named_and_exits_1(run_live, tmp_path, monkeypatch):
    monkeypatch.setattr("danube_raft_cli.copying.plan.fits_request", lambda *_: True)
    file = tmp_path / "etcd.json"
    file.write_text(json.dumps({"kvs": [dump_entry(b"/rejected/large", bytes(1_600_000))]}))
    result = run_live("import", str(file), "--skip-unsupported")
    assert (result.code, result.out.startswith("imported: 0\nrefused /rejected/large: ")) == (1, True)
