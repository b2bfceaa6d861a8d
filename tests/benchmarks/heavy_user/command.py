"""`scripts/bench heavy-user`: the heaviest legal form of every operation, beside a light user.

User A may use only `/a/`, and runs each case at one of three nodes. User B puts, gets, watches and holds a lease of 5 s
on both ports of that node and of another. In the middle of a case, B also starts new clients. No client retries or
fails over, and requests time out after 5 s. At the end, the admin removes A while it runs the first case again.

A's rate counts its responses per second, including the messages of streams. `A's CPU` is the share of one core that
the load generator has used.

The exit code is 1 if a request of B or the admin fails or takes over 2 s, or B loses a lease.
"""

from __future__ import annotations

import argparse
import asyncio
import fnmatch
import json
import resource
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from tests.benchmarks.build import build_go_program
from tests.benchmarks.heavy_user.cases import CASES, Case, Context
from tests.benchmarks.heavy_user.cluster import Nodes, start_danube, start_etcd
from tests.benchmarks.heavy_user.requests import NATIVE
from tests.benchmarks.heavy_user.runner import Plan, Result, run_cases
from tests.support.compatibility.release import CHECKOUT, RELEASES, extract_release

MAX_LATENCY_S = 2.0
TIMEOUT_S = 5.0
ROW = "{:24}{:>8}{:>14}{:>8}{:>6}{:>10}{:>10}{:>9}  {}"
HEADER = ("case", "verdict", "B: slowest, s", "failed", "lost", "A: per s", "alone", "A's CPU", "B's slowest request")


def is_served(result: Result) -> bool:
    """Whether the light user was served as promised."""
    light = result.light
    return not light.failures and not light.lost_lease_count and light.slowest_s <= MAX_LATENCY_S


def _format_counts(counts: Counter[str]) -> str:
    return "; ".join(f"{name} ({count:,})" for name, count in counts.most_common())


def _format_result(result: Result) -> str:
    light = result.light
    row = ROW.format(
        result.name,
        "ok" if is_served(result) else "FAILED",
        f"{light.slowest_s:.2f}",
        light.failures.total(),
        light.lost_lease_count,
        f"{result.compute_rate(result.heavy):,.1f}",
        f"{result.compute_rate(result.heavy_alone):,.1f}" if result.heavy_alone else "",
        f"{result.heavy.cpu_s / result.heavy.duration_s:.0%}",
        light.slowest_request,
    )
    errors = {"B": light.failures, "A": result.heavy_errors}
    return "\n".join([row, *(f"    {user}: {_format_counts(counts)}" for user, counts in errors.items() if counts)])


def _describe_result(result: Result) -> dict[str, Any]:
    return vars(result.light) | {
        "case": result.name,
        "is_served": is_served(result),
        "heavy_per_s": result.compute_rate(result.heavy),
        "heavy_alone_per_s": result.heavy_alone and result.compute_rate(result.heavy_alone),
        "heavy_errors": result.heavy_errors,
    }


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/bench heavy-user", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("patterns", nargs="*", default=["*"], metavar="CASE", help="names or patterns, such as 'etcd-*' (default: all)")
    add("--list", action="store_true", help="print the cases and their operations, and run none")
    store = parser.add_mutually_exclusive_group().add_argument
    store(
        "--release", nargs="?", const=list(RELEASES)[-1], choices=RELEASES, help="run a release (default: the latest)"
    )
    store("--tree", type=Path, metavar="DIR", help="run the nodes of another checkout")
    store("--etcd", action="store_true", help="run etcd, with the cases of the etcd port")
    add("--alone", action="store_true", help="first run each case without B, to compare A's rate")
    add("--no-auth", action="store_true", help="run without authentication, and skip the cases that need it")
    add("--at-leader", action="store_true", help="let A use the leader instead of a follower")
    add("--seconds", type=float, default=3.0, metavar="S", help="length of each case (default: %(default)g)")
    add("--share", type=float, default=1.0, metavar="S", help="fraction of the keys, bytes and callers (default: 1)")
    add("--logs", type=Path, metavar="DIR", help="keep the nodes' logs in DIR")
    add("--json", type=Path, metavar="FILE", help="record the figures of each case")
    return parser


def _select_cases(parser: argparse.ArgumentParser, options: argparse.Namespace) -> list[Case]:
    for pattern in options.patterns:
        if not fnmatch.filter(CASES, pattern):
            parser.error(f"no case matches {pattern}; see --list")
    cases = [
        case
        for name, case in CASES.items()
        if any(fnmatch.fnmatch(name, pattern) for pattern in options.patterns)
        and not (options.no_auth and case.needs_authentication)
        and not (options.etcd and case.port == NATIVE)
    ]
    if not cases:
        parser.error("none of these cases can run with these options")
    return cases


def _start_nodes(options: argparse.Namespace, directory: Path) -> AbstractContextManager[Nodes]:
    if options.etcd:
        return start_etcd(directory, build_go_program("server"))
    version = CHECKOUT
    if options.release:
        version = extract_release(options.release, directory / "release")
    elif options.tree:
        version = options.tree.resolve()
    return start_danube(directory, version, has_authentication=not options.no_auth)


async def _print_results(nodes: Nodes, cases: Sequence[Case], plan: Plan) -> list[Result]:
    print(ROW.format(*HEADER), flush=True)
    results = []
    async for result in run_cases(nodes, cases, plan):
        print(_format_result(result), flush=True)
        results.append(result)
    return results


def _copy_logs(source: Path, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    for log in source.glob("*.log"):
        (target / log.name).write_bytes(log.read_bytes())


def main(arguments: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    parser = _build_parser()
    options = parser.parse_args(arguments)
    if not 0 < options.share <= 1 or options.seconds <= 0:
        parser.error("--share must be above 0 and at most 1, and --seconds above 0")
    cases = _select_cases(parser, options)
    if options.list:
        for case in cases:
            operations = dict.fromkeys(request.operation for request in case.list_requests(Context(share=0)))
            print(f"{case.name}: {case.caller_count:,} callers of {', '.join(operations)}")
        return 0

    _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))
    plan = Plan(options.seconds, TIMEOUT_S, options.share, not options.no_auth, options.at_leader, options.alone)
    with tempfile.TemporaryDirectory() as directory:
        try:
            with _start_nodes(options, Path(directory)) as nodes:
                results = asyncio.run(_print_results(nodes, cases, plan))
        finally:
            if options.logs:
                _copy_logs(Path(directory), options.logs)
    if options.json:
        options.json.write_text(json.dumps(list(map(_describe_result, results)), indent=1))
    return 0 if all(map(is_served, results)) else 1
