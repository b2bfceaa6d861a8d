"""`danube-raft ui`: a page about the cluster, served by this command to a browser on the same host.

    server.py    HTTP on loopback, and who may use it
    api.py   the JSON API, with fields.py, search.py and versions.py
    page.html    the markup; page.css is its style
    page.js      the entry point of the scripts, which are ES modules without a build step

The nodes serve no page. This command is a client like any other, so the page can do exactly what its user's key allows.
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

from ..diagnostics.doctor import LOOK_TIMEOUT
from ..options import Settings, plain_option, with_settings
from ..output import line


@with_settings("endpoints", "timeout", "key_file", timeout=LOOK_TIMEOUT)
def ui(
    settings: Settings,
    port: Annotated[int, plain_option("PORT", "Port on 127.0.0.1; 0: any free one.", min=0, max=65_535)] = 0,
    no_browser: Annotated[bool, typer.Option("--no-browser", help="Only print the address.")] = False,
) -> None:
    """Open a page about the cluster in your browser.

    It shows what is wrong, nodes, load, keys, changes and locks. The command runs until Ctrl-C.

    Prints the address of the page. Everybody on this host who has that address can do what your key allows, until this command ends.

    \b
    On another host, give it a port and forward that:
      ssh -L 7950:127.0.0.1:7950 host1 danube-raft ui --port 7950 --no-browser
    """
    from .api import Answers
    from .server import PageServer

    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    with (
        settings.store(raw=True) as store,
        PageServer(port, Answers(store, settings.endpoints)) as server,
        ExitStack() as ends,
        suppress(KeyboardInterrupt),
    ):
        line(server.address)
        if not no_browser and _has_screen():
            way_in = ends.enter_context(_way_in(server.address))
            threading.Thread(target=_open, args=(way_in,), daemon=True).start()
        server.serve_forever()


def _has_screen() -> bool:
    """Without one, Python would start a browser for terminals, which cannot show the page."""
    return sys.platform != "linux" or any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")))


@contextmanager
def _way_in(address: str) -> Iterator[str]:
    """The address of a private file that leads to the page.

    It is in the home directory if possible, and not hidden: a browser in a sandbox, as that of Ubuntu, sees no other place.
    """
    from tempfile import NamedTemporaryFile

    home = os.path.expanduser("~")  # noqa: PTH111 -- Path.home raises for a user without one
    place = home if os.access(home, os.W_OK) else None
    with NamedTemporaryFile("w", dir=place, prefix="danube-raft-ui-", suffix=".html") as file:
        file.write(
            f'<!doctype html><meta http-equiv="refresh" content="0; url={address}"><title>danube-raft</title>'
        )
        file.flush()
        yield Path(file.name).as_uri()


def _open(address: str) -> None:
    import webbrowser

    webbrowser.open(address)
