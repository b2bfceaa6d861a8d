"""contrib/danube/patch.py on generated checkouts, because the tests have no Danube."""

import shutil
import stat
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

PATCH = Path(__file__).parents[2] / "contrib/danube/patch.py"
MANIFEST = "danube-broker/Cargo.toml"
COPY = "danube-raft-external"


def make_checkout(root, version="0.23.0", dependency='danube-raft = {path = "../danube-raft"}', newline="\n"):
    files = {
        MANIFEST: f'[package]\nversion = "{version}"\n\n[dependencies]\n{dependency}\ndanube-schema = "1"\n',
        "Dockerfile": "COPY . .\nRUN cargo build --release --locked --features lakehouse\n",
        "Cargo.lock": "version = 4\n",
        "danube-broker/src/main.rs": "use danube_raft::Raft;\n",
        "danube-raft/src/lib.rs": "pub struct Raft;\n",
    }
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(content, newline=newline)


def read_tree(root):
    return {path.relative_to(root).as_posix(): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def run_patch(root, script=PATCH):
    return subprocess.run([sys.executable, script, root], capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize(("version", "newline"), [("0.22.0", "\n"), ("0.23.0", "\r\n"), ("1.0.0-rc1", "\n")])
def test_patch_adds_the_crate_and_changes_two_lines(tmp_path, version, newline):
    make_checkout(tmp_path, version, newline=newline)
    expected = read_tree(tmp_path)
    dependency = f'{{ package = "{COPY}", path = "../{COPY}" }}'.encode()
    expected[MANIFEST] = expected[MANIFEST].replace(b'{path = "../danube-raft"}', dependency)
    expected["Dockerfile"] = expected["Dockerfile"].replace(b" --locked", b"")

    assert run_patch(tmp_path).returncode == 0
    assert {name: content for name, content in read_tree(tmp_path).items() if not name.startswith(COPY)} == expected


def test_copied_manifests_name_only_files_of_the_checkout(tmp_path):
    make_checkout(tmp_path)
    assert run_patch(tmp_path).returncode == 0

    crate = tomllib.loads((tmp_path / COPY / "Cargo.toml").read_text())
    assert crate["package"]["name"] == COPY
    assert (tmp_path / COPY / crate["bin"][0]["path"]).is_file()

    dependency = crate["dependencies"]["danube-raft-client"]
    client_dir = tmp_path / COPY / dependency["path"]
    client = tomllib.loads((client_dir / "Cargo.toml").read_text())
    assert (client_dir / "src/danube/mod.rs").is_file()
    assert set(dependency["features"]) <= set(client["features"])
    assert not {"test", "dev-dependencies", "profile"} & set(client)
    assert "readme" not in client["package"]
    assert not [name for name in client["dependencies"] if name.startswith("danube")]


def test_second_run_replaces_an_outdated_copy(tmp_path):
    make_checkout(tmp_path)
    run_patch(tmp_path)
    patched = read_tree(tmp_path)
    (tmp_path / COPY / "src/removed.rs").write_text("")
    (tmp_path / COPY / "client/src/lib.rs").unlink()

    assert run_patch(tmp_path).returncode == 0
    assert read_tree(tmp_path) == patched


def test_copy_of_a_read_only_source_is_writable(tmp_path):
    source = tmp_path / "source"
    for name in ("contrib/danube", "clients/rust"):
        shutil.copytree(PATCH.parents[2] / name, source / name, ignore=shutil.ignore_patterns("target"))
    for path in source.rglob("*"):
        path.chmod(0o555)
    make_checkout(tmp_path)

    assert run_patch(tmp_path, source / "contrib/danube/patch.py").returncode == 0
    assert all(path.stat().st_mode & stat.S_IWUSR for path in (tmp_path / COPY).rglob("*"))


def test_source_without_the_crate_is_an_error(tmp_path):
    source = tmp_path / "source"
    shutil.copytree(PATCH.parents[2] / "clients/rust", source / "clients/rust", ignore=shutil.ignore_patterns("target"))
    (source / "contrib/danube").mkdir(parents=True)
    script = shutil.copy(PATCH, source / "contrib/danube")
    make_checkout(tmp_path)

    result = run_patch(tmp_path, script)
    assert result.returncode == 1
    assert "contrib/danube/crate" in result.stderr


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"version": "0.21.0"}, "it is Danube 0.21.0, and this patch needs 0.22.0"),
        ({"version": "0.15.1"}, "use the patch of danube-raft 0.12.0"),
        ({"dependency": 'other = "1"'}, "exactly one line `danube-raft"),
        ({"dependency": "<<<<<<< HEAD"}, "line 5"),
        (None, "it is not a checkout of Danube"),
    ],
)
def test_unsuitable_checkout_stays_unchanged(tmp_path, options, cause):
    if options:
        make_checkout(tmp_path, **options)
    before = read_tree(tmp_path)

    result = run_patch(tmp_path)
    assert (result.returncode, result.stdout) == (1, "")
    assert cause in result.stderr
    assert "Traceback" not in result.stderr
    assert read_tree(tmp_path) == before
