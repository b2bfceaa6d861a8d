"""The naming rules of CONTRIBUTING.md that a script can check: the form of test names, and ambiguous words."""

import ast
import re

import pytest

from tests.test_layers import ROOT, SOURCES, TESTS, parse_file

TEST_NAME_LENGTH_MAX = 75
ARTICLES = {"a", "an", "the"}
REPLACEMENTS = {
    "behalf": "caller or sender",
    "forming": "bootstrap",
    "judge": "check, validate or classify",
    "patient": "a name for what is deferred or muted",
    "piece": "chunk or batch",
    "place": "offset, index, endpoint, queue_position or path",
    "room": "capacity or free_bytes",
    "sound": "is_intact or is_valid",
    "spelled": "formatted, encoded or normalized",
    "trouble": "error or failure",
}
"""Maps each ambiguous word to the terms to use instead."""
PUBLIC_ALIASES = {"Place"}
"""Released names, which stay for compatibility."""


def find_ambiguous_names(tree):
    """Yield the line, name and ambiguous word of each offending definition, parameter or assignment."""
    for node in ast.walk(tree):
        match node:
            case (
                ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.ClassDef(name=name)
                | ast.arg(arg=name)
                | ast.Name(id=name, ctx=ast.Store())
                | ast.Attribute(attr=name, ctx=ast.Store())
            ) if name not in PUBLIC_ALIASES:
                for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name):
                    if (singular := word.lower().removesuffix("s")) in REPLACEMENTS:
                        yield node.lineno, name, singular


def test_test_names_are_short_and_have_no_leading_article():
    violations = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in TESTS
        for name in re.findall(r"\bdef (test_\w+)", path.read_text())
        if len(name) > TEST_NAME_LENGTH_MAX or name.split("_")[1] in ARTICLES
    ]
    rule = f"use test_<subject>_<condition>_<result>, with no leading article, in {TEST_NAME_LENGTH_MAX} characters"
    assert not violations, "\n".join([rule, *violations])


def test_source_identifiers_contain_no_ambiguous_words():
    violations = [
        f"{path.relative_to(ROOT)}:{line} {name}: instead of '{word}', use {REPLACEMENTS[word]}"
        for path in SOURCES
        for line, name, word in find_ambiguous_names(parse_file(path))
    ]
    assert not violations, "\n".join(violations)


@pytest.mark.parametrize(
    ("source", "expected_words"),
    [
        ("def _judge(on_behalf_of): ...", ["judge", "behalf"]),
        ("class LockPlace: ...", ["place"]),
        ("self.trouble = MAX_PIECES = None", ["trouble", "piece"]),
        ("replace = placeholder = library.place", []),
    ],
)
def test_ambiguous_word_check_matches_whole_words_of_defined_names(source, expected_words):
    assert [word for _, _, word in find_ambiguous_names(ast.parse(source))] == expected_words
