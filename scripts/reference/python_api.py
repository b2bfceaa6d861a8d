"""The reference page of the Python API, from the docstrings of the public names.

Generation fails if a public member has no docstring. An asyncio class omits the text that it shares with its
synchronous counterpart, and a method that several classes share is described in full only once.
"""

from __future__ import annotations

import ast
import inspect
import itertools
import re
import textwrap
from collections.abc import Iterator
from enum import Enum
from functools import cache
from typing import Any, NamedTuple, is_typeddict

import danube_raft
from danube_raft import errors, pytest_plugin, recipes
from danube_raft.client.core import operation
from danube_raft.client.core.operation import NodeDigest, SnapshotInfo
from danube_raft.client.transaction import RangeResult
from danube_raft.client.value import JSON, Codec
from danube_raft.wire import entry, status
from danube_raft.wire.entry import MemberChangeRecord
from danube_raft.wire.status import (
    MemberChangeProgress,
    MemberStatus,
    NodeDiagnostics,
    NodeStatus,
    NodeUsage,
    PrefixSize,
    QuotaStatus,
)
from scripts.reference.markdown import escape, render_code, render_table

PUBLIC_OBJECTS = {name: getattr(package, name) for package in (danube_raft, recipes) for name in package.__all__}
SECTIONS = {
    "Client": ("MetadataStore", "Codec"),
    "Results": (
        "Record", "Event", "PutResult", "SwapResult", "Listing", "VersionedValue", "Revision", "LeaseInfo",
        "LockInfo", "QueuePosition", "AuditRecord", "RevisionsBefore", "MetaOptions", "SnapshotInfo", "NodeDigest",
    ),
    "Transactions": ("when", "Txn", "Key", "Keys", "Prefix", "Counter", "Condition", "Step", "Outcome", "RangeResult"),
    "Watches and mirrors": ("Watch", "Mirror", "Connection", "State"),
    "Leases, locks and elections": ("Lease", "Lock", "Election", "Observer", "LeadershipHandle", "Leadership"),
    "Recipes": ("Semaphore", "ReadWriteLock", "Barrier", "TaskQueue", "Task", "DeadLetter"),
    "Status reports": (
        "NodeStatus", "MemberStatus", "MemberChangeProgress", "MemberChangeRecord", "NodeDiagnostics", "NodeUsage",
        "QuotaStatus", "PrefixSize",
    ),
    "asyncio": tuple(name for name in PUBLIC_OBJECTS if name.startswith("Async")),
    "Embedded node": ("Node",),
}  # fmt: skip
UNEXPORTED_TYPES = (
    Codec,
    MemberChangeProgress,
    MemberChangeRecord,
    MemberStatus,
    NodeDiagnostics,
    NodeDigest,
    NodeStatus,
    NodeUsage,
    PrefixSize,
    QuotaStatus,
    RangeResult,
    SnapshotInfo,
)
"""Types of arguments and results that applications do not import."""
CONSTRUCTIBLE_CLASSES = {
    "MetadataStore",
    "AsyncMetadataStore",
    "LeadershipHandle",
    "Node",
    "Key",
    "Keys",
    "Prefix",
    "Counter",
    "Semaphore",
    "ReadWriteLock",
    "Barrier",
    "TaskQueue",
}
"""Classes that applications instantiate. A store creates the others."""
OPAQUE_CLASSES = {"Condition", "Step"}
"""Classes that applications name only in annotations. All their members are internal."""
INTERNAL_MEMBERS = {"of", "to_wire", "outcome", "conditions", "steps", "else_steps", "contents"}
"""Members without a leading underscore that only the client itself uses."""
INTRODUCTION = """\
Import these names from `danube_raft`, the [recipes](#recipes) of both clients from `danube_raft.recipes`, and
the exceptions from `danube_raft.errors`. `danube_raft.__version__` is
the installed version, and `Consistency` is `Literal["linearizable", "session", "stale"]`.
Other modules are internal. Some types on this page, such as `Codec` and `NodeStatus`, are not
exported and only describe arguments or results. The [Python guide](../build/python.md) has examples."""
ALIASES_INTRODUCTION = """\
These names from earlier releases remain valid, without warnings. Each is the same object as its class, and is
imported from the same module."""


class Member(NamedTuple):
    """A method, property or field. Only a method has a signature."""

    name: str
    doc: str
    signature: str = ""


def render_blocks() -> Iterator[str]:
    """The blocks of the page."""
    aliases = _find_aliases(PUBLIC_OBJECTS | vars(errors) | vars(operation) | vars(entry) | vars(status))
    public_objects = PUBLIC_OBJECTS | {cls.__name__: cls for cls in UNEXPORTED_TYPES}
    listed_names = {
        "errors",
        "__version__",
        "Consistency",
        *vars(errors),
        *aliases,
        *itertools.chain(*SECTIONS.values()),
    }
    assert public_objects.keys() <= listed_names, f"add {public_objects.keys() - listed_names} to SECTIONS"
    yield from ("# Python API reference", INTRODUCTION)
    class_by_method: dict[Member, str] = {}
    for title, names in SECTIONS.items():
        yield f"## {title}"
        for name in names:
            yield from _render_item(name, public_objects[name], class_by_method)
    yield from ("## Errors", render_table(("Exception", "Base class", "Description"), _error_rows()))
    yield "## pytest plugin"
    fixtures = (name for name in vars(pytest_plugin) if name.startswith("danube_") and name != "danube_raft")
    yield render_table(
        ("Fixture", "Description"),
        ((f"`{name}`", _require_docstring(getattr(pytest_plugin, name))) for name in fixtures),
    )
    yield from _render_item("Cluster", pytest_plugin.Cluster, class_by_method)
    yield from ("## Aliases", ALIASES_INTRODUCTION)
    yield render_table(("Alias", "Class"), ((f"`{alias}`", f"`{name}`") for alias, name in sorted(aliases.items())))


def _find_aliases(namespace: dict[str, Any]) -> dict[str, str]:
    """The name of the class that each alias in the namespace refers to."""
    return {
        name: value.__name__
        for name, value in namespace.items()
        if inspect.isclass(value) and value.__module__.startswith("danube_raft") and value.__name__ != name
    }


def _error_rows() -> Iterator[tuple[str, str, str]]:
    for name, cls in vars(errors).items():
        if inspect.isclass(cls) and issubclass(cls, errors.DanubeRaftError) and cls.__name__ == name:
            yield f"`{name}`", ", ".join(f"`{base.__name__}`" for base in cls.__bases__), _require_docstring(cls)


def _render_item(name: str, value: Any, class_by_method: dict[Member, str]) -> Iterator[str]:
    yield f"### {name}"
    if not inspect.isclass(value) or name in CONSTRUCTIBLE_CLASSES:
        yield render_code(_format_signature(name, value))
    summary, *details = _render_docstring(_require_docstring(value))
    sync_name = name.removeprefix("Async")
    if name != sync_name:
        shared_blocks = set(_render_docstring(_require_docstring(PUBLIC_OBJECTS[sync_name])))
        details = [block for block in details if block not in shared_blocks]
    yield from (summary, *details)
    if not inspect.isclass(value) or name in OPAQUE_CLASSES:
        return
    members = list(_public_members(value))
    if name != sync_name:
        documented = {member.name for member in _public_members(PUBLIC_OBJECTS[sync_name])}
        yield f"See [{sync_name}](#{sync_name.lower()}) for details, and for these members:"
        yield render_code("\n".join(member.signature or member.name for member in members if member.name in documented))
        members = [member for member in members if member.name not in documented]
    attributes = (member for member in members if not member.signature)
    yield render_table(
        ("Key" if is_typeddict(value) else "Attribute", "Description"),
        ((f"`{member.name}`", member.doc) for member in attributes),
    )
    for member in members:
        if member.signature:
            blocks = list(_render_docstring(member.doc))
            owner = class_by_method.setdefault(member, name)
            if owner != name and len(blocks) > 1:
                blocks = [f"Same as [{owner}.{member.name}](#{owner.lower()}{member.name})."]
            yield from (f"#### {name}.{member.name}", render_code(member.signature), *blocks)


def _public_members(cls: type) -> Iterator[Member]:
    """The public members in source order, starting with those of the class itself."""
    seen = set(INTERNAL_MEMBERS)
    for base in _class_and_bases(cls):
        if base.__module__.startswith("danube_raft"):
            for name, field_doc in _list_declarations(base):
                if name not in seen and not name.startswith("_"):
                    seen.add(name)
                    value = inspect.getattr_static(cls, name, None)
                    if field_doc is not None:
                        assert field_doc, f"{base.__name__}.{name} is public and has no docstring"
                        yield Member(name, field_doc)
                    elif inspect.isfunction(value):
                        yield Member(name, _require_docstring(value), _format_signature(name, value))
                    else:
                        yield Member(name, _require_docstring(getattr(cls, name)))


def _class_and_bases(cls: type) -> Iterator[type]:
    """The class and its bases. A TypedDict drops its bases from the MRO, so they are read from the source."""
    yield from cls.__mro__
    if is_typeddict(cls):
        for base in _parse_class(cls).bases:
            base_class = vars(inspect.getmodule(cls)).get(ast.unparse(base))
            if isinstance(base_class, type):
                yield from _class_and_bases(base_class)


def _parse_class(cls: type) -> ast.ClassDef:
    (tree,) = ast.parse(textwrap.dedent(inspect.getsource(cls))).body
    assert isinstance(tree, ast.ClassDef)
    return tree


@cache
def _list_declarations(cls: type) -> list[tuple[str, str | None]]:
    """The names that a class body or its `__init__` declares.

    A field comes with its type and docstring, or with an empty string if it has no docstring. A function comes with
    None.
    """
    tree = _parse_class(cls)
    functions = [node for node in tree.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    statements = [*tree.body, *(node for method in functions if method.name == "__init__" for node in method.body)]
    fields: list[tuple[str, str | None]] = []
    for node, next_node in itertools.pairwise([*statements, None]):
        if isinstance(node, ast.AnnAssign | ast.Assign):
            target = node.target if isinstance(node, ast.AnnAssign) else node.targets[0]
            doc = _describe_field(node, next_node)
            pattern = r"(\w+)" if node in tree.body else r"self\.(\w+)"
            if match := re.fullmatch(pattern, ast.unparse(target)):
                fields.append((match[1], doc))
    return fields + [(function.name, None) for function in functions]


def _describe_field(field: ast.AnnAssign | ast.Assign, next_node: ast.stmt | None) -> str:
    """The type and the description of a field, or an empty string if it has no description.

    The description of a status key that is a metric starts with the help text in its annotation.
    """
    annotation = field.annotation if isinstance(field, ast.AnnAssign) else None
    texts = []
    match annotation:
        case ast.Subscript(ast.Name("Annotated"), ast.Tuple([value_type, _, ast.Constant(str(help_text))])):
            annotation = value_type
            texts.append(re.sub(r"^1 if (.*), otherwise 0\.", r"Whether \1.", help_text))
    if isinstance(next_node, ast.Expr) and isinstance(next_node.value, ast.Constant):
        texts.append(str(next_node.value.value))
    if texts and annotation:
        texts.insert(0, f"`{ast.unparse(annotation)}`.")
    return " ".join(texts)


def _require_docstring(value: Any) -> str:
    doc = inspect.getdoc(value)
    assert doc, f"{getattr(value, 'fget', value)} is public and has no docstring"
    return doc


def _format_signature(name: str, value: Any) -> str:
    """The signature without `self`, with annotations as the source spells them and with defaults resolved."""
    function = value.__init__ if inspect.isclass(value) else value
    signature = inspect.signature(function)
    parameters = [
        parameter.replace(annotation=_verbatim(parameter.annotation), default=_format_default(parameter.default))
        for parameter in signature.parameters.values()
        if parameter.name != "self"
    ]
    returns = _verbatim(signature.return_annotation) if function is value else signature.empty
    is_async = inspect.iscoroutinefunction(function)
    text = f"{'async ' * is_async}{name}{signature.replace(parameters=parameters, return_annotation=returns)}"
    return ",\n    ".join(_wrap_parts(text.split(", ")))


class _Verbatim(str):
    """Text that `inspect.Signature` prints without quotes."""

    __repr__ = str.__str__


def _verbatim(annotation: Any) -> Any:
    return _Verbatim(annotation) if isinstance(annotation, str) else annotation


def _format_default(value: Any) -> Any:
    return _Verbatim("JSON" if value is JSON else value) if value is JSON or isinstance(value, Enum) else value


def _wrap_parts(parts: list[str], width: int = 110) -> list[str]:
    lines = [parts[0]]
    for part in parts[1:]:
        if len(lines[-1]) + len(part) < width:
            lines[-1] += f", {part}"
        else:
            lines.append(part)
    return lines


def _render_docstring(doc: str) -> Iterator[str]:
    """Convert the `Args:`, `Returns:` and `Raises:` sections of a docstring to Markdown."""
    # Without its language, an example is not run by the tests of the documentation.
    for paragraph in re.findall(
        r"^```.*?^```$|\S.*?(?=\n\n+\S|\Z)", doc.replace("```python", "```"), re.DOTALL | re.MULTILINE
    ):
        title, _, body = paragraph.partition(":\n")
        if title in ("Args", "Raises", "Attributes"):
            items = (" ".join(item.split()) for item in re.split(r"\n(?=\S)", textwrap.dedent(body)))
            lines = ("- " + escape(re.sub(r"^([\w*, .]+):", r"`\1`:", item)) for item in items)
            yield "\n".join([f"**{title}:**\n", *lines])
        elif title in ("Returns", "Yields"):
            yield f"**{title}:** {escape(' '.join(body.split()))}"
        else:
            yield paragraph if paragraph.startswith("```") else escape(paragraph)
