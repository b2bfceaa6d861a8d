"""Every way to copy keys between real nodes, compared with a model. The names of the keys suggest the wrong kinds.

The model records what each key was written as, and never looks at a name.
"""

import random
from typing import NamedTuple

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import InvalidArgument
from danube_raft.kv.users import User
from danube_raft_cli.copying import export_source
from tests.support.nodes.real_node import embedded_node
from tests.support.suite.seeds import series

HOUR_MS = 3_600_000
OPTION_TTL_HOURS = 99


class Written(NamedTuple):
    kind: str
    value: bytes
    lease: int = 0
    ttl_hours: int = 0


def write_randomly(store, rng):
    """Returns the model: how each key was written."""
    model = {}
    for number in range(rng.randint(8, 25)):
        value = rng.choice((b"%d" % rng.randint(1, 50), b'"host:80"', User().to_json()))
        ttl_hours = rng.randint(1, 9)
        kind = rng.choice(("plain", "plain", "counter", "ttl", "ttl", "leased", "leased", "lock"))
        if kind == "plain":
            key = f"{rng.choice(('/counters/', '/users/', '/reservations/'))}k{number}"
            store.put(key, value)
            model[key] = Written(kind, value)
        elif kind == "counter":
            count = rng.randint(1, 50)
            store.allocate_monotonic_id(f"k{number}", count)
            model[f"/counters/k{number}"] = Written(kind, b"%d" % count)
        elif kind == "ttl":
            lease = len(store.lease_list()) + 1
            key = f"{rng.choice(('/counters/', '/reservations/'))}{lease}"
            store.put_with_ttl(key, value, ttl_hours * HOUR_MS)
            assert store.get(key).lease == lease
            model[key] = Written(kind, value, lease, ttl_hours)
        elif kind == "leased":
            lease = store.lease_grant(ttl_hours * HOUR_MS)
            for key in rng.sample((f"/rpc/{lease}", f"/other/{lease:x}", f"/counters/k{number}"), rng.randint(1, 3)):
                store.put(key, value, lease=lease)
                model[key] = Written(kind if key.startswith("/counters/") else "lock", value, lease, ttl_hours)
        elif rng.random() < 0.4:
            lease = store.lease_grant(ttl_hours * HOUR_MS)
            store.try_lock("/lock", lease, value=rng.choice((b"", b"null")))
            model[f"/lock/{lease}"] = Written(kind, b"", lease, ttl_hours)
    return model


def check_keys(store, expected):
    """Compare values, TTLs and which keys are counters."""
    records = {record.key: record for record in store.get_prefix("/") if not record.key.startswith("/danube-raft/")}
    assert {key: record.raw for key, record in records.items()} == {key: each.value for key, each in expected.items()}

    for key, (kind, value, _, ttl_hours) in expected.items():
        left_ms = records[key].lease and store.lease_time_to_live(records[key].lease).left_ms
        assert ttl_hours * HOUR_MS - 600_000 < left_ms <= ttl_hours * HOUR_MS, key
        if kind == "counter":
            assert store.allocate_monotonic_id(key.removeprefix("/counters/")) == int(value) + 1
            with pytest.raises(InvalidArgument):
                store.delete(key)
        else:
            assert store.delete(key)


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(2, long=30))
@pytest.mark.parametrize("has_ttl_option", [False, True], ids=["default", "lease-ttl"])
@pytest.mark.parametrize("route", ["export", "export-backup", "restore-backup", "restore-revision"])
def test_copy_matches_model(run, tmp_path, monkeypatch, route, has_ttl_option, seed):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    rng = random.Random(f"{route} {has_ttl_option} {seed}")
    monkeypatch.setattr(export_source, "MAX_SINGLE_LEASE_READS", rng.choice((1, 100)))
    backup, file = str(tmp_path / "backup.snap"), tmp_path / "keys.json"
    with (
        embedded_node(tmp_path / "source", ballast_bytes=0) as source_node,
        embedded_node(tmp_path / "target", ballast_bytes=0) as target_node,
        MetadataStore(source_node.endpoint, raw=True) as source,
    ):
        monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", source_node.endpoint)
        model = write_randomly(source, rng)
        prefix = rng.choice(("/", "/", "/", "/counters/"))
        model = {key: written for key, written in model.items() if key.startswith(prefix)}
        assert run("snapshot", "save", backup).code == 0

        endpoint = target_node.endpoint
        if route == "restore-revision":
            command, endpoint = ("restore", prefix, "--revision", str(source.revision()), "-y"), source_node.endpoint
            source.delete_prefix("/")
        elif route == "restore-backup":
            command = "restore", prefix, "--from", backup, "-y"
        else:
            file.write_text(run("export", prefix, *(("--from", backup) if route == "export-backup" else ())).out)
            command = "import", str(file)

        expected = {}
        for key, written in model.items():
            has_live_lease = route == "restore-revision" and written.kind == "leased"
            # Each key with a TTL is named after its lease, and the history does not show that it was private.
            if written.kind == "lock" or (route == "restore-revision" and written.kind == "ttl"):
                continue
            has_new_ttl = has_ttl_option and written.lease and not has_live_lease
            expected[key] = written._replace(ttl_hours=OPTION_TTL_HOURS) if has_new_ttl else written

        command += ("--endpoints", endpoint, *(("--lease-ttl", f"{OPTION_TTL_HOURS}h") if has_ttl_option else ()))
        assert run(*command).code == int(expected.keys() != model.keys())
        if rng.random() < 0.5:
            assert run(*command, "--skip-unsupported").code == 0
        with MetadataStore(endpoint, raw=True) as target:
            check_keys(target, expected)
