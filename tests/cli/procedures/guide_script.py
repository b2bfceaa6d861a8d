"""A shell block of a guide as a step of a procedure, which can be interrupted between its commands."""

import os
import re
import socket
import subprocess
import textwrap
from pathlib import Path

from tests.support.nodes.real_node import START_S

GUIDES = Path(__file__).parents[3] / "docs"
CHANGING_COMMANDS = ("chown", "cp", "install", "ln", "mkdir", "mv", "rm", "rmdir", "touch")


class GuideScript:
    """The only block of `guide` that contains `text`, with its absolute paths moved below the working directory.

    It runs after `prelude`, and without `set -e`, as if it were pasted into a shell.
    """

    def __init__(self, guide, text, prelude=""):
        blocks = re.findall(r"^ *```sh[^\n]*\n(.*?)^ *```$", (GUIDES / guide).read_text(), re.DOTALL | re.MULTILINE)
        (block,) = (block for block in blocks if text in block)
        self._code = f"{prelude}\n" + re.sub(r" /(?!dev/null)", f" {Path.cwd()}/", textwrap.dedent(block))
        self._is_interrupted = False

    def __call__(self):
        was_interrupted, self._is_interrupted = self._is_interrupted, True
        exit_code = self._run()
        self._is_interrupted = False
        assert not (was_interrupted and exit_code), "an interrupted block must be resumable"
        return exit_code

    def _run(self):
        own_end, shell_end = socket.socketpair()
        descriptor = shell_end.fileno()
        pause = f"echo >&{descriptor}; read -u {descriptor} || exit"
        functions = "".join(f'{name}() {{ {pause}; command {name} "$@"; }}\n' for name in CHANGING_COMMANDS)
        with shell_end:
            shell = subprocess.Popen(["bash", "-c", functions + self._code], pass_fds=[descriptor])
        with shell, own_end:
            own_end.settimeout(START_S)
            while own_end.recv(1):
                allow_interruption()
                own_end.send(b"\n")
        return shell.returncode


def allow_interruption():
    """Make a call at which the table's test may interrupt, on behalf of another process."""
    os.rename(Path.cwd(), Path.cwd())  # noqa: PTH104 -- the test intercepts this function
