"""The web UI's API for whole folders and leases."""

import base64
import gzip
import json
import random
import re
from itertools import islice

import pytest

from danube_raft import MetadataStore
from danube_raft.client.core.operation import build_request
from danube_raft.errors import DanubeRaftError, InvalidArgument, PermissionDenied, Timeout, Uncertain
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.cluster_operations import AlarmOp
from danube_raft_cli.copying.cluster import CONFLICT_REASON, RestoreScope
from danube_raft_cli.copying.undo import HistoryLimits
from danube_raft_cli.ui import dump_file, folder_delete, leases
from danube_raft_cli.ui.api import UiApi
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.real_node import embedded_node, until
from tests.support.suite.seeds import series

SEEDS = series(8, long=40)
HOUR_MS = 3_600_000
TTL = -1
"""Stands in the model for the private lease of a key with a TTL."""


@pytest.fixture
def store(live_node):
    with MetadataStore(live_node.endpoint, raw=True) as store:
        yield store
        for lease in store.lease_list():
            if not lease.keys:
                store.lease_revoke(lease.lease)
        store.delete_prefix("/")


@pytest.fixture
def api(store, live_node):
    return UiApi(store, live_node.endpoint)


def confirm(preview, **fields):
    return {**fields, "revision": str(preview["revision"]), "ttls": preview.get("ttls", "")}


def upload(content, **fields):
    return {"file": base64.b64encode(content).decode(), "name": "keys.json", **fields}


def dump_of(values, **fields):
    encode = base64.b64encode
    kvs = [{"key": encode(key).decode(), "value": encode(value).decode(), **fields} for key, value in values.items()]
    return json.dumps({"kvs": kvs}, indent=2).encode()


def listed_keys(*groups):
    return sorted(bytes.fromhex(key["id"]) for group in groups for key in group["keys"])


def delete(api, prefix):
    return api.delete_folder(confirm(api.preview_delete({"prefix": prefix}), prefix=prefix))


class Model:
    """The expected value and lease of each key. Every random write goes to both the store and the model."""

    def __init__(self, store, seed):
        self.store, self.rng, self.keys = store, random.Random(seed), {}
        self.leases = [store.lease_grant(HOUR_MS) for _ in range(3)]

    def random_key(self):
        folder = self.rng.choice([b"/m/a/", b"/m/a/", b"/m/a/\xff/", b"/m/a", b"/m/b/"])
        return folder + self.rng.choice([b"", b"x", b"y", b"\0", b"\xff", "ä".encode()])

    def random_value(self):
        return self.rng.choice([b"", b"1", b"a\r\n", self.rng.randbytes(8)])

    def write_randomly(self, count):
        """Returns the keys that were written or deleted."""
        touched_keys = set()
        for _ in range(count):
            key, value, chance = self.random_key(), self.random_value(), self.rng.random()
            if chance < 0.15:
                if self.store.delete(key):
                    del self.keys[key]
                    touched_keys.add(key)
                continue
            lease = TTL if chance < 0.25 else self.rng.choice(self.leases) if chance < 0.5 else 0
            if lease == TTL:
                value = self.rng.randbytes(8)
                self.store.put_with_ttl(key, value, HOUR_MS)
            else:
                self.store.put(key, value, lease=lease, keep_lease=False)
            self.keys[key] = value, lease
            touched_keys.add(key)
        return touched_keys

    def revoke_lease(self):
        lease = self.leases.pop(self.rng.randrange(len(self.leases)))
        self.store.lease_revoke(lease)
        self.keys = {key: state for key, state in self.keys.items() if state[1] != lease}

    def below(self, prefix):
        return {key: state for key, state in self.keys.items() if key.startswith(prefix)}

    def check(self):
        records = self.store.get_prefix("/m/", consistency="linearizable")
        assert self.keys == {
            key_bytes(record.key): (record.raw, record.lease if record.lease in (0, *self.leases) else TTL)
            for record in records
        }


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_folder_delete_and_undo_match_model(api, store, seed):
    model = Model(store, seed)
    model.write_randomly(40)
    prefix = model.rng.choice([b"/m/a/", b"/m/a/", b"/m/a/\xff/", b"/m/"])
    folder, result = {"prefix_id": prefix.hex()}, {"has_new_keys": True}
    while result.get("has_new_keys"):
        preview, confirmed_keys = api.preview_delete(folder), model.below(prefix)
        assert (preview["count"], listed_keys(preview)) == (len(confirmed_keys), sorted(confirmed_keys))
        assert listed_keys(*preview["caveats"]) == sorted(key for key, (_, lease) in confirmed_keys.items() if lease)
        model.check()
        touched_keys = model.write_randomly(model.rng.choice([0, 1, 4]))
        result = api.delete_folder(confirm(preview, **folder))
        assert not result.get("has_new_keys") or touched_keys & model.below(prefix).keys()
    deleted = {key: model.keys.pop(key) for key in model.below(prefix)}
    assert deleted.keys() <= confirmed_keys.keys()
    assert result["deleted"] == len(deleted)
    model.check()
    if not deleted:
        return

    touched_keys = model.write_randomly(model.rng.choice([0, 10, 25]))
    if model.rng.random() < 0.5:
        model.revoke_lease()
    restored = {
        key: state for key, state in deleted.items() if key not in touched_keys and state[1] in (0, TTL, *model.leases)
    }
    undo = api.undo_delete(confirm(result, **folder))
    model.keys |= restored
    model.check()
    assert (undo["created"], undo["overwritten"], undo["interruption"]) == (len(restored), 0, None)
    lost_keys = sorted(key for key, state in deleted.items() if model.keys.get(key) != state)
    assert listed_keys(*undo["skipped"]) == lost_keys
    assert undo["unchanged"] == len(deleted) - len(restored) - len(lost_keys)
    assert api.undo_delete(confirm(result, **folder))["created"] == 0
    model.check()


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_export_and_import_match_model(api, store, seed):
    model = Model(store, seed)
    model.write_randomly(30)

    def read_states():
        return model.below(b"/m/a")

    exported, file = read_states(), upload(api.export_folder({"prefix": "/m/a"})["text"].encode())
    model.write_randomly(30)

    def writable_keys():
        current = dict.fromkeys(exported, (None, 0)) | read_states()
        return {
            key for key, state in exported.items() if current[key] != state and current[key][1] in (0, TTL, state[1])
        }

    preview = api.preview_import({**file, "prefix": "/m/a/"})
    model.check()
    assert listed_keys(preview["created"]) == sorted(writable_keys() - model.keys.keys())
    assert listed_keys(preview["overwritten"]) == sorted(writable_keys() & model.keys.keys())
    assert preview["outside_folder"] == sum(not key.startswith(b"/m/a/") for key in writable_keys())

    touched_keys = model.write_randomly(model.rng.choice([0, 10]))
    written_keys = writable_keys() - (touched_keys & model.keys.keys())
    unchanged_keys = {key for key, _ in exported.items() & read_states().items()}
    result = api.import_file(confirm(preview, **file))
    assert result["overwritten"] == len(written_keys & model.keys.keys())
    assert result["created"] == len(written_keys - model.keys.keys())
    assert result["unchanged"] == len(unchanged_keys)
    assert listed_keys(*result["skipped"]) == sorted(exported.keys() - written_keys - unchanged_keys)
    for key in written_keys:
        model.keys[key] = exported[key]
    model.check()


def test_lost_delete_is_found_and_undone_with_its_ttls(api, store):
    store.put_many({"/f/a": b"1", "/f/b": b"1"})
    store.put_with_ttl("/f/c", b"1", HOUR_MS)
    request = confirm(api.preview_delete({"prefix": "/f/"}), prefix="/f/")
    store.delete("/f/a")
    assert api.find_delete(request) == {"deleted": 0}
    lost_result = api.delete_folder(request)
    store.put("/f/later", b"1")
    store.delete("/f/later")

    result = api.find_delete(request)
    assert result | {"ttls": ""} == lost_result | {"ttls": ""}
    with pytest.raises(InvalidArgument, match="ttls"):
        api.undo_delete(confirm(result, prefix="/f/") | {"ttls": "1:soon"})
    undos = [api.undo_delete(confirm(result, prefix="/f/")) for _ in range(2)]
    assert [(undo["created"], undo["unchanged"], undo["skipped"]) for undo in undos] == [(2, 0, []), (0, 2, [])]
    assert HOUR_MS / 2 < store.lease_time_to_live(store.get("/f/c").lease).ttl_ms <= HOUR_MS


def test_undo_keeps_key_written_after_its_plan(api, store, monkeypatch):
    store.put_many({"/f/a": b"old", "/f/b": b"old"})
    result, write_many = delete(api, "/f/"), store._write_many
    monkeypatch.setattr(store, "_write_many", lambda *args: (store.put("/f/a", b"new"), write_many(*args)))
    undo = api.undo_delete(confirm(result, prefix="/f/"))
    assert [(group["reason"], listed_keys(group)) for group in undo["skipped"]] == [(CONFLICT_REASON, [b"/f/a"])]
    assert [record.raw for record in store.get_prefix("/f/")] == [b"new", b"old"]


def test_undo_after_compaction_names_backup_and_writes_nothing(api, store):
    store.put("/f/a", b"1")
    result = delete(api, "/f/")
    store.compact(result["revision"])
    with pytest.raises(InvalidArgument, match=r"is compacted.*restore /f/ --from BACKUP"):
        api.undo_delete(confirm(result, prefix="/f/"))
    assert store.count("/f/") == 0


def test_interrupted_undo_reports_progress_and_can_be_retried(api, store, monkeypatch):
    store.put_many({f"/f/{number}": b"1" for number in range(5)})
    undo_request, write_many = confirm(delete(api, "/f/"), prefix="/f/"), store._write_many

    def fail_after_two(changes, *args):
        write_many(islice(changes, 2), *args)
        raise Timeout("no leader")

    with monkeypatch.context() as patch:
        patch.setattr(store, "_write_many", fail_after_two)
        undo = api.undo_delete(undo_request)
    assert (undo["created"], undo["unconfirmed"], undo["interruption"]) == (2, 3, "no leader")
    undo = api.undo_delete(undo_request)
    assert (undo["created"], undo["unchanged"], undo["skipped"]) == (3, 2, [])


@pytest.mark.slow
def test_preview_predicts_which_undo_the_quota_stops(tmp_path):
    with (
        embedded_node(tmp_path, quota_bytes=5 << 20, history_retention_revisions=30) as node,
        MetadataStore(node.endpoint, raw=True) as store,
    ):
        api = UiApi(store, node.endpoint)
        until(lambda: store.status()["quota_bytes"] == 5 << 20, "the quota")
        store.put_many({f"/large/{number}": bytes(600_000) for number in range(8)})
        store.put_many({f"/small/{number}": b"1" for number in range(40)})
        for prefix, exceeds_quota in (("/small/", False), ("/large/", True)):
            preview = api.preview_delete({"prefix": prefix})
            assert (preview["exceeds_quota"], preview["exceeds_history"]) == (exceeds_quota, False)
            undo = api.undo_delete(confirm(delete(api, prefix), prefix=prefix))
            assert bool(undo["interruption"]) == exceeds_quota


def test_read_only_cluster_deletes_but_rejects_undo_and_import(api, store):
    store.put("/f/a", b"1")
    assert not api.preview_delete({"prefix": "/f/"})["is_out_of_space"]
    store._send(build_request(AlarmOp(member=1, kind="nospace", active=True), tuple))
    try:
        assert api.preview_delete({"prefix": "/f/"})["is_out_of_space"]
        undo_request, file = confirm(delete(api, "/f/"), prefix="/f/"), upload(dump_of({b"/f/b": b"1"}))
        for result in (api.undo_delete(undo_request), api.import_file(confirm(api.preview_import(file), **file))):
            assert (result["created"], result["unconfirmed"]) == (0, 1)
            assert "NOSPACE" in result["interruption"]
    finally:
        store._send(build_request(AlarmOp(member=1, kind="nospace", active=False), tuple))
    assert api.undo_delete(undo_request)["created"] == 1


def test_locks_are_not_restored_and_counters_are_not_deleted(api, store):
    last_id = store.allocate_monotonic_id("ids")
    store.try_lock("/jobs", store.lease_grant(HOUR_MS))
    store.put("/plain", b"1")
    preview = api.preview_delete({"prefix": "/"})
    assert [(group["reason"].split(".")[0], group["count"]) for group in preview["caveats"]] == [
        ("attached to a lease or a TTL", 1),
        ("in a folder of counters or users", 2),
    ]
    result = api.delete_folder(confirm(preview, prefix="/"))
    assert (preview["count"], result["deleted"]) == (4, 2)
    undo = api.undo_delete(confirm(result, prefix="/"))
    assert (undo["created"], ["lock" in group["reason"] for group in undo["skipped"]]) == (1, [True])
    assert store.allocate_monotonic_id("ids") == last_id + 1


def test_delete_names_its_limits_and_an_uncertain_outcome(api, store, monkeypatch):
    store.put_many({f"/f/{number}": b"1" for number in range(3)})
    assert api.delete_folder({"prefix": "/f/"}) == {"has_new_keys": True}
    assert delete(api, "/empty/") == {"deleted": 0}
    with pytest.raises(InvalidArgument, match="all keys"):
        api.delete_folder({"revision": str(store.revision())})
    assert not api.preview_delete({"prefix": "/f/"})["exceeds_history"]
    monkeypatch.setattr(RestoreScope, "history_limits", lambda *_, **__: HistoryLimits(2, 1 << 20))
    assert api.preview_delete({"prefix": "/f/"})["exceeds_history"]

    def time_out(_):
        raise Uncertain("no response")

    monkeypatch.setattr(store, "txn", time_out)
    with pytest.raises(Uncertain, match=f"may have been deleted.*--revision {store.revision()} --only-missing"):
        delete(api, "/f/")
    monkeypatch.setattr(folder_delete, "MAX_DELETED_KEYS", 2)
    with pytest.raises(InvalidArgument, match=r"has 3 keys.*delete --prefix --in-steps /f/"):
        api.preview_delete({"prefix": "/f/"})


def test_import_selects_the_same_keys_as_command_line(api, store, run_live, tmp_path):
    large_value = bytes(store.status()["max_request_bytes"])
    document = json.loads(dump_of({b"/f/plain": b"1", b"/f/leased": b"1", b"/f/large": large_value, b"": b"1"}))
    for item in document["kvs"]:
        item["lease"] = 0 if item["key"] == base64.b64encode(b"/f/plain").decode() else 7
    document["kvs"][2]["ttl_ms"] = HOUR_MS
    (tmp_path / "keys.json").write_text(json.dumps(document))
    preview = api.preview_import(upload((tmp_path / "keys.json").read_bytes()))
    summary = json.loads(run_live("import", str(tmp_path / "keys.json"), "--skip-unsupported", "-o", "json").out)
    assert (preview["created"]["count"], summary["imported"], summary["without_lease_ttl"]) == (1, 1, 1)
    assert preview["needs_ttl"]
    assert list(map(bytes.decode, listed_keys(*preview["skipped"]))) == list(summary["refused"])
    assert summary["refused"].keys() == {"", "/f/large", "/f/leased"}


def test_export_and_undo_command_agree_with_command_line(api, store, run_live, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    store.put(b"/f/\xff", b"\0\xfe", lease=store.lease_grant(HOUR_MS))
    store.put("/f/empty", b"")
    for prefix, count in (("/f/", 2), ("/none/", 0)):
        result = api.export_folder({"prefix": prefix})
        texts = {re.sub(r'"ttl_ms":35\d{5}', "TTL", text) for text in (result["text"], run_live("export", prefix).out)}
        assert (len(texts), result["count"], texts.pop().count("TTL")) == (1, count, count // 2)
    assert run_live(*delete(api, "/f/")["undo_command"].split()[1:], "--yes").code == 0
    assert [record.raw for record in store.get_prefix("/f/")] == [b"", b"\0\xfe"]


@pytest.mark.parametrize(
    "save",
    [
        lambda content: b"\xef\xbb\xbf" + content.replace(b"\n", b"\r\n") + b" \r\n\r\n",
        lambda content: content.decode().encode("utf-16"),
        gzip.compress,
    ],
    ids=["bom-crlf", "utf-16", "gzip"],
)
def test_import_accepts_file_as_editors_and_shells_save_it(api, store, save):
    file = upload(save(dump_of({b"/f/\xff": b"\0\r\n"})))
    assert api.import_file(confirm(api.preview_import(file), **file))["created"] == 1
    assert store.get(b"/f/\xff").raw == b"\0\r\n"


def test_invalid_or_oversized_file_is_rejected_with_its_cause(api, store, monkeypatch):
    monkeypatch.setattr(dump_file, "MAX_FILE_BYTES", 500)
    monkeypatch.setattr(dump_file, "MAX_FILE_KEYS", 2)
    large_values, many_values = {b"/f/a": bytes(500)}, {b"/f/%d" % number: b"" for number in range(3)}
    for content, cause in (
        (b"", "keys.json is empty"),
        (dump_of({b"/f/a": b"1"})[:-5], "not valid JSON"),
        (b'{"kvs": [{"key": "L2E="}], "kvs": []}', 'repeats the name "kvs"'),
        (b'{"/f/a": 1}', 'no list "kvs"'),
        (b'{"kvs": [{"key": "/f/a b", "value": ""}]}', "base64"),
        (gzip.compress(dump_of({b"/f/a": b"1"}))[:-5], "gzip file keys.json"),
        (dump_of(large_values), "limit"),
        (gzip.compress(dump_of(large_values)), "limit"),
        (dump_of(many_values), "limit"),
    ):
        with pytest.raises(DanubeRaftError, match=cause):
            api.import_file(upload(content, revision=str(store.revision())))
    assert store.count("/f/") == 0
    for values in (large_values, many_values):
        store.put_many(values)
        with pytest.raises(InvalidArgument, match=r"limit.*danube-raft export /f/"):
            api.export_folder({"prefix": "/f/"})
        store.delete_prefix("/f/")


def test_import_advances_counters_and_names_the_keys_that_it_skips(api, store):
    store.allocate_monotonic_id("ids")
    values = {b"/counters/new": b"7", b"/counters/ids": b"text", b"/" * 5_000: b"1"}
    file = upload(dump_of({**values, b"/danube-raft/users/app": b"{}", b"/danube-raft/counters/new": b"{}"}))
    result = api.import_file(confirm(api.preview_import(file), **file))
    assert (result["created"], result["overwritten"], result["counters"]) == (0, 0, 1)
    assert listed_keys(*result["skipped"]) == sorted({*values, b"/danube-raft/users/app"} - {b"/counters/new"})
    assert store.allocate_monotonic_id("new") == 8


def test_import_reports_a_key_that_may_have_been_a_counter(api):
    file = upload(dump_of({b"/counters/unmarked": b"7"}))
    preview = api.preview_import(file)
    assert preview["possible_counters"] == api.import_file(confirm(preview, **file))["possible_counters"] == 1


def test_folder_operations_respect_permissions(run, tmp_path, monkeypatch):
    keys = ClusterKeys(tmp_path / "cluster.key")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(keys.write_admin(tmp_path / "admin.key")))
    with (
        embedded_node(tmp_path / "data", cluster_key_file=str(keys.path)) as node,
        MetadataStore(node.endpoint, raw=True) as admin,
    ):
        arguments = ("user", "add", "app", "--read", "/shared/", "--write", "/app/", "--endpoints", node.endpoint)
        assert run(*arguments).code == 0
        admin.put_many({"/app/a": b"1", "/shared/a": b"1"})
        admin.put("/secret", b"1", lease=admin.lease_grant(HOUR_MS))
        with MetadataStore(node.endpoint, raw=True, key_file="app.key") as store:
            api = UiApi(store, node.endpoint)
            assert [api.folder({"prefix": name})["may_delete"] for name in ("/app/", "/shared/", "/")] == [1, 0, 0]
            assert api.leases({})["leases"] == []
            for forbidden_call in (lambda: delete(api, "/shared/"), lambda: api.export_folder({"prefix": "/"})):
                with pytest.raises(PermissionDenied):
                    forbidden_call()
            store.put_with_ttl("/app/session", b"1", HOUR_MS)
            assert api.undo_delete(confirm(delete(api, "/app/"), prefix="/app/"))["created"] == 2
            file = upload(dump_of({b"/app/a": b"2", b"/shared/a": b"2", b"/secret": b"2"}))
            preview = api.preview_import(file)
            assert listed_keys(preview["overwritten"]) == [b"/app/a"]
            assert listed_keys(*api.import_file(confirm(preview, **file))["skipped"]) == [b"/secret", b"/shared/a"]
        assert [admin.get(key, consistency="linearizable").raw for key in ("/app/a", "/shared/a", "/secret")] == [
            b"2", b"1", b"1"
        ]  # fmt: skip


def test_new_key_gets_ttl_only_if_valid_and_key_is_absent(api, store):
    for ttl in ("soon", "0", "-5s", "1e30"):
        with pytest.raises(InvalidArgument, match=r"TTL|ttl"):
            api.put({"key": "/f/a", "value": "1", "ttl": ttl})
    api.put({"key": "/f/a", "value": "[1, 2]", "ttl": " 2h "})
    with pytest.raises(DanubeRaftError, match="already exists"):
        api.put({"key": "/f/a", "value": "2", "ttl": "1s"})
    record = store.get("/f/a")
    assert (record.raw, store.lease_time_to_live(record.lease).ttl_ms) == (b"[1, 2]", 2 * HOUR_MS)


def test_lease_pages_list_every_lease_once_with_its_keys(api, store, monkeypatch):
    monkeypatch.setattr(leases, "PAGE_LEASES", 2)
    monkeypatch.setattr(leases, "MAX_KEYS_IN_LIST", 1)
    for lease, keys in ((70_001, []), (70_002, [b"/f/\xff"]), (2**63 + 1, [b"/f/a", b"/f/b"])):
        store.put_many(dict.fromkeys(keys, b"1"), lease=store.lease_grant(HOUR_MS, lease=lease))
    first_page = api.leases({"start": "70001"})
    last_page = api.leases({"start": first_page["next"]})
    rows = [(row["lease"], row["count"], listed_keys(row)) for row in first_page["leases"] + last_page["leases"]]
    assert rows == [("70001", 0, []), ("70002", 1, [b"/f/\xff"]), (str(2**63 + 1), 2, [])]
    assert last_page["next"] is None
    assert listed_keys(*api.leases({"lease": str(2**63 + 1)})["leases"]) == [b"/f/a", b"/f/b"]
    assert api.leases({"lease": f"{70_001:016x}"})["leases"][0]["lease"] == "70001"
    assert api.leases({"lease": "70003"})["leases"] == []
    with pytest.raises(InvalidArgument, match="not a lease ID"):
        api.leases({"lease": str(2**64)})


def test_end_of_a_lease_is_not_taken_for_a_lost_delete(api, store):
    lease = store.lease_grant(60_000)
    revision = store.put("/ended/a", b"1", lease=lease).revision
    store.lease_revoke(lease)
    assert api.find_delete({"prefix": "/ended/", "revision": str(revision)}) == {"deleted": 0}
