"""Runs `danube-raft ui`, and operates its page."""

import re
import subprocess
import sys
from contextlib import contextmanager

from tests.support.nodes.warm_cli import WarmProcess


@contextmanager
def serve_web_ui(endpoints, key_file=None):
    """Yield the URL of the web UI."""
    command = [sys.executable, "-m", "danube_raft_cli", "ui", "--no-browser", "--endpoints", ",".join(endpoints)]
    key_options = ["--key-file", str(key_file)] if key_file else []
    with WarmProcess([*command, *key_options], stdout=subprocess.PIPE, text=True) as ui:
        try:
            yield ui.stdout.readline().strip()
        finally:
            ui.kill()


@contextmanager
def open_tab(browser):
    """Yield a page, whose scripts must raise no error."""
    errors = []
    with browser.new_page() as page:
        page.on("pageerror", lambda error: errors.append(str(error)))
        yield page
    assert not errors


def click(page, name):
    page.get_by_role("button", name=name, exact=True).click()


def follow_link(page, name):
    page.get_by_role("link", name=name, exact=True).click()


def editor(page):
    return page.get_by_role("textbox", name="Value")


def lose_response(page, name, is_delivered=True):
    def abort(route, _):
        if is_delivered:
            route.fetch()
        route.abort()

    page.route(re.compile(rf"/{name}(\?|$)"), abort, times=1)
