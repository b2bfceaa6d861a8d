"""`danube-raft ui`: access control and the JSON API. `tests/process/test_web_ui.py` tests it in a browser."""

import http.client
import json
import random
import threading
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import Compacted, DanubeRaftError, NoLeader, Timeout
from danube_raft.kv.accounts import Permission
from danube_raft.kv.permissions import EffectivePermissions
from danube_raft.wire.arguments import READ_ACCESS, WRITE_ACCESS
from danube_raft_cli.diagnostics.checks import CheckResult
from danube_raft_cli.key_history import retained_changes
from danube_raft_cli.ui import api as api_module
from danube_raft_cli.ui import changes, search
from danube_raft_cli.ui.api import UiApi
from danube_raft_cli.ui.caller import Caller
from danube_raft_cli.ui.server import UiServer
from tests.support.nodes.real_node import until

JSON = {"Content-Type": "application/json"}


@pytest.fixture
def store(live_node):
    with MetadataStore(live_node.endpoint, raw=True) as store:
        yield store
        store.delete_prefix("/ui")


@pytest.fixture
def api(store, live_node):
    return UiApi(store, live_node.endpoint)


@pytest.fixture
def server(api):
    with UiServer(0, api) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def fetch(address, body=None, **headers):
    """Send an HTTP request, and return the status, headers and body of the response."""
    url = urlsplit(address)
    with closing(http.client.HTTPConnection(url.netloc, timeout=10)) as connection:
        connection.request("GET" if body is None else "POST", f"{url.path}?{url.query}", body, headers)
        response = connection.getresponse()
        return response.status, response.headers, response.read()


def test_server_requires_token_and_loopback_host(server):
    root = server.address.removesuffix(f"{server.token}/")
    assert server.server_address[0] == "127.0.0.1"
    status, headers, _ = fetch(server.address)
    assert status == 200
    assert "default-src 'none'" in headers["Content-Security-Policy"]
    assert "unsafe" not in headers["Content-Security-Policy"]
    assert fetch(server.address + "page.js")[1].get_content_type() == "text/javascript"
    assert fetch(server.address + "server.py")[0] == 404
    for path in ("", "page.js", "cluster", f"{server.token[:-1]}/cluster", f"{server.token}x/", "%C3%A4/"):
        status, _, body = fetch(root + path)
        assert status == 404
        assert server.token.encode() not in body
    assert fetch(server.address, Host="attacker.example:80")[0] == 404


@pytest.mark.slow
def test_browser_is_launched_with_private_redirect_file_not_token_url(run_live, spawn_cli, tmp_path):
    browser = tmp_path / "browser"
    browser.write_text('#!/bin/sh\necho "$1"\n')
    browser.chmod(0o700)
    ui = spawn_cli("ui", BROWSER=str(browser), HOME=str(tmp_path))
    address, browser_url = (ui.stdout.readline().strip() for _ in range(2))
    file = Path(urlsplit(browser_url).path)
    assert address in file.read_text()
    assert (file.parent, file.stat().st_mode & 0o077) == (tmp_path, 0)
    assert fetch(address)[0] == 200
    ui.terminate()
    assert ui.wait(20) == 0
    assert not file.exists()


@pytest.mark.parametrize("is_closed", [False, True])
def test_handler_error_is_printed_unless_server_is_closed(api, capsys, is_closed):
    with UiServer(0, api) as server:

        def fail(_):
            if is_closed:
                server.server_close()
            raise RuntimeError("cannot schedule new futures after interpreter shutdown")

        api.read_handlers["cluster"] = fail
        server_thread = threading.Thread(target=server.handle_request)
        server_thread.start()
        with pytest.raises(http.client.RemoteDisconnected):
            fetch(f"{server.address}cluster")
        server_thread.join()
    assert ("RuntimeError" in capsys.readouterr().err) is not is_closed


def test_ui_write_requires_http_post_with_valid_json(server, store):
    change = json.dumps({"key": "/ui/a", "value": "1"})
    assert fetch(server.address + "put?key=/ui/a&value=1")[0] == 404
    assert fetch(server.address + "put", change, **{"Content-Type": "text/plain"})[0] == 400
    assert fetch(server.address + "put", "", **JSON, **{"Content-Length": str(1 << 40)})[0] == 413
    for invalid_body in (
        "[" * 100_000,
        '{"key": 1}',
        '{"key_id": "x"}',
        '{"key": "\\ud800"}',
        '{"key": "/ui/a", "value": "\\ud800"}',
    ):
        assert fetch(server.address + "put", invalid_body, **JSON)[0] == 409
    assert store.get("/ui/a") is None
    assert fetch(server.address + "put", change, **JSON)[0] == 200
    assert store.get("/ui/a").raw == b"1"


def test_port_in_use_suggests_another_port(run_live, server):
    result = run_live("ui", "--no-browser", "--port", str(server.server_address[1]))
    assert result.code
    assert "choose another --port" in result.err


@pytest.mark.parametrize("page_entries", [1, 3, 100])
def test_paginated_folder_lists_every_entry_once_with_its_key_count(api, store, monkeypatch, page_entries):
    monkeypatch.setattr(api_module, "PAGE_ENTRIES", page_entries)
    rng = random.Random(page_entries)
    keys = {bytes(rng.choices(b"a./0\xff", k=rng.randint(1, 4))) for _ in range(60)}
    for key in keys:
        store.put(b"/ui/" + key, b"1")
    expected = {}
    for key in sorted(keys):
        name, slash, _ = key.partition(b"/")
        expected[name + slash] = expected.get(name + slash, 0) + 1 if slash else None
    results, cursor = [], ""
    while cursor is not None:
        page = api.folder({"prefix": "/ui/", "start_id": cursor})
        assert len(page["entries"]) <= page_entries
        results += [(bytes.fromhex(entry["id"])[4:], entry["keys"]) for entry in page["entries"]]
        cursor = page["next"]
    assert results == list(expected.items())


@pytest.mark.parametrize("raw", [b'{"n": 1.10}', b"a\r\nb", b"\xff\x00", "\ufeffä".encode(), b""])
def test_saving_unedited_value_keeps_bytes_and_lease(api, store, raw):
    lease = store.lease_grant(60_000)
    store.put("/ui/a", raw, lease=lease)
    displayed_record = api.key({"key": "/ui/a"})["record"]
    change = {
        "key": "/ui/a",
        "revision": str(displayed_record["mod_revision"]),
        "value": displayed_record["value"]["text"],
    }
    assert api.put(change | {"encoding": displayed_record["value"]["encoding"]}) == {}
    record = store.get("/ui/a")
    assert (record.raw, record.lease, record.version) == (raw, lease, 2)


def test_edit_is_rejected_if_key_changed_concurrently(api, store):
    store.put("/ui/a", b"1")
    change = {"key": "/ui/a", "revision": str(store.get("/ui/a").mod_revision), "value": "3"}
    assert api.put(change | {"value": "{oops"}) == {"is_no_json": True}
    store.put("/ui/a", b"2")
    for write, fields in (
        (api.put, change),
        (api.delete, change),
        (api.put, change | {"revision": "0"}),
    ):
        with pytest.raises(DanubeRaftError, match=r"in the meantime|already exists"):
            write(fields)
    assert [store.get("/ui/a").raw, api.history({"key": "/ui/a"})["versions"][1]["value"]["text"]] == [
        b"2",
        "1",
    ]


def describe_changes(page):
    return [(event["mod_revision"], event["kind"], event["key"]["text"]) for event in page["events"]]


@pytest.mark.parametrize("page_events", [1, 3, 100])
def test_pages_of_changes_list_every_change_once_newest_first(api, store, monkeypatch, page_events):
    monkeypatch.setattr(changes, "PAGE_EVENTS", page_events)
    rng, prefix, model = random.Random(page_events), f"/ui/past{page_events}/", []
    for _ in range(3):
        keys = [f"{prefix}{number}" for number in range(rng.randint(1, 5))]
        model += [(store.put(key, b"1").revision, "put", key) for key in keys]
        store.put("/ui/other", b"1")
        store.delete_prefix(prefix)
        model += [(store.revision(), "delete", key) for key in keys]

    page = api.changes({"prefix": prefix})
    assert (page["events"][0]["revision_changes"], page["events"][0]["host"]) == (len(keys), "127.0.0.1")
    listed = describe_changes(page)
    while not page["is_complete"]:
        revision = listed[-1][0]
        skip = sum(change[0] == revision for change in listed)
        page = api.changes({"prefix": prefix, "revision": str(revision), "skip": str(skip)})
        listed += describe_changes(page)
    assert listed == model[::-1]


def test_poll_for_changes_is_complete_unless_it_leaves_a_gap(api, store, monkeypatch):
    monkeypatch.setattr(changes, "PAGE_EVENTS", 2)
    first, second, third = (store.put("/ui/polled", value).revision for value in (b"1", b"2", b"3"))

    def poll(after):
        page = api.changes({"prefix": "/ui/polled", "after": str(after)})
        return [event["mod_revision"] for event in page["events"]], page["is_complete"]

    assert poll(third) == ([], True)
    assert poll(first) == ([third, second], True)
    assert poll(first - 1) == ([third, second], False)
    store.compact(second)
    assert poll(first) == poll(third + 1_000) == ([third], False)


def test_changes_report_timeout_and_retry_after_compaction(api, store, monkeypatch):
    revision = store.put("/ui/retry", b"1").revision
    read = Mock(side_effect=[Timeout, Compacted, retained_changes(store, "/ui/retry")])
    monkeypatch.setattr(changes, "retained_changes", read)
    query = {"prefix": "/ui/retry", "after": str(revision - 1)}
    with pytest.raises(Timeout):
        api.changes(query)
    assert describe_changes(api.changes(query)) == [(revision, "put", "/ui/retry")]


def test_views_without_a_quorum_report_the_age_of_their_data(api, store, monkeypatch):
    store.put("/ui/a", b"1")
    views = [partial(view, {"key": "/ui/a"}) for view in (api.key, api.folder, api.locks, api.search, api.changes)]
    call = api._monitor._call

    def call_without_quorum(request, consistency=None, *args, **kwargs):
        if consistency == "linearizable" or (consistency is None and request.op not in ("whoami", "status")):
            raise NoLeader
        return call(request, consistency, *args, **kwargs)

    with monkeypatch.context() as patch:
        patch.setattr(api._monitor, "_call", call_without_quorum)
        assert [view()["staleness"]["age_ms"] for view in views] == [None] * len(views)
    api.cluster({})
    with monkeypatch.context() as patch:
        patch.setattr(api._monitor, "_call", call_without_quorum)
        assert all(0 <= view()["staleness"]["age_ms"] < 60_000 for view in views)
    until(lambda: views[0]()["staleness"] is None, "current data")


def test_only_a_folder_can_be_deleted(api, store):
    store.put_many({"/ui/topics/a": b"1", "/ui/topics_archive/b": b"1"})
    assert [api.folder({"prefix": prefix})["may_delete"] for prefix in ("/ui/topics", "/ui/topics/")] == [False, True]
    for handler in (api.preview_delete, api.delete_folder):
        with pytest.raises(DanubeRaftError, match="no folder"):
            handler({"prefix": "/ui/topics", "revision": str(store.revision())})
    assert store.count("/ui/topics") == 2


def test_search_in_values_finds_each_spelling_across_pages_of_large_values(api, store):
    spellings = ["tcp://Zürich:80", json.dumps("tcp://zürich:80"), json.dumps("tcp://zürich:80").replace("/", "\\/")]
    values = {f"/ui/v/{number}": b"\xff" * 900_000 + text.encode() for number, text in enumerate(spellings * 3)}
    store.put_many(values | {"/ui/v/tcp://zürich": b"only the name"})
    results, pages = search_all(api, prefix="/ui/v/", text="TCP://zürich", **{"in": "values"})
    assert results == [key.encode() for key in values]
    assert len(pages) > 1
    assert pages[0]["total"] == sum(page["scanned"] for page in pages) == 10
    assert pages[0]["entries"][0]["excerpt"] == "…" + "\ufffd" * 20 + "tcp://Zürich:80"


def search_all(api, **query):
    """The keys that a search finds, and its pages."""
    pages = [api.search(query)]
    while pages[-1]["next"] is not None:
        pages.append(api.search(query | {"start_id": pages[-1]["next"]}))
    return [bytes.fromhex(entry["id"]) for page in pages for entry in page["entries"]], pages


@pytest.mark.parametrize(("scan_keys", "max_matches"), [(1, 1), (7, 2), (7, 100), (5_000, 3)])
def test_search_finds_every_match_once_in_bounded_requests(api, store, monkeypatch, scan_keys, max_matches):
    monkeypatch.setattr(search, "SCAN_KEYS", scan_keys)
    monkeypatch.setattr(search, "MAX_MATCHES", max_matches)
    rng = random.Random(scan_keys)
    keys = sorted({b"/ui/" + bytes(rng.choices(b"aAb/\0\xff", k=4)) for _ in range(40)} | {b"/ui/ab"})
    for key in keys:
        store.put(key, b"1")
    results, pages = search_all(api, prefix="/ui/", text="Ab")
    assert results == [key for key in keys if b"ab" in key.lower()]
    assert sum(page["scanned"] for page in pages) == len(keys)
    assert all(page["scanned"] <= scan_keys and len(page["entries"]) <= max_matches for page in pages)


def test_search_scans_only_readable_ranges_once_each(api, store, monkeypatch):
    for name in ("a", "b", "c", "c/1", "d", "e", "f", "g"):
        store.put(f"/ui/{name}", b"1")
    role = [
        Permission(b"/ui/b", b"/ui/e", READ_ACCESS),
        Permission(b"/ui/f", b"", WRITE_ACCESS),
        Permission(b"/ui/g", b"", READ_ACCESS),
    ]
    monkeypatch.setattr(
        api_module, "load_caller", lambda _: Caller({}, EffectivePermissions(read=("/ui/c",), roles={"app": role}))
    )
    results, pages = search_all(api, text="ui")
    assert results == [b"/ui/b", b"/ui/c", b"/ui/c/1", b"/ui/d", b"/ui/g"]
    assert sum(page["scanned"] for page in pages) == len(results)


def test_ui_lists_deleted_key_and_restores_it_unless_recreated(api, store):
    key = b"/ui/\xffgone"
    name = {"key_id": key.hex()}
    long_value = b"x" * 100_000
    for raw in (long_value, b"2"):
        store.put(key, raw)
    store.put(key + b"-sibling", b"3")
    store.delete(key)
    versions = api.history(name)["versions"]
    assert [(each["kind"], each["value"]["bytes"]) for each in versions] == [
        ("delete", 0), ("put", 1), ("put", len(long_value)),
    ]  # fmt: skip
    assert [each["id"] for each in api.deleted({"prefix": "/ui/", "text": "GONE"})["entries"]] == [key.hex()]
    change = name | {"at": str(versions[2]["at"]), "revision": "0"}
    assert api.version(change)["value"]["text"] == long_value.decode()
    api.restore(change)
    assert store.get(key).raw == long_value
    assert api.deleted({"prefix": "/ui/", "text": "GONE"})["total"] == 0
    displayed_revision = store.get(key).mod_revision
    store.put(key, b"4")
    for revision in (0, displayed_revision):
        with pytest.raises(DanubeRaftError, match=r"in the meantime|already exists"):
            api.restore(change | {"revision": str(revision)})
    assert store.get(key).raw == b"4"


def test_deleted_value_can_be_restored_after_its_put_was_compacted(api, store):
    store.put("/ui/old", b"1")
    store.put("/ui/old", b"2")
    compacted_revision = store.put("/ui/other", b"1").revision
    store.compact(compacted_revision)
    store.delete("/ui/old")
    history = api.history({"key": "/ui/old"})
    assert [each["kind"] for each in history["versions"]] == ["delete", "put"]
    assert history["history_start"]["revision"] == compacted_revision
    api.restore({"key": "/ui/old", "at": str(history["versions"][1]["at"])})
    assert store.get("/ui/old").raw == b"2"


def test_restore_keeps_live_lease_and_asks_for_an_unknown_ttl(api, store):
    lease = store.lease_grant(60_000)
    change = {"key": "/ui/leased", "at": str(store.put("/ui/leased", b"1", lease=lease).revision)}
    api.restore(change | {"revision": str(store.put("/ui/leased", b"2", lease=lease).revision)})
    assert (store.get("/ui/leased").raw, store.get("/ui/leased").lease) == (b"1", lease)
    store.delete("/ui/leased")
    api.restore(change)
    assert store.get("/ui/leased").lease == lease
    store.lease_revoke(lease)
    assert (api.restore(change), store.get("/ui/leased")) == ({"needs_ttl": True}, None)
    assert api.restore(change | {"ttl": "5m"}) == {}
    assert store.lease_time_to_live(store.get("/ui/leased").lease).ttl_ms == 300_000


def test_restore_rejects_key_now_attached_to_different_live_lease(api, store):
    old_leader, new_leader = store.lease_grant(60_000), store.lease_grant(60_000)
    old_revision = store.put("/ui/leader", b"a", lease=old_leader).revision
    revision = store.put("/ui/leader", b"b", lease=new_leader).revision
    with pytest.raises(DanubeRaftError, match="live lease of another client"):
        api.restore({"key": "/ui/leader", "at": str(old_revision), "revision": str(revision)})
    assert store.get("/ui/leader").raw == b"b"


def test_restore_rejects_released_lock_key(api, store):
    lease = store.lease_grant(60_000)
    key = f"/ui/lock/{lease}"
    old_revision = store.try_lock("/ui/lock", lease).token
    store.delete(key)
    with pytest.raises(DanubeRaftError, match="as in a lock"):
        api.restore({"key": key, "at": str(old_revision)})
    assert store.get(key) is None


def test_restore_keeps_the_ttl_of_a_key_that_was_written_again(api, store):
    old_revision = store.put_with_ttl("/ui/session", b"1", 60_000).revision
    store.delete("/ui/session")
    revision = store.put_with_ttl("/ui/session", b"2", 60_000).revision
    lease = store.get("/ui/session").lease
    assert api.restore({"key": "/ui/session", "at": str(old_revision), "revision": str(revision)}) == {}
    assert (store.get("/ui/session").raw, store.get("/ui/session").lease) == (b"1", lease)


def test_restore_does_not_decrease_a_counter(api, store):
    store.allocate_monotonic_id("ui")
    last_id = store.allocate_monotonic_id("ui")
    newest, older = api.history({"key": "/counters/ui"})["versions"][:2]
    with pytest.raises(DanubeRaftError, match="counter"):
        api.restore({"key": "/counters/ui", "at": str(older["at"]), "revision": str(newest["mod_revision"])})
    assert store.allocate_monotonic_id("ui") == last_id + 1


def test_cluster_health_checks_list_quorum_loss_first(api, monkeypatch):
    results = [("nodes", "problem"), ("disk", "problem"), ("majority", "problem"), ("space", "warning")]
    monkeypatch.setattr(api_module, "run_checks", lambda _: [CheckResult(*each, "", "") for each in results])
    assert [each["check"] for each in api.cluster({})["checks"]] == ["majority", "nodes", "disk", "space"]
