"""Finds the tests that `--seeds` changes, so that a sample of the long series can omit all others.

A test may call `series` only when it runs, or through a harness, so collecting it does not show that. This module reads
the source instead. It follows top-level names and `from` imports.
"""

import ast
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[3]
SEEDS_MODULE = "tests.support.suite.seeds"
SEEDS_FUNCTIONS = {"series", "sample", "is_long_run", "is_sample"}


@cache
def find_seed_users(path):
    """The top-level names of a file whose definitions use one of `SEEDS_FUNCTIONS`, directly or indirectly."""
    statements = ast.parse(path.read_text()).body if path.exists() else []
    users = {
        alias.asname or alias.name
        for statement in statements
        if isinstance(statement, ast.ImportFrom) and (statement.level or statement.module.startswith("tests."))
        for alias in statement.names
        if _imports_seed_user(path, statement, alias.name)
    }
    definitions = [(_list_defined(statement), _list_used(statement)) for statement in statements] if users else []
    while added := {name for defined, used in definitions if used & users for name in defined} - users:
        users |= added
    return users


def _imports_seed_user(path, statement, name):
    """`name` is either defined in the imported module, or a module of the imported package."""
    if statement.module == SEEDS_MODULE:
        return name in SEEDS_FUNCTIONS
    source = (path.parents[statement.level - 1] if statement.level else ROOT).joinpath(
        *(statement.module or "").split(".")
    )
    return name in find_seed_users(source.with_suffix(".py")) or bool(find_seed_users(source / f"{name}.py"))


def _list_defined(statement):
    """An assignment to an attribute, as in `Machine.TestCase.settings = ...`, counts as a definition of `Machine`."""
    if isinstance(statement, ast.Assign):
        return set().union(*map(_list_used, statement.targets))
    return {statement.name} if hasattr(statement, "name") else set()


def _list_used(tree):
    """Parameters count, because they name fixtures."""
    return {
        node.id if isinstance(node, ast.Name) else node.arg
        for node in ast.walk(tree)
        if isinstance(node, ast.Name | ast.arg)
    }
