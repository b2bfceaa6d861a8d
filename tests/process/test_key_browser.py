"""The key browser of the web UI in a real browser.

Set UI_SCREENSHOTS to a directory to keep a screenshot of each view.
"""

import json
import os
import random
import re
import threading
from pathlib import Path
from urllib.parse import quote, urlencode

import pytest

from danube_raft import Key, Keys, MetadataStore, when
from danube_raft_cli.ui import search
from danube_raft_cli.ui.api import UiApi
from danube_raft_cli.ui.dump_file import MAX_FILE_BYTES
from danube_raft_cli.ui.server import UiServer
from tests.support.host.browser import expect, launch_browser
from tests.support.host.web_ui import click, editor
from tests.support.nodes.real_node import embedded_node, until

BUSY_TIMEOUT_MS = 60_000
"""The node shares the disk and the CPU with the browser and with other tests."""
WIDE, NARROW = {"width": 1280, "height": 800}, {"width": 360, "height": 720}
SERVICES = [
    {"name": f"service-{n}", "port": 8000 + n, "tls": n % 3 == 0, "owner": None, "zones": ["eu-1", "eu-2"]}
    for n in range(4_267)
]
LARGE_JSON = json.dumps({"id": 12345678901234567890, "services": SERVICES}, separators=(",", ":")).encode()
MARKUP = "<img src=x onerror=alert(1)>"
YAML = f"""# The public gateway
name: gateway
replicas: 3  # one per zone
tls: true
labels: {{tier: edge, "zone": 'eu-1'}}
routes:
  - path: https://example.org/#top
    script: |
      echo not: a key # nor a comment

      exit 0
    timeout: 2.5
banner: "{MARKUP}
  continued: here"
"""

pytestmark = [
    pytest.mark.process,
    pytest.mark.timeout(600, method="signal"),
    pytest.mark.needs_tools("chromium"),
]


@pytest.fixture(scope="module")
def web_ui(tmp_path_factory):
    with (
        embedded_node(tmp_path_factory.mktemp("browser") / "data") as node,
        MetadataStore(node.endpoint, raw=True, timeout_ms=BUSY_TIMEOUT_MS) as store,
        UiServer(0, UiApi(store, node.endpoint)) as server,
    ):
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield store, server.address
        server.shutdown()


@pytest.fixture
def store(web_ui):
    return web_ui[0]


@pytest.fixture(scope="module")
def browser():
    with launch_browser() as browser:
        yield browser


@pytest.fixture(scope="module")
def shared_context(browser):
    """A new context has its own window and cache, and costs as much as a short test."""
    with browser.new_context(viewport=WIDE) as context:
        # This tab keeps the window open.
        context.new_page()
        yield context


@pytest.fixture
def page(shared_context, web_ui):
    yield from open_page(shared_context, web_ui)


@pytest.fixture(scope="module")
def script_page(shared_context, web_ui):
    """A tab for the tests that only call the UI's modules."""
    (page, *_) = shared_context.pages
    page.goto(f"{web_ui[1]}layout.js")
    return page


@pytest.fixture
def isolated_page(browser, web_ui):
    """For a test that changes the clock or the permissions, which belong to the context."""
    with browser.new_context(viewport=WIDE) as context:
        yield from open_page(context, web_ui)


def open_page(context, web_ui):
    errors = []
    with context.new_page() as page:
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda message: "Content Security" in message.text and errors.append(message.text))
        page.goto(web_ui[1])
        yield page
    assert not errors


def visit(page, folder, name=""):
    fields = {"prefix": folder} if not name or "/" in name else {}
    query = urlencode(fields | ({"key": folder + name} if name else {}), safe="/", quote_via=quote)
    page.goto(f"{page.url.partition('#')[0]}#keys?{query}")
    expect(page.locator("#record")).to_contain_text(folder + name if name else "Select a key.")


def retype(page, old, new):
    """Selects the first occurrence of `old` in the editor and types over it."""
    select = """(area, old) => {
      const at = area.value.indexOf(old);
      area.setSelectionRange(at, at + old.length);
      area.focus();
      return at;
    }"""
    assert editor(page).evaluate(select, old) >= 0
    page.keyboard.insert_text(new)


def save(page):
    click(page, "Save")
    expect(page.get_by_role("alert")).to_have_text("Saved.")


def check_layouts(page, name, may_scroll=False):
    """The view fits wide and narrow windows. With `may_scroll`, the document may scroll vertically."""
    overflow = """async () => {
      for (const _ of [1, 2]) await new Promise(requestAnimationFrame);
      return [document.documentElement.scrollWidth - innerWidth, document.documentElement.scrollHeight - innerHeight];
    }"""
    for suffix, size, scheme in (("-narrow", NARROW, "dark"), ("-dark", WIDE, "dark"), ("", WIDE, "light")):
        page.set_viewport_size(size)
        page.emulate_media(color_scheme=scheme)
        excess_width, excess_height = page.evaluate(overflow)
        assert excess_width == 0
        assert excess_height == 0 or may_scroll
        if directory := os.environ.get("UI_SCREENSHOTS"):
            page.screenshot(path=Path(directory) / f"{name}{suffix}.png")


def test_large_json_is_formatted_edited_compared_and_restored(page, store):
    assert round(len(LARGE_JSON) / 1024) == 354
    for name in ("limits", "regions/eu", "regions/us", "tenants"):
        store.put(f"/config/{name}", b"{}")
    store.put("/config/services", LARGE_JSON)
    visit(page, "/config/", "services")
    expect(page.locator(".painted .t-number").first).to_have_text("12345678901234567890")
    lines = editor(page).input_value().split("\n")
    assert lines[3:-2] == [f"    {json.dumps(service)}{',' * (service is not SERVICES[-1])}" for service in SERVICES]
    box = editor(page).bounding_box()
    assert box["height"] > 300
    assert WIDE["height"] - (box["y"] + box["height"]) < 100
    check_layouts(page, "json")
    editor(page).press("Control+End")
    expect(page.locator(".painted")).to_contain_text('"service-4266"')

    retype(page, '"port": 8002', '"port": 443,\n"path": "/v2"')
    retype(page, "service-4000", "gateway")
    shown_text = editor(page).input_value()
    save(page)
    assert store.get("/config/services").raw.decode() == shown_text
    expect(page.locator(".painted")).to_contain_text('"gateway"')

    click(page, "History")
    expect(page.locator(".diff .removed")).to_contain_text(['"port": 8002', "service-4000"])
    expect(page.locator(".diff .added")).to_contain_text(['"port": 443', '"path"', "gateway"])
    check_layouts(page, "diff")
    page.locator(".versions button").last.click()
    page.once("dialog", lambda dialog: dialog.accept())
    click(page, "Restore this version")
    expect(page.get_by_role("alert")).to_have_text("Restored.")
    assert store.get("/config/services").raw == LARGE_JSON


def test_saving_stores_what_is_shown_or_typed(page, store):
    irregular_json = '\ufeff { "z" :1.10,\r\n\t"a":  "\\u00e4\\/",  "a" : 1e400 , "n":[ ] }\r\n'
    for number, (view, stored, old, new, expected) in enumerate([
        ("Formatted", '{"a":1.10,"a":1e400}', "1.10", "[ 2,3 ]", '{\n  "a": [ 2,3 ],\n  "a": 1e400\n}'),
        ("Formatted", "[1]", "\n  1\n", " 1 ", "[ 1 ]"),
        ("Raw", irregular_json, "1.10", "2.50", irregular_json.replace("1.10", "2.50")),
        (None, "a=1\r\nb=2\nc=3\rd=4\r\n", "2", "5", "a=1\r\nb=5\nc=3\rd=4\r\n"),
        (None, "\r\na=1\r\nb=2", "1", "1\nc=3", "\r\na=1\r\nc=3\r\nb=2"),
    ]):  # fmt: skip
        store.put(f"/exact/{number}", stored.encode())
        visit(page, "/exact/", str(number))
        if view:
            click(page, view)
        retype(page, old, new)
        assert ("Saving stores this layout" in page.locator("#record").inner_text()) == (view == "Formatted")
        save(page)
        assert store.get(f"/exact/{number}").raw.decode() == expected


def test_json_uses_compact_layout_only_if_it_exceeds_max_line_count(script_page):
    value = {"empty": [], "point": {"x": [1, 2]}, "numbers": list(range(100)), "last": "a, [b"}
    formats = """async text => {
      const {formatJson} = await import("./layout.js");
      return [formatJson(text, 200), formatJson(text, 50)];
    }"""
    expanded, dense = script_page.evaluate(formats, json.dumps(value))
    assert expanded == json.dumps(value, indent=2)
    assert json.loads(dense) == value
    assert '\n  "point": {"x": [1, 2]},\n  "numbers": [\n    0, 1, 2,' in dense
    assert max(map(len, dense.split("\n"))) <= 101


def test_binary_value_shows_hex_view_and_strings(page, store):
    raw = b"\x0a\x0eorders.Created\x12\x07" + "Zürich".encode() + bytes(range(256)) + bytes(99_999) + b"the end"
    store.put("/schemas/orders", raw)
    visit(page, "/schemas/", "orders")
    expect(page.locator(".rows > div").first).to_contain_text("000000  0a 0e 6f 72 64")
    expect(page.locator(".strings bdi")).to_contain_text(["orders.Created", "Zürich", "the end"])
    check_layouts(page, "binary")
    page.locator(".strings button").last.click()
    expect(page.locator(".rows")).to_contain_text("74 68 65")
    click(page, "Base64")
    editor(page).fill("/wA=")
    save(page)
    assert store.get("/schemas/orders").raw == b"\xff\0"


def test_deleted_key_is_restored_unless_recreated(page, store):
    for word in (b"one", b"two"):
        store.put("/gone/note", b"x" * 50_000 + word + b"y" * 50_000)
    store.delete("/gone/note")
    visit(page, "/gone/")
    page.get_by_label("Deleted keys").check()
    page.get_by_role("link", name="note").click()
    expect(page.locator(".diff mark")).to_have_text(["one", "two"])
    check_layouts(page, "deleted")
    page.once("dialog", lambda dialog: (store.put("/gone/note", b"newer"), dialog.accept()))
    click(page, "Restore this version")
    expect(page.get_by_role("alert")).to_contain_text("already exists")
    assert store.get("/gone/note").raw == b"newer"
    store.delete("/gone/note")
    expect(page.locator(".versions .problem")).to_have_count(2)
    page.once("dialog", lambda dialog: dialog.accept())
    click(page, "Restore this version")
    expect(page.get_by_role("alert")).to_have_text("Restored.")
    assert b"xtwoy" in store.get("/gone/note").raw


def test_key_list_keeps_scroll_position_and_search_can_be_stopped(page, store, monkeypatch):
    store.put_many({f"/many/key-{number:03}": b"1" for number in range(150)})
    visit(page, "/many/")
    click(page, "More")
    page.get_by_role("link", name="key-120").click()
    entries = page.locator("#entries")
    top = entries.evaluate("list => list.scrollTop")
    assert top > 1_000
    editor(page).fill("2")
    save(page)
    expect(entries.locator("[aria-current]")).to_have_text("key-120")
    expect(entries).to_have_js_property("scrollTop", top)
    first_row = entries.locator("li").nth(int(re.search(r"row=(\d+)", page.url)[1]))
    for link_name, selector in (("Locks", "#held p"), ("All keys", "#entries a:text-is('/many/')")):
        page.get_by_role("link", name=link_name).click()
        expect(page.locator(selector)).to_be_visible()
        page.go_back()
        expect(first_row).to_be_in_viewport()
    page.reload()
    expect(first_row).to_be_in_viewport()
    assert abs(entries.evaluate("list => list.scrollTop") - top) <= first_row.bounding_box()["height"]

    monkeypatch.setattr(search, "SCAN_KEYS", 50)
    held_routes = []
    # Playwright cannot wrap a builtin.
    page.route("**/search?*start_id=2f*", lambda route: held_routes.append(route))  # noqa: PLW0108
    page.get_by_label("Search").fill("07")
    page.keyboard.press("Enter")
    expect(page.locator("#listed")).to_contain_text("1 found in the first 50 of 150 keys")
    click(page, "Stop")
    expect(page.get_by_role("button", name="More")).to_be_visible()
    page.unroute_all(behavior="ignoreErrors")
    click(page, "More")
    expect(page.locator("#listed")).to_contain_text("12 found in 150 keys")
    check_layouts(page, "search")


def test_unsaved_edits_need_confirmation_to_discard(page, store):
    for name in "ab":
        store.put(f"/edits/{name}", b"1")
    visit(page, "/edits/", "a")
    address = page.url
    editor(page).fill("2")
    for name in ("Locks", "Keys"):
        page.get_by_role("link", name=name, exact=True).click()
    dialog_types = []
    page.on("dialog", lambda dialog: (dialog_types.append(dialog.type), dialog.dismiss()))
    for navigate_away in (
        page.get_by_role("link", name="b", exact=True).click,
        page.get_by_role("link", name="All keys").click,
        lambda: click(page, "New key"),
        lambda: click(page, "Reload"),
        lambda: page.evaluate("() => { setTimeout(() => location.reload()); }"),
    ):
        with page.expect_event("dialog"):
            navigate_away()
        expect(page).to_have_url(address)
        expect(editor(page)).to_have_value("2")
    assert dialog_types == [*["confirm"] * 4, "beforeunload"]
    store.put("/edits/a", b"3")
    click(page, "Save")
    expect(page.get_by_role("alert")).to_contain_text("nothing was written")
    expect(editor(page)).to_have_value("2")
    assert store.get("/edits/a").raw == b"3"


def test_key_can_be_created_and_deleted(page, store):
    visit(page, "/fresh/")
    click(page, "New key")
    page.keyboard.type("greeting")
    editor(page).fill("hello world")
    page.keyboard.press("Control+s")
    click(page, "Save it anyway")
    expect(page.locator("#entries [aria-current]")).to_have_text("greeting")
    assert store.get("/fresh/greeting").raw == b"hello world"
    page.once("dialog", lambda dialog: dialog.accept())
    click(page, "Delete")
    expect(page.locator("#entries li")).to_have_count(0)
    assert store.get("/fresh/greeting") is None


def test_new_key_takes_ttl_and_can_be_cancelled(page, store):
    visit(page, "/expiring/")
    click(page, "New key")
    editor(page).fill("1")
    page.once("dialog", lambda dialog: dialog.accept())
    click(page, "Cancel")
    expect(page.locator("#record")).to_have_text("Select a key.")
    expect(page.get_by_role("button", name="New key")).to_be_focused()
    page.wait_for_url("**/#keys?prefix=/expiring/")

    page.keyboard.press("Enter")
    page.get_by_role("textbox", name="Key", exact=True).fill("/expiring/session")
    editor(page).fill('{"user": "ada"}')
    page.get_by_label("TTL").fill("soon")
    page.keyboard.press("Control+s")
    expect(page.get_by_role("alert")).to_contain_text("expected a positive duration")
    check_layouts(page, "new-key")
    page.get_by_label("TTL").fill("90m")
    save(page)
    expect(page.locator("#record")).to_contain_text("(TTL 90 min)")
    assert store.keys("/expiring/") == ["/expiring/session"]


def test_deleted_folder_is_counted_first_and_undone(page, store):
    store.put_many({f"/tenants/{name}": b"1" for name in ("acme/plan", "acme/quota", "globex/plan", MARKUP)})
    store.put_with_ttl("/tenants/acme/session", b"1", 3_600_000)
    visit(page, "/tenants/", "acme/plan")
    dialog, notices = page.get_by_role("dialog", name="Delete folder"), page.get_by_role("log")
    page.get_by_role("button", name="Delete folder").press("Enter")
    expect(dialog).to_contain_text("This deletes 5 keys with the prefix /tenants/")
    expect(dialog.get_by_role("button", name="Cancel")).to_be_focused()
    page.keyboard.press("Escape")
    expect(page.get_by_role("button", name="Delete folder")).to_be_focused()
    page.keyboard.press("Enter")
    expect(dialog).to_contain_text("1 key: attached to a lease or a TTL")
    check_layouts(page, "delete-preview")

    store.put("/tenants/initech/plan", b"1")
    click(page, "Delete 5 keys")
    expect(dialog).to_contain_text("Nothing was deleted")
    assert store.count("/tenants/") == 6
    click(page, "Delete 6 keys")
    expect(notices).to_contain_text("Deleted 6 keys in /tenants/.")
    expect(page.locator("#listed")).to_have_text("0 keys")
    expect(page.locator("#record")).to_contain_text("This key does not exist.")
    check_layouts(page, "delete-done")

    store.put("/tenants/acme/quota", b"2")
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(notices).to_contain_text("Restored 5 of 6 keys")
    expect(notices.locator("summary")).to_contain_text(["another client has written"])
    expect(page.locator(".versions button").first).to_contain_text("current")
    notices.locator("summary").first.click()
    check_layouts(page, "undo-done")
    assert [record.raw for record in store.get_prefix("/tenants/acme/")] == [b"1", b"2", b"1"]
    assert page.locator("img").count() == 0


def test_undo_survives_a_reload_and_asks_for_an_unknown_ttl(page, store):
    lease, notices = store.lease_grant(3_600_000), page.get_by_role("log")
    store.put("/workers/a", b"1", lease=lease)
    store.put_with_ttl("/workers/b", b"1", 3_600_000)
    visit(page, "/workers/")
    click(page, "Delete folder")
    click(page, "Delete 2 keys")
    expect(notices).to_contain_text("Deleted 2 keys")
    store.lease_revoke(lease)
    page.reload()
    click(page, "Undo")
    expect(notices).to_contain_text("Restored 1 of 2 keys")
    page.once("dialog", lambda dialog: dialog.accept("5m"))
    click(page, "Enter a TTL")
    expect(notices).to_contain_text("Restored 2 of 2 keys")
    assert store.lease_time_to_live(store.get("/workers/a").lease).ttl_ms == 300_000
    page.reload()
    expect(page.locator("#listed")).to_have_text("2 keys")
    expect(notices).to_be_empty()


def test_deleted_key_with_a_ttl_is_restored_with_a_new_one(page, store):
    store.put_with_ttl("/sessions/a", b"1", 3_600_000)
    visit(page, "/sessions/", "a")
    page.once("dialog", lambda dialog: dialog.accept())
    click(page, "Delete")
    expect(page.get_by_role("alert")).to_have_text("Deleted.")

    def answer(dialog):
        dialog.accept("5m")

    page.on("dialog", answer)
    click(page, "Restore this version")
    expect(page.get_by_role("alert")).to_have_text("Restored.")
    page.remove_listener("dialog", answer)
    assert store.lease_time_to_live(store.get("/sessions/a").lease).ttl_ms == 300_000


def test_undo_stopped_by_quota_is_announced_and_resumed(page, store):
    store.put_many({f"/blobs/{number}": bytes(500_000) for number in range(8)})
    quota, notices, held_requests = store.quota(consistency="linearizable"), page.get_by_role("log"), []
    store.set_quota(quota["state_bytes"] + 1_000_000)
    try:
        visit(page, "/blobs/")
        click(page, "Delete folder")
        expect(page.get_by_role("dialog")).to_contain_text("Undo may need a higher quota")
        click(page, "Delete 8 keys")
        page.route("**/undo_delete*", lambda route, _: held_requests.append(route), times=1)
        click(page, "Undo")
        expect(notices).to_contain_text("Restoring 8 keys in /blobs/")
        click(page, "Dismiss")
        until(lambda: page.title() and held_requests, "the request")
        held_requests[0].continue_()
        expect(notices).to_contain_text("Do not compact the history")
        check_layouts(page, "undo-stopped", may_scroll=True)
    finally:
        store.set_quota(quota["quota_bytes"])
    click(page, "Undo")
    expect(notices).to_contain_text("Restored 8 of 8 keys in /blobs/.")
    expect(notices).not_to_contain_text("not restored")
    assert store.delete_prefix("/blobs/") == 8


def test_exported_folder_is_imported_after_preview(page, store, tmp_path):
    values = {b"/flags/beta": b'{"enabled": false}', b"/flags/motd": b"hello\r\n", b"/flags/\xff": b"\0\xfe"}
    store.put_many(values)
    store.put_with_ttl("/flags/canary", b"1", 3_600_000)
    visit(page, "/flags/")
    with page.expect_download() as download:
        click(page, "Export")
    file = tmp_path / download.value.suggested_filename
    download.value.save_as(file)
    expect(page.get_by_role("log")).to_contain_text("Exported 4 keys to flags.json.")
    click(page, "Dismiss")
    store.put("/flags/beta", MARKUP.encode())
    store.delete(b"/flags/\xff")

    def choose(path):
        with page.expect_file_chooser() as chooser:
            click(page, "Import")
        chooser.value.set_files(path)

    dialog, invalid_file = page.get_by_role("dialog"), tmp_path / "invalid.json"
    for size, cause in ((0, "invalid.json is empty"), (MAX_FILE_BYTES + 1, "limit of 64 MiB")):
        with invalid_file.open("wb") as content:
            content.truncate(size)
        choose(invalid_file)
        expect(dialog.get_by_role("alert")).to_contain_text(cause)
        click(page, "Close")
    choose(file)
    expect(dialog.locator("tbody td")).to_have_text(["/flags/beta", MARKUP, '{"enabled": false}'])
    check_layouts(page, "import-preview")
    click(page, "Import 2 keys")
    expect(page.get_by_role("log")).to_contain_text("Imported flags.json: 1 new, 1 overwritten, 2 unchanged.")
    expect(page.locator("#listed")).to_have_text("4 keys")
    check_layouts(page, "import-done")
    assert {key: store.get(key).raw for key in values} == values


def test_leases_are_listed_with_links_to_their_keys(page, store):
    small, large, _ = (store.lease_grant(ttl_ms) for ttl_ms in (900_000, 3_600_000, 1_800_000))
    store.put_many({"/brokers/b1/address": b"1", f"/brokers/b1/{MARKUP}": b"1"}, lease=small)
    store.put_many({f"/workers/{number:02}": b"1" for number in range(12)}, lease=large)
    page.get_by_role("link", name="Leases").click()
    expect(page.get_by_role("row").filter(has_text="/brokers/b1/address")).to_contain_text(MARKUP)
    check_layouts(page, "leases", may_scroll=True)
    page.get_by_role("link", name="Show 12 keys").click()
    page.get_by_role("link", name="/workers/11").click()
    page.locator("#record").get_by_role("link", name=str(large)).click()
    expect(page.get_by_label("Lease ID")).to_have_value(str(large))
    expect(page.locator("#leases tbody tr")).to_have_count(1)
    store.lease_revoke(large)
    page.get_by_label("Lease ID").press("Enter")
    expect(page.locator("#leases")).to_contain_text("has expired")


@pytest.mark.parametrize("has_clipboard_api", [True, False], ids=["secure-context", "plain-http"])
def test_copy_buttons_copy_stored_text(isolated_page, store, has_clipboard_api):
    page = isolated_page
    store.put("/copy/grüße", b'{"a":1}\r\n')
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    visit(page, "/copy/", "grüße")
    page.clock.install(time=0)
    page.clock.pause_at(3_600)
    page.evaluate("() => { window.clipboard = navigator.clipboard; }")
    if not has_clipboard_api:
        page.evaluate("() => delete Navigator.prototype.clipboard")
    for label, text in (("Copy key", "/copy/grüße"), ("Copy value", '{"a":1}\r\n')):
        click(page, label)
        expect(page.get_by_role("button", name="Copied")).to_have_count(1)
        assert page.evaluate("() => clipboard.readText()") == text
        page.clock.run_for(5_000)
        expect(page.get_by_role("button", name=label)).to_be_focused()


def test_yaml_is_highlighted_and_saved_unchanged(page, store):
    stored = YAML.replace("\n", "\r\n")
    store.put("/deploy/gateway", stored.encode())
    visit(page, "/deploy/", "gateway")
    names = ["name", "replicas", "tls", "labels", "tier", '"zone"', "routes", "path", "script", "timeout", "banner"]
    expect(page.locator(".painted .t-name")).to_have_text(names)
    expect(page.locator(".painted .t-number")).to_have_text(["3", "2.5"])
    expect(page.locator(".painted .t-comment")).to_have_text(["# The public gateway", "# one per zone"])
    assert page.locator(".painted").text_content() == YAML + "\n"
    assert page.locator("img").count() == 0
    check_layouts(page, "yaml")
    retype(page, "3", "5")
    expect(page.locator(".painted .t-number")).to_have_text(["5", "2.5"])
    save(page)
    assert store.get("/deploy/gateway").raw.decode() == stored.replace("3", "5")


def test_yaml_tokens_add_up_to_random_and_repetitive_text(script_page):
    rng, fragments = random.Random(1), [*"-?:,[]{}#&*!|>'\"\\ \t\n\n1a.e😀\u2028", ": ", "- ", "---", "''"]
    texts = ["".join(rng.choices(fragments, k=rng.randint(0, 40))) for _ in range(2_000)]
    # Scanning one of these lines in quadratic time would exceed the timeout of the test.
    long_lines = [["a", " "], ["", "1"], ["", "'"], ['"', "\\"], ["", "["], ["", "- "], ["", "a:"], ["", "a: "]]
    changed_texts = """async ([texts, longLines]) => {
      const {INITIAL_STATE, isYaml, scanYamlLine} = await import("./yaml.js");
      texts.push(...longLines.map(([start, unit]) => start + unit.repeat(6e5 / unit.length) + "x"));
      return texts.filter(text => {
        isYaml(text, "");
        let state = INITIAL_STATE, tokens;
        return text.split("\\n").some(line => {
          ({tokens, state} = scanYamlLine(line, state));
          return tokens.map(token => token[1]).join("") !== line;
        });
      });
    }"""
    assert script_page.evaluate(changed_texts, [texts, long_lines]) == []
    detect = "async cases => { const {isYaml} = await import('./yaml.js'); return cases.map(c => isYaml(...c)); }"
    cases = [["a: 1", "/a.yml"], ["---\na", ""], ["a:\n  - 1", ""], ["Error: no\nsuch file", ""], ["a=1\nb=2", ""]]
    assert script_page.evaluate(detect, cases) == [True, True, True, False, False]


def test_typed_prefix_is_no_folder_to_delete(page, store):
    store.put_many({"/topics/a": b"1", "/topics_archive/b": b"1"})
    visit(page, "/topics")
    expect(page.locator("#folder-actions button")).to_have_text(["Export", "Import"])
    page.get_by_role("link", name="topics/").click()
    click(page, "Delete folder")
    click(page, "Delete 1 key")
    expect(page.get_by_role("log")).to_contain_text("Deleted 1 key")
    assert store.keys("/topics") == ["/topics_archive/b"]


def test_search_in_values_and_history_survive_reload_and_back(page, store):
    old_revision = store.put("/hosts/a", b'"db-7, old"').revision
    store.put_many({"/hosts/a": b'{"host": "DB-7.example"}', "/hosts/db-7": b"1"})
    visit(page, "/hosts/")
    page.get_by_label("Search").fill("db-7")
    page.get_by_label("In values").check()
    page.locator("#entries .excerpt").click()
    click(page, "History")
    page.locator(".versions button").last.click()

    def go_away_and_back():
        page.get_by_role("link", name="All keys").click()
        expect(page.locator("#record")).to_have_text("Select a key.")
        page.go_back()

    for leave in (page.reload, go_away_and_back):
        leave()
        expect(page.locator("#entries a")).to_have_text(['a{"host": "DB-7.example"}'])
        expect(page.get_by_label("In values")).to_be_checked()
        expect(page.locator(".versions [aria-current]")).to_contain_text(f"Revision {old_revision}")


def test_changes_list_a_large_revision_and_link_to_the_current_value(page, store):
    store.put_many({f"/mass/{number:03}": b"1" for number in range(140)})
    visit(page, "/mass/", "000")
    editor(page).wait_for()
    page.goto(f"{page.url.partition('#')[0]}#changes?prefix=/mass/")
    expect(page.locator("#following")).to_have_text("The latest 100 changes.")
    deletes = page.locator("#events .problem")
    store.txn(when().then(Keys("/mass/100", "/mass/140").delete()))
    expect(deletes).to_have_count(40)

    store.txn(when().then(*(Key(f"/mass/{number:03}").put(b"2") for number in range(120))))
    expect(page.locator("#following")).to_contain_text("has 20 more.")
    click(page, "Show older changes")
    expect(deletes).to_have_count(40)
    expect(page.locator("#events tbody tr")).to_have_count(200)

    store.put("/mass/000", b"3")
    page.get_by_role("link", name="/mass/000").first.click()
    expect(editor(page)).to_have_value("3")


def test_selection_pauses_updates_with_a_notice(page, store):
    store.put("/selected/a", b"1")
    visit(page, "/selected/")
    page.get_by_role("link", name="a", exact=True).select_text()
    store.put("/selected/b", b"1")
    expect(page.locator("#freshness")).to_contain_text(re.compile(r"Paused: text is selected\. .* \d+ s ago"))
    assert page.evaluate("() => String(getSelection())") == "a"
    page.evaluate("() => getSelection().empty()")
    expect(page.locator("#entries a")).to_have_text(["a", "b"])
    expect(page.locator("#freshness")).to_be_hidden()


@pytest.mark.parametrize("is_noticed", [False, True])
def test_expired_key_is_saved_only_with_a_chosen_ttl(page, store, is_noticed):
    key = f"/expired/{is_noticed}"
    store.put_with_ttl(key, b"1", 3_600_000)
    visit(page, "/expired/", str(is_noticed))
    editor(page).fill("2")
    # The same value changes only the TTL.
    store.put_with_ttl(key, b"1", 100)
    until(lambda: store.get(key) is None, "the expiry")
    if not is_noticed:
        click(page, "Save")
    expect(page.locator(".details")).to_contain_text("This key has expired.")
    click(page, "Save")
    expect(page.get_by_role("alert")).to_contain_text("This key has expired. Enter a new TTL")
    assert store.get(key) is None
    page.keyboard.type("5m" if is_noticed else "none")
    save(page)
    assert (store.get(key).raw, bool(store.get(key).lease)) == (b"2", is_noticed)


def test_page_checks_a_write_whose_response_is_lost(page, store):
    def lose(operation, is_applied, meanwhile=lambda: None):
        def handle(route):
            if is_applied:
                route.fetch()
            meanwhile()
            route.abort()

        page.route(f"**/{operation}?*", handle, times=1)

    alert = page.get_by_role("alert")
    page.on("dialog", lambda dialog: dialog.accept())
    visit(page, "/lost/")
    click(page, "New key")
    page.keyboard.type("a")
    editor(page).fill("1")
    lose("put", is_applied=True)
    click(page, "Save")
    expect(alert).to_contain_text("Saved. The response was lost")

    editor(page).fill("2")
    lose("put", is_applied=False)
    click(page, "Save")
    expect(alert).to_contain_text("nothing was written so far")
    lose("put", is_applied=True, meanwhile=lambda: store.put("/lost/a", b"3"))
    click(page, "Save")
    expect(alert).to_contain_text("another client has changed the key")
    expect(editor(page)).to_have_value("2")

    click(page, "Reload")
    expect(editor(page)).to_have_value("3")
    lose("delete", is_applied=True)
    click(page, "Delete")
    expect(alert).to_contain_text("Deleted. The response was lost")
    assert store.get("/lost/a") is None


def test_links_are_readable(page, store):
    store.put("/links/a b&c", b"1")
    visit(page, "/links/", "a b&c")
    base, _, fragment = page.url.partition("#")
    assert fragment == "keys?key=/links/a%20b%26c"
    expect(page.locator("#entries [aria-current]")).to_have_attribute("href", f"#{fragment}")
    page.goto(f"{base}#changes?prefix=/links/")
    expect(page.get_by_label("Watch prefix")).to_have_value("/links/")
    store.put("/links/100%+ü", b"2")
    page.goto(f"{base}#keys?key=/links/100%+ü")
    expect(editor(page)).to_have_value("2")

    rng, fragments = random.Random(1), [bytes([byte]) for byte in range(256)] + [b"/", b"%41", b"&new", b"new"] * 30
    routes = [[b"".join(rng.choices(fragments, k=rng.randint(0, 5))).hex() for _ in "ab"] for _ in range(1_000)]
    routes += [["", "new"], ["2f612f", "new"]]
    round_trip = """async routes => {
      const {keysHref, parseRoute} = await import("./route.js");
      return routes.map(route => parseRoute(new URL(keysHref(...route), location).hash)).map(r => [r.folder, r.key]);
    }"""
    assert page.evaluate(round_trip, routes) == routes


def test_edits_after_a_lost_response_are_kept(page, store):
    store.put("/late/a", b"1")
    visit(page, "/late/", "a")
    editor(page).fill("2")
    page.route("**/key?*", lambda route: route.abort())
    page.route("**/put?*", lambda route: (route.fetch(), route.abort()), times=1)
    click(page, "Save")
    expect(page.get_by_role("alert")).to_contain_text("The response was lost")
    editor(page).fill("3")
    page.unroute("**/key?*")
    expect(page.get_by_role("alert")).to_contain_text("Saved. The response was lost")
    expect(editor(page)).to_have_value("3")
    expect(page.locator("#record")).to_contain_text("Unsaved edits")
    save(page)
    assert store.get("/late/a").raw == b"3"


def test_comparison_stays_in_place_while_its_key_changes(page, store):
    for value in (b"1", b"2", b"3"):
        store.put("/compared/a", value)
    visit(page, "/compared/", "a")
    click(page, "History")
    base = page.get_by_label("Compare with")
    base.focus()
    base.select_option(index=2)
    expect(page.locator(".diff .removed mark")).to_have_text("1")
    box = base.bounding_box()
    store.put("/compared/a", b"4")
    expect(page.locator("#freshness")).to_contain_text("Paused: the comparison has the focus")
    expect(page.locator(".diff .removed mark")).to_have_text("1")
    assert base.bounding_box() == box
    check_layouts(page, "paused")
    base.blur()
    expect(page.locator(".versions button")).to_have_count(4)
