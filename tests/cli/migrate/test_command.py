"""`import` and `export` round-trip etcdctl's output, and never skip a key silently."""

import base64
import io
import json
import sys

import pytest

from danube_raft import MetadataStore
from danube_raft.kv.users import User

RECORDED = json.loads("""
{"header":{"cluster_id":12101053776118486841,"member_id":15985099378392235387,"revision":6,"raft_term":2},"kvs":[
{"key":"L2ZlL2E=","create_revision":2,"mod_revision":2,"version":1,"value":"eyJ4IjoxfQ=="},
{"key":"L2ZlL2VtcHR5","create_revision":3,"mod_revision":3,"version":1},
{"key":"L2ZlL2xlYXNlZA==","create_revision":4,"mod_revision":4,"version":1,"value":"aGk=","lease":9041999501068569863},
{"key":"L2ZlL8O8","create_revision":6,"mod_revision":6,"version":1,"value":"w7w="},
{"key":"L2ZlL/8=","create_revision":5,"mod_revision":5,"version":1,"value":"YmFk"}],"count":5}
""")
"""Real output of `etcdctl get --prefix "" --write-out json`, with line breaks added for readability."""


def kv(key, value):
    """A key in the dump format."""
    return {"key": base64.b64encode(key).decode(), "value": base64.b64encode(value).decode()}


def test_what_etcdctl_prints_is_imported_or_named(live, tell, tmp_path):
    kvs = [
        *RECORDED["kvs"],
        *(kv(f"/fe/many/{number:03}".encode(), b"\x00\xff") for number in range(300)),
        kv(b"/counters/a", b"one"),
        kv(b"/fe/" + b"x" * 5_000, b"1"),
    ]
    file = tmp_path / "etcd.json"
    file.write_text(json.dumps({**RECORDED, "kvs": kvs}))
    done = tell("import", str(file), "-o", "json")
    assert (done.code, done.json["imported"], done.json["without_lease_ttl"]) == (1, 305, 1)
    refused = list(done.json["refused"].items())
    assert [key[:11] for key, _ in refused] == ["/fe/xxxxxxx"]
    assert [reason.split()[-1] for _, reason in refused] == ["bytes"]
    out = tell("import", str(file), "--lease-ttl", "50s").out
    assert [line[:20] for line in out.splitlines()[:2]] == ["imported: 306", "refused /fe/xxxxxxxx"]
    with MetadataStore(live.endpoint, raw=True) as store:
        found = {record.key: record for record in store.get_prefix("/fe/")}
        assert [found[f"/fe/{name}"].raw for name in ("a", "empty", "ü", "many/299")] == [
            b'{"x":1}', b"", "ü".encode(), b"\x00\xff"
        ]  # fmt: skip
        lease = store.lease_time_to_live(found["/fe/leased"].lease)
        assert (len(found), lease.ttl_ms, lease.keys) == (305, 50_000, 1)


def listing(*kvs, **fields):
    """The output of etcdctl or `export` for these keys."""
    return json.dumps({"kvs": kvs, "count": len(kvs), **fields})


def test_a_file_that_does_not_exist_is_named(run):
    assert run("import", "keys.json").err == "error: keys.json: No such file or directory\n"


def test_a_counter_goes_on_after_an_import_and_never_back(live, tell, tmp_path):
    """No ID that the old cluster allocated is allocated again."""
    far = 5_000_000_000  # a cluster that was recovered from a backup continues 2^32 higher
    file = tmp_path / "export.json"
    file.write_text(listing(kv(b"/counters/fe-far", b"%d" % far), kv(b"/counters/fe/near", b"7")))
    with MetadataStore(live.endpoint) as store:
        for expected in (8, 9):
            done = tell("import", str(file))
            assert (done.code, done.out) == (0, "imported: 2\n")
            assert store.allocate_monotonic_id("fe/near") == expected
        assert store.allocate_monotonic_id("fe-far") == far + 1


def test_a_counter_that_cannot_be_reached_is_refused(tell, tmp_path):
    file = tmp_path / "export.json"
    names = [kv(b"/counters/fe-%d" % each, b"9" * digits) for each, digits in enumerate((13, 5_000))]
    file.write_text(listing(*names, kv(b"/counters/", b"1")))
    done = tell("import", str(file), "-o", "json")
    assert (done.code, done.json["imported"], len(done.json["refused"])) == (1, 0, 3)


@pytest.mark.parametrize("prefixes", [(b"/users/",), (b"/danube-raft/users/",), (b"/users/", b"/danube-raft/users/")])
def test_import_counts_each_user_once_with_or_without_copies(tell, tmp_path, prefixes):
    file = tmp_path / "export.json"
    file.write_text(listing(*(kv(prefix + b"ann", User().to_json()) for prefix in prefixes)))
    assert tell("import", str(file), "-o", "json").json["users"] == 1


def test_an_export_of_a_whole_cluster_is_imported_without_its_users_and_locks(live, tell, tmp_path):
    """They belong to the old cluster. In the new cluster, no client would release a lock's queue position."""
    with MetadataStore(live.endpoint, raw=True) as store, store.lock("/whole/lock"):
        store.set_user("fe", ["/fe"])
        store.put("/whole/key", b"\xff")
        store.put("/whole/line\nend", b"", lease=store.lease_grant(60_000))
        store.allocate_monotonic_id("whole")
        found = tell("export").json["kvs"]
        store.remove_user("fe")
        mine = [item for item in found if b"whole" in (key := base64.b64decode(item["key"])) or key == b"/users/fe"]
    file = tmp_path / "export.json"
    file.write_text(listing(*mine))
    done = tell("import", str(file), "--lease-ttl", "1m")
    assert (done.code, done.out.splitlines()) == (
        0,
        [
            "imported: 3",
            "left out, because they are lock holders or waiters: 1",
            "left out, because they are users: 1; add them with `danube-raft user add`",
        ],
    )
    with MetadataStore(live.endpoint, raw=True) as store:
        assert store.get_bulk("/whole/lock") == []
        assert [record.raw for record in store.get_prefix("/whole/line")] == [b""]


def test_a_listing_without_values_does_not_empty_the_keys(live, tell, tmp_path):
    """`etcdctl get --keys-only` prints the same as for empty values."""
    file = tmp_path / "keys.json"
    file.write_text(listing({"key": kv(b"/keys-only", b"")["key"], "version": 1}))
    with MetadataStore(live.endpoint) as store:
        store.put("/keys-only", 1)
        done = tell("import", str(file))
        assert (done.code, done.out) == (2, "")
        assert "--keys-only" in done.err
        assert [record.raw for record in store.get_prefix("/keys-only")] == [b"1"]
        assert tell("import", str(file), "--empty-values").code == 0
        assert [record.raw for record in store.get_prefix("/keys-only")] == [b""]


@pytest.mark.parametrize(("fields", "missing"), [({"count": 9}, 8), ({"more": True}, 1), ({"count": "9"}, 8)])
def test_a_listing_with_a_limit_does_not_pass_for_whole(tell, tmp_path, fields, missing):
    file = tmp_path / "some.json"
    file.write_text(listing(kv(b"/limited", b"1"), **fields))
    done = tell("import", str(file), "-o", "json")
    assert (done.code, done.json["imported"], done.json["missing"]) == (1, 1, missing)
    done = tell("import", str(file))
    assert f"missing from the file: {missing} of the keys" in done.out


def test_a_key_that_a_file_has_twice_is_imported_if_its_values_agree(tell, tmp_path):
    """The pages of `etcdctl get --from-key` overlap by one key."""
    file = tmp_path / "pages.json"
    file.write_text(listing(*[kv(b"/twice/a", b"1")] * 2, kv(b"/twice/b", b"1"), kv(b"/twice/b", b"2")))
    done = tell("import", str(file))
    assert done.code == 1
    assert (
        done.out == "imported: 1\nrefused /twice/b: the key appears more than once in the file, with different values\n"
    )


def test_an_export_can_be_imported(live, tell, monkeypatch):
    with MetadataStore(live.endpoint, raw=True) as store:
        for number in range(3):
            store.put(f"/export/{number}", bytes([number, 255]))
        exported = tell("export", "/export/")
        assert (exported.json["count"], exported.json["kvs"][0]["version"]) == (3, 1)
        before = store.get_bulk("/export/")
        store.delete_prefix("/export/")
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(exported.out.encode())))
        assert tell("import", "-").out == "imported: 3\n"
        assert store.get_bulk("/export/") == before


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "{}",
        '{"key": "/a", "value": 1}',
        '{"kvs": 1}',
        '{"kvs": null}',
        '{"kvs": [], "count": "all"}',
        '{"kvs": [{"key": "?"}]}',
        '{"kvs": [1]}',
    ],
)
def test_another_file_is_refused_as_a_whole(run, tmp_path, text):
    (tmp_path / "file").write_text(text)
    done = run("import", str(tmp_path / "file"))
    assert (done.code, done.out, done.err.count("\n")) == (2, "", 1)


def test_a_rejected_import_reports_the_rejection_and_is_not_uncertain(tell, tmp_path, monkeypatch):
    monkeypatch.setattr("danube_raft_cli.migrate.dump_format.rejection_reason", lambda *_: None)
    file = tmp_path / "etcd.json"
    file.write_text(json.dumps({"kvs": [kv(b"/rejected/large", bytes(1_600_000))]}))
    done = tell("import", str(file))
    assert (done.code, "RequestTooLarge" in done.err, "the import is incomplete" in done.err) == (
        1,
        True,
        True,
    )
