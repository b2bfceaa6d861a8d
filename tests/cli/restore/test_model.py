"""`restore`, `history`, `export` and reads of the past on a real node, compared with a model after random writes.

Each seed starts from an etcd snapshot, and migrates again at random times.
"""

import base64
import random
from contextlib import ExitStack
from itertools import count, islice
from pathlib import Path
from typing import NamedTuple

import pytest

from danube_raft import Key, MetadataStore, when
from danube_raft.errors import Compacted
from danube_raft.offline.recover import create_cluster, read_snapshot
from danube_raft.storage.recovered_dir import RecoveredDir
from danube_raft.wire.byte_key import key_bytes
from danube_raft_cli.restore import procedure
from tests.support.kv.restore_model import NEW_LEASE, TTL_S, Model, contents
from tests.support.nodes.real_node import embedded_node, until
from tests.support.suite.seeds import is_long_run, series

STEPS = 100
SHORT_STEPS_BY_SEED = {0: STEPS, 1: 85, 2: 10, 3: 70, 5: 30}
"""The short series stops each seed soon after the step at which it catches its last mutant."""
KEYS = (b"/a/1", b"/a/2", b"/a/2/x", "/a/ü".encode(), b"/b/1", b"/b/2")
PREFIXES = (b"/", b"/", b"/a/", b"/b/")
TTL_MS = 1_000 * TTL_S
SHORT_HISTORY = 10


class SavedBackup(NamedTuple):
    path: Path
    oldest_revision: int
    revision: int
    migration_count: int
    """The number of migrations before the backup; 0 for a file of etcd."""
    leases: frozenset[int]


def records_to_dict(records):
    return {key_bytes(record.key): (record.raw, record.lease) for record in records}


def encode_keys(names):
    return {name.encode() for name in names}


class Scenario:
    """A node and the model, which receive the same random operations."""

    def __init__(self, seed, run, directory, monkeypatch):
        self.rng, self.model, self.backups = random.Random(seed), Model(), []
        self.resources, self.migration_count = ExitStack(), 0
        self._run, self._directory, self._monkeypatch, self._numbers = run, directory, monkeypatch, count(1)

    def run_steps(self, step_count):
        for _ in range(8):
            self.model.write(self._random_changes())
        self.migrate()
        weights = {
            self.transact: 7, self.put_with_ttl: 5, self.grant: 2, self.end_lease: 1, self.lock: 1, self.compact: 0.5,
            self.migrate: 1, self.save_backup: 0.5, self.restore: 5, self.export: 1, self.history: 0.5, self.read: 1,
        }  # fmt: skip
        for step in self.rng.choices(list(weights), list(weights.values()), k=STEPS)[:step_count]:
            step()
            self._check_state()
        self.restore_beyond_history()

    def _check_state(self):
        assert records_to_dict(self.store.get_prefix("/")) == contents(self.model.state)
        assert self.store.revision() == self.model.revision

    def _run_command(self, *arguments):
        return self._run(*map(str, arguments), "--endpoints", self.endpoint)

    def _start_node(self, **settings):
        self.resources.close()
        node = embedded_node(self._directory / f"node{self.migration_count}", ballast_bytes=0, **settings)
        self.endpoint = self.resources.enter_context(node).endpoint
        self.store = self.resources.enter_context(MetadataStore(self.endpoint, raw=True))
        self.store.revision(consistency="linearizable")

    # ---------------------------------------------------------------- writes

    def _next_value(self):
        return b"v%d" % next(self._numbers)

    def _random_changes(self):
        rng, leases = self.rng, [0, *sorted(self.model.leases)[-3:]]
        keys = rng.sample(KEYS, rng.choice((1, 1, 2, 3)))
        return {key: None if rng.random() < 0.35 else (self._next_value(), rng.choice(leases)) for key in keys}

    def transact(self, changes=None):
        changes = changes or self._random_changes()
        steps = [
            Key(key).put(new[0], lease=new[1], keep_lease=False) if new else Key(key).delete()
            for key, new in changes.items()
        ]
        self.store.txn(when().then(*steps))
        self.model.write(changes)

    def put_with_ttl(self):
        key, value = self.rng.choice(KEYS[-3:]), self._next_value()
        self.store.put_with_ttl(key, value, TTL_MS)
        lease = self.store.get(key).lease
        self.model.ttl_leases.add(lease)
        self.model.write({key: (value, lease)})

    def grant(self):
        lease = self.rng.choice((1_000, 2**60, 2**64 - 10_000)) + next(self._numbers)
        self.model.leases.add(self.store.lease_grant(TTL_MS, lease=lease))

    def end_lease(self):
        """A revocation has the same effect as an expiry, at a time that the seed determines."""
        if leases := sorted(self.model.leases | self.model.ttl_leases):
            lease = self.rng.choice(leases)
            self.store.lease_revoke(lease)
            self.model.revoke_lease(lease)

    def lock(self):
        """Acquire or release a lock, like a native client or like a client of etcd."""
        if not self.model.leases:
            return
        lease, is_native = self.rng.choice(sorted(self.model.leases)), self.rng.random() < 0.4
        signed_id = int.from_bytes(lease.to_bytes(8), signed=True)
        key = b"/a/lock/%d" % lease if is_native else b"/b/lock/%x" % signed_id
        self.model.lock_keys.add(key)
        if is_native and key not in self.model.state:
            self.store.try_lock("/a/lock", lease, value=b"")
            self.model.write({key: (b"", lease)})
        else:
            self.transact({key: None if key in self.model.state else (b"", lease)})

    def compact(self):
        revision = self.rng.randint(self.model.oldest, self.model.revision)
        self.store.compact(revision)
        self.model.compact(revision)

    def migrate(self):
        """Continue on a new node, which is recovered from an etcd with the model's history."""
        rng, model = self.rng, self.model
        self.migration_count += 1
        path = self._directory / f"etcd{self.migration_count}.db"
        compaction = 0 if rng.random() < 0.1 else rng.randint(max(2, model.revision - 8), model.revision)
        changes = list(model.changes_at(max(1, compaction)).values())
        # Release 0.3.0 recorded no gap, so only an update or a delete at the compaction revision reveals it.
        is_release_0_3 = rng.random() < 0.5 and not all(new and new.version == 1 for new in changes)
        model.migrate(path, compaction, drops_deletes=not is_release_0_3 and rng.random() < 0.5)
        self.backups.append(SavedBackup(path, model.oldest, model.revision, 0, frozenset(model.leases)))
        state = read_snapshot(path, bump_revision=False)
        directory = RecoveredDir(self._directory / f"node{self.migration_count}")
        if is_release_0_3:
            state.machine.set_feature_level(3)
        directory.acquire_for_recovery(expect_empty=True)
        try:
            create_cluster(directory, state, "127.0.0.1:1", "127.0.0.1:2", rng.randrange, wall_ms=0)
        finally:
            directory.release()
        self._start_node()
        self.read(max(1, model.oldest - 1))

    def save_backup(self):
        path = self._directory / f"backup{next(self._numbers)}.snap"
        assert self._run_command("snapshot", "save", path).code == 0
        self.backups.append(
            SavedBackup(
                path,
                self.model.oldest,
                self.model.revision,
                self.migration_count,
                frozenset(self.model.ttl_leases | self.model.leases),
            )
        )

    # ---------------------------------------------------------------- reads of the past

    def _random_revision(self, oldest, newest):
        """Half of the results are at the limit of the history or just below it."""
        recent = max(oldest, newest - self.rng.randint(1, 4))
        return max(1, self.rng.choice((oldest - 1, oldest, recent, self.rng.randint(oldest, newest))))

    def _random_source(self):
        """The options that name a past state, the state (None: compacted), and whether it is from this cluster."""
        model = self.model
        if self.rng.random() < 0.7:
            revision = self._random_revision(model.oldest, model.revision)
            return (
                ("--revision", revision),
                model.states[revision] if revision >= model.oldest else None,
                True,
            )
        path, oldest, revision, migration_count, _ = self.rng.choice(self.backups[-3:])
        options = ("--from", path)
        if self.rng.random() < 0.7:
            revision = self._random_revision(oldest, revision)
            options += ("--revision", revision)
        return options, model.states[revision] if revision >= oldest else None, migration_count == self.migration_count

    def read(self, revision=None):
        store, model = self.store, self.model
        revision = revision or self._random_revision(model.oldest, model.revision)
        readers = (
            lambda: store.get_prefix("/", revision=revision),
            lambda: filter(None, store.get_many(sorted({*KEYS, *model.lock_keys}), revision=revision)),
        )
        for reader in readers:
            try:
                actual = records_to_dict(reader())
            except Compacted:
                actual = None
            expected = contents(model.states[revision]) if revision >= model.oldest else None
            assert actual == expected, f"read at revision {revision}; the oldest is {model.oldest}"
        if revision < model.revision:
            self._check_previous_records(revision)

    def _check_previous_records(self, revision):
        """A watch with `prev` reads the revision before its first event."""
        model = self.model
        try:
            with self.store.watch("/", from_revision=revision + 1, prev=True) as watch:
                event = next(watch)
        except Compacted:
            assert revision < model.oldest
            return
        assert revision >= model.oldest, f"watch after revision {revision}; the oldest is {model.oldest}"
        previous = model.states[revision].get(key_bytes(event.key))
        assert (event.previous and event.previous.raw) == (previous and previous.value)

    def export(self):
        options, state, _ = self._random_source()
        prefix = self.rng.choice(PREFIXES)
        result = self._run_command("export", prefix.decode(), *options)
        if state is None:
            assert (result.code != 0, result.out, "compacted" in result.err) == (True, "", True), options
            return
        decode = base64.b64decode
        actual = {decode(kv["key"]): (decode(kv["value"]), kv.get("lease", 0)) for kv in result.json["kvs"]}
        assert (result.code, actual) == (0, contents(state, prefix))

    def history(self):
        prefix = self.rng.choice(PREFIXES)
        result = self._run_command("history", prefix.decode(), "--prefix")
        rows = [text.encode().split(b"\t") for text in result.out.splitlines()]
        actual = [(int(row[1]), row[2], row[3] if row[0] == b"put" else None) for row in rows]
        assert (result.code, sorted(actual)) == (0, self.model.events(prefix))
        if self.model.events_after:
            assert f"up to revision {self.model.events_after} are compacted" in result.err

    # ---------------------------------------------------------------- restores

    def restore(self):
        rng, model = self.rng, self.model
        options, target_state, is_same_cluster = self._random_source()
        prefix = rng.choice(PREFIXES)
        flags = {"only_missing": rng.random() < 0.15, "include_leased": rng.random() < 0.35}
        options += tuple(f"--{name.replace('_', '-')}" for name, is_set in flags.items() if is_set)
        command = ("restore", prefix.decode(), *options, "-o", "json")
        if target_state is None:
            result = self._run_command(*command, "--yes")
            assert (result.code != 0, result.out, "compacted" in result.err) == (True, "", True), options
            return
        known_ttls = next((backup.leases for backup in self.backups if backup.path in options), ())
        changes, skipped = model.plan(
            target_state, prefix, is_same_cluster=is_same_cluster, known_ttls=known_ttls, **flags
        )
        has_omissions = bool(skipped.keys() & target_state.keys())
        preview = self._run_command(*command, "--dry-run").json
        assert {key: reason for reason, keys in preview["skipped"].items() for key in encode_keys(keys)} == skipped
        assert encode_keys(preview["create"] + preview["change"] + preview["delete"]) == set(changes)
        start_revision = model.revision
        interference = rng.choice((None, None, self.end_lease, self.transact))
        is_undisturbed = self._apply(command, changes, interference, has_omissions)
        if is_undisturbed and not preview["undo_limits"]:
            self._undo(start_revision)

    def _apply(self, command, changes, interference, has_omissions=False):
        """Run a restore, with another client's write after the preview. Returns whether there was no such write."""
        model, previewed_state = self.model, self.model.state
        self._monkeypatch.setattr(procedure, "confirm_changes", lambda _: interference and interference())
        result = self._run_command(*command)
        is_undisturbed, failed_keys = model.state is previewed_state, set()
        for key, new in changes.items():
            old = previewed_state.get(key)
            if model.state.get(key) != old or (new and new[1] not in (0, NEW_LEASE, old and old.lease, *model.leases)):
                failed_keys.add(key)
        reported_keys = encode_keys(result.json["conflicts"] + [each["key"] for each in result.json["rejected"]])
        assert (reported_keys, result.code) == (failed_keys, int(bool(failed_keys) or has_omissions)), (
            "previewed changes that were not applied"
        )
        self._apply_to_model({key: new for key, new in changes.items() if key not in failed_keys})
        return is_undisturbed

    def _apply_to_model(self, changes):
        """Apply the writes of a restore to the model, in the order that the node has chosen."""
        assert self.store.revision(consistency="linearizable") == self.model.revision + len(changes)
        with self.store.watch("/", from_revision=self.model.revision + 1) as watch:
            for event in islice(watch, len(changes)):
                key = key_bytes(event.key)
                new = changes.pop(key)
                if new and new[1] == NEW_LEASE:
                    new = new[0], event.record.lease
                    self.model.ttl_leases.add(event.record.lease)
                self.model.write({key: new})

    def _undo(self, revision):
        """Check that a restore without a warning can be undone, and undo half of them."""
        earlier_state, current = contents(self.model.states[revision]), contents(self.model.state)
        changes = {
            key: earlier_state.get(key) for key in earlier_state | current if earlier_state.get(key) != current.get(key)
        }
        command = ("restore", "/", "--revision", revision, "--include-leased", "-o", "json")
        assert self._run_command(*command, "--dry-run").json["skipped"] == {}, "no warning, but no undo"
        if self.rng.random() < 0.5:
            self._apply(command, changes, None)
            assert contents(self.model.state) == earlier_state

    def restore_beyond_history(self):
        """The last step, because automatic compaction runs at times that the model cannot predict."""
        self.save_backup()
        self._start_node(history_max_events=SHORT_HISTORY)
        keys = self.rng.choice((SHORT_HISTORY - 1, SHORT_HISTORY, 2 * SHORT_HISTORY, 3 * SHORT_HISTORY))
        self.store.put_many({f"/c/{number}": b"new" for number in range(keys)})
        start_revision = self.store.revision()
        result = self._run_command("restore", "/c/", "--from", self.backups[-1].path, "--yes")
        assert (result.code, self.store.count("/c/")) == (0, 0)
        if keys > SHORT_HISTORY:
            until(lambda: self.store.status()["compaction_revision"] > start_revision, "the compaction")
        was_undone = self._run_command("restore", "/c/", "--revision", start_revision, "--yes").code == 0
        assert was_undone == ("cannot be fully undone" not in result.out), "the warning about the undo"


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(list(SHORT_STEPS_BY_SEED), long=40))
def test_restore_history_and_export_commands_match_reference_model(run, tmp_path, monkeypatch, seed):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    scenario = Scenario(seed, run, tmp_path, monkeypatch)
    with scenario.resources:
        scenario.run_steps(STEPS if is_long_run() else SHORT_STEPS_BY_SEED[seed])
