"""What the web UI says about restarts, load, access keys and a folder's writes, and its tables in a narrow window."""

import os
import re

import pytest

from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.host.browser import expect, launch_browser
from tests.support.host.web_ui import click, lose_response, open_tab, serve_web_ui
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import until

HOUR_MS = 3_600_000
LONG_KEY = "/services/payments-gateway/eu-central-1/instances/ip-10-42-113-207.internal"
LONG_VALUE = {"host": "ip-10-42-113-207.eu-central-1.compute.internal", "port": 8443}
MEASURE_NARROWEST_WRAPPED_CELL = """() => Math.min(1000, ...[...document.querySelectorAll("td .data")]
  .filter(text => text.getClientRects().length > 1).map(text => text.closest("td").clientWidth))"""
MEASURE_OVERFLOW = """() => Math.max(...[document.documentElement, ...document.querySelectorAll(".card, td")]
  .map(box => box.scrollWidth - box.clientWidth))"""

pytestmark = [
    pytest.mark.process,
    pytest.mark.timeout(600, method="signal"),
    pytest.mark.needs_tools("chromium"),
]


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("overview")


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
def address(cluster, directory):
    with serve_web_ui(cluster.endpoints, directory / "admin.key") as address:
        yield address


@pytest.fixture
def page(browser):
    with open_tab(browser) as page:
        yield page


@pytest.fixture
def store(cluster):
    with cluster.store() as store:
        yield store


def test_idle_cluster_shows_no_load(page, address):
    page.goto(f"{address}#load")
    expect(page.locator("#window")).to_contain_text(re.compile(r"Load over the last [3-9]"))
    expect(page.locator("#usage p")).to_have_text(["No requests."] * 3)
    page.get_by_role("link", name="Cluster").click()
    rates = page.locator("#plots .card", has_text="Requests per second").locator(".legend .faint")
    expect(rates).to_have_text(["0"] * 3)


def test_keys_with_ttl_return_although_responses_are_lost(page, address, store, tmp_path):
    def check_keys():
        plain, session = store.get_prefix("/app/", consistency="linearizable")
        assert (plain.value, plain.lease, session.value) == (1, 0, 2)
        assert HOUR_MS / 2 < store.lease_time_to_live(session.lease).ttl_ms <= HOUR_MS

    def delete_folder():
        click(page, "Delete folder")
        click(page, "Delete 2 keys")

    def import_file():
        page.locator("input[type=file]").set_input_files(tmp_path / "app.json")
        click(page, "Import 2 keys")

    store.put("/app/plain", 1)
    store.put_with_ttl("/app/session", 2, HOUR_MS)
    page.goto(f"{address}#keys?prefix=/app/")
    notice = page.locator(".notice").first
    with page.expect_download() as download:
        click(page, "Export")
    download.value.save_as(tmp_path / "app.json")

    delete_folder()
    click(page, "Undo")
    expect(notice).to_contain_text("Restored 2 of 2 keys")
    check_keys()

    store.put_with_ttl("/app/session", 2, HOUR_MS)
    lose_response(page, "delete_folder", is_delivered=False)
    delete_folder()
    expect(notice).to_contain_text("The folder has not been deleted.")
    lose_response(page, "delete_folder")
    lose_response(page, "find_delete", is_delivered=False)
    delete_folder()
    expect(notice).to_contain_text("its outcome is still unknown")
    notice.get_by_role("button", name="Check again").click()
    expect(notice).to_contain_text("Deleted 2 keys in /app/.The response was lost")
    lose_response(page, "undo_delete")
    click(page, "Undo")
    expect(notice).to_contain_text("Restored 2 of 2 keys")
    check_keys()

    delete_folder()
    expect(page.locator("#listed")).to_have_text("0 keys")
    lose_response(page, "import", is_delivered=False)
    import_file()
    expect(notice).to_contain_text("Not imported so far: 2 of 2 keys.")
    lose_response(page, "import")
    import_file()
    expect(notice).to_contain_text("no key is left to import")
    check_keys()


def test_tables_are_readable_at_every_width(page, address, store):
    lease = store.lease_grant(HOUR_MS)
    store.try_lock(f"{LONG_KEY}/leader", lease, value=LONG_VALUE["host"])
    store.try_lock(f"{LONG_KEY}/leader", store.lease_grant(HOUR_MS), value=LONG_VALUE["host"])
    faults = []
    for view in ("load", "cluster", "changes", "leases", "locks"):
        page.goto(f"{address}#{view}")
        table = page.locator(f"#view-{view} table", has_text="leader" if view == "cluster" else "/services/").last
        until(lambda table=table: store.put(LONG_KEY, LONG_VALUE, lease=lease) and table.is_visible(), "the table")
        for width in (740, 800, 900, 960, 1_030, 1_200):
            page.set_viewport_size({"width": width, "height": 700})
            cell_width, overflow = page.evaluate(MEASURE_NARROWEST_WRAPPED_CELL), page.evaluate(MEASURE_OVERFLOW)
            # 160 pixels hold about 17 characters.
            if cell_width < 160 or overflow > 1:
                faults.append((view, width, cell_width, overflow))
    assert not faults, str(faults)


def test_many_leases_are_refreshed_less_often(page, address):
    requests = []

    def list_many_leases(route):
        requests.append(route.request)
        route.fulfill(json={"leases": [], "total": 50_000, "next": None})

    page.clock.install()
    page.route("**/leases?*", list_many_leases)
    page.goto(f"{address}#leases")
    expect(page.locator("#leases")).to_contain_text("50,000 leases, refreshed every 50 s")
    with page.expect_response("**/cluster?*"):
        page.clock.fast_forward(20_000)
    assert len(requests) == 1
    with page.expect_request("**/leases?*"):
        page.clock.fast_forward(30_000)


def test_open_key_is_denied_its_lease_only_once(page, cluster, store, directory):
    arguments = ("user", "add", "reader", "--read", "/leased/", "--endpoints", cluster.endpoints[0])
    cluster.nodes[0].run(*arguments, cwd=directory, env=os.environ, check=True)
    lease = store.lease_grant(HOUR_MS)

    def count_denials():
        return sum(cluster.await_status(node)["counters"].get("permission_denied", 0) for node in cluster.nodes)

    def write_and_count_denials(value):
        store.put("/leased/a", value, lease=lease)
        expect(page.get_by_role("textbox", name="Value")).to_have_value(str(value))
        return count_denials()

    store.put("/leased/a", 0, lease=lease)
    with serve_web_ui(cluster.endpoints, directory / "reader.key") as address:
        page.goto(f"{address}#keys?key=/leased/a")
        expect(page.locator("#verdict")).not_to_contain_text("querying")
        assert write_and_count_denials(1) == write_and_count_denials(2) > 0


def test_removed_access_key_is_no_outage(page, cluster, directory):
    def run_user_command(*arguments):
        endpoints = ("--endpoints", cluster.endpoints[0])
        cluster.nodes[0].run("user", *arguments, *endpoints, cwd=directory, env=os.environ, check=True)

    run_user_command("add", "viewer", "--read", "/app/")
    with serve_web_ui(cluster.endpoints, directory / "viewer.key") as address:
        page.goto(address)
        expect(page.locator("#nodes")).to_contain_text("leader")
        run_user_command("remove", "viewer")
        expect(page.locator("#findings li")).to_have_text([re.compile("access key: .*authentication failed")])
        expect(page.locator("#nodes .problem")).to_have_text(["rejects the access key"] * 3)


def test_overview_reports_restarts_and_elections(page, address, cluster):
    page.goto(address)
    checks = page.locator("#checks")
    expect(checks).to_contain_text("no restarts")

    follower = cluster.follower()
    follower.stop()
    cluster.restart(follower)
    expect(checks).to_contain_text(re.compile(f"noterestarts{follower.endpoint} restarted [^,]*, after a clean"))

    cluster.kill_everything()
    cluster.restart(*cluster.nodes)
    expect(page.locator("#findings li", has_text="without a clean shutdown")).to_have_count(3)
    expect(page.locator("#elections")).to_contain_text("was elected for term")
    expect(checks).not_to_contain_text("no elections")
