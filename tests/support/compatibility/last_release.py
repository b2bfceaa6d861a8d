"""Runs the last release's client tests and documented examples against the package and the crate of this checkout.

    python -m tests.support.compatibility.last_release python|rust [OPTION OF THE TEST RUNNER]...

They run in a temporary tree, which takes only `RELEASED_PATHS` from the release and the rest from this checkout.
Of the Python client's tests, only those that use public names run (`public_tests.py`).

A failure means that a program of that release may break, so fix the product. Add an exception only if the test is
flaky, forbids an addition, or requires behavior that is unsafe, not in its manual, or has a step in the changelog.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.compatibility.public_tests import remove_internal_tests
from tests.support.compatibility.release import RELEASES, ROOT

CRATE = "clients/rust"
RELEASED_PATHS = ("README.md", "docs", "examples", "tests", f"{CRATE}/README.md", f"{CRATE}/examples", f"{CRATE}/tests")
PYTHON_TESTS = (
    "tests/client",
    "tests/process/test_req_client.py",
    "tests/test_pytest_plugin.py",
    "tests/test_readme.py::test_guide_examples_run_and_print_documented_output",
    "tests/test_readme.py::test_tutorial_commands_start_and_use_a_cluster",
)
TEST_REWRITES = {
    r"assert (.*) == (PUBLIC_NAMES|STORE_METHODS)\n": r"assert set(\1) >= set(\2)\n",
    r'"lock", "election"}': '"lock", "election", "with_options"}',
    r'Election: {"campaign"}': 'Election: {"campaign", "observe"}',
    r"def _status\(self\)": "def _status(self, *_)",
    r'"_status", lambda:': '"_status", lambda *_:',
}
"""Patterns and replacements for the release's tests, which forbid new names, arguments and non-blocking methods."""
EXCEPTIONS = {
    ("0.12.0", "python"): {
        **{
            f"tests/client/test_two_clusters.py::{name}": "its fake recovery replaces no cluster, so a switch is unsafe"
            for name in (
                "test_client_switches_to_other_cluster_when_current_one_has_no_leader",
                "test_listing_never_mixes_pages_of_two_clusters",
                "test_mirror_switches_from_leaderless_cluster_to_cluster_with_leader",
                "test_client_does_not_return_to_replaced_cluster",
            )
        },
        "tests/client/test_value_edits.py": "it edits values, which are read-only",
        "tests/client/test_condition_truth.py::test_discarded_branch_raises": "the run raises instead of the call",
        "tests/client/test_mutable_arguments.py::test_reused_transaction_encodes": "a step copies its value",
        "tests/client/test_sync_async_parity.py::test_sync_and_async_classes_have_same_members": (
            "it forbids new methods that do not block"
        ),
        "tests/client/test_error_tree.py": "it forbids a second base class of an error",
        "tests/client/test_update.py::test_update_matches_model": "it recreates an expired key as a permanent key",
        "tests/client/test_unopened_handles.py::test_tables_cover": "it forbids new handles and arguments",
        "tests/client/test_mirror.py::test_blocking_call_in_on_change": "it forbids a callback to open a lease",
        **{
            f"tests/client/test_misbehaving_callbacks.py::{name}": "it requires a callback to block the client"
            for name in ("test_lost_lock_error_names_slow_on_change", "test_mirror_wait_times_out_despite_blocked")
        },
        "tests/client/sync/test_interrupts.py::test_interrupted_leadership_handle": (
            "it counts the client's background thread as a leak of the handle"
        ),
        "tests/client/test_descriptor_shortage.py::test_real_limit_is_logged": (
            "it starts a first watch with five free descriptors, and expects a log record besides Overloaded"
        ),
    }
}
"""By (release, "python" or "rust"): the tests that do not run, each with its reason. A name is a prefix of test names,
or the path of a Python file."""


def build_tree(commit, tree):
    archive = subprocess.check_output(["git", "archive", commit, *RELEASED_PATHS], cwd=ROOT)
    # All files of the crate get new timestamps, because Cargo would otherwise reuse the build of an earlier run.
    subprocess.run(["tar", "-x", "--touch", "-C", tree], input=archive, check=True)
    for path in tree.glob("tests/**/*.py"):
        for pattern, replacement in TEST_REWRITES.items():
            path.write_text(re.sub(pattern, replacement, path.read_text()))
    shutil.copytree(ROOT / CRATE / "src", tree / CRATE / "src", copy_function=shutil.copy)
    for path in (*ROOT.iterdir(), *(ROOT / CRATE).glob("Cargo.*")):
        link = tree / path.relative_to(ROOT)
        if not link.exists():
            link.symlink_to(path)


def check_imports(tree):
    """Exit unless Python imports this checkout, both in the tree and, with `-P`, in any other directory."""
    program = "import danube_raft, danube_raft_cli; print(*danube_raft.__path__, *danube_raft_cli.__path__, sep='\\n')"
    for option in ("-c", "-Pc"):
        paths = subprocess.check_output([sys.executable, option, program], cwd=tree, text=True).splitlines()
        if {Path(path).resolve().parent for path in paths} != {ROOT.resolve()}:
            sys.exit(f"error: Python imports {' and '.join(paths)} instead of the packages in {ROOT}")


def check_exceptions(exceptions, list_command, directory):
    """Exit unless every exception is a file in `directory`, or matches a test that `list_command` prints."""
    listing = subprocess.run(list_command, cwd=directory, stdout=subprocess.PIPE, text=True, check=False)
    if listing.returncode:
        sys.exit(f"{listing.stdout}error: cannot load the tests of the release")
    for name, reason in exceptions.items():
        if f"\n{name}" not in f"\n{listing.stdout}" and not (directory / name).is_file():
            sys.exit(f"error: the exception {name} matches no test of the release")
        print(f"not run: {name}, because {reason}", flush=True)


def limit_to_public_names(commit, tree):
    search = ["git", "grep", "-ohP", r"(def |self\.)\K_[a-z]\w*", commit, "--", "danube_raft/client"]
    private_names = set(subprocess.check_output(search, cwd=ROOT, text=True).split())
    for path in tree.glob("tests/client/**/test_*.py"):
        path.write_text(remove_internal_tests(path.read_text(), private_names))
    shutil.copy(Path(__file__).with_name("public_tests.py"), tree / "tests/support/compatibility")
    # The fixtures shorten the client's internal timeouts, and the fake node serves its requests, so both must match it.
    shutil.copy(ROOT / "tests/client/conftest.py", tree / "tests/client")
    shutil.copytree(ROOT / "tests/support/client", tree / "tests/support/client", dirs_exist_ok=True)


def run_python_tests(tree, exceptions, options):
    shutil.copy(Path(__file__).with_name("released_broker.py"), tree / "tests/process/test_broker_examples.py")
    examples = sorted(tree.glob("tests/process/test_*_examples.py"))
    # The tests in core/ call internal classes, which no program uses.
    ignored = [f"--ignore={path}" for path in ("tests/client/core", *exceptions)]
    pytest = [sys.executable, "-m", "pytest", *PYTHON_TESTS, *examples, *ignored]
    check_exceptions(exceptions, [*pytest, "--collect-only"], tree)
    deselected = [f"--deselect={name}" for name in exceptions]
    return subprocess.call([*pytest, "--numprocesses=4", "--dist=loadfile", *deselected, *options], cwd=tree)


def run_rust_tests(tree, exceptions, options):
    target = ROOT / CRATE / os.environ.get("CARGO_TARGET_DIR", "target")
    os.environ.update(CARGO_TARGET_DIR=str(target), REPOSITORY_ROOT=str(tree))
    # A different profile keeps these artifacts apart from those of this checkout's tests, but shares the dependencies.
    profile = "profile.dev.package.danube-raft-client.codegen-units=15"
    # No Cargo features, because 0.13.0 removes `migrate` and replaces the API of `danube`, as the changelog states.
    build_options = ["--quiet", "--locked", "--config", profile]
    tests = ["cargo", "test", *build_options, "--test", "integration", "--"]
    check_exceptions(exceptions, [*tests, "--list"], tree / CRATE)
    listing = subprocess.check_output([*tests, "--list", *options], cwd=tree / CRATE, text=True)
    if ": test\n" not in listing:
        sys.exit(f"error: no Rust test of the release matches {' '.join(options)}")
    commands = (
        ["cargo", "build", *build_options, "--examples"],
        [*tests, *(f"--skip={name}" for name in exceptions), *options],
        ["cargo", "test", *build_options, "--doc"],
    )
    exit_codes = [subprocess.call(command, cwd=tree / CRATE) for command in commands]
    return int(any(exit_codes))


def main(language, *options):
    run_tests = {"python": run_python_tests, "rust": run_rust_tests}[language]
    version = list(RELEASES)[-1]
    print(f"running the {language.title()} tests of release {version} against {ROOT}", flush=True)
    with tempfile.TemporaryDirectory(prefix="danube-raft-last-release-") as directory:
        tree = Path(directory)
        build_tree(RELEASES[version].commit, tree)
        limit_to_public_names(RELEASES[version].commit, tree)
        check_imports(tree)
        return run_tests(tree, EXCEPTIONS.get((version, language), {}), options)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
