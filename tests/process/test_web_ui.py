"""The web UI in a real browser, against a real cluster with authentication enabled."""

import os
import re
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from danube_raft.wire import features
from danube_raft_cli.timestamps import parse_time_ms
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.host.browser import expect, launch_browser
from tests.support.host.web_ui import editor
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import WAIT_S, until
from tests.support.nodes.warm_cli import WarmProcess

MARKUP = "<img src=x onerror=document.write(1)><script>alert(1)<script>"

pytestmark = [
    pytest.mark.process,
    pytest.mark.timeout(600, method="signal"),
    pytest.mark.needs_tools("chromium"),
]


@contextmanager
def open_web_ui(browser, cluster, key_file, **options):
    """Open the web UI with this access key. It must raise no errors and load nothing from other origins."""
    command = [sys.executable, "-m", "danube_raft_cli", "ui", "--no-browser", "--key-file", key_file]
    with ExitStack() as stack:
        ui = stack.enter_context(
            WarmProcess([*command, "--endpoints", cluster.endpoints[0]], stdout=subprocess.PIPE, text=True)
        )
        stack.callback(ui.kill)
        address, errors = ui.stdout.readline().strip(), []
        page = stack.enter_context(browser.new_page(timezone_id="America/St_Johns", **options))
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda message: "Content Security" in message.text and errors.append(message.text))
        page.on("request", lambda request: request.url.startswith(address) or errors.append(request.url))
        page.goto(address)
        yield page
        assert not errors
        ui.terminate()
        assert ui.wait(WAIT_S) == 0
        expect(page.locator("#findings")).to_contain_text("danube-raft ui is not responding")


def follow_links(page, *links):
    """Follow the links with the keyboard."""
    for name in links:
        page.get_by_role("link", name=name, exact=True).press("Enter")


def fits_viewport(page):
    return page.evaluate("() => document.documentElement.scrollWidth <= document.documentElement.clientWidth")


def check_as_admin(page, cluster, store):
    expect(page.locator("#nodes tbody tr")).to_have_count(3)
    expect(page.locator("#nodes")).to_contain_text("leader")
    expect(page.locator("#cluster")).to_have_text(f"cluster {store.status()['cluster_id']} at {cluster.endpoints[0]}")
    expect(page.locator("#me")).to_have_text("cluster admin")

    follow_links(page, "Keys", "/topics/", MARKUP)
    expect(editor(page)).to_have_value(f'"{MARKUP}"')
    follow_links(page, "orders")
    expect(editor(page)).to_have_value("2")
    editor(page).fill("3")
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(page.locator("#record")).to_contain_text("Saved.")
    assert store.get("/topics/orders", consistency="linearizable").value == 3
    page.get_by_role("button", name="History").press("Enter")
    expect(page.locator(".versions .data")).to_have_text(["3", "2", f'"{MARKUP}"'])
    expect(page.locator(".author")).to_contain_text("by (admin) 127.0.0.1")
    assert page.locator(".versions").get_by_text("-0").first.evaluate("time => time.scrollWidth <= time.clientWidth")

    follow_links(page, "Changes")
    expect(page.locator("#events tbody tr").first).to_contain_text(
        re.compile(r":\d+put\(admin\) 127.0.0.1/topics/orders3")
    )
    time_cell, revision = page.locator("#events td").first, store.get("/topics/orders").mod_revision
    assert store.revisions_before(parse_time_ms("--before", time_cell.inner_text())).earliest == revision - 1
    assert time_cell.evaluate("cell => cell.scrollWidth <= cell.clientWidth")
    page.get_by_label("Watch prefix").fill("/news/")
    page.keyboard.press("Enter")
    expect(page.locator("#events")).to_have_text("No changes in the history.")
    store.put(f"/news/{MARKUP}", MARKUP)
    expect(page.locator("#events")).to_contain_text(f"/news/{MARKUP}")
    store.delete(f"/news/{MARKUP}")
    expect(page.locator("#events td:nth-child(3)")).to_have_text(["delete", "put"])

    follow_links(page, "Locks")
    expect(page.locator("#held tbody tr")).to_contain_text([MARKUP])
    expect(page.locator("#held .waiters .data")).to_have_text(['"worker-b"', '"worker-a"'])

    with store.watch("/watched/") as watch:
        until(lambda: watch.changes(10) or watch.connected, "the watch")
        follow_links(page, "Load")
        expect(page.locator("#usage")).to_contain_text("/watched/")
    assert page.locator("img, main script").count() == 0

    follow_links(page, "Cluster")
    expect(page.locator("#plots svg")).to_have_count(4)
    # This node is the only endpoint that the command was given.
    cluster.nodes[0].kill_all()
    expect(page.locator("#findings .problem").first).to_contain_text(f"{cluster.endpoints[0]} is not responding")
    expect(page.locator("#findings")).to_contain_text("2 of 3 voters are healthy")
    cluster.nodes[2].kill_all()
    expect(page.locator("#findings .problem").first).to_contain_text("majority: 1 of 3 voters")


def check_as_viewer(page):
    expect(page.locator("#nodes tbody tr")).to_have_count(3)
    assert fits_viewport(page)
    assert page.evaluate("() => getComputedStyle(document.body).backgroundColor") == "rgb(17, 22, 28)"
    follow_links(page, "Load")
    expect(page.locator("#usage")).to_contain_text("Only admins")
    follow_links(page, "Changes")
    expect(page.locator("#events")).to_contain_text("/topics/deleted")
    expect(page.locator("#events")).not_to_contain_text(re.compile(r"secret|admin|127\.0|unknown"))
    assert fits_viewport(page)
    follow_links(page, "Leases")
    expect(page.locator("#leases")).to_contain_text("You have no permission to list leases.")
    follow_links(page, "Keys", "/topics/")
    expect(page.locator("#folder-actions button")).to_have_text(["Export"])
    follow_links(page, MARKUP)
    expect(page.locator("#record")).to_contain_text("You have no write permission for this key.")
    expect(page.get_by_role("button", name="Save")).to_have_count(0)
    assert fits_viewport(page)
    page.goto(f"{page.url.partition('#')[0]}#keys?key=/secret")
    expect(page.locator("#record .problem")).to_contain_text("/secret")
    expect(page.locator("#folder")).not_to_contain_text("/secret")
    assert "hidden value" not in page.content()
    expect(page.locator("#me")).to_have_text("user viewer")

    # The path /topics covers this key, but not every key that starts with it.
    page.goto(f"{page.url.partition('#')[0]}#keys?key=/topics")
    expect(editor(page)).to_have_value("2")
    page.get_by_role("button", name="History").click()
    expect(page.locator(".versions .data")).to_have_text(["2", "1"])
    page.locator(".versions button").last.click()
    expect(page.locator(".diff > div")).to_have_text(["1+1"])
    expect(page.get_by_role("button", name="Restore")).to_have_count(0)

    follow_links(page, "← Key list")
    page.get_by_label("Search").fill("S")
    page.keyboard.press("Enter")
    expect(page.locator("#entries a")).to_have_text(["/topics", f"/topics/{MARKUP}", "/topics/orders"])
    page.get_by_label("Deleted keys").check()
    expect(page.locator("#entries a")).to_have_text(["/topics/deleted"])


def test_web_ui_works_for_mobile_viewer_and_keyboard_admin(tmp_path, monkeypatch):
    keys = ClusterKeys(tmp_path / "cluster.key")
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", admin := str(keys.write_admin(tmp_path / "admin.key")))
    with (
        RealCluster(tmp_path, cluster_key_file=keys.path) as cluster,
        cluster.store(1) as store,
        launch_browser() as browser,
    ):
        until(lambda: store.status()["feature_level"] >= features.AUDIT, "the feature level")
        for key, value in (
            (f"/topics/{MARKUP}", MARKUP),
            ("/topics/orders", MARKUP),
            ("/topics/orders", 2),
            ("/secret", "hidden value"),
            ("/topics", 1),
            ("/topics", 2),
            ("/topics-secret", "hidden value"),
            ("/topics/deleted", 1),
            ("/secret-deleted", "hidden value"),
        ):
            store.put(key, value)
        store.delete("/topics/deleted")
        store.delete("/secret-deleted")
        store.try_lock("/leaders/jobs", store.lease_grant(600_000), value=MARKUP)
        for lease, name in ((99, "worker-b"), (98, "worker-a")):
            store.put(f"/leaders/jobs/{lease}", name, lease=store.lease_grant(600_000, lease=lease))
        arguments = ("user", "add", "viewer", "--read", "/topics", "--endpoints", cluster.endpoints[1])
        cluster.nodes[1].run(*arguments, cwd=tmp_path, env=os.environ, check=True)

        with open_web_ui(
            browser,
            cluster,
            tmp_path / "viewer.key",
            viewport={"width": 360, "height": 640},
            color_scheme="dark",
        ) as page:
            check_as_viewer(page)
        with open_web_ui(browser, cluster, admin) as page:
            check_as_admin(page, cluster, store)
