"""`scripts/fuzz`: starts a cluster of real nodes and fuzzes its ports while ordinary clients use them.

A run fails if:

- A node process exits, logs a traceback, or exceeds 600 MiB of memory.
- An ordinary client gets an error, a wrong result or a gap in its watch, or waits longer than `--worst-ms`.
- The fuzzer cannot send an input of every chosen kind. The duration counts from when it has.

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

from tests.fuzz.identities import Identity, make_keys
from tests.fuzz.inputs import KINDS
from tests.fuzz.run import FuzzRun, Options, print_line, print_totals
from tests.support.nodes.real_cluster import RealCluster


def main(arguments=None):
    parsed_args = _parse_arguments(arguments)
    with tempfile.TemporaryDirectory(prefix="danube-fuzz-") as scratch:
        directory, identities, settings = Path(scratch), tuple[Identity, ...](), dict[str, Any]()
        if parsed_args.keys:
            identities = make_keys(directory)
            settings["cluster_key_file"] = directory / "cluster.key"
            # All stores in this process read their access key from this file.
            os.environ["DANUBE_RAFT_KEY_FILE"] = str(directory / "admin.key")
        # With authentication, start one extra node, which is removed before fuzzing begins.
        node_count = parsed_args.nodes + parsed_args.keys
        with RealCluster(directory, node_count, etcd=not parsed_args.keys, **settings) as cluster:
            run = FuzzRun(_run_options(parsed_args), cluster, identities)
            totals = run.run()
            if totals is not None:
                print_totals(totals)
            print_line(str(run))
            if run.failures:
                print_line(f"{len(run.failures)} failures; the last messages are in {run.recent_inputs_path}")
                print_line(f"replay with: scripts/fuzz {_replay_arguments(parsed_args)}")
                print_line(cluster.describe_nodes())
                return 1
    run.recent_inputs_path.unlink(missing_ok=True)
    return 0


def _run_options(parsed_args):
    kinds = tuple(parsed_args.only)
    return Options(
        parsed_args.seed,
        parsed_args.first,
        parsed_args.minutes,
        kinds,
        parsed_args.per_second,
        parsed_args.worst_ms,
        parsed_args.keep_going,
    )


def _replay_arguments(parsed_args):
    """The options that reproduce the same inputs."""
    kinds = [f" --only {kind}" for kind in parsed_args.only]
    return f"--seed {parsed_args.seed} --nodes {parsed_args.nodes}{' --keys' * parsed_args.keys}{''.join(kinds)}"


def _parse_arguments(arguments):
    parser = argparse.ArgumentParser(
        prog="scripts/fuzz",
        description="Start a local cluster and fuzz its ports while ordinary clients use them.",
    )
    add_argument = parser.add_argument
    add_argument("--minutes", type=float, default=1.0, metavar="M", help="duration in minutes (default: 1)")
    add_argument("--seed", type=int, default=int(time.time()), help="seed of the inputs (default: the current time)")
    add_argument("--first", type=int, default=0, metavar="N", help="start at the Nth input of the seed")
    add_argument(
        "--keys",
        action="store_true",
        help="enable authentication, and fuzz as an unknown client, a user without permissions and a removed node",
    )
    add_argument(
        "--only",
        action="append",
        choices=KINDS,
        default=[],
        metavar="KIND",
        help=f"send only this kind of input (repeatable): {', '.join(KINDS)}",
    )
    add_argument("--nodes", type=int, default=3, choices=range(1, 8), metavar="N", help="cluster size (default: 3)")
    add_argument("--per-second", type=int, default=500, metavar="N", help="maximum inputs per second (default: 500)")
    add_argument(
        "--worst-ms",
        type=int,
        default=10_000,
        metavar="MS",
        help="maximum latency allowed for an ordinary client (default: 10000)",
    )
    add_argument("--keep-going", action="store_true", help="continue after a failure")
    parsed_args = parser.parse_args(arguments)
    if parsed_args.minutes <= 0 or parsed_args.per_second < 1 or parsed_args.first < 0:
        parser.error("--minutes and --per-second must be positive, and --first must not be negative")
    return parsed_args


if __name__ == "__main__":
    sys.exit(main())
