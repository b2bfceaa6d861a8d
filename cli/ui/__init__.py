"""`danube-raft ui`: the web UI, which this command serves to a browser on the same host.

    server.py    the loopback HTTP server and its access control
    api.py       the JSON API, with caller.py, fields.py, staleness.py, search.py, changes.py, versions.py and
                 leases.py. Its operations on whole folders are in folder_delete.py and dump_file.py, with bulk_write.py
    page.html    the markup; page.css is its stylesheet
    page.js      the entry point of the scripts, which are ES modules without a build step

The nodes do not serve the web UI. This command is an ordinary client, so the web UI has exactly the permissions of
the user's access key.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Annotated

import typer

from ..diagnostics.doctor import DIAGNOSTICS_TIMEOUT
from ..options import Settings, option_without_env, with_settings
from ..output import print_line


@with_settings("endpoints", "data_dir", "timeout", "key_file", timeout=DIAGNOSTICS_TIMEOUT)
def ui(
    settings: Settings,
    port: Annotated[int, option_without_env("PORT", "Port on 127.0.0.1; 0 picks a free port.", min=0, max=65_535)] = 0,
    no_browser: Annotated[bool, typer.Option("--no-browser", help="Print the URL without opening a browser.")] = False,
) -> None:
    """Open the web UI in your browser.

    The web UI shows health checks, nodes, load, keys, changes, leases and locks. The command runs until you press
    Ctrl-C.

    Prints the URL of the web UI. Until the command exits, any user on this host who has the URL can act with the
    permissions of your access key.

    \b
    To run it on a remote host, choose a port and forward it:
      ssh -t -L 7950:127.0.0.1:7950 host1 danube-raft ui --port 7950 --no-browser
    """
    from danube_raft.client.core.keyring import Keyring

    from .api import UiApi
    from .server import UiServer

    for signal_number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(signal_number) != signal.SIG_IGN:
            signal.signal(signal_number, signal.default_int_handler)
    with (
        settings.store(raw=True) as store,
        UiServer(port, UiApi(store, settings.endpoints, Keyring(key_file=settings.key_file))) as server,
        ExitStack() as cleanup,
        suppress(KeyboardInterrupt),
    ):
        print_line(server.address)
        if not no_browser and _has_display():
            import webbrowser

            redirect_url = cleanup.enter_context(_temporary_redirect_page(server.address))
            threading.Thread(target=webbrowser.open, args=(redirect_url,), daemon=True).start()
        server.serve_forever()


def _has_display() -> bool:
    """Whether a graphical browser is available. Python would fall back to a text browser, which cannot run the UI."""
    return sys.platform != "linux" or any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")))


@contextmanager
def _temporary_redirect_page(address: str) -> Iterator[str]:
    """Yield the URL of a private temporary file that redirects to the web UI.

    The file is in the home directory if possible, and is not hidden, because a sandboxed browser (as on Ubuntu) cannot
    read other locations.
    """
    from tempfile import NamedTemporaryFile

    home = os.path.expanduser("~")  # noqa: PTH111 -- Path.home raises for a user without one
    directory = home if os.access(home, os.W_OK) else None
    with NamedTemporaryFile("w", dir=directory, prefix="danube-raft-ui-", suffix=".html") as file:
        file.write(f'<!doctype html><meta http-equiv="refresh" content="0; url={address}"><title>danube-raft</title>')
        file.flush()
        yield Path(file.name).as_uri()
