"""Divides a Python file into scopes, so that a mutant depends only on the part of the file that it changes.

A scope is a function, a class, or a variable of a module or class, under its qualified name: `Log.append`, `Log`,
`MESSAGE_HANDLERS`. It consists of whole lines, and includes its decorators and the scopes nested in it. Definitions
with the same name, such as a property and its setter, form one scope. The remaining lines of the module, such as its
imports, form the scope `TOP_LEVEL`.
"""

import ast
import re
from functools import cache
from typing import NamedTuple

TOP_LEVEL = ""


class Span(NamedTuple):
    """The characters `text[start:end]` of a file."""

    start: int
    end: int


@cache
def parse_scopes(text):
    """The spans of each scope, by its name. A scope precedes those nested in it. Raises SyntaxError."""
    line_starts = [0, *(newline.end() for newline in re.finditer("\n", text)), len(text)]
    scopes = {}
    for name, statement in _walk_definitions(ast.parse(text)):
        first_line = min(node.lineno for node in (statement, *getattr(statement, "decorator_list", ())))
        scopes.setdefault(name, []).append(Span(line_starts[first_line - 1], line_starts[statement.end_lineno]))

    definitions = sorted(span for name, spans in scopes.items() if "." not in name for span in spans)
    gap_starts = [0, *(span.end for span in definitions)]
    gap_ends = [*(span.start for span in definitions), len(text)]
    return {TOP_LEVEL: list(map(Span, gap_starts, gap_ends)), **scopes}


def _walk_definitions(parent, prefix="", *, is_in_function=False):
    """Yield (qualified name, statement) for each definition below `parent`, also inside `if`, `try` and the like."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            name = prefix + node.name
            yield name, node
            yield from _walk_definitions(node, f"{name}.", is_in_function=not isinstance(node, ast.ClassDef))
        elif isinstance(node, ast.Assign | ast.AnnAssign) and not is_in_function:
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            if isinstance(target, ast.Name):
                yield prefix + target.id, node
        elif not isinstance(node, ast.expr):
            yield from _walk_definitions(node, prefix, is_in_function=is_in_function)


def find_occurrences(quote, text, spans):
    """The span of each occurrence of `quote` that lies entirely within one of the spans of `text`."""
    return [
        Span(span.start + match.start(), span.start + match.end())
        for span in spans
        if quote in text[span.start : span.end]
        for match in re.finditer(re.escape(quote), text[span.start : span.end])
    ]


def find_innermost_scopes(quote, text):
    """The name of the innermost scope around each occurrence of `quote`, without repetitions."""
    names_by_occurrence = {
        occurrence: name
        for name, spans in parse_scopes(text).items()
        for occurrence in find_occurrences(quote, text, spans)
    }
    return list(dict.fromkeys(names_by_occurrence.values()))
