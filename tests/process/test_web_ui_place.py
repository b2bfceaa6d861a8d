"""The web UI keeps the reader's place: the focus, the filters, the scroll position and the browser's history."""

import random

import pytest

from danube_raft import MetadataStore
from tests.support.host.browser import expect, launch_browser
from tests.support.host.web_ui import click, editor, follow_link, open_tab, serve_web_ui
from tests.support.nodes.real_node import embedded_node, until

HOUR_MS = 3_600_000

pytestmark = [
    pytest.mark.process,
    pytest.mark.timeout(600, method="signal"),
    pytest.mark.needs_tools("chromium"),
]


@pytest.fixture(scope="module")
def store(node):
    with MetadataStore(node.endpoint, timeout_ms=60_000) as store:
        yield store


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with embedded_node(tmp_path_factory.mktemp("place") / "data") as node:
        yield node


@pytest.fixture(scope="module")
def address(node):
    with serve_web_ui([node.endpoint]) as address:
        yield address


@pytest.fixture(scope="module")
def browser():
    with launch_browser() as browser:
        yield browser


@pytest.fixture
def page(browser):
    with open_tab(browser) as page:
        yield page


def test_refresh_keeps_the_focus_on_one_of_several_equal_links(page, address, store):
    lease = store.lease_grant(HOUR_MS)
    for name in "bc":
        store.try_lock(f"/focus/{name}", lease)
    page.goto(f"{address}#locks")
    last_link = page.get_by_role("link", name=str(lease), exact=True).last
    last_link.focus()
    store.try_lock("/focus/a", lease)
    expect(page.locator("#held tbody tr")).to_have_count(3)
    expect(last_link).to_be_focused()


def test_refresh_keeps_the_focus_on_a_key_of_a_lease(page, address, store):
    lease = store.lease_grant(HOUR_MS)
    store.put("/attached/b", 1, lease=lease)
    page.goto(f"{address}#leases?lease={lease}")
    link = page.get_by_role("link", name="/attached/b")
    link.focus()
    store.put("/attached/a", 1, lease=lease)
    expect(page.get_by_role("link", name="/attached/a")).to_be_visible()
    expect(link).to_be_focused()


def test_change_of_the_open_key_keeps_the_focus(page, address, store):
    first_revision = store.put("/focus/key", 1).revision
    page.goto(f"{address}#keys?key=/focus/key")
    copy_button = page.get_by_role("button", name="Copy key")
    copy_button.focus()
    store.put("/focus/key", 2)
    expect(editor(page)).to_have_value("2")
    expect(copy_button).to_be_focused()

    click(page, "History")
    version = page.get_by_role("button", name=f"Revision {first_revision} ")
    version.click()
    store.put("/focus/key", 3)
    expect(page.locator(".versions button")).to_have_count(3)
    expect(version).to_be_focused()


def test_refresh_during_a_click_does_not_swallow_it(page, address, store):
    store.put("/click/b", 1)
    page.goto(f"{address}#keys?prefix=/click/")
    page.get_by_role("link", name="b", exact=True).hover()
    with page.expect_response(lambda response: "/folder?" in response.url and "/click/a" in response.text()):
        page.mouse.down()
        store.put("/click/a", 1)
    page.evaluate("async () => { for (const _ of [1, 2, 3]) await new Promise(requestAnimationFrame); }")
    page.mouse.up()
    expect(page.locator("#record h2")).to_have_text("/click/b")
    expect(page.locator("#entries a")).to_have_text(["a", "b"])


def test_patched_list_equals_a_new_one_and_keeps_the_focused_link(page, address):
    rng = random.Random(1)
    steps = [[[name, rng.randrange(3)] for name in rng.sample("abcdefgh", rng.randint(0, 8))] for _ in range(500)]
    find_faults = """async steps => {
      const {h} = await import("./dom.js"), {refreshChildren} = await import("./patch.js");
      const render = rows =>
        rows.map(([name, n]) => h("li", {class: n > 0 && `c${n}`}, h("a", {href: name}, n), n > 1 && h("b")));
      const list = document.body.appendChild(h("ul"));
      return steps.filter((rows, step) => {
        const link = list.children[step % 4]?.firstChild;
        link?.focus();
        refreshChildren(list, render(rows));
        const mustKeepFocus = link && rows.some(([name]) => name === link.getAttribute("href"));
        return !list.isEqualNode(h("ul", {}, render(rows))) || (mustKeepFocus && document.activeElement !== link);
      });
    }"""
    page.goto(f"{address}dom.js")
    assert page.evaluate(find_faults, steps) == []


def test_search_and_filter_survive_another_prefix_and_a_new_key(page, address, store):
    store.put_many({f"/find/{folder}/{name}": 1 for folder in "ab" for name in ("needle", "hay", "old-needle")})
    store.delete("/find/b/old-needle")
    page.goto(f"{address}#keys?prefix=/find/a/")
    entries, search, prefix = page.locator("#entries a"), page.get_by_label("Search"), page.locator("#find-prefix")
    search.fill("needle ")
    search.press("Enter")
    expect(entries).to_have_text(["needle", "old-needle"])
    prefix.fill("/find/b/ ")
    prefix.press("Enter")
    expect(entries).to_have_text(["needle"])
    page.get_by_label("Deleted keys").check()
    follow_link(page, "/find/")

    def expect_filters():
        expect(search).to_have_value("needle")
        expect(page.get_by_label("Deleted keys")).to_be_checked()
        expect(entries).to_have_text(["b/old-needle"])

    for button in ("Cancel", "Save"):
        expect_filters()
        click(page, "New key")
        expect_filters()
        if button == "Save":
            page.keyboard.type("c/new")
            editor(page).fill("1")
        click(page, button)
    page.wait_for_url("**key=/find/c/new*")
    expect_filters()


def test_back_returns_to_the_same_rows_of_changes(page, address, store):
    for number in range(150):
        store.put(f"/rows/{number:03}", 1)
    page.goto(f"{address}#changes?prefix=/rows/")
    click(page, "Show older changes")
    link = page.get_by_role("link", name="/rows/020")
    link.focus()
    box = link.bounding_box()
    link.click()
    expect(editor(page)).to_have_value("1")
    store.put("/rows/newer", 1)
    page.go_back()
    expect(link).to_be_focused()
    expect(page.locator("#freshness")).to_contain_text("Paused")
    assert link.bounding_box() == box
    click(page, "Resume")
    expect(page.locator("#events a").first).to_have_text("/rows/newer")

    # This poll arrives during a click, and has more changes than a page.
    link = page.get_by_role("link", name="/rows/149")
    link.hover()
    with page.expect_response(lambda response: "/changes?" in response.url and "/rows/burst" in response.text()):
        page.mouse.down()
        store.put_many({f"/rows/burst/{number}": 1 for number in range(120)})
    page.mouse.up()
    expect(page.locator("#record h2")).to_have_text("/rows/149")
    with page.expect_response("**/key?*"):
        store.put("/rows/149", 2)
    page.go_back()
    expect(link).to_be_focused()

    follow_link(page, "Locks")
    follow_link(page, "Changes")
    expect(page.get_by_label("Watch prefix")).to_have_value("/rows/")
    store.put("/rows/newest", 1)
    expect(page.locator("#events a").first).to_have_text("/rows/newest")


def test_back_returns_to_the_same_rows_of_leases(page, address, store):
    last_lease = [store.lease_grant(HOUR_MS) for _ in range(40)][-1]
    page.goto(f"{address}#leases")
    link = page.get_by_role("link", name=str(last_lease), exact=True)
    link.click()
    expect(page.locator("#leases tbody tr")).to_have_count(1)
    page.go_back()
    expect(page.get_by_text("leases, refreshed every")).not_to_be_in_viewport()
    expect(link).to_be_in_viewport()


def test_cancelled_navigation_keeps_all_history_entries(page, address, store):
    store.put_many({f"/trail/{name}": 1 for name in "abcd"})
    page.goto(f"{address}#keys?prefix=/trail/")
    heading = page.locator("#record h2")
    for name in "abc":
        follow_link(page, name)
        expect(heading).to_have_text(f"/trail/{name}")
    page.go_back()
    expect(heading).to_have_text("/trail/b")

    editor(page).fill("2")
    page.on("dialog", lambda dialog: dialog.dismiss())
    for script in ("history.back()", "history.forward()", "document.querySelector('[href$=\"/d\"]').click()"):
        with page.expect_event("dialog"):
            page.evaluate(f"() => {{ setTimeout(() => {script}); }}")
        page.wait_for_function("() => location.hash.endsWith('/trail/b')")
        expect(editor(page)).to_have_value("2")

    editor(page).fill("1")
    for step, name in ((page.go_back, "a"), (page.go_forward, "b"), (page.go_forward, "c")):
        step()
        expect(heading).to_have_text(f"/trail/{name}")


def test_message_ends_when_its_key_changes(page, address, store):
    store.put_with_ttl("/messages/a", 1, HOUR_MS)
    page.goto(f"{address}#keys?key=/messages/a")
    alert = page.get_by_role("alert")
    editor(page).fill("2")
    click(page, "Save")
    expect(alert).to_have_text("Saved.")
    store.put_with_ttl("/messages/a", 2, 1)
    until(lambda: store.get("/messages/a") is None, "the expiry")
    expect(page.locator(".details")).to_contain_text("This key has expired.")
    assert alert.all_inner_texts() in ([], [""])

    click(page, "Save")
    expect(alert).to_contain_text("Enter a new TTL")
    store.put("/messages/a", 3)
    expect(editor(page)).to_have_value("3")
    assert alert.all_inner_texts() in ([], [""])


def test_failure_of_a_write_outlasts_changes_of_a_busy_key(page, address, store):
    store.put("/messages/busy", 1)
    page.goto(f"{address}#keys?key=/messages/busy")
    page.on("dialog", lambda dialog: (store.put("/messages/busy", 2), dialog.accept()))
    click(page, "Delete")
    expect(editor(page)).to_have_value("2")
    store.put("/messages/busy", 3)
    expect(editor(page)).to_have_value("3")
    expect(page.get_by_role("alert")).to_contain_text("nothing was written")


def test_banners_leave_the_tabs_in_a_narrow_window(page, address):
    def add_findings(route):
        finding = {"check": "nodes", "level": "problem", "text": "is not responding " * 6, "step": "start it " * 15}
        route.fulfill(json=route.fetch().json() | {"checks": [finding] * 10})

    page.set_viewport_size({"width": 360, "height": 640})
    page.route("**/cluster?*", add_findings)
    page.goto(address)
    expect(page.locator("#verdict")).to_have_text("10 problems")
    tabs, findings = page.get_by_role("navigation"), page.locator("#findings")
    assert tabs.bounding_box()["y"] < 250
    assert page.evaluate("() => document.documentElement.scrollWidth") == 360

    page.get_by_text("10 findings").click()
    with page.expect_response("**/cluster?*"):
        expect(findings).to_be_visible()
    expect(tabs).to_be_in_viewport(ratio=1)
    page.get_by_text("10 findings").click()
    expect(findings).to_be_hidden()
    page.unroute_all(behavior="ignoreErrors")
