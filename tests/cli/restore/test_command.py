"""`restore`, `history` and `export` of the past, against real nodes."""

import base64
import hashlib
import io
import json
import random
import shlex
import stat
import sys
from itertools import count, islice

import etcd_files
import msgpack
import pytest
from real_node import own_node

from danube_raft import Key, MetadataStore, when
from danube_raft.errors import NoLeader
from danube_raft.offline.saved_snapshot import load_any
from danube_raft.wire.byte_key import key_bytes
from danube_raft_cli.restore import procedure
from danube_raft_cli.restore.checkpoint import Checkpoint

PREFIXES = count()


@pytest.fixture
def live(undisturbed):
    return undisturbed


@pytest.fixture(autouse=True)
def checkpoints(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return tmp_path / "state" / "danube-raft"


@pytest.fixture
def store(live):
    with MetadataStore(live.endpoint, raw=True) as store:
        yield store


@pytest.fixture
def other(tmp_path):
    """A node of its own, with a short history: its endpoint and a client."""
    with (
        own_node(tmp_path / "other", history_max_events=1_000) as node,
        MetadataStore(node.endpoint, raw=True) as store,
    ):
        yield node.endpoint, store


@pytest.fixture
def p():
    """A prefix that no other test uses."""
    return f"/restore{next(PREFIXES)}/"


@pytest.fixture
def typing(monkeypatch):
    return lambda data: monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))


def state(store, prefix):
    return {record.key: (record.raw, record.lease) for record in store.get_prefix(prefix)}


def fill(store, prefix, keys):
    for first in range(0, keys, 100):
        store.txn(when().then(*(Key(f"{prefix}{n:05}").put(b"%d" % n) for n in range(first, first + 100))))
    return store.revision()


def damage(store, p):
    """Returns the revision and the state before a delete, an overwrite and a create."""
    for name in ("gone", "changed", "same"):
        store.put(p + name, name.encode())
    store.put(p.encode() + b"\xff", b"\0\r\n")
    before = str(store.revision()), state(store, p)
    store.delete(p + "gone")
    store.delete(p.encode() + b"\xff")
    store.put(p + "changed", b"wrong")
    store.put(p + "new", b"new")
    return before


def test_restore_writes_ordinary_revisions_that_a_watch_receives(tell, store, p, typing, checkpoints):
    revision, before = damage(store, p)
    store.put(p[:-1] + "-neighbour", b"stays")
    typing(b"Yes\r\n")
    with store.watch(p) as watch:
        done = tell("restore", p, "--revision", revision)
        events = {(event.kind, event.key) for event in islice(watch, 4)}
    assert (done.code, state(store, p)) == (0, before)
    assert done.out.splitlines() == [
        f"create  {p}gone  gone",
        f"create  {p}\\xff  \\x00\\r\\n",
        f"change  {p}changed  wrong -> changed",
        f"delete  {p}new  new",
        "2 to create, 1 to change, 1 to delete, 1 unchanged, 0 skipped",
        "restored: 2 created, 1 changed, 1 deleted, 0 skipped",
    ]
    assert {("put", p + "gone"), ("put", p + "changed"), ("delete", p + "new")} < events
    assert store.get(p[:-1] + "-neighbour").raw == b"stays"
    assert not list(checkpoints.iterdir())
    last = store.revision()
    assert tell("restore", p, "--revision", revision).code == 0
    assert store.revision() == last


@pytest.mark.parametrize(
    ("response", "options", "code"),
    [(b"", (), 1), (b"\n", (), 1), (b"no\n", (), 1), (b"y\n", ("--dry-run", "--yes"), 0)],
)
def test_nothing_is_written_without_confirmation(tell, store, p, typing, monkeypatch, response, options, code):
    revision, _ = damage(store, p)
    damaged = state(store, p)
    typing(response)
    monkeypatch.setenv("DANUBE_RAFT_RESTORE_YES", "1")
    done = tell("restore", p, "--revision", revision, *options)
    assert (done.code, state(store, p)) == (code, damaged)
    assert ("--yes" in done.err) == (response == b"")


def test_only_missing_and_exact_limit_the_changes(tell, store, p):
    revision, _ = damage(store, p)
    plan = tell("restore", p, "--revision", revision, "--only-missing", "--dry-run", "-o", "json").json
    assert (len(plan["create"]), plan["change"], plan["delete"]) == (2, [], [])
    store.put(p + "changed2", b"longer")
    assert tell("restore", p + "changed", "--exact", "--revision", revision, "-y").code == 0
    assert [store.get(p + name).raw for name in ("changed", "changed2")] == [b"changed", b"longer"]


def test_a_key_that_changed_after_the_preview_is_kept(tell, store, p, monkeypatch):
    revision, before = damage(store, p)
    newer = [p + name for name in ("changed", "gone", "new")]
    monkeypatch.setattr(procedure, "_confirm", lambda: [store.put(key, b"newer") for key in newer])
    done = tell("restore", p, "--revision", revision, "-o", "json")
    assert (done.code, done.json["conflicts"], done.json["created"]) == (1, newer, 1)
    assert f"the revision before this run is {done.json['start_revision']}\n" in done.err
    assert state(store, p) == before | dict.fromkeys(newer, (b"newer", 0))


def test_leases_and_locks_are_not_revived(tell, store, p, monkeypatch):
    alive, expired, expiring = (store.lease_grant(3_600_000) for _ in range(3))
    for name, lease in (("alive", alive), ("expired", expired), ("expiring", expiring), ("taken", expired)):
        store.put(p + name, b"old", lease=lease)
    store.try_lock(p + "released", alive, value=b"")
    revision = str(store.revision())
    store.lease_revoke(expired)
    store.delete_prefix(p)
    store.put(p + "taken", b"new")
    store.try_lock(p + "held", alive, value=b"")
    store.put(f"{p}etcd-lock/{alive:x}", b"", lease=alive)
    monkeypatch.setattr(procedure, "_confirm", lambda: store.lease_revoke(expiring))
    done = tell("restore", p, "--revision", revision, "-o", "json")
    assert done.json["skipped"] == {
        "expired_lease": [p + "expired", p + "taken", p + "expiring"],
        "lock": [f"{p}etcd-lock/{alive:x}", f"{p}held/{alive}", f"{p}released/{alive}"],
    }
    assert [each["key"] for each in done.json["rejected"]] == [p + "expiring"]
    found = state(store, p)
    assert (done.code, len(found), found[p + "alive"], found[p + "taken"]) == (
        1,
        4,
        (b"old", alive),
        (b"new", 0),
    )


def test_keys_of_another_live_lease_need_a_flag(tell, store, p):
    old_leader, new_leader = (store.lease_grant(3_600_000) for _ in range(2))
    store.put(p + "config", b"good")
    store.put(p + "leader", b"a", lease=old_leader)
    revision, before = str(store.revision()), state(store, p)
    for name in ("leader", "members/b"):
        store.put(p + name, b"b", lease=new_leader)
    expected = state(store, p)
    store.put(p + "config", b"bad")
    done = tell("restore", p, "--revision", revision, "-y")
    assert (done.code, state(store, p), "undone" in done.out) == (0, expected, False)
    assert f"(--include-leased overrides this):\n  {p}leader\n  {p}members/b\n" in done.out
    done = tell("restore", p, "--revision", revision, "-y", "--include-leased")
    assert (done.code, state(store, p), "cannot be fully undone" in done.out) == (0, before, True)


def test_rejected_key_is_named_and_the_others_are_restored(tell, store, p, monkeypatch):
    lease = store.lease_grant(3_600_000)
    store.put(p + "a", b"1", lease=lease)
    revision = str(store.put(p + "b", b"1").revision)
    store.delete_prefix(p)
    monkeypatch.setattr(procedure, "_confirm", lambda: store.lease_revoke(lease))
    done = tell("restore", p, "--revision", revision)
    assert (done.code, list(state(store, p))) == (1, [p + "b"])
    assert f"  {p}a: lease {lease} has expired" in done.out
    assert done.out.endswith("restored: 1 created, 0 changed, 0 deleted, 1 skipped\n")


def test_preview_warns_if_the_values_exceed_the_history(run, tmp_path):
    with own_node(tmp_path / "data", history_max_bytes=4_096) as node, MetadataStore(node.endpoint) as store:
        store.put("/a", "x" * 5_000)
        backup = str(tmp_path / "backup.snap")
        run("snapshot", "save", backup, "--endpoints", node.endpoint)
        store.delete("/a")
        done = run("restore", "/a", "--from", backup, "--dry-run", "-o", "json", "--endpoints", node.endpoint)
    assert done.json["undo_limits"] == ["history"]


def test_key_that_is_too_large_in_an_etcd_backup_is_not_deleted(tell, store, p, tmp_path, monkeypatch):
    monkeypatch.setattr("danube_raft.etcd_file.revisions.MAX_VALUE_BYTES", 10_000)
    file = etcd_files.Edited(etcd_files.real(tmp_path))
    file.put(p.encode() + b"large", bytes(10_001))
    store.put(p + "large", b"small")
    done = tell("restore", p, "--from", str(file.save()), "-y", "-o", "json")
    assert (done.json["skipped"], store.count(p)) == ({"too_large": [p + "large"]}, 1)


def test_key_that_later_became_a_counter_is_no_counter_in_a_backup(run, other, tmp_path):
    endpoint, store = other
    revision = str(store.put("/counters/x", b"text").revision)
    store.delete("/counters/x")
    store.allocate_monotonic_id("x")
    backup = str(tmp_path / "backup.snap")
    run("snapshot", "save", backup, "--endpoints", endpoint)
    options = ("--from", backup, "--revision", revision, "-y", "-o", "json", "--endpoints", endpoint)
    assert run("restore", "/counters/", *options).json["skipped"] == {"counter": ["/counters/x"]}


def test_counters_never_move_back_and_users_stay(run, other):
    endpoint, store = other
    store.allocate_monotonic_id("old", 5)
    store.put("/counters/ordinary", b"7")
    store.set_user("removed", read=["/a"], write=[])
    revision = str(store.revision())
    store.allocate_monotonic_id("old", 5)
    store.allocate_monotonic_id("new", 3)
    store.put("/counters/ordinary", b"9")
    store.remove_user("removed")
    done = run("restore", "", "--revision", revision, "-y", "-o", "json", "--endpoints", endpoint)
    assert (done.code, done.json["skipped"]["counter"]) == (0, ["/counters/new", "/counters/old"])
    assert [store.allocate_monotonic_id(name) for name in ("old", "new")] == [11, 4]
    assert (store.get("/counters/ordinary").raw, store.users(), store.count("/users/")) == (b"7", {}, 0)


def test_an_interrupted_restore_continues_after_its_revision_is_compacted(run, other, monkeypatch, checkpoints):
    endpoint, store = other
    revision, before = fill(store, "/k/", 500), state(store, "/k/")
    store.delete_prefix("/k/")
    command = ("restore", "/k/", "--revision", str(revision), "--yes", "--endpoints", endpoint)
    write = procedure.write_plan

    def fail(_):
        raise NoLeader("no leader")

    monkeypatch.setattr("danube_raft.client.core.pipeline.BATCH_ITEMS", 128)

    with monkeypatch.context() as patch:
        patch.setattr(procedure, "write_plan", lambda scope, plan, result, _: write(scope, plan, result, fail))
        done = run(*command)
    assert (done.code, store.count("/k/")) == (4, 128)
    assert "the restore is incomplete" in done.err
    assert "499 keys may not have been restored:\n  /k/00001\n" in done.err
    assert "run the same command again" in done.err
    store.compact(store.revision())
    (checkpoint,) = checkpoints.iterdir()
    assert stat.S_IMODE(checkpoint.stat().st_mode) == 0o600
    intact = checkpoint.read_bytes()
    checkpoint.write_bytes(intact[: len(intact) // 2])
    done = run(*command)
    assert (done.code, "checksum mismatch" in done.err, "--from BACKUP" in done.err) == (1, True, True)
    checkpoint.write_bytes(intact)
    assert "372 created" in run(*command).out
    assert (state(store, "/k/"), checkpoint.exists()) == (before, False)


def write_legacy_checkpoint(store, prefix, revision, names):
    """Write the file as release 0.3.0 did, with these keys of the revision."""
    records = [store.get(prefix + name, revision=revision) for name in names]
    content = b"".join(msgpack.packb((key_bytes(each.key), each.raw, 0, each.mod_revision, False)) for each in records)
    path = Checkpoint(store.status()["cluster_id"], prefix.encode(), False, revision).path
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content + hashlib.sha256(content).digest())


def test_readable_revision_takes_precedence_over_checkpoint(tell, store, p, checkpoints):
    revision, before = damage(store, p)
    write_legacy_checkpoint(store, p, int(revision), ["gone"])
    assert (tell("restore", p, "--revision", revision, "-y").code, state(store, p)) == (0, before)
    assert not list(checkpoints.iterdir())


def test_legacy_checkpoint_restores_values_but_deletes_nothing(run, other, monkeypatch):
    endpoint, store = other
    for name in ("a", "b", "missing"):
        revision = store.put("/k/" + name, b"good").revision
    before = state(store, "/k/")
    write_legacy_checkpoint(store, "/k/", revision, ["a", "b"])
    store.delete("/k/a")
    store.compact(store.put("/k/b", b"bad").revision)
    command = ("restore", "/k/", "--revision", str(revision), "-y", "--endpoints", endpoint, "-o", "json")

    def fail(*_):
        raise NoLeader("no leader")

    with monkeypatch.context() as patch:
        patch.setattr(procedure, "write_plan", fail)
        assert run(*command).code == 4
    done = run(*command)
    assert (done.code, state(store, "/k/")) == (0, before)
    assert done.json["skipped"] == {"legacy_checkpoint": ["/k/missing"]}


def test_a_restore_works_without_a_writable_state_directory(tell, store, p, checkpoints):
    checkpoints.parent.write_text("a file")
    revision, before = damage(store, p)
    done = tell("restore", p, "--revision", revision, "-y")
    assert (done.code, state(store, p), "XDG_STATE_HOME" in done.err) == (0, before, True)


def test_queue_items_keep_their_order(tell, store, p):
    keys = [f"{p}17000000000000000{n:02}" for n in (3, 1, 2)]
    for key in keys:
        store.put(key, b"item")
    revision = str(store.revision())
    store.delete_prefix(p)
    tell("restore", p, "--revision", revision, "-y")
    first, second, third = (store.get(key).mod_revision for key in keys)
    assert first < second < third


@pytest.mark.parametrize("seed", range(3))
def test_any_retained_revision_can_be_restored(tell, store, p, seed):
    rng, states = random.Random(seed), {}
    for _ in range(40):
        key = p.encode() + rng.choice((b"a", b"a/b", b"ab", "ü".encode(), b"\xc3", b"\xff\xff", b"\0"))
        store.delete(key) if rng.random() < 0.4 else store.put(key, rng.randbytes(rng.randrange(3)))
        states[store.revision()] = state(store, p)
    for revision in rng.sample(sorted(states), 5):
        assert tell("restore", p, "--revision", str(revision), "-y").code == 0
        assert state(store, p) == states[revision]


def test_a_backup_restores_keys_and_advances_counters_in_another_cluster(tell, store, p, other, tmp_path):
    revision, before = damage(store, p)
    lease = store.lease_grant(3_600_000)
    store.put(p + "leased", b"1", lease=lease)
    store.allocate_monotonic_id("restored", 41)
    backup, damaged = str(tmp_path / "backup.snap"), state(store, p)
    assert tell("snapshot", "save", backup).code == 0
    endpoint, target = other
    target.lease_grant(3_600_000, lease=lease)
    done = tell("restore", p, "--from", backup, "-y", "--endpoints", endpoint)
    assert "another cluster" in done.err
    assert state(target, p) == {key: found for key, found in damaged.items() if not found[1]}
    tell("restore", p, "--from", backup, "--revision", revision, "-y", "--endpoints", endpoint)
    assert state(target, p) == before
    tell("restore", "/counters/restored", "--exact", "--from", backup, "-y", "--endpoints", endpoint)
    assert target.allocate_monotonic_id("restored") == 42
    store.delete_prefix(p)
    assert "another cluster" not in tell("restore", p, "--from", backup, "-y").err
    assert state(store, p) == damaged


def test_a_snapshot_of_etcd_is_restored_and_exported(run, other, tmp_path):
    endpoint, store = other
    file = etcd_files.real(tmp_path)
    records = load_any(file).machine.history.records.values()
    exported = run("export", "--from", str(file)).json
    assert {base64.b64decode(each["key"]): base64.b64decode(each["value"]) for each in exported["kvs"]} == {
        key_bytes(key): value for key, value, *_ in records
    }
    assert run("restore", "", "--from", str(file), "-y", "--endpoints", endpoint).code == 0
    expected = {key: (value, 0) for key, value, _, _, _, lease, _ in records if not lease}
    assert state(store, "") == expected != {}


def test_an_exported_revision_can_be_imported(tell, store, p, tmp_path):
    revision, before = damage(store, p)
    file = tmp_path / "past.json"
    file.write_text(tell("export", p, "--revision", revision).out)
    store.delete_prefix(p)
    assert (tell("import", str(file)).code, state(store, p)) == (0, before)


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
            ("export", "--from", str(etcd_files.FILES.parent.parent / "data/0.2.0/surface.json")),
            "danube-raft import",
        ),
        (("history", "/a", "--from-revision", "999999999"), "is at revision"),
    ],
)
def test_a_bad_source_is_named_and_prints_no_result(tell, arguments, cause):
    done = tell(*arguments)
    assert done.code != 0
    assert (done.out, cause in done.err) == ("", True), done.err


def test_history_lists_puts_and_deletes(tell, store, p):
    first = store.put(p + "a", b"1").revision
    store.txn(when().then(Key(p + "a").put(b"2"), Key(p + "ab").put(b"3")))
    store.delete_prefix(p)
    assert tell("history", p + "a").out.splitlines() == [
        f"put\t{first}\t{p}a\t1", f"put\t{first + 1}\t{p}a\t2", f"delete\t{first + 2}\t{p}a"
    ]  # fmt: skip
    assert tell("history", p, "--prefix", "--deletes", "--limit", "1").out == f"delete\t{first + 2}\t{p}ab\n"
    lines = tell("history", p, "--prefix", "--summary", "--from-revision", str(first + 1), "-o", "json").out
    assert list(map(json.loads, lines.splitlines())) == [
        {"revision": first + 1, "puts": 2, "deletes": 0, "first_key": p + "a"},
        {"revision": first + 2, "puts": 0, "deletes": 2, "first_key": p + "a"},
    ]
    done = tell("history", p)
    assert (done.code, done.out, "use --prefix" in done.err) == (0, "", True)


def test_history_starts_after_the_compaction(run, other):
    endpoint, store = other
    revisions = [store.put("/a", b"%d" % n).revision for n in range(3)]
    store.compact(revisions[1])
    done = run("history", "/a", "--endpoints", endpoint)
    assert done.out == f"put\t{revisions[2]}\t/a\t2\n"
    assert f"up to revision {revisions[1]} are compacted" in done.err


@pytest.mark.parametrize("key", ["/empty/it's a key", "-empty"])
@pytest.mark.parametrize(
    ("command", "old", "given"),
    [
        (("put",), (), b""),
        (("put",), (), b"\r\n"),
        (("put", "--raw"), (), b""),
        (("put", "--ttl", "1h"), (), b""),
        (("cas",), ("1",), b""),
    ],
)
def test_an_empty_stdin_is_stored_with_a_warning_whose_command_undoes_it(tell, store, typing, key, command, old, given):
    store.put(key, b"1")
    typing(given)
    done = tell(*command, "--", key, *old, "-")
    assert (done.code, store.get(key).raw in (b"", b'""')) == (0, True)
    program, name, *arguments = shlex.split(done.err.partition("run: ")[2])
    assert (program, tell(name, "--yes", *arguments).code, store.get(key).raw) == ("danube-raft", 0, b"1")
    assert tell("put", "--", key, "").err == ""


def test_the_undo_command_names_the_cluster_that_was_written(tell, other, typing):
    endpoint, store = other
    store.put("/k", b"1")
    typing(b"")
    done = tell("put", "/k", "-", "--endpoints", endpoint)
    _, *arguments = shlex.split(done.err.partition("run: ")[2])
    assert (tell(*arguments, "--yes").code, store.get("/k").raw) == (0, b"1")
