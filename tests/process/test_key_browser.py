"""The key browser of the web UI in a real browser.

Set UI_SCREENSHOTS to a directory to keep a screenshot of each view.
"""

import json
import os
import random
import shutil
import threading
from pathlib import Path

import pytest
from playwright.sync_api import expect, sync_playwright
from real_node import embedded_node

from danube_raft import MetadataStore
from danube_raft_cli.ui import search
from danube_raft_cli.ui.api import UiApi
from danube_raft_cli.ui.server import UiServer

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
WIDE, NARROW = {"width": 1280, "height": 800}, {"width": 360, "height": 720}
SERVICES = [
    {"name": f"service-{n}", "port": 8000 + n, "tls": n % 3 == 0, "owner": None, "zones": ["eu-1", "eu-2"]}
    for n in range(4_267)
]
LARGE_JSON = json.dumps({"id": 12345678901234567890, "services": SERVICES}, separators=(",", ":")).encode()

pytestmark = [
    pytest.mark.process,
    pytest.mark.timeout(600, method="signal"),
    pytest.mark.skipif(not CHROMIUM, reason="Chromium is not installed"),
]


@pytest.fixture(scope="module")
def web_ui(tmp_path_factory):
    with (
        embedded_node(tmp_path_factory.mktemp("browser") / "data") as node,
        MetadataStore(node.endpoint, raw=True) as store,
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
    expect.set_options(timeout=30_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        yield browser


@pytest.fixture
def page(browser, web_ui):
    errors = []
    with browser.new_page(viewport=WIDE) as page:
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda message: "Content Security" in message.text and errors.append(message.text))
        page.goto(web_ui[1])
        yield page
    assert not errors


def visit(page, folder, name=""):
    key = (folder + name).encode().hex() if name else ""
    page.goto(f"{page.url.partition('#')[0]}#keys/{folder.encode().hex()}/{key}")
    expect(page.locator("#record")).to_contain_text(folder + name if name else "Select a key.")


def editor(page):
    return page.get_by_role("textbox", name="Value")


def click(page, name):
    page.get_by_role("button", name=name, exact=True).click()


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


def check_layouts(page, name):
    """The view fits a wide light window and a narrow dark one without scrolling the document."""
    overflow = """async () => {
      for (const _ of [1, 2]) await new Promise(requestAnimationFrame);
      return [document.documentElement.scrollWidth - innerWidth, document.documentElement.scrollHeight - innerHeight];
    }"""
    for suffix, size, scheme in (("-narrow", NARROW, "dark"), ("-dark", WIDE, "dark"), ("", WIDE, "light")):
        page.set_viewport_size(size)
        page.emulate_media(color_scheme=scheme)
        assert page.evaluate(overflow) == [0, 0]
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
    save(page)
    edited = LARGE_JSON.replace(b'"port":8002', b'"port":443,"path":"/v2"').replace(b"service-4000", b"gateway")
    assert store.get("/config/services").raw == edited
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


def test_saving_changes_only_the_edited_bytes(page, store):
    irregular_json = '\ufeff { "z" :1.10,\r\n\t"a":  "\\u00e4\\/",  "a" : 1e400 , "n":[ ] }\r\n'
    pretty = '{\r\n\t"a": 1,\r\n\t"b": 2\r\n}'
    for number, (stored, old, new, expected) in enumerate([
        (irregular_json, "1.10", "2.50", irregular_json.replace("1.10", "2.50")),
        (irregular_json, "1e400", "{}", irregular_json.replace("1e400", "{}")),
        (pretty, "2", '2, "c": [3]', pretty.replace("2", '2,\r\n\t"c": [\r\n\t\t3\r\n\t]')),
        (pretty, '1,\n  "b": 2', "1", '{\r\n\t"a": 1\r\n}'),
        ("a=1\r\nb=2\nc=3\rd=4\r\n", "2", "5", "a=1\r\nb=5\nc=3\rd=4\r\n"),
        ("\r\na=1\r\nb=2", "1", "1\nc=3", "\r\na=1\r\nc=3\r\nb=2"),
    ]):  # fmt: skip
        store.put(f"/exact/{number}", stored.encode())
        visit(page, "/exact/", str(number))
        retype(page, old, new)
        save(page)
        assert store.get(f"/exact/{number}").raw.decode() == expected


def test_json_uses_compact_layout_only_if_it_exceeds_max_line_count(page):
    value = {"empty": [], "point": {"x": [1, 2]}, "numbers": list(range(100)), "last": "a, [b"}
    formats = """async text => {
      const {formatJson} = await import("./layout.js");
      return [formatJson(text, 200), formatJson(text, 50)];
    }"""
    expanded, dense = page.evaluate(formats, json.dumps(value))
    assert expanded == json.dumps(value, indent=2)
    assert json.loads(dense) == value
    assert '\n  "point": {"x": [1, 2]},\n  "numbers": [\n    0, 1, 2,' in dense
    assert max(map(len, dense.split("\n"))) <= 101


def test_random_edits_of_irregular_json_keep_all_whitespace(page):
    rng, cases = random.Random(1), []
    for _ in range(300):
        old = [rng.choice(["1", "1.0", '"a, b"', "[ ]", '{"a" :1}']) for _ in range(rng.randint(1, 12))]
        gaps = [rng.choices(["", " ", "\r\n", "\t "], k=2) for _ in old]
        new = [
            str(100 + index) if rng.random() < 0.2 and item[0] not in "[{" else item for index, item in enumerate(old)
        ]
        stored, expected = (
            "[" + ",".join(item.join(gap) for item, gap in zip(items, gaps, strict=True)) + "]" for items in (old, new)
        )
        cases.append((stored, expected))
    merge = """async cases => {
      const {formatJson, mergeJson} = await import("./layout.js");
      return cases.map(([stored, wanted]) => mergeJson(stored, formatJson(wanted)));
    }"""
    assert page.evaluate(merge, cases) == [expected for _, expected in cases]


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
    page.on("dialog", lambda dialog: dialog.accept())
    store.put("/gone/note", b"newer")
    click(page, "Restore this version")
    expect(page.get_by_role("alert")).to_contain_text("already exists")
    assert store.get("/gone/note").raw == b"newer"
    store.delete("/gone/note")
    click(page, "Restore this version")
    expect(page.get_by_role("alert")).to_have_text("Restored.")
    assert b"xtwoy" in store.get("/gone/note").raw


def test_key_list_keeps_scroll_position_and_search_can_be_stopped(page, store, monkeypatch):
    for number in range(150):
        store.put(f"/many/key-{number:03}", b"1")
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
    for link_name, selector in (("Locks", "#held p"), ("All keys", "#entries a:text-is('/many/')")):
        page.get_by_role("link", name=link_name).click()
        expect(page.locator(selector)).to_be_visible()
        page.go_back()
        expect(entries).to_have_js_property("scrollTop", top)

    monkeypatch.setattr(search, "SCAN_KEYS", 50)
    held_routes = []
    # Playwright cannot wrap a builtin.
    page.route("**/search?*start_id=2f*", lambda route: held_routes.append(route))  # noqa: PLW0108
    page.get_by_label("Search key names").fill("07")
    page.keyboard.press("Enter")
    expect(page.locator("#listed")).to_contain_text("1 found in the first 50 keys")
    click(page, "Stop")
    expect(page.get_by_role("button", name="More")).to_be_visible()
    page.unroute_all(behavior="ignoreErrors")
    click(page, "More")
    expect(page.locator("#listed")).to_have_text("12 found in 150 keys")
    visit(page, "/many/")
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
    page.get_by_role("textbox", name="Key", exact=True).fill("/fresh/greeting")
    editor(page).fill("hello world")
    page.keyboard.press("Control+s")
    click(page, "Save it anyway")
    expect(page.locator("#entries [aria-current]")).to_have_text("greeting")
    assert store.get("/fresh/greeting").raw == b"hello world"
    page.once("dialog", lambda dialog: dialog.accept())
    click(page, "Delete")
    expect(page.locator("#entries li")).to_have_text(["greetingdeleted"])
    assert store.get("/fresh/greeting") is None
