"""`restore`, `history` and `export` of the past, against real nodes."""

import base64
import hashlib
import io
import json
import random
import stat
import sys
from itertools import count, islice
from unittest.mock import ANY

import msgpack
import pytest

from danube_raft import Key, MetadataStore, when
from danube_raft.errors import NoLeader
from danube_raft.kv import limits
from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot
from danube_raft.wire import features
from danube_raft.wire.byte_key import key_bytes
from danube_raft_cli.restore import procedure
from danube_raft_cli.restore.checkpoint import Checkpoint
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.etcd import etcd_files
from tests.support.nodes.real_node import embedded_node, until

PREFIX_NUMBERS = count()


@pytest.fixture(autouse=True)
def checkpoints(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return tmp_path / "state" / "danube-raft"


@pytest.fixture
def store(live_node):
    with MetadataStore(live_node.endpoint, raw=True) as store:
        yield store


@pytest.fixture
def other_node(tmp_path):
    """The endpoint of a second node with a short history, and a client for it."""
    with (
        embedded_node(tmp_path / "other", history_max_events=1_000) as node,
        MetadataStore(node.endpoint, raw=True) as store,
    ):
        yield node.endpoint, store


@pytest.fixture
def app_store(run, tmp_path, monkeypatch):
    """A client of a user who is no admin. Commands run as that user, and `admin.key` is in the current directory."""
    keys = ClusterKeys(tmp_path / "cluster.key")
    monkeypatch.chdir(tmp_path)
    keys.write_admin(tmp_path / "admin.key")
    with embedded_node(tmp_path / "data", cluster_key_file=str(keys.path)) as node:
        monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", node.endpoint)
        assert run("user", "add", "app", "--write", "/app", "--write", "/counters", "--key-file", "admin.key").code == 0
        monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", "app.key")
        with MetadataStore(node.endpoint, raw=True) as store:
            yield store


@pytest.fixture
def prefix():
    """A prefix that no other test uses."""
    return f"/restore{next(PREFIX_NUMBERS)}/"


@pytest.fixture
def set_stdin(monkeypatch):
    return lambda data: monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))


def read_state(store, prefix):
    return {record.key: (record.raw, record.lease) for record in store.get_prefix(prefix)}


def fill_keys(store, prefix, keys):
    for first in range(0, keys, 100):
        store.txn(when().then(*(Key(f"{prefix}{n:05}").put(b"%d" % n) for n in range(first, first + 100))))
    return store.revision()


def modify_keys(store, prefix):
    """Returns the revision and the state before a delete, an overwrite and a create."""
    for name in ("gone", "changed", "same"):
        store.put(prefix + name, name.encode())
    store.put(prefix.encode() + b"\xff", b"\0\r\n")
    original_state = str(store.revision()), read_state(store, prefix)
    store.delete(prefix + "gone")
    store.delete(prefix.encode() + b"\xff")
    store.put(prefix + "changed", b"wrong")
    store.put(prefix + "new", b"new")
    return original_state


def test_restore_creates_new_revisions_that_watchers_receive(run_live, store, prefix, set_stdin, checkpoints):
    revision, original_state = modify_keys(store, prefix)
    store.put(prefix[:-1] + "-neighbour", b"stays")
    set_stdin(b"Yes\r\n")
    with store.watch(prefix) as watch:
        result = run_live("restore", prefix, "--revision", revision)
        events = {(event.kind, event.key) for event in islice(watch, 4)}
    assert (result.code, read_state(store, prefix)) == (0, original_state)
    assert result.out.splitlines() == [
        f"create  {prefix}gone  gone",
        f"create  {prefix}\\xff  \\x00\\r\\n",
        f"change  {prefix}changed  wrong -> changed",
        f"delete  {prefix}new  new",
        "this undoes the changes of:",
        ANY,
        ANY,
        "2 to create, 1 to change, 1 to delete, 1 unchanged, 0 skipped",
        "restored: 2 created, 1 changed, 1 deleted, 0 skipped",
    ]
    assert {("put", prefix + "gone"), ("put", prefix + "changed"), ("delete", prefix + "new")} < events
    assert store.get(prefix[:-1] + "-neighbour").raw == b"stays"
    assert not list(checkpoints.iterdir())
    last_revision = store.revision()
    assert run_live("restore", prefix, "--revision", revision).code == 0
    assert store.revision() == last_revision


@pytest.mark.parametrize(
    ("response", "options", "code"),
    [(b"", (), 1), (b"\n", (), 1), (b"no\n", (), 1), (b"y\n", ("--dry-run", "--yes"), 0)],
)
def test_nothing_is_written_without_confirmation(
    run_live, store, prefix, set_stdin, monkeypatch, response, options, code
):
    revision, _ = modify_keys(store, prefix)
    modified_state = read_state(store, prefix)
    set_stdin(response)
    monkeypatch.setenv("DANUBE_RAFT_RESTORE_YES", "1")
    result = run_live("restore", prefix, "--revision", revision, *options)
    assert (result.code, read_state(store, prefix)) == (code, modified_state)
    assert ("--yes" in result.err) == (response == b"")


def test_only_missing_and_exact_options_narrow_the_restore(run_live, store, prefix):
    revision, _ = modify_keys(store, prefix)
    plan = run_live("restore", prefix, "--revision", revision, "--only-missing", "--dry-run", "-o", "json").json
    assert (len(plan["create"]), plan["change"], plan["delete"]) == (2, [], [])
    store.put(prefix + "changed2", b"longer")
    assert run_live("restore", prefix + "changed", "--exact", "--revision", revision, "-y").code == 0
    assert [store.get(prefix + name).raw for name in ("changed", "changed2")] == [b"changed", b"longer"]


def test_restore_does_not_overwrite_key_changed_after_preview(run_live, store, prefix, monkeypatch):
    revision, original_state = modify_keys(store, prefix)
    newer_keys = [prefix + name for name in ("changed", "gone", "new")]
    monkeypatch.setattr(procedure, "confirm_changes", lambda _: [store.put(key, b"newer") for key in newer_keys])
    result = run_live("restore", prefix, "--revision", revision, "-o", "json")
    assert (result.code, result.json["conflicts"], result.json["created"]) == (1, newer_keys, 1)
    assert f"the revision before this run is {result.json['start_revision']}\n" in result.err
    assert read_state(store, prefix) == original_state | dict.fromkeys(newer_keys, (b"newer", 0))


def test_restore_skips_expired_leases_and_locks(run_live, store, prefix, monkeypatch):
    live_lease, expired_lease, expiring_lease = (store.lease_grant(3_600_000) for _ in range(3))
    for name, lease in (
        ("alive", live_lease),
        ("expired", expired_lease),
        ("expiring", expiring_lease),
        ("taken", expired_lease),
    ):
        store.put(prefix + name, b"old", lease=lease)
    store.try_lock(prefix + "released", live_lease, value=b"")
    revision = str(store.revision())
    store.lease_revoke(expired_lease)
    store.delete_prefix(prefix)
    store.put(prefix + "taken", b"new")
    store.try_lock(prefix + "held", live_lease, value=b"")
    store.put(f"{prefix}etcd-lock/{live_lease:x}", b"", lease=live_lease)
    monkeypatch.setattr(procedure, "confirm_changes", lambda _: store.lease_revoke(expiring_lease))
    result = run_live("restore", prefix, "--revision", revision, "-o", "json")
    assert result.json["skipped"] == {
        "expired_lease": [prefix + "expired", prefix + "taken", prefix + "expiring"],
        "lock": [f"{prefix}etcd-lock/{live_lease:x}", f"{prefix}held/{live_lease}", f"{prefix}released/{live_lease}"],
    }
    assert [each["key"] for each in result.json["rejected"]] == [prefix + "expiring"]
    records = read_state(store, prefix)
    assert (result.code, len(records), records[prefix + "alive"], records[prefix + "taken"]) == (
        1,
        4,
        (b"old", live_lease),
        (b"new", 0),
    )


def test_restoring_keys_of_another_lease_requires_include_leased_option(run_live, store, prefix):
    old_leader, new_leader = (store.lease_grant(3_600_000) for _ in range(2))
    store.put(prefix + "config", b"good")
    store.put(prefix + "leader", b"a", lease=old_leader)
    revision, original_state = str(store.revision()), read_state(store, prefix)
    for name in ("leader", "members/b"):
        store.put(prefix + name, b"b", lease=new_leader)
    expected = read_state(store, prefix)
    store.put(prefix + "config", b"bad")
    result = run_live("restore", prefix, "--revision", revision, "-y")
    assert (result.code, read_state(store, prefix), "undone" in result.out) == (1, expected, False)
    assert f"(--include-leased overrides this):\n  {prefix}leader\n  {prefix}members/b\n" in result.out
    result = run_live("restore", prefix, "--revision", revision, "-y", "--include-leased")
    assert (result.code, read_state(store, prefix), "cannot be fully undone" in result.out) == (0, original_state, True)


def test_preview_sums_up_every_user_whose_changes_it_undoes(run, tmp_path, monkeypatch):
    keys = ClusterKeys(tmp_path / "cluster.key")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(keys.write_admin(tmp_path / "admin.key")))
    with (
        embedded_node(tmp_path / "data", cluster_key_file=str(keys.path)) as node,
        MetadataStore(node.endpoint) as admin,
    ):
        monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", node.endpoint)
        for name in ("alice", "bob", "carol"):
            assert run("user", "add", name, "--write", "/c/").code == 0
        admin.put_many({f"/c/{number:02}": 0 for number in range(32)})
        command = ("restore", "/c/", "--revision", str(admin.revision()))
        with MetadataStore(node.endpoint, key_file="alice.key") as alice:
            alice.put_many({f"/c/{number:02}": 1 for number in range(30)})
        with MetadataStore(node.endpoint, key_file="bob.key") as bob:
            bob.put("/c/29", 2)
        with MetadataStore(node.endpoint, key_file="carol.key") as carol:
            carol.delete("/c/30")
        admin.put("/c/31", 0)

        def read_authors(*options):
            authors = run(*command, *options, "--dry-run", "-o", "json").json["authors"]
            return [(author["user"], author["keys"], author["first_key"]) for author in authors]

        assert read_authors() == [("carol", 1, "/c/30"), ("bob", 1, "/c/29"), ("alice", 30, "/c/00")]
        assert read_authors("--key-file", "bob.key") == [(None, 31, "/c/00")]
        assert ["bob", "127.0.0.1", "request", "1", "/c/29", ANY] in map(
            str.split, run(*command, "-y").out.splitlines()
        )


def test_restore_tells_a_users_copy_from_an_applications_key(run, request, tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "FEATURE_LEVEL", features.NO_USER_COPIES - 1)
    endpoint, store = request.getfixturevalue("other_node")
    store.set_user("real", read=["/a"])
    store.put("/users/own", store.get("/users/real").raw)
    revision, backup = str(store.revision()), str(tmp_path / "backup.snap")
    run("snapshot", "save", backup, "--endpoints", endpoint)
    store.remove_user("real")
    for source in (("--revision", revision), ("--from", backup)):
        store.delete("/users/own")
        result = run("restore", "/users/", *source, "-y", "-o", "json", "--endpoints", endpoint)
        assert result.code == 0
        assert (result.json["skipped"], list(read_state(store, "/users/"))) == (
            {"user": ["/users/real"]},
            ["/users/own"],
        )


@pytest.mark.parametrize("name", ["694d77aa9e38260e", str(0x694D77AA9E38260E)], ids=["etcd", "native"])
def test_resigned_candidate_does_not_return_to_its_lease(run_live, store, prefix, name):
    lease = store.lease_grant(3_600_000, lease=0x694D77AA9E38260E)
    revision = str(store.put(prefix + name, b"b1", lease=lease).revision)
    store.delete_prefix(prefix)
    result = run_live("restore", prefix, "--revision", revision, "--lease-ttl", "1m", "-y", "-o", "json")
    assert (result.code, result.json["skipped"], store.lease_revoke(lease)) == (1, {"lock": [prefix + name]}, 0)


def test_restore_never_takes_a_leaders_key_from_its_lease(run_live, store, prefix):
    revision = str(store.revision())
    with store.election(prefix + "leader").campaign(b"b1"):
        result = run_live("restore", prefix, "--revision", revision, "--include-leased", "-y", "-o", "json")
        assert (list(result.json["skipped"]), store.count(prefix)) == (["lock"], 1)


def test_permanent_key_loses_a_later_ttl(run_live, store, prefix):
    revision = str(store.put(prefix + "a", b"1").revision)
    store.put_with_ttl(prefix + "a", b"1", 60_000)
    assert run_live("restore", prefix, "--revision", revision, "-y").code == 0
    assert read_state(store, prefix) == {prefix + "a": (b"1", 0)}


def test_backup_does_not_revive_a_key_that_has_expired(run_live, store, prefix, tmp_path):
    backup = str(tmp_path / "backup.snap")
    store.put_with_ttl(prefix + "long", b"1", 3_600_000)
    store.put_with_ttl(prefix + "short", b"1", 1_500)
    run_live("snapshot", "save", backup)
    until(lambda: store.get(prefix + "short") is None, "the expiry")
    store.delete(prefix + "long")
    run_live("restore", prefix, "--from", backup, "-y")
    assert list(read_state(store, prefix)) == [prefix + "long"]


def test_user_who_is_no_admin_restores_a_backup(run, app_store):
    app_store.put("/app/plain", b"1")
    app_store.put_with_ttl("/app/ttl", b"1", 3_600_000)
    assert run("snapshot", "save", "backup.snap", "--key-file", "admin.key").code == 0
    app_store.delete_prefix("/app/")
    command = ("restore", "/app/", "--from", "backup.snap", "-y")
    result = run(*command)
    assert (result.code, "--lease-ttl" in result.out, list(read_state(app_store, "/app/"))) == (1, True, ["/app/plain"])
    assert (run(*command, "--lease-ttl", "1m").code, app_store.count("/app/")) == (0, 2)


def test_restore_names_key_whose_write_fails_and_restores_the_others(run_live, store, prefix, monkeypatch):
    lease = store.lease_grant(3_600_000)
    store.put(prefix + "a", b"1", lease=lease)
    revision = str(store.put(prefix + "b", b"1").revision)
    store.delete_prefix(prefix)
    monkeypatch.setattr(procedure, "confirm_changes", lambda _: store.lease_revoke(lease))
    result = run_live("restore", prefix, "--revision", revision)
    assert (result.code, list(read_state(store, prefix))) == (1, [prefix + "b"])
    assert f"  {prefix}a: lease {lease} has expired" in result.out
    assert result.out.endswith("restored: 1 created, 0 changed, 0 deleted, 1 skipped\n")


def test_dry_run_warns_restore_is_irreversible_if_it_exceeds_history_limit(run, tmp_path):
    with embedded_node(tmp_path / "data", history_max_bytes=4_096) as node, MetadataStore(node.endpoint) as store:
        store.put("/a", "x" * 5_000)
        backup = str(tmp_path / "backup.snap")
        run("snapshot", "save", backup, "--endpoints", node.endpoint)
        store.delete("/a")
        result = run("restore", "/a", "--from", backup, "--dry-run", "-o", "json", "--endpoints", node.endpoint)
    assert result.json["undo_limits"] == ["history"]


def test_restore_skips_key_with_oversized_value_in_etcd_backup(run_live, store, prefix, tmp_path, monkeypatch):
    monkeypatch.setattr("danube_raft.etcd.files.revisions.MAX_VALUE_BYTES", 10_000)
    file = etcd_files.EditableFile(etcd_files.extract_real_file(tmp_path))
    file.put(prefix.encode() + b"large", bytes(10_001))
    store.put(prefix + "large", b"small")
    result = run_live("restore", prefix, "--from", str(file.save()), "-y", "-o", "json")
    assert (result.json["skipped"], store.count(prefix)) == ({"too_large": [prefix + "large"]}, 1)
    store.delete(prefix + "large")
    for command in (("export",), ("restore", "-y")):
        arguments = (*command, "--from", str(file.save()))
        assert run_live(*arguments, prefix).code == 1
        assert run_live(*arguments, prefix, "--skip-unsupported").code == 0
        assert run_live(*arguments, prefix + "other").code == 0


def test_backup_key_that_later_became_a_counter_is_skipped(run, other_node, tmp_path):
    endpoint, store = other_node
    revision = str(store.put("/counters/x", b"text").revision)
    store.delete("/counters/x")
    store.allocate_monotonic_id("x")
    backup = str(tmp_path / "backup.snap")
    run("snapshot", "save", backup, "--endpoints", endpoint)
    options = ("--from", backup, "--revision", revision, "-y", "-o", "json", "--endpoints", endpoint)
    result = run("restore", "/counters/", *options)
    assert (result.code, result.json["skipped"]) == (1, {"counter_conflict": ["/counters/x"]})


def test_restore_never_lowers_counters_or_changes_users(run, other_node):
    endpoint, store = other_node
    store.allocate_monotonic_id("old", 5)
    store.put("/counters/ordinary", b"7")
    store.set_user("removed", read=["/a"], write=[])
    revision = str(store.revision())
    store.allocate_monotonic_id("old", 5)
    store.allocate_monotonic_id("new", 3)
    store.put("/counters/ordinary", b"9")
    store.remove_user("removed")
    result = run("restore", "", "--revision", revision, "-y", "-o", "json", "--endpoints", endpoint)
    assert (result.code, result.json["skipped"]["counter"]) == (1, ["/counters/new", "/counters/old"])
    assert run("restore", "/counters/", "--revision", revision, "-y", "--endpoints", endpoint).code == 0
    assert [store.allocate_monotonic_id(name) for name in ("old", "new")] == [11, 4]
    assert (store.get("/counters/ordinary").raw, store.users(), store.count("/users/")) == (b"7", {}, 0)


def test_user_who_may_not_read_the_marks_restores_and_imports_counters(run, app_store, tmp_path):
    app_store.allocate_monotonic_id("old", 5)
    app_store.put("/counters/ordinary", b"7")
    revision = str(app_store.revision())
    (tmp_path / "keys.json").write_text(run("export", "/counters/").out)
    app_store.allocate_monotonic_id("old", 5)
    app_store.allocate_monotonic_id("new", 3)
    app_store.put("/counters/ordinary", b"9")
    result = run("restore", "/counters/", "--revision", revision, "-y", "-o", "json")
    assert (result.code, result.json["skipped"]) == (0, {"counter": ["/counters/new", "/counters/old"]})
    assert (len(result.json["rejected"]), app_store.get("/counters/ordinary").raw) == (2, b"7")

    app_store.put("/counters/ordinary", b"9")
    assert run("import", "keys.json", "--skip-unsupported")[:2] == (0, "imported: 2\n")
    assert (app_store.get("/counters/ordinary").raw, app_store.allocate_monotonic_id("old")) == (b"7", 11)


def test_interrupted_restore_resumes_from_checkpoint(run, other_node, monkeypatch, checkpoints):
    endpoint, store = other_node
    revision, original_state = fill_keys(store, "/k/", 500), read_state(store, "/k/")
    store.delete_prefix("/k/")
    command = ("restore", "/k/", "--revision", str(revision), "--yes", "--endpoints", endpoint)
    write = procedure.write_plan

    def fail(_):
        raise NoLeader("no leader")

    monkeypatch.setattr("danube_raft.client.core.pipeline.MAX_BATCH_ITEMS", 128)

    with monkeypatch.context() as patch:
        patch.setattr(procedure, "write_plan", lambda scope, plan, result, _: write(scope, plan, result, fail))
        result = run(*command)
    assert (result.code, store.count("/k/")) == (4, 128)
    assert "the restore is incomplete" in result.err
    assert "499 keys may not have been restored:\n  /k/00001\n" in result.err
    assert "run the same command again" in result.err
    store.compact(store.revision())
    (checkpoint,) = checkpoints.iterdir()
    assert stat.S_IMODE(checkpoint.stat().st_mode) == 0o600
    intact_data = checkpoint.read_bytes()
    checkpoint.write_bytes(intact_data[: len(intact_data) // 2])
    result = run(*command)
    assert (result.code, "checksum mismatch" in result.err, "--from BACKUP" in result.err) == (1, True, True)
    checkpoint.write_bytes(intact_data)
    assert "372 created" in run(*command).out
    assert (read_state(store, "/k/"), checkpoint.exists()) == (original_state, False)


def write_legacy_checkpoint(store, prefix, revision, names):
    """Write the file as release 0.3.0 did, with these keys of the revision."""
    records = [store.get(prefix + name, revision=revision) for name in names]
    content = b"".join(msgpack.packb((key_bytes(each.key), each.raw, 0, each.mod_revision, False)) for each in records)
    path = Checkpoint(store.status()["cluster_id"], prefix.encode(), False, revision).path
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content + hashlib.sha256(content).digest())


def test_restore_ignores_checkpoint_if_revision_is_not_compacted(run_live, store, prefix, checkpoints):
    revision, original_state = modify_keys(store, prefix)
    write_legacy_checkpoint(store, prefix, int(revision), ["gone"])
    assert (run_live("restore", prefix, "--revision", revision, "-y").code, read_state(store, prefix)) == (
        0,
        original_state,
    )
    assert not list(checkpoints.iterdir())


def test_legacy_checkpoint_is_ignored_because_it_may_lack_keys(run, other_node):
    endpoint, store = other_node
    for name in ("a", "b", "missing"):
        revision = store.put("/k/" + name, b"good").revision
    write_legacy_checkpoint(store, "/k/", revision, ["a", "b"])
    store.delete("/k/a")
    store.compact(store.put("/k/b", b"bad").revision)
    state = read_state(store, "/k/")
    result = run("restore", "/k/", "--revision", str(revision), "-y", "--endpoints", endpoint)
    assert (result.code, read_state(store, "/k/")) == (1, state)
    assert "from release 0.3.0" in result.err
    assert "--from BACKUP" in result.err


def test_restore_works_without_writable_state_directory(run_live, store, prefix, checkpoints):
    checkpoints.parent.write_text("a file")
    revision, original_state = modify_keys(store, prefix)
    result = run_live("restore", prefix, "--revision", revision, "-y")
    assert (result.code, read_state(store, prefix), "XDG_STATE_HOME" in result.err) == (0, original_state, True)


def test_restore_preserves_the_order_of_etcd_queue_items(run_live, store, prefix):
    keys = [f"{prefix}17000000000000000{n:02}" for n in (3, 1, 2)]
    for key in keys:
        store.put(key, b"item")
    revision = str(store.revision())
    store.delete_prefix(prefix)
    run_live("restore", prefix, "--revision", revision, "-y")
    first, second, third = (store.get(key).mod_revision for key in keys)
    assert first < second < third


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_any_retained_revision_can_be_restored(run_live, store, prefix, seed):
    rng, states = random.Random(seed), {}
    for _ in range(40):
        key = prefix.encode() + rng.choice((b"a", b"a/b", b"ab", "ü".encode(), b"\xc3", b"\xff\xff", b"\0"))
        store.delete(key) if rng.random() < 0.4 else store.put(key, rng.randbytes(rng.randrange(3)))
        states[store.revision()] = read_state(store, prefix)
    for revision in rng.sample(sorted(states), 5):
        assert run_live("restore", prefix, "--revision", str(revision), "-y").code == 0
        assert read_state(store, prefix) == states[revision]


def test_backup_restores_keys_and_counters_in_another_cluster(run_live, store, prefix, other_node, tmp_path):
    revision, original_state = modify_keys(store, prefix)
    lease = store.lease_grant(3_600_000)
    store.put(prefix + "leased", b"1", lease=lease)
    store.allocate_monotonic_id("restored", 41)
    backup, modified_state = str(tmp_path / "backup.snap"), read_state(store, prefix)
    assert run_live("snapshot", "save", backup).code == 0
    endpoint, target = other_node
    target.lease_grant(3_600_000, lease=lease)
    result = run_live("restore", prefix, "--from", backup, "-y", "--endpoints", endpoint)
    assert "another cluster" in result.err
    own_ttl = target.get(prefix + "leased").lease
    assert own_ttl not in (0, lease)
    assert read_state(target, prefix) == modified_state | {prefix + "leased": (b"1", own_ttl)}
    run_live("restore", prefix, "--from", backup, "--revision", revision, "-y", "--endpoints", endpoint)
    assert read_state(target, prefix) == original_state
    run_live("restore", "/counters/restored", "--exact", "--from", backup, "-y", "--endpoints", endpoint)
    assert target.allocate_monotonic_id("restored") == 42
    store.delete_prefix(prefix)
    assert "another cluster" not in run_live("restore", prefix, "--from", backup, "-y").err
    assert read_state(store, prefix) == modified_state


def test_etcd_snapshot_can_be_restored_and_exported(run, other_node, tmp_path):
    endpoint, store = other_node
    file = etcd_files.extract_real_file(tmp_path)
    records = load_native_or_etcd_snapshot(file).machine.history.records.values()
    dump = run("export", "--from", str(file)).json
    assert {base64.b64decode(each["key"]): base64.b64decode(each["value"]) for each in dump["kvs"]} == {
        key_bytes(key): value for key, value, *_ in records
    }
    assert run("restore", "", "--from", str(file), "-y", "--skip-unsupported", "--endpoints", endpoint).code == 0
    expected = {key: (value, bool(lease)) for key, value, _, _, _, lease, _ in records}
    assert {key: (value, bool(lease)) for key, (value, lease) in read_state(store, "").items()} == expected != {}


def test_exported_revision_can_be_imported(run_live, store, prefix, tmp_path):
    revision, original_state = modify_keys(store, prefix)
    file = tmp_path / "past.json"
    file.write_text(run_live("export", prefix, "--revision", revision).out)
    store.delete_prefix(prefix)
    assert (run_live("import", str(file)).code, read_state(store, prefix)) == (0, original_state)


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (("restore", "backup.snap"), "node recover --from"),
        (("restore", "/a", "--revision", "0"), "--revision"),
        (("restore", "/a", "--revision", "999999999"), "is at revision"),
        (("export", "/a", "--revision", "999999999"), "is at revision"),
        (("restore", "/a", "--from", "/no/such/file"), "does not exist"),
        (("export", "--from", __file__), __file__),
        (
            ("export", "--from", str(etcd_files.FILES.parents[2] / "data/0.11.0/surface.json")),
            "danube-raft import",
        ),
        (("restore", "/a", "--before", "20260314"), "expected a date and time"),
        (("restore", "/a", "--before", "2001-01-01 00:00"), "no retained revision"),
        (("restore", "/a", "--before", "2001-01-01 00:00", "--revision", "1"), "not both"),
        (("history", "/a", "--follow", "--limit", "1"), "cannot be combined"),
        (("history", "/a", "--from-revision", "999999999"), "is at revision"),
    ],
)
def test_invalid_revision_or_backup_fails_with_cause_and_no_output(run_live, arguments, cause):
    result = run_live(*arguments)
    assert result.code != 0
    assert (result.out, cause in result.err) == ("", True), result.err


def test_history_lists_puts_and_deletes(run_live, store, prefix):
    first = store.put(prefix + "a", b"1").revision
    store.txn(when().then(Key(prefix + "a").put(b"2"), Key(prefix + "ab").put(b"3")))
    store.delete_prefix(prefix)
    assert run_live("history", prefix + "a").out.splitlines() == [
        f"put\t{first}\t{prefix}a\t1", f"put\t{first + 1}\t{prefix}a\t2", f"delete\t{first + 2}\t{prefix}a"
    ]  # fmt: skip
    assert (
        run_live("history", prefix, "--prefix", "--deletes", "--limit", "1").out == f"delete\t{first + 2}\t{prefix}ab\n"
    )
    lines = run_live("history", prefix, "--prefix", "--summary", "--from-revision", str(first + 1), "-o", "json").out
    audit_fields = {"time_ms": ANY, "user": ANY, "host": "127.0.0.1", "cause": "request"}
    assert list(map(json.loads, lines.splitlines())) == [
        {"revision": first + 1, "puts": 2, "deletes": 0, "first_key": prefix + "a"} | audit_fields,
        {"revision": first + 2, "puts": 0, "deletes": 2, "first_key": prefix + "a"} | audit_fields,
    ]
    result = run_live("history", prefix)
    assert (result.code, result.out, "use --prefix" in result.err) == (0, "", True)


def test_history_lists_only_changes_after_the_compaction_revision(run, other_node):
    endpoint, store = other_node
    revisions = [store.put("/a", b"%d" % n).revision for n in range(3)]
    store.compact(revisions[1])
    result = run("history", "/a", "--endpoints", endpoint)
    assert result.out == f"put\t{revisions[2]}\t/a\t2\n"
    assert f"up to revision {revisions[1]} are compacted" in result.err
