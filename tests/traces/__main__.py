"""Check that the nodes and clients of this checkout behave exactly as those of a commit, in seeded scenarios.

The exit code is 1 if a trace differs or a scenario fails, and 2 after a usage error.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.compatibility.release import ROOT
from tests.traces.comparison import RecordingError, describe_first_difference, load_or_record_digests, record_digests
from tests.traces.recorder import GROUPS

MAX_LISTED_SCENARIOS = 20


def _git(*arguments):
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout


def _parse_arguments():
    parser = argparse.ArgumentParser(prog="scripts/traces", description=__doc__)
    parser.add_argument("groups", nargs="*", metavar="GROUP", help=f"{', '.join(GROUPS)} (default: all)")
    parser.add_argument("--base", default="HEAD", metavar="COMMIT", help="the commit to compare with (default: HEAD)")
    parser.add_argument("--scale", type=int, default=1, metavar="N", help="run N times as many seeds")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), metavar="N", help="processes (default: the cores)")
    arguments = parser.parse_args()

    if unknown_groups := set(arguments.groups) - GROUPS.keys():
        parser.error(f"unknown groups: {', '.join(sorted(unknown_groups))}")
    if arguments.scale < 1 or arguments.jobs < 1:
        parser.error("--scale and --jobs must be positive")
    try:
        arguments.base = _git("rev-parse", "--quiet", "--verify", f"{arguments.base}^{{commit}}").decode().strip()
    except subprocess.CalledProcessError:
        parser.error(f"{arguments.base} is no commit")
    if not _git("ls-tree", arguments.base, "tests/traces"):
        parser.error(f"commit {arguments.base[:8]} is older than this command, and cannot record traces")
    return arguments


def _find_cache_file(commit):
    """The digests of a commit are kept in git's directory, which all worktrees share."""
    directory = ROOT / _git("rev-parse", "--git-common-dir").decode().strip() / "traces"
    directory.mkdir(exist_ok=True)
    return directory / f"{commit}-{sys.implementation.cache_tag}.json"


def _compare(base_tree, arguments):
    scenarios = [
        f"{group}:{seed}"
        for group in arguments.groups or GROUPS
        for seed in range(arguments.scale * GROUPS[group].seed_count)
    ]
    old_digests = load_or_record_digests(base_tree, scenarios, arguments.jobs, _find_cache_file(arguments.base))
    new_digests = record_digests(ROOT, scenarios, arguments.jobs)

    changed_scenarios = [scenario for scenario in scenarios if old_digests[scenario] != new_digests[scenario]]
    if changed_scenarios:
        print(describe_first_difference(base_tree, ROOT, changed_scenarios[0]))
        print("different:", *changed_scenarios[:MAX_LISTED_SCENARIOS])
    print(f"{len(changed_scenarios)} of {len(scenarios)} traces differ from those of {arguments.base[:8]}")
    return 1 if changed_scenarios else 0


def main():
    arguments = _parse_arguments()
    with tempfile.TemporaryDirectory(prefix="danube-raft-traces-") as directory:
        archive = _git("archive", arguments.base, "danube_raft", "tests")
        subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
        try:
            return _compare(Path(directory), arguments)
        except RecordingError as error:
            print(f"{error}error: a scenario has failed", file=sys.stderr)
            return 1


if __name__ == "__main__":
    sys.exit(main())
