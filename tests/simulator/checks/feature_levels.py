"""The log contains only commands that every member can apply.

Until the feature level rises, the log contains nothing that release 0.1.0 does not support. Such a node would treat the
command as invalid, and its state would diverge. The same holds for release 0.2.0 until level 3, and for release
0.3.0 until level 4.

The supported commands come from each release's compatibility fixture. The check avoids `wire/feature_gate.py`, which
enforces this rule in the product.
"""

import json
import re
from collections import defaultdict
from pathlib import Path

from danube_raft.wire.byte_key import has_prefix
from danube_raft.wire.commands import ARGUMENTS, NAME
from danube_raft.wire.entry import KIND_BATCH
from tests.simulator.checks.facts import Violation
from tests.support.kv.payloads import unpack_commands

RAISE_LEVEL_COMMAND = "raise_feature_level"
FIXTURES_DIR = Path(__file__).parent.parent.parent / "data"
LEVEL_1_RESERVED_PREFIXES = ("/counters/", "/users/")
KEY_WRITING_COMMANDS = ("put", "put_with_ttl", "delete", "delete_prefix", "compare_and_swap", "lock")
MAX_LEVEL_1_INTEGER = 1 << 53


def check_level_1_compatibility(committed_entries):
    """Returns the index at which the level rises, or 0 if it never does."""
    command_arities, step_arities = _load_release_arities("request"), _load_release_arities("step")
    for entry in committed_entries:
        for command in unpack_commands(entry.payload) if entry.kind == KIND_BATCH else ():
            if command is None or not _is_level_1_command(command, command_arities, step_arities):
                raise Violation(f"a node of 0.1.0 cannot apply entry {entry.index}: {command}")
            if command[NAME] == RAISE_LEVEL_COMMAND:
                return entry.index
    return 0


def check_level_2_compatibility(committed_entries):
    """Below level 3, the log has only operations, arguments and lease IDs that release 0.2.0 accepts."""
    command_arities = _load_release_arities("request", "0.2.0")
    for entry in committed_entries:
        for command in unpack_commands(entry.payload) if entry.kind == KIND_BATCH else ():
            name, arguments = command[NAME], command[ARGUMENTS:]
            has_large_lease_id = name == "lease_grant" and max(arguments) >= 1 << 63
            if len(arguments) > command_arities.get(name, -1) or has_large_lease_id:
                raise Violation(f"a node of 0.2.0 cannot apply entry {entry.index}: {command}")
            if name == RAISE_LEVEL_COMMAND and arguments[0] >= 3:
                return


def check_level_3_compatibility(committed_entries):
    """Below level 4, the log has only operations and arguments that release 0.3.0 accepts."""
    command_arities = _load_release_arities("request", "0.3.0")
    for entry in committed_entries:
        for command in unpack_commands(entry.payload) if entry.kind == KIND_BATCH else ():
            name, arguments = command[NAME], command[ARGUMENTS:]
            if len(arguments) > command_arities.get(name, -1):
                raise Violation(f"a node of 0.3.0 cannot apply entry {entry.index}: {command}")
            if name == RAISE_LEVEL_COMMAND and arguments[0] >= 4:
                return


def _load_release_arities(kind, release="0.1.0"):
    """The number of arguments that the release accepts, by operation name."""
    arity_by_name = defaultdict(int)
    for name, declaration in json.loads((FIXTURES_DIR / release / "surface.json").read_text())[
        "client protocol"
    ].items():
        match = re.match(rf"{kind} (\w+)", name)
        if match:
            arity_by_name[match[1]] = max(arity_by_name[match[1]], declaration.get("place", 0))
    return dict(arity_by_name)


def _is_level_1_command(command, command_arities, step_arities):
    name, arguments = command[NAME], command[ARGUMENTS:]
    if len(arguments) != command_arities.get(name) or not _is_value_valid_at_level_1(arguments):
        return False
    if name != "txn":
        return _avoids_reserved_keys(name, *arguments)
    conditions, *branches = arguments
    branch_steps = [step for branch in branches for step in branch]
    return all(len(condition) == 3 for condition in conditions) and all(
        len(step) - 1 <= step_arities.get(step[0], -1) and _avoids_reserved_keys(*step) for step in branch_steps
    )


def _avoids_reserved_keys(name, *arguments):
    """Whether the command writes no reserved key."""
    return name not in KEY_WRITING_COMMANDS or not has_prefix(arguments[0], LEVEL_1_RESERVED_PREFIXES)


def _is_value_valid_at_level_1(value):
    """Whether all keys are valid UTF-8 and all lease IDs are within the range of release 0.1.0."""
    if isinstance(value, tuple):
        return all(map(_is_value_valid_at_level_1, value))
    return type(value) in (str, bytes, bool, type(None)) or (isinstance(value, int) and value <= MAX_LEVEL_1_INTEGER)
