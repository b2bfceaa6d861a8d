"""Reduces a test file of a release to the tests that use only the client's public names.

A top-level statement is internal if it names a module below `danube_raft.client`, accesses a private attribute of the
released client, or uses a name that an internal statement defines. The wire format does not count, because tests need
it to script a fake node. A test may also change a constant, such as a timeout. It stops if the constant is gone.
"""

import ast
import pkgutil
import re

import pytest

CLIENT_PACKAGE = "danube_raft.client."
INTERNAL_MODULE = re.compile(r"danube_raft\.client(\.\w| import)")
PRIVATE_ATTRIBUTE = re.compile(r"(?:(?<!\bself)(?<!\bos)\.|attr\([\w.]+, ')(_[a-z]\w*)")
CONSTANT_PATCH = re.compile(r"monkeypatch\.setattr\((?:(\w+), \"|\"danube_raft\.client\.([\w.]+)\.)([A-Z_]+)\",")
APPLIES_TO_ALL_TESTS = re.compile(r"autouse=True|^pytestmark\b")


def patch_constant(monkeypatch, module, name, value, raising=True):
    """Change a constant of a module below `danube_raft.client`, or stop the test. CI would reject a skip."""
    try:
        monkeypatch.setattr(pkgutil.resolve_name(CLIENT_PACKAGE + module), name, value, raising)
    except (ImportError, AttributeError):
        pytest.xfail(f"{module}.{name} no longer exists")


def remove_internal_tests(source, private_names):
    """Return the source with blank lines in place of its internal statements, so that line numbers stay valid."""
    source = _rewrite_constant_patches(source)
    lines = source.split("\n")
    for statement in _find_internal_statements(ast.parse(source).body, private_names):
        if APPLIES_TO_ALL_TESTS.search(ast.unparse(statement)):
            return ""
        first_line = min(node.lineno for node in (statement, *getattr(statement, "decorator_list", ())))
        for index in range(first_line - 1, statement.end_lineno):
            lines[index] = ""
    return "\n".join([*lines, f"from {__name__} import patch_constant"])


def _rewrite_constant_patches(source):
    modules = {
        alias.asname or alias.name: f"{statement.module}.{alias.name}".removeprefix(CLIENT_PACKAGE)
        for statement in ast.parse(source).body
        if isinstance(statement, ast.ImportFrom) and statement.module.startswith(CLIENT_PACKAGE)
        for alias in statement.names
    }

    def rewrite(match):
        variable, module, name = match.groups()
        module = module or modules.get(variable)
        return f'patch_constant(monkeypatch, "{module}", "{name}",' if module else match[0]

    return CONSTANT_PATCH.sub(rewrite, source)


def _find_internal_statements(statements, private_names):
    internal = [statement for statement in statements if _is_internal(ast.unparse(statement), private_names)]
    # The loop also visits the statements that it appends.
    for statement in internal:
        names = _find_defined_names(statement)
        internal.extend(other for other in statements if other not in internal and names & _find_used_names(other))
    return internal


def _is_internal(code, private_names):
    return INTERNAL_MODULE.search(code) or private_names.intersection(PRIVATE_ATTRIBUTE.findall(code))


def _find_defined_names(statement):
    if isinstance(statement, ast.Import | ast.ImportFrom):
        return {alias.asname or alias.name for alias in statement.names}
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return {statement.name}
    return {node.id for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}


def _find_used_names(statement):
    """A test requests a fixture with a parameter, or with a string."""
    names = set()
    for node in ast.walk(statement):
        match node:
            case ast.Name(id=name) | ast.arg(arg=name) | ast.Constant(value=str(name)):
                names.add(name)
    return names
