"""contrib/danube/patch.py against a model, on generated checkouts and patches, because the tests have no Danube."""

import errno
import fcntl
import hashlib
import json
import os
import random
import shutil
import subprocess
import sys
import tomllib
from itertools import count
from pathlib import Path

import pytest

from contrib.danube import patch
from tests.support.suite.seeds import series

MANIFEST = "danube-broker/Cargo.toml"
PATHS = {"metadata": [MANIFEST, "broker/a.rs", "broker/b.rs"], "storage": ["wal/a.rs", "wal/b.rs", "wal/c.rs"]}
TOKENS = ["one", "two ", "\n", "\n", "\t", "→", "\f", "'"]


def write_tree(root, files):
    shutil.rmtree(root, ignore_errors=True)
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(text.encode())


def end_position(text):
    return [text.count("\n") + 1, len(text.rpartition("\n")[2]) + 1]


class Workspace:
    """A checkout, a release of the patch, and the files that it must produce."""

    def __init__(self, directory, monkeypatch, seed=0):
        self.random, self.monkeypatch = random.Random(seed), monkeypatch
        self.root, self.release = directory / "danube", directory / "release"
        self.newline = "\r\n" if seed % 2 else "\n"
        self.tokens = {
            path: ['version = "0.15.1"\n', *self.random.choices(TOKENS, k=20)]
            for paths in PATHS.values()
            for path in paths
        }
        self.originals = {path: "".join(tokens).replace("\n", self.newline) for path, tokens in self.tokens.items()}
        write_tree(self.root, self.originals)
        monkeypatch.setattr(patch, "PATCH_DIR", self.release)
        monkeypatch.setattr(patch, "CLIENT", self.release / "client")
        self.generate_release()

    def generate_release(self):
        module, code = f"{self.random.randrange(3)}.rs", f"// {self.random.random()}\n"
        files = {"client/Cargo.toml": "", f"client/src/{module}": code}
        self.results = {
            "danube-raft-client/Cargo.toml": "\n[lib]\ntest = false\ndoctest = false\n",
            f"danube-raft-client/src/{module}": code,
        }
        tables = []
        for name, (first, *others) in PATHS.items():
            tables += [self.generate_table(path) for path in (first, self.random.choice(others))]
            tables.append(f'["{name}/{module}"]\ncopy = "{name}/new.rs"\n')
            files[f"{name}/new.rs"] = self.results[f"{name}/{module}"] = code
        files["edits.toml"] = "".join(tables)
        write_tree(self.release, {path: text.replace("\n", self.newline) for path, text in files.items()})

    def generate_table(self, path):
        original, result, edits = "", "", []
        for token in self.tokens[path]:
            kind = self.random.choice(["keep", "keep", "insert", "replace", "delete"]) if original else "insert"
            text = "new" + self.random.choice(TOKENS) if kind in {"insert", "replace"} else ""
            fields = [f"at = {end_position(original)}", *([f"text = {json.dumps(text)}"] if text else [])]
            original += token
            result += text
            if kind in {"keep", "insert"}:
                result += token
            else:
                fields.append(f"to = {end_position(original)}")
            if kind != "keep":
                edits.append("{" + ", ".join(fields) + "}")
        self.results[path] = result.replace("\n", self.newline)
        return f'["{path}"]\nsha256 = "{hashlib.sha256(original.encode()).hexdigest()}"\nedits = [{", ".join(edits)}]\n'

    def read_files(self):
        files = (path for path in self.root.rglob("*") if path.is_file())
        return {str(path.relative_to(self.root)): path.read_bytes().decode() for path in files}

    def assert_patched(self):
        files = self.read_files()
        del files[patch.JOURNAL]
        assert files == self.originals | self.results

    def run(self, *options, hook=lambda: None):
        """Return the command's error message, if any. `hook` runs before and after each rename."""

        def replace(source, target):
            hook()
            source.rename(target)
            hook()

        with self.monkeypatch.context() as context:
            context.setattr(sys, "argv", ["patch.py", str(self.root), *options])
            context.setattr(Path, "replace", replace)
            try:
                patch.main()
            except SystemExit as error:
                return error.code
        return None

    def run_with_fault(self):
        """Return the error message, and the files as SIGKILL would have left them at each step."""
        steps, failing_step, states = count(), self.random.randrange(24), []

        def hook():
            states.append(self.read_files())
            if next(steps) == failing_step:
                raise self.random.choice([KeyboardInterrupt(), OSError(errno.ENOSPC, "disk full")])

        return self.run(hook=hook), states


@pytest.fixture
def workspace(tmp_path, monkeypatch):
    return Workspace(tmp_path, monkeypatch)


def source_files(files):
    return {path: text for path, text in files.items() if path.endswith((".rs", ".toml"))}


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(12, long=300))
def test_upgrades_faults_and_kills_match_the_model(tmp_path, monkeypatch, seed):
    workspace = Workspace(tmp_path, monkeypatch, seed)
    for _ in range(5):
        if workspace.random.random() < 0.2:
            write_tree(workspace.root, workspace.read_files() | workspace.originals)  # as `git restore .` does
        if workspace.random.random() < 0.7:
            workspace.generate_release()
        initial, all_states = workspace.read_files(), []
        for _ in range(workspace.random.randrange(3)):
            before = source_files(workspace.read_files())
            error, states = workspace.run_with_fault()
            if error:
                assert source_files(workspace.read_files()) == before
            else:
                workspace.assert_patched()
            all_states += states
            if states and workspace.random.random() < 0.7:
                write_tree(workspace.root, workspace.random.choice(states))
        assert workspace.run() is None
        workspace.assert_patched()
        complete = [source_files(initial), source_files(workspace.read_files())]
        assert all(source_files(state) in complete or "interrupted" in state[MANIFEST] for state in all_states)
        assert workspace.run(hook=lambda: pytest.fail("a repeated run wrote a file")) is None


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({MANIFEST: 'version = "0.16.0"\n', "wal/a.rs": ""}, "it is Danube 0.16.0, and the patch is for 0.15.1"),
        ({MANIFEST: 'version = "0.15.1"\ndanube-raft-client = {}\n'}, "patched by hand"),
        ({"wal/a.rs": "mine"}, "changes that are not in Danube 0.15.1"),
        ({"danube-raft-client/Cargo.toml": "mine"}, "changes that are not in Danube 0.15.1"),
    ],
)
def test_other_source_is_named_and_left_unchanged(workspace, changes, cause):
    write_tree(workspace.root, workspace.originals | changes)
    message, *paths = workspace.run().split("\n  ")
    assert cause in message
    assert paths == sorted(changes)
    assert workspace.read_files() == workspace.originals | changes


@pytest.mark.parametrize("path", [MANIFEST, "wal/a.rs", "danube-raft-client/Cargo.toml", patch.JOURNAL])
def test_upgrade_never_overwrites_a_later_edit(workspace, path):
    workspace.run()
    (workspace.root / path).write_text("mine")
    before = workspace.read_files()
    workspace.generate_release()
    assert path in workspace.run()
    assert workspace.read_files() == before


def test_storage_option_is_a_usage_error(workspace):
    assert workspace.run("--storage") == 2
    assert workspace.read_files() == workspace.originals


def test_patched_file_keeps_its_mode(workspace):
    (workspace.root / MANIFEST).chmod(0o640)
    assert workspace.run() is None
    workspace.assert_patched()
    assert (workspace.root / MANIFEST).stat().st_mode & 0o777 == 0o640


def test_checkout_is_locked_during_a_run(workspace, request):
    directory = os.open(workspace.root, os.O_RDONLY)
    request.addfinalizer(lambda: os.close(directory))

    def assert_locked():
        with pytest.raises(BlockingIOError):
            fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)

    assert workspace.run(hook=assert_locked) is None


def test_command_needs_only_the_standard_library(tmp_path):
    command = [sys.executable, "-I", "-S", patch.__file__, tmp_path]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1
    assert "not a checkout of Danube" in result.stderr


def test_shipped_patch_is_well_formed_and_includes_the_storage():
    tables = patch.load_patch()
    assert {MANIFEST, "danube-persistent-storage/src/resume.rs"} <= tables.keys()
    for file in tables.values():
        if "copy" in file:
            assert (patch.PATCH_DIR / file["copy"]).is_file()
        else:
            assert len(file["sha256"]) == 64
            assert all(edit.keys() <= {"at", "to", "text"} for edit in file["edits"])
            positions = [position for edit in file["edits"] for position in (edit["at"], edit.get("to", edit["at"]))]
            assert positions == sorted(positions)


def test_copied_client_uses_the_checkouts_danube_core():
    files = patch.client_files()
    copy = tomllib.loads(files["danube-raft-client/Cargo.toml"])
    original = tomllib.loads((patch.CLIENT / "Cargo.toml").read_text())
    core = {"danube-core": {"path": "../danube-core", "optional": True}}
    assert copy["dependencies"] == original["dependencies"] | core
    assert copy.keys() == {"package", "features", "dependencies", "target", "lints", "lib"}
    # Only Rust files are copied, so only the doctests may include another file.
    source = "".join(files.values()).replace("#[cfg(doctest)]\n#[doc = include_str!", "")
    assert "include_str!" not in source
    assert "include_bytes!" not in source
