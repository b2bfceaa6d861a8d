"""`danube-raft ui`: who gets in, and what the page is told. `tests/process/test_page.py` has the page itself."""

import http.client
import json
import random
import threading
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from real_node import at_newest_level

from danube_raft import MetadataStore
from danube_raft.errors import DanubeRaftError
from danube_raft_cli.ui import answers as module
from danube_raft_cli.ui.answers import Answers
from danube_raft_cli.ui.server import PageServer

JSON = {"Content-Type": "application/json"}


@pytest.fixture
def store(live):
    with MetadataStore(live.endpoint, raw=True) as store:
        at_newest_level(store)
        yield store
        store.delete_prefix("/ui")


@pytest.fixture
def answers(store, live):
    return Answers(store, live.endpoint)


@pytest.fixture
def server(answers):
    with PageServer(0, answers) as server:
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
    for path in ("", "cluster", f"{server.token[:-1]}/cluster", f"{server.token}x/", "%C3%A4/"):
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
    monkeypatch.setattr(module, "ENTRIES", entries)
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
        with pytest.raises(DanubeRaftError, match=r"meanwhile|exists already"):
            write(given)
    assert [store.get("/ui/a").raw, answers.key({"key": "/ui/a"})["history"][0]["value"]["text"]] == [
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
