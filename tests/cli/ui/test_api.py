"""`danube-raft ui`: access control and the JSON API. `tests/process/test_web_ui.py` tests it in a browser."""

import http.client
import json
import random
import threading
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import DanubeRaftError
from danube_raft.kv.accounts import Permission
from danube_raft.kv.permissions import EffectivePermissions
from danube_raft.wire.arguments import READ_ACCESS, WRITE_ACCESS
from danube_raft_cli.diagnostics.checks import CheckResult
from danube_raft_cli.ui import api as module
from danube_raft_cli.ui import search
from danube_raft_cli.ui.api import UiApi
from danube_raft_cli.ui.server import UiServer

JSON = {"Content-Type": "application/json"}


@pytest.fixture
def store(live):
    with MetadataStore(live.endpoint, raw=True) as store:
        yield store
        store.delete_prefix("/ui")


@pytest.fixture
def answers(store, live):
    return UiApi(store, live.endpoint)


@pytest.fixture
def server(answers):
    with UiServer(0, answers) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def fetch(address, body=None, **headers):
    """Status, headers and body."""
    url = urlsplit(address)
    with closing(http.client.HTTPConnection(url.netloc, timeout=10)) as connection:
        connection.request("GET" if body is None else "POST", f"{url.path}?{url.query}", body, headers)
        answer = connection.getresponse()
        return answer.status, answer.headers, answer.read()


def test_only_the_right_address_gets_in(server):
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


def test_the_browser_gets_a_private_file_instead_of_the_token(tell, start, tmp_path):
    browser = tmp_path / "browser"
    browser.write_text('#!/bin/sh\necho "$1"\n')
    browser.chmod(0o700)
    ui = start("ui", BROWSER=str(browser), HOME=str(tmp_path))
    address, given = (ui.stdout.readline().strip() for _ in range(2))
    file = Path(urlsplit(given).path)
    assert address in file.read_text()
    assert (file.parent, file.stat().st_mode & 0o077) == (tmp_path, 0)
    assert fetch(address)[0] == 200
    ui.terminate()
    assert ui.wait(20) == 0
    assert not file.exists()


@pytest.mark.parametrize("is_closed", [False, True])
def test_an_error_in_a_request_is_printed_unless_the_server_has_closed(answers, capsys, is_closed):
    with UiServer(0, answers) as server:

        def fail(_):
            if is_closed:
                server.server_close()
            raise RuntimeError("cannot schedule new futures after interpreter shutdown")

        answers.read_handlers["cluster"] = fail
        accepting = threading.Thread(target=server.handle_request)
        accepting.start()
        with pytest.raises(http.client.RemoteDisconnected):
            fetch(f"{server.address}cluster")
        accepting.join()
    assert ("RuntimeError" in capsys.readouterr().err) is not is_closed


def test_a_change_is_a_post_of_json(server, store):
    change = json.dumps({"key": "/ui/a", "value": "1"})
    assert fetch(server.address + "put?key=/ui/a&value=1")[0] == 404
    assert fetch(server.address + "put", change, **{"Content-Type": "text/plain"})[0] == 400
    assert fetch(server.address + "put", "", **JSON, **{"Content-Length": str(1 << 40)})[0] == 413
    for wrong in (
        "[" * 100_000,
        '{"key": 1}',
        '{"key_id": "x"}',
        '{"key": "\\ud800"}',
        '{"key": "/ui/a", "value": "\\ud800"}',
    ):
        assert fetch(server.address + "put", wrong, **JSON)[0] == 409
    assert store.get("/ui/a") is None
    assert fetch(server.address + "put", change, **JSON)[0] == 200
    assert store.get("/ui/a").raw == b"1"


def test_a_port_that_is_taken_is_named(tell, server):
    done = tell("ui", "--no-browser", "--port", str(server.server_address[1]))
    assert done.code
    assert "choose another --port" in done.err


@pytest.mark.parametrize("entries", [1, 3, 100])
def test_the_pages_of_a_folder_have_every_entry_once_with_its_count(answers, store, monkeypatch, entries):
    monkeypatch.setattr(module, "PAGE_ENTRIES", entries)
    chance = random.Random(entries)
    keys = {bytes(chance.choices(b"a./0\xff", k=chance.randint(1, 4))) for _ in range(60)}
    for key in keys:
        store.put(b"/ui/" + key, b"1")
    wanted = {}
    for key in sorted(keys):
        name, slash, _ = key.partition(b"/")
        wanted[name + slash] = wanted.get(name + slash, 0) + 1 if slash else None
    found, start = [], ""
    while start is not None:
        page = answers.folder({"prefix": "/ui/", "start_id": start})
        assert len(page["entries"]) <= entries
        found += [(bytes.fromhex(entry["id"])[4:], entry["keys"]) for entry in page["entries"]]
        start = page["next"]
    assert found == list(wanted.items())


@pytest.mark.parametrize("raw", [b'{"n": 1.10}', b"a\r\nb", b"\xff\x00", "\ufeffä".encode(), b""])
def test_a_value_that_is_saved_as_it_was_shown_stays_the_same_with_its_lease(answers, store, raw):
    lease = store.lease_grant(60_000)
    store.put("/ui/a", raw, lease=lease)
    shown = answers.key({"key": "/ui/a"})["record"]
    change = {"key": "/ui/a", "revision": str(shown["mod_revision"]), "value": shown["value"]["text"]}
    assert answers.put(change | {"encoding": shown["value"]["encoding"]}) == {}
    record = store.get("/ui/a")
    assert (record.raw, record.lease, record.version) == (raw, lease, 2)


def test_an_edit_overwrites_nothing_that_the_page_has_not_shown(answers, store):
    store.put("/ui/a", b"1")
    change = {"key": "/ui/a", "revision": str(store.get("/ui/a").mod_revision), "value": "3"}
    assert answers.put(change | {"value": "{oops"}) == {"is_no_json": True}
    store.put("/ui/a", b"2")
    for write, given in (
        (answers.put, change),
        (answers.delete, change),
        (answers.put, change | {"revision": "0"}),
    ):
        with pytest.raises(DanubeRaftError, match=r"in the meantime|already exists"):
            write(given)
    assert [store.get("/ui/a").raw, answers.history({"key": "/ui/a"})["versions"][1]["value"]["text"]] == [
        b"2",
        "1",
    ]


def test_the_changes_go_on_where_a_lost_connection_has_ended(answers, store):
    store.put("/ui/a", b"1")
    last = store.get("/ui/a").mod_revision
    store.put("/ui/b", b"2")
    store.delete("/ui/a")
    events = []
    with closing(answers.changes({"prefix": "/ui/"}, str(last))) as stream:
        while len(events) < 2:
            events += next(stream)[1]["events"]
    assert [(event["kind"], event["key"]["text"]) for event in events] == [
        ("put", "/ui/b"),
        ("delete", "/ui/a"),
    ]


def search_all(answers, **query):
    """The keys that a search finds, and its pages."""
    pages = [answers.search(query)]
    while pages[-1]["next"] is not None:
        pages.append(answers.search(query | {"start_id": pages[-1]["next"]}))
    return [bytes.fromhex(entry["id"]) for page in pages for entry in page["entries"]], pages


@pytest.mark.parametrize(("scan", "matches"), [(1, 1), (7, 2), (7, 100), (5_000, 3)])
def test_a_search_finds_every_match_once_in_bounded_requests(answers, store, monkeypatch, scan, matches):
    monkeypatch.setattr(search, "SCAN_KEYS", scan)
    monkeypatch.setattr(search, "MAX_MATCHES", matches)
    chance = random.Random(scan)
    keys = sorted({b"/ui/" + bytes(chance.choices(b"aAb/\0\xff", k=4)) for _ in range(40)} | {b"/ui/ab"})
    for key in keys:
        store.put(key, b"1")
    found, pages = search_all(answers, prefix="/ui/", text="Ab")
    assert found == [key for key in keys if b"ab" in key.lower()]
    assert sum(page["scanned"] for page in pages) == len(keys)
    assert all(page["scanned"] <= scan and len(page["entries"]) <= matches for page in pages)


def test_a_search_scans_overlapping_permissions_once_and_nothing_else(answers, store, monkeypatch):
    for name in ("a", "b", "c", "c/1", "d", "e", "f", "g"):
        store.put(f"/ui/{name}", b"1")
    role = [
        Permission(b"/ui/b", b"/ui/e", READ_ACCESS),
        Permission(b"/ui/f", b"", WRITE_ACCESS),
        Permission(b"/ui/g", b"", READ_ACCESS),
    ]
    monkeypatch.setattr(
        answers, "_load_permissions", lambda: ({}, EffectivePermissions(read=("/ui/c",), roles={"app": role}))
    )
    found, pages = search_all(answers, text="ui")
    assert found == [b"/ui/b", b"/ui/c", b"/ui/c/1", b"/ui/d", b"/ui/g"]
    assert sum(page["scanned"] for page in pages) == len(found)


def test_a_deleted_key_is_listed_and_restored_only_if_it_is_still_as_shown(answers, store):
    key = b"/ui/\xffgone"
    name = {"key_id": key.hex()}
    long = b"x" * 100_000
    for raw in (long, b"2"):
        store.put(key, raw)
    store.put(key + b"-sibling", b"3")
    store.delete(key)
    versions = answers.history(name)["versions"]
    assert [(each["kind"], each["value"]["bytes"]) for each in versions] == [
        ("delete", 0), ("put", 1), ("put", len(long)),
    ]  # fmt: skip
    assert [each["id"] for each in answers.deleted({"prefix": "/ui/", "text": "GONE"})["entries"]] == [key.hex()]
    change = name | {"at": str(versions[2]["at"]), "revision": "0"}
    assert answers.version(change)["value"]["text"] == long.decode()
    answers.restore(change)
    assert store.get(key).raw == long
    assert answers.deleted({"prefix": "/ui/", "text": "GONE"})["total"] == 0
    shown = store.get(key).mod_revision
    store.put(key, b"4")
    for revision in (0, shown):
        with pytest.raises(DanubeRaftError, match=r"in the meantime|already exists"):
            answers.restore(change | {"revision": str(revision)})
    assert store.get(key).raw == b"4"


def test_a_value_whose_write_was_compacted_can_be_restored(answers, store):
    store.put("/ui/old", b"1")
    store.put("/ui/old", b"2")
    store.compact(store.put("/ui/other", b"1").revision)
    store.delete("/ui/old")
    history = answers.history({"key": "/ui/old"})
    assert ([each["kind"] for each in history["versions"]], history["ends"]) == (
        ["delete", "put"],
        "compacted",
    )
    answers.restore({"key": "/ui/old", "at": str(history["versions"][1]["at"])})
    assert store.get("/ui/old").raw == b"2"


def test_a_restore_keeps_a_live_lease_and_does_not_revive_an_expired_one(answers, store):
    lease = store.lease_grant(60_000)
    change = {"key": "/ui/leased", "at": str(store.put("/ui/leased", b"1", lease=lease).revision)}
    answers.restore(change | {"revision": str(store.put("/ui/leased", b"2", lease=lease).revision)})
    assert (store.get("/ui/leased").raw, store.get("/ui/leased").lease) == (b"1", lease)
    store.delete("/ui/leased")
    answers.restore(change)
    assert store.get("/ui/leased").lease == lease
    store.lease_revoke(lease)
    with pytest.raises(DanubeRaftError, match="has expired or was revoked"):
        answers.restore(change)
    assert store.get("/ui/leased") is None
    answers.restore(change | {"revision": str(store.put("/ui/leased", b"3").revision)})
    assert (store.get("/ui/leased").raw, store.get("/ui/leased").lease) == (b"1", 0)


def test_restore_rejects_a_key_of_another_live_lease(answers, store):
    old_leader, new_leader = store.lease_grant(60_000), store.lease_grant(60_000)
    at = store.put("/ui/leader", b"a", lease=old_leader).revision
    revision = store.put("/ui/leader", b"b", lease=new_leader).revision
    with pytest.raises(DanubeRaftError, match="another live lease"):
        answers.restore({"key": "/ui/leader", "at": str(at), "revision": str(revision)})
    assert store.get("/ui/leader").raw == b"b"


def test_a_restore_does_not_queue_a_released_lock_again(answers, store):
    lease = store.lease_grant(60_000)
    key = f"/ui/lock/{lease}"
    at = store.put(key, b"1", lease=lease).revision
    store.delete(key)
    with pytest.raises(DanubeRaftError, match="belongs to a lock"):
        answers.restore({"key": key, "at": str(at)})
    assert store.get(key) is None


def test_a_restore_does_not_move_a_counter_back(answers, store):
    store.allocate_monotonic_id("ui")
    last = store.allocate_monotonic_id("ui")
    newest, older = answers.history({"key": "/counters/ui"})["versions"][:2]
    with pytest.raises(DanubeRaftError, match="counter"):
        answers.restore({"key": "/counters/ui", "at": str(older["at"]), "revision": str(newest["mod_revision"])})
    assert store.allocate_monotonic_id("ui") == last + 1


def test_quorum_loss_is_the_first_finding(answers, monkeypatch):
    found = [("nodes", "problem"), ("disk", "problem"), ("majority", "problem"), ("space", "warning")]
    monkeypatch.setattr(module, "run_checks", lambda _: [CheckResult(*each, "", "") for each in found])
    assert [each["check"] for each in answers.cluster({})["checks"]] == ["majority", "nodes", "disk", "space"]
