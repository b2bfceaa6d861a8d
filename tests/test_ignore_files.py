"""No secret or data file that a guide, an example or a command writes into a clone reaches git or an image."""

import re
import shutil
import subprocess

from danube_raft.backup.catalog import backup_name
from danube_raft.config import Config
from tests.support.host.build_context import ROOT, is_left_out, read_patterns

NESTED_GITIGNORES = ("clients/rust/.gitignore", "tests/benchmarks/rust/.gitignore")
NAME = r"[\"']?(?:\./)?([\w$][\w$.-]*)(?![\w$./:-])"
FILE_NAME = r"[\"']?(?:\./)?([\w$][\w$.-]*\.[a-z]+)(?![\w$./:-])"
OUTPUT_PATTERN = rf"(?: >>? | (?:--output|--file|-out|-keyout|-o) |snapshot save |tar -c\w*f ){FILE_NAME}"
KEY_PATTERN = r"[ `=]([\w-]+\.key)\b(?![.(])"
DATA_DIR_PATTERN = rf"(?:--data-dir[ =]|data_dir=\"|^ *data_dir: )(?![A-Z$]){NAME}(?=[\"'`]|$| -| \\)"


def list_written_files():
    """The relative paths that the documentation and the examples write to, and the defaults of the commands."""
    sources = [
        ROOT / "README.md",
        *ROOT.glob("docs/**/*.md"),
        *ROOT.glob("examples/*.yaml"),
        *ROOT.glob("clients/*/*.md"),
    ]
    text = "\n".join(path.read_text() for path in sources)
    files = [*re.findall(OUTPUT_PATTERN, text), *re.findall(KEY_PATTERN, text)]
    files += [backup_name(1, 0), backup_name(1, 0, is_encrypted=True)]
    directories = [
        *re.findall(DATA_DIR_PATTERN, text, re.MULTILINE),
        Config().data_dir,
        "danube-cluster",
        "default.etcd",
    ]
    return {*files, *(f"{name.removeprefix('./')}/identity.json" for name in directories)}


def git(directory, *arguments, paths=()):
    command = ["git", "-c", "core.excludesFile=", *arguments]
    result = subprocess.run(command, cwd=directory, input="\n".join(paths), capture_output=True, text=True, check=False)
    return set(result.stdout.splitlines())


def select_ignored_by_git(directory, paths):
    shutil.copy(ROOT / ".gitignore", directory)
    git(directory, "init")
    return git(directory, "check-ignore", "--stdin", paths=paths)


def test_written_files_are_ignored_in_every_directory(tmp_path):
    files = list_written_files()
    assert files >= {"backup-identity.txt", "ca-key.pem", "admin.key", "etcd.db", "trial-data/identity.json"}
    paths = {f"{directory}{file}" for directory in ("", "examples/", "docs/operate/") for file in files}
    assert [path for path in sorted(paths) if not is_left_out(path)] == []
    assert select_ignored_by_git(tmp_path, paths) == paths


def test_no_tracked_file_is_ignored(tmp_path):
    """If a tracked file were missing, git would report the checkout in the image as modified."""
    paths = git(ROOT, "ls-files") | {"tests/data/9.0.0/node/node.key", "tests/data/9.0.0/node/snapshots/1-2.snap"}
    assert [path for path in paths if is_left_out(path)] == []
    assert select_ignored_by_git(tmp_path, paths) == set()


def test_dockerignore_matches_gitignore():
    expected = set()
    for file in (".gitignore", *NESTED_GITIGNORES):
        for line in read_patterns(file):
            negation, pattern = "!" * line.startswith("!"), line.removeprefix("!")
            parents = file.removesuffix(".gitignore") + ("" if pattern.startswith("/") else "**/")
            expected.add(negation + parents + pattern.strip("/"))
    assert set(read_patterns(".dockerignore")) == expected
