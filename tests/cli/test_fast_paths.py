"""The shortcuts in the work for each record give the results of the plain code."""

import base64
import io
import json
import random
import sys
from unittest.mock import Mock

import pytest

from danube_raft import MetadataStore, Record
from danube_raft.errors import Compacted
from danube_raft.wire.byte_key import has_prefix, key_bytes, to_key
from danube_raft_cli import output
from danube_raft_cli.copying import cluster, key_kinds
from danube_raft_cli.copying.dump_format import ExportedKey, format_dump
from danube_raft_cli.output import print_lines

KEY_PARTS = (b"/", b"a", "é".encode(), b"\xc3", b"\xff", b'"')


def draw_key(rng):
    return to_key(b"".join(rng.choices(KEY_PARTS, k=rng.randrange(4))))


def test_no_escaped_character_is_printable():
    assert not any(chr(code).isprintable() for code in output._CONTROL_ESCAPES)
    assert output.escape_controls(f"é\n{chr(sys.maxunicode)}") == f"é\\n{chr(sys.maxunicode)}"


def test_has_prefix_compares_the_bytes_of_text_and_binary_keys():
    rng = random.Random(1)
    for _ in range(3_000):
        key, prefixes = draw_key(rng), tuple(draw_key(rng) for _ in range(rng.randrange(4)))
        matches = [key_bytes(key).startswith(key_bytes(prefix)) for prefix in prefixes]
        assert [has_prefix(key, prefix) for prefix in prefixes] == matches
        assert has_prefix(key, prefixes) == any(matches)


def test_dump_equals_the_output_of_a_json_encoder():
    rng = random.Random(1)
    keys, entries = [], []
    for _ in range(200):
        key, value = draw_key(rng), rng.randbytes(rng.randrange(100))
        created, modified, version, lease = (rng.getrandbits(rng.choice((0, 7, 63))) for _ in range(4))
        ttl_ms, is_counter, has_own_ttl = rng.choice((None, 0, 9)), rng.choice((None, True, False)), rng.random() < 0.5
        keys.append(
            ExportedKey(Record(key, value, created, modified, version, lease, 0), ttl_ms, is_counter, has_own_ttl)
        )
        entry = {
            "key": base64.b64encode(key_bytes(key)).decode(),
            "create_revision": created,
            "mod_revision": modified,
            "version": version,
            "value": base64.b64encode(value).decode(),
            "lease": lease or None,
            "ttl_ms": ttl_ms,
            "own_ttl": has_own_ttl or None,
            "counter": is_counter,
        }
        entries.append({name: field for name, field in entry.items() if field is not None})
    expected = json.dumps({"kvs": entries, "count": 200, "cluster_id": 7}, separators=(",", ":"))
    assert "".join(format_dump(keys, 7)) == expected


@pytest.mark.process
@pytest.mark.parametrize("wanted_count", [0, 1, 5, 30, 60])
def test_import_finds_the_same_keys_by_list_and_by_gets(live_node, monkeypatch, wanted_count):
    monkeypatch.setattr(cluster, "KEYS_PER_PAGE", 7)
    rng = random.Random(wanted_count)
    keys = [b"/wanted/%d/%b" % (wanted_count, bytes((byte,))) for byte in range(100, 160)]
    stored_keys, wanted_keys = rng.sample(keys, 40), rng.sample(keys, wanted_count)
    with MetadataStore(live_node.endpoint, raw=True) as store:
        store.put_many((key, key) for key in stored_keys)
        versions = cluster.RestoreScope(store, b"", exact=False).current_versions_of(wanted_keys)
        assert [version[:2] for version in versions] == [(key, key) for key in wanted_keys if key in stored_keys]


@pytest.mark.process
def test_own_ttls_of_many_keys_are_found_without_a_round_trip_for_each_batch(live_node, monkeypatch):
    """Over a slow link, these round trips would take most of an export's time."""
    monkeypatch.setattr(key_kinds, "MAX_LISTED_KEYS", 2)
    with MetadataStore(live_node.endpoint) as store:
        lease = store.lease_grant(60_000)
        for number in range(15):
            store.put_with_ttl(f"/batches/{number}/own", 1, 60_000)
            store.put(f"/batches/{number}/client", 1, lease=lease)
        records = store.get_prefix("/batches/")

        awaited_call = Mock(wraps=store._call)
        monkeypatch.setattr(store, "_call", awaited_call)
        assert key_kinds.find_private_leases(store, records) == {record.lease for record in records} - {lease}
        assert awaited_call.call_count == 1


def test_lines_before_an_error_are_flushed(monkeypatch):
    def lines():
        yield "first"
        raise Compacted

    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written))
    with pytest.raises(Compacted):
        print_lines(lines())
    assert written.getvalue() == b"first\n"
