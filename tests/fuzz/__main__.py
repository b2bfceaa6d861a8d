"""`scripts/fuzz`: starts a cluster of real nodes and fuzzes its ports while ordinary clients use them.

A run fails if:

- A node process exits, logs a traceback, or exceeds 600 MiB of memory.
- An ordinary client gets an error, a wrong result or a gap in its watch, or waits longer than `--worst-ms`.

Without authentication, every client is an admin and can impersonate a member, as documented. The fuzzer then omits peer
messages in a member's name, membership changes, compaction, and writes to other clients' keys. With `--keys`, it omits
nothing.

At the first failure, it prints the command that resends the same inputs, and the file that contains the last messages.
Exit codes: 0 no failure, 1 failure, 2 usage error.
"""

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from real_cluster import RealCluster

from tests.fuzz.identities import Identity, make_keys
from tests.fuzz.inputs import KINDS
from tests.fuzz.run import Options, Run, say, tell


def main(arguments=None):
    given = _parse(arguments)
    with tempfile.TemporaryDirectory(prefix="danube-fuzz-") as scratch:
        directory, held, settings = Path(scratch), tuple[Identity, ...](), dict[str, Any]()
        if given.keys:
            held = make_keys(directory)
            settings["cluster_key_file"] = directory / "cluster.key"
            # All stores in this process read their access key from this file.
            os.environ["DANUBE_RAFT_KEY_FILE"] = str(directory / "admin.key")
        # With authentication, start one extra node, which is removed before fuzzing begins.
        nodes = given.nodes + given.keys
        with RealCluster(directory, nodes, etcd=not given.keys, **settings) as cluster:
            run = Run(_options(given), cluster, held)
            tally = run.run()
            if tally is not None:
                tell(tally)
            say(str(run))
            if run.failures:
                say(f"{len(run.failures)} failures; the last messages are in {run.last_messages}")
                say(f"to repeat: scripts/fuzz {_repeated(given)}")
                say(cluster.describe_nodes())
                return 1
    run.last_messages.unlink(missing_ok=True)
    return 0


def _options(given):
    kinds = tuple(given.only)
    return Options(given.seed, given.first, given.minutes, kinds, given.per_second, given.worst_ms, given.keep_going)


def _repeated(given):
    """The options that reproduce the same inputs."""
    kinds = [f" --only {kind}" for kind in given.only]
    return f"--seed {given.seed} --nodes {given.nodes}{' --keys' * given.keys}{''.join(kinds)}"


def _parse(arguments):
    parser = argparse.ArgumentParser(
        prog="scripts/fuzz",
        description="Start a local cluster and fuzz its ports while ordinary clients use them.",
    )
    add = parser.add_argument
    add("--minutes", type=float, default=1.0, metavar="M", help="duration in minutes (default: 1)")
    add("--seed", type=int, default=int(time.time()), help="seed of the inputs (default: the current time)")
    add("--first", type=int, default=0, metavar="N", help="start at the Nth input of the seed")
    add(
        "--keys",
        action="store_true",
        help="enable authentication, and fuzz as an unknown client, a user without permissions and a removed node",
    )
    add(
        "--only",
        action="append",
        choices=KINDS,
        default=[],
        metavar="KIND",
        help=f"send only this kind of input (repeatable): {', '.join(KINDS)}",
    )
    add("--nodes", type=int, default=3, choices=range(1, 8), metavar="N", help="cluster size (default: 3)")
    add("--per-second", type=int, default=500, metavar="N", help="maximum inputs per second (default: 500)")
    add(
        "--worst-ms",
        type=int,
        default=10_000,
        metavar="MS",
        help="maximum latency allowed for an ordinary client (default: 10000)",
    )
    add("--keep-going", action="store_true", help="continue after a failure")
    given = parser.parse_args(arguments)
    if given.minutes <= 0 or given.per_second < 1 or given.first < 0:
        parser.error("--minutes and --per-second must be positive, and --first must not be negative")
    return given


if __name__ == "__main__":
    sys.exit(main())
