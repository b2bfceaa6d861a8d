"""The web UI marks old data in an outage, and recovers from it without a reload."""

import re
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.support.host.browser import expect, launch_browser
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.warm_cli import WarmProcess

OUT_OF_DATE = re.compile(r"Out of date: .* last current [\d.]+ (s|min) ago")
TEXT_BY_VIEW = {
    "leases": "/locks/plan/",
    "locks": "/locks/plan",
    "keys?key=/app/a": "version 1",
    "changes": "/app/a",
}

pytestmark = [
    pytest.mark.process,
    pytest.mark.timeout(600, method="signal"),
    pytest.mark.needs_tools("chromium"),
]


def test_views_are_marked_without_a_quorum_or_a_server_and_recover(tmp_path):
    with ExitStack() as stack:
        cluster = stack.enter_context(RealCluster(tmp_path))
        store = stack.enter_context(cluster.store(0))
        store.put("/app/a", 1)
        store.try_lock("/locks/plan", store.lease_grant(3_600_000))
        command = [sys.executable, "-m", "danube_raft_cli", "ui", "--no-browser", "--endpoints", cluster.endpoints[0]]
        ui = stack.enter_context(WarmProcess(command, stdout=subprocess.PIPE, text=True))
        stack.callback(ui.kill)
        address = ui.stdout.readline().strip()
        context = stack.enter_context(stack.enter_context(launch_browser()).new_context())
        errors = []
        context.on("weberror", lambda error: errors.append(str(error.error)))

        def open_tab(view):
            tab = context.new_page()
            tab.goto(f"{address}#{view}")
            return tab

        def expect_data(tab, view):
            expect(tab.locator("section:not([hidden])")).to_contain_text(TEXT_BY_VIEW[view])

        # A browser has six connections to a server.
        tabs = [open_tab("changes") for _ in range(7)]
        store.put("/app/b", 1)
        for tab in tabs:
            expect(tab.locator("#events")).to_contain_text("/app/b")
            tab.close()

        page = open_tab("leases")
        expect_data(page, "leases")
        ui.send_signal(signal.SIGSTOP)
        expect(page.locator("#verdict")).to_have_text("no connection", timeout=15_000)
        expect(page.locator("#freshness")).to_contain_text(OUT_OF_DATE)
        ui.send_signal(signal.SIGCONT)
        expect(page.locator("#freshness")).to_be_hidden()
        expect(page.locator("#verdict")).not_to_have_text("no connection")

        for node in cluster.nodes[1:]:
            node.kill_all()
        for view in TEXT_BY_VIEW:
            page.goto(f"{address}#{view}")
            expect_data(page, view)
            expect(page.locator("#freshness")).to_contain_text(OUT_OF_DATE)

        page.goto(f"{address}#keys?key=/app/a&tab=history")
        leases = open_tab("leases")
        expect(page.locator("#record .problem")).to_be_visible()
        expect(leases.locator("#leases .problem")).to_have_text("no node can reach a quorum")
        cluster.restart(*cluster.nodes[1:])
        expect(page.locator(".versions")).to_contain_text("current")
        expect_data(leases, "leases")
        for tab in (page, leases):
            expect(tab.locator("#freshness")).to_be_hidden()
        assert not errors
