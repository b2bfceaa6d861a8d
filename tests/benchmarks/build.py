"""Builds and installs the programs of a comparison, outside the checkout and outside the project's dependencies.

Go builds etcd, its load program and the delaying proxy (`etcd/`). Cargo builds the Rust load programs (`rust/`). The
Python client of etcd gets its own environment (`python/`). Every step is skipped or quick if its sources have not
changed.
"""

from __future__ import annotations

import functools
import hashlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.compatibility.release import CHECKOUT, Release, find_source

BENCH_DIR = Path(__file__).parent
ROOT = BENCH_DIR.parents[1]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "danube-raft"


class BuildError(Exception):
    """A program cannot be built or installed; the message gives the remedy."""


def _run(*command: str | Path, cwd: Path = BENCH_DIR) -> None:
    if shutil.which(command[0]) is None:
        raise BuildError(f"{command[0]} is missing: install it, or select other clients with --clients")
    if subprocess.run(command, cwd=cwd, stdout=sys.stderr, check=False).returncode:
        raise BuildError(f"{' '.join(map(str, command))} failed, for the reason above")


@functools.cache
def build_go_program(name: str) -> Path:
    """The program `server` (etcd), or a load program or proxy in `etcd/`. Raises BuildError."""
    program = CACHE / "go-bench" / name
    _run("go", "build", "-buildvcs=false", "-o", program, f"./{name}", cwd=BENCH_DIR / "etcd")
    return program


@functools.cache
def build_etcd_tool(name: str) -> Path:
    """`etcdctl` or `etcdutl`, from the module that pins them for the tests. Raises BuildError."""
    program = CACHE / "go-bench" / name
    _run("go", "build", "-buildvcs=false", "-o", program, f"go.etcd.io/etcd/{name}/v3", cwd=ROOT / "tests" / "etcd")
    return program


@functools.cache
def build_rust_program(tree: Path, name: str = "bench-load") -> Path:
    """A program of `rust/Cargo.toml`, with the client of the checkout `tree`. Raises BuildError."""
    # A manifest cannot take the path of a dependency as an argument, so each checkout gets a copy of the crate.
    target = CACHE / "rust-bench"
    crate = target / "crates" / hashlib.sha256(bytes(tree)).hexdigest()[:12]
    shutil.copytree(BENCH_DIR / "rust", crate, dirs_exist_ok=True, ignore=shutil.ignore_patterns("target"))
    manifest = crate / "Cargo.toml"
    manifest.write_text(manifest.read_text().replace("../../..", str(tree)))
    _run("cargo", "build", "--release", "--quiet", "--bin", name, "--features", name, "--target-dir", target, cwd=crate)
    (crate / name).unlink(missing_ok=True)  # another benchmark may be running it
    return Path(shutil.copy(target / "release" / name, crate))


@functools.cache
def build_connect_shim() -> Path:
    """The library of `python/connect_shim.c`. Raises BuildError."""
    library = CACHE / "connect_shim.so"
    CACHE.mkdir(parents=True, exist_ok=True)
    temporary = library.with_suffix(f".{os.getpid()}")  # another benchmark may be loading the library
    _run("cc", "-shared", "-fPIC", "-o", temporary, "python/connect_shim.c")
    return temporary.replace(library)


def build_rust_load(version: Release, name: str) -> Path:
    """Like `build_rust_program`, with the client of this checkout, a release or a commit."""
    return build_rust_program(ROOT if version == CHECKOUT else _extract_rust_client(version.version), name)


@functools.cache
def _extract_rust_client(version: str) -> Path:
    """A tree that contains only the Rust client."""
    # The path and the timestamps are the same each time, so Cargo reuses its build. A name such as HEAD would move.
    resolve = ["git", "rev-parse", "--verify", f"{find_source(version).commit}^{{commit}}"]
    commit = subprocess.check_output(resolve, cwd=ROOT, text=True).strip()
    tree = CACHE / "rust-bench" / "releases" / commit
    tree.mkdir(parents=True, exist_ok=True)
    _run("git", "archive", "--output", tree / "client.tar", commit, "clients/rust", cwd=ROOT)
    _run("tar", "-xf", "client.tar", cwd=tree)
    return tree


def has_req_example(version: Release) -> bool:
    """Whether a version has the REQ example, as releases do from 0.6.0 on."""
    return _locate_req_example(version).exists()


def find_req_example(version: Release) -> Path:
    """The file of a version's REQ example. Raises BuildError."""
    if not has_req_example(version):
        raise BuildError(f"release {version.version} has no REQ example: select other clients or stores")
    return _locate_req_example(version)


def _locate_req_example(version: Release) -> Path:
    return Path(version.variables.get("PYTHONPATH", ROOT), "examples", "req_client.py")


@functools.cache
def python_with_etcd_client() -> Path:
    """This interpreter, in an environment with the Python client of etcd. Raises BuildError."""
    environment, requirements = CACHE / "python-bench", BENCH_DIR / "python" / "requirements.txt"
    stamp, expected_stamp = environment / ".installed", f"{sys.version}\n{requirements.read_text()}"
    if not stamp.exists() or stamp.read_text() != expected_stamp:
        _run(sys.executable, "-m", "venv", "--clear", environment)
        _run(
            environment / "bin" / "pip",
            "install",
            "--quiet",
            "--disable-pip-version-check",
            "-r",
            requirements,
        )
        stamp.write_text(expected_stamp)
    return environment / "bin" / "python"


def python_for_checkout(tree: Path) -> Path:
    """The interpreter that has the product of the checkout `tree` installed."""
    return Path(sys.executable) if tree == ROOT else tree / ".venv" / "bin" / "python"


def pinned_versions() -> dict[str, str]:
    """The pinned versions of etcd and its clients."""
    pins = {
        "etcd": ("etcd/go.mod", r"etcd/server/v3 v(\S+)"),
        "aetcd": ("python/requirements.txt", r"aetcd==(\S+)"),
        "etcd-client": ("rust/Cargo.lock", r'name = "etcd-client"\nversion = "(\S+)"'),
    }
    return {name: re.findall(pin, (BENCH_DIR / file).read_text())[0] for name, (file, pin) in pins.items()}
