"""The five ways to copy keys obey the same rules, in seeded histories of registrations, elections and expiries.

The model records how each key was written, and never looks at a name. It checks rules, and does not repeat the planner.
"""

import base64
import json
import random
from typing import NamedTuple

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import InvalidArgument
from danube_raft_cli.ui.api import UiApi
from tests.support.suite.seeds import series

HOUR_MS = 3_600_000
PLAIN, OWN_TTL, REGISTRATION, CANDIDATE = "plain", "own TTL", "registration", "candidate"
COPY_COUNT = 10


class Written(NamedTuple):
    kind: str
    value: bytes
    lease: int


class Source(NamedTuple):
    keys: dict[str, Written]
    revision: int
    export: str


def list_keys(groups):
    return {key["text"] for group in groups for key in group["keys"]}


class History:
    def __init__(self, store, api, run, file, seed):
        self.store, self.api, self.run, self.file = store, api, run, file
        self.rng, self.prefix = random.Random(seed), f"/five{seed}/"
        self.keys, self.leases, self.sources = {}, [], []
        self.own_ttl_names = set()
        """The keys that are named after their own TTL."""

    # ---------------------------------------------------------------- the clients

    def _grant(self):
        self.leases.append(self.store.lease_grant(HOUR_MS))
        return self.leases[-1]

    def _write(self, kind, key, lease=0):
        value = b"%d" % self.rng.randrange(4)
        if kind == OWN_TTL:
            self.store.put_with_ttl(key, value, HOUR_MS)
            lease = self.store.get(key).lease
        else:
            self.store.put(key, value, lease=lease, keep_lease=False)
        self.keys[key] = Written(kind, value, lease)

    def act(self):
        rng = self.rng
        name, chance = f"{self.prefix}k{rng.randrange(5)}", rng.random()
        if chance < 0.12:
            self._write(PLAIN, name)
        elif chance < 0.27:
            self._write(OWN_TTL, name)
        elif chance < 0.33:
            next_lease = self._grant() + 1
            self._write(OWN_TTL, key := f"{self.prefix}jobs/{next_lease}")
            assert self.keys[key].lease == next_lease
            self.own_ttl_names.add(key)
        elif chance < 0.55:
            self._write(REGISTRATION, name, rng.choice([self._grant(), *self.leases]))
        elif chance < 0.7:
            lease = rng.choice([self._grant(), *self.leases])
            self._write(CANDIDATE, self.prefix + rng.choice((f"native/{lease}", f"etcd/{lease:x}")), lease)
        elif chance < 0.85 and self.keys:
            self.store.delete(key := rng.choice(sorted(self.keys)))
            del self.keys[key]
        elif self.leases:
            self.end_lease()

    def end_lease(self):
        """A revocation has the same effect as an expiry."""
        lease = self.rng.choice([*self.leases, *(each.lease for each in self.keys.values() if each.kind == OWN_TTL)])
        self.store.lease_revoke(lease)
        self.leases = [each for each in self.leases if each != lease]
        self.keys = {key: written for key, written in self.keys.items() if written.lease != lease}

    def remember(self):
        export = self.api.export_folder({"prefix": self.prefix})["text"]
        self.sources.append(Source(dict(self.keys), self.store.revision(), export))

    # ---------------------------------------------------------------- the copies
    # Each returns the keys that it was to copy, those that it has named as left out, and those whose TTL it knows.

    def import_file(self, source, ttl):
        document = json.loads(source.export)
        self.is_same_cluster = self.rng.random() < 0.6
        if not self.is_same_cluster:
            document["cluster_id"] = 7
        self.file.write_text(json.dumps(document))
        upload = {"file": base64.b64encode(self.file.read_bytes()).decode(), "ttl": ttl}
        command = ("import", str(self.file), "-o", "json", *(("--lease-ttl", ttl) if ttl else ()))

        preview, dry_run = self.api.preview_import(upload), self.run(*command, "--dry-run").json
        assert [list_keys([preview[name]]) for name in ("created", "overwritten")] == [
            set(dry_run[name]) for name in ("create", "update")
        ]
        assert list_keys(preview["skipped"]) == dry_run["refused"].keys()
        if self.rng.random() < 0.5:
            result = self.api.import_file(upload | {"revision": str(preview["revision"])})
            return source.keys, list_keys(result["skipped"]), source.keys

        result = self.run(*command, *self._draw_include_leased())
        assert result.code == bool(result.json["refused"])
        return source.keys, result.json["refused"].keys(), source.keys

    def _draw_include_leased(self):
        self.includes_leased = self.rng.random() < 0.3
        return ("--include-leased",) * self.includes_leased

    def restore(self, source, ttl):
        options = ("--revision", str(source.revision), *(("--lease-ttl", ttl) if ttl else ()))
        result = self.run("restore", self.prefix, *options, *self._draw_include_leased(), "-y", "-o", "json")
        skipped_keys = {key for keys in result.json["skipped"].values() for key in keys}
        assert result.code == bool(skipped_keys & source.keys.keys())
        self.has_hidden_names = True
        return source.keys, skipped_keys, source.keys if ttl else ()

    def restore_version(self, source, ttl):
        self.has_hidden_names = True
        keys = dict(self.rng.sample(sorted(source.keys.items()), min(3, len(source.keys))))
        skipped_keys = set()
        for key in keys:
            revision = record.mod_revision if (record := self.store.get(key)) else 0
            try:
                if self.api.restore({"key": key, "at": str(source.revision), "revision": str(revision), "ttl": ttl}):
                    assert not ttl
                    skipped_keys.add(key)
            except InvalidArgument:
                skipped_keys.add(key)
        return keys, skipped_keys, keys if ttl else ()

    def delete_folder(self):
        """Returns the undo."""
        folder, deleted_keys = {"prefix": self.prefix}, self.keys
        deletion = self.api.delete_folder(folder | {"revision": str(self.api.preview_delete(folder)["revision"])})
        self.keys = {}
        if self.leases:
            self.end_lease()

        def undo(_, ttl):
            fields = {"revision": str(deletion["revision"]), "ttls": deletion["ttls"], "ttl": ttl}
            skipped_keys = list_keys(self.api.undo_delete(folder | fields)["skipped"])
            return (
                deleted_keys,
                skipped_keys,
                [key for key, each in deleted_keys.items() if ttl or each.kind == OWN_TTL],
            )

        return undo

    # ---------------------------------------------------------------- the rules

    def check_copy(self):
        copy = self.rng.choice((self.import_file, self.import_file, self.restore, self.restore_version, None))
        copy = copy or (self.delete_folder() if self.keys else self.restore)
        self.is_same_cluster, self.includes_leased, self.has_hidden_names = True, False, False
        before = {record.key: record for record in self.store.get_prefix(self.prefix)}
        source_keys, named_keys, keys_with_ttl = copy(self.rng.choice(self.sources), self.rng.choice(("", "2h")))
        after = {record.key: record for record in self.store.get_prefix(self.prefix, consistency="linearizable")}

        for key in {*before, *after, *source_keys}:
            source, current, record = source_keys.get(key), self.keys.get(key), after.get(key)
            is_alive = source is not None and self.is_same_cluster and source.lease in self.leases
            is_other_holder = (
                current and current.kind == REGISTRATION and not (is_alive and source.lease == current.lease)
            )
            is_protected = CANDIDATE in (source and source.kind, current and current.kind) or (
                is_other_holder and not self.includes_leased
            )
            if is_protected:
                assert record == before.get(key), f"{key}: a client was harmed"
            if source is not None:
                is_copied = record is not None and record.raw == source.value
                assert is_copied or key in named_keys, f"{key}: left out silently"
                has_ttl = key in keys_with_ttl or (current and current.kind == OWN_TTL)
                # The history does not show whether a lease that has ended was private.
                is_hidden = self.has_hidden_names and key in self.own_ttl_names and not current
                if not (is_protected or is_hidden) and (not source.lease or is_alive or has_ttl):
                    assert is_copied, f"{key}: left out without a cause"

            if record is None:
                self.keys.pop(key, None)
            elif record != before.get(key):
                assert bool(record.lease) == bool(source.lease), f"{key}: permanent, or no longer permanent"
                assert (record.lease == source.lease) if is_alive else (record.lease not in self.leases)
                kind = REGISTRATION if is_alive else OWN_TTL if source.lease else PLAIN
                self.keys[key] = Written(kind, source.value, record.lease)


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(6, long=200))
def test_no_copy_harms_a_client_or_hides_what_it_leaves_out(live_node, run_live, tmp_path, monkeypatch, seed):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with MetadataStore(live_node.endpoint, raw=True) as store:
        history = History(store, UiApi(store, live_node.endpoint), run_live, tmp_path / "keys.json", seed)
        for _ in range(COPY_COUNT):
            for _ in range(history.rng.randint(2, 8)):
                history.act()
            history.remember()
            for _ in range(history.rng.randint(0, 6)):
                history.act()
            history.check_copy()
