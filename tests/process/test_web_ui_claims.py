"""The web UI states only what it knows: about the cluster, the load, the history, and a write without a response."""

import os
import re
import shutil

import pytest

from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.host.browser import expect, launch_browser
from tests.support.host.web_ui import click, editor, follow_link, lose_response, open_tab, serve_web_ui
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import until

HOUR_MS = 3_600_000
LIMIT_TEXT = "Your access key limits this view."

pytestmark = [
    pytest.mark.process,
    pytest.mark.timeout(600, method="signal"),
    pytest.mark.needs_tools("chromium"),
]


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("claims")


@pytest.fixture(scope="module")
def cluster(directory):
    keys = ClusterKeys(directory / "cluster.key")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DANUBE_RAFT_KEY_FILE", str(keys.write_admin(directory / "admin.key")))
        with RealCluster(directory, cluster_key_file=keys.path) as cluster:
            yield cluster


@pytest.fixture(scope="module")
def browser():
    with launch_browser() as browser:
        yield browser


@pytest.fixture(scope="module")
def address(cluster):
    with serve_web_ui(cluster.endpoints) as address:
        yield address


@pytest.fixture
def page(browser):
    with open_tab(browser) as page:
        yield page


@pytest.fixture
def store(cluster):
    with cluster.store() as store:
        yield store


def add_user(cluster, directory, name, *permissions):
    arguments = ("user", "add", name, *permissions, "--endpoints", cluster.endpoints[0])
    cluster.nodes[0].run(*arguments, cwd=directory, env=os.environ, check=True)
    return directory / f"{name}.key"


def test_polling_of_views_is_no_load_but_a_search_is(browser, page, address, store):
    for number in range(133):
        store.put(f"/polled/{number}", 1, lease=store.lease_grant(HOUR_MS))
    page.goto(f"{address}#load")
    expect(page.locator("#window")).to_contain_text("Load over the last")

    with open_tab(browser) as tab:
        for view, text in (("leases", "133 leases"), ("changes", "/polled/132"), ("keys?key=/polled/1", "TTL 60 min")):
            tab.goto(f"{address}#{view}")
            expect(tab.locator("section:not([hidden])")).to_contain_text(text)
        store.get("/client/a")
        prefixes = page.locator(".card", has_text="By prefix").locator("td:first-child")
        expect(prefixes).to_contain_text(["/client/"])
        assert prefixes.all_inner_texts() == ["/client/"]
        assert page.locator("td[data-name='Writes/s']").all_inner_texts() == ["0", "0"]

        tab.goto(f"{address}#keys?prefix=/polled/&search=1")
        expect(prefixes).to_contain_text(["/polled/"])


def test_load_names_what_a_row_sums_up_and_what_it_omits(page, address, cluster, store):
    page.goto(f"{address}#load")
    expect(page.locator("#window")).to_contain_text("Load over the last")
    prefixes, clients = (page.locator("#usage .card").nth(index) for index in (1, 0))
    with cluster.store() as reader, cluster.store() as watcher:
        watches = [watcher.watch(f"/tenant-{number}/") for number in range(25)]
        for watch in watches:
            until(lambda watch=watch: watch.changes(10) or watch.connected, "the watch")

        def is_load_listed():
            store.put("/written/a", 1)
            reader.get("/read/a")
            return "/written/" in prefixes.inner_text()

        until(is_load_listed, "the load")
        expect(clients.locator("td").first).to_have_text(
            re.compile(r"^127\.0\.0\.1 adminsum of \d+ connections; most requests from port \d+$")
        )
        expect(prefixes).to_contain_text(re.compile(r"The top 20 of \d+ rows"))


def test_each_view_says_that_the_access_key_limits_it(page, cluster, store, directory):
    lease = store.lease_grant(HOUR_MS)
    store.try_lock("/leaders/jobs", lease)
    store.put("/topics/a", 1, lease=lease)
    with serve_web_ui(cluster.endpoints, add_user(cluster, directory, "reader", "--read", "/topics")) as address:
        views = ["locks", "cluster", "load", "changes", "leases", "keys", "keys?search=a", "keys?deleted=true"]
        for view in [*views, "changes?prefix=/topics/", "keys?key=/topics/a"]:
            page.goto(f"{address}#{view}")
            page.reload()
            expect(page.locator("section:not([hidden])")).to_contain_text(LIMIT_TEXT)
        click(page, "History")
        expect(page.locator(".history")).to_contain_text("Only admins can view who made a change.")

        follow_link(page, "Locks")
        expect(page.locator("#held")).to_contain_text("You can see no held locks.")
        follow_link(page, "Cluster")
        expect(page.locator("#elections")).to_have_text("Only admins can view leader changes.")
        expect(page.locator("#verdict")).to_have_text("no visible problems")
        follow_link(page, "Changes")
        expect(page.locator("td[data-name=By]")).to_have_text(["hidden"])

    with serve_web_ui(cluster.endpoints, add_user(cluster, directory, "writer", "--write", "/topics")) as address:
        page.goto(f"{address}#leases")
        expect(page.locator("#leases")).to_contain_text("It may omit the leases of other users.You can see no leases.")
        page.goto(f"{address}#keys?key=/topics/a")
        expect(page.locator(".details")).to_contain_text("You may not read when this lease expires.")


def test_views_of_the_history_say_how_far_back_it_reaches(page, address, store):
    store.put("/compacted/a", 1)
    store.delete("/compacted/a")
    revision = store.put("/other", 1).revision
    page.goto(f"{address}#changes?prefix=/compacted/")
    expect(page.locator("#following")).to_have_text("All 2 changes.")
    store.compact(revision)
    start = re.compile(rf"The history starts after revision {revision}, written \d{{4}}-\d\d-\d\d \d\d:")
    for view, selector in (
        ("changes?prefix=/compacted/", "#view-changes"),
        ("changes?prefix=/compacted/a", "#view-changes"),
        ("keys?key=/compacted/a", "#record"),
        ("keys?prefix=/compacted/&deleted=true", "#listed"),
    ):
        page.goto(f"{address}#{view}")
        expect(page.locator(selector)).to_contain_text(start)


@pytest.mark.parametrize("is_new", [True, False])
def test_lost_request_is_not_saved_if_the_key_already_had_that_value(page, address, store, is_new):
    key = f"/lost/{is_new}"
    store.put(key, 1)
    page.goto(f"{address}#keys?prefix=/lost/&{'new' if is_new else f'key={key}'}")
    if is_new:
        page.get_by_role("textbox", name="Key", exact=True).fill(key)
        page.get_by_label("TTL").fill("5m")
    editor(page).fill("1" if is_new else "2")
    revision = store.revision() if is_new else store.put(key, 2).revision

    lose_response(page, "put", is_delivered=False)
    click(page, "Save")
    expect(page.get_by_role("alert")).to_contain_text("so nothing was written")
    assert store.revision() == revision


def test_lost_delete_is_not_credited_with_the_end_of_a_lease(page, address, store):
    lease = store.lease_grant(HOUR_MS)
    store.put("/lost/leased", 1, lease=lease)
    page.goto(f"{address}#keys?key=/lost/leased")
    page.on("dialog", lambda dialog: dialog.accept())
    page.route("**/delete?*", lambda route: (store.lease_revoke(lease), route.abort()), times=1)
    click(page, "Delete")
    expect(page.get_by_role("alert")).to_contain_text("the key has ended with its lease")


def test_lost_delete_is_not_credited_with_a_later_delete(page, address, store):
    store.put("/lost/later", 1)
    page.goto(f"{address}#keys?key=/lost/later")
    page.on("dialog", lambda dialog: dialog.accept())
    page.route("**/delete?*", lambda route: (store.put("/lost/later", 2), route.abort()), times=1)
    click(page, "Delete")
    expect(page.get_by_role("alert")).to_contain_text("another client has changed the key")
    store.delete("/lost/later")
    expect(page.locator(".details")).to_have_text("This key does not exist.")
    assert "Deleted. The response" not in page.locator("#record").inner_text()


def test_save_import_and_undo_work_across_a_change_of_leader(page, address, cluster, store, tmp_path):
    def click_while_leader_fails(name, operation):
        leader = cluster.await_leader()
        page.route(f"**/{operation}?*", lambda route: (leader.kill_all(), route.continue_()), times=1)
        with page.expect_response(f"**/{operation}?*", timeout=60_000):
            click(page, name)
        cluster.restart(leader)
        cluster.await_converged()

    def read_values():
        return [record.value for record in store.get_prefix("/failover/")]

    store.put_many({"/failover/a": 1, "/failover/b": 1})
    page.goto(f"{address}#keys?key=/failover/a")
    notice = page.locator(".notice").first
    with page.expect_download() as download:
        click(page, "Export")
    download.value.save_as(tmp_path / "keys.json")

    editor(page).fill("2")
    click_while_leader_fails("Save", "put")
    expect(page.get_by_role("alert")).to_contain_text("Saved.")
    assert (read_values(), store.get("/failover/a").version) == ([2, 1], 2)

    page.locator("input[type=file]").set_input_files(tmp_path / "keys.json")
    click_while_leader_fails("Import 1 key", "import")
    expect(notice).to_contain_text("0 new, 1 overwritten, 1 unchanged")
    assert read_values() == [1, 1]

    click(page, "Delete folder")
    click(page, "Delete 2 keys")
    click_while_leader_fails("Undo", "undo_delete")
    expect(notice).to_contain_text("Restored 2 of 2 keys")
    assert read_values() == [1, 1]


def test_error_of_an_outage_ends_with_it(page, address, cluster, store):
    store.put("/outage/a", 1)
    page.goto(f"{address}#keys?key=/outage/a")
    editor(page).fill("2")
    cluster.kill_everything()
    click(page, "Save")
    expect(page.get_by_role("alert").locator(".problem")).to_be_visible()
    cluster.restart(*cluster.nodes)
    expect(page.get_by_role("alert")).to_have_text(
        re.compile(r"^The cluster was unavailable at .*Nothing was written\.$")
    )
    click(page, "Save")
    expect(page.get_by_role("alert")).to_have_text("Saved.")


def test_header_reports_nodes_that_have_started_on_empty_directories(page, tmp_path, monkeypatch):
    monkeypatch.delenv("DANUBE_RAFT_KEY_FILE", raising=False)
    with RealCluster(tmp_path) as cluster, serve_web_ui(cluster.endpoints) as address:
        page.goto(address)
        expect(page.locator("#nodes")).to_contain_text("leader")
        old_id = cluster.await_status(cluster.nodes[0])["cluster_id"]
        cluster.kill_everything()
        expect(page.locator("#elections")).to_contain_text(re.compile("Unknown|No leader changes"))
        for node in cluster.nodes:
            shutil.rmtree(node.data_dir)
        cluster.restart(*cluster.nodes)
        new_id = cluster.await_status(cluster.await_leader())["cluster_id"]

        finding = f"this is another cluster: the web UI uses cluster {old_id}, but found cluster {new_id}"
        for _ in ("the open tab", "a new tab"):
            expect(page.locator("#findings .problem").first).to_contain_text(finding)
            expect(page.locator("#verdict")).to_have_class("problem")
            page.reload()
