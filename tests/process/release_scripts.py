"""Runs scripts and the command line with an earlier release, and names the remedies that a release prints."""

import os
import sys

from tests.support.nodes.warm_cli import run_warm

REMEDY = "use the version that the other nodes run"
DOWNGRADE_REMEDIES = (REMEDY, "start the version of danube-raft that wrote it, or a later one")
"""An old release rejects either a log entry or, if the node has taken a snapshot since, that snapshot."""
COMMAND_LINE = """
import functools, io, shlex, sys
import danube_raft_cli.main
from danube_raft_cli.main import main

danube_raft_cli.main.get_command = functools.cache(danube_raft_cli.main.get_command)
sys.stderr = sys.stdout
for line in sys.stdin.read().splitlines():
    print("$", line, flush=True)
    command, _, text = line.partition(" <<< ")
    sys.stdin = io.TextIOWrapper(io.BytesIO(text.encode()))
    try:
        main(shlex.split(command))
    except SystemExit as end:
        if end.code:
            print("exit code", end.code)
"""
"""Runs the command line once for each line of standard input. A process for each would take half a second."""


def run_script(release, directory, script, *arguments, stdin="", **variables):
    """Run Python source with a release, and return its output. `stdin` is its standard input."""
    result = run_warm(
        [sys.executable, "-c", script, *arguments],
        input=stdin,
        env=os.environ | release.variables | variables,
        cwd=directory,
        timeout=180,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout
