"""For a command from another store's CLI, the error suggests the equivalent danube-raft command."""

from itertools import takewhile

import pytest
from typer.main import get_command

from danube_raft_cli.main import app
from danube_raft_cli.suggestions import COMMAND_SUGGESTIONS

COMMANDS = get_command(app)


def longest_command_prefix(words):
    """The longest prefix of `words` that names a command."""
    command, matched_words = COMMANDS, []
    for word in words:
        command = getattr(command, "commands", {}).get(word)
        if command is None:
            break
        matched_words.append(word)
    return " ".join(matched_words)


@pytest.mark.parametrize(
    ("command_line", "suggestion"),
    [
        ("snapshot restore backup.db", "danube-raft node recover --from SNAPSHOT"),
        ("set /k v", "danube-raft put"),
        ("SET /k v", "danube-raft put"),
        ("--output json rm /k", "danube-raft delete"),
        ("member list", "danube-raft members"),
        ("members list", "danube-raft members"),
        ("member add n4", "danube-raft members add"),
        ("endpoint health", "danube-raft node status"),
        ("lease keepalive 1", "danube-raft lease keep-alive"),
    ],
)
def test_command_of_another_tool_suggests_the_equivalent_command(run, command_line, suggestion):
    result = run(*command_line.split())
    assert (result.code, result.out) == (2, "")
    assert f"use `{suggestion}`" in result.err


def test_etcdctl_option_suggests_the_equivalent(run):
    for command_line in ("-w json", "--write-out=json"):
        assert "use `--output`" in run("get", "/k", *command_line.split()).err


def test_suggestions_map_only_unknown_commands_to_existing_commands():
    for command_line, suggestion in COMMAND_SUGGESTIONS.items():
        assert longest_command_prefix(command_line.split()) != command_line
        words = list(takewhile(lambda word: word.islower() and word[0] != "-", suggestion.split()))
        assert longest_command_prefix(words) == " ".join(words), suggestion


def test_misspelled_command_suggests_the_closest_match(run):
    assert "Did you mean 'watch'" in run("wacth").err


def test_invalid_number_has_readable_error(run):
    assert "'--limit': expected a whole number; see" in run("get", "/k", "--limit", "1k").err
    assert "'--limit': expected at least 1; see" in run("get", "/k", "--limit", "0").err
