"""Runs the last release's client tests and documented examples against the package and the crate of this checkout.

    python -m tests.support.compatibility.last_release python|rust [OPTION OF THE TEST RUNNER]...

They run in a temporary tree, which takes only `RELEASED_PATHS` from the release and the rest from this checkout.

A failure means that a program of that release may break, so fix the product. Add an exception only if the test is
flaky, depends on internals, forbids an addition, or requires behavior that is unsafe or not in its manual.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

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
    r"(service_ms, on_readable\):\s+)self.endpoint = ": r"\1self.name = self.endpoint = ",  # a model of `Link`
    r"\n    is_connected, is_lost = True, False\n": (  # the same model
        r"\g<0>    has_old_key, has_same_key = False, lambda *_: True\n"
    ),
    r"_next_attempt\(self, now\)": "_next_attempt(*arguments)",  # a wrapper of a method of `Call`
    r'"fence": RAISES}': '"fence": RAISES, "proclaim": RAISES}',  # the table of a lock's members
    r'\nARGUMENTS = {"add_listener"': '\nARGUMENTS = {"proclaim": (1,), "add_listener"',
}
"""Patterns and replacements for the release's tests, which forbid new public names, and may use internal modules."""
_FAILED_MIRROR_TESTS = [
    f"tests/client/test_unopened_handles.py::{name}"
    for client in ("MetadataStore", "AsyncMetadataStore")
    for name in (
        f"test_opening_or_failed_handle_gives_no_wrong_result[{client}-Mirror]",
        f"test_mirror_whose_first_call_failed_starts_anew[{client}]",
    )
]
_LEASE_DROPPING_TESTS = (
    "tests/client/test_leases_and_locks.py::test_leader_keeps_lock_after_new_values_until_real_loss[no lease]",
    "tests/client/test_string_subclasses.py::test_keys_and_prefixes_use_the_string_value",
    "tests/client/test_mutable_arguments.py::test_modified_arguments_do_not_change_what_is_stored",
)
_LOADING_MIRROR_TESTS = (
    "tests/client/test_unopened_handles.py::test_mirror_can_be_polled_before_its_opening_task_starts",
    "tests/client/test_large_revisions.py::test_mirror_applies_large_revision_atomically",
)
_TUTORIAL_TEST = "tests/test_readme.py::test_tutorial_commands_start_and_use_a_cluster"
EXCEPTIONS = {
    ("0.11.0", "python"): {
        **dict.fromkeys(
            _FAILED_MIRROR_TESTS, "it reads a mirror whose `open` has failed, which could serve old values forever"
        ),
        "tests/client/test_condition_truth.py": "it requires truth tests that drop a fence",
        "tests/client/test_two_clusters.py": "its client must follow a cluster that is no recovery of its own",
        "tests/client/test_leases_and_locks.py::test_lock_timeout_names_blocking_key": "it waits for an ordinary key",
        "tests/client/test_mirror.py::test_mirror_accepts_bytes_prefix_and_key": "its readers share a record",
        "tests/client/aio/test_store.py::test_watch_starts_when_awaited": "it requires a watch to miss a put",
        "tests/client/aio/test_store.py::test_watch_closed_while_starting": "it depends on internals",
        "tests/client/test_misbehaving_callbacks.py::test_lock_timeout_without_connection": "it depends on internals",
        "tests/client/test_unopened_handles.py::test_tables_cover_all_store_methods": "it forbids a private method",
        "tests/process/test_req_client.py::test_connection_that_ended_while_idle": "it takes any cluster as recovered",
        **dict.fromkeys(_LEASE_DROPPING_TESTS, "it writes a leased key, and says nothing about the lease"),
        **dict.fromkeys(_LOADING_MIRROR_TESTS, "it reads a mirror that is still loading, and so lacks keys"),
        "tests/client/sync/test_store.py::test_delete_id_allocation": "its fake node lacks the argument `in_steps`",
        "tests/client/test_released_pickles.py": "it loads pickles of 0.3.0 and older",
        "tests/client/sync/test_loop_fallback.py": "its plain callbacks use the event loop, which the guide rules out",
        "tests/client/test_public_names.py::test_store_has_expected": "it requires `enable_user_copies`",
        "tests/client/test_access_keys.py::test_store_reloads_key_file": "it forbids the rotation of an access key",
        _TUTORIAL_TEST: "it forbids the table of authors in the preview of `restore`",
    },
    ("0.11.0", "rust"): {
        "lease::lock_timeout_names_the_key_that_blocks_it": "it waits for an ordinary key",
        "lease::lock_passes_to_waiters_in_fifo_order": "its put takes a key from its lease",
        "danube_failover::broker_handles_only_the_current_expiries_of_other_brokers": "its put drops a TTL",
        "danube_history::new_cluster_on_the_same_endpoint_stops_brokers": "its brokers would restart on an empty store",
        "danube_history::default_stop_handler_exits_the_process": "its broker would restart on an empty store",
        "migrate::migration_matches_the_model": "it requires a copy of the storage metadata, on which topics stall",
    },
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
    build_options = ["--quiet", "--locked", "--features", "migrate", "--config", profile]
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
        check_imports(tree)
        return run_tests(tree, EXCEPTIONS.get((version, language), {}), options)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
