"""Structural rules for the source tree: import layers, size limits, docstrings and banned constructs."""

import ast
import re
from collections import Counter
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
SOURCES = sorted([*ROOT.glob("danube_raft/**/*.py"), *ROOT.glob("cli/**/*.py")])
TESTS = sorted(ROOT.glob("tests/**/*.py"))

FILE_LINES_MAX = 600
TEST_FILE_LINES_MAX = 800
FUNCTION_LINES_MAX = 70
BANNED_FILE_NAMES = {"utils", "util", "helpers", "helper", "common", "manager", "misc"}

BASE_PACKAGES = {"errors", "config", "wire", "version", "__init__"}
MAY_IMPORT = {
    "errors": set(),
    "version": set(),
    "config": {"errors", "wire", "config"},
    "wire": {"errors", "wire"},
    "eintr": set(),
    "net": {"errors", "wire"},
    "raft": BASE_PACKAGES | {"raft"},
    "kv": BASE_PACKAGES | {"kv"},
    "storage": BASE_PACKAGES | {"storage"},
    "backup": BASE_PACKAGES | {"storage", "backup"},
    "client": {"wire", "net", "eintr", "errors", "client", "__init__"},
    "grpc": {"grpc"},
    "etcd_file": BASE_PACKAGES | {"kv", "etcd_file"},
    "node": BASE_PACKAGES | {"net", "eintr", "raft", "kv", "storage", "backup", "grpc", "etcd_file", "offline", "node"},
    "embed": {"errors", "eintr", "config", "wire", "client", "node"},
    "offline": BASE_PACKAGES | {"storage", "kv", "etcd_file", "offline"},
    "__init__": {"node", "client", "errors", "config", "wire", "version"},
    "__main__": {"cli"},
    "pytest_plugin": {"__init__", "node"},
    "cli": BASE_PACKAGES | {"net", "raft", "kv", "storage", "backup", "node", "offline", "client", "cli"},
}
PURE_PACKAGES = {"raft", "kv"}
IMPURE_MODULES = {
    "time", "random", "os", "socket", "zmq", "rocksdict", "threading", "datetime", "secrets", "uuid", "subprocess",
    "pathlib", "tempfile", "logging", "asyncio", "psutil",
}  # fmt: skip
PROCESS_PACKAGES = {"kv_server", "consensus", "log_writer", "bootstrap", "supervisor", "etcd"}
"""These packages of `node/` never import each other. They exchange the messages of `wire/local.py`."""
WIRING_MODULES = {"node/start.py", "node/wiring.py", "node/process.py"}
CONTEXT_OWNERS = {
    "node/process.py",
    "node/wiring.py",
    "node/supervisor/supervisor.py",
    "node/embed/threads.py",
}
"""These modules may import zmq, besides `node/transport/`, because they create or forward a context."""


@cache
def parse_file(path):
    return ast.parse(path.read_text())


def _package_of_file(path):
    parts = path.relative_to(ROOT).parts
    if parts[0] == "cli":
        return "cli"
    if parts[1:3] == ("node", "embed"):
        return "embed"
    return parts[1].removesuffix(".py")


def _imports(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
        elif isinstance(node, ast.ImportFrom) and node.level == 0 and node.module:
            if node.module == "danube_raft":
                for alias in node.names:
                    yield node.lineno, f"danube_raft.{alias.name}"
            else:
                yield node.lineno, node.module


def _package_of_module(module):
    parts = module.split(".")
    if parts[0] == "danube_raft_cli":
        return "cli"
    if parts[0] != "danube_raft":
        return None
    known = set(MAY_IMPORT) | {"web"}
    return parts[1] if len(parts) > 1 and parts[1] in known else "__init__"


@pytest.mark.parametrize("path", SOURCES, ids=lambda source_path: str(source_path.relative_to(ROOT)))
def test_imports_respect_package_layers(path):
    package = _package_of_file(path)
    for line, module in _imports(parse_file(path)):
        target = _package_of_module(module)
        assert target is None or target in MAY_IMPORT[package], f"{path}:{line} {package} may not import {module}"
        if package in PURE_PACKAGES:
            assert module.split(".")[0] not in IMPURE_MODULES, f"{path}:{line} the pure core imports {module}"
        if module.split(".")[0] == "zmq" and package in ("node", "embed"):
            name = str(path.relative_to(ROOT / "danube_raft"))
            is_allowed = name.startswith("node/transport/") or name in CONTEXT_OWNERS
            assert is_allowed, f"{path}:{line} sockets belong to node/transport/"
        assert module.split(".")[0] != "pickle", f"{path}:{line} nothing is ever unpickled"


@pytest.mark.parametrize(
    "path", sorted(ROOT.glob("danube_raft/node/**/*.py")), ids=lambda source_path: str(source_path.relative_to(ROOT))
)
def test_packages_of_different_node_processes_do_not_import_each_other(path):
    name = str(path.relative_to(ROOT / "danube_raft"))
    own_package = name.split("/")[1]
    for line, module in _imports(parse_file(path)):
        imported_package = module.removeprefix("danube_raft.node.").split(".")[0]
        is_allowed = (
            imported_package not in PROCESS_PACKAGES or imported_package == own_package or name in WIRING_MODULES
        )
        assert is_allowed, f"{path}:{line} {own_package} may not import {module}: send a message of wire/local.py"


def _imported_modules(path):
    """The project's modules that this file imports, including imports in functions and for type checking."""
    names = {_module(source) for source in SOURCES}
    imported = set()
    for statement in ast.walk(parse_file(path)):
        if isinstance(statement, ast.ImportFrom):
            # Only the files of `cli/` import one another with a dot.
            package = path.relative_to(ROOT).parts[: -statement.level] if statement.level else ()
            module = ".".join((*package, statement.module or "")).rstrip(".")
            for alias in statement.names:
                member = f"{module}.{alias.name}"
                imported.add(member if member in names else module)
    return imported & names


def _module(path):
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


@pytest.mark.parametrize(("package", "forbidden"), [("core", ("aio", "sync")), ("aio", ("sync",))])
def test_client_packages_import_only_lower_layers(package, forbidden):
    prefixes = tuple(f"danube_raft.client.{name}" for name in forbidden)
    paths = sorted(ROOT.glob(f"danube_raft/client/{package}/*.py"))
    assert paths
    assert [(path.name, name) for path in paths for name in _imported_modules(path) if name.startswith(prefixes)] == []


def test_modules_have_no_import_cycles():
    TopologicalSorter({_module(path): _imported_modules(path) for path in SOURCES}).prepare()


def test_public_class_names_are_unique():
    names = Counter(node.name for path in SOURCES for node in parse_file(path).body if isinstance(node, ast.ClassDef))
    assert [name for name, count in names.items() if count > 1 and name[0] != "_"] == []


@pytest.mark.parametrize("path", SOURCES + TESTS, ids=lambda source_path: str(source_path.relative_to(ROOT)))
def test_files_and_functions_respect_size_limits(path):
    text = path.read_text()
    is_test = path in TESTS
    limit = TEST_FILE_LINES_MAX if is_test else FILE_LINES_MAX
    assert text.count("\n") <= limit, f"{path} has {text.count(chr(10))} lines: split it"
    assert path.stem not in BANNED_FILE_NAMES, f"{path}: name the file after its subject"
    for node in ast.walk(parse_file(path)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.end_lineno is not None and not is_test:
            size = node.end_lineno - node.lineno + 1
            assert size <= FUNCTION_LINES_MAX, f"{path}:{node.lineno} {node.name} has {size} lines"


@pytest.mark.parametrize("path", SOURCES + TESTS, ids=lambda source_path: str(source_path.relative_to(ROOT)))
def test_modules_have_docstrings_and_no_todo_markers(path):
    text = path.read_text()
    tree = parse_file(path)
    if text.strip():
        assert ast.get_docstring(tree), f"{path} has no docstring"
    unfinished = re.search(r"\b(TO" + r"DO|FIX" + r"ME|XX" + r"X|HA" + r"CK|NotImplemented" + r"Error)\b", text)
    assert not unfinished, f"{path} has {unfinished and unfinished[0]}"


@pytest.mark.parametrize("path", TESTS, ids=lambda source_path: str(source_path.relative_to(ROOT)))
def test_tests_do_not_call_sleep(path):
    for node in ast.walk(parse_file(path)):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "sleep":
            pytest.fail(f"{path}:{node.lineno} sleeps")


@pytest.mark.parametrize("path", SOURCES, ids=lambda source_path: str(source_path.relative_to(ROOT)))
def test_public_classes_and_functions_have_docstrings(path):
    tree = parse_file(path)
    for node in tree.body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef) and not node.name.startswith("_"):
            assert ast.get_docstring(node), f"{path}:{node.lineno} {node.name} has no docstring"


@pytest.mark.parametrize("path", SOURCES, ids=lambda source_path: str(source_path.relative_to(ROOT)))
def test_source_has_no_bare_or_broad_except(path):
    """A bug is an AssertionError and is never caught; rocksdict alone raises a bare Exception, mapped in one place."""
    for node in ast.walk(parse_file(path)):
        if isinstance(node, ast.ExceptHandler):
            assert node.type is not None, f"{path}:{node.lineno} bare except"
            names = {n.id for n in ast.walk(node.type) if isinstance(n, ast.Name)}
            broad_names = names & {"BaseException", "AssertionError"}
            assert not broad_names, f"{path}:{node.lineno} catches {broad_names}"


def test_storage_avoids_pathlib_methods_that_hide_io_errors():
    """Since Python 3.14, these methods of `Path` return False for every error. Use `storage.files.file_type`."""
    # ownership.py ignores such errors on purpose.
    paths = [
        path for path in SOURCES if _package_of_file(path) in ("storage", "offline") and path.name != "ownership.py"
    ]
    assert [
        f"{path.name}:{node.lineno}"
        for path in paths
        for node in ast.walk(parse_file(path))
        if isinstance(node, ast.Attribute) and node.attr in ("exists", "is_dir", "is_file", "is_symlink")
    ] == []


def test_source_glob_finds_every_package():
    """A glob that finds nothing would make every test above pass."""
    assert len(SOURCES) > 20
    assert {_package_of_file(path) for path in SOURCES} >= {
        "wire",
        "raft",
        "kv",
        "storage",
        "node",
        "offline",
        "client",
        "cli",
    }
