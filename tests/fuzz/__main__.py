"""`scripts/fuzz`: attacks the ports of real nodes, with honest clients beside.

What counts as a failure:

- A process of a node ends, logs a traceback, or has had more than 600 MiB of memory.
- A patient client gets an error, a wrong result or a gap in its watch, or waits longer than `--worst-ms`.

Without keys, everybody is an admin and may pose as a member: the documentation says so. So the fuzzer leaves out peer messages in
the name of a member, changes of members, compaction, and writes to the keys of others. With `--keys` it leaves out nothing.

It ends at the first failure with exit code 1, and names the command that sends the same inputs again. The last messages before it
are in a file. Exit code 2: wrong usage.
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
            # All stores in this process look there.
            os.environ["DANUBE_RAFT_KEY_FILE"] = str(directory / "admin.key")
        # With keys there is one more, which is removed before the attack.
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
                say(cluster.told())
                return 1
    run.last_messages.unlink(missing_ok=True)
    return 0


def _options(given):
    kinds = tuple(given.only)
    return Options(
        given.seed, given.first, given.minutes, kinds, given.per_second, given.worst_ms, given.keep_going
    )


def _repeated(given):
    """The options that make the same inputs."""
    kinds = [f" --only {kind}" for kind in given.only]
    return f"--seed {given.seed} --nodes {given.nodes}{' --keys' * given.keys}{''.join(kinds)}"


def _parse(arguments):
    parser = argparse.ArgumentParser(
        prog="scripts/fuzz", description="Attacks the ports of real nodes, with honest clients beside."
    )
    add = parser.add_argument
    add("--minutes", type=float, default=1.0, metavar="M", help="how long (default: 1)")
    add("--seed", type=int, default=int(time.time()), help="of the inputs (default: by the clock)")
    add("--first", type=int, default=0, metavar="N", help="begin with the N-th input of the seed")
    add(
        "--keys",
        action="store_true",
        help="nodes with keys; a stranger, a user without rights and a removed node attack",
    )
    add(
        "--only",
        action="append",
        choices=KINDS,
        default=[],
        metavar="KIND",
        help=f"one of: {', '.join(KINDS)}",
    )
    add("--nodes", type=int, default=3, choices=range(1, 8), metavar="N", help="of the cluster (default: 3)")
    add("--per-second", type=int, default=500, metavar="N", help="inputs, at most (default: 500)")
    add(
        "--worst-ms",
        type=int,
        default=10_000,
        metavar="MS",
        help="longest that an honest client may wait (default: 10000)",
    )
    add("--keep-going", action="store_true", help="go on after a failure")
    given = parser.parse_args(arguments)
    if given.minutes <= 0 or given.per_second < 1 or given.first < 0:
        parser.error("--minutes and --per-second must be positive, and --first not negative")
    return given


if __name__ == "__main__":
    sys.exit(main())
