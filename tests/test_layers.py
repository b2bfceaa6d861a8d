"""The architecture: which module may import which, and the few constructs that ruff cannot ban."""

import ast
import re
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from scripts.reference.python_api import INTERNAL_MEMBERS

ROOT = Path(__file__).parent.parent
SOURCES = sorted([*ROOT.glob("danube_raft/**/*.py"), *ROOT.glob("cli/**/*.py")])

BASE_PACKAGES = {"errors", "text_encoding", "config", "wire", "version", "__init__"}
NODE_PACKAGES = {"net", "eintr", "log_rate_limiter", "process_stat", "raft", "kv", "flow", "storage", "backup", "node"}
MAY_IMPORT = {
    "errors": set(),
    "version": set(),
    "quantity": set(),
    "text_encoding": set(),
    "config": {"errors", "wire", "quantity", "text_encoding", "config"},
    "wire": {"errors", "text_encoding", "wire"},
    "eintr": set(),
    "greenlets": set(),
    "log_rate_limiter": {"config"},
    "process_stat": set(),
    "net": {"errors", "wire", "greenlets"},
    "flow": {"kv", "flow"},
    "raft": BASE_PACKAGES | {"raft"},
    "kv": BASE_PACKAGES | {"kv"},
    "storage": BASE_PACKAGES | {"process_stat", "storage"},
    "backup": BASE_PACKAGES | {"storage", "backup"},
    "client": {"wire", "net", "eintr", "greenlets", "errors", "client", "__init__"},
    "recipes": {"__init__", "errors", "recipes"},
    "node": BASE_PACKAGES | NODE_PACKAGES,
    "etcd/grpc": {"etcd/grpc", "flow", "log_rate_limiter"},
    "etcd/files": BASE_PACKAGES | {"kv", "etcd/files"},
    "etcd/api": BASE_PACKAGES | NODE_PACKAGES | {"etcd/grpc", "etcd/files", "etcd/api"},
    "etcd/swap": BASE_PACKAGES | NODE_PACKAGES | {"etcd/files", "etcd/swap"},
    "etcd": set(),
    "offline": BASE_PACKAGES | {"storage", "kv", "node", "etcd/files", "offline"},
    "launch": BASE_PACKAGES | NODE_PACKAGES | {"etcd/api", "etcd/files", "etcd/swap", "launch"},
    "launch/embed": {"errors", "eintr", "greenlets", "config", "wire", "client", "node", "launch", "launch/embed"},
    "__init__": {"launch/embed", "client", "errors", "config", "wire", "version"},
    "__main__": {"cli"},
    "testing": {"wire", "launch/embed", "testing"},
    "pytest_plugin": {"__init__", "launch/embed", "testing"},
    "cli": BASE_PACKAGES
    | {"net", "raft", "kv", "storage", "backup", "node", "offline", "client", "quantity", "cli"}
    | {"etcd/api", "launch", "launch/embed"},
}
STORE_PACKAGES = {"raft", "kv", "storage", "wire", "client", "backup", "config", "node"}
PURE_PACKAGES = {"raft", "kv", "flow"}
IMPURE_MODULES = {
    "time", "random", "os", "socket", "zmq", "rocksdict", "threading", "datetime", "secrets", "uuid", "subprocess",
    "pathlib", "tempfile", "logging", "asyncio", "psutil",
}  # fmt: skip
PROCESS_PACKAGES = ("node/kv_server", "node/consensus", "node/log_writer", "node/supervisor", "node/bootstrap")
"""These packages never import each other, and the etcd process imports none of them. They exchange the messages of
`wire/local.py`."""
WIRING_MODULES = {
    "launch/start.py", "launch/swap_check.py", "launch/wiring.py", "launch/process.py", "launch/embed/threads.py",
}  # fmt: skip
"""Only these modules assemble the processes, so only they may import the packages of several."""
CONTEXT_OWNERS = {
    "etcd/api/flow/node_socket.py",
    "launch/process.py",
    "launch/wiring.py",
    "launch/embed/threads.py",
    "node/supervisor/supervisor.py",
}
"""These modules of a node may import zmq, besides `node/transport/`, because they create or forward a context."""


@cache
def _find_nodes(path):
    """The nodes of the file's syntax tree that the rules examine."""
    kinds = (ast.Import, ast.ImportFrom, ast.ExceptHandler, ast.Attribute)
    return [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, kinds)]


def _package_of_file(path):
    parts = path.relative_to(ROOT).parts
    if parts[0] == "cli":
        return "cli"
    return subpackage if (subpackage := "/".join(parts[1:3])) in MAY_IMPORT else parts[1].removesuffix(".py")


def _imports(path):
    for node in _find_nodes(path):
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
    return next((name for name in ("/".join(parts[1:3]), "/".join(parts[1:2])) if name in MAY_IMPORT), "__init__")


def assert_no_import(is_forbidden, paths=SOURCES):
    """Fail with a list of all imports for which `is_forbidden(path, module)` is true."""
    violations = [
        f"{path.relative_to(ROOT)}:{line} imports {module}"
        for path in paths
        for line, module in _imports(path)
        if is_forbidden(path, module)
    ]
    assert not violations, "\n".join(violations)


def _name_in_package(path):
    return path.relative_to(ROOT).as_posix().removeprefix("danube_raft/")


def test_imports_respect_package_layers():
    assert_no_import(lambda path, module: _package_of_module(module) not in {None, *MAY_IMPORT[_package_of_file(path)]})


def test_store_never_imports_etcd():
    """Not through another package either. `danube_raft/__init__.py` imports its names only when they are used."""
    reachable = set(STORE_PACKAGES)
    while new_packages := {name for package in reachable - {"__init__"} for name in MAY_IMPORT[package]} - reachable:
        reachable |= new_packages
    assert not [package for package in reachable if package.startswith("etcd")]


def test_offline_commands_import_only_the_surviving_state_from_the_node():
    permitted = {"danube_raft.node.bootstrap.state_time", "danube_raft.node.bootstrap.surviving_state"}
    assert_no_import(
        lambda path, module: (
            _package_of_file(path) == "offline" and _package_of_module(module) == "node" and module not in permitted
        )
    )


def test_pure_core_imports_no_io_clock_or_random_source():
    assert_no_import(
        lambda path, module: _package_of_file(path) in PURE_PACKAGES and module.split(".")[0] in IMPURE_MODULES
    )


def test_node_uses_sockets_only_in_its_transport():
    def is_forbidden(path, module):
        name = _name_in_package(path)
        is_part_of_node = name.startswith(("node/", "etcd/", "launch/"))
        may_use_sockets = not is_part_of_node or name.startswith("node/transport/") or name in CONTEXT_OWNERS
        return module.split(".")[0] == "zmq" and not may_use_sockets

    assert_no_import(is_forbidden)


def test_nothing_is_unpickled():
    assert_no_import(lambda path, module: module.split(".")[0] == "pickle")


def test_packages_of_different_node_processes_do_not_import_each_other():
    def is_forbidden(path, module):
        name = _name_in_package(path)
        if not name.startswith(("node/", "etcd/", "launch/")) or name in WIRING_MODULES:
            return False
        own_package = "/".join(name.split("/")[:2])
        # The swap is a way to bootstrap a cluster.
        permitted = {own_package, "node/bootstrap"} if own_package == "etcd/swap" else {own_package}
        return "/".join(module.split(".")[1:3]) in {*PROCESS_PACKAGES, "etcd/api", "etcd/swap"} - permitted

    assert_no_import(is_forbidden)


def _imported_modules(path):
    """The project's modules that this file imports, including imports in functions and for type checking."""
    names = _module_names()
    imported = set()
    for statement in _find_nodes(path):
        if isinstance(statement, ast.ImportFrom):
            # Only the files of `cli/` import one another with a dot.
            package = path.relative_to(ROOT).parts[: -statement.level] if statement.level else ()
            module = ".".join((*package, statement.module or "")).rstrip(".")
            for alias in statement.names:
                member = f"{module}.{alias.name}"
                imported.add(member if member in names else module)
    return imported & names


@cache
def _module_names():
    return {_module(source) for source in SOURCES}


def _module(path):
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


@pytest.mark.parametrize(
    ("package", "forbidden"), [("core", ("aio", "sync")), ("runtime", ("aio", "sync")), ("aio", ("sync",))]
)
def test_client_packages_import_only_lower_layers(package, forbidden):
    prefixes = tuple(f"danube_raft.client.{name}" for name in forbidden)
    paths = sorted(ROOT.glob(f"danube_raft/client/{package}/*.py"))
    assert paths
    assert [(path.name, name) for path in paths for name in _imported_modules(path) if name.startswith(prefixes)] == []


def test_recipes_use_only_public_members():
    """`MAY_IMPORT` limits their imports to the public names."""
    paths = sorted(ROOT.glob("danube_raft/recipes/**/*.py"))
    assert paths
    assert [
        f"{path.relative_to(ROOT)}:{node.lineno} uses {node.attr}"
        for path in paths
        for node in _find_nodes(path)
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) != "self"
        if re.fullmatch(r"_[a-z]\w*", node.attr) or node.attr in INTERNAL_MEMBERS
    ] == []


def test_pings_do_not_import_the_choice_of_the_leader():
    paths = sorted(ROOT.glob("danube_raft/node/consensus/pings/*.py"))
    assert paths
    assert_no_import(lambda path, module: module.startswith("danube_raft.node.consensus.leadership"), paths)


def test_modules_have_no_import_cycles():
    TopologicalSorter({_module(path): _imported_modules(path) for path in SOURCES}).prepare()


def test_no_file_imports_a_test_file_or_conftest():
    """Shared code belongs in a module beside its tests or in `tests/support/`, and shared fixtures in a conftest.py."""
    paths = sorted([*ROOT.glob("tests/**/*.py"), *ROOT.glob("scripts/**/*.py")])
    test_modules = {path.stem for path in paths if path.stem.startswith("test_")} | {"conftest"}
    assert Path(__file__).stem in test_modules
    # Parsing all of these files would take seconds.
    statement = re.compile(r"^ *(?:from [\w.]+ )?import (?:\([^)]*\)|.*)", re.MULTILINE)
    assert [
        f"{path.relative_to(ROOT)}: {text.strip()}"
        for path in paths
        for text in statement.findall(path.read_text())
        if not test_modules.isdisjoint(re.findall(r"\w+", text))
    ] == []


def test_only_tests_import_tests():
    """A test may import a generator from `scripts/`. A command that needs a harness has its code in `tests/`."""
    scripts = sorted(ROOT.glob("scripts/**/*.py"))
    assert scripts
    assert_no_import(lambda path, module: module.split(".")[0] == "tests", [*SOURCES, *scripts])


def test_cli_packages_have_no_import_cycles():
    """Each package of `cli/` counts as a whole, and each module beside them on its own."""
    graph = {}
    for path in ROOT.glob("cli/**/*.py"):
        importer = path.relative_to(ROOT / "cli").parts[0].removesuffix(".py")
        imported = {module.split(".")[1] for module in _imported_modules(path) if module.startswith("cli.")}
        graph.setdefault(importer, set()).update(imported - {importer})
    assert "command_table" in graph["main"]
    TopologicalSorter(graph).prepare()


def test_rust_modules_have_no_import_cycles():
    """Each directory of the library counts as a whole. Comments and unit tests may refer to any module."""
    source = ROOT / "clients/rust/src"
    exports = re.findall(r"^pub use (\w+)::([^;]+);", (source / "lib.rs").read_text(), re.MULTILINE)
    module_by_export = {name: module for module, names in exports for name in re.findall(r"\w+", names)}
    graph = {}
    for path in source.rglob("*.rs"):
        importer = path.relative_to(source).parts[0].removesuffix(".rs")
        if importer == "bin" or path.name == "tests.rs":
            continue
        code = re.sub(r"(?ms)^ *//.*?$|^(?:pub\S* )?mod tests \{.*?^\}", "", path.read_text())
        root = "(?:crate|super)" if path.parent == source or path.name == "mod.rs" else "(?:crate|super::super)"
        assert not re.search(rf"\b{root}::[{{*]", code), f"{path}: write one `use` per module"
        imported = {module_by_export.get(name, name) for name in re.findall(rf"\b{root}::(\w+)", code)}
        graph.setdefault(importer, set()).update(imported - {importer})
    assert "dispatcher" in graph["client"]
    TopologicalSorter(graph).prepare()


def test_source_never_catches_failed_assertion():
    """A bug is an AssertionError and must stop the process. ruff rejects the broader handlers."""
    assert [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in SOURCES
        for node in _find_nodes(path)
        if isinstance(node, ast.ExceptHandler) and node.type and "AssertionError" in ast.unparse(node.type)
    ] == []


def test_storage_avoids_pathlib_methods_that_hide_io_errors():
    """Since Python 3.14, these methods of `Path` return False for every error. Use `storage.files.file_type`."""
    # ownership.py ignores such errors on purpose.
    paths = [
        path for path in SOURCES if _package_of_file(path) in ("storage", "offline") and path.name != "ownership.py"
    ]
    assert [
        f"{path.name}:{node.lineno}"
        for path in paths
        for node in _find_nodes(path)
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
        "etcd/api",
        "launch",
        "offline",
        "client",
        "cli",
    }
