"""Chromium for the tests of the web UI, without the parts that only cost CPU time.

Playwright is imported on first use, because `scripts/test` collects these tests without installing it.
"""

from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.suite.optional_tools import require_tool

DISABLED_FEATURES = (
    "InitialWebUI,WebUIOmniboxAimPopup,WebUIOmniboxPopup,WebUIReloadButton,SpareRendererForSitePerProcess"
)
"""With these, Chromium renders its toolbar as web pages, and starts a spare process for each tab."""
WRAPPER = """#!/usr/bin/env bash
exec '{chromium}' "${{@/#--disable-features=/--disable-features={features},}}"
"""
"""A second `--disable-features` would replace Playwright's list instead of extending it."""


def expect(actual, message=None):
    from playwright import sync_api

    return sync_api.expect(actual, message)


@contextmanager
def launch_browser():
    from playwright import sync_api

    sync_api.expect.set_options(timeout=30_000)
    with TemporaryDirectory() as directory, sync_api.sync_playwright() as playwright:
        wrapper = Path(directory, "chromium")
        wrapper.write_text(WRAPPER.format(chromium=require_tool("chromium"), features=DISABLED_FEATURES))
        wrapper.chmod(0o700)
        with playwright.chromium.launch(executable_path=wrapper, args=["--disable-gpu"]) as browser:
            yield browser
